"""A corrupt file on one simulated node never causes a wrong result, and its shard is repaired from a replica."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from iotdb_cluster.cluster.multiraft import RaftDriver
from iotdb_cluster.cluster.replicas import ReplicaComparison
from iotdb_cluster.cluster.slot_moves.file_copy import FileFetcher
from iotdb_cluster.cluster.slot_moves.repair import CATCH_UP_MS
from iotdb_cluster.common.errors import CallerError
from tests.cluster.replicas.test_snapshots import SnapshotTrial
from tests.support.simulated_cluster import Trial

pytestmark = pytest.mark.slow


class CorruptionTrial(Trial):
    """Three simulated nodes with two databases, and methods to corrupt their files."""

    purpose = "repair"

    async def _write(self, node: int, times: range) -> None:
        client = self.client(node)
        for time in times:
            await self.written.insert(client, f"root.fix{time % 2}.d.s1", time, float(time))
        client.disconnect()

    def write(self, node: int, times: range) -> None:
        self.run(self._write(node, times))

    def shard_files(self, number: int, suffix: str) -> list[str]:
        files = self.disk(number).files("/data/data")
        return [path for path, _ in files if "/units/" in path and path.endswith((suffix, f"{suffix}.copy"))]

    def corrupt_files(self, number: int, suffix: str) -> list[str]:
        """Flip a random bit in each of a node's shard files with this suffix, and return their paths."""
        disk = self.disk(number)
        paths = self.shard_files(number, suffix)
        for path in paths:
            # Avoid a manifest's last record, whose loss is harmless.
            size = disk.open(path).size() - (60 if suffix == "manifest" else 0)
            disk.flip(path, self.random.randrange(size), self.random.randrange(8))
        return paths

    def corrupt_shards(self, number: int) -> int:
        return sum(len(machine.data.store.corrupt) for machine in self.machines(number).values())

    def read_all(self, node: int) -> int:
        """Verify every series through a node, and return the number of reads that failed with an error."""
        refused = 0
        client = self.client(node, 30_000)
        for series, points in self.written.acknowledged.items():
            try:
                assert self.run(client.points(series)) == points
                device, _, name = series.rpartition(".")
                rows = self.run(client.query(f"SELECT count({name}) FROM {device}"))
                assert [values[0] for _, values in rows] == [len(points)]
            except CallerError:
                refused += 1
        client.disconnect()
        return refused

    def verify(self) -> None:
        self.until_serving()
        self.simulation.run_until(2_000)  # lets restarted nodes reconnect
        super().verify()


@pytest.mark.parametrize(("seed", "suffix"), [(1, ".chunk"), (2, "manifest"), (3, ".chunk")])
def test_node_with_corrupt_files_is_repaired_from_its_replicas(seed: int, suffix: str) -> None:
    with CorruptionTrial(seed) as trial:
        trial.write(1, range(0, 3_000, 70))
        trial.execute("FLUSH")
        trial.write(2, range(35, 3_000, 90))  # stays in memory
        victim = seed
        trial.crash(victim)
        corrupt = trial.corrupt_files(victim, suffix)
        assert corrupt
        trial.restart(victim)
        trial.until_serving()
        for node in (1, 2, 3):
            trial.read_all(node)
        trial.write(3, range(5, 3_000, 300))
        trial.simulation.run_until(20_000)
        assert trial.corrupt_shards(victim) == 0 or suffix == ".chunk"  # unread pages are not checked yet
        for node in (1, 2, 3):
            assert trial.read_all(node) == 0 or suffix == ".chunk"  # a new leader may hit it first
        # No query may have read the corrupt bytes, but a digest reads everything.
        for _ in range(20):
            try:
                trial.verify()
                break
            except CallerError, KeyError:  # the response reports a corrupt replica
                trial.simulation.run_until(5_000)
        trial.verify()
        assert trial.corrupt_shards(victim) == 0
        for node in (1, 2, 3):
            assert trial.read_all(node) == 0
        assert not set(corrupt) & set(trial.shard_files(victim, suffix))  # all were replaced
        trial.crash(victim)
        trial.restart(victim)
        trial.verify()
        assert trial.corrupt_shards(victim) == 0


def test_shard_repair_completes_despite_power_cuts() -> None:
    with CorruptionTrial(7) as trial:
        trial.write(1, range(0, 2_000, 90))
        trial.execute("FLUSH")
        for skip in range(1, 40, 4):
            trial.crash(2)
            trial.corrupt_files(2, "manifest")
            trial.restart(2)
            trial.simulation.run_until(skip * 25)
            trial.crash(2)
            trial.restart(2)
        trial.simulation.run_until(20_000)
        trial.verify()
        assert trial.corrupt_shards(2) == 0
        assert trial.is_up(2)


