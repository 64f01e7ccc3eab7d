"""Finds each device's nearest readings outside a time range, at a cost that does not depend on its history."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Column, Int64Array, concat_columns
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.storage.statistics.states import run_starts
from iotdb_cluster.table_sql.plan.held_spans import Method, Track
from iotdb_cluster.tables.arrays import from_arrow, to_int64
from iotdb_cluster.tables.scans.fragments import DEVICE
from iotdb_cluster.tables.scans.interface import DeviceList, LatestScan, RowScan, TableReader

NO_ROW = INT64_MIN
FIRST_SEARCH_S = 3_600
SEARCH_GROWTH = 16  # of the time ranges in which a counter's skipped values are passed


class Readings(NamedTuple):
    """Times with their values. Where the value is null, there is no reading, and the time is meaningless."""

    times: Int64Array
    values: Column

    @classmethod
    def missing(cls, kind: DataType, count: int) -> Readings:
        return cls(np.zeros(count, np.int64), Column.nulls(kind, count))

    @classmethod
    def joined(cls, *parts: Readings) -> Readings:
        return cls(np.concatenate([part.times for part in parts]), concat_columns([part.values for part in parts]))

    def take(self, positions: Int64Array) -> Readings:
        return Readings(self.times[positions], self.values[positions])

    def replaced(self, positions: Int64Array, others: Readings) -> Readings:
        """Return a copy that has the `others` at these positions."""
        count = len(self.times)
        if len(positions) == count and (positions[1:] > positions[:-1]).all():
            return others
        sources = np.arange(count)
        sources[positions] = np.arange(count, count + len(positions))
        return Readings.joined(self, others).take(sources)


def is_reading(track: Track, values: Column) -> BoolArray:
    """Return which values end the previous reading of a track. Counters skip NaN, which makes other values unknown."""
    if track.method is not Method.COUNTER:
        return values.mask()
    numbers = np.asarray(values.values)
    return values.mask() & (numbers > 0 if track.only_positive else ~np.isnan(numbers))


class NearestReadings(NamedTuple):
    """The time of each device's nearest row or `NO_ROW`, and its nearest reading of each track."""

    row_times: Int64Array
    by_track: dict[Track, Readings]


@dataclass(frozen=True, slots=True)
class ReadingSearch:
    """Looks up the readings at one `end` of inclusive time ranges."""

    reader: TableReader
    per_second: int
    end: Literal["first", "last"]

    def find(self, devices: DeviceList, tracks: Sequence[Track], low: int, high: int) -> Steps[NearestReadings]:
        kinds = {track.field: devices.table.by_name[track.field].type for track in tracks}
        by_field = {name: Readings.missing(kind.stored_type, len(devices)) for name, kind in kinds.items()}
        row_times = np.full(len(devices), NO_ROW)

        cursor = self.reader.scan(LatestScan(devices, tuple(kinds), low, high, (self.end,)))
        while low <= high and (batch := (yield from cursor.next())) is not None:
            positions = to_int64(batch[DEVICE])
            row_times[positions] = to_int64(batch[f"{self.end}_time"])
            for index, (name, kind) in enumerate(kinds.items()):
                times = np.asarray(from_arrow(batch[f"{self.end}_time_{index}"], ClientType.INT64).values)
                values = from_arrow(batch[f"{self.end}_{index}"], kind)
                by_field[name] = by_field[name].replaced(positions, Readings(times, values))

        by_track = {track: by_field[track.field] for track in tracks}
        for track in (track for track in tracks if track.method is Method.COUNTER):
            by_track[track] = yield from self._pass_skipped(devices, track, by_track[track], low, high)
        return NearestReadings(row_times, by_track)

    def _pass_skipped(
        self, devices: DeviceList, track: Track, nearest: Readings, low: int, high: int
    ) -> Steps[Readings]:
        """Replace the values that a track skips, by reading the rows of their devices in growing time ranges."""
        is_usable = is_reading(track, nearest.values)
        missing = np.flatnonzero(nearest.values.mask() & ~is_usable)
        nearest = Readings(nearest.times, nearest.values.masked(is_usable))
        columns = devices.table.time.name, track.field
        length = FIRST_SEARCH_S * self.per_second

        while len(missing) and low <= high:
            if self.end == "first":
                bounds = low, min(high, low + length - 1)
                low += length
            else:
                bounds = max(low, high - length + 1), high
                high -= length
            cursor = self.reader.scan(RowScan(devices.take(missing), columns, *bounds, with_positions=True))
            while (batch := (yield from cursor.next())) is not None:
                rows = Readings(to_int64(batch[0]), from_arrow(batch[1], devices.table.by_name[track.field].type))
                nearest = self._with_nearest(nearest, track, missing[to_int64(batch[2])], rows)
            missing = missing[~nearest.values.mask()[missing]]
            length *= SEARCH_GROWTH
        return nearest

    def _with_nearest(self, nearest: Readings, track: Track, positions: Int64Array, rows: Readings) -> Readings:
        """Update the nearest readings from a batch whose rows are later than those of all earlier batches."""
        usable = np.flatnonzero(is_reading(track, rows.values))
        usable = usable[::-1] if self.end == "last" else usable[~nearest.values.mask()[positions[usable]]]
        if not len(usable):
            return nearest
        chosen = usable[run_starts(positions[usable])]
        return nearest.replaced(positions[chosen], rows.take(chosen))
