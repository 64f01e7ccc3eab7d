"""A memtable does little work for the columns, rows and buffers that a query does not need."""

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Devices, Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.sparse_columns import SparseColumn
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.memory import deferred_columns
from iotdb_cluster.storage.memory.memtable import Memtable
from iotdb_cluster.storage.rows.merge import merge_sources

KEYS = [(f"s{number}", DataType.DOUBLE) for number in range(80)]
SHAPE = shape_of(*map(tuple, zip(*KEYS, strict=True)))
NAMES = ["root.a", "root.b", "root.c"]
ROWS = 90


class Signals:
    """A memtable of sparse signals, and a dictionary of its cells."""

    def __init__(self) -> None:
        self.memtable = Memtable()
        self.cells: dict[tuple[str, int, int], float] = {}
        self.writes = 0
        self.rng = np.random.default_rng(1)

    def write(self, first_time: int) -> None:
        """Write 30 consecutive times of each device."""
        owners, times, columns = np.arange(ROWS, dtype=np.int32) % 3, first_time + np.arange(ROWS) // 3, []
        for number in range(len(KEYS)):
            rows, values = np.sort(self.rng.choice(ROWS, 9, replace=False)), self.rng.random(9)
            columns.append(SparseColumn(DataType.DOUBLE, ROWS, rows, values.astype(">f8")))
            self.cells |= {(NAMES[owners[r]], times[r], number): v for r, v in zip(rows, values, strict=True)}
        self.writes += 1
        self.memtable.write((1, self.writes), [Tablet(Devices(NAMES, owners), SHAPE, times, columns)], self.writes)

    def pages(self, device: str, numbers: range):
        sources = self.memtable.device_sources(device, [KEYS[number] for number in numbers], self.writes, [])
        return merge_sources(sources, INT64_MIN, INT64_MAX)

    def check(self, numbers: range) -> None:
        for device in NAMES:
            found = [
                ((device, time, number), value)
                for rows in self.pages(device, numbers)
                for number, column in zip(numbers, rows.columns, strict=True)
                if column is not None
                for time, value in zip(rows.times[column.mask()], column.present()[1], strict=True)
            ]
            expected = [item for item in self.cells.items() if item[0][0] == device and item[0][2] in numbers]
            assert sorted(found) == sorted(expected)


@pytest.fixture
def joins(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The number of parts of each column that was sorted."""
    counts, join = [], deferred_columns.join_columns
    monkeypatch.setattr(deferred_columns, "join_columns", lambda *args: counts.append(len(args[1])) or join(*args))
    return counts


def test_only_the_columns_that_are_read_are_sorted(joins: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deferred_columns, "PARTS_MAX", 4)
    signals = Signals()
    for first_time in (100, 0, 90, 20):
        signals.write(first_time)
        signals.check(range(3, 5))
    assert joins == [1, 1, 2, 2, 3, 3, 4, 4]
    signals.write(95)
    signals.check(range(3, 5))
    assert joins[8:] == [5] * len(KEYS)
    signals.write(10)
    signals.check(range(7, 8))
    signals.check(range(len(KEYS)))
    assert joins[8 + len(KEYS) :] == [2] * len(KEYS)


def test_a_wide_scan_gathers_runs_when_it_reaches_them(joins: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("iotdb_cluster.storage.memory.buffers.MERGED_ROWS_MAX", 1)
    signals = Signals()
    for first_time in (0, 129, 100, 200, 187, 216):  # some runs overwrite one time of another
        signals.write(first_time)
        signals.memtable.runs()
    assert next(signals.pages("root.a", range(len(KEYS)))).times.tolist() == list(range(30))
    assert len(joins) == len(KEYS)
    signals.check(range(len(KEYS)))


@pytest.mark.parametrize(("step", "runs"), [(1, 3), (50, 1)])
def test_the_devices_of_a_backfill_share_a_buffer(step: int, runs: int) -> None:
    partition, length, shape = 7, 10_000, shape_of(("s",), (DataType.DOUBLE,))
    memtable, times = Memtable(partition), partition * length + step * np.arange(168)
    for number, name in enumerate(NAMES):
        memtable.write((1, number), [Tablet(name, shape, times, [Column(DataType.DOUBLE, times / 2)])], number)
    assert [len(run) for run in memtable.runs()] == [3 * 168 // runs] * runs
