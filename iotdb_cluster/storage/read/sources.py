"""The sources of a multi-device scan (groups in files, runs in memtables), and which of their rows are visible."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from functools import reduce
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import Array, BoolArray, Column, DictionaryText, Int64Array, offsets_of
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.sparse_columns import SparseColumn, compact, is_sparse, take_rows_of
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.chunk.counters import ScanCounters
from iotdb_cluster.storage.chunk.multi_device_reader import MultiDeviceGroup
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.read.rare_values import RareRows
from iotdb_cluster.storage.read.value_bounds import ColumnFilter
from iotdb_cluster.storage.rows import grouping
from iotdb_cluster.storage.rows.device_set import (
    LONG_RANGE_ROWS,
    DeviceSetRows,
    RowIndex,
    RowRanges,
    RowSelection,
    as_index,
    group_starts,
    row_count,
    row_ranges,
    select_ranges,
)
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.row_set import RowSet, live_rows
from iotdb_cluster.storage.shards.shard import applied_position
from iotdb_cluster.storage.shards.snapshot import ShardSnapshot, SnapshotReader
from iotdb_cluster.storage.shared.parts import ShardFile, whole_file
from iotdb_cluster.storage.tombstones import TimeRangeSet, Tombstone

FIRST_FILE_RANK = -(1 << 32)  # rows of files rank below all sequence numbers of memtables
# Rows are filtered by value only if at most this share remains; otherwise copying costs more.
SELECTIVE_SHARE = tunable(0.2, tests=(0, 1))
SELECTIVE_TEXT_SHARE = tunable(0.5, tests=(0, 1))  # the same for strings, which cost more to pass on and to test
# If this share of the rows remains, decoding all and masking them is faster than listing them.
DENSE_SHARE = tunable(0.7, tests=(0.1, 0.99))

# Rows per device outside a time range from which the time index saves work.
INDEXED_ROWS_MIN = tunable(48, tiny_pages=0)
_ZERO_TIMES = np.frombuffer(bytes(8 << 21), np.int64)  # read-only, so it occupies no physical memory


class ScanDeletion(NamedTuple):
    """A tombstone as a scan applies it: it hides matching cells within `times` written before `sequence`."""

    tombstone: Tombstone  # in a file it stands for all with its pattern, so its own time range does not apply
    times: TimeRangeSet
    sequence: int = INT64_MAX

    def may_hide(self, times: Int64Array) -> bool:
        """Return False if the deletion hides no point of any series at these times."""
        rows = self.tombstone.rows
        return bool(np.count_nonzero(self.times.mask(times))) if rows is None else rows.has_any_time(times)


class LiveRowMask(NamedTuple):
    """The rows of a multi-device group that are not deleted, and the number of deleted rows of each device."""

    bits: Array  # one per row, packed
    deleted_counts: Int64Array
    digest: bytes  # identifies the deletions in cache keys

    def of_rows(self, rows: RowIndex) -> BoolArray:
        """Return which of these rows are live."""
        if not isinstance(rows, slice):
            first = int(rows.min())
            return self.of_rows(slice(first, int(rows.max()) + 1))[rows - first]
        bits = np.unpackbits(self.bits[rows.start // 8 : rows.stop // 8 + 1])
        return bits[rows.start % 8 :][: row_count(rows)].view(np.bool_)


@dataclass(slots=True)
class ScanPiece:
    """Rows read from one source: `counts[i]` rows, at least one, for the scan's device `positions[i]`."""

    positions: Int64Array  # ascending
    counts: Int64Array
    times: Int64Array
    columns: list[Column | None]
    ranks: int | Int64Array  # of two cells with the same device and time, the one of higher rank wins

    @property
    def rows(self) -> RowSet:
        return RowSet(self.times, self.columns)

    def where(self, keep: BoolArray) -> ScanPiece | None:
        """Return a piece with only the rows for which `keep` is true, or None if there are none."""
        (rows,) = keep.nonzero()
        if len(rows) in (0, len(keep)):
            return self if len(rows) else None
        bounds = rows.searchsorted(offsets_of(self.counts))
        counts = bounds[1:] - bounds[:-1]
        columns = take_rows_of(self.columns, rows)
        ranks = self.ranks if isinstance(self.ranks, int) else self.ranks[rows]
        (present,) = counts.nonzero()
        return ScanPiece(self.positions[present], counts[present], self.times[rows], columns, ranks)

    def part(self, begin: int, end: int) -> ScanPiece:
        """Return a piece with a non-empty range of the rows."""
        if begin == 0 and end >= len(self.times):
            return self
        rows = slice(begin, end)
        counts = np.diff(offsets_of(self.counts).clip(begin, end))
        ranks = self.ranks if isinstance(self.ranks, int) else self.ranks[rows]
        columns = take_rows_of(self.columns, rows)
        return ScanPiece(self.positions[counts > 0], counts[counts > 0], self.times[rows], columns, ranks)

    def parts(self, rows_max: int) -> Iterator[ScanPiece]:
        """Divide the piece into consecutive ones of at most `rows_max` rows."""
        return (self.part(begin, begin + rows_max) for begin in range(0, len(self.times), rows_max))

    def where_runs(self, keep: BoolArray, *, with_times: bool) -> ScanPiece | None:
        """Filter rows by the mask `keep`, faster than `where` if it has long runs. The times may be left out."""
        (dropped,) = (~keep).nonzero()
        if len(dropped) in (0, len(keep)):
            return None if len(dropped) else self
        counts = self.counts - np.diff(dropped.searchsorted(offsets_of(self.counts)))
        times = self.times[keep] if with_times else zero_times(len(keep) - len(dropped))
        columns = take_rows_of(self.columns, keep)
        ranks = self.ranks if isinstance(self.ranks, int) else self.ranks[keep]
        return ScanPiece(self.positions[counts > 0], counts[counts > 0], times, columns, ranks)


