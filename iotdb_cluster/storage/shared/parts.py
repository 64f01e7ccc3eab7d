"""Chunk files that several units share.

Thin data have a few rows per device and week: a file for each of these units would cost more than what is in it. A
shared file is an ordinary chunk file with the rows of several units of one storage group. The times of units are
disjoint, so what one of them has in the file, its *part*, is known by its first and its last time.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterator, Sequence
from typing import TypeAlias

import numpy as np

from iotdb_cluster.common.columns import Array, DataType, Int64Array, TextColumn, native
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.storage.chunk.grouping import SeriesKey
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.merge import MemorySource, Source, merged
from iotdb_cluster.storage.statistics.segments import BLOCK, Total, block_statistics
from iotdb_cluster.storage.tables import together
from iotdb_cluster.storage.tombstones import NOTHING_DELETED, Ranges
from iotdb_cluster.storage.types import FileInfo

BLOCKS_BYTES = 300  # memory that remembered statistics take beside themselves


class SharedFile:
    """A chunk file with its parts. `users` counts these and `live_bytes` is their size; `SharedFiles` changes both."""

    def __init__(self, file: ChunkFile) -> None:
        self.file = file
        self.users = 0
        self.live_bytes = 0
        self._spans: dict[int, int] = {}  # by the first time of each part that was ever seen, its last one
        self._bounds: tuple[Int64Array, Int64Array] | None = None

    @property
    def is_mostly_dead(self) -> bool:
        """Whether more than half of the file belongs to parts that no unit has any more."""
        return 2 * self.live_bytes < self.file.info.bytes

    def add(self, info: FileInfo) -> None:
        """A part; before anything is read of it."""
        self._spans[info.first_time] = info.last_time
        self._bounds = None

    def bounds(self) -> tuple[Int64Array, Int64Array]:
        """(first, last) time of each part, ascending."""
        known = self._bounds
        if known is None:
            spans = np.array(sorted(self._spans.items()), np.int64).reshape(-1, 2)
            known = self._bounds = np.ascontiguousarray(spans[:, 0]), np.ascontiguousarray(spans[:, 1])
        return known

    def blocks(self, device: str, key: SeriesKey) -> Array:
        """BLOCK[p]: all that each part has of a series, with a count of 0 where it has nothing."""
        if not self.file.has_device(device):
            return np.zeros(len(self.bounds()[0]), BLOCK)
        name = (self.file.info.path, "parts", device, key, len(self._spans))
        return self.file.cache.get(name, lambda: self._load_blocks(device, key))

    def _load_blocks(self, device: str, key: SeriesKey) -> tuple[Array, int]:
        interruption_point()
        firsts, lasts = self.bounds()
        blocks = np.zeros(len(firsts), BLOCK)
        sources = self.file.row_sources(device, [key], [NOTHING_DELETED], INT64_MIN, INT64_MAX)
        tables = list(merged(list(sources), INT64_MIN, INT64_MAX))
        whole = together(tables) if tables else None
        column = None if whole is None else whole.columns[0]
        if whole is not None and column is not None:
            times, values = whole.times, column.values
            owner = np.searchsorted(firsts, times, "right") - 1
            there = (owner >= 0) & (times <= lasts[owner])  # units that have left have rows here, too
            if column.valid is not None:
                there &= column.valid
            if not there.all():
                times, values, owner = times[there], values[there], owner[there]
            if len(times):
                starts = np.flatnonzero(np.concatenate(([True], owner[1:] != owner[:-1])))
                matrix = None if isinstance(values, TextColumn) else np.asarray(native(values))[None, :]
                blocks[owner[starts]] = block_statistics(key[1], matrix, times, starts)[0]
        return blocks, blocks.nbytes + BLOCKS_BYTES


class FilePart:
    """What a unit has in a shared file; to readers and to compaction the same as a `ChunkFile` of its own."""

    def __init__(self, shared: SharedFile, info: FileInfo) -> None:
        self.info = info
        self.shared = shared
        self.pins = 1

    def __repr__(self) -> str:
        return f"FilePart({self.info.path}, {self.info.first_time} to {self.info.last_time})"

    def place(self) -> int:
        """Of this part among all of the file, in `SharedFile.blocks`."""
        return bisect_left(self.shared.bounds()[0], self.info.first_time)

    def verify(self) -> None:
        """See `ChunkFile.verify`."""
        self.shared.file.verify()

    def has_device(self, device: str) -> bool:
        """Whether the whole file has the device: this part may have no row of it."""
        return self.shared.file.has_device(device)

    def last_span(self, device: str) -> tuple[int, int] | None:
        """See `ChunkFile.last_span`; of all devices together."""
        return (self.info.first_time, self.info.last_time) if self.has_device(device) else None

    def shapes(self, device: str) -> Iterator[tuple[Collection[SeriesKey], int, int]]:
        """See `ChunkFile.shapes`; of the whole file, which is alike."""
        return self.shared.file.shapes(device)

    def totals(self, device: str, key: tuple[str, DataType]) -> list[Total]:
        """See `ChunkFile.totals`."""
        place = self.place()
        block = self.shared.blocks(device, key)[place : place + 1]
        if not block["count"][0]:
            return []
        return [Total(int(block["first_time"][0]), int(block["last_time"][0]), block.tobytes())]

    def row_sources(
        self, device: str, wanted: Sequence[SeriesKey], hidden: Sequence[Ranges], low: int, high: int
    ) -> Iterator[Source]:
        """See `ChunkFile.row_sources`."""
        low, high = max(low, self.info.first_time), min(high, self.info.last_time)
        if low > high:
            return
        tables = list(merged(list(self.shared.file.row_sources(device, wanted, hidden, low, high)), low, high))
        if tables:
            yield MemorySource(together(tables))


UnitFile: TypeAlias = ChunkFile | FilePart


def whole_file(file: UnitFile) -> ChunkFile:
    """Return the chunk file on disk that a unit's file is, or is a part of."""
    return file.shared.file if isinstance(file, FilePart) else file
