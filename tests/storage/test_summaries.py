"""Summaries with the thresholds of production: their results against numpy, and the pages and calls that they save."""

from __future__ import annotations

import cProfile
import math
import pstats
import random
from contextlib import nullcontext
from itertools import product

import numpy as np
import pytest

from iotdb_cluster.common.blocks import Devices, Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.requests import Aggregate, AggregateOutput, DevicePart, MeasurementInfo
from iotdb_cluster.query.shard_reads.aggregation import aggregate
from iotdb_cluster.query.shard_reads.cursors import ReadableShard
from iotdb_cluster.storage import RowKeys, ScanCounters, ShardId, Store, describe_chunk_file, statistics_disabled
from iotdb_cluster.storage.chunk.summary_writer import segment_offsets
from iotdb_cluster.storage.statistics.states import Needs, States
from tests.simulator.disk import SimulatedDisk
from tests.storage import store_model

SHARD = ShardId(1, 0)
MINUTE = 60_000
HOUR = 60 * MINUTE
DAY = 24 * HOUR
EVERYTHING = Needs.SUM | Needs.EXTREMES | Needs.ENDS
ALL_TIME = np.array([INT64_MIN]), np.array([INT64_MAX])


def windows(length: int, offset: int = 0, end: int = 3 * DAY) -> tuple[np.ndarray, np.ndarray]:
    starts = np.arange(-offset, end, length)
    return starts, starts + length - 1