def test_corrupt_sole_replica_fails_only_reads_of_its_time_range() -> None:
    with CorruptionTrial(11, replication=1) as trial:
        trial.write(1, range(0, 3_000, 50))
        trial.execute("FLUSH")
        corrupt = {number: trial.shard_files(number, ".chunk") for number in (1, 2, 3)}
        victim = next(number for number, paths in corrupt.items() if paths)
        trial.crash(victim)
        disk = trial.disk(victim)
        disk.open(corrupt[victim][0]).truncate(100)
        trial.restart(victim)
        trial.until_serving()
        trial.write(1, range(5, 3_000, 35))  # writes to the corrupt shard are taken
        client = trial.client(1)
        refused = 0
        for series, points in trial.written.acknowledged.items():
            for partition in range(3):
                device, _, name = series.rpartition(".")
                low, high = partition * 1_000, partition * 1_000 + 999
                query = f"SELECT {name} FROM {device} WHERE time >= {low} AND time <= {high}"
                want = [time for time in sorted(points) if low <= time <= high]
                try:
                    rows = trial.run(client.query(query))
                except CallerError as error:
                    refused += "there is no other copy" in error.message
                else:
                    assert [time for time, _ in rows] == want
        assert refused == 1
        rows = trial.send_command(1, "groups")["groups"]
        (report,) = [text for row in rows for text in row.get("damaged", ())]
        assert "root.fix" in report
        assert "is 100 bytes long" in report
        # What was written since is in the log, whatever was flushed: it is there after a restart too.
        trial.execute("FLUSH")
        trial.crash(victim)
        trial.restart(victim)
        trial.until_serving()
        assert trial.corrupt_shards(victim) == 1
        stores = [machine.data.store for machine in trial.machines(victim).values()]
        assert sum(store.shard_memory(shard) for store in stores for shard in store.corrupt) > 0


def test_a_checkpoint_does_not_pass_writes_made_during_a_repair(monkeypatch: pytest.MonkeyPatch) -> None:
    """A checkpoint does not advance past writes made during a shard repair.

    Points written during a repair are not in the copied files, so the log must keep them.
    """
    with CorruptionTrial(5) as trial:
        trial.write(1, range(0, 3_000, 70))
        trial.execute("FLUSH")
        trial.crash(2)
        held = asyncio.Event()
        begun: list[int] = []
        fetch = FileFetcher.fetch

        async def slow(self: FileFetcher, node: int, number: int, wanted: Any) -> None:
            begun.append(number)
            await held.wait()
            await fetch(self, node, number, wanted)

        monkeypatch.setattr(FileFetcher, "fetch", slow)
        trial.corrupt_files(2, "manifest")
        trial.restart(2)
        trial.until_serving()
        trial.simulation.run_until(trial.simulation.now_ms + 2_000)
        assert begun
        (repairing,) = [machine.data for machine in trial.machines(2).values() if machine.data.store.is_repairing]
        applied = repairing.applied
        trial.write(1, range(24, 3_000, 70))  # to the shards that are corrupt
        trial.execute("FLUSH")
        assert repairing.published <= applied < repairing.applied
        held.set()
        trial.simulation.run_until(trial.simulation.now_ms + 300)
        trial.crash(2)
        trial.restart(2)
        trial.simulation.run_until(trial.simulation.now_ms + 20_000)
        trial.verify()


def test_database_can_be_dropped_while_its_shards_are_being_repaired(monkeypatch: pytest.MonkeyPatch) -> None:
    with CorruptionTrial(6) as trial:
        trial.write(1, range(0, 3_000, 70))
        trial.execute("FLUSH")
        trial.crash(2)
        dropped = asyncio.Event()
        fetch = FileFetcher.fetch

        async def late(self: FileFetcher, *which: Any) -> None:
            await dropped.wait()
            await fetch(self, *which)

        monkeypatch.setattr(FileFetcher, "fetch", late)
        trial.corrupt_files(2, "manifest")
        trial.restart(2)
        trial.until_serving()
        trial.simulation.run_until(trial.simulation.now_ms + 1_000)
        trial.execute("DELETE STORAGE GROUP root.fix0")
        del trial.written.acknowledged["root.fix0.d.s1"]
        trial.simulation.run_until(5_000)
        dropped.set()
        trial.simulation.run_until(trial.simulation.now_ms + 40_000)
        assert trial.corrupt_shards(2) == 0
        trial.verify()  # every node runs