@dataclass(slots=True)
class _SelectedRows:
    """The rows of a source that remain selected during a read, with the columns decoded so far."""

    positions: Int64Array
    indexes: Int64Array
    counts: Int64Array
    index: RowSelection
    times: Int64Array | None = None
    columns: dict[SeriesKey, Column | None] = field(default_factory=dict)

    def _recount(self, bounds: Int64Array) -> None:
        """Update the devices, given the number of kept rows before each and in total."""
        counts = bounds[1:] - bounds[:-1]
        (present,) = counts.nonzero()
        self.positions, self.indexes, self.counts = self.positions[present], self.indexes[present], counts[present]

    def keep_long_runs(self, mask: BoolArray, *, with_times: bool) -> bool:
        """Keep the marked rows if they form long ranges. Otherwise return False. No column may be decoded yet."""
        index = self.index
        runs_max = len(mask) // LONG_RANGE_ROWS
        if isinstance(index, np.ndarray) or len(self.counts) > runs_max:
            return False
        cuts = group_starts(mask)
        if len(cuts) > 2 * runs_max or not mask.any():
            return False
        ranges = index if isinstance(index, RowRanges) else RowRanges(np.array([index.start]), np.array([len(mask)]))
        starts = offsets_of(self.counts)
        cuts = np.array(sorted({*cuts.tolist(), *starts.tolist(), *ranges.counts.cumsum().tolist()}))
        is_kept = mask[cuts[:-1]]
        lengths = (cuts[1:] - cuts[:-1]) * is_kept
        self.index = select_ranges(ranges.rows_at(cuts[:-1][is_kept]), lengths[is_kept])
        self._recount(offsets_of(lengths)[cuts.searchsorted(starts)])
        self.times = self.times[mask] if with_times and self.times is not None else None
        return True

    def keep(self, mask: BoolArray | None) -> bool:
        """Keep the marked rows (None: all); return whether there are any."""
        if mask is None:
            return True
        (kept,) = mask.nonzero()
        if len(kept) in (0, len(mask)):
            return len(kept) > 0
        self._recount(kept.searchsorted(offsets_of(self.counts)))
        if isinstance(self.index, RowRanges):
            self.index = self.index.rows_at(kept)
        elif not isinstance(self.index, slice):
            self.index = self.index[kept]
        elif kept.item(-1) - kept.item(0) < len(kept):
            self.index = slice(self.index.start + kept.item(0), self.index.start + kept.item(-1) + 1)
        else:
            self.index = kept + self.index.start
        self.times = None if self.times is None else self.times[kept]
        self.columns = {key: None if column is None else column[kept] for key, column in self.columns.items()}
        return True


