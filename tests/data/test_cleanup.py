"""The log entries of a cleanup, interleaved with late inserts, shard openings and deletes."""

import pytest

from iotdb_cluster.common.errors import StaleSchema
from iotdb_cluster.common.shard_keys import shard_key
from iotdb_cluster.data.bodies import EntryBody
from iotdb_cluster.data.cleanup_entries import (
    BeginCleanup,
    CloseShards,
    EndCleanup,
    MarkShards,
    RemoveDevices,
    hash_devices,
)
from iotdb_cluster.data.deletes import DeleteProgress, due_actions
from iotdb_cluster.data.entries import DeleteRetire, EntryHeader, ListPartition, OpenShard, SetAttributes
from iotdb_cluster.data.moves import OwnSlots
from iotdb_cluster.data.outcomes import DONE, NotReady, Retiring
from iotdb_cluster.storage import ShardId
from tests.data.test_group import DATABASE_ID, SLOT, Log, range_delete

SHARD = ((0, SLOT, 1),)
SECOND = shard_key(0, 1)
RETIREMENT = BeginCleanup(1, (0,)), MarkShards(1, SHARD), CloseShards(1, SHARD, (0,)), EndCleanup(1, (0,))


class CleanupLog(Log):
    generation = 0

    def header(self, partition: int = 0, schema_epoch: int = 0, slot: int = SLOT) -> EntryHeader:
        epoch = self.group.slot_epoch(slot)
        return EntryHeader(self.request(), DATABASE_ID, slot, epoch, schema_epoch, partition, self.generation)

    def run(self, *bodies: EntryBody) -> object:
        """Apply entries, restarting from a checkpoint after each. Return the last result."""
        for body in bodies:
            value, digest = self.value(body), self.group.digest()
            self.group.checkpoint_now()
            self.group = self.replayed()
            assert self.group.digest() == digest
        return value

    def open_two_buckets(self, slot: int) -> None:
        self.value(OpenShard.from_json(self.value(ListPartition(SLOT, 2, 1, (7, 8)))))
        self.value(OpenShard.from_json(self.value(ListPartition(slot), partition=SECOND)), partition=SECOND, slot=slot)


@pytest.fixture
def log() -> CleanupLog:
    log = CleanupLog()
    log.create("s")
    return log


def test_cleanup_keeps_a_shard_that_gets_an_insert_after_it_is_marked(log: CleanupLog) -> None:
    log.open()
    begin, mark, close, _ = RETIREMENT
    log.run(begin, mark)
    assert log.put(log.insert([1], [2])) == DONE
    assert log.run(mark, close) == []
    assert log.run(EndCleanup(1), *RETIREMENT) == 0
    assert log.points() == {1: 2}
    assert log.group.schemas()[DATABASE_ID].partitions() == [0]


def test_late_entries_neither_reopen_a_retired_shard_nor_affect_its_successor(log: CleanupLog) -> None:
    log.open()
    log.value(range_delete(0, 9))
    (delete,) = due_actions(log.group, DeleteProgress())
    late_insert = log.insert([1], [1])
    log.run(*RETIREMENT[:3])
    assert isinstance(log.error(ListPartition(SLOT)), NotReady)
    (repeated_delete,) = due_actions(log.group, DeleteProgress())
    assert log.run(RETIREMENT[3]) == 1
    for opening in (OpenShard(0, 0), delete.body, repeated_delete.body):
        assert isinstance(log.add(opening).error, StaleSchema)
    assert log.group.shards() == {}
    assert [action.body for action in due_actions(log.group, DeleteProgress())] == [DeleteRetire(1)]
    log.open()
    log.generation = 1
    assert isinstance(log.put(late_insert).error, StaleSchema)
    assert log.put(log.insert([2], [2])) == DONE
    log.add(delete.body)
    log.run(*RETIREMENT)
    assert log.points() == {2: 2}


def test_a_shard_that_is_reopened_in_a_surviving_partition_ignores_old_deletes(log: CleanupLog) -> None:
    log.open_two_buckets(SLOT + 1)
    log.value(range_delete(0, 9))
    delete, _ = due_actions(log.group, DeleteProgress())
    assert log.run(delete.body, *RETIREMENT) == 0
    log.open_two_buckets(SLOT + 1)
    assert log.put(log.insert([2], [2])) == DONE
    log.run(delete.body, *RETIREMENT)
    assert log.points() == {2: 2}


def test_replaying_a_cleanup_keeps_the_files_of_a_shard_reopened_with_a_lower_slot_epoch(log: CleanupLog) -> None:
    log.value(OwnSlots(((SLOT + 1, SLOT + 1, 5),), 9))
    log.open_two_buckets(SLOT + 1)
    log.group.checkpoint_now()
    assert log.put(log.insert([1], [1], partition=SECOND, slot=SLOT + 1)) == DONE
    shards, keys = (*SHARD, (SECOND, SLOT + 1, 5)), (0, SECOND)
    for body in (BeginCleanup(1, (0,)), MarkShards(1, shards), CloseShards(1, shards, keys), EndCleanup(1, keys)):
        log.value(body)
    log.generation = 1
    log.open_two_buckets(SLOT)
    assert log.put(log.insert([2], [2], partition=SECOND)) == DONE
    for job in log.group.store.seal():
        job.run()
        job.finish()
    files = log.group.store.files_of(ShardId(DATABASE_ID, SECOND))
    log.group = log.replayed()
    assert log.group.store.files_of(ShardId(DATABASE_ID, SECOND)) == files
    assert log.points(SECOND) == {2: 2}


def test_device_first_devices_survives_the_cleanup_of_the_last_partition(log: CleanupLog) -> None:
    first_devices = log.value(ListPartition(SLOT, 2, 1, (7, 8)))["roster"]
    assert log.run(*RETIREMENT) == 1
    assert log.group.schemas()[DATABASE_ID].sharding.layouts == {}
    assert log.value(ListPartition(SLOT, 2, 1, (8,)))["roster"] == first_devices


def test_device_locked_by_a_cleanup_cannot_be_resolved_or_written(log: CleanupLog) -> None:
    log.open()
    devices = ("root.sg.d",)
    log.run(BeginCleanup(1, devices=hash_devices(devices).tobytes()), MarkShards(1, SHARD, 1))
    assert isinstance(log.put(log.insert([1], [1])).error, StaleSchema)
    with pytest.raises(Retiring):
        log.group.look_up_sets(DATABASE_ID, SLOT, 1, [(["s"], devices)])
    assert log.group.look_up_sets(DATABASE_ID, SLOT, 1, [(["s"], ["root.sg.other"])]).epoch == 1
    assert log.run(SetAttributes("s", {"1": {devices[0]: "kept"}}), RemoveDevices(1, devices, False)) == 0
    assert log.run(RemoveDevices(1, devices, True)) == 1
    log.run(EndCleanup(1))
    log.create("s")
    assert log.run(RemoveDevices(1, devices, True)) == 0
    assert log.group.series_count() == 1