@pytest.mark.parametrize("leaders", [1, 2])
def test_scan_retries_on_another_replica_after_hitting_corruption(leaders: int) -> None:
    with CorruptionTrial(7 + leaders) as trial:
        trial.write(1, range(0, 5_000, 250))
        trial.execute("FLUSH")
        trial.simulation.run_until(2_000)
        for number in range(1, leaders + 1):
            assert trial.corrupt_files(number, ".chunk")
        for node in trial.numbers:
            client = trial.client(node, 30_000)
            for series, points in trial.written.acknowledged.items():
                assert trial.run(client.points(series)) == points
            client.disconnect()


def test_repair_does_not_wait_for_a_replica_whose_disk_hangs() -> None:
    """The leader's disk hangs just before it is asked for a copy, so it is not yet known to be sick."""
    with CorruptionTrial(9) as trial:
        trial.write(1, range(0, 2_000, 90))
        trial.execute("FLUSH")
        trial.write(1, range(35, 2_000, 90))  # a copy now needs a flush
        group = next(group for group, machine in trial.machines(1).items() if machine.data.store.shards())
        leader = trial.leader(group)
        victim = next(number for number in trial.nodes if number != leader)
        syncs = trial.simulation.nodes[f"node{leader}"].syncs
        syncs.directories = "all"
        syncs.stall()
        store = trial.machines(victim)[group].data.store
        for shard in store.shards():
            trial.mark_corrupt(victim, group, shard)
        trial.until(lambda: not trial.corrupt_shards(victim), 15_000)
        syncs.resume()
        trial.verify()


def test_repair_waits_for_a_slow_replica_that_has_the_only_intact_copy() -> None:
    with CorruptionTrial(10) as trial:
        trial.write(1, range(0, 2_000, 90))
        trial.execute("FLUSH")
        trial.write(1, range(35, 2_000, 90))
        syncs = trial.simulation.nodes["node3"].syncs
        syncs.directories = "all"
        syncs.delay_ms = (400, 500)
        trial.write(1, range(5, 2_000, 90))
        trial.until(lambda: bool(trial.nodes[1].maintenance.health.penalty_ms(3)))
        for number in (1, 2):
            for group, machine in trial.machines(number).items():
                for shard in machine.data.store.shards()[:1]:
                    trial.mark_corrupt(number, group, shard)
        assert trial.corrupt_shards(1)
        trial.until(lambda: not trial.corrupt_shards(1) and not trial.corrupt_shards(2))
        syncs.delay_ms = None
        trial.verify()


def test_a_corrupt_leader_does_not_ask_a_replica_that_needs_its_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse_snapshot(*_: Any, **_options: Any) -> None:
        raise OSError("planted")

    with SnapshotTrial(1) as trial:
        trial.fall_behind(1)
        group = next(group for group, machine in trial.machines(2).items() if machine.data.store.shards())
        leader = trial.leader(group)
        store = trial.machines(leader)[group].data.store
        monkeypatch.setattr(RaftDriver, "transfer_leader", lambda *_: None)
        with monkeypatch.context() as held:
            held.setattr(ReplicaComparison, "confirm_group", refuse_snapshot)
            trial.restart(1)
            trial.simulation.run_until(5_000)
        assert trial.leader(group) == leader
        for shard in store.shards():
            trial.mark_corrupt(leader, group, shard)
        trial.until(lambda: not store.corrupt, CATCH_UP_MS)
        trial.verify()


def test_a_corrupt_leader_repeats_a_failed_transfer_during_a_long_repair(monkeypatch: pytest.MonkeyPatch) -> None:
    with CorruptionTrial(9) as trial:
        trial.write(1, range(0, 6_000, 90))
        trial.execute("FLUSH")
        group, machine = max(trial.machines(1).items(), key=lambda item: len(item[1].data.store.shards()))
        leader = trial.leader(group)
        fetch, transfer = FileFetcher.fetch, RaftDriver.transfer_leader

        async def fetch_slowly(self: FileFetcher, *which: Any) -> None:
            monkeypatch.setattr(RaftDriver, "transfer_leader", transfer)
            await asyncio.sleep(3)
            await fetch(self, *which)

        monkeypatch.setattr(RaftDriver, "transfer_leader", lambda *_: None)
        monkeypatch.setattr(FileFetcher, "fetch", fetch_slowly)
        for shard in machine.data.store.shards():
            trial.mark_corrupt(leader, group, shard)
        trial.until(lambda: trial.leader(group) != leader or not trial.corrupt_shards(leader))
        assert trial.corrupt_shards(leader) > 1
        trial.until(lambda: not trial.corrupt_shards(leader))
        trial.verify()
