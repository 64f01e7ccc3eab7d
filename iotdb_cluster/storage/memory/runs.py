"""Runs: immutable, sorted portions of a memtable."""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np

from iotdb_cluster.common.blocks import Shape, Tablet, shape_of
from iotdb_cluster.common.columns import Array, BoolArray, Column, Int64Array, offsets_of
from iotdb_cluster.common.sparse_columns import SPARSE_VALUE_CELLS, SparseColumn, join_columns, take_rows_of
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.memory import deferred_columns
from iotdb_cluster.storage.memory.deferred_columns import CellPart, DeferredColumns, UnsortedCells, are_wide_and_sparse
from iotdb_cluster.storage.rows import grouping
from iotdb_cluster.storage.rows.device_names import DeviceNames
from iotdb_cluster.storage.rows.device_set import (
    RowSelection,
    ValuedRows,
    as_index,
    group_starts,
    sort_rows,
)
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.time_index import TimeIndex

INDEXES_MAX = 32  # of a run
# Views on so many packed rows are copied one tablet after another, while its bytes are in the CPU's cache.
STRIDED_ROWS_MIN = tunable(512, tiny_pages=2)
STEP_ROWS = tunable(1_024, tiny_pages=4)  # a device with more rows in a run can be read in parts


class WrittenRows(NamedTuple):
    """Unsorted memtable rows with their device and sequence numbers. A single number applies to all rows."""

    tablet: Tablet
    devices: int | Int64Array
    sequences: int | Int64Array


class _RunInput(NamedTuple):
    """The rows from which a run is built. Row i has its cells at index `order[i]`, or at i if `order` is None."""

    owners: int | Int64Array
    times: Int64Array
    sequences: Int64Array
    parts: Sequence[CellPart]
    order: Int64Array | None = None


