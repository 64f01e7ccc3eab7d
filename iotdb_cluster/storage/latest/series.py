"""Finds the latest point of one series in one shard. For a few series, this is faster than using arrays."""

from __future__ import annotations

from operator import itemgetter
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.latest.bounds import SearchBounds
from iotdb_cluster.storage.read.latest_cache import ENTRY_BYTES
from iotdb_cluster.storage.read.reader import ShardReader
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.row_set import output_column
from iotdb_cluster.storage.shards.snapshot import ShardSnapshot
from iotdb_cluster.storage.statistics.blocks import BLOCK, from_bits
from iotdb_cluster.storage.types import Point

CACHED_STRING_BYTES_MAX = 1_024


class _CachedPoint(NamedTuple):
    """A cached latest point, valid for the shard's sequence numbers from `since` to `until`."""

    since: int
    until: int
    point: Point | None


def has_device(snapshot: ShardSnapshot, device: str) -> bool:
    """Return whether a shard may have rows of a device. Raises CorruptData."""
    in_memory = any(memtable.names.find(device) >= 0 for memtable in snapshot.memtables)
    return in_memory or any(file.has_device(device) for file in snapshot.files)


def series_point(reader: ShardReader, device: str, key: SeriesKey, bounds: SearchBounds) -> Point | None:
    """Return the latest or earliest live point within the bounds. Raises CorruptData."""
    low, high, earliest = bounds
    if not earliest and high < INT64_MAX and (point := _latest_unflushed(reader.snapshot, device, key, high)):
        return point if point[0] >= low else None
    point = _earliest(reader, device, key) if earliest else _cached_latest(reader, device, key)
    if point is None or low <= point[0] <= high:
        return point
    return _read(reader, device, key, bounds) if bounds.score(point[0]) > bounds.score_max else None


def _read(reader: ShardReader, device: str, key: SeriesKey, bounds: SearchBounds) -> Point | None:
    rows = next(reader.rows(device, [key], *bounds), None)
    if rows is None:
        return None
    time = rows.times.item(0)  # inverted in a descending scan
    return (time if bounds.earliest else ~time), output_column(key[1], rows[:1].columns[0], 1).values.tolist()[0]


def _earliest(reader: ShardReader, device: str, key: SeriesKey) -> Point | None:
    totals = None if key[1] is DataType.TEXT else reader.series_totals([(device, *key)])[0]
    if totals is None:
        return _read(reader, device, key, SearchBounds(INT64_MIN, INT64_MAX, earliest=True))
    blocks = np.frombuffer(totals, BLOCK)
    return (blocks["first_time"].item(0), from_bits(key[1], blocks["first"]).item(0)) if totals else None


def _cached_latest(reader: ShardReader, device: str, key: SeriesKey) -> Point | None:
    snapshot, sequence = reader.snapshot, reader.snapshot.sequence
    cache_key = snapshot.instance_id, device, key
    entry: _CachedPoint | None = reader.latest_cache.get(cache_key)
    if entry is not None and entry.since <= sequence <= entry.until:
        return entry.point
    # only inserts followed, all still in memtables
    if entry is not None and snapshot.settled <= entry.until < sequence:
        point = _latest_in_memory(snapshot, device, key, entry.until, entry.point)
        since = entry.since if point is entry.point else sequence
    else:
        point, since = _latest(reader, device, key), sequence
    size = len(point[1]) if point is not None and key[1] is DataType.TEXT else 0
    if size <= CACHED_STRING_BYTES_MAX and (entry is None or entry.until < sequence):
        reader.latest_cache.put(cache_key, _CachedPoint(since, sequence, point), ENTRY_BYTES + size)
    return point


def _latest_in_memory(
    snapshot: ShardSnapshot, device: str, key: SeriesKey, after: int, point: Point | None, high: int = INT64_MAX
) -> Point | None:
    """Return the latest of `point` and the series' memtable writes after a sequence number, ignoring deletions."""
    for memtable in snapshot.memtables:
        written = memtable.latest(device, key, after, snapshot.sequence, high)
        if written is not None and (point is None or written[0] >= point[0]):
            point = written
    return point


def _latest_unflushed(snapshot: ShardSnapshot, device: str, key: SeriesKey, high: int) -> Point | None:
    """Return the latest point up to `high` if it is in a memtable and newer than all files, otherwise None."""
    if not snapshot.memtables or any(tombstone.sequence for tombstone in snapshot.tombstones):
        return None
    point = _latest_in_memory(snapshot, device, key, 0, None, high)
    return point if point is not None and all(file.info.last_time < point[0] for file in snapshot.files) else None


def _latest(reader: ShardReader, device: str, key: SeriesKey) -> Point | None:
    snapshot = reader.snapshot
    spans = [span for file in snapshot.files if (span := file.last_span(device)) is not None]
    first, last = max(spans, key=itemgetter(1), default=(INT64_MIN, INT64_MIN))
    if not any(tombstone.sequence for tombstone in snapshot.tombstones):
        point = _latest_in_memory(snapshot, device, key, 0, None)
        if point is not None and point[0] > last:
            return point
    # Earlier groups are opened only if the one that ends last has no point of the series.
    point = _read(reader, device, key, SearchBounds(first, INT64_MAX, earliest=False)) if spans else None
    return point or _read(reader, device, key, SearchBounds(INT64_MIN, INT64_MAX, earliest=False))
