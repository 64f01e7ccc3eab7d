"""Searches shards, newest first, until every series has a point.

Series that went silent would make every query visit the whole history, so the results for the older shards are cached.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from hashlib import sha256
from itertools import groupby
from typing import Any, NamedTuple

import numpy as np

from iotdb_cluster.common.cache import Memo
from iotdb_cluster.common.columns import BoolArray, Column, Int64Array, TextColumn, concat_columns
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, MIB
from iotdb_cluster.common.shard_keys import key_partition
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.cancellation import interruptible, interruption_point
from iotdb_cluster.storage.chunk.counters import ReadPath
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.latest.bounds import SearchBounds
from iotdb_cluster.storage.latest.multi_device import PointCandidates, offer_source
from iotdb_cluster.storage.latest.series import DeviceRead, device_points, has_device
from iotdb_cluster.storage.read.request import ShardRead
from iotdb_cluster.storage.read.selection import LocatedDevices, ScanSelection
from iotdb_cluster.storage.read.sources import ScanSource, file_uses, scan_sources
from iotdb_cluster.storage.rows.name_lists import NameList
from iotdb_cluster.storage.shards.latest_cache import ENTRY_BYTES
from iotdb_cluster.storage.shards.snapshot import SnapshotReader

SCALAR_DEVICES_MAX = tunable(8, tests=(0, 1_000_000))  # up to this many devices are looked up series by series
# A shorter list of devices needs new lookups, so it replaces one only at this share of it.
NARROWED_SHARE_MAX = tunable(1 / 4, tests=(0, 1))
RECENT_PARTITIONS = tunable(2, tests=(0,))  # the nearest partitions change too often for their search to be cached
SPANNED_DEVICES_MAX = tunable(256, tests=(0,))  # for up to this many, parts of shared files are skipped by their times
RUN_PARTITIONS = tunable(64, tests=(1, 3))  # share a cached search, which a late row in any of them makes invalid
CACHED_SERIES_MAX = 50_000  # per cached search
CACHED_BYTES_MAX = 2 * MIB  # per cached search
VERSION_BYTES = 100


class SeriesPoints(NamedTuple):
    """The points found for series of one type. Series k * len(devices) + i is `wanted[k]` of `devices[i]`."""

    series: Int64Array
    times: Int64Array
    column: Column


class _CachedSearch(NamedTuple):
    """A cached search result, valid while the searched shards have these versions."""

    versions: list[tuple[int, int]]
    score_min: int
    score_max: int
    points: list[SeriesPoints]


def latest_points(read: ShardRead, *, earliest: bool = False) -> list[SeriesPoints]:
    """Return the latest (or earliest) requested point of each series, in any order. Do not modify the arrays."""
    read.counters.paths.add(ReadPath.LATEST)
    search = _Search(read, earliest)
    ordered = read.readers if earliest else read.readers[::-1]
    points: list[SeriesPoints] = []
    partitions = set()
    for index, reader in enumerate(ordered):
        if not search.missing_count or read.low > read.high:
            break
        partitions.add(key_partition(reader.shard_id.shard_key))
        if len(partitions) > RECENT_PARTITIONS and search.missing_count <= CACHED_SERIES_MAX:
            return points + search.search_history(ordered[index:])
        points += search.search_shard(reader)
    return points


class _Search:
    """A search for latest points across shards, which tracks the series that have no point yet."""

    def __init__(self, read: ShardRead, earliest: bool) -> None:
        self._devices = devices = read.devices
        self._wanted = wanted = read.wanted
        self._counters = read.counters
        self._bounds = SearchBounds(read.low, read.high, earliest)
        self._done = np.zeros((len(wanted), len(devices)), np.bool_)
        self.missing_count = self._done.size
        # The devices that are searched, which include all with a missing series.
        self._positions = np.arange(len(devices))
        self._names = NameList.of(devices)
        self._time_ranges: dict[ChunkFile, tuple[int, int]] = {}  # of those devices in shared files

    def search_shard(self, reader: SnapshotReader) -> list[SeriesPoints]:
        """Search one shard for the series that have no point yet. Return the points, and mark their series as done."""
        interruption_point()
        try:
            points = list(
                self._search_by_series(reader)
                if len(self._names) <= SCALAR_DEVICES_MAX
                else self._search_by_source(reader)
            )
        except CorruptData as error:
            reader.report_corruption(error)
            raise
        self._mark_done(points)
        return points

    def _mark_done(self, points: Sequence[SeriesPoints]) -> None:
        found_count = sum([len(piece.series) for piece in points])
        self.missing_count -= found_count
        if found_count and self.missing_count:
            for piece in points:
                self._done.put(piece.series, True)
            missing = np.flatnonzero(~self._done.all(axis=0))
            if len(missing) <= max(SCALAR_DEVICES_MAX, NARROWED_SHARE_MAX * len(self._names)):
                self._positions = missing
                self._names = NameList(map(self._devices.__getitem__, missing.tolist()))
                self._time_ranges.clear()

    def search_history(self, readers: Sequence[SnapshotReader]) -> list[SeriesPoints]:
        """Search the remaining shards for the series that have no point yet, in runs whose results are cached."""
        request = repr((self._names.digest(), self._wanted, len(self._devices))).encode() + self._positions.tobytes()
        points: list[SeriesPoints] = []
        digested_count = 0
        digest = b""
        for run in _runs(readers):
            if not self.missing_count:
                break
            if digested_count != self.missing_count:
                digested_count = self.missing_count
                digest = sha256(request + np.packbits(self._done).tobytes()).digest()
            points += self._search_run(run, digest)
        return _concat_by_type(points)

    def _search_run(self, readers: Sequence[SnapshotReader], digest: bytes) -> list[SeriesPoints]:
        """Search some shards, or reuse a cached result. `digest` identifies the series that have no point yet."""
        bounds, cache = self._bounds, readers[0].latest_cache
        cache_key = readers[0].version[0], bounds.earliest, digest
        versions = [reader.version for reader in readers]
        score_max = (
            bounds.score_max
            if bounds.score_max < INT64_MAX and any(map(self._extends_past_bound, readers))
            else INT64_MAX
        )
        entry: _CachedSearch | None = cache.get(cache_key)
        if entry and (entry.versions, entry.score_max) == (versions, score_max) and entry.score_min <= bounds.score_min:
            points = [_where(piece, bounds.score(piece.times) >= bounds.score_min) for piece in entry.points]
            self._mark_done(points)
            return points
        points = _concat_by_type(
            [
                piece
                for reader in interruptible(readers)
                if self.missing_count and self._may_have_devices(reader)
                for piece in self.search_shard(reader)
            ]
        )
        size = sum(ENTRY_BYTES + 2 * piece.times.nbytes + piece.column.values.nbytes for piece in points)
        if size <= CACHED_BYTES_MAX:
            entry = _CachedSearch(versions, bounds.score_min, score_max, points)
            cache.put(cache_key, entry, ENTRY_BYTES + VERSION_BYTES * len(versions) + size)
        return points

    def _may_have_devices(self, reader: SnapshotReader) -> bool:
        """Return False if a shard is part of a shared file in which the searched devices have only other times."""
        if len(self._names) > SPANNED_DEVICES_MAX or (rows := reader.shared_rows()) is None:
            return True
        file, first_time, last_time = rows
        if file not in self._time_ranges:
            try:
                self._time_ranges[file] = file.time_range_of(self._names)
            except CorruptData as error:
                reader.report_corruption(error)
                raise
        low, high = self._time_ranges[file]
        return low <= last_time and high >= first_time

    def _extends_past_bound(self, reader: SnapshotReader) -> bool:
        """Return whether a shard may have points beyond the bound at which the search starts."""
        return bool(reader.snapshot.memtables) or self._best_file_score(reader) > self._bounds.score_max

    def _best_file_score(self, reader: SnapshotReader) -> int:
        scores = [self._bounds.best_score(file.info.first_time, file.info.last_time) for file in reader.snapshot.files]
        return max(scores, default=INT64_MIN)

    def _search_by_series(self, reader: SnapshotReader) -> Iterator[SeriesPoints]:
        by_type: dict[DataType, list[tuple[int, int, Any]]] = {}
        for position, device in zip(self._positions.tolist(), self._names, strict=True):
            interruption_point()
            if not has_device(reader.snapshot, device):
                continue
            done = self._done[:, position].tolist()
            missing = {key: None for key, is_done in zip(self._wanted, done, strict=True) if not is_done}
            points_by_key = device_points(DeviceRead(reader, device, self._counters), list(missing), self._bounds)
            for number, key in enumerate(self._wanted):
                if not done[number] and (point := points_by_key.get(key)) is not None:
                    by_type.setdefault(key[1], []).append((number * len(self._devices) + position, *point))
        for kind, points in by_type.items():
            series, times, values = zip(*points, strict=True)
            column = Column(kind, TextColumn.of(values) if kind is DataType.TEXT else np.array(values, kind.dtype))
            yield SeriesPoints(np.array(series), np.array(times), column)

    def _search_by_source(self, reader: SnapshotReader) -> Iterator[SeriesPoints]:
        bounds, names = self._bounds, self._names
        done = self._done if len(names) == len(self._devices) else self._done[:, self._positions]
        keys = {number: self._wanted[number] for number in np.flatnonzero(~done.all(axis=1)).tolist()}
        uses = file_uses([reader], bounds.low, bounds.high, self._counters)
        sources = scan_sources([reader], uses, names, list(keys.values()), bounds.low, bounds.high)
        if not sources:
            return
        sources.sort(key=lambda source: ~bounds.best_score(source.device_set.first_time, source.device_set.last_time))
        selection = ScanSelection(names)
        located = Memo[ScanSource, list[LocatedDevices]](lambda source: selection.locate([source]))
        for number, key in keys.items():
            candidates = PointCandidates(key, ~done[number], bounds)
            for source in interruptible(sources):
                if key not in source.device_set.keys:
                    continue
                if candidates.is_final(bounds.best_score(source.device_set.first_time, source.device_set.last_time)):
                    break
                for item in located[source]:
                    offer_source(candidates, item, reader.latest_cache)
            if (best := candidates.result()) is not None:
                yield SeriesPoints(self._positions[best[0]] + number * len(self._devices), *best[1:])


def _runs(readers: Sequence[SnapshotReader]) -> Iterator[Sequence[SnapshotReader]]:
    """Divide shards at multiples of `RUN_PARTITIONS`, so that most runs stay the same when partitions are added."""

    def run_of(reader: SnapshotReader) -> int:
        return key_partition(reader.shard_id.shard_key) // RUN_PARTITIONS

    start = 0
    while start < len(readers):
        run = run_of(readers[start])
        end = bisect_left(readers, True, start + 1, key=lambda reader: run_of(reader) != run)
        yield readers[start:end]
        start = end


def _where(points: SeriesPoints, kept: BoolArray) -> SeriesPoints:
    return points if kept.all() else SeriesPoints(points.series[kept], points.times[kept], points.column[kept])


def _concat_by_type(points: list[SeriesPoints]) -> list[SeriesPoints]:
    """Concatenate the points of each type."""
    joined = []
    for _, pieces in groupby(sorted(points, key=lambda piece: piece.column.type), lambda piece: piece.column.type):
        series, times, columns = zip(*pieces, strict=True)
        joined.append(SeriesPoints(np.concatenate(series), np.concatenate(times), concat_columns(columns)))
    return joined
