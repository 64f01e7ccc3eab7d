"""Compares unordered scans, value bounds and totals with the points of a dict."""

from __future__ import annotations

import math
import random
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import (
    DeviceRows,
    DeviceTotals,
    ShardReader,
    ValueBounds,
    scan_devices,
    scan_shards,
    summarize_shards,
)
from iotdb_cluster.storage.statistics.blocks import from_bits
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
        actual = cells_of(scan(*self.arguments, bounds=bounds, slice_cells=slice_cells))
        assert repr(actual) == repr({key: expected.get(key) for key in actual})
        assert not any(is_required(row) for key, row in expected.items() if key not in actual)
        assert scan is scan_shards or list(actual) == sorted(actual)
        slices = scan_shards(*self.arguments, slice_cells=slice_cells, with_times=False, presence_only=[0])
        untimed = [
            (device, first is None, repr(others))
            for rows in slices
            for device, first, *others in zip(
                np.repeat(rows.devices, np.diff(rows.starts)).tolist(), *map(Column.tolist, rows.columns), strict=True
            )
        ]
        assert sorted(untimed) == sorted((key[0], row[0] is None, repr(row[1:])) for key, row in expected.items())

    def check_totals(self, expected: Cells) -> None:
        """Check that `summarize_shards` returns correct rows, and totals that cover exactly the remaining rows."""
        rng, times = self.rng, sorted({time for _, time in expected} - {self.low})
        starts = [self.low, *sorted(rng.sample(times, min(len(times), rng.choice([0, 0, 2]))))]
        ends = np.array([*(start - 1 for start in starts[1:]), self.high])
        counts_only = rng.random() < 0.3
        options = {"counts_only": counts_only, "slice_cells": 30 if len(starts) % 2 else 1 << 20}
        results = list(summarize_shards(*self.arguments[:3], np.array(starts), ends, **options))
        actual = cells_of(rows for rows in results if isinstance(rows, DeviceRows))
        assert repr(actual) == repr({key: expected.get(key) for key in actual})
        others: dict[tuple[int, int], dict[int, list[Any]]] = {}
        for (position, time), row in expected.items():
            if (position, time) not in actual:
                others.setdefault((position, int(ends.searchsorted(time))), {})[time] = row
        entries: dict[tuple[int, int], list[tuple[Any, int]]] = {}
        for totals in (totals for totals in results if isinstance(totals, DeviceTotals)):
            for index, key in enumerate(zip(totals.devices.tolist(), totals.windows.tolist(), strict=True)):
                entries.setdefault(key, []).append((totals, index))
        for key in others.keys() | entries.keys():
            rows, parts = others.get(key, {}), entries.get(key, [])
            for number, (_, kind) in enumerate(self.wanted):
                series = {time: row[number] for time, row in rows.items() if row[number] is not None}
                assert sum(totals.counts[number][index] for totals, index in parts) == len(series)
                if series and not counts_only:
                    blocks = np.array([totals.blocks[number][index] for totals, index in parts])
                    _check_blocks(kind, blocks[blocks["count"] > 0], series)


def _check_blocks(kind: DataType, blocks: Any, series: dict[int, Any]) -> None:
    assert (blocks["first_time"].min(), blocks["last_time"].max()) == (min(series), max(series))
    for end in ("first", "last") if kind is not DataType.TEXT else ():
        assert repr(from_bits(kind, blocks[end]).tolist()) == repr([series[t] for t in blocks[f"{end}_time"].tolist()])
    if kind.is_numeric:
        for name, extreme in (("min", min), ("max", max)):
            stored = extreme(from_bits(kind, blocks[name]).tolist(), key=_java_order)
            assert repr(stored) == repr(extreme(series.values(), key=_java_order))
        if all(abs(value) < 1e15 for value in series.values()):
            total = math.fsum([*blocks["sum_hi"], *blocks["sum_lo"]])
            assert math.isclose(total, math.fsum(series.values()), rel_tol=1e-15, abs_tol=1e-12)
