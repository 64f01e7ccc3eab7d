"""Finds the latest points of one device's series in one shard. For a few devices, this is faster than using arrays."""

from __future__ import annotations

from collections.abc import Sequence
from operator import itemgetter
from typing import NamedTuple

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.sparse_columns import SparseColumn
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.chunk.counters import ScanCounters
from iotdb_cluster.storage.latest.bounds import SearchBounds
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.rows.row_set import RowSet
from iotdb_cluster.storage.shards.latest_cache import ENTRY_BYTES
from iotdb_cluster.storage.shards.snapshot import ShardSnapshot, SnapshotReader
from iotdb_cluster.storage.shared.parts import whole_file
from iotdb_cluster.storage.types import Point

CACHED_STRING_BYTES_MAX = 1_024
# Series are read together if there are this many for each group that a file has of their device.
JOINT_SERIES_MIN = tunable(8, tests=(1, 2))

type Points = dict[SeriesKey, Point]


class DeviceRead(NamedTuple):
    """One device in one shard, and the counters of the query that reads it."""

    reader: SnapshotReader
    device: str
    counters: ScanCounters


class _CachedPoint(NamedTuple):
    """A cached latest point, valid for the shard's sequence numbers from `since` to `until`."""

    since: int
    until: int
    point: Point | None


def has_device(snapshot: ShardSnapshot, device: str) -> bool:
    """Return whether a shard may have rows of a device. Raises CorruptData."""
    in_memory = any(memtable.names.find(device) >= 0 for memtable in snapshot.memtables)
    return in_memory or any(file.has_device(device) for file in snapshot.files)


def device_points(read: DeviceRead, wanted: Sequence[SeriesKey], bounds: SearchBounds) -> Points:
    """Return the latest or earliest live point within the bounds of each series that has one. Raises CorruptData."""
    low, high, earliest = bounds
    if earliest:
        return _read(read, wanted, bounds)
    if (low, high) == (INT64_MIN, INT64_MAX):
        return _cached_latest(read, wanted)
    points = {} if high == INT64_MAX else _latest_unflushed(read.reader.snapshot, read.device, wanted, high)
    if others := _without(wanted, points):
        points |= _cached_latest(read, others)
    within = {key: point for key, point in points.items() if low <= point[0] <= high}
    if len(within) == len(points):
        return points
    beyond = [key for key, point in points.items() if bounds.score(point[0]) > bounds.score_max]
    return within | _read(read, beyond, bounds)


def _without(wanted: Sequence[SeriesKey], points: Points) -> Sequence[SeriesKey]:
    return [key for key in wanted if key not in points] if points else wanted


def _are_read_together(snapshot: ShardSnapshot, device: str, count: int) -> bool:
    """Return whether `count` series of a device share their time columns enough for one scan to be the fastest read."""
    if count < JOINT_SERIES_MIN:
        return False
    return all(
        JOINT_SERIES_MIN * len(file.multi_device_groups((device,))) <= count for file in map(whole_file, snapshot.files)
    )


def _read(read: DeviceRead, wanted: Sequence[SeriesKey], bounds: SearchBounds) -> Points:
    """Read a device's rows from one end of the bounds, until each series has a point."""
    is_joint = _are_read_together(read.reader.snapshot, read.device, len(wanted))
    points: Points = {}
    for keys in [wanted] if is_joint else interruptible([key] for key in wanted):
        points |= _read_together(read, keys, bounds)
    return points


def _read_together(read: DeviceRead, wanted: Sequence[SeriesKey], bounds: SearchBounds) -> Points:
    low, high, earliest = bounds
    points: Points = {}
    while wanted and low <= high:
        total = len(wanted) + len(points)
        for rows in read.reader.rows(read.device, wanted, low, high, earliest, read.counters):
            _add_first_points(points, wanted, rows, earliest)
            if 2 * (total - len(points)) <= len(wanted):  # a new scan reads at most half as many columns
                reached = rows.times.item(-1)
                low, high = (reached + 1, high) if earliest else (low, ~reached - 1)
                break
        else:
            break
        wanted = _without(wanted, points)
    return points


def _add_first_points(points: Points, wanted: Sequence[SeriesKey], rows: RowSet, earliest: bool) -> None:
    """Add the first value of each column that has no point yet. The times of a descending scan are inverted."""
    for key, column in zip(wanted, rows.columns, strict=True):
        if column is None or key in points:
            continue
        if isinstance(column, SparseColumn):
            if not len(column.rows):
                continue
            row = column.rows.item(0)
            value = column.cells[:1]
        else:
            row = 0 if column.valid is None else int(column.valid.argmax())
            if column.valid is not None and not column.valid.item(row):
                continue
            value = column.values[row : row + 1]
        time = rows.times.item(row)
        points[key] = time if earliest else ~time, value.tolist()[0]


