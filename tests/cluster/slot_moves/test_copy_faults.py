"""Every kind of copy has a damaged source repaired, keeps out of the disk reserve, and is reported while it stalls."""

from __future__ import annotations

import errno
from collections.abc import Callable
from contextlib import closing
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.cluster.replicas import verify_source
from iotdb_cluster.cluster.slot_moves import FileFetcher
from iotdb_cluster.common.errors import NoRoom
from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.data.copies import CopiedFile
from iotdb_cluster.storage import Store
from iotdb_cluster.storage.maintenance.scheduler import CompactionScheduler
from tests.backup.scenario import Fleet
from tests.simulator.disk import SimulatedDisk
from tests.simulator.nodes import META_PORT, node_name
from tests.support.silent_loss import doctor, shard_of
from tests.support.simulated_sessions import SqlSession

pytestmark = pytest.mark.slow
RESERVE_BYTES = MIB


class Copy(Fleet):
    """A cluster in which `begin` makes the nodes `receivers` copy the files of a shard."""

    removes = True

    def __init__(self, **settings: Any) -> None:
        settings |= {"disk_free_min_bytes": RESERVE_BYTES, "cleanup_interval_ms": 3_600_000, "scrub_interval_ms": 0}
        super().__init__(3, 3, log_entries_max=20, **settings)
        self.receivers = [1]
        self.prepare()

    def prepare(self) -> None:
        self.write(range(max(1, self.changes["shared_shards_min"] * 4)), 300)
        self.sql("FLUSH")
        self.simulation.run_until(3_000)
        self.group, self.shard = shard_of(self, self.state().databases(hidden=True)[0].path, 0)

    def begin(self) -> None:
        raise NotImplementedError

    def is_done(self) -> bool:
        return self.is_settled()

    def store(self, node: int) -> Store:
        return self.machines(node)[self.group].data.store

    def follower(self) -> int:
        return max(set(self.numbers) - {self.leader(self.group)})

    def finish(self) -> None:
        """Wait for the end of the copy, and check the rows, the replicas and that no report remains."""
        self.poll(self.is_done, 120_000)
        self.check()
        self.simulation.run_until(1_500)
        assert not any(node.context.copy_failures.stalled() for node in self.built())

    def assert_reported(self, text: str) -> None:
        through = self.numbers[0]
        (finding, *_) = doctor(self, text, through)
        assert finding.wrong
        migration = self.send_command(through, "migration")
        assert any(text in line for line in migration["waiting"])
        assert migration["left_s"] is None
        metrics = [metric for node in self.built() for metric in node.metrics()]
        assert any(value for metric in metrics if metric.name == "transfers_stalled" for _, value in metric.samples)


class Snapshot(Copy):
    def prepare(self) -> None:
        super().prepare()
        self.receivers = [self.follower()]
        behind = self.groups(self.group)[self.follower()].log.last_index()
        self.crash(self.follower())
        self.simulation.run_until(3_000)
        for _ in range(30):
            self.write([0], 20)
        self.poll(lambda: all(group.log.first_index() > behind + 1 for group in self.groups(self.group).values()))

    def begin(self) -> None:
        self.restart(self.receivers[0])

    def is_done(self) -> bool:
        applied = [group.applied for group in self.groups(self.group).values()]
        return self.is_settled() and applied == [applied[0]] * 3


class Move(Copy):
    def prepare(self) -> None:
        super().prepare()
        self.send_command(1, "set-replication", replication=2)
        self.poll(lambda: self.state().replication == 2 and self.is_settled())
        self.receivers = sorted(set(self.numbers) - {self.group})
        self.sql = SqlSession(self, self.receivers[0])

    def begin(self) -> None:
        self.numbers.remove(self.group)
        self.send_command(self.numbers[0], "remove-node", target=f"{node_name(self.group)}:{META_PORT}")

    def is_done(self) -> bool:
        return self.state().group(self.group) is None and self.is_settled() and not self.is_up(self.group)


class Repair(Copy):
    def prepare(self) -> None:
        super().prepare()
        self.receivers = [self.follower()]

    def begin(self) -> None:
        self.corrupt(self.receivers[0], 0)

    def corrupt(self, node: int, file: int) -> None:
        flip(self.disk(node), self.store(node).files_of(self.shard)[file].path)
        self.mark_corrupt(node, self.group, self.shard)


class Salvage(Repair):
    """The receiver has lost the first of two files, and both other replicas the second."""

    def prepare(self) -> None:
        super().prepare()
        self.write([0], 100)
        self.sql("FLUSH")

    def begin(self) -> None:
        for node in self.numbers:
            self.corrupt(node, 0 if node in self.receivers else 1)
        self.machines(self.receivers[0])[self.group].damage.accepted.add(self.shard)