@dataclass(slots=True, eq=False)
class ScanSource:
    """A multi-device group or memtable run, with the deletions and limits that determine its visible rows.

    It belongs to the readers of several shards if they share its file.
    """

    device_set: DeviceSetRows
    readers: Sequence[SnapshotReader]
    deletions: Sequence[ScanDeletion]
    limit: int | None = None  # rows of a run above this sequence number are newer than the snapshot
    spans: TimeRangeSet | None = None  # the times that the readers' parts of a file have; None: all
    ranks: Sequence[int] = ()  # the file's rank in write order, for each span
    share: float = 1.0  # the fraction of the file that those parts make up
    distinct: bool = True  # no device has a time twice
    kept_rows: tuple[Int64Array, Int64Array] | None = None  # begins and ends of the unskipped ranges; None: all rows
    filters: Sequence[ColumnFilter] = ()  # only if the rows that are read need no merge
    keeps_codes: bool = False  # `filters` spare strings with a dictionary, because no other column would gain
    rare: RareRows | None = None  # the only rows that can match, under the same condition as `filters`
    live: LiveRowMask | None = None  # replaces `deletions`, for the wanted columns of rows that need no merge

    def within(self, begins: Int64Array, ends: Int64Array) -> ScanSource:
        """Return a source with those of the kept rows that are in these ascending, disjoint, non-empty ranges."""
        if self.kept_rows is None:
            return replace(self, kept_rows=(begins, ends))
        lows, highs = self.kept_rows
        first = highs.searchsorted(begins, "right")
        counts = lows.searchsorted(ends) - first
        ranges = (first - offsets_of(counts)[:-1]).repeat(counts) + np.arange(counts.sum())
        kept_rows = np.maximum(begins.repeat(counts), lows[ranges]), np.minimum(ends.repeat(counts), highs[ranges])
        return replace(self, kept_rows=kept_rows)

    def sequential(self, *, cached: bool, single_read: bool = False) -> AbstractContextManager[None]:
        """Apply `MultiDeviceGroup.sequential` if the rows are in a file."""
        if isinstance(self.device_set, MultiDeviceGroup):
            return self.device_set.sequential(cached=cached, single_read=single_read)
        return nullcontext()

    def row_bounds(self, indexes: Int64Array, low: int, high: int) -> tuple[Int64Array, Int64Array]:
        """Return for each device a range of rows that includes the visible ones of a time range, without decoding."""
        if self.spans is not None:
            low, high = max(low, self.spans.lows.item(0)), min(high, self.spans.highs.item(-1))
        return self.device_set.rows_around(indexes, low, high)

    def read(
        self,
        positions: Int64Array,
        indexes: Int64Array,
        wanted: Sequence[SeriesKey],
        low: int,
        high: int,
        presence_only: Collection[SeriesKey] = (),
        *,
        empty_rows: bool = False,
        with_times: bool = True,
    ) -> ScanPiece | None:
        """Return the visible rows of the devices `device_set.devices[indexes]`; deleted cells are null.

        Rows without a value in any wanted column are left out, unless `empty_rows` is set.
        Unless `with_times` is set, the times may be zeros.
        """
        device_set = self.device_set
        masks = []  # applied after decoding
        with reporting_corruption(self.readers):
            if (rows := self._select_rows(positions, indexes, low, high)) is None:
                return None
            is_cut = self.rare is None and (low > device_set.first_time or high < device_set.last_time)
            if is_cut or self.spans is not None or self.limit is not None:
                rows.times = device_set.times(rows.index) if rows.times is None else rows.times
                visible = self.visible(rows.times, device_set.sequences(rows.index), low, high)
                needs_times = with_times or bool(self.deletions)
                if visible is not None and rows.keep_long_runs(visible, with_times=needs_times):
                    visible = None
                if visible is not None and not self.filters and np.count_nonzero(visible) >= DENSE_SHARE * len(visible):
                    masks.append(visible)
                elif not rows.keep(visible):
                    return None
            if self.filters and not self._filter(rows):
                return None
            count, times = row_count(rows.index), rows.times
            if times is None:
                times = device_set.times(rows.index) if with_times or self.deletions else zero_times(count)
            if unread := [key for key in wanted if key not in presence_only and key not in rows.columns]:
                rows.columns.update(zip(unread, device_set.columns(unread, rows.index), strict=True))
            is_wide = len(wanted) > grouping.NARROW_SERIES_MAX
            columns = [
                _presence(device_set, key, rows.index, count, is_wide) if key in presence_only else rows.columns[key]
                for key in wanted
            ]
        sequences, indexes = device_set.sequences(rows.index), rows.indexes
        piece = ScanPiece(
            rows.positions, rows.counts, times, columns, self.ranks_of(times) if sequences is None else sequences
        )
        self.apply_deletions(piece, indexes, wanted)
        if self.live is not None:
            masks.append(self.live.of_rows(as_index(rows.index)))
        if masks:
            if (kept := piece.where_runs(reduce(np.logical_and, masks), with_times=with_times)) is None:
                return None
            piece = kept
        live = None if empty_rows else live_rows(piece.rows)
        if live is not None and len(wanted) == 1 and (column := piece.columns[0]) is not None:
            piece.columns[0] = Column(column.type, column.values)
        return piece if live is None else piece.where(live)

    def _select_rows(self, positions: Int64Array, indexes: Int64Array, low: int, high: int) -> _SelectedRows | None:
        """Select the rows of these devices that no index or page bound rules out, or return None if there are none."""
        begins, ends = self._rows_around(indexes, low, high)
        first, parts = begins, ends - begins  # each device's first row, rare row or kept range, and their number
        if (rare := self.rare) is not None:
            if self.kept_rows is not None:
                begun, ended = (bounds.searchsorted(rare.rows, "right") for bounds in self.kept_rows)
                rare = rare.where(begun > ended)
            first = rare.rows.searchsorted(begins)
            parts = rare.rows.searchsorted(ends) - first
        elif self.kept_rows is not None:
            first = self.kept_rows[1].searchsorted(begins, "right")
            parts = np.where(parts > 0, self.kept_rows[0].searchsorted(ends) - first, 0)
        (present,) = (parts > 0).nonzero()
        if not len(present):
            return None
        if len(present) < len(parts):
            positions, indexes, begins, ends, first, parts = (
                numbers[present] for numbers in (positions, indexes, begins, ends, first, parts)
            )
        if rare is not None:
            ranges = row_ranges(first, parts)
            columns: dict[SeriesKey, Column | None] = {rare.condition.key: rare.column[ranges]}
            return _SelectedRows(positions, indexes, parts, rare.rows[ranges], rare.times[ranges], columns)
        if self.kept_rows is None:
            return _SelectedRows(positions, indexes, parts, select_ranges(first, parts))
        lows, highs = self.kept_rows
        ranges = row_ranges(first, parts)
        begins = np.maximum(begins.repeat(parts), lows[ranges])
        counts = np.minimum(ends.repeat(parts), highs[ranges]) - begins
        return _SelectedRows(
            positions, indexes, np.add.reduceat(counts, parts.cumsum() - parts), select_ranges(begins, counts)
        )

    def _rows_around(self, indexes: Int64Array, low: int, high: int) -> tuple[Int64Array, Int64Array]:
        """Return for each device a range of rows that includes all with low <= time <= high."""
        device_set = self.device_set
        first, last = device_set.first_time, device_set.last_time
        outside = (max(low - first, 0) + max(last - high, 0)) / (last - first + 1)
        rows = device_set.row_count
        if outside and self.kept_rows is not None:
            rows = int((self.kept_rows[1] - self.kept_rows[0]).sum())
        outside_rows = outside * rows / device_set.device_count
        is_narrow = outside > 1 - DENSE_SHARE and outside_rows >= INDEXED_ROWS_MIN
        begins, ends = self.row_bounds(indexes, low, high)
        if not is_narrow or self.rare is not None:
            return begins, ends

        # Building an index decodes every page, so only the devices whose pages reach the range may justify it.
        candidates = indexes[begins < ends]
        index = device_set.time_index(candidates) if len(candidates) else None
        return (begins, ends) if index is None else index.rows_around(indexes, low, high)

    def _filter(self, rows: _SelectedRows) -> bool:
        """Apply the value filters, dropping rows only if most of them fail. Return whether any rows remain."""
        for condition in self.filters:
            column = rows.columns.get(condition.key) or self.device_set.column(condition.key, rows.index)
            if column is None:
                return False
            rows.columns[condition.key] = column
            if self.keeps_codes and not isinstance(column, SparseColumn) and isinstance(column.values, DictionaryText):
                continue
            matches = condition.matches(column)
            share = SELECTIVE_TEXT_SHARE if column.type is DataType.TEXT else SELECTIVE_SHARE
            if np.count_nonzero(matches) <= share * len(matches) and not rows.keep(matches):
                return False
        return True

    def visible(self, times: Int64Array, sequences: Int64Array | None, low: int, high: int) -> BoolArray | None:
        """Return which rows are in the time range and in the readers' snapshots; None if that is true of all."""
        masks = []
        if low > self.device_set.first_time:
            masks.append(times >= low)
        if high < self.device_set.last_time:
            masks.append(times <= high)
        if self.spans is not None:
            masks.append(self.spans.mask(times))
        if self.limit is not None and sequences is not None:
            masks.append(sequences <= self.limit)
        for mask in masks[1:]:
            masks[0] &= mask
        return masks[0] if masks else None

    def ranks_of(self, times: Int64Array) -> int | Int64Array:
        """Return the write-order rank of a file's rows, which decides between values with equal timestamps."""
        if self.spans is None or len(set(self.ranks)) == 1:
            return self.ranks[0]
        return np.array(self.ranks)[np.maximum(self.spans.lows.searchsorted(times, "right") - 1, 0)]

    def apply_deletions(self, piece: ScanPiece, indexes: Int64Array, wanted: Sequence[SeriesKey]) -> None:
        """Set the deleted cells of a piece to null. `indexes` locate its devices in this source."""
        if not self.deletions:
            return
        numbers, measurements = self.device_set.numbers_at(indexes), [name for name, _ in wanted]
        begins = np.cumsum(piece.counts) - piece.counts
        for tombstone, times, sequence in interruptible(self.deletions):
            covered = self.device_set.names.covered(tombstone, numbers, measurements)
            keeps: dict[bytes, BoolArray | None] = {}  # by the covered devices, which most columns have in common
            for number, (segments, column) in enumerate(zip(covered, piece.columns, strict=True)):
                if column is None or not len(segments):
                    continue
                if (devices := segments.tobytes()) not in keeps:
                    rows = row_ranges(begins[segments], piece.counts[segments])
                    deleted = times.mask(piece.times[rows])
                    if tombstone.rows is not None:
                        listed = self.device_set.names.indexes_in(tombstone.rows.devices, numbers[segments])
                        deleted &= tombstone.rows.contains(listed.repeat(piece.counts[segments]), piece.times[rows])
                    if not isinstance(piece.ranks, int):
                        deleted &= piece.ranks[rows] < sequence
                    keeps[devices] = _all_except(len(piece.times), rows, deleted)
                if (keep := keeps[devices]) is not None:
                    piece.columns[number] = column.masked(keep)


