"""Reads only the rows that lookups can match, given their times.

The times divide a scan's range into windows, and each match is the last or first row of a device in one of them.
Aggregation states have those rows, so one request returns them for many devices and times.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.query.requests import Needs, Steps
from iotdb_cluster.table_sql.execute.window_grid import RowTimeProbe
from iotdb_cluster.table_sql.plan.scans import AllRows, NearestRows, ScanPlan
from iotdb_cluster.tables.arrays import ARROW_TYPES, array_of, integer_array, to_int64
from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.scans.fragments import DEVICE
from iotdb_cluster.tables.scans.interface import (
    AggregateScan,
    BatchCursor,
    DeviceList,
    LatestScan,
    RowScan,
    TableReader,
    label_groups,
)

LOOKUPS_MAX = tunable(1_000_000, tests=(4,))  # devices times windows; with more, all rows of the range are read
GROUPS_MAX = tunable(128, tests=(2,))  # each costs one or two requests
CELLS_PER_LOOKUP_MAX = 1.5  # in a group, unless that would make the groups too many
UNCOUNTED_GROUPS_MAX = tunable(8, tests=(0, 1_000))  # with more, the rows that a scan would read are counted first
UNCOUNTED_CELLS_MAX = 10_000  # likewise
# The rows of a scan that cost as much as a group's requests, a page of one of its devices, and a window of a device.
ROWS_PER_GROUP = tunable(20_000, tests=(0,))
ROWS_PER_DEVICE = tunable(500, tests=(0,))
ROWS_PER_CELL = tunable(3, tests=(0,))
SAMPLED_FRACTION = 16  # of the time range, which is counted first


class LookupGroup(NamedTuple):
    """The positions of some devices, and the ascending times at which each of them is looked up."""

    positions: Int64Array
    times: Int64Array


def are_few(groups: Sequence[LookupGroup] | None) -> bool:
    """Return whether groups of lookups cost too little to be compared with a scan."""
    if groups is None or len(groups) > UNCOUNTED_GROUPS_MAX:
        return False
    return sum(len(positions) * (len(times) - 1) for positions, times in groups) <= UNCOUNTED_CELLS_MAX


def cheaper_scan(
    plan: ScanPlan, nearest: NearestRows, extent: RowTimeProbe, groups: Sequence[LookupGroup] | None
) -> Steps[ScanPlan | None]:
    """Return the plan of a scan that has the rows of all lookups, or None if their groups cost less."""
    if not groups:
        return (yield from within_nearest_rows(plan, nearest, extent))
    rows_max = sum(ROWS_PER_GROUP + len(at) * (ROWS_PER_DEVICE + ROWS_PER_CELL * len(times)) for at, times in groups)
    first, last = int(groups[0].times[0]), int(groups[-1].times[-1])
    if (yield from extent.rows(first, first + (last - first) // SAMPLED_FRACTION)) > rows_max:
        return None  # a long history need not be counted in full
    scan = yield from within_nearest_rows(plan, nearest, extent)
    return None if scan.low > scan.high or (yield from extent.rows(scan.low, scan.high)) > rows_max else scan


def has_few_matches(nearest: NearestRows, devices: DeviceList) -> bool:
    """Return whether a `ScannedRowCursor` can find the rows of the lookups, and would return few."""
    if not nearest.are_all or nearest.finds_values or not isinstance(nearest.fallback, AllRows):
        return False
    keys, device_keys = device_keys_of(nearest.labels, len(nearest.times), devices)
    return int(np.bincount(device_keys, minlength=len(keys))[keys].sum()) <= LOOKUPS_MAX


def within_nearest_rows(plan: ScanPlan, nearest: NearestRows, extent: RowTimeProbe) -> Steps[ScanPlan]:
    """Close the open end of a scan's time range at the farthest row that is the nearest of some device."""
    if nearest.finds_values or nearest.is_equal:
        return plan
    if nearest.newest:
        first = nearest.times[0]
        if plan.low < first:
            edges = yield from extent.edges(plan.low, min(first, plan.high), newest=True)
            return plan.within(int(edges.min(initial=first)), INT64_MAX)
    elif (last := nearest.times[-1]) < plan.high:
        edges = yield from extent.edges(max(last, plan.low), plan.high, newest=False)
        return plan.within(INT64_MIN, int(edges.max(initial=last)))
    return plan


