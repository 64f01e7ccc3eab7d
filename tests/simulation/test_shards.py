"""Databases that are sharded by device, on simulated nodes, compared with a dict."""

import asyncio
import random
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import count
from typing import Any

import pytest

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.cluster.membership.bootstrap import NodeRemoved
from iotdb_cluster.cluster.serving.points import PointServing
from iotdb_cluster.common.shard_keys import key_bucket, key_partition
from iotdb_cluster.coordinator.read.group_reader import GroupReader
from iotdb_cluster.node import ClusterNode
from iotdb_cluster.partition.buckets import device_hashes
from iotdb_cluster.runtime.world import World, read_file
from tests.simulator.checked_node import CheckedNode
from tests.simulator.client import InsertRow, SimulatedClient
from tests.simulator.disk import SimulatedDisk
from tests.simulator.nodes import (
    CLIENT_PORT,
    META_PORT,
    PARTITION_MS,
    SERVES_AGAIN_MS,
    node_name,
    node_settings,
    send_nodetool_command,
    until_serving,
)
from tests.simulator.world import Simulation
from tests.support.fast_path import set_fast_path
from tests.support.store_contents import all_files

DEVICES = [f"root.f.d{number:02}" for number in range(24)]


class Cluster:
    """A simulated cluster with its expected points, keyed by (device, time)."""

    def __init__(self, simulation: Simulation, nodes: int, **settings: Any) -> None:
        self.simulation, self.settings = simulation, {"replication": 1, "shard_min_devices": 2, **settings}
        self.names = [node_name(number) for number in range(1, nodes + 1)]
        self.nodes: dict[str, ClusterNode] = {}
        self.node_settings: dict[str, Settings] = {}  # for the next start
        self.disks: dict[str, SimulatedDisk] = {}
        self.points: dict[tuple[str, int], float] = {}
        self.random = random.Random(1)
        self._turns = (self.names[turn % len(self.names)] for turn in count())
        self.world = simulation.world("client")
        for name in self.names:
            self._start(name, joins=False)
        simulation.run(until_serving(self.world, self.names), SERVES_AGAIN_MS)

    def _start(self, name: str, *, joins: bool) -> None:
        self.node_settings[name] = node_settings(name, self.names, joins=joins, **self.settings)

        async def main(world: World) -> None:
            self.nodes[name] = CheckedNode(world, self.node_settings[name])
            with suppress(NodeRemoved):
                await self.nodes[name].run()

        self.disks[name] = self.simulation.add_node(name, main)

    def request(self, method: str, argument: Any, node: str = "", version: str | None = None) -> Any:
        client = SimulatedClient(self.world, node or next(self._turns), CLIENT_PORT, version=version)
        result = self.simulation.run(getattr(client, method)(argument))
        client.disconnect()
        return result

    def execute(self, statement: str) -> None:
        self.request("execute", statement)

    def select(self, statement: str, node: str = "") -> list[dict[str, Any]]:
        return self.request("select", statement, node, "V_1_0")

    def write(self, cells: list[tuple[str, int]], *, tablets: bool = False) -> None:
        """Write new values through the next node. Of two rows for one cell, the later one wins."""
        rows = [InsertRow(device, time, {"v": float(self.random.randrange(1_000))}) for device, time in cells]
        if tablets:
            devices = dict.fromkeys(row.device for row in rows)
            self.request("insert_tablets", [[row for row in rows if row.device == device] for device in devices])
        else:
            self.request("insert_records", rows)
        self.points |= {(row.device, row.time): row.values["v"] for row in rows}

    def fill(self, partitions: range) -> None:
        """Let the devices appear one by one, then overwrite and add points in larger calls."""
        times = [partition * PARTITION_MS + offset for partition in partitions for offset in (0, 400, 999)]
        for device in DEVICES[:10]:
            self.write([(device, times[0])])
        for call in range(4):
            cells = [(self.random.choice(DEVICES), self.random.choice(times)) for _ in range(70)]
            self.write(cells, tablets=call == 2)

    def nodetool(self, command: str, **fields: Any) -> dict[str, Any]:
        response = self.simulation.run(send_nodetool_command(self.world, self.names[0], command, **fields))
        assert "error" not in response, response
        return response

    def _wait(self, command: str, done: Any) -> dict[str, Any]:
        for _ in range(600):
            self.simulation.run(asyncio.sleep(0.3))
            if done(response := self.nodetool(command)):
                return response
        raise AssertionError(response)

    def job(self, command: str, **fields: Any) -> None:
        self.nodetool(command, **fields)
        assert self._wait("job", lambda job: job["ended"])["failure"] == ""

    def join(self) -> None:
        self.names.append(node_name(len(self.nodes) + 1))
        self._start(self.names[-1], joins=True)
        self._wait(
            "migration", lambda response: response["change"] is None and len(response["nodes"]) == len(self.names)
        )

    def remove_last(self) -> None:
        self.nodetool("remove-node", target=f"{self.names.pop()}:{META_PORT}")
        self._wait("migration", lambda response: response["change"] is None)

    def shards(self) -> dict[int, list[int]]:
        """Return the keys of the open shards, by data group, from the replica that has applied the most."""
        replicas = [replica for name in self.names for replica in self.nodes[name].context.machines.items()]
        machines = dict(sorted(replicas, key=lambda replica: (replica[0], replica[1].data.applied)))
        return {group: sorted(key for _, key in machine.data.shards()) for group, machine in machines.items()}

    def check(self) -> None:
        """Compare raw, LAST and aggregation queries with the expected points."""
        points = sorted(self.points.items())
        rows = self.select("SELECT v FROM root.f.* ALIGN BY DEVICE")
        assert [((row["Device"].decode(), row["Time"]), row["v"]) for row in rows] == points
        rows = self.select("SELECT v FROM root.f.* ORDER BY TIME DESC")
        assert [row["Time"] for row in rows] == sorted({time for _, time in self.points}, reverse=True)
        cells = {(name[:-2], row["Time"]): value for row in rows for name, value in row.items() if name != "Time"}
        assert {cell: value for cell, value in cells.items() if value is not None} == self.points
        latest = {f"{device}.v": time for (device, time), _ in points}
        assert {row["Timeseries"].decode(): row["Time"] for row in self.select("SELECT LAST v FROM root.f.*")} == latest
        sums = Counter[str]()
        for (device, _), value in points:
            sums[device] += value
        rows = self.select("SELECT sum(v) FROM root.f.* ALIGN BY DEVICE")
        assert {row["Device"].decode(): row["sum(v)"] for row in rows if row["sum(v)"] is not None} == sums
        (total,) = self.select("SELECT count(v) FROM root.f.* GROUP BY LEVEL = 1")
        assert total["count(root.f.*.v)"] == len(points)
        few = DEVICES[1:20:7]
        (row,) = self.select(f"SELECT sum(v) FROM {', '.join(few)}")
        assert [row[f"sum({device}.v)"] or 0 for device in few] == [sums[device] for device in few]


