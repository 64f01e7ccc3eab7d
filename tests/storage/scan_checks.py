"""Compares unordered scans, value bounds and totals with the points of a dict."""

from __future__ import annotations

import math
import random
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import (
    DeviceRows,
    ShardRead,
    ShardReader,
    SummarizedRows,
    ValueBounds,
    WindowRequest,
    end_rows,
    scan_devices,
    scan_shards,
    summarize_shards,
)
from iotdb_cluster.storage.statistics.states import Needs, Partials, concat, stored_needs, take
from tests.support.text_conditions import random_text_condition

Cells = dict[tuple[int, int], list[Any]]  # by device position and time


def cells_of(slices: Iterable[DeviceRows]) -> Cells:
    """Return a scan's values by (device, time). Assert that each slice is sorted and that no row occurs twice."""
    cells: Cells = {}
    for rows in slices:
        assert (np.diff(rows.devices) > 0).all()
        assert (np.diff(rows.starts) > 0).all()
        keys = list(zip(np.repeat(rows.devices, np.diff(rows.starts)).tolist(), rows.times.tolist(), strict=True))
        assert keys == sorted(set(keys) - cells.keys())
        cells.update(zip(keys, map(list, zip(*map(Column.tolist, rows.columns), strict=True)), strict=True))
    return cells


def _java_order(value: float) -> tuple[bool, float, float]:
    return (True, 0, 0) if math.isnan(value) else (False, value, math.copysign(1, value))


