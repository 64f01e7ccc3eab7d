"""Reads the rows of some devices, and evaluates an alert's conditions for them. Importing this module loads Arrow."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from iotdb_cluster.alerts.devices import DeviceGroup
from iotdb_cluster.alerts.plan import AlertPlan
from iotdb_cluster.alerts.spans import Readings
from iotdb_cluster.common.columns import Array, BoolArray, Column, Int64Array, RowBatch, TextColumn, concat_rows
from iotdb_cluster.common.limits import INT64_MIN, MIB
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.alerts.dated_attributes import DatedAttributes
from iotdb_cluster.coordinator.alerts.queries import AlertQueries, is_true
from iotdb_cluster.coordinator.tables.view_binding import held_cutoffs
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.execute.hold.readings import NO_ROW, ReadingSearch
from iotdb_cluster.table_sql.plan.held_spans import Method, Track
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS
from iotdb_cluster.tables.arrays import column_of, integer_array, single_array, to_arrow, to_int64
from iotdb_cluster.tables.catalog import Category, TableColumn
from iotdb_cluster.tables.histories.reads import Detail
from iotdb_cluster.tables.scans.interface import DeviceList, RowScan, TableReader

READ_BYTES_MAX = tunable(8 * MIB, tests=(200,))  # of the rows of one read; their evaluation needs a few times that


class EvaluatedRows(NamedTuple):
    """The `readings` of a time range. The devices at `last_positions` have some, and those at `nan_positions` a NaN.

    `value_times` has, for each field and each of the former, the time of its last value, or INT64_MIN.
    """

    readings: Readings
    last_positions: Int64Array
    value_times: Int64Array
    nan_positions: Int64Array


class _Rows(NamedTuple):
    """Readings in which each field has its latest value. `table` is the input of the plan's evaluation."""

    positions: Int64Array
    times: Int64Array
    table: pa.Table


class _FilledRows(NamedTuple):
    """The `rows` of a time range, and the other fields of `EvaluatedRows`."""

    rows: _Rows
    last_positions: Int64Array
    value_times: Int64Array
    nan_positions: Int64Array


class EdgeValues(NamedTuple):
    """For each device of a list, the time of its first or last row, and such a value of each field with its time.

    A time is INT64_MIN where there is no such row or value.
    """

    row_times: Int64Array
    values: list[Column]
    times: list[Int64Array]


def edge_values(
    search: ReadingSearch,
    devices: DeviceList,
    fields: Sequence[TableColumn],
    times: tuple[int, int],
    skip_nan: Collection[TableColumn] = (),
) -> Steps[EdgeValues]:
    """Return the values at the search's end of a time range."""
    tracks = [Track(field.name, Method.COUNTER if field in skip_nan else Method.PREVIOUS) for field in fields]
    found = yield from search.find(devices, tracks, *(times if len(devices) else (1, 0)))
    readings = [found.by_track[track] for track in tracks]
    value_times = [np.where(each.values.mask(), each.times, INT64_MIN) for each in readings]
    return EdgeValues(found.row_times, [each.values for each in readings], value_times)


def is_nan(values: Column) -> BoolArray:
    """Return which values of a column of floats are NaN."""
    flags: BoolArray = values.mask() & np.isnan(np.asarray(values.values))
    return flags


def in_row_order(batches: list[RowBatch]) -> list[Column]:
    """Return the results of a query on a plan's `rows`, in their order and without their numbers."""
    result = concat_rows(batches)
    numbers = np.asarray(result.columns[0].values)
    return list((result if (numbers[1:] > numbers[:-1]).all() else result[np.argsort(numbers)]).columns[1:])


def evaluation_input(plan: AlertPlan, count: int, columns: dict[int, pa.Array]) -> pa.Table:
    """Return the `rows` of a plan, given its used columns by their ids."""
    arrays = [integer_array(np.arange(count)), *(columns[column.id] for column in plan.used)]
    return pa.Table.from_arrays(arrays, list(plan.rows.by_name))