def _all_except(count: int, rows: RowIndex, deleted: BoolArray) -> BoolArray | None:
    """Return a mask of `count` rows without those of `rows` that are `deleted`, or None if none is."""
    if not deleted.any():
        return None
    keep = np.ones(count, np.bool_)
    keep[rows] = ~deleted
    return keep


def zero_times(count: int) -> Int64Array:
    return _ZERO_TIMES[:count] if count <= len(_ZERO_TIMES) else np.zeros(count, np.int64)


def _presence(
    device_set: DeviceSetRows, key: SeriesKey, rows: RowSelection, count: int, is_wide: bool
) -> Column | None:
    """Return a cheap placeholder for a column, with its null mask but without its values."""
    if key not in device_set.keys:
        return None
    if is_wide and isinstance(rows, slice) and is_sparse(device_set.cell_count(key), device_set.row_count):
        valued = device_set.valued_rows_in(key, rows) - rows.start
        return SparseColumn(DataType.BOOLEAN, count, valued, np.zeros(len(valued), np.bool_))
    column = Column(DataType.BOOLEAN, np.zeros(count, np.bool_), device_set.presence(key, rows))
    return compact(column) if is_wide else column


class reporting_corruption:  # noqa: N801 - used like a function; a generator would take several times as long
    """A context manager that reports corrupt data to the readers whose file is being read."""

    __slots__ = ("_readers",)

    def __init__(self, readers: Sequence[SnapshotReader]) -> None:
        self._readers = readers

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, CorruptData):
            self.report(error)

    def report(self, error: CorruptData) -> None:
        for reader in self._readers:
            reader.report_corruption(error)


