"""Upgrades of real clusters that are too old for a rolling upgrade."""

import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from bench.harness.thrift import THRIFT, Session, execute_as_0_12
from iotdb_cluster.cli.local_cluster.loopback import LoopbackNode, StartError
from tests.released.fleet_load import FleetLoad
from tests.released.table_load import TableLoad
from tests.released.test_rolling_upgrade import (
    ROOT,
    TIMEOUT_S,
    assert_equal_replicas,
    extract,
)
from tests.support.processes import Processes

pytestmark = pytest.mark.slow(seconds=25)


@pytest.mark.parametrize("release", ["d08a80a", "51cbfc0"])
def test_old_release_needs_a_full_restart_to_upgrade_even_with_a_dead_member(
    new_cluster: Callable[..., Processes],
    release: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster, previous_tree = new_cluster(nodes=3), extract(release, tmp_path)
    first, second, third = members = cluster.members

    def launch(tree: Path, *some: Any) -> None:
        monkeypatch.setattr("iotdb_cluster.cli.local_cluster.loopback.CHECKOUT", tree)
        for member in some:
            cluster.loopback.launch(member)

    def start(tree: Path, *some: Any) -> None:
        launch(tree, *some)
        cluster.loopback.wait_until_serving(some)

    def append(member: LoopbackNode, row: int) -> None:
        with closing(Session(member.client_port, version="V_0_12")) as session:
            sql = f"INSERT INTO root.old.d(timestamp, v) VALUES ({row}, 1.5)"
            session.call("executeStatement", THRIFT.TSExecuteStatementReq(session.id, sql, session.statement_id))
        assert execute_as_0_12(member.client_port, "SELECT v FROM root.old.d") == row

    def has_logged(member: LoopbackNode, text: str) -> bool:
        return any(text in path.read_text() for path in (member.directory / "logs").glob("*.log"))

    monkeypatch.setattr("iotdb_cluster.cli.local_cluster.loopback.CHECKOUT", previous_tree)
    cluster.loopback.start()
    append(first, 1)
    cluster.loopback.stop([first], quietly=True)
    with pytest.raises(StartError, match=r"too old for a rolling upgrade.*node 2 .*node 3 .*stop all nodes.*742e3cc2"):
        start(ROOT, first)
    start(previous_tree, first)
    append(first, 2)

    cluster.loopback.stop(members, quietly=True)
    start(ROOT, first, second)
    append(second, 3)
    fleet, table = FleetLoad("root.fleet", devices=8, devices_max=9), TableLoad()
    fleet.write(first.client_port)
    table.write(second.web_port)

    # The dead member returns with its old release. It must not receive the entries that it cannot apply.
    launch(previous_tree, third)
    deadline = time.monotonic() + TIMEOUT_S
    while not (has_logged(first, "ignoring node 3") or has_logged(third, "upgrade it")):
        assert time.monotonic() < deadline
        time.sleep(0.1)
    append(first, 4)
    cluster.loopback.stop([third], quietly=True)
    assert not has_logged(third, "Traceback")

    start(ROOT, third)
    append(third, 5)
    fleet.check(third.client_port)
    table.check(third.web_port)
    assert_equal_replicas(cluster)
