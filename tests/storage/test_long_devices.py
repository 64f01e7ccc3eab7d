"""Devices with many pages: how they are stored, and that a read costs what it asks for, in new and old files."""

from __future__ import annotations

import random
import sys
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import (
    ShardId,
    ShardRead,
    Store,
    StoreOptions,
    ValueBounds,
    describe_chunk_file,
    end_rows,
    latest_points,
    scan_devices,
    scan_shards,
)
from iotdb_cluster.storage.chunk import multi_device_writer
from iotdb_cluster.storage.read import inventory
from iotdb_cluster.storage.read.sources import ScanSource
from tests.simulator.disk import SimulatedDisk
from tests.storage import store_model
from tests.storage.old_files import OldFormat, old_files
from tests.storage.scan_checks import cells_of

SHARD = ShardId(1, 0)
KEY = "v", DataType.INT64
ROWS = 50_000
STEP = 10_000
DEVICE_COUNT = 10


class Machines:
    """A store in which each device's value at `STEP * n` is n, until it is overwritten."""

    def __init__(self, count: int) -> None:
        self.devices = [f"root.sg.d{number:03}" for number in range(count)]
        self.disk = SimulatedDisk(random.Random(1))
        self.store = Store.open(self.disk, "/s", StoreOptions(compaction_files_min=1))
        self.store.open_shard(SHARD, (1, 0))
        self._index = 0

    def write(self, times: Any, values: Any) -> None:
        self._index += 1
        shape = shape_of(KEY[:1], KEY[1:])
        tablets = [Tablet(name, shape, np.array(times), [Column(KEY[1], np.array(values))]) for name in self.devices]
        self.store.write(SHARD, 1, self._index, tablets)

    def load(self, rows: int, step: int = STEP) -> Machines:
        self.write(np.arange(rows) * step, np.arange(rows))
        store_model.flush(self.store)
        return self

    def read(self, *span: int, **options: Any) -> ShardRead:
        return ShardRead([self.store.reader(SHARD)], self.devices, [KEY], *span, **options)

    def facts(self, what: str) -> list[dict[str, Any]]:
        (info,) = self.store.files_of(SHARD)
        return [fact for fact in describe_chunk_file(self.disk, info.path, check=True) if fact["what"] == what]


@pytest.fixture(params=["new", "old"])
def machines(request: pytest.FixtureRequest) -> Machines:
    old = OldFormat(block_rows=1_024, page_rows=8_192, group_rows=ROWS)
    with old_files(old) if request.param == "old" else nullcontext():
        return Machines(DEVICE_COUNT).load(ROWS)


