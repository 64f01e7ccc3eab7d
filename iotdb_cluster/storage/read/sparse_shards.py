"""Reads a device's rows from many sparse shards at once, instead of opening their shared files for each shard."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby

from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.merge import PagedSource, merge_sources
from iotdb_cluster.storage.rows.row_set import RowSet, without_empty_rows
from iotdb_cluster.storage.shards.snapshot import SnapshotReader
from iotdb_cluster.storage.shared.parts import whole_file
from iotdb_cluster.storage.tombstones import TimeRangeSet


class SparseShards:
    """Consecutive shards that have nothing but parts of the same shared files, in the same write order."""

    def __init__(self, readers: Sequence[SnapshotReader]) -> None:
        self.readers = readers
        self._low = min(part.info.first_time for part in readers[0].snapshot.files)
        self._high = max(part.info.last_time for part in readers[-1].snapshot.files)
        self._files: list[tuple[ChunkFile, TimeRangeSet]] = []
        for parts in zip(*(reader.snapshot.files for reader in readers), strict=True):
            # Between its parts, a file may have rows of shards that were dropped or compacted, or are not read.
            lows = [self._low, *(part.info.last_time + 1 for part in parts)]
            highs = [*(part.info.first_time - 1 for part in parts), self._high]
            gaps = TimeRangeSet([(low, high) for low, high in zip(lows, highs, strict=True) if low <= high])
            self._files.append((whole_file(parts[0]), gaps))

    def rows(self, device: str, wanted: Sequence[SeriesKey], low: int, high: int) -> Iterator[RowSet]:
        """Yield the live rows of one device in the order of time."""
        low, high = max(low, self._low), min(high, self._high)
        sources: list[PagedSource] = []
        for file, hidden in self._files if low <= high else ():
            if file.has_device(device):
                sources += file.row_sources(device, wanted, [hidden] * len(wanted), low, high)
        return without_empty_rows(merge_sources(sources, low, high))


def join_sparse_shards(readers: Sequence[SnapshotReader]) -> list[SnapshotReader | SparseShards]:
    """Return the readers in order, with each sequence of shards that can be read at once as one item."""
    joined: list[SnapshotReader | SparseShards] = []
    for paths, members in groupby(readers, _only_files):
        shards = list(members)
        joined += [SparseShards(shards)] if paths and len(shards) > 1 else shards
    return joined


def _only_files(reader: SnapshotReader) -> list[str]:
    """Return the paths of a shard's files, or nothing if it also has memtables or tombstones."""
    snapshot = reader.snapshot
    return [] if snapshot.memtables or snapshot.tombstones else [file.info.path for file in snapshot.files]
