"""The resources that a store with many nearly empty shards uses, as a device with a wrong clock creates them."""

from __future__ import annotations

import numpy as np

from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import ShardId, Store, StoreOptions
from iotdb_cluster.storage.shards.shard import Shard
from tests.simulator.disk import SimulatedDisk

SHARDS = [ShardId(1, partition) for partition in range(20)]


def filled_store(disk: SimulatedDisk, shared_shards_min: int) -> Store:
    """Return a store in which shard n has unflushed rows at the times 100n + 7 and 100n + 5."""
    store, shape = Store.open(disk, "/store", StoreOptions()), shape_of(("v",), (DataType.INT64,))
    store.shared_shards_min = shared_shards_min
    for shard in SHARDS:
        times = np.array([7, 5]) + 100 * shard.shard_key
        store.open_shard(shard, (1, 1))
        store.write(shard, 1, 2, [Tablet("root.db.d", shape, times, [Column(DataType.INT64, times)])])
    return store


def flush(store: Store) -> None:
    for job in store.seal():
        job.run()
        job.finish()


def test_flushed_shards_hold_no_file_descriptors():
    disk = SimulatedDisk()
    store = filled_store(disk, 0)
    flush(store)
    assert disk.open_files == 0
    store.close()
    assert Store.open(disk, "/store", StoreOptions()).shards() == SHARDS
    assert disk.open_files == 0


def test_expiry_does_not_keep_newer_shards_out_of_shared_files():
    store = filled_store(SimulatedDisk(), 2)
    for shard in SHARDS:
        store.expire(shard, 1, 3, 106)
    assert [shard for shard in SHARDS if store.tombstones_of(shard)] == SHARDS[:2]
    flush(store)
    assert [shard for shard in SHARDS if store.uses_shared_files(shard)] == SHARDS[2:]
    assert [file.first_time for shard in SHARDS[:3] for file in store.files_of(shard)] == [107, 205]


def test_sealed_memtables_are_counted_without_visiting_other_shards(monkeypatch):
    store = filled_store(SimulatedDisk(), 0)
    assert store.sealed_count() == 0
    first, *_ = store.seal(SHARDS[:4])
    assert store.sealed_count() == 4
    first.run()
    first.finish()
    store.drop_shard(SHARDS[1])
    visited = set()

    def sealed(shard: Shard) -> list:
        visited.add(shard.id)
        return vars(shard)["sealed"]

    monkeypatch.setattr(Shard, "sealed", property(sealed), raising=False)
    assert store.sealed_count() == 2
    assert visited <= set(SHARDS[:4])