class SortedRun:
    """An immutable part of a memtable, sorted by device, time and sequence number.

    Implements `DeviceSetRows`. A device may have duplicate timestamps unless the run is `distinct`.

    Only times and sequence numbers are moved by sorting. Cells are gathered when they are read, because most readers
    need few of them. A run with sparse columns is the exception: they can only be searched in the order of its rows.
    If it has many, each is moved when it is first read.
    """

    __slots__ = (
        *("_columns", "_order", "all_sequences", "all_times", "devices", "distinct"),
        *("first_time", "last_time", "names", "newest", "starts", "_indexes", "device_rows_max"),
        *("device_bounds", "device_count", "row_count"),
    )

    def __init__(self, names: DeviceNames, rows: _RunInput) -> None:
        # Overwritten rows are kept, because a reader with an earlier snapshot still needs them.
        owners = None if isinstance(rows.owners, int) else rows.owners
        order, owners, times, changes = sort_rows(owners, rows.times, lambda: rows.sequences)
        self.names = names
        self.all_times = times
        self.all_sequences = rows.sequences if order is None else rows.sequences[order]
        self.distinct = changes is None
        self.newest = int(rows.sequences.max())

        # The cells of merged runs may still be in their written order, so both permutations must be combined.
        self._order = order if rows.order is None else rows.order if order is None else rows.order[order]
        self._columns: Mapping[SeriesKey, Column]
        if are_wide_and_sparse(rows.parts, len(times)):
            self._columns = DeferredColumns(UnsortedCells(rows.parts, self._order), len(times))
            self._order = None
        else:
            self._columns = _join_parts(rows.parts, len(times))
            # A sparse column is searched by row number, which requires its cells to be in the run's order.
            if any(isinstance(column, SparseColumn) for column in self._columns.values()):
                self._move_cells()
        self._indexes: dict[Hashable, Any] = {}

        # The rows are sorted by device first, so the first and last row bound the times only if there is one device.
        if owners is None:
            self.device_rows_max = len(times)
            self.devices, self.starts = np.array([rows.owners]), np.array([0, len(times)])
            self.first_time, self.last_time = int(times[0]), int(times[-1])
        else:
            self.starts = group_starts(owners)
            self.devices = owners[self.starts[:-1]]
            self.device_rows_max = int((self.starts[1:] - self.starts[:-1]).max())
            self.first_time, self.last_time = int(times.min()), int(times.max())
        self.device_count = len(self.devices)
        self.device_bounds = self.devices.item(0), self.devices.item(-1)
        self.row_count = len(times)

    @classmethod
    def of(cls, names: DeviceNames, written: Sequence[WrittenRows]) -> SortedRun:
        """Build a run by sorting written blocks. Their cells are copied, unless they are wide and sparse."""
        if len(written) <= deferred_columns.PARTS_MAX and any(map(is_wide_and_sparse, written)):
            rows = _concat(list(map(_tablet_input, written)))
            if are_wide_and_sparse(rows.parts, len(rows.times)):
                return cls(names, rows._replace(times=rows.times.astype(np.int64)))
        by_shape: dict[Shape, list[WrittenRows]] = {}
        for item in written:
            by_shape.setdefault(item.tablet.shape, []).append(item)
        is_copied_later = len(by_shape) > 1
        parts = [
            _tablet_input(items[0]) if is_copied_later and len(items) == 1 else _concat_tablets(shape, items)
            for shape, items in by_shape.items()
        ]
        return cls(names, _concat(parts))

    @classmethod
    def merge(cls, runs: Sequence[SortedRun], *, move_cells: bool = False) -> SortedRun:
        """Merge runs of one memtable. `move_cells` also sorts the cells if there are no strings, for faster reads."""
        inputs = [_RunInput(run.owners(), run.all_times, run.all_sequences, *run._cells()) for run in runs]
        merged = cls(runs[0].names, _concat(inputs))
        if move_cells and isinstance(merged._columns, DeferredColumns):
            if any(isinstance(run._columns, DeferredColumns) and run._columns.is_read_widely for run in runs):
                merged._columns.sort_all()
            merged.limit_parts()
        elif move_cells and all(kind is not DataType.TEXT for _, kind in merged.keys):
            merged._move_cells()
        return merged

    def limit_parts(self) -> None:
        """Sort all columns if they are deferred and in many parts. This has interruption points, so hold no lock."""
        if isinstance(self._columns, DeferredColumns) and len(self._cells().parts) > deferred_columns.PARTS_MAX:
            self._columns.sort_all()

    def _cells(self) -> UnsortedCells:
        columns = self._columns
        if isinstance(columns, DeferredColumns):
            return columns.unsorted or UnsortedCells([CellPart(0, columns.sort_all())], None)
        return UnsortedCells([CellPart(0, columns)], self._order)

    def _columns_of(self, keys: Sequence[SeriesKey]) -> list[Column | None]:
        if isinstance(self._columns, DeferredColumns):
            return self._columns.get_all(keys)
        return list(map(self._columns.get, keys))

    def _move_cells(self) -> None:
        if self._order is not None:
            moved = zip(self._columns, take_rows_of(list(self._columns.values()), self._order), strict=True)
            self._columns = {key: column for key, column in moved if column is not None}
            self._order = None

    def __len__(self) -> int:
        return len(self.all_times)

    def written(self) -> WrittenRows:
        """Return the rows as one tablet."""
        shape = shape_of(tuple(name for name, _ in self._columns), tuple(kind for _, kind in self._columns))
        columns = [column if self._order is None else column[self._order] for column in self._columns.values()]
        return WrittenRows(Tablet("", shape, self.all_times, columns), self.owners(), self.all_sequences)

    def owners(self) -> int | Int64Array:
        """Return the device of each row, or the only device."""
        return int(self.devices[0]) if len(self.devices) == 1 else np.repeat(self.devices, np.diff(self.starts))

    def rows_of(self, device: int) -> slice | None:
        """Return the rows of a device; None if it has none."""
        is_dense = device < len(self.devices) and self.devices.item(device) == device
        index = device if is_dense else 0 if len(self.devices) == 1 else int(self.devices.searchsorted(device))
        if index == len(self.devices) or self.devices.item(index) != device:
            return None
        return slice(self.starts.item(index), self.starts.item(index + 1))

    def within(self, rows: slice, low: int, high: int) -> slice:
        """Return those of a device's rows that have low <= time <= high."""
        begin, end = rows.start, rows.stop
        if low > self.first_time:
            begin += int(self.all_times[rows].searchsorted(low))
        if high < self.last_time:
            end = rows.start + int(self.all_times[rows].searchsorted(high, "right"))
        return slice(begin, end)

    def last_cell(self, key: SeriesKey, rows: slice, after: int, limit: int) -> tuple[int, Any] | None:
        """Return the last of some rows that has a value in a column and after < sequence <= limit, and that value."""
        column = self._columns[key]
        if isinstance(column, SparseColumn):
            end = int(column.rows.searchsorted(rows.stop))
            if not end or (row := column.rows.item(end - 1)) < rows.start:
                return None
            if after < self.all_sequences.item(row) <= limit:
                return row, column.cells[end - 1 : end].tolist()[0]
        elif after < self.all_sequences.item(row := rows.stop - 1) <= limit:
            cell = row if self._order is None else self._order.item(row)
            if column.valid is None or column.valid.item(cell):
                return row, column.values[cell : cell + 1].tolist()[0]
        present, values = column[rows if self._order is None else self._order[rows]].present()
        present = np.arange(rows.start, rows.stop) if present is None else present + rows.start
        sequences = self.all_sequences[present]
        (eligible,) = ((sequences > after) & (sequences <= limit)).nonzero()
        return (present.item(eligible[-1]), values[eligible[-1:]].tolist()[0]) if len(eligible) else None

    def rows_passing(self, key: SeriesKey, test: Callable[[Column], BoolArray]) -> BoolArray:
        """Return which rows pass a test of a column's cells, which are not gathered for it."""
        passes = test(self._columns[key])
        return passes if self._order is None else passes[self._order]

    # --- DeviceSetRows ------------------------------------------------------------------------------------------------

    @property
    def keys(self) -> Collection[SeriesKey]:
        return self._columns.keys()

    def devices_between(self, low: int, high: int) -> tuple[int, Int64Array]:
        begin, end = self.devices.searchsorted((low, high)).tolist()
        return begin, self.devices[begin:end]

    def numbers_at(self, indexes: Int64Array) -> Int64Array:
        return self.devices[indexes]

    def row_bounds(self, indexes: Int64Array) -> tuple[Int64Array, Int64Array]:
        return self.starts[indexes], self.starts[1:][indexes]

    def cell_count(self, key: SeriesKey) -> int:
        return self._columns[key].value_count

    def cell_counts(self, key: SeriesKey) -> Int64Array:
        column = self._columns[key]
        if isinstance(column, SparseColumn):
            return np.diff(column.rows.searchsorted(self.starts))
        valid = self.presence(key, slice(0, len(self)))
        return np.diff(self.starts) if valid is None else np.add.reduceat(valid, self.starts[:-1], dtype=np.int64)

    def text_bytes(self, wanted: Sequence[SeriesKey], rows: Int64Array) -> Int64Array | None:
        size = sum(self._columns[key].nbytes for key in wanted if key[1] is DataType.TEXT and key in self._columns)
        return rows * size // len(self) if size else None

    def held_cells(self, wanted: Sequence[SeriesKey], rows: Int64Array) -> Int64Array:
        columns = [column for column in self._columns_of(wanted) if column is not None]
        sparse = [column.rows for column in columns if isinstance(column, SparseColumn)]
        cells = rows * (len(columns) - len(sparse))
        if sparse:
            if (before := self.cached_index(index_key := ("values", *wanted))) is None:
                before = offsets_of(np.bincount(np.concatenate(sparse), minlength=len(self)))
                self.cache_index(index_key, before, before.nbytes)
            cells += SPARSE_VALUE_CELLS * before[rows]
        return cells

    def times(self, rows: RowSelection) -> Int64Array:
        return self.all_times[as_index(rows)]

    def column(self, key: SeriesKey, rows: RowSelection) -> Column | None:
        rows = as_index(rows)
        column = self._columns.get(key)
        return None if column is None else column[rows if self._order is None else self._order[rows]]

    def columns(self, keys: Sequence[SeriesKey], rows: RowSelection) -> list[Column | None]:
        rows = as_index(rows)
        return take_rows_of(self._columns_of(keys), rows if self._order is None else self._order[rows])

    def spans(self, indexes: Int64Array) -> tuple[Int64Array, Int64Array]:
        return self.all_times[self.starts[indexes]], self.all_times[self.starts[indexes + 1] - 1]

    def presence(self, key: SeriesKey, rows: RowSelection) -> BoolArray | None:
        rows = as_index(rows)
        column = self._columns[key]
        if isinstance(column, SparseColumn) and isinstance(rows, slice):
            return column[rows].valid
        valid = column.valid
        return None if valid is None else valid[rows if self._order is None else self._order[rows]]

    def valued_rows_near(self, key: SeriesKey, rows: Int64Array) -> ValuedRows:
        del rows
        return ValuedRows(self.valued_rows_in(key, slice(0, len(self))), 0, len(self))

    def valued_rows_in(self, key: SeriesKey, rows: slice) -> Array:
        column = self._columns[key]
        if isinstance(column, SparseColumn):
            return column.rows[slice(*column.rows.searchsorted((rows.start, rows.stop)).tolist())]
        valid = self.presence(key, rows)
        return np.arange(rows.start, rows.stop) if valid is None else valid.nonzero()[0] + rows.start

    def sequences(self, rows: RowSelection) -> Int64Array:
        return self.all_sequences[as_index(rows)]

    def cached_index(self, key: Hashable) -> Any:
        return self._indexes.get(key)

    def cache_index(self, key: Hashable, index: object, size: int) -> None:
        del size
        if len(self._indexes) >= INDEXES_MAX:
            self._indexes = {}
        self._indexes[key] = index

    def page_offsets(self) -> Int64Array:
        inner = np.arange(STEP_ROWS, len(self), STEP_ROWS)
        return np.concatenate(([0], inner[self.all_times[inner] != self.all_times[inner - 1]], [len(self)]))

    def rows_around(self, indexes: Int64Array, low: int, high: int) -> tuple[Int64Array, Int64Array]:
        begins, ends = self.starts[indexes], self.starts[1:][indexes]
        if self.device_rows_max > STEP_ROWS and (low > self.first_time or high < self.last_time):
            for long in np.flatnonzero(ends - begins > STEP_ROWS).tolist():
                rows = self.within(slice(begins.item(long), ends.item(long)), low, high)
                begins[long], ends[long] = rows.start, max(rows.start, rows.stop)
        return begins, ends

    def time_index(self, indexes: Int64Array) -> TimeIndex:
        del indexes
        index: TimeIndex | None = self.cached_index("times")
        if index is None:
            index = TimeIndex(self.starts, self.first_time, self.last_time, [self.all_times])
            self.cache_index("times", index, index.nbytes)
        return index


