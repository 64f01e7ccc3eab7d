"""The rows of LAST: a request for each chunk of series, and columns built without a loop over series."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any, Protocol

import numpy as np

from iotdb_cluster.common.columns import (
    BoolArray,
    Column,
    Int64Array,
    RowBatch,
    TextColumn,
    concat_rows,
    concat_values,
    decode_blobs,
)
from iotdb_cluster.common.limits import SCAN_BATCH_ROWS
from iotdb_cluster.common.time_ranges import Intervals
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.dialects import Dialect
from iotdb_cluster.query.aggregation.device_states import StatesByKind, merge_responses
from iotdb_cluster.query.budget import Reservation, batch_bytes, scale_to_budget
from iotdb_cluster.query.devices.series_reads import state_parts, without_rounding
from iotdb_cluster.query.devices.sets import MatchedMeasurementSet
from iotdb_cluster.query.intervals import describe_intervals
from iotdb_cluster.query.operators.basic import Operator
from iotdb_cluster.query.operators.flat import PLACEHOLDER, FlatPlan
from iotdb_cluster.query.operators.sources import SCANS_MAX
from iotdb_cluster.query.planner.matching import CHUNK_DEVICES_MAX, DeviceMatch, format_devices
from iotdb_cluster.query.planner.merged_states import states_of_windows
from iotdb_cluster.query.planner.series import aliased_path
from iotdb_cluster.query.programs import NotAProgram, Points
from iotdb_cluster.query.requests import AggregateOutput, DevicePart, Latest, Needs, SeriesInfo, Steps
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.schema import split_path
from iotdb_cluster.schema.java_columns import java_column
from iotdb_cluster.schema.javatext import java_text
from iotdb_cluster.sql.names import display_node
from iotdb_cluster.storage.statistics.states import run_starts

CHUNK_SERIES_MAX = 50_000  # series per request
LISTED_SERIES_MAX = 1_000  # series per request if they are listed one by one
CHUNK_SERIES_FIRST = tunable(100, tests=(2,))  # series in the first request under a small LIMIT
TEXT_SERIES_FIRST = tunable(1_000, tests=(2,))  # strings of the first request, whose length is not known yet
CHUNK_TEXT_BYTES = 4 << 20  # target size of the strings of later requests
GROWTH = 4
FORMATTED_TOGETHER_MIN = tunable(16, tests=(1,))  # fewer values are formatted faster one by one
HELD_SERIES_MAX = 500_000  # up to this many series, all select items are read in one pass


def can_read_items_together(matched: DeviceMatch) -> bool:
    """Return whether one pass can read all items of a LAST query: few series, no strings, and no use of aliases."""
    sets, names = matched.selection.sets, {split_path(path)[-1] for path in matched.paths}
    widths = np.array([len(measurement_set.measurements) for measurement_set in sets], np.int64)
    return widths[matched.selection.set_of].sum() <= scale_to_budget(HELD_SERIES_MAX) and not any(
        measurement.type is DataType.TEXT or measurement.alias in names
        for measurement_set in sets
        for measurement in measurement_set.measurements
    )


class LastSeries(Protocol):
    """The `count` series of a LAST query. Each has an output index, which orders the rows.

    Indexes may be shifted by multiples of `count`: those rows are held until all lower indexes have been returned.
    """

    count: int
    text_share: float  # the approximate fraction of series that hold strings

    def chunk(self, first: int, size: int) -> tuple[tuple[DevicePart, ...], int]:
        """Return the parts for about `size` series from `first` on, and the first series of the next chunk."""

    def labels(self, output_indexes: Int64Array) -> tuple[TextColumn, TextColumn]:
        """Return the series name and the type name for each of these ascending output indexes."""

    def blobs(self, output_indexes: Int64Array) -> BoolArray:
        """Return a mask of the ascending output indexes whose series has the type BLOB."""


class ListedSeries:
    """The `LastSeries` of a list of series with their names. A series may appear under several names."""

    def __init__(self, named: Sequence[tuple[SeriesInfo, str]]) -> None:
        self.series = [series for series, _ in named]
        self._names = TextColumn.of([name.encode() for _, name in named])
        self._type_names = TextColumn.of([series.declared_type.encode() for series in self.series])
        self._all_parts: tuple[DevicePart, ...] = ()  # the parts of all series, for statements that repeat
        self.count = len(named)
        self.text_share = sum(series.type is DataType.TEXT for series in self.series) / (self.count or 1)

    def chunk(self, first: int, size: int) -> tuple[tuple[DevicePart, ...], int]:
        if self._all_parts and not first and size >= self.count:
            return self._all_parts, self.count
        distinct: dict[str, SeriesInfo] = {}
        for series in self.series[first : first + min(size, LISTED_SERIES_MAX)]:
            if series.path in distinct:
                break
            distinct[series.path] = series
        parts = without_rounding(state_parts(list(distinct.values()), first_output_index=first))
        if len(distinct) == self.count:
            self._all_parts = parts
        return parts, first + len(distinct)

    def labels(self, output_indexes: Int64Array) -> tuple[TextColumn, TextColumn]:
        if len(output_indexes) == self.count:
            return self._names, self._type_names
        return self._names[output_indexes], self._type_names[output_indexes]

    def blobs(self, output_indexes: Int64Array) -> BoolArray:
        return np.array([self.series[index].declared_type == "BLOB" for index in output_indexes.tolist()], np.bool_)


class SelectionSeries:
    """The series of a LAST query, numbered device by device from measurement sets.

    If the dialect orders rows by select item, the output indexes of item i are shifted by i * `count`.
    """

    def __init__(self, matched: DeviceMatch, dialect: Dialect) -> None:
        self._selection, self._quoted = matched.selection, dialect.backquoted_names
        self._positions: list[list[int]] = []  # by set: its measurements in the order of the statement
        self._items: list[dict[int, int]] = []  # by set: the first item that matches each position
        suffixes, types, by_item = [], [], dialect.query.last_in_select_order
        for measurement_set in interruptible(self._selection.sets):
            names = _shown_names(measurement_set, matched.paths, by_item)
            self._items.append(
                {index: item * by_item for item, positions in reversed(measurement_set.matches) for index in positions}
            )
            self._positions.append(list(names))
            suffixes += [f".{display_node(name) if self._quoted else name}".encode() for name in names.values()]
            types += [measurement_set.measurements[position].declared_type.encode() for position in names]
        # These three have an entry for each measurement of each set.
        self._suffixes, self._type_names = TextColumn.of(suffixes), TextColumn.of(types)
        self._blobs = np.array([name == b"BLOB" for name in types], np.bool_)
        widths = np.array(list(map(len, self._positions)), np.int64)
        self._first_entries = np.cumsum(widths) - widths  # by set
        self._first_indexes = np.concatenate(([0], np.cumsum(widths[self._selection.set_of])))  # by device
        self.count = int(self._first_indexes[-1])
        self.text_share = sum(name in (b"TEXT", b"STRING", b"BLOB") for name in types) / (len(types) or 1)

    def chunk(self, first: int, size: int) -> tuple[tuple[DevicePart, ...], int]:
        low, high = (np.searchsorted(self._first_indexes, (first, first + size), "right") - 1).tolist()
        high = min(max(high, low + 1), low + CHUNK_DEVICES_MAX)
        parts = [self._part(set_index, positions) for set_index, positions in self._selection.by_set(low, high)]
        return without_rounding(parts), int(self._first_indexes[high])

    def labels(self, output_indexes: Int64Array) -> tuple[TextColumn, TextColumn]:
        devices, entries = self._locate(output_indexes)
        begin = run_starts(devices)
        paths = format_devices(self._selection.names(devices[begin]), self._quoted)
        index = np.repeat(np.arange(len(begin)), np.diff(begin, append=len(output_indexes)))
        return _concat_strings(paths, index, self._suffixes, entries), self._type_names[entries]

    def blobs(self, output_indexes: Int64Array) -> BoolArray:
        return self._blobs[self._locate(output_indexes)[1]]

    def _locate(self, output_indexes: Int64Array) -> tuple[Int64Array, Int64Array]:
        """Return the device of each output index, and its measurement's position in the name and type arrays."""
        output_indexes = output_indexes % self.count if output_indexes[-1] >= self.count else output_indexes
        devices = np.searchsorted(self._first_indexes, output_indexes, "right") - 1
        first_entries = self._first_entries[self._selection.set_of[devices]]
        return devices, first_entries + output_indexes - self._first_indexes[devices]

    def _part(self, set_index: int, devices: Int64Array) -> DevicePart:
        measurement_set = self._selection.sets[set_index]
        measurements = tuple(measurement_set.measurements[position] for position in self._positions[set_index])
        shifts = [self._items[set_index][position] * self.count for position in self._positions[set_index]]
        outputs = tuple(AggregateOutput(index, Needs.ENDS, shift + index) for index, shift in enumerate(shifts))
        groups = self._first_indexes[devices].tolist()
        database = measurement_set.database_id, measurement_set.visible_from
        return DevicePart(*database, self._selection.names(devices), measurements, outputs=outputs, groups=groups)