@contextmanager
def cluster_of(nodes: int, **settings: Any) -> Iterator[Cluster]:
    with Simulation(3) as simulation:
        yield Cluster(simulation, nodes, **settings)


@pytest.mark.slow
def test_shards_survive_deletes_restarts_and_changes_of_the_cluster() -> None:
    with cluster_of(3) as cluster:
        cluster.fill(range(-1, 2))
        for keys in cluster.shards().values():
            assert sorted(map(key_partition, keys)) == [-1, 0, 1], "each group has one shard of each partition"
        cluster.check()
        cluster.execute("DELETE FROM root.f.*.v WHERE time >= 400 AND time < 1400")
        cluster.execute(f"DELETE TIMESERIES {DEVICES[5]}.v")
        cluster.points = {k: v for k, v in cluster.points.items() if not 400 <= k[1] < 1_400 and k[0] != DEVICES[5]}
        cluster.check()
        cluster.join()
        cluster.fill(range(1, 3))
        assert [[*map(key_partition, keys)].count(2) for keys in cluster.shards().values()] == [1] * 4
        cluster.execute("FLUSH")
        for name in cluster.names:
            cluster.simulation.crash(name)
            cluster.simulation.restart(name)
        cluster.simulation.run(until_serving(cluster.world, cluster.names), SERVES_AGAIN_MS)
        cluster.fill(range(-1, 3))
        cluster.check()
        cluster.remove_last()
        cluster.fill(range(4))
        cluster.check()


