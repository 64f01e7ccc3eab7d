"""Chunk files that several shards share.

Sparse data has a few rows per device and week, so a file for each shard would cost more than its content. A shared file
is an ordinary chunk file with the rows of several shards of one database. Their time ranges are disjoint, so a shard's
data in the file, its *part*, is identified by its first and last timestamp.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import TypeAlias

import numpy as np

from iotdb_cluster.common.columns import Array, Int64Array, TextColumn, native, offsets_of
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.rows.device_set import row_ranges
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.merge import MemorySource, PagedSource, merge_sources
from iotdb_cluster.storage.rows.row_set import concat_row_sets
from iotdb_cluster.storage.statistics.blocks import BLOCK, SeriesTotal, block_statistics
from iotdb_cluster.storage.tombstones import NOTHING_DELETED, TimeRangeSet
from iotdb_cluster.storage.types import FileInfo, ShardId

BLOCKS_BYTES = 300  # memory overhead of a cached array of statistics


class SharedFile:
    """A chunk file that holds parts of several shards.

    `users` is the number of parts in use and `live_bytes` their size. `SharedFiles` maintains both.
    """

    def __init__(self, file: ChunkFile) -> None:
        self.file = file
        self.users = 0
        self.shards: list[ShardId] = []  # those that have had a part
        self.live_bytes = 0
        self._spans: dict[int, int] = {}  # first time -> last time of every part that was ever registered
        self._bounds: tuple[Int64Array, Int64Array] | None = None
        self._indexes: dict[int, int] | None = None

    @property
    def is_mostly_dead(self) -> bool:
        """Whether more than half of the file belongs to parts that no shard has any more."""
        return 2 * self.live_bytes < self.file.info.bytes

    def add(self, info: FileInfo) -> None:
        """Register the time range of a shard's part. This must precede any read of the part."""
        self._spans[info.first_time] = info.last_time
        self._bounds = None
        self._indexes = None

    def part_indexes(self) -> dict[int, int]:
        """Return the index of each part in time order, by its first timestamp."""
        indexes = self._indexes
        if indexes is None:
            indexes = self._indexes = {first: index for index, first in enumerate(self.bounds()[0].tolist())}
        return indexes

    def bounds(self) -> tuple[Int64Array, Int64Array]:
        """Return the first and the last timestamps of all parts of the file, in ascending order."""
        bounds = self._bounds
        if bounds is None:
            spans = np.array(sorted(self._spans.items()), np.int64).reshape(-1, 2)
            bounds = self._bounds = np.ascontiguousarray(spans[:, 0]), np.ascontiguousarray(spans[:, 1])
        return bounds

    def blocks(self, device: str, key: SeriesKey) -> Array:
        """Return a series' statistics in each part of the file, as BLOCK records. The count is 0 without points."""
        if not self.file.has_device(device):
            return np.zeros(len(self.bounds()[0]), BLOCK)
        name = (self.file.info.path, "parts", device, key, len(self._spans))
        return self.file.cache.get(name, lambda: self._load_blocks(device, key))

    def _load_blocks(self, device: str, key: SeriesKey) -> tuple[Array, int]:
        interruption_point()
        firsts, lasts = self.bounds()
        blocks = np.zeros(len(firsts), BLOCK)
        sources = self.file.row_sources(device, [key], [NOTHING_DELETED], INT64_MIN, INT64_MAX)
        row_sets = list(merge_sources(list(sources), INT64_MIN, INT64_MAX))
        rows = concat_row_sets(row_sets) if row_sets else None
        column = None if rows is None else rows.columns[0]
        if rows is not None and column is not None:
            times, values = rows.times, column.values
            if column.valid is not None:
                times, values = times[column.valid], values[column.valid]
            begins = times.searchsorted(firsts)
            counts = times.searchsorted(lasts, "right") - begins
            if len(filled := counts.nonzero()[0]):
                live = row_ranges(begins[filled], counts[filled])  # the other rows belong to shards that have left
                matrix = None if isinstance(values, TextColumn) else np.asarray(native(values[live]))[None, :]
                blocks[filled] = block_statistics(key[1], matrix, times[live], offsets_of(counts[filled])[:-1])[0]
        return blocks, blocks.nbytes + BLOCKS_BYTES


class FilePart:
    """One shard's data in a shared file. Readers and compaction use it like a `ChunkFile`."""

    def __init__(self, shared: SharedFile, info: FileInfo) -> None:
        self.info = info
        self.shared = shared
        self.pins = 1

    def __repr__(self) -> str:
        return f"FilePart({self.info.path}, {self.info.first_time} to {self.info.last_time})"

    def part_index(self) -> int:
        """Return the index of this part among all parts of its file, in time order."""
        return self.shared.part_indexes()[self.info.first_time]

    def verify(self) -> None:
        """Verify the checksum of the whole shared file. Raises CorruptData on a mismatch."""
        self.shared.file.verify()

    def has_device(self, device: str) -> bool:
        """Return whether the shared file has rows of a device, though not necessarily in this part."""
        return self.shared.file.has_device(device)

    def last_span(self, device: str) -> tuple[int, int] | None:
        """Return this part's time range, or None if the shared file has no rows of the device."""
        return (self.info.first_time, self.info.last_time) if self.has_device(device) else None

    def shapes(self, device: str) -> Iterator[tuple[Collection[SeriesKey], int, int]]:
        """Yield (series, row count, value count) of a device's groups. The whole file approximates this part."""
        return self.shared.file.shapes(device)

    def totals(self, device: str, key: tuple[str, DataType]) -> list[SeriesTotal]:
        """Return the statistics of a series in this part: one total, or none if it has no points."""
        index = self.part_index()
        block = self.shared.blocks(device, key)[index : index + 1]
        if not block["count"][0]:
            return []
        return [SeriesTotal(int(block["first_time"][0]), int(block["last_time"][0]), block.tobytes())]

    def row_sources(
        self, device: str, wanted: Sequence[SeriesKey], hidden: Sequence[TimeRangeSet], low: int, high: int
    ) -> Iterator[PagedSource]:
        """Yield a source with a device's undeleted rows in this part and time range, if there are any."""
        low, high = max(low, self.info.first_time), min(high, self.info.last_time)
        if low > high:
            return
        row_sets = list(merge_sources(list(self.shared.file.row_sources(device, wanted, hidden, low, high)), low, high))
        if row_sets:
            yield MemorySource(concat_row_sets(row_sets))


ShardFile: TypeAlias = ChunkFile | FilePart


def whole_file(file: ShardFile) -> ChunkFile:
    """Return the chunk file on disk that a shard's file is, or is a part of."""
    return file.shared.file if isinstance(file, FilePart) else file