class ReadingSource:
    """The readings of an alert's source. Those from `hidden_from` on are left out."""

    def __init__(self, queries: AlertQueries, plan: AlertPlan, dates: DatedAttributes | None, hidden_from: int) -> None:
        self._dates = dates
        self.hidden_from = hidden_from
        self._queries = queries
        self._plan = plan
        self._per_second = PER_SECOND[queries.node.settings.timestamp_precision]
        self.carries_values = len(plan.fields) > 1  # a reading can take values from earlier rows
        self._labels = [column for column in plan.used if column.category in (Category.TAG, Category.ATTRIBUTE)]

    async def read(self, group: DeviceGroup, is_wanted: BoolArray, low: int, high: int) -> EvaluatedRows | None:
        """Evaluate the wanted devices in [low, high]. Return None if their rows are too many, unless low is high."""
        steps = partial(self._rows, group=group, is_wanted=is_wanted, low=low, high=min(high, self.hidden_from - 1))
        if (filled := await self._queries.scan(self._plan.source, ALL_GROUPS, steps)) is None:
            return None
        return EvaluatedRows(await self._evaluate(group, filled.rows), *filled[1:])

    async def latest(self, group: DeviceGroup, is_wanted: BoolArray, time: int) -> Readings:
        """Return a reading at a time for each wanted device that has had a value, with its latest values."""
        steps = partial(self._latest_rows, group=group, is_wanted=is_wanted, time=time)
        return await self._evaluate(group, await self._queries.scan(self._plan.source, ALL_GROUPS, steps))

    async def _dated(self, group: DeviceGroup, rows: _Rows, dates: DatedAttributes) -> _Rows:
        """Give each reading the attributes of its time."""
        paths = partial(group.paths_in, self._plan.source)
        if not (history := await dates.read(paths, (int(rows.times.min()), int(rows.times.max())), Detail.ALL)):
            return rows

        def replace_labels() -> _Rows:
            table, numbers = rows.table, history.numbers_of(paths())
            for label in self._labels if numbers.max() >= 0 else ():
                if label.category is Category.ATTRIBUTE:
                    values = history.dated(
                        label.id, single_array(table[label.name]), numbers[rows.positions], rows.times
                    )
                    table = table.set_column(table.schema.get_field_index(label.name), label.name, values)
            return rows._replace(table=table)

        return await self._queries.node.world.workers.run(replace_labels, pool=Pool.LONG)

    async def _evaluate(self, group: DeviceGroup, rows: _Rows) -> Readings:
        plan = self._plan
        if plan.evaluation and len(rows.times):
            rows = rows if self._dates is None else await self._dated(group, rows, self._dates)
            return await self._queries.evaluate(plan.evaluation, plan.rows, rows.table, partial(_readings, rows))
        zeros = np.zeros(len(rows.times))
        return Readings(rows.positions, rows.times, zeros == 0, zeros != 0, zeros, zeros)

    def _devices(
        self, reader: TableReader, group: DeviceGroup, is_wanted: BoolArray
    ) -> Steps[tuple[DeviceList, Int64Array]]:
        source, labels = self._plan.source, (label.name for label in self._labels)
        listed = yield from reader.devices(source, group.filter([tag.name for tag in source.tags], labels))
        return group.find_in(listed, is_wanted)

    def _last_values(
        self, reader: TableReader, devices: DeviceList, fields: Sequence[TableColumn], time: int
    ) -> Steps[EdgeValues]:
        """Return the values up to a time. A TTL ends none of them while a longer one can bring them back."""
        if (cutoffs := held_cutoffs(self._queries.node, self._plan.source)) is not None:
            devices = devices.revealed_from(cutoffs)
        search = ReadingSearch(reader, self._per_second, "last")
        return edge_values(search, devices, fields, (INT64_MIN, time), self._plan.skip_nan)

    def _input(self, devices: DeviceList, entries: Int64Array, times: Int64Array, values: list[pa.Array]) -> pa.Table:
        plan, indexes = self._plan, integer_array(entries)
        columns = {label.id: devices.labels[label.name].take(indexes) for label in self._labels}
        columns |= zip((field.id for field in plan.fields), values, strict=True)
        return evaluation_input(plan, len(times), columns | {plan.source.time.id: integer_array(times)})

    def _latest_rows(self, reader: TableReader, group: DeviceGroup, is_wanted: BoolArray, time: int) -> Steps[_Rows]:
        fields = self._plan.fields
        devices, positions = yield from self._devices(reader, group, is_wanted)
        last = yield from self._last_values(reader, devices, fields, time)
        last_times = np.maximum.reduce(last.times or [last.row_times])
        entries = np.argsort(last_times)[::-1][: np.count_nonzero(last_times != NO_ROW)]
        owners, newest = np.unique(positions[entries], return_index=True)  # devices of the tree can share their tags
        entries, times = entries[newest], np.full(len(owners), time)
        values = [to_arrow(column[entries], field.type) for field, column in zip(fields, last.values, strict=True)]
        return _Rows(owners, times, self._input(devices, entries, times, values))

    def _rows(
        self, reader: TableReader, group: DeviceGroup, is_wanted: BoolArray, low: int, high: int
    ) -> Steps[_FilledRows | None]:
        devices, positions = yield from self._devices(reader, group, is_wanted)
        columns = self._plan.source.time.name, *(field.name for field in self._plan.fields)
        cursor = reader.scan(RowScan(devices, columns, low, high, with_positions=True))
        batches = []
        size = 0
        while len(devices) and low <= high and (batch := (yield from cursor.next())) is not None:
            batches.append(batch)
            size += batch.nbytes
            if size > READ_BYTES_MAX and low < high:
                return None
        times, *fields, entries = map(single_array, pa.Table.from_batches(batches, cursor.schema).columns)
        return (yield from self._filled(reader, devices, positions, to_int64(entries), to_int64(times), fields, low))

    def _filled(
        self,
        reader: TableReader,
        devices: DeviceList,
        positions: Int64Array,
        entries: Int64Array,
        times: Int64Array,
        fields: list[pa.Array],
        low: int,
    ) -> Steps[_FilledRows]:
        """Keep the rows that are readings, and give each field without a value the device's previous one."""
        plan, has_values, has_nan = self._plan, [], np.zeros(len(times), np.bool_)
        for field, values in zip(plan.fields, fields, strict=True):
            is_skipped = is_nan(column_of(values)) if field in plan.skip_nan else np.zeros(len(times), np.bool_)
            has_values.append(np.asarray(column_of(values.is_valid()).values, np.bool_) & ~is_skipped)
            has_nan |= is_skipped
        nan_positions = np.unique(positions[entries[has_nan]])
        rows = np.flatnonzero(np.logical_or.reduce(has_values)) if fields else np.arange(len(times))
        if plan.source.view is not None:  # several devices of the tree can have the same tags
            rows = rows[np.lexsort((times[rows], positions[entries[rows]]))]
        entries, times = entries[rows], times[rows]
        owners = positions[entries]
        is_first = np.diff(owners, prepend=-1) != 0
        is_last = np.diff(owners, append=-1) != 0

        filled, value_times = [], np.empty((len(fields), np.count_nonzero(is_last)), np.int64)
        for index, (field, values, has_value) in enumerate(zip(plan.fields, fields, has_values, strict=True)):
            latest = np.maximum.accumulate(np.where(has_value[rows] | is_first, np.arange(len(rows)), 0))
            sources, source_times = rows[latest], times[latest]
            if (is_missing := ~has_value[sources]).any():
                distinct, numbers = np.unique(entries[is_missing], return_inverse=True)
                earlier = yield from self._last_values(reader, devices.take(distinct), [field], low - 1)
                sources[is_missing] = len(values) + numbers
                source_times[is_missing] = earlier.times[0][numbers]
                values = pa.concat_arrays([values, to_arrow(earlier.values[0], field.type)])
            filled.append(values.take(integer_array(sources)))
            value_times[index] = source_times[is_last]
        table = self._input(devices, entries, times, filled)
        return _FilledRows(_Rows(owners, times, table), owners[is_last], value_times, nan_positions)