@dataclass(slots=True)
class FileUse:
    """The parts of one chunk file that a query reads."""

    file: ChunkFile
    counters: ScanCounters | None
    readers: list[SnapshotReader] = field(default_factory=list)
    parts: list[tuple[ShardFile, int]] = field(default_factory=list)  # of each reader, with its rank in the shard

    @property
    def share(self) -> float:
        return min(1.0, sum(part.info.bytes for part, _ in self.parts) / self.file.info.bytes)

    def sources(self, devices: Sequence[str] | None, low: int, high: int) -> list[ScanSource]:
        reporter = reporting_corruption(self.readers)
        with reporter:
            groups = self.file.multi_device_groups(devices, low, high, reporter.report)
        if not groups:
            return []
        for group in groups:
            self.file.count_reads(group, self.counters)
        deletions, ranks = self._deletions(low, high), [rank for _, rank in self.parts]
        spans, share = None, 1.0
        if self.parts[0][0] is not self.file:
            spans, share = (
                TimeRangeSet((part.info.first_time, part.info.last_time) for part, _ in self.parts),
                self.share,
            )
        return [ScanSource(group, self.readers, deletions, None, spans, ranks, share) for group in groups]

    def _deletions(self, low: int, high: int) -> list[ScanDeletion]:
        by_pattern: dict[tuple[str | None, int], tuple[Tombstone, list[tuple[int, int]]]] = {}
        for reader, (part, _) in zip(self.readers, self.parts, strict=True):
            for tombstone in reader.snapshot.tombstones:
                # The range is not clipped to the query's, so that queries can share a deletion mask.
                first, last = max(tombstone.low, part.info.first_time), min(tombstone.high, part.info.last_time)
                if tombstone.position > applied_position(part.info) and max(first, low) <= min(last, high):
                    key = tombstone.pattern, id(tombstone.rows)
                    by_pattern.setdefault(key, (tombstone, []))[1].append((first, last))
        return [ScanDeletion(tombstone, TimeRangeSet(ranges)) for tombstone, ranges in by_pattern.values()]


