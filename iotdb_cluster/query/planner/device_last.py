"""The rows of LAST: a request for each chunk of series, and columns built without a loop over series."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any, Protocol

import numpy as np

from iotdb_cluster.common.columns import (
    BoolArray,
    Column,
    DataType,
    Int64Array,
    RowBatch,
    TextColumn,
    bytes_of_text,
    concat_rows,
    concat_values,
)
from iotdb_cluster.common.limits import SCAN_BATCH_ROWS
from iotdb_cluster.dialects import Dialect
from iotdb_cluster.query.budget import Reservation, batch_bytes, scaled
from iotdb_cluster.query.device_sets import MeasurementSet
from iotdb_cluster.query.device_states import StatesByKind, merge_answers
from iotdb_cluster.query.intervals import describe_intervals
from iotdb_cluster.query.operators.basic import Operator
from iotdb_cluster.query.operators.sources import SCANS_MAX
from iotdb_cluster.query.planner.matching import CHUNK_DEVICES_MAX, Matched, shown_devices
from iotdb_cluster.query.planner.merged_states import states_of_windows
from iotdb_cluster.query.planner.series import by_alias
from iotdb_cluster.query.requests import DevicePart, Latest, Needs, Output, SeriesInfo, Steps
from iotdb_cluster.query.series_reads import state_parts, unrounded
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.schema import split_path
from iotdb_cluster.schema.java_columns import java_column
from iotdb_cluster.schema.javatext import java_text
from iotdb_cluster.sql.intervals import Intervals
from iotdb_cluster.sql.names import shown_node
from iotdb_cluster.storage.statistics.states import run_starts

CHUNK_SERIES_MAX = 50_000  # series per request
LISTED_SERIES_MAX = 1_000  # series per request if they are listed one by one
CHUNK_SERIES_FIRST = 100  # series in the first request under a small LIMIT
TEXT_SERIES_FIRST = 1_000  # strings of the first request, whose length is not known yet
CHUNK_TEXT_BYTES = 4 << 20  # target size of the strings of later requests
GROWTH = 4
FORMATTED_TOGETHER_MIN = 16  # fewer values are formatted faster one by one
HELD_SERIES_MAX = 500_000  # up to this many series, all select items are read in one pass


def can_hold_items(matched: Matched) -> bool:
    """Return whether one pass can read all items of a LAST query: few series, no strings, and no use of aliases."""
    sets, names = matched.fleet.sets, {split_path(path)[-1] for path in matched.paths}
    widths = np.array([len(members.measurements) for members in sets], np.int64)
    return widths[matched.fleet.set_of].sum() <= scaled(HELD_SERIES_MAX) and not any(
        one.type is DataType.TEXT or one.alias in names for members in sets for one in members.measurements
    )


class LastSeries(Protocol):
    """The `count` series of a LAST query. Each has an output index, which orders the rows.

    Indexes may be shifted by multiples of `count`: those rows are held until all lower indexes have been returned.
    """

    count: int
    text_share: float  # the approximate fraction of series that hold strings

    def chunk(self, first: int, size: int) -> tuple[tuple[DevicePart, ...], int]:
        """Return the parts for about `size` series from `first` on, and the first series of the next chunk."""

    def labels(self, slots: Int64Array) -> tuple[TextColumn, TextColumn]:
        """Return the series name and the type name for each of these ascending output indexes."""

    def blobs(self, slots: Int64Array) -> BoolArray:
        """Return a mask of the ascending output indexes whose series has the type BLOB."""


class ListedSeries:
    """The `LastSeries` of a list of series with their names. A series may appear under several names."""

    def __init__(self, named: Sequence[tuple[SeriesInfo, str]]) -> None:
        self._series = [series for series, _ in named]
        self._names = TextColumn.of([name.encode() for _, name in named])
        self._type_names = TextColumn.of([series.declared_type.encode() for series in self._series])
        self._whole: tuple[DevicePart, ...] = ()  # the parts of all series, for statements that repeat
        self.count = len(named)
        self.text_share = sum(series.type is DataType.TEXT for series in self._series) / (self.count or 1)

    def chunk(self, first: int, size: int) -> tuple[tuple[DevicePart, ...], int]:
        if self._whole and not first and size >= self.count:
            return self._whole, self.count
        distinct: dict[str, SeriesInfo] = {}
        for series in self._series[first : first + min(size, LISTED_SERIES_MAX)]:
            if series.path in distinct:
                break
            distinct[series.path] = series
        parts = unrounded(state_parts(list(distinct.values()), first_slot=first))
        if len(distinct) == self.count:
            self._whole = parts
        return parts, first + len(distinct)

    def labels(self, slots: Int64Array) -> tuple[TextColumn, TextColumn]:
        if len(slots) == self.count:
            return self._names, self._type_names
        return self._names[slots], self._type_names[slots]

    def blobs(self, slots: Int64Array) -> BoolArray:
        return np.array([self._series[slot].declared_type == "BLOB" for slot in slots.tolist()], np.bool_)


class FleetSeries:
    """The series of a LAST query, numbered device by device from measurement sets.

    If the dialect orders rows by select item, the output indexes of item i are shifted by i * `count`.
    """

    def __init__(self, matched: Matched, dialect: Dialect) -> None:
        self._fleet, self._quoted = matched.fleet, dialect.backquoted_names
        self._positions: list[list[int]] = []  # by set: its measurements in the order of the statement
        self._items: list[dict[int, int]] = []  # by set: the first item that matches each position
        suffixes, types, by_item = [], [], dialect.query.last_in_select_order
        for members in interruptible(self._fleet.sets):
            names = _shown_names(members, matched.paths, by_item)
            self._items.append({at: item * by_item for item, some in reversed(members.matches) for at in some})
            self._positions.append(list(names))
            suffixes += [f".{shown_node(name) if self._quoted else name}".encode() for name in names.values()]
            types += [members.measurements[position].declared_type.encode() for position in names]
        # These three have an entry for each measurement of each set.
        self._suffixes, self._type_names = TextColumn.of(suffixes), TextColumn.of(types)
        self._blobs = np.array([name == b"BLOB" for name in types], np.bool_)
        widths = np.array(list(map(len, self._positions)), np.int64)
        self._first_entries = np.cumsum(widths) - widths  # by set
        self._first_slots = np.concatenate(([0], np.cumsum(widths[self._fleet.set_of])))  # by device
        self.count = int(self._first_slots[-1])
        self.text_share = sum(name in (b"TEXT", b"STRING", b"BLOB") for name in types) / (len(types) or 1)

    def chunk(self, first: int, size: int) -> tuple[tuple[DevicePart, ...], int]:
        low, high = (np.searchsorted(self._first_slots, (first, first + size), "right") - 1).tolist()
        high = min(max(high, low + 1), low + CHUNK_DEVICES_MAX)
        parts = [self._part(number, positions) for number, positions in self._fleet.by_set(low, high)]
        return unrounded(parts), int(self._first_slots[high])

    def labels(self, slots: Int64Array) -> tuple[TextColumn, TextColumn]:
        devices, entries = self._located(slots)
        begin = run_starts(devices)
        paths = shown_devices(self._fleet.names(devices[begin]), self._quoted)
        index = np.repeat(np.arange(len(begin)), np.diff(begin, append=len(slots)))
        return _concatenated(paths, index, self._suffixes, entries), self._type_names[entries]

    def blobs(self, slots: Int64Array) -> BoolArray:
        return self._blobs[self._located(slots)[1]]

    def _located(self, slots: Int64Array) -> tuple[Int64Array, Int64Array]:
        """Return the device of each output index, and its measurement's position in the name and type arrays."""
        slots = slots % self.count if slots[-1] >= self.count else slots
        devices = np.searchsorted(self._first_slots, slots, "right") - 1
        return devices, self._first_entries[self._fleet.set_of[devices]] + slots - self._first_slots[devices]

    def _part(self, number: int, devices: Int64Array) -> DevicePart:
        members = self._fleet.sets[number]
        measurements = tuple(members.measurements[position] for position in self._positions[number])
        shifts = [self._items[number][position] * self.count for position in self._positions[number]]
        return DevicePart(
            members.database_id,
            members.visible_from,
            self._fleet.names(devices),
            measurements,
            outputs=tuple(Output(index, Needs.ENDS, shift + index) for index, shift in enumerate(shifts)),
            groups=self._first_slots[devices].tolist(),
        )


