"""Reads the rows of some devices, and evaluates an alert's conditions for them. Importing this module loads Arrow."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from iotdb_cluster.alerts.devices import DeviceGroup
from iotdb_cluster.alerts.plan import FLOATS, AlertPlan
from iotdb_cluster.alerts.spans import OPEN, Readings
from iotdb_cluster.common.columns import BoolArray, Column, Int64Array, RowBatch, TextColumn, concat_rows
from iotdb_cluster.common.limits import INT64_MIN, MIB
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.alerts.queries import AlertQueries, is_true
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS
from iotdb_cluster.tables.arrays import column_of, integer_array, single_array, to_arrow, to_int64
from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.scans.interface import DeviceList, LatestScan, RowScan, TableReader

READ_BYTES_MAX = tunable(8 * MIB, tests=(200,))  # of the rows of one read; their evaluation needs a few times that


class EvaluatedRows(NamedTuple):
    """The `readings` of a time range. The devices at `last_positions` have rows in it.

    `value_times` has, for each field and each of those devices, the time of its last value, or INT64_MIN.
    """

    readings: Readings
    last_positions: Int64Array
    value_times: Int64Array


class _Rows(NamedTuple):
    """Readings in which each field has its latest value. `table` is the input of the plan's evaluation."""

    positions: Int64Array
    times: Int64Array
    has_nan: BoolArray
    table: pa.Table
    last_positions: Int64Array
    value_times: Int64Array


def no_readings() -> Readings:
    numbers, flags = np.empty(0, np.int64), np.empty(0, np.bool_)
    return Readings(numbers, numbers, flags, flags, np.empty(0), np.empty(0))


