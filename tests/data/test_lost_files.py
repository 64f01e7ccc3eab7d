"""A replica notices files that are missing, truncated or outdated, and keeps what is left of them."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from iotdb_cluster.common.errors import CorruptData, SystemFault
from iotdb_cluster.data.checkpoints import FLUSHED
from iotdb_cluster.data.cleanup_entries import CloseShards, MarkShards
from iotdb_cluster.data.entries import DropDatabaseEntry, OpenShard
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.runtime.world import replace_file
from iotdb_cluster.storage import ShardId, StagedShard
from tests.data.test_group import DATABASE_ID, SLOT, Log
from tests.simulator.file_loss import Damage, DiskImage, FileLoss, possible_losses, put_back, take_image

DIRECTORY = "/data/group1"
UNITS = f"{DIRECTORY}/units"
PARTITIONS = (0, 1, 2)
FIRST = ShardId(DATABASE_ID, 0)


class Replica(Log):
    """A group with three shards, and a model of their points."""

    def __init__(self, shared_shards_min: int = 0) -> None:
        super().__init__()
        self.group.store.shared_shards_min = shared_shards_min
        self.model: dict[int, dict[int, int]] = {partition: {} for partition in PARTITIONS}
        self.create("s")
        for partition in PARTITIONS:
            self.open(partition)

    def write(self, value: int, partitions: tuple[int, ...] = PARTITIONS) -> None:
        """Add a point to each partition, and overwrite another."""
        for partition in partitions:
            times = [partition * 1_000, partition * 1_000 + value]
            assert self.put(self.insert(times, [value, value], partition=partition)).error is None
            self.model[partition].update(dict.fromkeys(times, value))

    def checkpoint(self) -> DiskImage:
        self.group.checkpoint_now()
        return take_image(self.files)

    def restart_with(self, image: DiskImage) -> None:
        self.group.close()
        put_back(self.files, image)
        self.group = self.replayed()

    def retire_first_shard(self) -> None:
        shards = ((0, SLOT, 1),)
        self.value(MarkShards(1, shards))
        assert self.value(CloseShards(1, shards, (0,))) == [0]
        self.model[0] = {}


def filled(shared_shards_min: int = 0) -> tuple[Replica, DiskImage, DiskImage]:
    """Return a replica after two checkpoints, with its files after each."""
    replica = Replica(shared_shards_min)
    replica.write(1)
    older = replica.checkpoint()
    replica.write(2)
    replica.checkpoint()
    replica.write(3, (0,))  # with shared files, this gives one shard a directory of its own
    return replica, older, replica.checkpoint()


@pytest.mark.parametrize("shared_shards_min", [0, 2])
def test_every_loss_in_a_store_is_noticed_or_harmless_and_can_be_undone(shared_shards_min: int) -> None:
    replica, older, current = filled(shared_shards_min)
    losses = [loss for loss in possible_losses(current, older, DIRECTORY) if loss.path.startswith(UNITS)]
    assert len(losses) > 20
    for loss in losses:
        damaged = loss.applied_to(current, older)
        replica.restart_with(damaged)
        corrupt = replica.group.corrupt_shards()
        assert bool(corrupt) != ("shared/manifest" in loss.path), loss  # the shared manifest has a copy
        for partition in PARTITIONS:
            if ShardId(DATABASE_ID, partition) in corrupt:
                with pytest.raises(CorruptData):
                    replica.points(partition)
            else:
                assert replica.points(partition) == replica.model[partition], loss
        replica.group.store.collect_garbage()
        remaining = take_image(replica.files)
        assert {path for path in damaged if path.endswith(".chunk")} <= remaining.keys(), loss
        replica.restart_with(remaining | {path: data for path, data in current.items() if path.startswith(loss.path)})
        assert {partition: replica.points(partition) for partition in PARTITIONS} == replica.model, loss


@pytest.mark.parametrize("damage", [Damage.DELETED, Damage.OUTDATED])
def test_loss_is_still_known_after_a_checkpoint_and_without_the_marker(damage: Damage) -> None:
    replica, older, current = filled()
    replica.restart_with(FileLoss(f"{UNITS}/{DATABASE_ID}.0.1/manifest", damage).applied_to(current, older))
    replica.write(4, (1,))
    replica.group.store.persist_corruption()
    replica.restart_with({path: data for path, data in replica.checkpoint().items() if not path.endswith("absent")})
    assert replica.group.corrupt_shards().keys() == {FIRST}


def test_file_that_returns_after_the_log_has_moved_on_is_not_trusted() -> None:
    replica, older, current = filled()
    directory = f"{UNITS}/{DATABASE_ID}.0.1"
    replica.restart_with(FileLoss(directory, Damage.DELETED).applied_to(current, older))
    replica.write(4)
    replica.group.store.persist_corruption()
    replica.restart_with(replica.checkpoint() | {path: data for path, data in current.items() if directory in path})
    assert replica.group.corrupt_shards().keys() == {FIRST}


def test_shard_that_the_log_drops_is_not_reported_as_missing() -> None:
    replica, _, _ = filled()
    replica.value(DropDatabaseEntry(9))
    replica.group.store.collect_garbage()
    group = DataGroup.open(1, replica.files, DIRECTORY)
    group.replay_end = len(replica.payloads)
    assert not group.corrupt_shards()
    group.apply(len(replica.payloads), 1, replica.payloads[-1])
    assert not group.store.corrupt
    assert not group.store.shards()


def test_old_files_do_not_bring_back_a_retired_shard() -> None:
    replica, _, old = filled()
    replica.retire_first_shard()
    current = replica.checkpoint()
    replica.restart_with(FileLoss(UNITS, Damage.OUTDATED).applied_to(current, old))
    assert FIRST not in replica.group.store.shards()
    replica.value(OpenShard(0, 0, cleanup=1))
    replica.write(7, (0,))
    assert replica.points(0) == {0: 7, 7: 7}


def test_corrupt_shard_that_was_opened_after_the_checkpoint_is_rebuilt_from_the_log() -> None:
    replica = Replica()
    replica.write(1)
    for job in replica.group.store.seal():
        job.run()
        job.finish()
    replica.restart_with({path: data for path, data in take_image(replica.files).items() if ".chunk" not in path})
    assert {partition: replica.points(partition) for partition in PARTITIONS} == replica.model


def test_file_that_is_deleted_from_a_running_replica_makes_its_shard_corrupt() -> None:
    replica, _, _ = filled()
    replica.files.remove(f"{UNITS}/{DATABASE_ID}.0.1/000001.chunk")
    with pytest.raises(CorruptData, match="is missing"):
        replica.points(0)
    assert replica.group.corrupt_shards().keys() == {FIRST}


def test_small_file_of_another_shard_is_noticed_despite_its_equal_size() -> None:
    replica, _, current = filled()
    own, foreign = (f"{UNITS}/{DATABASE_ID}.{partition}.1/000001.chunk" for partition in (1, 2))
    assert len(current[own]) == len(current[foreign])
    replica.restart_with(current | {own: current[foreign]})
    with pytest.raises(CorruptData, match="does not match its checksum"):
        replica.points(1)


@pytest.mark.parametrize("keeps", [lambda path: "state-" not in path, lambda path: "schema-" not in path])
def test_replica_without_its_checkpoint_is_refused_and_left_unchanged(keeps: Callable[[str], bool]) -> None:
    replica, _, current = filled()
    damaged = {path: data for path, data in current.items() if keeps(path)}
    put_back(replica.files, damaged)
    with pytest.raises(CorruptData, match="is missing"):
        DataGroup.open(1, replica.files, DIRECTORY, log_start=len(replica.payloads))
    assert take_image(replica.files) == damaged


def test_checkpoint_that_is_older_than_the_log_is_refused() -> None:
    replica, older, _ = filled()
    put_back(replica.files, older)
    with pytest.raises(CorruptData, match="is outdated"):
        DataGroup.open(1, replica.files, DIRECTORY, log_start=len(replica.payloads))


def test_checkpoint_of_an_earlier_release_reveals_a_missing_shard_and_is_renewed() -> None:
    replica, older, _ = filled()
    checkpoint = replica.group.freeze()
    del checkpoint.state[FLUSHED]
    replica.group.publisher(checkpoint)()
    manifest = FileLoss(f"{UNITS}/{DATABASE_ID}.0.1/manifest", Damage.DELETED)
    replica.restart_with(manifest.applied_to(take_image(replica.files), older))
    assert replica.group.corrupt_shards().keys() == {FIRST}
    assert replica.group.needs_checkpoint


def test_every_loss_in_the_stage_of_a_slot_move_is_noticed_before_the_source_drops_its_copy() -> None:
    replica, _, current = filled()
    stage = replica.group.stage(7)
    stage.begin([[SLOT, SLOT, 2]])
    pinned = replica.group.store.pin_files(FIRST)
    for info in pinned.files:
        replace_file(replica.files, f"{stage.make_shard_directory(pinned.name)}/{info.name}", current[info.path])
    shards = [StagedShard(pinned.name, pinned.manifest, 2)]
    for job in stage.prepare_finish(shards):
        job()
    checksum = stage.finish(shards)
    staged = take_image(replica.files)
    losses = [loss for loss in possible_losses(staged, {}, "/data") if loss.path.startswith(stage.directory)]
    assert len(losses) > 20
    for loss in losses:
        put_back(replica.files, loss.applied_to(staged, {}))
        assert replica.group.stages().keys() <= {7}
        try:
            stage.check_files()
            is_complete = stage.durable_checksum() == checksum
        except SystemFault:
            is_complete = False
        assert is_complete == loss.path.endswith("/note"), loss