def test_content_digests_and_backups_do_not_depend_on_the_shard_count(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("iotdb_cluster.cluster.maintenance.digests.PAGE_BYTES", 1)
    monkeypatch.setattr("iotdb_cluster.storage.read.digest.DEVICES_PER_PAGE_STEP", 3)
    with cluster_of(1) as single:
        single.fill(range(3))
        assert single.shards() == {1: [0, 1, 2]}
        content = single.nodetool("content")
    with cluster_of(2) as cluster:
        cluster.fill(range(3))
        assert cluster.points == single.points
        assert cluster.nodetool("content") == content
        cluster.job("backup", directory="/backup")
        cluster.execute("DELETE STORAGE GROUP root.f")
        cluster.join()
        cluster.job("restore", directory="/backup", insert_rows=True, ignore_undo=True)
        assert {key_bucket(key) for keys in cluster.shards().values() for key in keys} == {0, 1, 2}
        assert cluster.nodetool("content") == content
        cluster.check()


@pytest.mark.slow
def test_a_sharded_backup_is_restored_into_longer_partitions() -> None:
    with cluster_of(3) as source:
        source.fill(range(-1, 4))
        source.execute("FLUSH")
        source.fill(range(2))
        source.job("backup", directory="/backup")
        disk = source.disks["node1"]
        backup = {path: read_file(disk, path) for path, _ in disk.files("/backup")}
    with cluster_of(2, partition_interval_ms=3 * PARTITION_MS) as target:
        for path, content in backup.items():
            target.disks["node1"].make_directories(path.rpartition("/")[0])
            target.disks["node1"].open(path, create=True).write(0, content)
        target.job("restore", directory="/backup")
        keys = {(key_partition(key), key_bucket(key)) for keys in target.shards().values() for key in keys}
        assert keys == {(partition, bucket) for partition in (-1, 0, 1) for bucket in (0, 1)}
        target.points = source.points
        target.check()


def test_a_query_may_read_more_shards_than_a_node_has_cursors(monkeypatch: pytest.MonkeyPatch) -> None:
    set_fast_path(monkeypatch, works=False)
    monkeypatch.setattr("iotdb_cluster.cluster.serving.points.CURSORS_MAX", 3)
    evictions: list[str] = []
    end_oldest = PointServing.end_oldest

    def watched(self: PointServing, why: str) -> None:
        evictions.append(why)
        end_oldest(self, why)

    monkeypatch.setattr(PointServing, "end_oldest", watched)
    with cluster_of(2, partition_shards=24, shard_min_devices=1) as cluster:
        cluster.fill(range(3))
        cluster.check()
    assert evictions


def test_reads_and_write_redirects_for_a_device_go_to_the_owner_of_its_shard(monkeypatch: pytest.MonkeyPatch) -> None:
    set_fast_path(monkeypatch, works=False)
    read: list[int] = []
    points = GroupReader.read_points

    def watched(self: GroupReader, share: Any, *rest: Any) -> Any:
        read.append(share.owner)
        return points(self, share, *rest)

    monkeypatch.setattr(GroupReader, "read_points", watched)
    addresses = {f"{name}:{CLIENT_PORT}": (name, CLIENT_PORT) for name in map(node_name, (1, 2, 3))}
    with cluster_of(3, redirect_clients=True, client_addresses=addresses) as cluster:
        cluster.write([(device, 5) for device in DEVICES])
        assert len(cluster.nodetool("partition", path="root.f", start=5, end=5)["partitions"]) == 3
        writer, owners = SimulatedClient(cluster.world, "node1", CLIENT_PORT), set()
        for device in DEVICES[:8]:
            read.clear()
            assert [row[f"{device}.v"] for row in cluster.select(f"SELECT v FROM {device}")] == [
                cluster.points[device, 5]
            ]
            (owner,) = read
            owners.add(owner)
            for path in (device, f"{device}.v"):
                ((_, _, (member,)),) = cluster.nodetool("partition", path=path, start=5, end=5)["partitions"]
                assert member.startswith(f"{node_name(owner)}:")
            fields = {"deviceId": device, "measurements": ["v"], "values": b"\4" + bytes(8), "timestamp": 6}
            redirect = cluster.simulation.run(writer.call("insertRecord", **fields)).redirectNode
            assert (redirect.ip if redirect else "node1") == node_name(owner)
        assert len(owners) == 3


@pytest.mark.parametrize("local", [True, False], ids=["local fast path", "distributed path"])
def test_shards_in_one_store_share_no_file_and_no_cached_result(monkeypatch: pytest.MonkeyPatch, local: bool) -> None:
    set_fast_path(monkeypatch, works=local)
    monkeypatch.setattr("iotdb_cluster.coordinator.read.shard_routes.CACHED_DEVICES_MIN", 1)
    with cluster_of(1, partition_shards=3) as cluster:
        # Until its first write this device is read in the bucket of its hash. It then gets the last list position.
        device = next(device for device in DEVICES[5:] if device_hashes([device])[0] % 3 != 2)
        cluster.execute(f"CREATE TIMESERIES {device}.v WITH DATATYPE=DOUBLE, ENCODING=GORILLA")
        cluster.write([(other, 0) for other in DEVICES[:5]])
        sql = f"SELECT count(v) FROM {device}"
        assert cluster.select(sql)[0][f"count({device}.v)"] == 0
        cluster.write([(device, 0)])
        assert cluster.select(sql)[0][f"count({device}.v)"] == 1

        def check_shared_files() -> None:
            files = all_files(cluster.nodes["node1"].context.machines[1].data.store)
            shared = {(info.path, key_bucket(shard.shard_key)) for shard, info in files if info.part_of}
            assert len(shared) == len({path for path, _ in shared}) >= 3

        for _ in range(2):
            cluster.fill(range(4))
            cluster.check()
            cluster.execute("FLUSH")
            check_shared_files()
        cluster.execute("DELETE FROM root.f.d03.v WHERE time < 2500")
        cluster.points = {k: v for k, v in cluster.points.items() if k[0] != "root.f.d03" or k[1] >= 2_500}
        cluster.execute("FULL MERGE")
        cluster.simulation.run(asyncio.sleep(10))
        cluster.check()
        check_shared_files()


def test_ttl_removes_expired_points_from_all_shards() -> None:
    with cluster_of(2) as cluster:
        cluster.fill(range(2))
        cluster.execute("FLUSH")
        cluster.execute("SET TTL TO root.f 1000")
        cluster.simulation.run(asyncio.sleep(12))
        cluster.execute("UNSET TTL TO root.f")
        assert cluster.select("SELECT v FROM root.f.* ALIGN BY DEVICE") == []


@pytest.mark.parametrize(
    ("settings", "database"),
    [({"shard_min_devices": 24}, "f"), ({"replication": 2}, "f"), ({"slot_strategy": "round_robin"}, "f_1")],
    ids=["few devices", "all data on every node", "round robin"],
)
def test_small_fully_replicated_or_round_robin_database_is_not_sharded(settings: dict[str, Any], database: str) -> None:
    with cluster_of(2, **settings) as cluster:
        cluster.write([(device.replace(".f.", f".{database}."), 0) for device in DEVICES])
        assert [key for keys in cluster.shards().values() for key in keys] == [0]


@pytest.mark.slow
def test_writes_are_visible_after_a_forced_recovery_has_lost_their_series_and_first_devices() -> None:
    with cluster_of(5, replication=3) as cluster:
        simulation = cluster.simulation
        cluster.write([(DEVICES[0], 0)])
        state = cluster.nodes["node1"].context.meta.state
        schema_group, _ = state.owner_of_slot(state.slot_map.schema_slot_of("root.f"))
        names = {node.context.id: name for name, node in cluster.nodes.items()}
        lagging, *dead = [names[node] for node in schema_group.nodes]
        cluster.names[:] = [name for name in cluster.names if name != lagging and name not in dead]
        coordinator = cluster.names[0]

        def write(devices: list[str], value: float) -> None:
            cluster.request("insert_records", [InsertRow(device, 0, {"v": value}) for device in devices], coordinator)

        simulation.run(asyncio.sleep(1))
        simulation.crash(lagging)
        write(DEVICES, 1.0)
        for name in dead:
            simulation.crash(name)
        simulation.restart(lagging)
        simulation.run(asyncio.sleep(5))
        client = SimulatedClient(cluster.world, coordinator, CLIENT_PORT)

        async def start_insert() -> asyncio.Task[Any]:
            """Start an insert with cached series, which waits for the schema's group to list a new partition."""
            rows = [InsertRow(DEVICES[-1], PARTITION_MS, {"v": 3.0})]
            task = asyncio.ensure_future(client.insert_records(rows))
            await asyncio.sleep(0.5)
            return task

        waiting = simulation.run(start_insert())
        for group in state.groups:
            if set(dead) <= {names[node] for node in group.nodes}:
                cluster.nodetool("force-group", group=group.id, accept_loss=True)
        simulation.run(asyncio.sleep(6))
        waiting.result()
        assert len(cluster.select("SHOW DEVICES", coordinator)) == 2, "the other series are lost"
        write(DEVICES[::-1], 2.0)
        rows = cluster.select("SELECT v FROM root.f.* ALIGN BY DEVICE", coordinator)
        expected = [*((device, 2.0) for device in DEVICES), (DEVICES[-1], 3.0)]
        assert [(row["Device"].decode(), row["v"]) for row in rows] == expected