def device_keys_of(
    labels: Sequence[tuple[str, Sequence[str | None]]], count: int, devices: DeviceList
) -> tuple[Int64Array, Int64Array]:
    """Number `count` listed values of some labels, and the devices, so that equal values get equal numbers."""
    values = (
        pa.concat_arrays([array_of(wanted, ClientType.STRING), devices.labels[label]]) for label, wanted in labels
    )
    keys = label_groups(values, count + len(devices))
    return keys[:count], keys[count:]


def lookup_groups(plan: ScanPlan, nearest: NearestRows, devices: DeviceList) -> list[LookupGroup] | None:
    """Divide the lookups into ascending time ranges, each with the devices that it needs. Return None if too many."""
    if not nearest.are_all:
        return None
    times = np.array(nearest.times, np.int64)
    keys, device_keys = device_keys_of(nearest.labels, len(times), devices)
    can_match = np.isin(keys, device_keys) & (times >= plan.low if nearest.newest else times <= plan.high)
    keys_by_time: dict[int, set[int]] = {}
    for time, key in zip(times[can_match].clip(plan.low, plan.high).tolist(), keys[can_match].tolist(), strict=True):
        keys_by_time.setdefault(time, set()).add(key)
    groups = []
    cells = 0
    for group_keys, group_times in _dense_runs(keys_by_time.items(), len(times) / GROUPS_MAX):
        positions = np.flatnonzero(np.isin(device_keys, list(group_keys)))
        groups.append(LookupGroup(positions, np.array(group_times, np.int64)))
        if (cells := cells + len(positions) * len(group_times)) > LOOKUPS_MAX:
            return None
    return groups


def _dense_runs(lookups: Iterable[tuple[int, set[int]]], count_min: float) -> Iterator[tuple[set[int], list[int]]]:
    """Yield the keys and times of runs in which most keys are looked up at most times, or with `count_min` lookups."""
    keys: set[int] = set()
    times: list[int] = []
    count = 0
    for time, added in lookups:
        cells = (len(keys) + len(added - keys)) * (len(times) + 1)
        if count >= count_min and cells > CELLS_PER_LOOKUP_MAX * (count + len(added)):
            yield keys, times
            keys = set()
            times = []
            count = 0
        keys |= added
        times.append(time)
        count += len(added)
    if times:
        yield keys, times