class LastRows(Operator):
    """Produces the rows of SELECT LAST: one for each series that has a point within the intervals."""

    def __init__(self, series: LastSeries, intervals: Intervals, expected_rows: int | None) -> None:
        """Prepare to read the latest points. `expected_rows`, if known, determines the size of the first request."""
        self.types = (DataType.TEXT,) * 3
        self._series, self._intervals = series, intervals
        self._size = CHUNK_SERIES_MAX if expected_rows is None else max(expected_rows, CHUNK_SERIES_FIRST)
        if series.text_share:
            self._size = min(self._size, int(TEXT_SERIES_FIRST / series.text_share))
        self._position = 0 if intervals else series.count
        self._pending: list[tuple[Int64Array, RowBatch]] = []  # pending output indexes with times and values, sorted
        self._reservation = Reservation("the last values")

    def details(self) -> list[str]:
        return [f"series: {self._series.count}", *describe_intervals(self._intervals)]

    def pull(self) -> Steps[RowBatch | None]:
        total = self._series.count
        while self._position < total and not (self._pending and self._pending[0][0][0] < total):
            self._reserve()
            size = min(self._size, scale_to_budget(CHUNK_SERIES_MAX))
            parts, self._position = self._series.chunk(self._position, size)
            self._size = GROWTH * size
            if response := (yield from self._read(parts)):
                self._enqueue(response, size)
        if not self._pending:
            self._reservation.release()
            return None
        (output_indexes, rows), count = self._pending.pop(0), scale_to_budget(SCAN_BATCH_ROWS)
        if len(output_indexes) > count:
            self._pending.insert(0, (output_indexes[count:], rows[count:]))
            output_indexes, rows = output_indexes[:count], rows[:count]
        names, types = self._series.labels(output_indexes)
        return RowBatch(rows.times, [Column(DataType.TEXT, names), rows.columns[0], Column(DataType.TEXT, types)])

    def flatten(self, flat: FlatPlan) -> None:
        listed = self._series
        if not isinstance(listed, ListedSeries) or not listed.count or len(self._intervals) != 1:
            raise NotAProgram
        flat.low, flat.high = self._intervals[0]
        indexes, series = np.arange(listed.count), listed.series
        names, types = (texts.tolist() for texts in listed.labels(indexes))
        if len(set(series)) < listed.count or listed.blobs(indexes).any():
            raise NotAProgram

        def last_rows(points: Points, device: str) -> RowBatch:
            times, cells, placeholder, shown = [], list[bytes](), PLACEHOLDER.encode(), device.encode()
            for index, (time, value) in sorted(points.items()):
                times.append(time)
                text = value if isinstance(value, bytes) else java_text(value, series[index].type).encode()
                cells += names[index].replace(placeholder, shown), text, types[index]
            columns = [Column(DataType.TEXT, TextColumn.of(cells[first::3])) for first in range(3)]
            return RowBatch(np.array(times, np.int64), columns)

        flat.series, flat.last_rows, flat.keeps_rows = series, last_rows, False

    def _read(self, parts: tuple[DevicePart, ...]) -> Steps[StatesByKind]:
        intervals = self._intervals
        if len(intervals) > SCANS_MAX:  # one request for the last values of all intervals is faster
            start, end = np.array([intervals[0][0]]), np.array([intervals[-1][1]])
            return (yield from states_of_windows(parts, start, end, intervals, True))
        response: StatesByKind = yield Latest(parts, *intervals[-1])
        for low, high in reversed(intervals[:-1]):
            if sum(map(len, response.values())) == sum(len(part.devices) * len(part.outputs) for part in parts):
                break
            response = merge_responses([response, (yield Latest(parts, low, high))])
        return response

    def _enqueue(self, response: StatesByKind, size: int) -> None:
        """Format the points of a chunk of `size` series, and queue them by output index."""
        pieces = []
        for (data_type, _), states in interruptible(response.items()):
            strings = _format_values(states.partials.last, data_type)
            if data_type is DataType.TEXT:
                self._reservation.resize(3 * strings.nbytes)
                self._size = max(1, min(16 * size, size * CHUNK_TEXT_BYTES // strings.nbytes))
                strings = _format_blobs(strings, self._series.blobs(states.keys))
            pieces.append((states.keys, RowBatch(states.partials.last_time, [Column(DataType.TEXT, strings)])))
        (output_indexes, rows), total = pieces[0], self._series.count
        if len(pieces) > 1:
            output_indexes = np.concatenate([keys for keys, _ in pieces])
            order = output_indexes.argsort(kind="stable")
            output_indexes, rows = output_indexes[order], concat_rows([batch for _, batch in pieces])[order]
        if output_indexes[-1] < total:
            self._pending.insert(0, (output_indexes, rows))
        else:
            bounds = np.searchsorted(output_indexes, np.arange(output_indexes[-1] // total + 2) * total).tolist()
            self._pending += [
                (output_indexes[low:high], rows[low:high]) for low, high in pairwise(bounds) if low < high
            ]
            self._pending.sort(key=lambda piece: piece[0][0])
        self._reserve()

    def _reserve(self) -> None:
        self._reservation.resize(sum(batch_bytes(rows) + indexes.nbytes for indexes, rows in self._pending))

    def close(self) -> Steps[None]:
        self._position, self._pending = self._series.count, []
        self._reservation.release()
        yield from ()


def _format_values(values: Any, data_type: DataType) -> TextColumn:
    if data_type is DataType.TEXT or len(values) >= FORMATTED_TOGETHER_MIN:
        return java_column(values, data_type)
    return TextColumn.of([java_text(value, data_type).encode() for value in values.tolist()])


def _shown_names(measurement_set: MatchedMeasurementSet, paths: list[str], aliases: bool) -> dict[int, str]:
    """Return the name of each measurement, by position, in the order in which the statement first matches them."""
    names = {}
    for group, positions in measurement_set.matches:
        written = paths[group] if aliases else ""
        for position in positions:
            names[position] = aliased_path(measurement_set.series("root", position), written).removeprefix("root.")
    return names


def _concat_strings(heads: TextColumn, head_index: Int64Array, tails: TextColumn, tail_index: Int64Array) -> TextColumn:
    """Return heads[head_index[i]] + tails[tail_index[i]] for each i."""
    pieces = concat_values([heads, tails])[np.column_stack((head_index, tail_index + len(heads))).ravel()]
    return TextColumn(pieces.offsets[::2].copy(), pieces.data) if isinstance(pieces, TextColumn) else heads


def _format_blobs(strings: TextColumn, blobs: BoolArray) -> TextColumn:
    """Replace the strings marked in `blobs` with 0x and their bytes in hexadecimal."""
    if not blobs.any():
        return strings
    cells = strings.tolist()
    for index, blob in zip(np.flatnonzero(blobs).tolist(), decode_blobs(strings[blobs]).tolist(), strict=True):
        cells[index] = b"0x" + blob.hex().encode()
    return TextColumn.of(cells)
