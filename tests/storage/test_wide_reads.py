"""Reads of many sparse columns: their results against a dict, and the work that they take."""

import random
from collections import Counter
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.sparse_columns import compact
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import ShardId, ShardReader, Store, StoreOptions
from iotdb_cluster.storage.chunk import layout, multi_device_writer
from iotdb_cluster.storage.chunk.pages import PageReader
from iotdb_cluster.storage.read import inventory
from tests.simulator.disk import SimulatedDisk
from tests.storage import store_model
from tests.storage.latest_lookup import Series, latest_by_series

SHARD = ShardId(1, 0)
KINDS = [DataType.DOUBLE, DataType.INT32, DataType.TEXT]
KEYS = [(f"s{number}", KINDS[number % 3]) for number in range(48)]
DEVICES = [f"root.sg.d{number}" for number in range(10)]
TIMES = 300
Points = dict[Series, dict[int, Any]]


@pytest.fixture(autouse=True)
def short_pages() -> Iterator[None]:
    with patch.object(layout, "MULTI_DEVICE_PAGE_ROWS", 40), patch.object(multi_device_writer, "SPARSE_PAGE_VALUES", 1):
        yield


class Bus:
    """A shard whose rows have three signals each, and its points. The last signals are rare."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.store = Store.open(SimulatedDisk(random.Random(seed)), "/s", StoreOptions(compaction_files_min=2))
        self.store.open_shard(SHARD, (1, 0))
        self.points: Points = {}
        self._index = 0

    def _next_position(self) -> tuple[int, int]:
        self._index += 1
        return 1, self._index

    def write(self, devices: list[str] | None = None, rows: int = 0) -> None:
        rng = self.random
        for device in devices or rng.sample(DEVICES, 3):
            times = [rng.randrange(TIMES) for _ in range(rows or rng.choice([1, 40]))]
            cells: dict[Any, list[Any]] = {key: [None] * len(times) for key in KEYS}
            for row, time in enumerate(times):
                for key in rng.choices(KEYS, [10] * 42 + [1] * 6, k=3):
                    number = rng.randrange(10**6)
                    cells[key][row] = b"%d" % number if key[1] is DataType.TEXT else number
                    self.points.setdefault((device, *key), {})[time] = cells[key][row]
            columns = [compact(Column.of(kind, values)) for (_, kind), values in cells.items()]
            tablet = Tablet(device, shape_of(*zip(*KEYS, strict=True)), np.array(times), columns)
            self.store.write(SHARD, *self._next_position(), [tablet])

    def delete(self) -> None:
        low, high = self.random.choice([(0, 30), (100, 200), (TIMES - 30, TIMES)])
        prefix = self.random.choice(["s", "s1"])
        self.store.delete(SHARD, *self._next_position(), rf"root\.sg\.d[0-4]\.{prefix}\d*", low, high)
        for series, points in self.points.items():
            if series[0] in DEVICES[:5] and series[1].startswith(prefix):
                self.points[series] = {time: value for time, value in points.items() if not low <= time <= high}

    def flush(self) -> None:
        store_model.flush(self.store)

    def compact(self) -> None:
        store_model.compact(self.store)


def check_ends(reader: ShardReader, points: Points, devices: list[str], low: int, high: int, earliest: bool) -> None:
    expected = {}
    for series, values in points.items():
        if series[0] in devices and (times := [time for time in values if low <= time <= high]):
            time = min(times) if earliest else max(times)
            expected[series] = time, values[time]
    assert latest_by_series([reader], devices, KEYS, low, high, earliest=earliest) == expected


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_first_and_last_points_of_many_columns_match_the_model(seed: int) -> None:
    bus = Bus(seed)
    bus.write(DEVICES, 90)
    for action in bus.random.sample([bus.write] * 5 + [bus.delete, bus.flush] * 2 + [bus.compact], 10):
        before = {series: dict(values) for series, values in bus.points.items()}
        with bus.store.reader(SHARD) as older:
            action()
            with bus.store.reader(SHARD) as reader:
                check_ends(reader, bus.points, DEVICES[3:7], INT64_MIN, INT64_MAX, earliest=False)
                for devices in DEVICES[3:6], DEVICES:
                    bounds = bus.random.choice([(INT64_MIN, INT64_MAX), (50, 250)])
                    check_ends(reader, bus.points, devices, *bounds, earliest=bus.random.random() < 0.5)
            check_ends(older, before, DEVICES[4:6], INT64_MIN, INT64_MAX, earliest=False)


@pytest.mark.parametrize("earliest", [False, True])
def test_the_columns_of_a_device_are_searched_together_after_a_deletion(earliest: bool) -> None:
    bus = Bus(1)
    bus.write(DEVICES[:2], 400)
    bus.flush()
    bus.delete()
    with (
        bus.store.reader(SHARD) as reader,
        patch.object(ShardReader, "rows", autospec=True, side_effect=ShardReader.rows) as scans,
    ):
        check_ends(reader, bus.points, DEVICES[:1], INT64_MIN, INT64_MAX, earliest)
    assert 0 < scans.call_count <= 1 + len(KEYS).bit_length()


@pytest.mark.parametrize("earliest", [False, True])
def test_ends_of_rare_columns_are_found_in_any_page(earliest: bool) -> None:
    bus = Bus(1)
    bus.write(DEVICES, 100)
    with patch("iotdb_cluster.storage.maintenance.jobs.PAGE_ROWS", 40):
        bus.flush()
    with bus.store.reader(SHARD) as reader:
        check_ends(reader, bus.points, DEVICES, INT64_MIN, INT64_MAX, earliest)


def test_compaction_decodes_each_sparse_page_once() -> None:
    bus = Bus(1)
    for _ in range(2):
        bus.write(DEVICES, 100)
        bus.flush()
    with (
        patch.object(inventory, "GROUP_SLICE_CELLS", 2_000),
        patch.object(inventory, "SPARSE_SLICE_VALUES", 1),
        patch.object(PageReader, "read", autospec=True, side_effect=PageReader.read) as reads,
    ):
        bus.compact()
    pages = Counter((call.args[0].path, call.args[1]) for call in reads.call_args_list if call.args[4] == "a page")
    assert set(pages.values()) == {1}
    with bus.store.reader(SHARD) as reader:
        check_ends(reader, bus.points, DEVICES, INT64_MIN, INT64_MAX, earliest=False)
