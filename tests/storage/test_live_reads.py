"""Small reads of a store that receives many small writes: their results, and how much they must read."""

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Devices, Tablet, shape_of
from iotdb_cluster.common.columns import Column, offsets_of
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.cancellation import InlineWork
from iotdb_cluster.storage import ScanCounters, ShardId, ShardRead, Store, ValueBounds, latest_points, scan_shards
from iotdb_cluster.storage.memory import buffers
from iotdb_cluster.storage.memory.runs import SortedRun
from iotdb_cluster.storage.rows.time_index import SAMPLE_ROWS, TimeIndex
from tests.simulator.disk import SimulatedDisk
from tests.storage.scan_checks import cells_of
from tests.storage.store_model import flush

SHARD = ShardId(1, 0)
DEVICES = [f"root.db.d{number:03}" for number in range(100)]
WANTED = [("v", DataType.DOUBLE)]


class Meters:
    """A store, and its expected values by time and device."""

    def __init__(self) -> None:
        self.store = Store.open(SimulatedDisk(), "/s")
        self.store.open_shard(SHARD, (1, 1))
        self.values = np.full((1_000, len(DEVICES)), -np.inf)
        self.random = np.random.default_rng(1)
        self.index = 1

    def write(self, first: int, stop: int) -> None:
        values = self.values[first:stop] = self.random.normal(size=(stop - first, len(DEVICES))).round(2)
        times = np.arange(first, stop).repeat(len(DEVICES))
        column = Column(DataType.DOUBLE, values.ravel())
        tablet = Tablet(Devices(DEVICES * len(values)), shape_of(("v",), (DataType.DOUBLE,)), times, [column])
        self.index += 1
        self.store.write(SHARD, 1, self.index, [tablet])

    def check_above(self, threshold: float, low: int = 0, high: int = 999) -> int:
        """Compare the rows above a threshold with the expected ones, and return the number of pages read."""
        counters = ScanCounters()
        bounds = [ValueBounds(0, low=threshold)]
        with self.store.reader(SHARD) as reader:
            cells = cells_of(
                scan_shards(ShardRead([reader], DEVICES, WANTED, low, high, bounds=bounds, counters=counters))
            )
        matches = np.argwhere(self.values > threshold).tolist()
        expected = {(device, time): [self.values[time, device]] for time, device in matches if low <= time <= high}
        assert {key: row for key, row in cells.items() if row[0] > threshold} == expected
        return counters.pages_read

    def check_latest(self, time: int, device_count: int) -> None:
        with self.store.reader(SHARD) as reader:
            (points,) = InlineWork(1e9).run(latest_points, ShardRead([reader], DEVICES[:device_count], WANTED, 0, time))
        assert points.column.tolist() == self.values[time, :device_count].tolist()

    def tidy(self) -> None:
        for memtable in self.store.untidy_memtables():
            memtable.tidy()

    def runs(self) -> list[SortedRun]:
        with self.store.reader(SHARD) as reader:
            return InlineWork(1e9).run(reader.snapshot.memtables[0].runs)


@pytest.fixture
def meters(monkeypatch: pytest.MonkeyPatch) -> Meters:
    monkeypatch.setattr(buffers, "INLINE_SORTED_MAX", 9_000)  # 1,000 rows
    return Meters()


@pytest.mark.parametrize("writes_per_read", [1, 50])
def test_readers_on_the_event_loop_find_few_runs_and_are_not_abandoned(meters: Meters, writes_per_read: int) -> None:
    for time in range(400):
        meters.write(max(0, time - (time % 7 == 0)), time + 1)
        meters.tidy()
        if time % writes_per_read == 0:
            meters.check_latest(max(0, time - 1), 1)
            meters.check_latest(time // 2, 20)
    assert len(meters.runs()) <= 7
    meters.check_above(1.0)


def test_memtables_without_readers_are_not_sorted(meters: Meters) -> None:
    meters.write(0, 100)
    assert not meters.store.untidy_memtables()


def test_background_merge_is_discarded_if_a_reader_has_merged_its_runs(
    meters: Meters, monkeypatch: pytest.MonkeyPatch
) -> None:
    for first in (0, 6, 12):
        meters.write(first, first + 6)
        meters.runs()
    merge = SortedRun.merge

    def merge_during_a_read(runs: list[SortedRun], *, move_cells: bool = False) -> SortedRun:
        if move_cells:
            meters.write(18, 20)
            meters.check_above(0.0)
        return merge(runs, move_cells=move_cells)

    monkeypatch.setattr(SortedRun, "merge", merge_during_a_read)
    meters.tidy()
    assert list(map(len, meters.runs())) == [2_000]


def test_rare_values_are_indexed_and_follow_overwrites_and_deletes(meters: Meters) -> None:
    meters.write(0, 500)
    flush(meters.store)
    assert meters.check_above(3.3, 100, 200)
    assert (meters.check_above(3.3), meters.check_above(3.6, 50, 450)) == (0, 0)
    assert meters.check_above(3.0)
    assert meters.check_above(1.0)
    assert not meters.check_above(3.0)
    meters.store.delete(SHARD, 1, meters.index + 1, ".*", 0, 199)
    meters.values[:200] = -np.inf
    meters.check_above(3.0)
    meters.write(400, 600)
    meters.check_above(3.0)


@pytest.mark.parametrize(("overlap", "is_slight"), [(1, True), (100, False)])
def test_overlapping_files_are_merged_at_once_and_late_if_only_their_ends_overlap(
    meters: Meters, overlap: int, is_slight: bool
) -> None:
    for first in (0, 300, 600):
        meters.write(first, first + 300 + overlap)
        flush(meters.store)
    meters.check_above(2.0)
    assert meters.store.compaction.pick(0) is None
    job = meters.store.compaction.pick(120_000)
    assert (job is None) == is_slight
    assert len((job or meters.store.compaction.pick(7_200_000)).input_paths) == 3


@pytest.mark.parametrize(("first", "last"), [(-300, 300), (0, 1 << 50), (INT64_MIN, INT64_MAX)])
def test_time_index_encloses_a_range_closely(first: int, last: int) -> None:
    random = np.random.default_rng(1)
    devices = [np.sort(random.integers(first, last, size)) for size in (1, 200, 3, 16, 90, 1)]
    starts = offsets_of(np.array(list(map(len, devices))))
    times = np.concatenate(devices)
    index = TimeIndex(starts, int(times.min()), int(times.max()), np.array_split(times, 7))
    for low, high in np.sort(random.choice([first, last, *times], (200, 2))).tolist():
        begins, ends = index.rows_around(np.arange(len(devices)), low, high) - starts[:-1]
        for rows, begin, end in zip(devices, begins, ends, strict=True):
            assert 0 <= np.count_nonzero(rows < low) - begin < SAMPLE_ROWS
            assert 0 <= end - np.count_nonzero(rows <= high) < SAMPLE_ROWS