def _readings(rows: _Rows, batches: list[RowBatch]) -> Readings:
    when, is_null, until, *pairs = in_row_order(batches)
    breaches = is_true(when)
    margins, values = np.full(len(breaches), -np.inf), _cells(pairs[0])
    has_value = np.zeros(len(breaches), np.bool_)
    for value, margin in zip(pairs[::2], pairs[1::2], strict=True):
        distances = np.fmax(np.where(margin.mask(), np.asarray(margin.values), -np.inf), -np.inf)
        is_worse = value.mask() & (~has_value | (distances > margins))
        margins = np.where(is_worse, distances, margins)
        values = values if value is pairs[0] else np.where(is_worse, _cells(value), values)
        has_value |= is_worse
    if (breaches & ~has_value).any():
        values = np.where(has_value, values, np.array(None))
    readings = Readings(rows.positions, rows.times, breaches, is_true(until) & ~breaches, margins, values)
    is_judged = when.mask() | is_null.mask()  # an error of the condition must not end an episode
    return readings if is_judged.all() else readings.take(is_judged)


def _cells(column: Column) -> Array:
    """Return numbers with NaN for null, or strings with None. Rows with equal strings share one object."""
    if not isinstance(column.values, TextColumn):
        return np.where(column.mask(), np.asarray(column.values), np.nan)
    encoded = to_arrow(column, ClientType.STRING).dictionary_encode(null_encoding="encode")
    return np.array(encoded.dictionary.to_pylist(), object)[to_int64(encoded.indices)]