class Plant:
    """A store, and its live values as a matrix of devices and ticks in which NaN stands for no value."""

    def __init__(self, devices: int = 4, ticks: int = 25_920, interval: int = 10_000, seed: int = 0) -> None:
        self.random = np.random.default_rng(seed)
        self.names = [f"root.sg.d{number}" for number in range(devices)]
        self.times = np.arange(ticks) * interval + self.random.integers(interval // 3, size=(devices, ticks))
        self.values = np.full(self.times.shape, np.nan)
        self.disk = SimulatedDisk(random.Random(1))
        self.store = Store.open(self.disk, "/s")
        self.store.open_shard(SHARD, (1, 0))
        self.index = 0

    def write(self, cells: np.ndarray | bool = True, *, nulls: float = 0, flush: bool = True) -> Plant:
        devices, ticks = np.broadcast_to(cells, self.times.shape).nonzero()
        values = self.random.normal(20, 30, len(ticks)).round(2) + 0.0
        valid = self.random.random(len(ticks)) >= nulls
        self.values[devices[valid], ticks[valid]] = values[valid]
        columns = [Column(DataType.DOUBLE, values, valid), Column(DataType.BOOLEAN, np.ones_like(valid))]
        shape = shape_of(("a", "row"), (DataType.DOUBLE, DataType.BOOLEAN))
        self.index += 1
        self.store.write(
            SHARD, 1, self.index, [Tablet(Devices(self.names, devices), shape, self.times[devices, ticks], columns)]
        )
        if flush:
            store_model.flush(self.store)
        return self

    def cells(self, device: int, *ticks: int) -> np.ndarray:
        marks = np.zeros(self.times.shape, np.bool_)
        marks[device, list(ticks)] = True
        return marks

    def delete(self, device: int, low: int, high: int) -> None:
        self.index += 1
        self.store.delete(SHARD, 1, self.index, rf"root\.sg\.d{device}\..*", low, high)
        self.values[device, (self.times[device] >= low) & (self.times[device] <= high)] = np.nan

    def delete_rows(self, cells: np.ndarray) -> None:
        self.index += 1
        rows = RowKeys.of(self.names, cells.nonzero()[0], self.times[cells])
        self.store.delete_rows(SHARD, 1, self.index, None, rows)
        self.values[cells] = np.nan

    def aggregate(self, spans: tuple, needs: Needs, stride: int, with_times: bool) -> tuple[States, ScanCounters]:
        measurements = (MeasurementInfo("a", DataType.DOUBLE, "DOUBLE"),)
        part = DevicePart(
            1, INT64_MIN, self.names, measurements, outputs=(AggregateOutput(0, needs, 0),), stride=stride
        )
        counters = ScanCounters()
        with self.store.reader(SHARD) as reader:
            (states,) = aggregate([ReadableShard(reader)], Aggregate((part,), with_times, *spans), counters).values()
        return states, counters

    def check(self, spans: tuple, needs: Needs = EVERYTHING, *, stride: int = 1, with_times: bool = True) -> int:
        """Compare an aggregation with numpy's, and return the number of pages that it read."""
        states, counters = self.aggregate(spans, needs, stride, with_times)
        window = spans[0].searchsorted(self.times, "right") - 1
        is_live = (window >= 0) & (self.times <= spans[1][window]) & ~np.isnan(self.values)
        keys = (window + np.arange(len(self.names))[:, None] * stride * len(spans[0]))[is_live]
        order = keys.argsort(kind="stable")
        distinct, begins = np.unique(keys[order], return_index=True)
        times, values = (np.split(cells[is_live][order], begins[1:]) for cells in (self.times, self.values))
        actual = states.partials
        assert states.keys.tolist() == distinct.tolist()
        assert actual.count.tolist() == list(map(len, values))
        if with_times:
            assert actual.first_time.tolist() == list(map(np.min, times))
            assert actual.last_time.tolist() == list(map(np.max, times))
        if Needs.SUM in needs:
            assert actual.sum_hi.tolist() == [math.fsum(own.tolist()) for own in values]
        if Needs.EXTREMES in needs:
            assert (actual.low.tolist(), actual.high.tolist()) == (list(map(np.min, values)), list(map(np.max, values)))
        if Needs.ENDS in needs:
            assert list(zip(actual.first, actual.last, strict=True)) == [(own[0], own[-1]) for own in values]
        return counters.pages_read


def test_hours_and_local_days_read_no_pages() -> None:
    plant = Plant().write(nulls=0.1)
    for spans in (ALL_TIME, windows(HOUR), windows(DAY, HOUR), windows(DAY, 330 * MINUTE)):
        assert plant.check(spans) == 0
    assert plant.check((np.array([DAY + 7 * MINUTE]), ALL_TIME[1])) == len(plant.names)
    facts = list(describe_chunk_file(plant.disk, plant.store.files_of(SHARD)[0].path, check=True, blocks=False))
    assert [fact["segments"] for fact in facts if "segments" in fact] == [4 * 3 * 48]


@pytest.mark.parametrize("flush", [False, True])
def test_an_overwrite_costs_only_its_segment(flush: bool) -> None:
    plant = Plant().write()
    plant.write(plant.cells(2, 180, 25_919), flush=flush)
    assert plant.check(windows(DAY)) == 2 + flush


def test_flushed_late_rows_that_fill_gaps_cost_no_segment() -> None:
    plant = Plant()
    is_late = plant.random.random(plant.times.shape) < 0.01
    assert plant.write(~is_late).write(is_late).check(windows(DAY)) == 1


def test_a_fast_device_among_many_slow_ones_has_summaries() -> None:
    plant = Plant(devices=200, ticks=17_280)
    assert plant.write((np.arange(17_280) == 5) | plant.cells(77, *range(17_280))).check(windows(DAY)) == 1


def test_deletions_cost_only_their_segments() -> None:
    plant = Plant().write()
    plant.delete(1, DAY + MINUTE, DAY + 5 * MINUTE)
    assert plant.check(windows(DAY)) == 1
    plant.delete_rows(plant.cells(2, 180, 25_019) | plant.cells(3, 12_000))
    assert plant.check(windows(DAY)) == 4


@pytest.mark.parametrize(("needs", "ticks"), [(EVERYTHING, 400), (Needs.COUNT, 20)])
def test_calls_do_not_grow_with_the_devices(needs: Needs, ticks: int) -> None:
    calls = []
    for devices in (100, 100, 500):
        plant = Plant(devices, ticks)
        plant.names.sort()
        plant.write(np.arange(ticks) < ticks // 2).write(np.arange(ticks) >= ticks // 2)
        profile = cProfile.Profile()
        _, counters = profile.runcall(plant.aggregate, ALL_TIME, needs, int(bool(needs)), True)
        assert counters.pages_read == 0 < counters.pages_summarized
        calls.append(pstats.Stats(profile).total_calls)
    assert calls[2] < calls[1] + 400  # less than one for each further device


@pytest.mark.parametrize("ticks_per_second", [1_000, 10**9])
@pytest.mark.parametrize(
    ("interval_s", "segment_rows"), [(0.1, 600), (1, 900), (10, 180), (30, 120), (60, 1_440), (900, 96), (3_600, 7_200)]
)
def test_each_device_gets_segments_that_suit_its_interval(
    interval_s: float, segment_rows: int, ticks_per_second: int
) -> None:
    slow = np.arange(3) * 86_400 * ticks_per_second
    times = np.concatenate((slow, np.arange(-7_200, 0) * round(interval_s * ticks_per_second)))
    offsets = segment_offsets(times, np.array([3, 7_200]), 90, ticks_per_second)
    assert np.diff(offsets).tolist() == [3] + [segment_rows] * (7_200 // segment_rows)


@pytest.mark.parametrize(
    ("devices", "interval"), [(3, 1_000), (12, 10_000), (40, 5 * MINUTE), (300, 6 * HOUR), (2, 1 << 47)]
)
def test_untidy_histories_agree_with_numpy_with_summaries_on_and_off(devices: int, interval: int) -> None:
    plant = Plant(devices, 40_000 // devices, interval, seed=devices)
    rng = plant.random
    end = int(plant.times.max())
    is_early = plant.times + rng.integers(end // 20, size=plant.times.shape) < end // 2
    plant.write(is_early, nulls=0.3).write(~is_early)
    for step in range(3):
        for spans, is_off in product((ALL_TIME, windows(max(end // 20 // HOUR * HOUR, HOUR // 4), step, end)), (0, 1)):
            with statistics_disabled() if is_off else nullcontext():
                plant.check(spans if devices < 100 else ALL_TIME)
                plant.check(spans, Needs.SUM, stride=0, with_times=False)
                plant.check(spans, Needs.COUNT, stride=0, with_times=step != 1)
        plant.write(rng.random(plant.times.shape) < 0.000_5, nulls=0.2, flush=step == 0)
        plant.delete_rows(rng.random(plant.times.shape) < 0.000_3)
        plant.delete(step % devices, *sorted(rng.integers(end, size=2).tolist()))
