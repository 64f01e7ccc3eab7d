"""Deletes that compaction has applied to only some files when the node restarts."""

from __future__ import annotations

import random

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import MergeRequest, ShardId, Store
from tests.simulator.disk import SimulatedDisk
from tests.storage import store_model

DEVICE = "root.sg.d0"
ROWS, DELETED = 20, (5, 24)  # rows of each of two files; the range has rows of both
INTERVAL = 1_000


def tablet(first: int) -> Tablet:
    times = np.arange(first, first + ROWS)
    return Tablet(DEVICE, shape_of(("a",), (DataType.INT64,)), times, [Column(DataType.INT64, times)])


@pytest.mark.parametrize("shard_count", [1, 4], ids=["own files", "shared files"])
def test_compaction_before_log_replay_does_not_resurrect_deleted_points(shard_count: int) -> None:
    disk, shards = SimulatedDisk(random.Random(1)), [ShardId(1, partition) for partition in range(shard_count)]

    def write(index: int, offset: int) -> None:
        for shard in shards:
            store.write(shard, 1, index, [tablet(shard.shard_key * INTERVAL + offset)])

    def delete() -> None:
        for shard in shards:
            store.delete(shard, 1, 3, ".*", *(shard.shard_key * INTERVAL + bound for bound in DELETED))

    def merge() -> None:
        store.compaction.request_merge(MergeRequest.FULL)
        assert store_model.compact(store)
        while store_model.compact(store):
            pass

    store = Store.open(disk, "/s")
    for shard in shards:
        store.open_shard(shard, (1, 0))
    write(1, 0)
    store_model.flush(store)
    write(2, ROWS)
    flushes = store.seal(None)
    delete()
    merge()  # applies the unflushed delete to the first file only
    for job in flushes:
        job.run()
        job.finish()

    store = Store.open(disk, "/s")
    merge()
    delete()  # replayed from the log

    for shard in shards:
        with store.reader(shard) as reader:
            batches = reader.read(DEVICE, "a", DataType.INT64, store_model.MIN, store_model.MAX, True, 1_000)
            offsets = [time - shard.shard_key * INTERVAL for times, _ in batches for time in times.tolist()]
        assert offsets == [offset for offset in range(2 * ROWS) if not DELETED[0] <= offset <= DELETED[1]]