def _per_row(numbers: Sequence[int | Int64Array], lengths: Sequence[int]) -> Int64Array:
    if all(isinstance(number, int) for number in numbers):
        return np.repeat(np.array(numbers, np.int64), lengths)
    pairs = zip(numbers, lengths, strict=True)
    return np.concatenate([np.full(length, number) if isinstance(number, int) else number for number, length in pairs])


def _owners(owners: Sequence[int | Int64Array], lengths: Sequence[int]) -> int | Int64Array:
    first = owners[0]
    if all(isinstance(owner, int) and owner == first for owner in owners):
        return first
    return _per_row(owners, lengths)


def is_wide_and_sparse(written: WrittenRows) -> bool:
    """Return whether a tablet has many columns, of which any is sparse."""
    columns = written.tablet.columns
    return len(columns) > grouping.NARROW_SERIES_MAX and SparseColumn in map(type, columns)


def _tablet_input(written: WrittenRows) -> _RunInput:
    """Return views of a tablet's arrays, in the byte order in which they were written."""
    tablet, devices, sequences = written
    columns = {key: tablet.columns[index] for key, index in tablet.shape.column_indexes.items()}
    return _RunInput(devices, tablet.times, _per_row([sequences], [len(tablet.times)]), [CellPart(0, columns)])


