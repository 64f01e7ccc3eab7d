"""Scans the rows of many devices at once.

Devices are read in slices: each table contributes its rows of the slice's devices, and these are merged by one sort.
A device that has row groups, or more rows than a slice holds, is merged page by page instead.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Column, DataType, Int32Array, Int64Array, TextColumn, offsets_of
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.storage.chunk.grouping import SeriesKey
from iotdb_cluster.storage.device_table import RowIndex, group_starts, row_ranges, sort_rows
from iotdb_cluster.storage.snapshot import SnapshotReader
from iotdb_cluster.storage.table_sources import Located, Piece, Selection, file_uses, reporting, table_sources
from iotdb_cluster.storage.tables import Table, collapse, concat_optional, finished

SLICE_CELLS = 1 << 19  # times and values that a scan holds at a time; 8 bytes of strings count as a value
LONG_HISTORY_ROWS = 8_192  # unflushed rows from which a device's cached statistics beat a scan


@dataclass(slots=True)
class DeviceRows:
    """Rows sorted by device, then strictly by time. Arrays are native and must not be modified.

    Rows `starts[i]:starts[i + 1]` belong to the device at position `devices[i]` of the scan's list; none of these
    ranges is empty. Every row has a value in at least one column.
    """

    devices: Int32Array  # [k], ascending
    starts: Int64Array  # [k + 1]
    times: Int64Array
    columns: list[Column]

    def __len__(self) -> int:
        return len(self.times)


class Scan(NamedTuple):
    """What to read. Of the `presence_only` columns only `valid` is meaningful."""

    readers: Sequence[SnapshotReader]
    device_at: Callable[[int], str]  # by position
    located: Sequence[Located]
    has_row_groups: BoolArray
    wanted: Sequence[SeriesKey]
    low: int
    high: int
    presence_only: Collection[SeriesKey] = ()
    slice_cells: int = SLICE_CELLS


def scan_devices(
    readers: Sequence[SnapshotReader],
    devices: Sequence[str],
    wanted: Sequence[SeriesKey],
    low: int,
    high: int,
    *,
    presence_only: Collection[int] = (),
    slice_cells: int = SLICE_CELLS,
) -> Iterator[DeviceRows]:
    """Yield the live rows with low <= time <= high in non-empty slices, in the order of `devices`.

    `readers` are units with disjoint times, in ascending order. `devices` are distinct; sorted ones are read fastest.
    A device with more rows than a slice holds continues in the next slice. Of the columns numbered in `presence_only`,
    only `valid` is meaningful, which saves decoding their values.
    """
    uses = file_uses(readers, low, high)
    sources, selection = table_sources(readers, uses, devices, wanted, low, high), Selection(devices)
    decoded = {key for number, key in enumerate(wanted) if number not in presence_only}
    located, has_row_groups = selection.locate(sources), selection.with_row_groups(uses)
    undecoded = set(wanted) - decoded
    scan = Scan(readers, devices.__getitem__, located, has_row_groups, wanted, low, high, undecoded, slice_cells)
    for piece in pieces_of(scan):
        count = len(piece.times)
        columns = [_finished(kind, column, count) for (_, kind), column in zip(wanted, piece.columns, strict=True)]
        times = np.ascontiguousarray(piece.times)
        yield DeviceRows(piece.positions.astype(np.int32), offsets_of(piece.counts), times, columns)


def has_long_history(readers: Sequence[SnapshotReader], devices: Sequence[str]) -> BoolArray:
    """Return for each device whether it has so many rows that `statistics_of` aggregates it faster than a scan."""
    runs = [
        source
        for source in table_sources(readers, (), devices, None)
        if source.table.starts.item(-1) * 8 >= LONG_HISTORY_ROWS * len(source.table.devices)
    ]
    selection, rows = Selection(devices), np.zeros(len(devices), np.int64)
    for source, positions, indexes in selection.locate(runs):
        rows[positions] += np.diff(source.table.starts)[indexes]
    return selection.with_row_groups(file_uses(readers)) | (rows >= LONG_HISTORY_ROWS)


def pieces_of(scan: Scan) -> Iterator[Piece]:
    """Yield the merged live rows of a scan, slice by slice."""
    complete = _complete_columns(scan)
    read = [key for key in scan.wanted if key not in complete]
    for begin, end, is_streamed in _slices(scan, read):
        interruption_point()
        if is_streamed:
            yield from _streamed(scan, begin)
            continue
        pieces, distinct = [], True
        for source, positions, indexes in scan.located:
            first, last = positions.searchsorted((begin, end)).tolist()
            if first < last:
                selected = positions[first:last], indexes[first:last]
                piece = source.read(*selected, read, scan.low, scan.high, scan.presence_only, empty_rows=bool(complete))
                if piece is not None:
                    pieces.append(piece)
                    distinct = distinct and source.distinct
        if not pieces:
            continue
        merged = (_joined(pieces) if distinct else None) or _merged(pieces)
        if complete:
            columns, full = iter(merged.columns), Column(DataType.BOOLEAN, np.zeros(len(merged.times), np.bool_))
            merged.columns = [full if key in complete else next(columns) for key in scan.wanted]
        yield merged


def _complete_columns(scan: Scan) -> set[SeriesKey]:
    """Return the presence-only columns that have a value in every row, and so need not be read."""
    if not scan.presence_only or any(source.deletions for source, _, _ in scan.located):
        return set()
    tables = [source.table for source, _, _ in scan.located]
    return {
        key
        for key in scan.presence_only
        if all(key in table.keys and table.cell_count(key) == table.starts.item(-1) for table in tables)
    }


def _slices(scan: Scan, read: Sequence[SeriesKey]) -> Iterator[tuple[int, int, bool]]:
    """Yield ranges of device positions, and whether the range is a single device that must be streamed."""
    decoded = [key for key in read if key not in scan.presence_only]
    row_cells = 1 + len(decoded) + (len(scan.wanted) - len(decoded)) // 8
    cells = np.zeros(len(scan.has_row_groups), np.int64)
    for source, positions, indexes in scan.located:
        begins, ends = source.table.starts[indexes], source.table.starts[indexes + 1]
        cells[positions] += (ends - begins) * row_cells
        before, after = source.table.text_bytes(decoded, begins), source.table.text_bytes(decoded, ends)
        if before is not None and after is not None:
            cells[positions] += (after - before) // 8
    streamed = np.flatnonzero(scan.has_row_groups | (cells > scan.slice_cells)).tolist()
    totals, begin = offsets_of(cells), 0
    for stop in [*streamed, len(cells)]:
        while begin < stop:
            end = min(stop, int(totals.searchsorted(totals.item(begin) + scan.slice_cells, "right")) - 1)
            if totals.item(end) > totals.item(begin):
                yield begin, end, False
            begin = end
        if stop < len(cells):
            yield stop, stop + 1, True
        begin = stop + 1


def _streamed(scan: Scan, position: int) -> Iterator[Piece]:
    for reader in scan.readers:
        with reporting((reader,)):
            for table in reader.rows(scan.device_at(position), scan.wanted, scan.low, scan.high):
                cells = max(len(table) * (len(scan.wanted) + 1), table.nbytes // 8)
                step = max(1, len(table) * scan.slice_cells // cells)
                for begin in range(0, len(table), step):
                    part = table[begin : begin + step]
                    yield Piece(np.array([position]), np.array([len(part)]), part.times, part.columns, 0)


def _joined(pieces: Sequence[Piece]) -> Piece | None:
    """Put pieces into the order of their devices without sorting rows; None if two of them share a device."""
    if len(pieces) == 1:
        return pieces[0]
    pieces = sorted(pieces, key=lambda piece: piece.positions.item(0))
    positions = np.concatenate([piece.positions for piece in pieces])
    order = positions.argsort(kind="stable")
    positions = positions[order]
    if (positions[1:] == positions[:-1]).any():
        return None
    counts = np.concatenate([piece.counts for piece in pieces])
    rows = row_ranges(offsets_of(counts)[order], counts[order])
    times = np.concatenate([piece.times for piece in pieces])[rows]
    return Piece(positions, counts[order], times, _concatenated(pieces, rows), 0)


def _concatenated(pieces: Sequence[Piece], rows: RowIndex | None) -> list[Column | None]:
    """Return these rows (None: all) of the concatenated columns."""
    lengths = [len(piece.times) for piece in pieces]
    by_column = zip(*(piece.columns for piece in pieces), strict=True)
    columns = (concat_optional(list(zip(lengths, parts, strict=True))) for parts in by_column)
    return [column if column is None or rows is None else column[rows] for column in columns]


def _merged(pieces: Sequence[Piece]) -> Piece:
    """Merge rows by device and time; of several values for one cell, that of the highest rank wins."""

    def ranks() -> Int64Array:
        return np.concatenate([np.broadcast_to(piece.ranks, len(piece.times)) for piece in pieces])

    unsorted = np.concatenate([np.repeat(piece.positions, piece.counts) for piece in pieces])
    order, owners, times, changes = sort_rows(unsorted, np.concatenate([piece.times for piece in pieces]), ranks)
    owners = unsorted if owners is None else owners
    columns = _concatenated(pieces, order)
    rows = Table(times, columns)
    if changes is not None:
        rows, owners = collapse(times, columns, changes), owners[np.append(True, changes)]
    starts = group_starts(owners)
    return Piece(owners[starts[:-1]], np.diff(starts), rows.times, rows.columns, 0)


def _finished(kind: DataType, column: Column | None, count: int) -> Column:
    """Return a column of the wanted type, also for a stand-in without values."""
    if column is not None and column.type is not kind:
        values = TextColumn.full(count, b"") if kind is DataType.TEXT else np.broadcast_to(kind.dtype.type(0), count)
        valid = None if column.valid is None or column.valid.all() else column.valid
        return Column(kind, values, valid)
    return finished(kind, column, count)
