"""Reads a device's rows from many sparse shards at once, instead of opening their shared files for each shard."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import groupby

from iotdb_cluster.common.cache import Memo
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.merge import PagedSource, merge_sources
from iotdb_cluster.storage.rows.row_set import RowSet, without_empty_rows
from iotdb_cluster.storage.shards.snapshot import SnapshotReader
from iotdb_cluster.storage.shared.parts import whole_file
from iotdb_cluster.storage.tombstones import TimeRangeSet


class SparseShards:
    """Consecutive shards whose files are parts of the same shared files, in the same write order."""

    def __init__(self, readers: Sequence[SnapshotReader]) -> None:
        self.readers = readers
        self._low = min(part.info.first_time for part in readers[0].snapshot.files)
        self._high = max(part.info.last_time for part in readers[-1].snapshot.files)
        self._files = list(map(whole_file, readers[0].snapshot.files))
        self._gaps: dict[int, TimeRangeSet] = {}  # by the index of a file

    def rows(self, device: str, wanted: Sequence[SeriesKey], low: int, high: int) -> Iterator[RowSet]:
        """Yield the rows that one device has in the files, in the order of time."""
        low, high = max(low, self._low), min(high, self._high)
        sources: list[PagedSource] = []
        for index, file in enumerate(self._files) if low <= high else ():
            if file.has_device(device):
                sources += file.row_sources(device, wanted, [self._gaps_of(index)] * len(wanted), low, high)
        return without_empty_rows(merge_sources(sources, low, high))

    def _gaps_of(self, index: int) -> TimeRangeSet:
        """Return the times between a file's parts. There it may have rows of shards that were dropped or compacted."""
        if index not in self._gaps:
            parts = [reader.snapshot.files[index].info for reader in self.readers]
            lows = [self._low, *[part.last_time + 1 for part in parts]]
            highs = [*[part.first_time - 1 for part in parts], self._high]
            self._gaps[index] = TimeRangeSet([gap for gap in zip(lows, highs, strict=True) if gap[0] <= gap[1]])
        return self._gaps[index]


class JoinedShards:
    """Shards in the order of time, in which each sequence that can be read at once is one item."""

    def __init__(self, readers: Sequence[SnapshotReader]) -> None:
        self._unflushed = [memtable.names for reader in readers for memtable in reader.snapshot.memtables]
        self._joined = Memo(partial(_join, readers))

    def of_device(self, device: str) -> list[SnapshotReader | SparseShards]:
        """Return the items from which a device's rows are read. Memtables separate shards only if it is in one."""
        return self._joined[any(names.find(device) >= 0 for names in self._unflushed)]


def _join(readers: Sequence[SnapshotReader], reads_memtables: bool) -> list[SnapshotReader | SparseShards]:
    def only_files(reader: SnapshotReader) -> list[str]:
        snapshot = reader.snapshot
        has_more = snapshot.tombstones or (reads_memtables and snapshot.memtables)
        return [] if has_more else [file.info.path for file in snapshot.files]

    joined: list[SnapshotReader | SparseShards] = []
    for paths, members in groupby(readers, only_files):
        shards = list(members)
        joined += [SparseShards(shards)] if paths and len(shards) > 1 else shards
    return joined