def _concat_tablets(shape: Shape, written: Sequence[WrittenRows]) -> _RunInput:
    """Concatenate tablets in native byte order."""
    tablets = [item.tablet for item in written]
    lengths = [len(tablet.times) for tablet in tablets]
    *firsts, count = accumulate(lengths, initial=0)

    columns = {}
    strided: list[tuple[int, Array]] = []
    for key, index in shape.column_indexes.items():
        kind, pieces = key[1], [tablet.columns[index] for tablet in tablets]
        if kind is DataType.TEXT or SparseColumn in map(type, pieces):
            columns[key] = join_columns(count, list(zip(firsts, pieces, strict=True)))
            continue

        if count >= STRIDED_ROWS_MIN * len(tablets) and not tablets[-1].times.flags.contiguous:
            strided.append((index, values := np.empty(count, kind.dtype)))
        else:
            values = np.concatenate([np.asarray(piece.values) for piece in pieces], dtype=kind.dtype)

        # If any tablet has nulls, the others need a mask too, so that it stays aligned with the values.
        valid = None
        if any(piece.valid is not None for piece in pieces):
            valid = np.concatenate([piece.mask() for piece in pieces])
        columns[key] = Column(kind, values, valid)

    # The strided columns are still uninitialized. Their cells are interleaved in packed rows, so filling them tablet by
    # tablet reads those bytes while they are in the CPU's cache.
    for tablet, first, length in zip(tablets, firsts, lengths, strict=True):
        for index, values in strided:
            values[first : first + length] = tablet.columns[index].values

    return _RunInput(
        _owners([item.devices for item in written], lengths),
        np.concatenate([tablet.times for tablet in tablets], dtype=np.int64),
        _per_row([item.sequences for item in written], lengths),
        [CellPart(0, columns)],
    )


