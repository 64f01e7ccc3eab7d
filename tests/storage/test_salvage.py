"""Spills and salvage against a dictionary, for replicas that flush, compact and break at different times."""

from __future__ import annotations

import random
from pathlib import Path

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.world import RealFileSystem
from iotdb_cluster.storage import ShardId, Store
from iotdb_cluster.storage.disk.manifest import manifest_bytes
from iotdb_cluster.storage.lineage import initial_lineage
from iotdb_cluster.storage.maintenance.salvage import plan_salvage, write_salvaged
from iotdb_cluster.storage.shards.remains import OUTVOTED
from iotdb_cluster.storage.tombstones import ALL_SERIES
from iotdb_cluster.storage.types import ExpectedShard, MergeRequest

SHARD = ShardId(1, 0)
STEPS = 40
SHAPE = shape_of(("s",), (DataType.INT64,))


def flush(store: Store) -> None:
    for job in store.spill([SHARD]) if store.corrupt else store.seal():
        job.run()
        job.finish()


def points(store: Store) -> dict[int, int]:
    with store.reader(SHARD) as reader:
        return {
            time: value
            for rows in reader.rows("root.d", [("s", DataType.INT64)], 0, 999)
            if (column := rows.columns[0]) is not None
            for time, value in zip(rows.times.tolist(), np.asarray(column.values).tolist(), strict=True)
        }


def salvage(stores: list[Store]) -> dict[int, int]:
    """Let the first store salvage the shard, close all stores, and return the points."""
    plan = plan_salvage([store.stored_shard(SHARD).inspect(store.files) for store in stores])
    store = stores[0]
    directory = store.begin_repair(SHARD)
    Path(directory).mkdir()
    state = write_salvaged(store, SHARD, directory, plan, plan.lost_ranges())
    store.finish_repair(store.open_repaired(SHARD, directory, manifest_bytes(state)))
    assert state.lineage != initial_lineage(state.flushed), "it could pass for a complete shard of release 0.6.0"
    salvaged = points(store)
    for store in stores:
        store.close()
    return salvaged


