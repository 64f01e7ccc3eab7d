"""Opening a store writes nothing, and a search for compaction work visits only the shards that are due."""

import random
from contextlib import suppress
from unittest.mock import patch

import pytest

from iotdb_cluster.storage import ShardId, Store
from iotdb_cluster.storage.disk.filenames import MANIFEST
from iotdb_cluster.storage.maintenance import scheduler
from iotdb_cluster.storage.maintenance.compaction_policy import IDLE_MS
from iotdb_cluster.storage.shards import backlog
from iotdb_cluster.storage.types import ExpectedShard
from tests.simulator.disk import PowerCut, SimulatedDisk
from tests.storage.store_model import flush
from tests.storage.test_many_tables import compact, read, write

TABLE = range(1, 2)


def history(disk: SimulatedDisk, weeks: int) -> Store:
    store = Store.open(disk, "/store")
    for week in range(weeks):
        write(store, 2, week, range(2), TABLE)
    flush(store)
    return store


def visited_shards(store: Store, now_ms: float) -> int:
    with patch.object(scheduler, "choose_files", wraps=scheduler.choose_files) as visits:
        compact(store, now_ms)
    return visits.call_count


def delete_first_rows(store: Store) -> None:
    for shard in store.shards():
        store.delete(shard, 1, 3, ".*", 100 * shard.shard_key, 100 * shard.shard_key)
    flush(store)


@pytest.mark.parametrize("weeks", [5, 20])
def test_opening_reads_only_the_manifests_and_writes_nothing(weeks: int) -> None:
    disk = SimulatedDisk()
    history(disk, weeks).close()
    manifest_bytes = sum(size for path, size in disk.files("/store") if path.endswith(MANIFEST))
    with (
        patch.object(disk, "read_data", wraps=disk.read_data) as reads,
        patch.object(disk, "write_data", wraps=disk.write_data) as writes,
    ):
        store = Store.open(disk, "/store")
    assert not writes.called
    assert sum(length for (*_, length), _ in reads.call_args_list) == manifest_bytes
    assert sum(map(store.verify_manifest, store.shards())) == manifest_bytes


@pytest.mark.parametrize("weeks", [5, 20])
def test_flush_of_one_shard_does_not_revisit_the_waiting_ones(weeks: int) -> None:
    store = history(SimulatedDisk(), weeks)
    delete_first_rows(store)
    assert visited_shards(store, 0) == weeks
    write(store, 4, weeks, range(1, 2), TABLE)
    flush(store)
    assert visited_shards(store, 1_000) == 1
    assert visited_shards(store, 2 * IDLE_MS) == 3 * weeks + 1  # before the check, and before and after each job
    assert not any(map(store.tombstones_of, store.shards()))
    assert [time for time, _ in read(store, 1)] == [100 * week + 1 for week in range(weeks + 1)]


@pytest.mark.parametrize("calls", range(1, 10))
def test_delete_after_an_interrupted_manifest_rewrite_survives_a_power_cut(calls: int) -> None:
    shard = ShardId(1, 0)
    for seed in range(6):
        disk = SimulatedDisk(random.Random(seed))
        store = history(disk, 1)
        disk.cut_power = False
        disk.cut_at = disk.calls + calls
        with suppress(PowerCut):
            store.rewrite_manifest(shard)
        disk.cut_at = None
        disk.power_on()
        store = Store.open(disk, "/store", expected={shard: ExpectedShard(flushed=(1, 2))})
        delete_first_rows(store)
        disk.power_cut()
        disk.power_on()
        assert read(Store.open(disk, "/store"), 1) == [(1, 2)]


def test_search_in_a_large_database_is_divided_and_misses_no_shard(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scheduler, "VISITED_SHARDS_MAX", 8)
    monkeypatch.setattr(backlog, "WOKEN_SHARDS_MAX", 3)
    store = history(SimulatedDisk(), 20)
    delete_first_rows(store)
    searches = [(visited_shards(store, 0), store.compaction.is_search_incomplete) for _ in range(3)]
    assert searches == [(8, True), (8, True), (4, False)]
    store.drop_shard(ShardId(1, 7))
    store.compaction_paused.add(ShardId(1, 9))
    for _ in range(3):
        compact(store, 2 * IDLE_MS)
    assert list(filter(store.tombstones_of, store.shards())) == [ShardId(1, 9)]
    store.compaction_paused.clear()
    compact(store, 2 * IDLE_MS)
    assert not store.tombstones_of(ShardId(1, 9))
