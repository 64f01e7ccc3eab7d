"""Three hosts of two real nodes: the short form of `failover.py --hosts`, and what the tools show."""

import asyncio
import json
import subprocess
import sys
from collections.abc import Iterator

import pytest

from tests.cluster import failover
from tests.support import processes
from tests.support.processes import Processes

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Processes]:
    with failover.three_hosts(tmp_path_factory.mktemp("hosts")) as started:
        yield started


def test_killing_any_host_loses_nothing(cluster: Processes) -> None:
    figures = asyncio.run(failover.run_hosts(cluster, trials=3, seed=1))
    assert (figures["problems"], len(figures["resumed_s"])) == ([], 3)


def test_admin_tools_list_hosts_and_remove_a_whole_host(cluster: Processes) -> None:
    rows = [line.split()[2:] for line in cluster.nodetool("placement").stdout.splitlines()[1:]]
    assert rows == [[f"127.0.0.{host}", "-", "3", "voter"] for host in (1, 1, 2, 2, 3, 3)]
    seed = failover.address_of(cluster.member(1))
    removal = processes.run_tool(
        "remove", "host=127.0.0.3", "-seed_nodes", seed, "-home", str(cluster.directory), timeout_s=120
    )
    assert (removal.returncode, removal.stdout.count("is successfully removed")) == (0, 2), removal.stderr
    doctor = [sys.executable, "-m", "iotdb_cluster", "doctor", "-p", str(cluster.member(1).nodetool_port), "--json"]
    report = json.loads(subprocess.run(doctor, capture_output=True, timeout=60, check=False).stdout)
    assert [(row["host"], row["nodes"]) for row in report["hosts"]] == [("127.0.0.1", [1, 2]), ("127.0.0.2", [3, 4])]
    (risk,) = [finding for finding in report["findings"] if "would lose a quorum" in finding["what"]]
    assert (risk["wrong"], risk["do"]) == (False, "add nodes on another host")