def _cached_latest(read: DeviceRead, wanted: Sequence[SeriesKey]) -> Points:
    snapshot, sequence = read.reader.snapshot, read.reader.snapshot.sequence
    points: Points = {}
    outdated: dict[SeriesKey, _CachedPoint | None] = {}
    for key in wanted:
        entry: _CachedPoint | None = read.reader.latest_cache.get((snapshot.instance_id, read.device, key))
        if entry is None or not entry.since <= sequence <= entry.until:
            outdated[key] = entry
        elif entry.point is not None:
            points[key] = entry.point
    if not outdated:
        return points
    for key, renewed in _renew(read, outdated).items():
        point, entry = renewed.point, outdated[key]
        if point is not None:
            points[key] = point
        size = len(point[1]) if point is not None and key[1] is DataType.TEXT else 0
        if size <= CACHED_STRING_BYTES_MAX and (entry is None or entry.until < sequence):
            read.reader.latest_cache.put((snapshot.instance_id, read.device, key), renewed, ENTRY_BYTES + size)
    return points


def _renew(read: DeviceRead, entries: dict[SeriesKey, _CachedPoint | None]) -> dict[SeriesKey, _CachedPoint]:
    """Return a cache entry for the reader's snapshot in place of each missing or outdated one."""
    snapshot, sequence = read.reader.snapshot, read.reader.snapshot.sequence
    unknown = []
    by_age: dict[int, dict[SeriesKey, _CachedPoint]] = {}
    for key, entry in entries.items():
        # only inserts followed, all still in memtables
        if entry is not None and snapshot.settled <= entry.until < sequence:
            by_age.setdefault(entry.until, {})[key] = entry
        else:
            unknown.append(key)
    points = _latest(read, unknown) if unknown else {}
    renewed = {key: _CachedPoint(sequence, sequence, points.get(key)) for key in unknown}
    for until, known in by_age.items():
        written = _latest_in_memory(snapshot, read.device, list(known), until)
        for key, (since, _, point) in known.items():
            if (newer := written.get(key)) is not None and (point is None or newer[0] >= point[0]):
                renewed[key] = _CachedPoint(sequence, sequence, newer)
            else:
                renewed[key] = _CachedPoint(since, sequence, point)
    return renewed


def _latest_in_memory(
    snapshot: ShardSnapshot, device: str, wanted: Sequence[SeriesKey], after: int, high: int = INT64_MAX
) -> Points:
    """Return the latest points among the memtables' writes after a sequence number, ignoring deletions."""
    points: Points = {}
    for memtable in snapshot.memtables:
        for key, written in memtable.latest(device, wanted, after, snapshot.sequence, high).items():
            if key not in points or written[0] >= points[key][0]:
                points[key] = written
    return points


def _latest_unflushed(snapshot: ShardSnapshot, device: str, wanted: Sequence[SeriesKey], high: int) -> Points:
    """Return those of the latest points up to `high` that are in a memtable and newer than all files."""
    if not snapshot.memtables or any(tombstone.sequence for tombstone in snapshot.tombstones):
        return {}
    flushed = max([file.info.last_time for file in snapshot.files], default=INT64_MIN - 1)
    points = _latest_in_memory(snapshot, device, wanted, 0, high)
    return {key: point for key, point in points.items() if point[0] > flushed}


def _latest(read: DeviceRead, wanted: Sequence[SeriesKey]) -> Points:
    snapshot = read.reader.snapshot
    spans = [span for file in snapshot.files if (span := file.last_span(read.device)) is not None]
    first, last = max(spans, key=itemgetter(1), default=(INT64_MIN, INT64_MIN))
    points: Points = {}
    if not any(tombstone.sequence for tombstone in snapshot.tombstones):
        points = {
            key: point for key, point in _latest_in_memory(snapshot, read.device, wanted, 0).items() if point[0] > last
        }
    # Earlier groups are opened only for the series that have no point in the one that ends last.
    for low, high in (first, INT64_MAX), (INT64_MIN, first - 1):
        if low <= high and (wanted := _without(wanted, points)):
            points |= _read(read, wanted, SearchBounds(low, high, earliest=False))
    return points
