"""Reads a table for HOLD in bounded memory: by groups of devices, then by periods of whole windows, then by tiles.

A period ends at a window and a tile at a row, where spans are cut anyway. The division therefore changes no span.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from typing import Any

import numpy as np
import pyarrow as pa

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.query.budget import Reservation, scale_to_budget
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.storage.statistics.states import run_starts
from iotdb_cluster.table_sql.execute.hold.cuts import Grid, Tile, TileSpans
from iotdb_cluster.table_sql.execute.hold.readings import NO_ROW, NearestReadings, Readings, ReadingSearch
from iotdb_cluster.table_sql.execute.window_grid import RowTimeProbe
from iotdb_cluster.table_sql.plan.held_spans import (
    TIME_MAX,
    HeldSpans,
    Method,
    SpanPart,
    Track,
    window_around,
    window_edges,
)
from iotdb_cluster.table_sql.plan.scans import ScanPlan
from iotdb_cluster.tables.arrays import ARROW_TYPES, LABEL_TYPE, from_arrow, labels_at, to_arrow, to_int64
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.scans.interface import DeviceList, RowScan, TableReader

WINDOWS_MAX = 10_000_000  # for each device, as in gap filling
GROUP_DEVICES_MAX = tunable(16_384, tests=(1, 2))
PERIOD_CELLS_MAX = tunable(1 << 17, tests=(12, 200))  # devices times windows times tracks
TILE_VALUES_MAX = tunable(1 << 16, tests=(1, 5))  # rows times tracks
VALUE_BYTES = 96  # while a tile is cut, for each span and track

type _Batches = Generator[Any, Any]
"""Steps that yield result batches between their requests."""


class SpanCursor:
    """A `BatchCursor` over the spans of a scan. Its columns have their names in the plan."""

    def __init__(self, plan: ScanPlan, form: HeldSpans, reader: TableReader, devices: DeviceList) -> None:
        self._plan = plan
        self._form = form
        self._reader = reader
        self._devices = devices
        self._kinds = {name: column.type for name, column in plan.columns.items()}
        self._kinds = self._kinds or {form.name_of(SpanPart.START): ClientType.TIMESTAMP}  # for counting the rows
        for name in self._kinds.keys() & form.columns.keys():
            if (track := form.columns[name].track) is not None and track.method is Method.LINEAR:
                self._kinds[name] = ClientType.DOUBLE
        self.schema = pa.schema((name, _arrow_type(kind)) for name, kind in self._kinds.items())
        self._steps = self._batches()

    def next(self) -> Steps[pa.RecordBatch | None]:
        response = None
        while True:
            try:
                item = self._steps.send(response)
            except StopIteration:
                return None
            if isinstance(item, pa.RecordBatch):
                return item
            response = yield item

    def _batches(self) -> _Batches:
        plan, devices = self._plan, self._devices
        cells = max(1, scale_to_budget(PERIOD_CELLS_MAX) // max(1, len(self._form.tracks)))
        cells = max(1, cells // (1 + len(self._form.window_cuts)))
        size = max(1, min(GROUP_DEVICES_MAX, cells // (1 + len(plan.cuts))))
        for first in range(0, len(devices) if plan.low <= plan.high else 0, size):
            positions = np.arange(first, min(first + size, len(devices)))
            group = devices if len(positions) == len(devices) else devices.take(positions)
            yield from _DeviceGroup(plan, self._form, self._reader, group, self._kinds).batches(cells // len(group))


def _arrow_type(kind: ClientType) -> pa.DataType:
    """Return the type of a column. Strings are encoded, because a long one can last for many spans."""
    return ARROW_TYPES[kind] if kind.stored_type.width else pa.dictionary(LABEL_TYPE.index_type, ARROW_TYPES[kind])


class _DeviceGroup:
    """Follows some devices through the time range of a scan, and keeps the readings on both sides of its position."""

    def __init__(
        self, plan: ScanPlan, form: HeldSpans, reader: TableReader, devices: DeviceList, kinds: dict[str, ClientType]
    ) -> None:
        self._plan = plan
        self._form = form
        self._reader = reader
        self._devices = devices
        self._kinds = kinds
        self._fields = {track.field: plan.table.by_name[track.field].type for track in form.tracks}
        self._track_count = max(1, len(form.tracks))
        self._reach = form.max_age or 2 * TIME_MAX
        self._before = NearestReadings(np.zeros(0, np.int64), {})
        self._after: dict[Track, Readings] = {}  # the first readings after the current period
        self._reached = np.zeros(len(devices), np.int64)  # the end of each device's spans so far

    def batches(self, period_windows: int) -> _Batches:
        """Yield all spans. Raises CallerError if there are too many windows."""
        if (low := (yield from self._begin())) is None:
            return
        bins = self._form.bins
        if bins is not None and bins.count(low, self._plan.high) > WINDOWS_MAX:
            raise semantic_error(
                f"HOLD would return more than {WINDOWS_MAX:,} windows for a device, from its first row until now: "
                "compare window_start with constant times in WHERE, or use a larger SIZE"
            )
        self._reached[:] = low
        with Reservation("the values that last") as kept:
            for grid, end in self._periods(low, period_windows):
                kept.resize(sum(each.times.nbytes + each.values.nbytes for each in self._before.by_track.values()))
                yield from self._look_past(end)
                yield from self._period(grid, end)

    def _begin(self) -> Steps[int | None]:
        """Find the readings before the range. Return the time of the first span, or None if there is none."""
        form, devices, low = self._form, self._devices, self._plan.low
        search = ReadingSearch(self._reader, form.per_second, "last")
        oldest = max(-TIME_MAX, low - self._reach)
        self._before = yield from search.find(devices, form.tracks, oldest, low - 1)

        # Only the existence of older rows matters. A search for their fields might pass the whole history.
        row_times = self._before.row_times
        if oldest > -TIME_MAX and not form.skips_silence and len(silent := np.flatnonzero(row_times == NO_ROW)):
            row_times[silent] = (yield from search.find(devices.take(silent), (), -TIME_MAX, oldest - 1)).row_times
        if form.bins is None or row_times.max() > NO_ROW:
            return low
        firsts = yield from RowTimeProbe(self._reader, devices).edges(
            low, self._plan.high, newest=False, any_device=True
        )
        return max(low, window_around(form.bins, int(firsts[0]))[0]) if len(firsts) else None

    def _periods(self, low: int, windows: int) -> Iterator[tuple[Grid, int]]:
        """Yield the grid and the exclusive end of each period, which has about this many windows at most."""
        bins, high = self._form.bins, self._plan.high
        window_cuts = self._form.window_cuts
        while low <= high:
            if bins is None:
                edges: Int64Array = np.array([low, high + 1])
            else:
                stop = low + max(1, windows) * bins.longest
                partition_start = stop - stop % self._reader.partition_interval  # shards should be read only once
                last = min(high, (partition_start if low < partition_start and stop <= high else stop) - 1)
                interruption_point()
                edges = window_edges(bins, low, last)
            end = min(high + 1, int(edges[-1]))
            grid = Grid(np.maximum(edges[:-1], low), edges[:-1], edges[1:])
            inner = [cut.times(grid.window_starts, grid.window_ends) for cut in window_cuts]
            if constants := [time for time in self._plan.cuts if low < time < end]:
                inner.append(np.array(constants))
            if inner:
                cuts = np.unique(np.concatenate([grid.cuts, *inner]))
                cuts = cuts[(low <= cuts) & (cuts < end)]
                following = edges.searchsorted(cuts, "right")
                grid = Grid(cuts, edges[following - 1], edges[following])
            yield grid, end
            low = end

    def _first_readings(self, positions: Int64Array, low: int) -> Steps[dict[Track, Readings]]:
        """Return the readings from a time on to which values of these devices may be interpolated."""
        tracks = [track for track in self._form.tracks if track.method is not Method.PREVIOUS]
        if not tracks:
            return {}
        search = ReadingSearch(self._reader, self._form.per_second, "first")
        high = min(TIME_MAX, self._plan.high + self._reach)
        return (yield from search.find(self._devices.take(positions), tracks, low, high)).by_track

    def _look_past(self, end: int) -> Steps[None]:
        """Advance the following readings to the end of a period. A device that had none is not searched again."""
        if not self._after:
            self._after = yield from self._first_readings(np.arange(len(self._devices)), end)
            return
        are_passed = [each.values.mask() & (each.times < end) for each in self._after.values()]
        if len(passed := np.flatnonzero(np.any(are_passed, axis=0))):
            for track, readings in (yield from self._first_readings(passed, end)).items():
                self._after[track] = self._after[track].replaced(passed, readings)

    def _period(self, grid: Grid, end: int) -> _Batches:
        columns = self._plan.table.time.name, *self._fields
        cursor = self._reader.scan(RowScan(self._devices, columns, int(grid.cuts[0]), end - 1, with_positions=True))
        rows_max = max(1, scale_to_budget(TILE_VALUES_MAX) // self._track_count)

        # The last device of a batch may continue in the next, so its rows wait unless they fill a tile.
        rows = None
        while (batch := (yield from cursor.next())) is not None:
            interruption_point()
            rows = batch if rows is None else pa.concat_batches([rows, batch])
            if len(rows) <= rows_max and rows.nbytes <= rows_max * VALUE_BYTES:
                continue
            positions = to_int64(rows[len(columns)])
            firsts = run_starts(positions)
            begin = 0
            while not begin or len(rows) - begin > rows_max:
                stop = int(firsts[firsts.searchsorted(begin + rows_max, "right") - 1])
                if stop > begin:
                    yield from self._whole_devices(grid, end, rows[begin:stop], is_last=False)
                else:
                    stop = min(begin + rows_max, len(rows))
                    yield from self._part_of_device(grid, rows[begin:stop], positions[begin : begin + 1])
                begin = stop
            rows = rows[begin:]
        if rows is None:
            rows = pa.RecordBatch.from_arrays([pa.nulls(0, kind) for kind in cursor.schema.types], schema=cursor.schema)
        yield from self._whole_devices(grid, end, rows, is_last=True)

    def _whole_devices(self, grid: Grid, end: int, rows: pa.RecordBatch, *, is_last: bool) -> _Batches:
        """Yield the remaining spans in a period of the devices with these rows. If it `is_last`, of all others too."""
        of_rows = to_int64(rows[rows.num_columns - 1])
        positions = of_rows[run_starts(of_rows)] if len(rows) else of_rows
        counts = np.bincount(of_rows, minlength=len(self._devices))
        if is_last:
            positions = np.concatenate([positions, np.flatnonzero((self._reached < end) & (counts == 0))])
        after = {track: readings.take(positions) for track, readings in self._after.items()}
        yield from self._cut(grid, end, rows, positions, counts[positions], after)

    def _part_of_device(self, grid: Grid, rows: pa.RecordBatch, position: Int64Array) -> _Batches:
        """Yield the spans of one device up to the last of these rows."""
        end = rows[0][-1].as_py()
        after = yield from self._first_readings(position, end + 1)
        yield from self._cut(grid, end, rows, position, np.array([len(rows)]), after)

    def _cut(
        self,
        grid: Grid,
        end: int,
        rows: pa.RecordBatch,
        positions: Int64Array,
        row_counts: Int64Array,
        after: dict[Track, Readings],
    ) -> _Batches:
        row_times, by_track = self._before
        before = NearestReadings(
            row_times[positions], {track: each.take(positions) for track, each in by_track.items()}
        )
        fields = {name: from_arrow(rows[index], kind) for index, (name, kind) in enumerate(self._fields.items(), 1)}
        tile = Tile(grid, self._reached[positions], end, row_counts, to_int64(rows[0]), fields, before, after)
        size = VALUE_BYTES * self._track_count * (len(rows) + len(positions) * len(grid.cuts)) + 3 * rows.nbytes
        with Reservation("the spans of HOLD", size):
            spans = TileSpans(self._form, tile)
            arrays = [self._array(name, spans, positions) for name in self._kinds] if len(spans) else []

        self._reached[positions] = end
        row_times[positions] = spans.last.row_times
        for track, readings in spans.last.by_track.items():
            by_track[track] = by_track[track].replaced(positions, readings)
        del spans  # a slow client must not keep its arrays
        if arrays:
            yield pa.RecordBatch.from_arrays(arrays, names=list(self._kinds))

    def _array(self, name: str, spans: TileSpans, positions: Int64Array) -> pa.Array:
        kind = self._kinds[name]
        if (contents := self._form.columns.get(name)) is None:
            return labels_at(self._devices.labels[self._plan.columns[name].name], positions, spans.device_sizes())
        if kind.stored_type.width or contents.track is None:
            return to_arrow(spans.column(contents), kind)
        values, counts = spans.runs(contents.track)
        return labels_at(to_arrow(values, kind), np.arange(len(counts)), counts)
