"""Reads and corrects the table in which a view keeps the last readings of its counters. This is a stored format.

A device has a row at the start of each window in which it has a reading, with the time and value of each counter's
last one. Its rows in the windows that no TTL can unfreeze are eventually merged into one at `MERGED_TIME`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache
from typing import NamedTuple

import numpy as np
import pyarrow as pa
from msgspec import structs

from iotdb_cluster.common.columns import BoolArray, Column, Int64Array, RowBatch
from iotdb_cluster.common.cutoffs import Cutoffs
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.schema import PathPattern, split_path
from iotdb_cluster.table_sql.execute.hold.readings import NO_ROW, NearestReadings, Readings, ReadingSearch
from iotdb_cluster.table_sql.plan.held_spans import Method, Track
from iotdb_cluster.table_sql.views.analysis import RollupPlan
from iotdb_cluster.table_sql.views.counters import ViewCounter
from iotdb_cluster.table_sql.views.differences import RowDifferences, compare_rows, keep_frozen_rows
from iotdb_cluster.tables.arrays import ARROW_TYPES, are_identical, from_arrow, integer_array, to_arrow, to_int64
from iotdb_cluster.tables.catalog import TIME_COLUMN, Category, Table, TableColumn
from iotdb_cluster.tables.layout import field_series
from iotdb_cluster.tables.scans.interface import DeviceFilter, DeviceList, RowScan, TableReader, label_groups

MERGED_TIME = INT64_MIN + 1  # precedes all windows


def reading_columns(plan: RollupPlan) -> tuple[TableColumn, ...]:
    """Return the columns that a view needs for its last readings, or none if it has no counter."""
    if plan.counters is None:
        return ()
    columns = [TableColumn(TIME_COLUMN, ClientType.TIMESTAMP, Category.TIME)]
    columns += [TableColumn(f"tag_{index}", ClientType.STRING, Category.TAG) for index in range(len(plan.source.tags))]
    for counter in plan.counters.counters:
        # A counter keeps its readings if a new query makes it tolerant.
        is_second = counter.is_tolerant and counter._replace(is_tolerant=False) in plan.counters.counters
        name = f"{counter.field.id}{'_tolerant' if is_second else ''}"
        columns.append(TableColumn(f"time_{name}", ClientType.TIMESTAMP, Category.FIELD))
        columns.append(TableColumn(f"value_{name}", counter.field.type, Category.FIELD))
    return tuple(columns)


def is_defined_for(plan: RollupPlan, table: Table | None) -> bool:
    """Return whether this table of last readings, or the lack of one, is what a view needs."""
    defined = () if table is None else table.columns
    return [(each.name, each.type) for each in defined] == [(each.name, each.type) for each in reading_columns(plan)]


def positions_in(listed: DeviceList, wanted: DeviceList) -> Int64Array:
    """Return the position in `listed` of the device with the tags of each wanted one, or -1. Both need all tags."""
    tags = zip(listed.table.tags, wanted.table.tags, strict=True)
    values = (pa.concat_arrays([listed.labels[left.name], wanted.labels[right.name]]) for left, right in tags)
    firsts = label_groups(values, len(listed) + len(wanted))[len(listed) :]
    return np.where(firsts < len(listed), firsts, -1)


class _Counter(NamedTuple):
    """A counter of a view, with the columns of its last readings."""

    counter: ViewCounter
    time: TableColumn
    value: TableColumn


class _Kept(NamedTuple):
    """Each device's kept reading of a counter, and the time of the row that holds it."""

    row_times: Int64Array
    readings: Readings


