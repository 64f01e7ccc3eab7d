"""`make upgrade`: a rolling upgrade of six real nodes through every release from 51cbfc0 on, under load."""

import json
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from bench.harness.thrift import THRIFT, Session, execute_as_0_12
from iotdb_cluster.cluster.config.keys import CLUSTER_FILE
from tests.released import fixed_reads
from tests.released.fleet_load import TICK_MS, FleetLoad
from tests.released.test_rolling_upgrade import (
    PREVIOUS_RELEASE,
    ROOT,
    TIMEOUT_S,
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
def test_six_node_upgrade_fails_no_request_and_moves_no_replica_until_rebalance(
    new_cluster: Callable[..., Processes],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = new_cluster(nodes=NODES, replication=3, partition_interval=PARTITION_TICKS * TICK_MS // 1_000)
    traffic = MixedTraffic(cluster.ports)

    def nodetool(*words: str) -> Any:
        run = cluster.nodetool("--json", *words)
        assert run.returncode == 0, run.stdout + run.stderr
        return json.loads(run.stdout)

    def wait_until(condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            assert not client.done(), client.result()
            assert time.monotonic() < deadline, "no progress"
            time.sleep(0.2)

    def wait_for_ticks(count: int) -> None:
        end = traffic.fleet.ticks + count
        wait_until(lambda: traffic.fleet.ticks > end)

    def shards_at(tick: int) -> int:
        when = str(tick * TICK_MS)
        return len(nodetool("partition", "-path", "root.fleet", "-st", when, "-et", when)["partitions"])

    monkeypatch.setattr("iotdb_cluster.cli.local_cluster.loopback.CHECKOUT", extract("51cbfc0", tmp_path))
    cluster.loopback.start()
    monkeypatch.setattr("iotdb_cluster.cli.local_cluster.loopback.CHECKOUT", extract("742e3cc2", tmp_path))
    placement = nodetool("host", "--all")["groups"]
    with ThreadPoolExecutor(1) as pool:
        client = pool.submit(traffic.run)
        try:
            for member in cluster.members:
                wait_for_ticks(NODES - 1)
                traffic.use([port for port in cluster.ports if port != member.client_port])
                cluster.loopback.stop([member], quietly=True)
                with (member.conf / CLUSTER_FILE).open("a") as file:  # ring neighbors share a host, which is unsafe
                    file.write(f"node_host=host{(member.number - 1) // 2}\n")
                    file.write("shard_min_devices=6\n")  # the fleet fills three shards
                cluster.loopback.start()
                traffic.use(cluster.ports)
            wait_for_ticks(PARTITION_TICKS + 2)
            assert (shards_at(1), shards_at(traffic.fleet.ticks - 1)) == (1, 3)
            assert nodetool("host", "--all")["groups"] == placement
            nodetool("rebalance")
            wait_until(lambda: nodetool("migration")["change"] is None)
            assert nodetool("host", "--all")["groups"] != placement
            wait_for_ticks(NODES)
        finally:
            traffic.stopped.set()
        client.result()
    for release in ("70a8ba32", "568a9a51", "e0fcb400", "2b7c3579", "2c960d0c", PREVIOUS_RELEASE):
        monkeypatch.setattr("iotdb_cluster.cli.local_cluster.loopback.CHECKOUT", extract(release, tmp_path))
        for member in cluster.members:
            cluster.loopback.stop([member], quietly=True)
            cluster.loopback.start()
    monkeypatch.setattr("iotdb_cluster.cli.local_cluster.loopback.CHECKOUT", ROOT)
    upgrade_from_previous_release(cluster, traffic.fleet, tmp_path / "repository")
    assert_equal_replicas(cluster)
    assert not cluster.complaints()
