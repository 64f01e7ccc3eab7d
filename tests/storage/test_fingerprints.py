"""A shard's fingerprint follows the changes that it has applied, and not its flushes, compactions or repairs."""

import random
import struct
from dataclasses import replace

import numpy as np
import pytest
from crc32c import crc32c

from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.world import read_file, replace_file
from iotdb_cluster.storage import MergeRequest, ShardId, Store
from iotdb_cluster.storage.disk.manifest import manifest_bytes
from iotdb_cluster.storage.shards.fingerprint import ShardFingerprint
from iotdb_cluster.storage.tombstones import ALL_SERIES
from tests.simulator.disk import SimulatedDisk

SHARD = ShardId(1, 0)
SHAPE = shape_of(("s",), (DataType.INT64,))


def new_store() -> Store:
    store = Store.open(SimulatedDisk(directories=("/data",)), "/data/units")
    store.open_shard(SHARD, (1, 1))
    return store


def apply(store: Store, *indexes: int) -> None:
    """Apply entries that delete, write, or do both as a correction does."""
    for index in indexes:
        if index % 3 != 0:
            store.delete(SHARD, 1, index, ALL_SERIES, index - 4, index - 4)
        if index % 3 != 1:
            times = np.array([index])
            store.write(SHARD, 1, index, [Tablet("root.d", SHAPE, times, [Column(DataType.INT64, times)])])


def flush(store: Store) -> None:
    for job in store.seal():
        job.run()
        job.finish()


def reopened(store: Store) -> Store:
    store.close()
    return Store.open(store.files, store.directory)


def expected(first: int, last: int) -> ShardFingerprint:
    positions = b"".join(struct.pack("<QQ", 1, index) for index in range(first, last + 1))
    return ShardFingerprint(SHARD, 0, (1, last), crc32c(positions))


@pytest.mark.parametrize("seed", range(4))
def test_flushes_compactions_and_replays_do_not_change_a_fingerprint(seed: int) -> None:
    rng = random.Random(seed)
    store = new_store()
    for index in range(2, 25):
        store.shared_shards_min = seed % 2
        apply(store, index)
        if rng.random() < 0.3:
            flush(store)
        if rng.random() < 0.2:
            store.compaction.request_merge(MergeRequest.FULL)
            if (job := store.compaction.pick()) is not None:
                job.run()
                job.finish()
        if rng.random() < 0.2:
            store = reopened(store)
            store.open_shard(SHARD, (1, 1))
            apply(store, *range(2, index + 1))
        assert store.fingerprint(SHARD) == expected(1, index)
        flushed = store.pin_flushed(SHARD)
        flushed.reader.close()
        assert flushed.fingerprint == expected(1, store.flushed(SHARD)[1])


def test_changes_that_a_repair_repeats_count_once() -> None:
    source = new_store()
    apply(source, 2, 3, 4)
    flush(source)
    pinned = source.pin_files(SHARD)
    store = new_store()
    apply(store, 2)
    store.mark_corrupt(SHARD, "planted")
    assert store.fingerprint(SHARD) is None
    directory = store.begin_repair(SHARD)
    apply(store, 3, 4, 5)
    store.files.make_directories(directory)
    for info in pinned.files:
        replace_file(store.files, f"{directory}/{info.name}", read_file(source.files, info.path))
    store.finish_repair(store.open_repaired(SHARD, directory, pinned.manifest))
    flush(store)
    assert reopened(store).fingerprint(SHARD) == expected(1, 5)


def test_the_lineage_of_a_manifest_of_an_earlier_release_begins_at_its_last_change() -> None:
    store = new_store()
    apply(store, 2, 3)
    flush(store)
    _, name, state, reader = store.pin_flushed(SHARD)
    reader.close()
    store.close()
    replace_file(store.files, f"/data/units/{name}/manifest", manifest_bytes(replace(state, recorded_lineage=None)))
    store = Store.open(store.files, store.directory)
    assert store.fingerprint(SHARD) == expected(3, 3)
    apply(store, 4)
    assert store.fingerprint(SHARD) == expected(3, 4)
