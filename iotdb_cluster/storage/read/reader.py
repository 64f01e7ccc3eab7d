"""Reads a consistent snapshot of one shard."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import numpy as np

from iotdb_cluster.common.columns import Int64Array, RowBatch, Values
from iotdb_cluster.common.errors import CorruptData, check
from iotdb_cluster.common.limits import INT64_MAX, SCAN_BATCH_ROWS
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.chunk.counters import ScanCounters
from iotdb_cluster.storage.memory.memtable import Memtable
from iotdb_cluster.storage.read.digest import digest_of, series_of
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.merge import PagedSource, in_batches, merge_sources
from iotdb_cluster.storage.rows.row_set import RowSet, output_column, without_empty_rows
from iotdb_cluster.storage.shards.latest_cache import LatestCache
from iotdb_cluster.storage.shards.snapshot import ShardSnapshot, SharedRows
from iotdb_cluster.storage.shared.parts import ShardFile, whole_file
from iotdb_cluster.storage.tombstones import NOTHING_DELETED, TimeRangeSet, deleted_ranges
from iotdb_cluster.storage.types import ShardId


class ShardReader:
    """A pinned snapshot of a shard; implements `ReadInterface`. Close it: it keeps files and memtables alive."""

    def __init__(
        self,
        snapshot: ShardSnapshot,
        on_close: Callable[[ShardReader], None],
        on_corrupt: Callable[[str], None],
        latest_cache: LatestCache,
    ) -> None:
        self.snapshot = snapshot
        self._on_close = on_close
        self._on_corrupt = on_corrupt
        self._latest_cache = latest_cache
        self._closed = False
        self.met_corruption = False

    @classmethod
    def of_memtable(cls, shard: ShardId, memtable: Memtable) -> ShardReader:
        """Return a reader of one frozen memtable, which pins nothing."""
        return cls.unpinned(ShardSnapshot(shard, (), (memtable,), tuple(memtable.tombstones), INT64_MAX, 0, 0))

    @classmethod
    def unpinned(cls, snapshot: ShardSnapshot) -> ShardReader:
        """Return a reader of files or memtables that the caller keeps alive. It need not be closed."""
        return cls(snapshot, lambda _: None, lambda _: None, LatestCache(0))

    def __enter__(self) -> ShardReader:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def latest_cache(self) -> LatestCache:
        return self._latest_cache

    @property
    def shard_id(self) -> ShardId:
        return self.snapshot.shard

    @property
    def version(self) -> tuple[int, int]:
        """The version of the shard's content, which changes with every write or deletion and with nothing else."""
        return self.snapshot.instance_id, self.snapshot.sequence

    @property
    def is_closed(self) -> bool:
        return self._closed

    def shared_rows(self) -> SharedRows | None:
        """Return where the rows of a packed shard are, if they are in a shared file."""
        return None

    def close(self) -> None:
        """Release the pinned files and memtables. Closing twice has no effect."""
        if not self._closed:
            self._closed = True
            self._on_close(self)

    @contextmanager
    def _guard(self) -> Iterator[None]:
        check(not self.is_closed, "a reader of shard %s is used after it was closed", self.shard_id)
        try:
            yield
        except CorruptData as error:
            self.report_corruption(error)
            raise

    def report_corruption(self, error: CorruptData) -> None:
        """Mark the shard as corrupt."""
        self.met_corruption = True
        self._on_corrupt(str(error))

    # --- sources ------------------------------------------------------------------------------------------------------

    def deleted_ranges(self, file: ShardFile, device: str, wanted: Sequence[SeriesKey]) -> list[TimeRangeSet]:
        """Return the times at which each wanted series of a device is deleted in one of the shard's files."""
        if not self.snapshot.tombstones:
            return [NOTHING_DELETED] * len(wanted)
        since = max(file.info.high, file.info.folded)
        tombstones = [tombstone for tombstone in self.snapshot.tombstones if tombstone.position > since]
        return deleted_ranges(tombstones, device, [name for name, _ in wanted])

    def _memtable_sources(
        self, memtable: Memtable, device: str, wanted: Sequence[SeriesKey], low: int, high: int
    ) -> list[PagedSource]:
        tombstones = [tombstone for tombstone in self.snapshot.tombstones if tombstone.sequence]
        return memtable.device_sources(device, wanted, self.snapshot.sequence, tombstones, low, high)

    def rows(
        self,
        device: str,
        wanted: Sequence[SeriesKey],
        low: int,
        high: int,
        ascending: bool = True,
        counters: ScanCounters | None = None,
    ) -> Iterator[RowSet]:
        """Yield a device's merged rows that have at least one value. A descending scan inverts the times (~t)."""
        sources: list[PagedSource] = []
        for file in self.snapshot.files:
            if file.info.first_time <= high and file.info.last_time >= low:
                if self.snapshot.tombstones and not file.has_device(device):
                    continue
                hidden = self.deleted_ranges(file, device, wanted)
                sources += file.row_sources(device, wanted, hidden, low, high, counters)
        for memtable in self.snapshot.memtables:
            sources += self._memtable_sources(memtable, device, wanted, low, high)
        yield from without_empty_rows(merge_sources(sources, low, high, ascending))

    # --- the read interface -------------------------------------------------------------------------------------------

    def series(self) -> list[tuple[str, str, DataType]]:
        """Return the sorted (device, measurement, type) of every series with a live point."""
        with self._guard():
            return series_of([self])

    def read(
        self,
        device: str,
        measurement: str,
        kind: DataType,
        low: int,
        high: int,
        ascending: bool = True,
        batch_rows: int = SCAN_BATCH_ROWS,
    ) -> Iterator[tuple[Int64Array, Values]]:
        """Yield a series' points in a time range as (times, values) batches. See `ReadInterface.read`."""
        with self._guard():
            rows = self.rows(device, [(measurement, kind)], low, high, ascending)
            for batch in in_batches(rows, batch_rows):
                column = output_column(kind, batch.columns[0], len(batch))
                yield self._times(batch, ascending), column.values

    def read_device(
        self,
        device: str,
        wanted: Sequence[tuple[str, DataType]],
        low: int,
        high: int,
        ascending: bool = True,
        batch_rows: int = SCAN_BATCH_ROWS,
        counters: ScanCounters | None = None,
    ) -> Iterator[RowBatch]:
        """Yield several series of one device, joined by time. See `ReadInterface.read_device`."""
        with self._guard():
            for batch in in_batches(self.rows(device, wanted, low, high, ascending, counters), batch_rows):
                columns = [
                    output_column(kind, column, len(batch))
                    for (_, kind), column in zip(wanted, batch.columns, strict=True)
                ]
                yield RowBatch(self._times(batch, ascending), columns)

    def _times(self, batch: RowSet, ascending: bool) -> Int64Array:
        return np.ascontiguousarray(batch.times if ascending else ~batch.times)

    def device_spans(self, path: str) -> list[tuple[str, int, int, int]]:
        """Return (device, first time, last time, rows) for each device and group in the shard's file at `path`.

        Deleted rows, and the rows of other shards in a shared file, are included.
        """
        with self._guard():
            return next(whole_file(file) for file in self.snapshot.files if file.info.path == path).device_spans()

    def digest(self) -> int:
        """Return a 64-bit hash of the shard's series and live points."""
        with self._guard():
            return digest_of([self])