def corrupt_replicas(rng: random.Random, directory: Path, count: int) -> tuple[list[Store], dict[int, int]]:
    """Return stores that were marked as corrupt at random times, and their points. A value is its write's log index."""
    stores = [Store.open(RealFileSystem(), f"{directory}/{number}") for number in range(count)]
    model: dict[int, int] = {}
    for store in stores:
        store.shared_shards_min = rng.randrange(2)
        store.open_shard(SHARD, (1, 1))
        flush(store)
    marked_at = [rng.randrange(STEPS // 2, STEPS) for _ in stores]
    for index in range(2, STEPS):
        times = np.arange(0, 6, 2) + index + rng.randrange(12)
        deletes = rng.random() < 0.25
        if deletes:
            model = {time: value for time, value in model.items() if not times[0] <= time <= times[-1]}
        else:
            model.update(dict.fromkeys(times.tolist(), index))
        for store, marked in zip(stores, marked_at, strict=True):
            if index == marked:
                store.mark_corrupt(SHARD, "planted")
            if deletes:
                store.delete(SHARD, 1, index, ALL_SERIES, times.item(0), times.item(-1))
            else:
                store.write(
                    SHARD, 1, index, [Tablet("root.d", SHAPE, times, [Column(DataType.INT64, times * 0 + index)])]
                )
            if rng.random() < 0.25 or index == STEPS - 1:
                flush(store)
            if rng.random() < 0.05:
                store.compaction.request_merge(MergeRequest.FULL)
                if (job := store.compaction.pick()) is not None:
                    job.run()
                    job.finish()
    return stores, model


@pytest.mark.parametrize("seed", range(10))
def test_intact_files_and_their_spill_give_all_points(seed: int, tmp_path: Path) -> None:
    (store,), model = corrupt_replicas(random.Random(seed), tmp_path, 1)
    assert store.memory_bytes() == 0
    expected = {SHARD: ExpectedShard(0, store.position_after_flush(SHARD))}
    for _ in range(2):
        store.close()
        store = Store.open(store.files, store.directory, expected=expected)
        assert points(store) == model
        assert not list(tmp_path.glob("*.spilled/*"))
    store.close()


@pytest.mark.parametrize("seed", range(40))
def test_salvage_returns_only_current_values_and_all_that_are_certain(seed: int, tmp_path: Path) -> None:
    rng = random.Random(seed)
    stores, model = corrupt_replicas(rng, tmp_path, 1 + seed % 3)
    lost_by_replica = []  # the (log index, time) pairs that each replica may have lost
    for store in stores:
        stored = store.stored_shard(SHARD)
        lost = set()
        for info in stored.inspect(store.files).files:
            if rng.random() < 0.3:
                Path(info.path).unlink()
                times = range(info.first_time, info.last_time + 1)
                lost |= {(index, time) for index in range(info.low[1], info.high[1] + 1) for time in times}
        if stored.state is None and rng.random() < 0.2:
            Path(stored.directory, "manifest").unlink()
            lost |= {(index, time) for index in range(stored.required[1] + 1) for time in model}
        lost_by_replica.append(lost)
    doubtful = {time for index, time in set.intersection(*lost_by_replica) if index >= model.get(time, 0)}

    salvaged = salvage(stores)
    assert salvaged.items() <= model.items()
    assert salvaged.keys() >= model.keys() - doubtful


@pytest.mark.parametrize("seed", range(30))
def test_salvage_loses_nothing_that_an_outvoted_replica_has(seed: int, tmp_path: Path) -> None:
    rng = random.Random(seed)
    stores, model = corrupt_replicas(rng, tmp_path, 1 + seed % 3)
    outvoted = rng.sample(stores, rng.randint(1, len(stores)))
    for store in stores:
        stored = store.stored_shard(SHARD)
        if store in outvoted:
            store.corrupt[SHARD] = OUTVOTED
        if store is not outvoted[0]:
            for path in [*(info.path for info in stored.inspect(store.files).files), f"{stored.directory}/manifest"]:
                if rng.random() < 0.4:
                    Path(path).unlink(missing_ok=True)
    assert salvage(stores) == model


def replica_after(directory: Path, changes: dict[int, list[int] | int], reason: str = "planted") -> Store:
    """Return a corrupt store. By log index, it has written a file with a list of times, or deleted a single time."""
    store = Store.open(RealFileSystem(), str(directory))
    store.open_shard(SHARD, (1, 1))
    for index, change in changes.items():
        if isinstance(change, int):
            store.delete(SHARD, 1, index, ALL_SERIES, change, change)
        else:
            column = Column(DataType.INT64, np.full(len(change), index))
            store.write(SHARD, 1, index, [Tablet("root.d", SHAPE, np.array(change), [column])])
        flush(store)
    store.mark_corrupt(SHARD, reason)
    return store


def merge_files(store: Store) -> None:
    reason = store.corrupt.pop(SHARD)
    store.compaction.request_merge(MergeRequest.FULL)
    while (job := store.compaction.pick()) is not None:
        job.run()
        job.finish()
    store.mark_corrupt(SHARD, reason)


@pytest.mark.parametrize("order", [1, -1])
def test_outvoted_replica_undoes_no_change_that_it_has_missed(order: int, tmp_path: Path) -> None:
    changes: dict[int, list[int] | int] = {2: [1, 2], 3: 1, 4: [2], 5: [10, 11, 12], 6: 11, 7: [12], 8: [20]}
    damaged = replica_after(tmp_path / "a", changes)
    Path(damaged.files_of(SHARD)[2].path).unlink()
    outvoted = replica_after(tmp_path / "b", {index: changes[index] for index in (2, 5, 8)}, OUTVOTED)
    merge_files(outvoted)
    assert salvage([damaged, outvoted][::order]) == {2: 4, 10: 5, 12: 7, 20: 8}


@pytest.mark.parametrize(("is_merged", "expected"), [(False, {2: 2, 3: 4}), (True, {})])
def test_lagging_replica_fills_a_hole_if_all_later_deletions_are_known(
    is_merged: bool, expected: dict[int, int], tmp_path: Path
) -> None:
    damaged = replica_after(tmp_path / "a", {2: [1, 2, 3], 3: 1, 4: [3]})
    if is_merged:
        merge_files(damaged)
    Path(damaged.files_of(SHARD)[0].path).unlink()
    assert salvage([damaged, replica_after(tmp_path / "b", {2: [1, 2, 3]})]) == expected