def file_uses(
    readers: Sequence[SnapshotReader], low: int = INT64_MIN, high: int = INT64_MAX, counters: ScanCounters | None = None
) -> list[FileUse]:
    """Return the files that overlap a time range, each with the shards that use it. `readers` ascend in time."""
    uses: dict[str, FileUse] = {}
    for reader in readers:
        for rank, part in enumerate(reader.snapshot.files, FIRST_FILE_RANK):
            if part.info.first_time <= high and part.info.last_time >= low:
                use = uses.get(part.info.path) or uses.setdefault(part.info.path, FileUse(whole_file(part), counters))
                use.readers.append(reader)
                use.parts.append((part, rank))
    return list(uses.values())


def shard_batches(readers: Sequence[SnapshotReader]) -> list[list[SnapshotReader]]:
    """Divide shards, in the order of time, into the smallest consecutive batches that have no file in common."""
    last_user = {file.info.path: number for number, reader in enumerate(readers) for file in reader.snapshot.files}
    batches: list[list[SnapshotReader]] = []
    batch_end = -1
    for number, reader in enumerate(readers):
        if number > batch_end:
            batches.append([])
        batches[-1].append(reader)
        for file in reader.snapshot.files:
            batch_end = max(batch_end, last_user[file.info.path])
    return batches


def scan_sources(
    readers: Sequence[SnapshotReader],
    uses: Sequence[FileUse],
    devices: Sequence[str] | None,
    wanted: Collection[SeriesKey] | None,
    low: int = INT64_MIN,
    high: int = INT64_MAX,
) -> list[ScanSource]:
    """Return the multi-device groups and memtable runs that may hold these devices and columns (None for all)."""
    sources = [source for use in uses for source in use.sources(devices, low, high)]
    for reader in readers:
        if reader.snapshot.memtables:
            sources += _run_sources(reader.snapshot, devices, wanted, low, high)
    return [source for source in sources if wanted is None or any(key in source.device_set.keys for key in wanted)]


def _run_sources(
    snapshot: ShardSnapshot, devices: Sequence[str] | None, wanted: Collection[SeriesKey] | None, low: int, high: int
) -> Iterator[ScanSource]:
    tombstones = [
        tombstone
        for tombstone in snapshot.tombstones
        if tombstone.sequence and tombstone.low <= high and tombstone.high >= low
    ]
    deletions = [
        ScanDeletion(tombstone, TimeRangeSet([(tombstone.low, tombstone.high)]), tombstone.sequence)
        for tombstone in tombstones
    ]
    for memtable in snapshot.memtables:
        for run in memtable.runs(wanted, devices, snapshot.sequence):
            if run.first_time <= high and run.last_time >= low:
                overlapping = [
                    deletion
                    for deletion in deletions
                    if deletion.tombstone.low <= run.last_time and deletion.tombstone.high >= run.first_time
                ]
                limit = snapshot.sequence if run.newest > snapshot.sequence else None
                yield ScanSource(run, (), overlapping, limit, distinct=run.distinct)