def _join_parts(parts: Sequence[CellPart], count: int) -> Mapping[SeriesKey, Column]:
    """Join parts into columns of `count` cells; a part gets nulls in the columns that it lacks."""
    if len(parts) == 1:
        return parts[0].columns
    placed: dict[SeriesKey, list[tuple[int, Column]]] = {}
    for first, columns in parts:
        for key, column in columns.items():
            placed.setdefault(key, []).append((first, column))
    return {key: join_columns(count, pieces) for key, pieces in placed.items()}


def _concat(parts: Sequence[_RunInput]) -> _RunInput:
    """Concatenate rows, without copying their cells."""
    if len(parts) == 1:
        return parts[0]
    lengths = [len(part.times) for part in parts]
    *firsts, count = accumulate(lengths, initial=0)
    cells = [
        CellPart(first + offset, columns)
        for first, part in zip(firsts, parts, strict=True)
        for offset, columns in part.parts
    ]
    order = None
    if any(part.order is not None for part in parts):
        order = np.arange(count)
        for first, length, part in zip(firsts, lengths, parts, strict=True):
            if part.order is not None:
                order[first : first + length] = part.order + first
    return _RunInput(
        _owners([part.owners for part in parts], lengths),
        np.concatenate([part.times for part in parts], dtype=np.int64),
        np.concatenate([part.sequences for part in parts]),
        cells,
        order,
    )
