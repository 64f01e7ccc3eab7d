"""Many small databases share the syncs of a flush, and cost nothing while they do not change."""

import random
from contextlib import suppress
from itertools import count
from unittest.mock import patch

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.limits import SHARED_SHARDS_MIN
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import ScanCounters, ShardId, ShardRead, Store, scan_devices
from iotdb_cluster.storage.maintenance import scheduler, shared_jobs
from iotdb_cluster.storage.maintenance.compaction_policy import IDLE_MS
from tests.simulator.disk import PowerCut, SimulatedDisk
from tests.storage.store_model import flush
from tests.support.store_contents import all_files

TABLES = range(1, 21)


def open_store(disk: SimulatedDisk) -> Store:
    store = Store.open(disk, "/store")
    store.shared_shards_min = SHARED_SHARDS_MIN
    return store


def write(
    store: Store, index: int, week: int, offsets: range = range(2), tables: range = TABLES, device: str = "d"
) -> None:
    """Write the value 1,000 * table + index at the times 100 * week + offset."""
    times = np.array(offsets) + 100 * week
    for table in tables:
        column = Column(DataType.INT64, np.full(len(times), 1_000 * table + index))
        store.open_shard(ShardId(table, week), (1, 1))
        store.write(
            ShardId(table, week), 1, index, [Tablet(device, shape_of(("v",), (DataType.INT64,)), times, [column])]
        )


def read(store: Store, table: int, counters: ScanCounters | None = None) -> list[tuple[int, int]]:
    """Return the time of each row, and the log index that wrote it."""
    readers = list(map(store.reader, store.shards_up_to(table, 100)))
    slices = list(
        scan_devices(ShardRead(readers, ["d"], [("v", DataType.INT64)], 0, 10_000, counters=counters or ScanCounters()))
    )
    for reader in readers:
        reader.close()
    return [row for rows in slices for row in zip(rows.times, rows.columns[0].values - 1_000 * table, strict=True)]


def compact(store: Store, now_ms: float) -> None:
    while (job := store.compaction.pick(now_ms)) is not None:
        job.run()
        job.finish()
    store.collect_garbage()


def test_small_tables_share_directory_syncs_and_need_no_directories(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_jobs, "JOB_FILES_MAX", 8)
    disk = SimulatedDisk()
    store = open_store(disk)
    for index in range(2, 6):
        write(store, index, 0, range(index, index + 2))
        with patch.object(disk, "sync_directory", wraps=disk.sync_directory) as syncs:
            flush(store)
    assert syncs.call_count == 3
    compact(store, 0)
    assert disk.list("/store") == ["shared"]
    assert len(disk.list("/store/shared")) == len(TABLES) + 2
    store = open_store(disk)
    assert all(read(store, table) == [(2, 2), (3, 3), (4, 4), (5, 5), (6, 5)] for table in TABLES)


def test_flush_of_many_tables_survives_a_power_cut_at_any_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_jobs, "SHARED_DATABASES_MIN", 4)
    tables = range(1, 5)
    for calls in count(1):
        disk = SimulatedDisk(random.Random(calls))
        store = open_store(disk)
        disk.cut_at = disk.calls + calls
        durable = 1
        with suppress(PowerCut):
            for index in (2, 3, 4):
                write(store, index, 0, range(index, index + 1), tables)
                flush(store)
                durable = index
        disk.cut_at = None
        disk.power_on()
        store = open_store(disk)
        assert not store.corrupt
        for index in range(durable + 1, 5):
            write(store, index, 0, range(index, index + 1), tables)
        assert all(read(store, table) == [(2, 2), (3, 3), (4, 4)] for table in tables)
        if durable == 3:
            break


def test_weekly_files_are_merged_and_unchanged_shards_are_not_visited() -> None:
    store = open_store(SimulatedDisk())
    for week in range(6):
        write(store, 2 + week, week)
        flush(store)
        compact(store, 4 * week * IDLE_MS)
        compact(store, (4 * week + 2) * IDLE_MS)
    assert len({info.path for _, info in all_files(store)}) == 3 * len(TABLES)
    with patch.object(scheduler, "choose_files") as visits:
        compact(store, 100 * IDLE_MS)
    assert not visits.called
    assert read(store, 7) == [(100 * week + offset, 2 + week) for week in range(6) for offset in range(2)]
    assert store.shards_up_to(7, 1) == [ShardId(7, 0), ShardId(7, 1)]


def test_device_is_read_once_from_the_files_of_many_sparse_shards() -> None:
    store = open_store(SimulatedDisk())
    for index, offsets, device in ((2, range(10), "d"), (3, range(5, 15), "d"), (4, range(1), "other")):
        for week in range(40):
            write(store, index, week, offsets, range(1, 2), device)
        flush(store)
    for week in (0, 17, 39):
        store.drop_shard(ShardId(1, week))
    counters = ScanCounters()
    weeks = [*range(1, 17), *range(18, 39)]
    assert read(store, 1, counters) == [(100 * week + n, 2 if n < 5 else 3) for week in weeks for n in range(15)]
    assert counters.pages_read <= 3