@pytest.mark.parametrize("newest", [False, True])
@pytest.mark.parametrize("first", [0, 20_000])
def test_end_rows_and_points_come_from_the_pages_at_that_end(machines: Machines, newest: bool, first: int) -> None:
    numbers = range(first, ROWS - first // 2)
    span = numbers[0] * STEP, numbers[-1] * STEP
    read = machines.read(*span)
    ends = numbers[-100:] if newest else numbers[:100]
    expected = {(device, n * STEP): [n] for device in range(DEVICE_COUNT) for n in ends}
    assert cells_of(end_rows(read, 100, newest=newest)) == expected
    assert read.counters.pages_read <= DEVICE_COUNT + 1
    read = machines.read(*span)
    (points,) = latest_points(read, earliest=not newest)
    assert points.column.tolist() == [numbers[-1 if newest else 0]] * DEVICE_COUNT
    assert read.counters.pages_read <= DEVICE_COUNT
    assert read.counters.time_pages_read <= 3 * DEVICE_COUNT


def test_end_rows_take_no_read_for_each_device_or_older_file() -> None:
    machines = Machines(100)
    for first in range(0, 100, 10):
        machines.write(range(first, first + 10), range(10))
        store_model.flush(machines.store)
    with patch.object(ScanSource, "read", autospec=True, side_effect=ScanSource.read) as source_read:
        assert sum(map(len, end_rows(machines.read(), 15, newest=True))) == 1_500
    assert source_read.call_count == 4  # the times, and then the values, of two files


@pytest.mark.parametrize("scan", [scan_devices, scan_shards])
def test_a_correction_leaves_the_other_pages_of_its_device_skippable(machines: Machines, scan: Any) -> None:
    machines.write([5 * STEP, 20_000 * STEP], [20_001, -1])
    read = machines.read(bounds=[ValueBounds(0, 20_000, 20_001)])
    matches = {key for key, (value,) in cells_of(scan(read)).items() if value in (20_000, 20_001)}
    assert matches == {(device, n * STEP) for device in range(DEVICE_COUNT) for n in (5, 20_001)}
    assert read.counters.pages_read <= 4 * DEVICE_COUNT + 2
    # Few rows are combined into one slice, which would hide a missing merge.
    assert sum(map(len, scan(machines.read()))) == ROWS * DEVICE_COUNT


def test_a_long_device_is_merged_in_bounded_slices_that_read_each_page_once(machines: Machines) -> None:
    expected = np.arange(ROWS)
    expected[::7] = -1
    machines.write(np.arange(0, ROWS, 7) * STEP, expected[::7])
    read = machines.read(slice_cells=10_000)
    slices = list(scan_devices(read))
    assert max(map(len, slices)) <= 5_000
    assert np.array_equal(np.concatenate([rows.columns[0].values for rows in slices]), np.tile(expected, DEVICE_COUNT))
    assert read.counters.pages_read <= DEVICE_COUNT * (ROWS // 8_192 + 2)


@pytest.mark.parametrize(("step", "page_rows"), [(100, 32_768), (2_000, 21_601), (10_000, 8_192)])
def test_pages_are_long_only_while_they_cover_half_a_day(step: int, page_rows: int) -> None:
    machines = Machines(1).load(ROWS, step)
    store_model.compact(machines.store)
    assert machines.facts("page")[0]["cells"] == page_rows


def test_a_very_long_device_continues_in_the_next_group() -> None:
    with (
        patch.object(multi_device_writer, "GROUP_ROWS_MAX", 5_000),
        patch.object(inventory, "GROUP_SLICE_CELLS", 4_096),
    ):
        machines = Machines(2).load(ROWS)
    assert max(group["rows"] for group in machines.facts("table group")) <= 10_000 + 2_048
    values = np.concatenate([rows.columns[0].values for rows in scan_devices(machines.read())])
    assert np.array_equal(values, np.tile(np.arange(ROWS), 2))


def calls_of(work: Callable[[], object]) -> int:
    events = []
    sys.setprofile(lambda _, event, __: events.append(event))
    try:
        work()
    finally:
        sys.setprofile(None)
    return len(events)


def test_the_cost_of_row_groups_grows_only_with_their_number() -> None:
    def costs(count: int) -> Iterator[int]:
        with old_files(OldFormat(page_rows=24)):
            machines = Machines(count).load(20)
        machines.write([0], [7])
        yield calls_of(lambda: list(scan_devices(machines.read(slice_cells=50))))
        yield calls_of(lambda: list(scan_shards(machines.read(slice_cells=50))))
        yield calls_of(lambda: store_model.compact(machines.store))

    for few, many in zip(costs(30), costs(240), strict=True):
        assert many < 9 * few


def test_a_corrupt_column_description_of_a_row_group_marks_its_shard() -> None:
    with old_files(OldFormat()):
        machines = Machines(1).load(20)
    pages_end = max(page["offset"] + page["bytes"] for page in machines.facts("page"))
    (file,) = machines.read().readers[0].snapshot.files
    assert file.has_device(machines.devices[0])  # a small file is verified as a whole when its index is read
    machines.disk.flip(file.info.path, pages_end, 1)
    with pytest.raises(CorruptData, match="description"):
        list(scan_shards(machines.read(bounds=[ValueBounds(0, low=5)])))
    assert SHARD in machines.store.corrupt