class NearestRowCursor:
    """A `BatchCursor` over the rows that groups of lookups find, with `DEVICE`, the time and the fields.

    Its columns have the names that they have in the plan. It returns no row twice.
    """

    def __init__(
        self,
        plan: ScanPlan,
        nearest: NearestRows,
        reader: TableReader,
        devices: DeviceList,
        groups: Sequence[LookupGroup],
    ) -> None:
        self._plan = plan
        self._nearest = nearest
        self._end = "last" if nearest.newest else "first"
        self._times = [name for name, column in plan.columns.items() if column.category is Category.TIME]
        self._fields = [name for name, column in plan.columns.items() if column.category is Category.FIELD]
        # For each device, the first time in the order of reading that no earlier group has covered.
        self._uncovered = np.full(len(devices), plan.low if nearest.newest else plan.high)
        self._cursors = self._open(reader, devices, groups if nearest.newest else groups[::-1])
        self._current: tuple[BatchCursor, Int64Array] | None = None
        types = {DEVICE: pa.int32(), **dict.fromkeys(self._times, pa.int64())}
        types |= {name: ARROW_TYPES[plan.columns[name].type] for name in self._fields}
        self.schema = pa.schema(types.items())

    def _open(
        self, reader: TableReader, devices: DeviceList, groups: Sequence[LookupGroup]
    ) -> Iterator[tuple[BatchCursor, Int64Array]]:
        """Yield each cursor over states, with the positions of its devices."""
        plan, newest = self._plan, self._nearest.newest
        fields = tuple(plan.columns[name].name for name in self._fields)
        needs = tuple((field, Needs.ENDS) for field in fields)
        for positions, times in groups:
            chosen = devices.take(positions)
            starts = ends = times
            if not self._nearest.is_equal:
                low, high = (plan.low, int(times[0])) if newest else (int(times[-1]), plan.high)
                yield reader.scan(LatestScan(chosen, fields, low, high, (self._end,))), positions
                starts, ends = (times[:-1] + 1, times[1:]) if newest else (times[:-1], times[1:] - 1)
            if len(starts):
                yield reader.scan(AggregateScan(chosen, needs, starts, ends, np.arange(len(chosen)))), positions
            self._uncovered[positions] = times[-1:] + 1 if newest else times[:1] - 1

    def next(self) -> Steps[pa.RecordBatch | None]:
        while (current := self._current or next(self._cursors, None)) is not None:
            cursor, positions = current
            states = yield from cursor.next()
            self._current = None if states is None else current
            if states is not None and len(rows := self._matches(states, positions)):
                return rows
        return None

    def _matches(self, states: pa.RecordBatch, positions: Int64Array) -> pa.RecordBatch:
        of_row, of_value = f"{self._end}_time", f"{self._end}_time_0"
        if not self._nearest.finds_values:
            return self._rows(states, of_row, positions)
        if self._plan.filters:  # they only require that the field is not null
            return self._rows(states.filter(states[of_value].is_valid()), of_value, positions)
        batches = [self._rows(states, of_row, positions)]
        returned = [to_int64(states[of_row])]
        for name in (f"{self._end}_time_{index}" for index in range(len(self._fields))):
            times = to_int64(pc.coalesce(states[name], states[of_row]))
            is_new = (times != returned).all(axis=0)
            batches.append(self._rows(states.take(integer_array(np.flatnonzero(is_new))), name, positions))
            returned.append(times)
        return pa.concat_batches(batches[::-1])

    def _rows(self, states: pa.RecordBatch, time_column: str, positions: Int64Array) -> pa.RecordBatch:
        """Return the rows at one of the states' times, without those that an earlier group has found."""
        time = states[time_column]
        devices = positions[to_int64(states[DEVICE])]
        columns = {DEVICE: integer_array(devices, ClientType.INT32), **dict.fromkeys(self._times, time)}
        for index, name in enumerate(self._fields):
            values = states[f"{self._end}_{index}"]
            is_in_row = pc.equal(states[f"{self._end}_time_{index}"], time)
            columns[name] = pc.if_else(is_in_row, values, pa.nulls(len(values), values.type))
        rows = pa.RecordBatch.from_arrays(list(columns.values()), schema=self.schema)
        compare = np.greater_equal if self._nearest.newest else np.less_equal
        is_new = compare(to_int64(time), self._uncovered[devices])
        return rows if is_new.all() else rows.take(integer_array(np.flatnonzero(is_new)))


class ScannedRowCursor:
    """A `BatchCursor` like `NearestRowCursor` that reads all rows, and drops those that no lookup can match.

    It keeps a device's nearest row to each of its lookups in every batch, so it may return more than the matches.
    """

    def __init__(self, plan: ScanPlan, nearest: NearestRows, reader: TableReader, devices: DeviceList) -> None:
        self._newest = nearest.newest
        self._times = np.array(nearest.times, np.int64)
        keys, device_keys = device_keys_of(nearest.labels, len(self._times), devices)
        # A key and the index of a time form one number, so that one search finds a row's place among its lookups.
        self._lookups = np.sort(keys * (len(keys) + 1) + np.arange(len(keys)))
        self._device_starts = device_keys * (len(keys) + 1)
        stored = {name: column.name for name, column in plan.columns.items() if column.name not in devices.labels}
        columns = tuple(dict.fromkeys([plan.table.time.name, *stored.values()]))
        self._cursor = reader.scan(RowScan(devices, columns, plan.low, plan.high, with_positions=True))
        self._indexes = list(map(columns.index, stored.values()))
        types = [self._cursor.schema.types[index] for index in self._indexes]
        self.schema = pa.schema([(DEVICE, pa.int32()), *zip(stored, types, strict=True)])

    def next(self) -> Steps[pa.RecordBatch | None]:
        if (batch := (yield from self._cursor.next())) is None:
            return None
        positions = to_int64(batch.columns[-1])
        ranks = self._times.searchsorted(to_int64(batch[0]), "left" if self._newest else "right")
        windows = self._lookups.searchsorted(self._device_starts[positions] + ranks)
        is_edge = np.ones(len(batch) + 1, np.bool_)
        is_edge[1:-1] = (windows[1:] != windows[:-1]) | (positions[1:] != positions[:-1])
        rows = np.flatnonzero(is_edge[1:] if self._newest else is_edge[:-1])
        kept = batch.select(self._indexes).take(integer_array(rows)).columns
        return pa.RecordBatch.from_arrays([integer_array(positions[rows], ClientType.INT32), *kept], schema=self.schema)
