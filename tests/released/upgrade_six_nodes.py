"""`make upgrade`: a rolling upgrade of six real nodes from the previous release, under load."""

import json
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from bench.harness.thrift import THRIFT, Session, execute_as_0_12
from tests.released import fixed_reads
from tests.released.fleet_load import TICK_MS, FleetLoad
from tests.released.test_rolling_upgrade import (
    PREVIOUS_RELEASE,
    ROOT,
    Backups,
    TableTraffic,
    Traffic,
    assert_equal_replicas,
    extract,
)
from tests.support.processes import Processes

NODES, PARTITION_TICKS = 6, 8


class MixedTraffic(Traffic):
    """Also writes and reads as a 0.12 client."""

    def __init__(self, ports: list[int]) -> None:
        super().__init__(ports)
        self.fleet = FleetLoad("root.fleet", devices=8, devices_max=18)

    def step(self, writer: int, reader: int) -> None:
        super().step(writer, reader)
        with closing(Session(writer, version="V_0_12")) as session:
            sql = f"INSERT INTO root.old.d(time, v) VALUES ({self.fleet.ticks * TICK_MS}, 1.5)"
            session.call("executeStatement", THRIFT.TSExecuteStatementReq(session.id, sql, session.statement_id))
        assert execute_as_0_12(reader, "SELECT v FROM root.old.d") == self.fleet.ticks
        rows = {(device, timestamp) for device, name, timestamp in self.fleet.points if name == "t"}
        assert execute_as_0_12(reader, "SELECT t FROM root.fleet.*.*") == len({timestamp for _, timestamp in rows})


def upgrade_from_previous_release(cluster: Processes, fleet: FleetLoad, repository: Path) -> None:
    """Restart the nodes one by one, under backups and traffic to the sharded fleet, tables and a materialized view."""
    traffic = TableTraffic(cluster)
    backups = Backups(cluster, traffic, repository)
    traffic.fleet = fleet
    traffic.step(*cluster.ports[:2])
    fixed_reads.fill(cluster.member(1))
    expected = fixed_reads.read(cluster.member(1))
    with ThreadPoolExecutor(1) as pool:
        client = pool.submit(traffic.run)
        try:
            for member in cluster.members:
                traffic.use([port for port in cluster.ports if port != member.client_port])
                cluster.loopback.stop([member], quietly=True)
                cluster.loopback.start()
                traffic.use(cluster.ports)
                for reader in cluster.members:
                    assert fixed_reads.read(reader) == expected
                backups.run(member.number, "backup")
                backups.check_round_trip(writer=member.number, reader=member.number % NODES + 1)
        finally:
            traffic.stopped.set()
        client.result()


@pytest.mark.timeout(900)
def test_six_node_upgrade_fails_no_request_and_moves_no_replica(
    new_cluster: Callable[..., Processes],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    interval_s = PARTITION_TICKS * TICK_MS // 1_000
    cluster = new_cluster(nodes=NODES, replication=3, partition_interval=interval_s, shard_min_devices=6)
    traffic = MixedTraffic(cluster.ports)

    def nodetool(*words: str) -> Any:
        run = cluster.nodetool("--json", *words)
        assert run.returncode == 0, run.stdout + run.stderr
        return json.loads(run.stdout)

    monkeypatch.setattr("iotdb_cluster.cli.local_cluster.loopback.CHECKOUT", extract(PREVIOUS_RELEASE, tmp_path))
    cluster.loopback.start()
    for tick in range(3 * PARTITION_TICKS):
        traffic.step(cluster.ports[tick % NODES], cluster.ports[(tick + 1) % NODES])
    last_time = str((traffic.fleet.ticks - 1) * TICK_MS)
    assert len(nodetool("partition", "-path", "root.fleet", "-st", last_time, "-et", last_time)["partitions"]) == 3
    placement = nodetool("host", "--all")["groups"]

    monkeypatch.setattr("iotdb_cluster.cli.local_cluster.loopback.CHECKOUT", ROOT)
    upgrade_from_previous_release(cluster, traffic.fleet, tmp_path / "repository")
    assert nodetool("host", "--all")["groups"] == placement
    assert_equal_replicas(cluster)
    assert not cluster.complaints()