class LastReadings:
    """The `table` of a view's last readings. Its methods need readers of that table and of the source.

    They take the view's cutoffs. A reading is *frozen* if it precedes its device's first unfrozen window.
    """

    def __init__(self, plan: RollupPlan, source: Table, table: Table, per_second: int) -> None:
        self.table = table
        self._source = source
        self._per_second = per_second
        self._windows = plan.windows
        self._freezes_by_tags = bool(plan.tag_columns)
        # The rows freeze like those of a view that groups by all tags.
        self._plan = replace(plan, columns=table.columns, tag_columns={i: i + 1 for i in range(len(table.tags))})
        counters = plan.counters.counters if plan.counters else ()
        self._counters = list(map(_Counter, counters, table.fields[::2], table.fields[1::2]))

    # --- unfrozen windows ---------------------------------------------------------------------------------------------

    def window_differences(
        self, computed: Sequence[RowBatch], stored: Sequence[RowBatch], low: int, high: int, cutoffs: Cutoffs
    ) -> RowDifferences:
        """Compare the source's last readings with the stored ones in the unfrozen windows of [low, high]."""
        first_field = 1 + len(self.table.tags)
        computed = [
            batch[np.flatnonzero(np.any([column.mask() for column in batch.columns[first_field:]], axis=0))]
            for batch in computed
        ]
        if cutoffs.latest > low:
            computed = keep_frozen_rows(self._plan, self._effective(cutoffs), computed, stored)
        return compare_rows(self.table, computed, stored, low, high, has_all_groups=False)

    # --- frozen windows -----------------------------------------------------------------------------------------------

    def frozen_rows(self, reader: TableReader, rows: Table, cutoffs: Cutoffs) -> Steps[pa.Table]:
        """Return a row for each last frozen reading. `rows` has the source's time, its tags and the counters."""
        devices = yield from _devices(reader, self.table)
        bounds = self._bounds(devices, cutoffs)
        nulls = {field.id: pa.nulls(len(devices), ARROW_TYPES[field.type]) for field in rows.fields}
        parts = []
        for counter in self._counters:
            _, readings = yield from self._kept(reader, devices, counter, bounds)
            found = np.flatnonzero(readings.values.mask())
            tags = [devices.labels[tag.name].take(integer_array(found)) for tag in self.table.tags]
            times = integer_array(readings.times[found], ClientType.TIMESTAMP)
            fields = {field_id: array.slice(0, len(found)) for field_id, array in nulls.items()}
            fields[counter.counter.field.id] = to_arrow(readings.values[found], counter.value.type)
            parts.append(pa.Table.from_arrays([times, *tags, *fields.values()], list(rows.by_name)))
        return pa.concat_tables(parts)

    def frozen_differences(
        self, reader: TableReader, source_reader: TableReader, cutoffs: Cutoffs
    ) -> Steps[RowDifferences]:
        """Return the changes by which the last frozen readings follow late rows and updates, but not deletes.

        A delete in the result can uncover an earlier reading, which must then be compared too.
        """
        sources = yield from _devices(source_reader, self._source)
        listed = yield from _devices(reader, self.table)
        positions, bounds = positions_in(listed, sources), self._bounds(sources, cutoffs)
        listed_bounds = self._bounds(listed, cutoffs)
        names = {column.id: column.name for column in self._source.fields}
        differences = RowDifferences([], {}, np.empty(0, np.int64))
        for counter in self._counters:
            track = Track(names[counter.counter.field.id], Method.COUNTER, counter.counter.is_tolerant)
            last_rows, by_track = yield from self._last_before(source_reader, sources, [track], INT64_MIN, bounds)
            row_times, kept = yield from self._kept(reader, listed, counter, listed_bounds)
            # The position -1 selects the added null.
            kept = Readings.joined(kept, Readings.missing(kept.values.type, 1)).take(positions)
            row_times = np.append(row_times, NO_ROW)[positions]

            found = by_track[track]
            found_times, kept_times = _times_or_none(found), _times_or_none(kept)
            is_overwritten = (found_times == kept_times) & ~are_identical(found.values, kept.values)
            written = np.flatnonzero(found.values.mask() & ((found_times > kept_times) | is_overwritten))
            slots = np.maximum(self._windows.starts_of(found_times[written]), row_times[written])
            rows = _rows(sources.take(written), slots, [found.take(written)])
            table = structs.replace(self.table, columns=(self.table.time, *self.table.tags, *counter[1:]))
            differences.tablets.extend(compare_rows(table, [rows], [], INT64_MIN, INT64_MAX).tablets)

            # If the row of a kept reading still exists, an update has removed that reading.
            missing = np.flatnonzero((found_times < kept_times) & (kept_times <= last_rows))
            removed = missing[(yield from _has_rows_at(source_reader, sources.take(missing), kept_times[missing]))]
            for time, pattern in _patterns(listed, positions[removed], row_times[removed], counter):
                differences.deletes.setdefault((time, time), []).append(pattern)
        return differences

    def merged_rows(self, reader: TableReader, cutoffs: Cutoffs, oldest: int) -> Steps[RowBatch]:
        """Return rows at `MERGED_TIME` with each device's last frozen readings, except those before `oldest`."""
        devices = yield from _devices(reader, self.table)
        bounds = self._bounds(devices, cutoffs)
        merged = []
        for counter in self._counters:
            _, readings = yield from self._kept(reader, devices, counter, bounds)
            merged.append(Readings(readings.times, readings.values.masked(readings.times >= oldest)))
        rows = _rows(devices, np.full(len(devices), MERGED_TIME), merged)
        return rows[np.flatnonzero(np.any([readings.values.mask() for readings in merged], axis=0))]

    def _effective(self, cutoffs: Cutoffs) -> Cutoffs:
        return cutoffs if self._freezes_by_tags else Cutoffs.uniform(cutoffs.latest)

    def _bounds(self, devices: DeviceList, cutoffs: Cutoffs) -> Int64Array:
        """Return the start of each device's first unfrozen window."""
        cutoffs = self._effective(cutoffs)
        if cutoffs.earliest == cutoffs.latest:
            return np.full(len(devices), self._windows.first_start_from(cutoffs.latest))
        tags = [devices.labels[tag.name].to_pylist() for tag in devices.table.tags]
        times = cutoffs.of_groups(range(len(tags)), zip(*tags, strict=True))
        return np.array(list(map(cache(self._windows.first_start_from), times)), np.int64)

    def _kept(self, reader: TableReader, devices: DeviceList, counter: _Counter, bounds: Int64Array) -> Steps[_Kept]:
        """Return each device's last kept reading before its bound."""
        tracks = [Track(column.name, Method.PREVIOUS) for column in (counter.time, counter.value)]

        def search(low: int, ends: Int64Array) -> Steps[_Kept]:
            _, by_track = yield from self._last_before(reader, devices, tracks, low, ends)
            (row_times, stored_times), (_, values) = map(by_track.__getitem__, tracks)
            times = np.asarray(stored_times.values, np.int64)
            is_kept = values.mask() & stored_times.mask() & (times < bounds)
            return _Kept(np.where(is_kept, row_times, NO_ROW), Readings(times, values.masked(is_kept)))

        # A recomputation can add rows to windows that were merged. They replace only a reading of the same window.
        row_times, readings = yield from search(MERGED_TIME + 1, bounds)
        _, merged = yield from search(MERGED_TIME, np.minimum(bounds, MERGED_TIME + 1))
        is_later = _times_or_none(merged) > _times_or_none(readings)
        both = np.flatnonzero(is_later & readings.values.mask())
        is_later[both] = self._windows.starts_of(merged.times[both]) > row_times[both]
        later = np.flatnonzero(is_later)
        row_times[later] = MERGED_TIME
        return _Kept(row_times, readings.replaced(later, merged.take(later)))

    def _last_before(
        self, reader: TableReader, devices: DeviceList, tracks: Sequence[Track], low: int, bounds: Int64Array
    ) -> Steps[NearestReadings]:
        """Return each device's last row and readings from `low` to before its bound."""
        kinds = {track: devices.table.by_name[track.field].type.stored_type for track in tracks}
        by_track = {track: Readings.missing(kind, len(devices)) for track, kind in kinds.items()}
        row_times = np.full(len(devices), NO_ROW)
        search = ReadingSearch(reader, self._per_second, "last")
        for bound in np.unique(bounds[bounds > low]).tolist():
            positions = np.flatnonzero(bounds == bound)
            row_times[positions], found = yield from search.find(devices.take(positions), tracks, low, bound - 1)
            by_track = {track: by_track[track].replaced(positions, found[track]) for track in tracks}
        return NearestReadings(row_times, by_track)


