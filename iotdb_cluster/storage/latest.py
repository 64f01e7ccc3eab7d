"""The latest points of many devices, as arrays.

Each table group caches the last time and value of each of its devices, column by column. Files never change, so
writes and deletions invalidate nothing: a query combines these arrays with the last rows of the memtables' runs, and
reads further back only for the devices whose last cell is deleted.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import (
    BoolArray,
    Column,
    DataType,
    Int64Array,
    Values,
    concat_values,
    offsets_of,
    spread,
)
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, MIB
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.chunk.grouping import SeriesKey
from iotdb_cluster.storage.chunk.table_reader import TableGroup
from iotdb_cluster.storage.device_scan import SLICE_CELLS
from iotdb_cluster.storage.device_table import DeviceTable, group_starts, row_ranges
from iotdb_cluster.storage.reader import UnitReader
from iotdb_cluster.storage.table_sources import (
    Located,
    Piece,
    Selection,
    TableSource,
    file_uses,
    reporting,
    table_sources,
)

CACHED_TEXT_BYTES_MAX = 4 * MIB  # the last strings of a table group are cached if they are expected to be smaller
CACHED_SHARE_MIN = 1 / 64  # a query for fewer of a table group's devices does not fill the cache
ENTRY_BYTES = 400  # of the cache, besides its arrays


class LatestPoints(NamedTuple):
    """One entry for each device; where `column` is null the device has no point, and its time is meaningless."""

    times: Int64Array
    column: Column


class _Best:
    """The latest point of one column that is known so far, for each device of a selection."""

    def __init__(self, kind: DataType, count: int, low: int) -> None:
        self.times = np.full(count, low)
        self._ranks = np.full(count, INT64_MIN)
        self._cells = np.full(count, -1)  # indexes into the concatenation of `_values`; -1: none
        self._kind = kind
        self._values: list[Values] = []
        self._cell_count = 0

    def missing(self) -> BoolArray:
        return self._cells < 0

    def offer(self, positions: Int64Array, times: Int64Array, ranks: int | Int64Array, column: Column) -> None:
        """Take the cells that are not null and later than what is known."""
        known = self.times[positions]
        better = (times > known) | ((times == known) & (ranks > self._ranks[positions]))
        (rows,) = (better if column.valid is None else better & column.valid).nonzero()
        values = column.values
        if len(rows) < len(positions):
            positions, times, values = positions[rows], times[rows], values[rows]
            ranks = ranks if isinstance(ranks, int) else ranks[rows]
        self.times[positions], self._ranks[positions] = times, ranks
        self._cells[positions] = np.arange(self._cell_count, self._cell_count + len(rows))
        self._values.append(values)
        self._cell_count += len(rows)

    def result(self) -> LatestPoints:
        if not self._cell_count:
            return LatestPoints(self.times, Column.nulls(self._kind, len(self.times)))
        values = self._values[0] if len(self._values) == 1 else concat_values(self._values)
        if len(values) == len(self._cells) and (self._cells[1:] > self._cells[:-1]).all() and self._cells[0] == 0:
            return LatestPoints(self.times, Column(self._kind, values))
        present = np.flatnonzero(self._cells >= 0)
        valid = None if len(present) == len(self._cells) else self._cells >= 0
        values = spread(values[self._cells[present]], present, len(self._cells))
        return LatestPoints(self.times, Column(self._kind, values, valid))


def latest_points(
    readers: Sequence[UnitReader], devices: Sequence[str], wanted: Sequence[SeriesKey], low: int
) -> list[LatestPoints]:
    """Return for each of `wanted` the latest live point with time >= low of each device.

    `readers` are units with disjoint times, in ascending order. `devices` are distinct.
    """
    best = {key: _Best(key[1], len(devices), low) for key in wanted}
    for reader in interruptible(reversed(readers)):
        unknown = {key: mask for key, known in best.items() if (mask := known.missing()).any()}
        if not unknown:
            break
        open_keys, missing = list(unknown), np.flatnonzero(np.any(list(unknown.values()), axis=0))
        names = devices if len(missing) == len(devices) else list(map(devices.__getitem__, missing.tolist()))
        uses = file_uses([reader], low)
        sources, selection = table_sources([reader], uses, names, open_keys, low), Selection(names)
        sources.sort(key=lambda source: source.table.last_time, reverse=True)
        located = [item._replace(positions=missing[item.positions]) for item in selection.locate(sources)]
        with_row_groups = missing[selection.with_row_groups(uses)]
        files_end = max((file.info.last_time for file in reader.snapshot.files), default=INT64_MIN)
        for key in open_keys:
            for item in interruptible(located):
                if key in item.source.table.keys:
                    _offer_table(best[key], item, key, low)
            if len(with_row_groups) and len(
                positions := with_row_groups[best[key].times[with_row_groups] <= files_end]
            ):
                _offer_row_groups(best[key], reader, devices, positions, key, low)
    return [best[key].result() for key in wanted]


def _offer_row_groups(
    best: _Best, reader: UnitReader, devices: Sequence[str], positions: Int64Array, key: SeriesKey, low: int
) -> None:
    """Ask the unit for each device with a long history; its response covers all of the unit's tables too."""
    points = [
        reader.last(devices[position], *key, low) or (low, None) for position in interruptible(positions.tolist())
    ]
    times = np.array([time for time, _ in points], np.int64)
    best.offer(positions, times, INT64_MAX, Column.of(key[1], [value for _, value in points]))