class LastRows(Operator):
    """Produces the rows of SELECT LAST: one for each series that has a point within the intervals."""

    def __init__(self, series: LastSeries, intervals: Intervals, wanted: int | None) -> None:
        """Size the first request. `expected_rows` is how many rows will probably be read, if that is known."""
        self.types = (DataType.TEXT,) * 3
        self._series, self._intervals = series, intervals
        self._size = CHUNK_SERIES_MAX if wanted is None else max(wanted, CHUNK_SERIES_FIRST)
        if series.text_share:
            self._size = min(self._size, int(TEXT_SERIES_FIRST / series.text_share))
        self._position = 0 if intervals else series.count
        self._held: list[tuple[Int64Array, RowBatch]] = []  # pending output indexes with times and values, sorted
        self._reservation = Reservation("the last values")

    def details(self) -> list[str]:
        return [f"series: {self._series.count}", *describe_intervals(self._intervals)]

    def pull(self) -> Steps[RowBatch | None]:
        total = self._series.count
        while self._position < total and not (self._held and self._held[0][0][0] < total):
            self._reserve()
            size = min(self._size, scaled(CHUNK_SERIES_MAX))
            parts, self._position = self._series.chunk(self._position, size)
            self._size = GROWTH * size
            if response := (yield from self._read(parts)):
                self._hold(response, size)
        if not self._held:
            self._reservation.release()
            return None
        (slots, rows), count = self._held.pop(0), scaled(SCAN_BATCH_ROWS)
        if len(slots) > count:
            self._held.insert(0, (slots[count:], rows[count:]))
            slots, rows = slots[:count], rows[:count]
        names, types = self._series.labels(slots)
        return RowBatch(rows.times, [Column(DataType.TEXT, names), rows.columns[0], Column(DataType.TEXT, types)])

    def _read(self, parts: tuple[DevicePart, ...]) -> Steps[StatesByKind]:
        intervals = self._intervals
        if len(intervals) > SCANS_MAX:  # one request for the last values of all intervals is faster
            start, end = np.array([intervals[0][0]]), np.array([intervals[-1][1]])
            return (yield from states_of_windows(parts, start, end, intervals, True))
        response: StatesByKind = yield Latest(parts, *intervals[-1])
        for low, high in reversed(intervals[:-1]):
            if sum(map(len, response.values())) == sum(len(part.devices) * len(part.outputs) for part in parts):
                break
            response = merge_answers([response, (yield Latest(parts, low, high))])
        return response

    def _hold(self, response: StatesByKind, size: int) -> None:
        """Format the points of a chunk of `size` series, and queue them by output index."""
        pieces = []
        for (data_type, _), states in interruptible(response.items()):
            strings = _formatted(states.partials.last, data_type)
            if data_type is DataType.TEXT:
                self._reservation.resize(3 * strings.nbytes)
                self._size = max(1, min(16 * size, size * CHUNK_TEXT_BYTES // strings.nbytes))
                strings = _with_hex(strings, self._series.blobs(states.keys))
            pieces.append((states.keys, RowBatch(states.partials.last_time, [Column(DataType.TEXT, strings)])))
        (slots, rows), total = pieces[0], self._series.count
        if len(pieces) > 1:
            slots = np.concatenate([keys for keys, _ in pieces])
            order = slots.argsort(kind="stable")
            slots, rows = slots[order], concat_rows([batch for _, batch in pieces])[order]
        if slots[-1] < total:
            self._held.insert(0, (slots, rows))
        else:
            bounds = np.searchsorted(slots, np.arange(slots[-1] // total + 2) * total).tolist()
            self._held += [(slots[low:high], rows[low:high]) for low, high in pairwise(bounds) if low < high]
            self._held.sort(key=lambda piece: piece[0][0])
        self._reserve()

    def _reserve(self) -> None:
        self._reservation.resize(sum(batch_bytes(rows) + slots.nbytes for slots, rows in self._held))

    def close(self) -> Steps[None]:
        self._position, self._held = self._series.count, []
        self._reservation.release()
        yield from ()


def _formatted(values: Any, data_type: DataType) -> TextColumn:
    if data_type is DataType.TEXT or len(values) >= FORMATTED_TOGETHER_MIN:
        return java_column(values, data_type)
    return TextColumn.of([java_text(value, data_type).encode() for value in values.tolist()])


def _shown_names(members: MeasurementSet, paths: list[str], aliases: bool) -> dict[int, str]:
    """Return the name of each measurement, by position, in the order in which the statement first matches them."""
    return {
        position: by_alias(members.series("root", position), paths[group] if aliases else "").removeprefix("root.")
        for group, positions in members.matches
        for position in positions
    }


def _concatenated(heads: TextColumn, head_index: Int64Array, tails: TextColumn, tail_index: Int64Array) -> TextColumn:
    """Return heads[head_index[i]] + tails[tail_index[i]] for each i."""
    pieces = concat_values([heads, tails])[np.column_stack((head_index, tail_index + len(heads))).ravel()]
    return TextColumn(pieces.offsets[::2].copy(), pieces.data) if isinstance(pieces, TextColumn) else heads


def _with_hex(texts: TextColumn, blobs: BoolArray) -> TextColumn:
    """Replace the strings marked in `blobs` with 0x and their bytes in hexadecimal."""
    if not blobs.any():
        return texts
    cells = texts.tolist()
    for index, blob in zip(np.flatnonzero(blobs).tolist(), bytes_of_text(texts[blobs]).tolist(), strict=True):
        cells[index] = b"0x" + blob.hex().encode()
    return TextColumn.of(cells)