@dataclass
class ScanCheck:
    readers: Sequence[ShardReader]
    devices: list[str]
    wanted: list[tuple[str, DataType]]
    low: int
    high: int
    rng: random.Random

    def run(self, points: dict[tuple[str, str, DataType], dict[int, Any]]) -> None:
        expected: Cells = {}
        for position, device in enumerate(self.devices):
            columns = [points.get((device, *key), {}) for key in self.wanted]
            for time in sorted(set().union(*columns)):
                if self.low <= time <= self.high:
                    expected[position, time] = [column.get(time) for column in columns]
        self.check_bounds(expected)
        self.check_totals(expected)
        self.check_end_rows(expected)
        self.check_every_device(points)

    def check_every_device(self, points: dict[tuple[str, str, DataType], dict[int, Any]]) -> None:
        """Check the rows and counts of a read that names no devices."""
        expected = []
        for device in {series[0] for series in points}:
            columns = [points.get((device, *key), {}) for key in self.wanted]
            times = [time for time in set().union(*columns) if self.low <= time <= self.high]
            expected += [(time, [column.get(time) for column in columns]) for time in times]
        read = ShardRead(self.readers, (), self.wanted, self.low, self.high, every_device=True)
        actual = [(time, row) for (_, time), row in cells_of(scan_shards(read)).items()]
        assert sorted(map(repr, actual)) == sorted(map(repr, expected))
        windows = WindowRequest(np.array([self.low]), np.array([self.high]), [Needs.COUNT] * len(self.wanted))
        count = 0
        for piece in summarize_shards(read, windows._replace(merges_devices=True)):
            if isinstance(piece, DeviceRows):
                count += piece.columns[0].mask().sum()
            elif (states := piece.states(0, Needs.COUNT)) is not None:
                count += states.count.sum()
        assert count == sum(row[0] is not None for _, row in expected)

    @property
    def arguments(self) -> tuple[Any, ...]:
        return self.readers, self.devices, self.wanted, self.low, self.high

    def check_bounds(self, expected: Cells) -> None:
        rng, bounds, text_tests = self.rng, [], []
        for number in rng.choices(range(len(self.wanted)), k=rng.randint(1, 2)):
            if self.wanted[number][1] is DataType.TEXT:
                strings = [row[number].decode() for row in expected.values() if row[number] is not None]
                patterns, holds = random_text_condition(rng, strings or [""])
                bounds.append(ValueBounds(number, patterns=patterns))
                text_tests.append((number, holds))
                continue
            values = [row[number] for row in expected.values() if isinstance(row[number], int | float)]
            value = rng.choice(values or [0])
            bounds.append(ValueBounds(number, *rng.choice([(value, value), (-math.inf, value), (value, math.inf)])))

        def is_required(row: list[Any]) -> bool:
            if not all(row[number] is not None and holds(row[number].decode()) for number, holds in text_tests):
                return False
            numeric = [
                (row[column], low, high) for column, low, high, *_ in bounds if self.wanted[column][1].is_numeric
            ]
            return not any(cell is None or cell < low or cell > high for cell, low, high in numeric)

        scan, slice_cells = rng.choice([scan_devices, scan_shards]), rng.choice([60, 300, 1 << 20])
        actual = cells_of(scan(ShardRead(*self.arguments, bounds=bounds, slice_cells=slice_cells)))
        assert repr(actual) == repr({key: expected.get(key) for key in actual})
        assert not any(is_required(row) for key, row in expected.items() if key not in actual)
        assert scan is scan_shards or list(actual) == sorted(actual)
        slices = scan_shards(ShardRead(*self.arguments, slice_cells=slice_cells, with_times=False, presence_only=[0]))
        untimed = [
            (device, first is None, repr(others))
            for rows in slices
            for device, first, *others in zip(
                np.repeat(rows.devices, np.diff(rows.starts)).tolist(), *map(Column.tolist, rows.columns), strict=True
            )
        ]
        assert sorted(untimed) == sorted((key[0], row[0] is None, repr(row[1:])) for key, row in expected.items())

    def check_end_rows(self, expected: Cells) -> None:
        rng = random.Random(repr(self.arguments[1:]))
        count = rng.choice([1, 2, 5, 17])
        newest = rng.random() < 0.5
        ends = []
        for _, keys in groupby(sorted(expected), key=lambda key: key[0]):
            ends += list(keys)[slice(-count, None) if newest else slice(count)]
        read = ShardRead(*self.arguments, slice_cells=rng.choice([20, 300, 1 << 20]))
        assert repr(cells_of(end_rows(read, count, newest=newest))) == repr({key: expected[key] for key in ends})

    def check_totals(self, expected: Cells) -> None:
        """Check that `summarize_shards` returns correct rows, and totals that cover exactly the remaining rows."""
        rng, times = self.rng, sorted({time for _, time in expected} - {self.low})
        starts = [self.low, *sorted(rng.sample(times, min(len(times), rng.choice([0, 0, 2]))))]
        ends = np.array([*(start - 1 for start in starts[1:]), self.high])
        counts_only = rng.random() < 0.3
        needs = [Needs.COUNT if counts_only else stored_needs(kind) for _, kind in self.wanted]
        request = WindowRequest(np.array(starts), ends, needs, with_times=not counts_only or len(starts) == 1)
        results = list(
            summarize_shards(ShardRead(*self.arguments[:3], slice_cells=30 if len(starts) % 2 else 1 << 20), request)
        )
        actual = cells_of(rows for rows in results if isinstance(rows, DeviceRows))
        for key, row in actual.items():
            for needed, cell, expected_cell in zip(needs, row, expected[key], strict=True):
                assert repr(cell) == repr(expected_cell) if needed else (cell is None) == (expected_cell is None)
        others: dict[tuple[int, int], dict[int, list[Any]]] = {}
        for (position, time), row in expected.items():
            if (position, time) not in actual:
                others.setdefault((position, int(ends.searchsorted(time))), {})[time] = row
        entries: dict[tuple[int, int], list[tuple[Any, int]]] = {}
        for piece in (piece for piece in results if isinstance(piece, SummarizedRows)):
            columns = [piece.states(number, needed) for number, needed in enumerate(needs)]
            for index, key in enumerate(zip(piece.devices.tolist(), piece.windows.tolist(), strict=True)):
                entries.setdefault(key, []).append((columns, index))
        for key in others.keys() | entries.keys():
            for number in range(len(needs)):
                series = {time: row[number] for time, row in others.get(key, {}).items() if row[number] is not None}
                parts = [
                    take(states, slice(index, index + 1))
                    for columns, index in entries.get(key, [])
                    if (states := columns[number]) is not None and states.count[index]
                ]
                assert sum(part.count[0] for part in parts) == len(series)
                if series and request.with_times:
                    _check_states(concat(parts), series)
        self.check_counts(expected)

    def check_counts(self, expected: Cells) -> None:
        """Check the numbers of values in one window, of each device or of all together."""
        merges = self.rng.random() < 0.5
        request = WindowRequest(
            np.array([self.low]), np.array([self.high]), [Needs.COUNT] * len(self.wanted), False, merges
        )
        counts = np.zeros((len(self.wanted), len(self.arguments[1])), np.int64)
        for piece in summarize_shards(ShardRead(*self.arguments[:3]), request):
            for number, own in enumerate(counts):
                if isinstance(piece, DeviceRows):
                    np.add.at(own, piece.devices.repeat(np.diff(piece.starts)), piece.columns[number].mask())
                elif (states := piece.states(number, Needs.COUNT)) is not None:
                    np.add.at(own, piece.devices, states.count)
        for (position, _), row in expected.items():
            counts[:, position] -= [cell is not None for cell in row]
        assert not (counts.sum(axis=1) if merges else counts).any()


def _check_states(states: Partials, series: dict[int, Any]) -> None:
    assert (states.first_time.min(), states.last_time.max()) == (min(series), max(series))
    if states.first is not None:
        for values, times in (states.first, states.first_time), (states.last, states.last_time):
            assert repr(values.tolist()) == repr([series[time] for time in times.tolist()])
    if states.sum_hi is not None:
        for values, extreme in (states.low, min), (states.high, max):
            assert repr(extreme(values.tolist(), key=_java_order)) == repr(extreme(series.values(), key=_java_order))
        if all(abs(value) < 1e15 for value in series.values()):
            total = math.fsum([*states.sum_hi, *states.sum_lo])
            assert math.isclose(total, math.fsum(series.values()), rel_tol=1e-15, abs_tol=1e-12)