class ReadingSource:
    """The readings of an alert's source. Those from `hidden_from` on are left out."""

    def __init__(self, queries: AlertQueries, plan: AlertPlan, hidden_from: int = OPEN) -> None:
        self._hidden_from = hidden_from
        self._queries = queries
        self._plan = plan
        self.carries_values = len(plan.fields) > 1  # a reading can take values from earlier rows
        self._labels = [column.name for column in plan.used if column.category in (Category.TAG, Category.ATTRIBUTE)]

    async def read(self, group: DeviceGroup, is_wanted: BoolArray, low: int, high: int) -> EvaluatedRows | None:
        """Evaluate the wanted devices in [low, high]. Return None if their rows are too many, unless low is high."""
        plan = self._plan
        steps = partial(self._rows, group=group, is_wanted=is_wanted, low=low, high=min(high, self._hidden_from - 1))
        if (rows := await self._queries.scan(plan.source, ALL_GROUPS, steps)) is None:
            return None
        if not len(rows.times):
            readings = no_readings()
        elif plan.evaluation:
            readings, _ = await self._queries.evaluate(
                plan.evaluation, plan.rows, rows.table, partial(self._readings, rows)
            )
        else:
            zeros = np.zeros(len(rows.times))
            readings = Readings(rows.positions, rows.times, zeros == 0, zeros != 0, zeros, zeros)
        return EvaluatedRows(readings, rows.last_positions, rows.value_times)

    def _rows(
        self, reader: TableReader, group: DeviceGroup, is_wanted: BoolArray, low: int, high: int
    ) -> Steps[_Rows | None]:
        source = self._plan.source
        listed = yield from reader.devices(source, group.filter([tag.name for tag in source.tags], self._labels))
        devices, positions = group.find_in(listed, is_wanted)
        columns = source.time.name, *(field.name for field in self._plan.fields)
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
    ) -> Steps[_Rows]:
        """Keep the rows that are readings, and give each field without a value the device's previous one."""
        plan = self._plan
        has_values = [np.asarray(column_of(values.is_valid()).values, np.bool_) for values in fields]
        is_reading = np.logical_or.reduce(has_values) if fields else np.ones(len(times), np.bool_)
        if plan.is_silence:
            is_reading &= ~self._has_nan(fields, len(times))
        rows = np.flatnonzero(is_reading)
        if plan.source.view is not None:  # several devices of the tree can have the same tags
            rows = rows[np.lexsort((times[rows], positions[entries[rows]]))]
        entries, times = entries[rows], times[rows]
        owners = positions[entries]
        is_first = np.diff(owners, prepend=-1) != 0
        is_last = np.diff(owners, append=-1) != 0
        columns = {label: devices.labels[label].take(integer_array(entries)) for label in self._labels}
        columns[plan.source.time.name] = integer_array(times)
        value_times = np.empty((len(fields), np.count_nonzero(is_last)), np.int64)
        for index, (field, values, has_value) in enumerate(zip(plan.fields, fields, has_values, strict=True)):
            latest = np.maximum.accumulate(np.where(has_value[rows] | is_first, np.arange(len(rows)), 0))
            sources, source_times = rows[latest], times[latest]
            if (is_missing := ~has_value[sources]).any():
                earlier, indexes, earlier_times = yield from _previous(
                    reader, devices, entries[is_missing], field.name, low
                )
                sources[is_missing] = np.where(indexes < 0, sources[is_missing], len(values) + indexes)
                source_times[is_missing] = earlier_times
                values = pa.concat_arrays([values, earlier])
            columns[field.name] = values.take(integer_array(sources))
            value_times[index] = source_times[is_last]
        arrays = [integer_array(np.arange(len(rows))), *(columns[column.name] for column in plan.used)]
        has_nan = self._has_nan([columns[field.name] for field in plan.fields], len(rows))
        table = pa.Table.from_arrays(arrays, list(plan.rows.by_name))
        return _Rows(owners, times, has_nan, table, owners[is_last], value_times)

    def _has_nan(self, fields: list[pa.Array], count: int) -> BoolArray:
        has_nan = np.zeros(count, np.bool_)
        for field, values in zip(self._plan.fields, fields, strict=True):
            if field.type in FLOATS:
                column = column_of(values)
                has_nan |= column.mask() & np.isnan(np.asarray(column.values))
        return has_nan

    def _readings(self, rows: _Rows, batches: list[RowBatch]) -> Readings:
        result = concat_rows(batches)
        _, when, is_null, until, worst, *margins = result[np.argsort(np.asarray(result.columns[0].values))].columns
        breaches = is_true(when)
        margin = np.full(len(breaches), -np.inf) if margins else np.zeros(len(breaches))
        for column in margins:
            margin = np.fmax(margin, np.where(column.mask(), np.asarray(column.values), np.nan))
        readings = Readings(
            rows.positions,
            rows.times,
            breaches,
            is_true(until) & ~breaches,
            margin,
            _cells(worst),
        )
        # Neither a broken sensor nor an error of the condition may end an episode.
        return readings.take(breaches | ((when.mask() | is_null.mask()) & ~rows.has_nan))


def _cells(column: Column) -> np.ndarray:
    """Return numbers with NaN for null, or strings with None. Rows with equal strings share one object."""
    if not isinstance(column.values, TextColumn):
        return np.where(column.mask(), np.asarray(column.values), np.nan)
    encoded = to_arrow(column, ClientType.STRING).dictionary_encode(null_encoding="encode")
    return np.array(encoded.dictionary.to_pylist(), object)[to_int64(encoded.indices)]


def _previous(
    reader: TableReader, devices: DeviceList, entries: Int64Array, field: str, before: int
) -> Steps[tuple[pa.Array, Int64Array, Int64Array]]:
    """Return the last values of a field before a time, and for each entry the index and time of its value.

    These are -1 and INT64_MIN for a device without one.
    """
    distinct, numbers = np.unique(entries, return_inverse=True)
    cursor = reader.scan(LatestScan(devices.take(distinct), (field,), INT64_MIN, before - 1))
    batches = []
    while (batch := (yield from cursor.next())) is not None:
        batches.append(batch)
    table = pa.Table.from_batches(batches, cursor.schema)
    values, found = single_array(table["last_0"]), to_int64(table["device"])
    found_times = column_of(single_array(table["last_time_0"]))
    indexes, times = np.full(len(distinct), -1), np.full(len(distinct), INT64_MIN)
    indexes[found] = np.arange(len(found))
    times[found] = np.where(found_times.mask(), np.asarray(found_times.values), INT64_MIN)
    return values, indexes[numbers], times[numbers]
