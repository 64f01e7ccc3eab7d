"""A rolling upgrade of three real nodes from the previous release, under writes, queries, views and backups."""

import io
import json
import subprocess
import tarfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from tests.released import fixed_reads
from tests.released.fleet_load import FleetLoad, compact
from tests.released.table_load import TableLoad, ViewLoad, execute
from tests.support.processes import Processes

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
PREVIOUS_RELEASE = "790dd7ff"  # 0.9.0
TIMEOUT_S = 90


def extract(release: str, parent: Path) -> Path:
    """Return a new directory with the source of a release."""
    command = ["git", "archive", release, ":!tests"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"this checkout does not have commit {release}: run git fetch --unshallow")
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as opened:
        opened.extractall(parent / release)
    main = parent / release / "iotdb_cluster" / "__main__.py"
    if not main.exists():  # release 0.1 has a module for each command
        main.write_text(
            "import runpy, sys\nrunpy.run_module('iotdb_cluster.tools.' + sys.argv.pop(1), None, '__main__')"
        )
    return parent / release


def assert_equal_replicas(cluster: Processes) -> None:
    lines = cluster.nodetool("digest").stdout.splitlines()[1:]
    assert [line.split()[2:4] for line in lines] == [["3", "yes"]] * len(cluster.members)


class Traffic:
    """A client that writes through one node and reads through the next. Every request has to succeed."""

    def __init__(self, ports: list[int]) -> None:
        self.fleet = FleetLoad("root.fleet", devices=8, devices_max=60)
        self.stopped = threading.Event()
        self.reads = Counter[int]()  # by port
        self._ports = ports
        self.lock = threading.Lock()

    def use(self, ports: list[int]) -> None:
        with self.lock:
            self._ports = ports

    def run(self) -> None:
        while not self.stopped.wait(0.1):
            with self.lock:
                writer, reader = (self._ports[(self.fleet.ticks + step) % len(self._ports)] for step in (0, 1))
                self.step(writer, reader)
                self.reads[reader] += 1

    def step(self, writer: int, reader: int) -> None:
        self.fleet.write(writer)
        if self.fleet.ticks % 7 == 0:
            self.fleet.delete_before(writer, self.fleet.ticks - 3)
        self.fleet.check(reader)


class TableTraffic(Traffic):
    """Also writes and reads tables, with pushed filters and a materialized view."""

    def __init__(self, cluster: Processes) -> None:
        super().__init__(cluster.ports)
        self.views = ViewLoad()
        self._table = TableLoad()
        self._web_ports = {member.client_port: member.web_port for member in cluster.members}

    def step(self, writer: int, reader: int) -> None:
        super().step(writer, reader)
        self._table.write(self._web_ports[writer])
        self._table.check(self._web_ports[reader])
        self.views.write(self._web_ports[writer])
        self.views.check(self._web_ports[reader])


class Backups:
    """Snapshots that nodes of both releases add to one repository."""

    def __init__(self, cluster: Processes, traffic: TableTraffic, repository: Path) -> None:
        self._cluster = cluster
        self._traffic = traffic
        self._repository = repository
        self._copies = 0

    def run(self, node: int, *words: str) -> Any:
        run = self._cluster.nodetool("--json", *words, "--repository", str(self._repository), node=node)
        assert run.returncode == 0, run.stdout + run.stderr
        return json.loads(run.stdout)

    def check_round_trip(self, writer: int, reader: int) -> None:
        """Back up through one node, and restore the database of the materialized view through another."""
        self._copies += 1
        copy = f"copy{self._copies}"
        with self._traffic.lock:
            self.run(writer, "backup")
            self.run(reader, "restore", "--database", "farm", "--as", copy)
            self._traffic.views.check(self._cluster.member(reader).web_port, copy)


def test_a_rolling_upgrade_serves_all_requests_and_can_be_rolled_back_until_the_end(
    new_cluster: Callable[..., Processes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = new_cluster(nodes=3)
    previous_tree, traffic = extract(PREVIOUS_RELEASE, tmp_path), TableTraffic(cluster)
    backups = Backups(cluster, traffic, tmp_path / "repository")

    def start(tree: Path) -> None:
        monkeypatch.setattr("iotdb_cluster.cli.local_cluster.loopback.CHECKOUT", tree)
        cluster.loopback.start()

    def wait_for_reads() -> None:
        """Wait until every node has served a write and a read."""
        before, deadline = traffic.reads.copy(), time.monotonic() + TIMEOUT_S
        while any(traffic.reads[port] == before[port] for port in cluster.ports):
            assert not client.done(), client.result()
            assert time.monotonic() < deadline, "the client makes no progress"
            time.sleep(0.05)

    def restart(number: int, tree: Path) -> None:
        traffic.use([port for port in cluster.ports if port != cluster.member(number).client_port])
        cluster.loopback.stop([cluster.member(number)], quietly=True)
        start(tree)
        assert f"PYTHONPATH={tree}\0".encode() in Path(f"/proc/{cluster.pid(number)}/environ").read_bytes()
        traffic.use(cluster.ports)
        wait_for_reads()
        if tree == ROOT:  # node 3 is upgraded last, so the reads alternate between the releases
            assert fixed_reads.read(cluster.member(1 if number == 1 else 3)) == expected

    start(previous_tree)
    with ThreadPoolExecutor(1) as pool:
        client = pool.submit(traffic.run)
        try:
            wait_for_reads()
            fixed_reads.fill(cluster.member(1))
            expected = fixed_reads.read(cluster.member(1))
            assert "Pushed row filter" in str(execute(cluster.member(1).web_port, f"EXPLAIN {ViewLoad.FILTERED}"))
            backups.run(1, "backup")
            # Node 1 is rolled back once: the previous release must be able to read everything that it has stored.
            restart(1, ROOT)
            compact(cluster.ports)
            backups.check_round_trip(writer=1, reader=2)
            restart(1, previous_tree)
            restart(2, ROOT)
            backups.run(2, "backup")
            restart(1, ROOT)
            backups.check_round_trip(writer=3, reader=1)
            with traffic.lock:
                assert_equal_replicas(cluster)
            restart(3, ROOT)
            wait_for_reads()
        finally:
            traffic.stopped.set()
        client.result()
    for member in cluster.members:
        traffic.fleet.check(member.client_port)
    assert backups.run(1, "verify")["snapshots"] == 4
    assert_equal_replicas(cluster)
    assert cluster.nodetool("digest", "--meta").returncode == 0  # also shows that the level has risen
    assert not cluster.complaints()
