"""Estimates a node's data growth from the timestamps in its files, so it is available right after a restart."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from iotdb_cluster.storage import FileInfo, UnitId


@dataclass(slots=True)
class _Database:
    oldest: int
    newer_from: int  # earliest timestamp in the recent files
    newer_bytes: int = 0


def bytes_per_day(
    files: Iterable[tuple[UnitId, FileInfo]], now: int, interval: int, day: int, ttls: Mapping[int, int | None]
) -> float:
    """Estimate the bytes added per day, from the files of the current and the previous time partition.

    All times, including the `ttls` by database id, are in the timestamp unit. A database whose oldest points are
    already expiring does not grow.
    """
    since, found = (now // interval - 1) * interval, dict[int, _Database]()
    for unit, info in files:
        one = found.setdefault(unit.storage_group_id, _Database(info.first_time, now))
        one.oldest = min(one.oldest, info.first_time)
        if since <= info.first_time <= now:
            one.newer_from = min(one.newer_from, info.first_time)
            one.newer_bytes += info.bytes
    total = 0.0
    for number, one in found.items():
        ttl = ttls.get(number)
        if ttl is None or one.oldest > now - ttl + interval:
            total += one.newer_bytes * day / max(now - one.newer_from, day // 24)
    return total
