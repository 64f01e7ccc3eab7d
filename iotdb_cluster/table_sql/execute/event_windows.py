"""Reads only the time windows that a probe has listed, each for the devices that it concerns.

A window costs a request. Where windows lie close together and rows are few, one request reads all that is between them.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.time_ranges import subtract, unite
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.table_sql.execute.device_batches import RenumberedCursor
from iotdb_cluster.table_sql.execute.early_stops import open_nearby_end_rows
from iotdb_cluster.table_sql.execute.nearest_rows import device_keys_of
from iotdb_cluster.table_sql.execute.time_spans import ChainedCursor, skipping_spans
from iotdb_cluster.table_sql.execute.window_grid import RowTimeProbe
from iotdb_cluster.table_sql.plan.scans import EventWindows
from iotdb_cluster.tables.scans.interface import BatchCursor, FragmentScan, RowScan, TableReader

# And one for each further time partition; more windows first have their rows counted.
UNCOUNTED_WINDOWS_MAX = tunable(3, tests=(0,))
ROWS_PER_REQUEST = tunable(10_000, tests=(2,))  # that cost about as much as one more request


class _Window(NamedTuple):
    """An inclusive time range of the devices with a `key`. Unless it `is_whole`, only its end rows matter."""

    low: int
    high: int
    is_whole: bool
    key: int


class EventCursor:
    """A `BatchCursor` over at least those rows of a scan that its `events` need. It returns no row twice."""

    def __init__(self, reader: TableReader, scan: RowScan | FragmentScan, events: EventWindows) -> None:
        self.schema = reader.scan(scan).schema
        self._reader = reader
        self._scan = scan
        self._events = events
        self._keys, self._device_keys = device_keys_of(events.labels, len(events.spans), scan.devices)
        self._cursor: BatchCursor | None = None

    def next(self) -> Steps[pa.RecordBatch | None]:
        if self._cursor is None:
            windows: list[_Window] = []
            for group in self._nearby(self._listed()):
                windows += yield from self._merged_if_cheaper(group)
            self._cursor = ChainedCursor(self.schema, self._cursors(windows))
        return (yield from self._cursor.next())

    def _listed(self) -> list[_Window]:
        """Return the windows that can have rows, in ascending order. That of a lookup is only its time."""
        scan, end = self._scan, self._events.end
        windows = set()
        for index in np.flatnonzero(np.isin(self._keys, self._device_keys)).tolist():
            first, last = self._events.spans[index]
            if (low := max(first, scan.low)) <= (high := min(last, scan.high)):
                span = (low, high) if end is None else (high, high) if end.newest else (low, low)
                windows.add(_Window(*span, end is None, int(self._keys[index])))
        return sorted(windows)

    def _nearby(self, windows: Sequence[_Window]) -> Iterator[Sequence[_Window]]:
        """Yield groups of windows, between which lies a time partition that none of them touches."""
        spans = unite([tuple((window.low, window.high) for window in windows)])
        starts = [window.low for window in windows]
        for low, high in skipping_spans(spans, self._reader.partition_interval):
            yield windows[bisect_left(starts, low) : bisect_right(starts, high)]

    def _merged_if_cheaper(self, windows: Sequence[_Window]) -> Steps[Sequence[_Window]]:
        """Return a group of windows, or for each of their keys one that covers them all."""
        scan, end, interval = self._scan, self._events.end, self._reader.partition_interval
        low, high = windows[0].low, max(window.high for window in windows)
        requests = len(_requests(_disjoint(windows) if end is None else windows))
        if requests <= UNCOUNTED_WINDOWS_MAX + high // interval - low // interval:
            return windows
        keys = {window.key for window in windows}
        extent = RowTimeProbe(self._reader, scan.devices.take(self._positions(keys)))
        if (yield from extent.rows(low, high)) > ROWS_PER_REQUEST * requests:
            return windows
        merged = [_Window(low, high, True, key) for key in keys]
        if end is not None and scan.low <= (beyond := low - 1 if end.newest else high + 1) <= scan.high:
            merged += [_Window(beyond, beyond, False, key) for key in keys]
        return merged

    def _cursors(self, windows: Sequence[_Window]) -> Iterator[BatchCursor]:
        whole = _disjoint([window for window in windows if window.is_whole])
        lookups = self._searched([window for window in windows if not window.is_whole], whole)
        for (low, high, is_whole), keys in sorted(_requests([*whole, *lookups]).items()):
            positions = self._positions(keys)
            scan = replace(self._scan, devices=self._scan.devices.take(positions), low=low, high=high)
            if isinstance(scan, FragmentScan):
                yield RenumberedCursor(self._reader.scan(replace(scan, groups=np.arange(len(positions)))), positions)
            elif is_whole or (end := self._events.end) is None:
                yield self._reader.scan(scan)
            else:
                rows_each = -end.rows if end.newest else end.rows
                yield open_nearby_end_rows(self._reader, end.per_second, replace(scan, rows_each=rows_each))

    def _searched(self, lookups: Sequence[_Window], whole: Sequence[_Window]) -> Iterator[_Window]:
        """Extend each lookup to the next one of its key. The rows that it then lacks are among those of that one."""
        scan, end = self._scan, self._events.end
        covered = _spans_by_key(whole)
        for key, spans in _spans_by_key(lookups).items():
            times = sorted({time for time, _ in spans})
            if end is not None and end.newest:
                ranges = [(before + 1, time) for before, time in pairwise([scan.low - 1, *times])]
            else:
                ranges = [(time, after - 1) for time, after in pairwise([*times, scan.high + 1])]
            for span in ranges:
                yield from (_Window(*rest, False, key) for rest in subtract((span,), tuple(covered.get(key, ()))))

    def _positions(self, keys: Collection[int]) -> Int64Array:
        return np.flatnonzero(np.isin(self._device_keys, list(keys)))


def _spans_by_key(windows: Sequence[_Window]) -> dict[int, list[tuple[int, int]]]:
    spans: dict[int, list[tuple[int, int]]] = {}
    for low, high, _, key in windows:
        spans.setdefault(key, []).append((low, high))
    return spans


def _disjoint(windows: Sequence[_Window]) -> list[_Window]:
    """Unite the whole windows of each key that overlap or touch."""
    return [
        _Window(*span, True, key) for key, spans in _spans_by_key(windows).items() for span in unite([tuple(spans)])
    ]


def _requests(windows: Sequence[_Window]) -> dict[tuple[int, int, bool], list[int]]:
    """Return the keys of the windows that are otherwise equal, and so can share a request."""
    keys: dict[tuple[int, int, bool], list[int]] = {}
    for low, high, is_whole, key in windows:
        keys.setdefault((low, high, is_whole), []).append(key)
    return keys