class Backup(Copy):
    def begin(self) -> None:
        self.start("backup")

    def is_done(self) -> bool:
        return bool(self.state().backups.completed)


class FullBackup(Backup):
    def begin(self) -> None:
        self.send_command(1, "backup", directory="/backup")


class Restore(Copy):
    def prepare(self) -> None:
        super().prepare()
        self.job("backup")
        self.sql("DROP TABLE m")
        self.receivers = [2]

    def begin(self) -> None:
        self.start("restore", database="plant")

    def is_done(self) -> bool:
        return self.state().tables.get("plant", "m") is not None


def flip(disk: SimulatedDisk, path: str) -> None:
    disk.flip(path, 20)


def truncate(disk: SimulatedDisk, path: str) -> None:
    with closing(disk.open(path)) as file:
        file.truncate(file.size() // 2)
    disk.damaged_paths.add(path)


def remove(disk: SimulatedDisk, path: str) -> None:
    disk.remove(path)
    disk.damaged_paths.add(path)


def bad_sector(disk: SimulatedDisk, path: str) -> None:
    """Fail all reads of a file until it is written again."""

    def fail(operation: str, other: str) -> int | None:
        if (operation, other) == ("write", path):
            disk.fault = None
        return errno.EIO if (operation, other) == ("read", path) else None

    disk.fault = fail
    disk.damaged_paths.add(path)


Damage = Callable[[SimulatedDisk, str], None]
each_kind = pytest.mark.parametrize("kind", [Snapshot, Move, Repair, Salvage, Backup, FullBackup, Restore])
READ = CopiedFile.read


@pytest.mark.parametrize("damage", [flip, truncate, remove, bad_sector])
@each_kind
def test_damaged_source_is_repaired_and_the_copy_ends(
    kind: type[Copy], damage: Damage, caplog: pytest.LogCaptureFixture
) -> None:
    damaged: list[tuple[SimulatedDisk, str]] = []

    def damage_first_file(file: CopiedFile, files: Any, offset: int, length: int) -> bytes:
        if file.source and not damaged:  # no earlier, or another check might find it before the copy does
            (owner,) = [node.context.id for node in copy.built() if node.context.world.files is files]
            damaged.append((copy.disk(owner), file.source))
            damage(*damaged[0])
        return READ(file, files, offset, length)

    no_compaction = patch.object(CompactionScheduler, "pick", lambda *_: None)  # it would find the damage too
    with no_compaction, kind() as copy, patch.object(CopiedFile, "read", damage_first_file):
        copy.begin()
        copy.finish()
        ((_, path),) = damaged
        in_use = [
            info.path for data in copy.replicas() for key in data.store.shards() for info in data.store.files_of(key)
        ]
        assert path not in in_use
        if kind is Snapshot:  # writes would pause for a member that cannot take over
            assert f"transferring leadership to node {copy.receivers[0]}: local shards" not in caplog.text


@pytest.mark.parametrize("damage", [flip, remove, bad_sector])
@pytest.mark.parametrize("is_shared", [False, True], ids=["own", "shared"])
@pytest.mark.parametrize("kind", [Snapshot, Move, Repair, Backup])
def test_damage_that_precedes_the_copy_does_not_block_it(kind: type[Copy], is_shared: bool, damage: Damage) -> None:
    with kind(shared_shards_min=2 if is_shared else 0) as copy:
        leader = copy.leader(copy.group)
        info = copy.store(leader).files_of(copy.shard)[0]
        assert info.is_shared == is_shared
        damage(copy.disk(leader), info.path)
        copy.begin()
        copy.poll(copy.is_done, 120_000)
        assert copy.rows() == copy.model  # not `finish`: shards that nothing has read may still use the damaged file


@pytest.mark.parametrize(("nodes", "error", "times"), [(1, errno.EIO, 9), (2, errno.EIO, 1), (2, errno.EMFILE, 9)])
def test_source_is_not_marked_without_proof_or_another_replica(nodes: int, error: int, times: int) -> None:
    with Fleet(nodes, nodes) as fleet:
        fleet.write([0])
        fleet.sql("FLUSH")
        group, shard = shard_of(fleet, fleet.state().databases(hidden=True)[0].path, 0)
        store = fleet.machines(1)[group].data.store
        (info,) = store.files_of(shard)
        fleet.disk(1).inject("read", info.path, error, times)
        fleet.run(verify_source(fleet.nodes[1].context, info.path))
        assert not store.corrupt


@pytest.mark.parametrize("damage", [flip, truncate, remove])
@pytest.mark.parametrize("kind", [Snapshot, Backup])
def test_damaged_checkpoint_is_written_again(kind: type[Copy], damage: Damage) -> None:
    with kind() as copy:
        prefix = "/state-" if kind is Snapshot else "/schema-"  # a backup writes a new state file anyway
        files = [(copy.disk(node), path) for node in copy.running() for path, _ in copy.disk(node).files("/data/data")]
        checkpoints = [(disk, path) for disk, path in files if prefix in path]
        assert checkpoints
        for disk, path in checkpoints:
            damage(disk, path)
        copy.begin()
        copy.finish()


@each_kind
def test_failing_copy_is_reported_and_condemns_no_intact_source(kind: type[Copy]) -> None:
    def garble(file: CopiedFile, files: Any, offset: int, length: int) -> bytes:
        data = READ(file, files, offset, length)
        return data[::-1] if file.source else data

    with kind() as copy:
        with patch.object(CopiedFile, "read", garble):
            copy.begin()
            with patch.object(Store, "mark_corrupt") as mark_corrupt:
                copy.poll(lambda: any(node.context.copy_failures.stalled() for node in copy.built()))
                copy.assert_reported("keeps failing")
            mark_corrupt.assert_not_called()
        copy.finish()


@each_kind
def test_copy_waits_for_space_with_growing_pauses(kind: type[Copy], monkeypatch: pytest.MonkeyPatch) -> None:
    with kind() as copy:
        if kind is Restore:  # which would be refused at its start
            copy.begin()
            copy.until(lambda: bool(copy.state().partial_restores.pending))
        for node in copy.receivers:
            monkeypatch.setattr(copy.disk(node), "free_bytes", lambda _: RESERVE_BYTES + KIB)
        if kind is not Restore:
            copy.begin()
        copy.poll(lambda: any(node.context.copy_failures.stalled() for node in copy.built()))
        copy.assert_reported("is waiting for disk space")

        failures = next(node.context.copy_failures for node in copy.built() if node.context.copy_failures.stalled())
        with patch.object(failures, "record", wraps=failures.record) as record:
            copy.simulation.run_until(12_000)
        assert 1 <= [call.args[0] for call in record.call_args_list].count(failures.stalled()[0]) <= 3
        assert not copy.is_done()
        monkeypatch.undo()
        copy.finish()


def test_report_ends_when_the_data_is_dropped() -> None:
    with Repair() as copy, patch.object(copy.disk(copy.receivers[0]), "free_bytes", lambda _: RESERVE_BYTES):
        failures = copy.nodes[copy.receivers[0]].context.copy_failures
        copy.begin()
        copy.poll(lambda: bool(failures.stalled()))
        copy.sql("PURGE UNDO")
        copy.sql("DROP TABLE m")
        copy.simulation.run_until(4_000)
        assert not failures.stalled()


def test_bad_sector_in_overlapping_files_does_not_block_a_backup() -> None:
    with patch.object(CompactionScheduler, "pick", lambda *_: None), Backup() as copy:
        copy.write([0], 300)
        copy.sql("FLUSH")
        copy.job("backup")  # the replicas are compared only once
        leader = copy.leader(copy.group)
        copy.write([0], 300)
        copy.sql("FLUSH")
        copy.simulation.run_until(3_000)
        bad_sector(copy.disk(leader), copy.store(leader).files_of(copy.shard)[-1].path)
        copy.job("backup")
        copy.finish()


def test_earlier_failures_of_a_move_do_not_prolong_its_fence() -> None:
    fetch = FileFetcher.fetch
    fenced: list[int] = []

    async def fail_last_files(fetcher: FileFetcher, *arguments: Any, urgent: bool = False) -> None:
        if urgent:
            fenced.extend(move.id for move in copy.state().moves for data in copy.replicas() if data.fenced(move.id))
            raise NoRoom("no room")
        await fetch(fetcher, *arguments)

    with Move() as copy:
        with patch.object(FileFetcher, "fetch", side_effect=NoRoom("no room")):
            copy.begin()
            copy.poll(lambda: any(node.context.copy_failures.stalled() for node in copy.built()))
        with patch.object(FileFetcher, "fetch", fail_last_files):
            copy.until(lambda: bool(fenced))
            copy.simulation.run_until(200)
        copy.simulation.run_until(1_500)
        assert not any(map(copy.state().move, fenced))
        copy.finish()
