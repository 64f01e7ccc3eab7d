"""Chunk files that several shards share.

Sparse data has a few rows per device and week, so a file for each shard would cost more than its content. A shared file
is an ordinary chunk file with the rows of several shards of one database. Their time ranges are disjoint, so a shard's
data in the file, its *file part*, is identified by its first and last timestamp.
"""

from __future__ import annotations

import math
from array import array
from collections.abc import Collection, Iterator, Sequence

from iotdb_cluster.storage.chunk.counters import ScanCounters
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.merge import MemorySource, PagedSource, merge_sources
from iotdb_cluster.storage.rows.row_set import concat_row_sets
from iotdb_cluster.storage.tombstones import TimeRangeSet
from iotdb_cluster.storage.types import FileInfo, ShardId

DEAD_SHARE_MIN = 0.25  # of a file that is rewritten at once; all such rewrites write at most three times its size


class SharedFile:
    """The use of a chunk file of `size` bytes that holds parts of several shards.

    `users` is the number of parts in use and `live_bytes` their size. `SharedFiles` maintains both.
    """

    __slots__ = ("_shard_numbers", "live_bytes", "rewrite_from_ms", "size", "users", "was_due")

    def __init__(self, size: int) -> None:
        self.size = size
        self.users = 0
        self.live_bytes = 0
        self.rewrite_from_ms = math.inf  # set by compaction: the time from which it may keep no dead part
        self.was_due = False  # set by compaction, when it begins to wake the file's shards
        self._shard_numbers = array("q")  # database id and key, in turn

    def add_part(self, shard_id: ShardId, info: FileInfo) -> None:
        self.users += 1
        self.live_bytes += info.bytes
        self._shard_numbers.extend(shard_id)

    @property
    def shards(self) -> list[ShardId]:
        """The shards that have had a part."""
        return list(map(ShardId, self._shard_numbers[::2], self._shard_numbers[1::2]))

    @property
    def first_shard(self) -> ShardId:
        return ShardId(*self._shard_numbers[:2])

    @property
    def has_dead_parts(self) -> bool:
        """Whether the file may have rows that no shard refers to any more, and that no deletion can therefore reach.

        The sizes of its parts add up to its own. Releases up to 0.7.0 rounded them, so their files are rewritten once.
        """
        return self.live_bytes != self.size

    @property
    def is_largely_dead(self) -> bool:
        """Whether dead parts take up enough of the file to pay for rewriting the others."""
        return self.live_bytes <= (1 - DEAD_SHARE_MIN) * self.size

    def is_due(self, now_ms: float) -> bool:
        """Return whether the file's live parts should be rewritten now, provided that it has a dead one."""
        return self.is_largely_dead or now_ms >= self.rewrite_from_ms


class FilePart:
    """One shard's data in a shared file. Readers and compaction use it like a `ChunkFile`."""

    def __init__(self, shared: SharedFile, whole: ChunkFile, info: FileInfo) -> None:
        self.info = info
        self.shared = shared
        self.whole = whole
        self.pins = 1

    @classmethod
    def detached(cls, whole: ChunkFile, info: FileInfo) -> ShardFile:
        """Return what `info` describes of a file, for reading only. That is the file itself unless it is a part."""
        return whole if info.part_of is None else cls(SharedFile(whole.info.bytes), whole, info)

    def __repr__(self) -> str:
        return f"FilePart({self.info.path}, {self.info.first_time} to {self.info.last_time})"

    def has_device(self, device: str) -> bool:
        """Return whether the shared file has rows of a device, though not necessarily in this part."""
        return self.whole.has_device(device)

    def last_span(self, device: str) -> tuple[int, int] | None:
        """Return this part's time range, or None if the shared file has no rows of the device."""
        return (self.info.first_time, self.info.last_time) if self.has_device(device) else None

    def shapes(self, device: str) -> Iterator[tuple[Collection[SeriesKey], int, int]]:
        """Yield (series, row count, value count) of a device's groups. The whole file approximates this part."""
        return self.whole.shapes(device)

    def row_sources(
        self,
        device: str,
        wanted: Sequence[SeriesKey],
        hidden: Sequence[TimeRangeSet],
        low: int,
        high: int,
        counters: ScanCounters | None,
    ) -> Iterator[PagedSource]:
        """Yield a source with a device's undeleted rows in this part and time range, if there are any."""
        low, high = max(low, self.info.first_time), min(high, self.info.last_time)
        if low > high:
            return
        row_sets = list(
            merge_sources(list(self.whole.row_sources(device, wanted, hidden, low, high, counters)), low, high)
        )
        if row_sets:
            yield MemorySource(concat_row_sets(row_sets))


type ShardFile = ChunkFile | FilePart


def whole_file(file: ShardFile) -> ChunkFile:
    """Return the chunk file on disk that a shard's file is, or is a part of."""
    return file.whole if isinstance(file, FilePart) else file