def _offer_table(best: _Best, located: Located, key: SeriesKey, low: int) -> None:
    source, positions, indexes = located
    table = source.table
    needed = best.times[positions] <= table.last_time
    if not needed.any():
        return
    if not needed.all():
        positions, indexes = positions[needed], indexes[needed]
    with reporting(source.readers):
        rows, times, column = _last_cells(table, key, indexes)
    sequences = None if rows is None else table.sequences(rows)
    ranks = source.ranks_of(times) if sequences is None else sequences
    visible = source.visible(times, sequences, INT64_MIN, INT64_MAX)
    if visible is None and not source.deletions:
        best.offer(positions, times, ranks, column)
        return
    piece = Piece(positions, np.ones(len(positions), np.int64), times, [column], ranks)
    source.delete(piece, indexes, [key])
    valid = (piece.columns[0] or column).mask() & (True if visible is None else visible)
    best.offer(positions, times, ranks, Column(column.type, column.values, valid))
    hidden = column.mask() & ~valid & (times >= best.times[positions])
    if source.spans is not None:
        hidden &= times >= source.spans.lows[0]
    if hidden.any():
        _offer_earlier_rows(best, source, positions[hidden], indexes[hidden], key, low)


def _offer_earlier_rows(
    best: _Best, source: TableSource, positions: Int64Array, indexes: Int64Array, key: SeriesKey, low: int
) -> None:
    """Read all rows of the devices whose last cell in a table is deleted or outside the snapshot."""
    for part in _steps(source.table, key, indexes):
        piece = source.read(positions[part], indexes[part], [key], low, INT64_MAX)
        column = None if piece is None else piece.columns[0]
        if piece is not None and column is not None:
            rows = _last_valid(column.mask(), piece.counts)
            cells = Column(column.type, column.values[rows], rows >= 0)
            ranks = piece.ranks if isinstance(piece.ranks, int) else piece.ranks[rows]
            best.offer(piece.positions, piece.times[rows], ranks, cells)


def _last_cells(
    table: DeviceTable, key: SeriesKey, indexes: Int64Array
) -> tuple[Int64Array | None, Int64Array, Column]:
    """Return the row (None if cached), time and cell of the last value of some devices, ignoring deletions."""
    if not isinstance(table, TableGroup):
        return _read_last_cells(table, key, indexes)
    name = table.pages.path, "latest", table.number, key
    (cached,) = table.pages.cache.known([name])
    if cached is None and not _is_worth_caching(table, key, len(indexes)):
        return _read_last_cells(table, key, indexes)

    def load() -> tuple[LatestPoints, int]:
        _, times, column = _read_last_cells(table, key, np.arange(len(table.devices)))
        if column.valid is None and table.cell_count(key) == table.starts.item(-1):
            shared = times  # all columns without nulls end at the same times
            times = table.pages.cache.get(
                (table.pages.path, "last times", table.number), lambda: (shared, shared.nbytes)
            )
            return LatestPoints(times, column), column.values.nbytes + ENTRY_BYTES
        return LatestPoints(times, column), times.nbytes + column.values.nbytes + ENTRY_BYTES

    times, column = cached or table.pages.cache.get(name, load)
    return None, times[indexes], column[indexes]


def _is_worth_caching(table: TableGroup, key: SeriesKey, wanted_devices: int) -> bool:
    text_bytes = table.text_bytes([key], table.starts[-1:])
    expected = 0 if text_bytes is None else text_bytes.item(0) * len(table.devices) // max(1, table.cell_count(key))
    return wanted_devices >= CACHED_SHARE_MIN * len(table.devices) and expected <= CACHED_TEXT_BYTES_MAX


def _read_last_cells(table: DeviceTable, key: SeriesKey, indexes: Int64Array) -> tuple[Int64Array, Int64Array, Column]:
    rows = table.starts[indexes + 1] - 1
    valid = table.presence(key, rows)
    unresolved = np.flatnonzero(~valid) if valid is not None else rows[:0]
    for part in _steps(table, None, indexes[unresolved]):
        begins = table.starts[indexes[unresolved[part]]]
        counts = rows[unresolved[part]] + 1 - begins
        present = table.presence(key, row_ranges(begins, counts))
        if present is not None:
            last = _last_valid(present, counts)
            rows[unresolved[part]] = begins + np.maximum(last - offsets_of(counts)[:-1], 0)
    return rows, table.times(rows), table.column(key, rows) or Column.nulls(key[1], len(rows))


def _last_valid(valid: BoolArray, counts: Int64Array) -> Int64Array:
    """Return the last marked row in each of the consecutive ranges of `counts` rows, or -1."""
    return np.maximum.reduceat(np.where(valid, np.arange(len(valid)), -1), offsets_of(counts)[:-1])


def _steps(table: DeviceTable, key: SeriesKey | None, indexes: Int64Array) -> list[slice]:
    """Split devices into groups whose rows, with the strings of a column, are about as large as a slice of a scan."""
    if not len(indexes):
        return []
    begins, ends = table.starts[indexes], table.starts[indexes + 1]
    cells = 2 * (ends - begins)
    before, after = (table.text_bytes([key] if key else [], rows) for rows in (begins, ends))
    if before is not None and after is not None:
        cells += (after - before) // 8
    starts = group_starts(np.cumsum(cells) // SLICE_CELLS).tolist()
    return list(map(slice, starts[:-1], starts[1:]))
