"""Scans of an open window that take the partial aggregates of its *settled* times from memory.

The settled times and the rest are disjoint, so no row counts twice, however often it is written.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.time_ranges import Intervals, intersect
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.requests import Needs, Steps
from iotdb_cluster.table_sql.views.scopes import LabelChoice
from iotdb_cluster.table_sql.views.state_batches import indexes_or_null, merge_devices, merge_successive
from iotdb_cluster.tables.arrays import array_of, boolean_array, column_of, integer_array, to_int64
from iotdb_cluster.tables.scans.fragment_scans import FragmentCursor, renumber_devices
from iotdb_cluster.tables.scans.fragments import DEVICE, TIME
from iotdb_cluster.tables.scans.interface import AggregateScan, BatchCursor, DeviceList, FragmentScan, TableScan
from iotdb_cluster.tables.scans.state_scans import AggregateCursor
from iotdb_cluster.tables.scans.view_types import require_readable

MERGED_STATES_MAX = tunable(200_000, tiny_views=20)  # devices times fields that are merged at once
PERIODS_PER_LEVEL = tunable(4, tiny_views=2)  # so many periods of a fragment are read again as one
ROWS_PER_DEVICE_MAX = tunable(8, tests=(1,))  # of a fragment in one period; with more, its results are not kept
_FIRST_LEVEL = -1  # of a window's first period, which may be long and is never read again
_PURPOSE = "the states of an open window"

type _Batches = list[pa.RecordBatch]


class Period(NamedTuple):
    """The partial aggregates of the times [low, high]. Each `level` is several times as long as the one before."""

    low: int
    high: int
    rows: pa.Table
    level: int = _FIRST_LEVEL


@dataclass(frozen=True, slots=True)
class SettledStates:
    """What a `request` returns for consecutive `periods`, for each of the named devices that `is_known`."""

    request: object
    names: pa.Array
    tags: Mapping[int, pa.Array]  # by column id
    is_known: BoolArray
    periods: tuple[Period, ...]

    @property
    def size(self) -> int:
        arrays = self.names, *self.tags.values(), *(period.rows for period in self.periods)
        return sum(int(array.get_total_buffer_size()) for array in arrays)

    def is_touched(self, times: Intervals) -> bool:
        return bool(self.periods and intersect([times, ((self.periods[0].low, self.periods[-1].high),)]))

    def without(self, times: Intervals, devices: LabelChoice) -> SettledStates:
        """Return the states that remain valid after a change of some devices at settled times."""
        if not devices.is_all:
            return replace(self, is_known=self.is_known & ~devices.matches(self.tags, len(self.names)))
        earliest = min(low for low, high in times if high >= self.periods[0].low)
        return replace(self, periods=tuple(period for period in self.periods if period.high < earliest))


@dataclass(slots=True)
class Settlement:
    """Serves the scan of one query from the `earlier` states, and leaves those of the times `before` in `states`."""

    before: int
    earlier: SettledStates | None
    states: SettledStates | None = None
    is_unsuitable: bool = False  # the query has too many partial results to keep

    def cursor(self, scan: TableScan, plain: BatchCursor) -> BatchCursor:
        """Return a cursor with the same result as `plain`. The scan's devices must have all of their tags."""
        if not len(scan.devices):
            return plain
        if isinstance(scan, AggregateScan) and len(scan.starts) == 1:
            has_ends = any(Needs.ENDS in needs for _, needs in scan.fields)
            if not (has_ends and _merges_devices(scan)):
                return _ComputedCursor(plain, partial(self._aggregate, scan, plain.schema))
        if isinstance(scan, FragmentScan) and scan.fragment.is_grouped and not scan.fragment.neighbors:
            return _ComputedCursor(plain, partial(self._run_fragment, scan))
        return plain

    def _match(self, request: object, devices: DeviceList) -> tuple[SettledStates, Int64Array, tuple[Period, ...]]:
        """Return empty states for some devices, the position of each in the earlier ones or -1, and their periods."""
        names = array_of(list(map(str.encode, devices.selection.devices)), ClientType.STRING)
        tags = {tag.id: devices.labels[tag.name] for tag in devices.table.tags}
        states = SettledStates(request, names, tags, np.ones(len(names), np.bool_), ())
        positions = np.full(len(names), -1)
        if (earlier := self.earlier) is None or earlier.request != request:
            return states, positions, ()
        matches = column_of(pc.index_in(names, value_set=earlier.names))
        indexes = np.asarray(matches.values)[matches.mask()]
        positions[matches.mask()] = np.where(earlier.is_known[indexes], indexes, -1)
        return states, positions, earlier.periods if positions.max() >= 0 else ()

    # --- aggregation states: a single period, with a row for each device ----------------------------------------------

    def _aggregate(self, scan: AggregateScan, schema: pa.Schema) -> Steps[_Batches | None]:
        low, high = scan.starts.item(0), scan.ends.item(0)
        states, positions, periods = self._match((scan.fields, scan.row_times, low, high), scan.devices)
        unsettled = periods[0].high + 1 if periods else low
        boundary = min(max(unsettled, self.before), high)
        if boundary == low:
            return None

        held = Reservation(_PURPOSE)
        settled: _Batches = []
        totals: _Batches = []
        size = max(1, MERGED_STATES_MAX // (len(scan.fields) + 1))
        for first in range(0, len(positions), size):
            chunk = np.arange(first, min(first + size, len(positions)))
            *added, newest = yield from _read_states(scan, chunk, sorted({unsettled, boundary}), high)
            if periods:
                added.insert(0, (yield from _known_states(scan, chunk, periods[0], positions[chunk])))
            settled.append(merge_successive(*added) if len(added) > 1 else added[0])
            totals.append(merge_successive(settled[-1], newest))
            held.add(settled[-1].get_total_buffer_size() + totals[-1].get_total_buffer_size())

        self.states = replace(states, periods=(Period(low, boundary - 1, pa.Table.from_batches(settled)),))
        return list(_results(scan, totals, schema))

    # --- fragments: only SQL can merge their rows, so several periods are kept ----------------------------------------

    def _run_fragment(self, scan: FragmentScan) -> Steps[_Batches | None]:
        states, positions, earlier = self._match((scan.fragment, scan.low, scan.high), scan.devices)
        unsettled = earlier[-1].high + 1 if earlier else scan.low
        boundary = min(max(unsettled, self.before), scan.high)
        if boundary == scan.low:
            return None

        level = 0 if earlier else _FIRST_LEVEL
        others = PERIODS_PER_LEVEL - 1
        while unsettled < boundary and [period.level for period in earlier[-others:]] == [level] * others:
            unsettled = earlier[-others].low
            earlier = earlier[:-others]
            level += 1

        everyone, unknown = np.arange(len(positions)), np.flatnonzero(positions < 0)
        no_rows = pa.Table.from_batches([], scan.fragment.schema)
        reads = [(period, unknown) for period in earlier]
        reads += [(Period(unsettled, boundary - 1, no_rows, level), everyone)] if unsettled < boundary else []
        reads += [(Period(boundary, scan.high, no_rows), everyone)]
        held = Reservation(_PURPOSE)
        periods = []
        for period, devices in reads:
            if (batches := (yield from _read_fragment(scan, devices, period))) is None:
                self.is_unsuitable = True
                held.release()
                return None
            batches += (_known_rows(batch, positions) for batch in period.rows.to_batches() if len(batch))
            periods.append(period._replace(rows=pa.Table.from_batches(batches, no_rows.schema).combine_chunks()))
            held.add(periods[-1].rows.get_total_buffer_size())

        self.states = replace(states, periods=tuple(periods[:-1]))
        return [renumber_devices(batch, scan.groups) for period in periods for batch in period.rows.to_batches()]


class _ComputedCursor:
    """Returns the batches that `compute` returns, or those of the `plain` cursor if that is None."""

    def __init__(self, plain: BatchCursor, compute: Callable[[], Steps[_Batches | None]]) -> None:
        self.schema = plain.schema
        self._plain = plain
        self._compute: Callable[[], Steps[_Batches | None]] | None = compute
        self._batches: _Batches | None = None

    def next(self) -> Steps[pa.RecordBatch | None]:
        if self._compute is not None:
            batches = yield from self._compute()
            self._compute = None
            self._batches = None if batches is None else list(filter(len, batches))
        if self._batches is None:
            return (yield from self._plain.next())
        return self._batches.pop(0) if self._batches else None


def _merges_devices(scan: AggregateScan) -> bool:
    return bool((scan.groups != np.arange(len(scan.groups))).any())


def _rows_at(rows: pa.Table, positions: Int64Array) -> pa.RecordBatch:
    """Return the rows at some positions, and nulls for the negative ones."""
    present = positions[positions >= 0]
    if not len(present):
        return pa.RecordBatch.from_arrays(
            [pa.nulls(len(positions), kind) for kind in rows.schema.types], schema=rows.schema
        )
    first = int(present.min())
    nearby = rows.slice(first, int(present.max()) - first + 1)  # `take` would concatenate all chunks
    return nearby.take(indexes_or_null(positions - first)).combine_chunks().to_batches()[0]


def _read_states(scan: AggregateScan, chunk: Int64Array, starts: Sequence[int], high: int) -> Steps[_Batches]:
    """Return the state of each of some devices, in each of the consecutive time ranges that begin at `starts`."""
    lows = np.array(starts)
    request = replace(
        scan,
        devices=scan.devices.take(chunk),
        starts=lows,
        ends=np.append(lows[1:] - 1, high),
        groups=np.arange(len(chunk)),
    )
    require_readable(request)
    cursor = AggregateCursor(request, has_exact_sums=True)
    batches = []
    while (batch := (yield from cursor.next())) is not None:
        batches.append(batch)
    rows = pa.Table.from_batches(batches, cursor.schema).combine_chunks()
    positions = np.full((len(starts), len(chunk)), -1)
    if batches:
        positions[lows.searchsorted(to_int64(rows[TIME])), to_int64(rows[DEVICE])] = np.arange(len(rows))
    return [_rows_at(rows.drop_columns([DEVICE, TIME]), of_range) for of_range in positions]


def _known_states(
    scan: AggregateScan, chunk: Int64Array, period: Period, positions: Int64Array
) -> Steps[pa.RecordBatch]:
    """Return the states of some devices in a period, and read those that have no position in it."""
    known = _rows_at(period.rows, positions)
    if not len(unknown := np.flatnonzero(positions < 0)):
        return known
    read = yield from _read_states(scan, chunk[unknown], [period.low], period.high)
    sources = np.arange(len(chunk))
    sources[unknown] = len(chunk) + np.arange(len(unknown))
    return pa.concat_batches([known, *read]).take(integer_array(sources))


def _results(scan: AggregateScan, totals: _Batches, schema: pa.Schema) -> Iterator[pa.RecordBatch]:
    """Convert the states of all devices, in their order, to the result of a scan."""
    merges_devices = _merges_devices(scan)
    first = 0
    for batch in [pa.concat_batches(totals)] if merges_devices else totals:
        has_rows = column_of(batch["rows"]).mask()
        groups = scan.groups[first : first + len(batch)][has_rows]
        first += len(batch)
        states = batch if has_rows.all() else batch.filter(boolean_array(has_rows))
        if merges_devices and len(groups):
            groups, states = merge_devices(states, groups)
        keys = integer_array(groups, ClientType.INT32), integer_array(scan.starts.repeat(len(groups)))
        yield pa.RecordBatch.from_arrays([*keys, *(states[name] for name in schema.names[len(keys) :])], schema=schema)


def _read_fragment(scan: FragmentScan, devices: Int64Array, period: Period) -> Steps[_Batches | None]:
    """Return a fragment's rows for each of some devices in a period, or None if they are too many."""
    batches: _Batches = []
    if not len(devices):
        return batches
    groups = np.arange(len(devices))
    request = FragmentScan(scan.devices.take(devices), scan.fragment, groups, period.low, period.high)
    require_readable(request)
    cursor = FragmentCursor(request)
    while (batch := (yield from cursor.next())) is not None:
        batches.append(renumber_devices(batch, devices))
        if sum(map(len, batches)) > ROWS_PER_DEVICE_MAX * len(scan.devices):
            return None
    return batches


def _known_rows(rows: pa.RecordBatch, positions: Int64Array) -> pa.RecordBatch:
    """Return the rows of the devices at these earlier positions, numbered by their places in `positions`."""
    devices = to_int64(rows[DEVICE])
    numbers = np.full(max(devices.max(), positions.max()) + 1, -1)
    numbers[positions[positions >= 0]] = np.flatnonzero(positions >= 0)
    return renumber_devices(rows.filter(boolean_array(numbers[devices] >= 0)), numbers)