def _devices(reader: TableReader, table: Table) -> Steps[DeviceList]:
    return reader.devices(table, DeviceFilter({}, [tag.name for tag in table.tags]))


def _times_or_none(readings: Readings) -> Int64Array:
    return np.where(readings.values.mask(), readings.times, NO_ROW)


def _rows(devices: DeviceList, times: Int64Array, counters: Sequence[Readings]) -> RowBatch:
    """Return a row of last readings for each device."""
    columns = [Column(DataType.INT64, times)]
    columns += [from_arrow(devices.labels[tag.name], ClientType.STRING) for tag in devices.table.tags]
    for readings in counters:
        columns += [Column(DataType.INT64, readings.times, readings.values.valid), readings.values]
    return RowBatch(times, columns)


def _has_rows_at(reader: TableReader, devices: DeviceList, times: Int64Array) -> Steps[BoolArray]:
    """Return whether each device has a row at its time."""
    has_row = np.zeros(len(devices), np.bool_)
    if len(devices):
        columns = (devices.table.time.name,)
        cursor = reader.scan(RowScan(devices, columns, int(times.min()), int(times.max()), with_positions=True))
        while (batch := (yield from cursor.next())) is not None:
            positions = to_int64(batch[1])
            has_row[positions[to_int64(batch[0]) == times[positions]]] = True
    return has_row


def _patterns(
    devices: DeviceList, positions: Int64Array, times: Int64Array, counter: _Counter
) -> Iterator[tuple[int, PathPattern]]:
    """Yield each device's time with the patterns of a counter's series."""
    for position, time in zip(positions.tolist(), times.tolist(), strict=True):
        nodes = split_path(devices.selection.devices[position])
        for series in field_series(counter.time, counter.value):
            yield time, PathPattern((*nodes, series), below=False)
