"""Estimates a node's data growth from the timestamps in its files, so it is available right after a restart."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from iotdb_cluster.storage import FileInfo, ShardId


@dataclass(slots=True)
class _Database:
    oldest: int
    recent_from: int  # earliest timestamp in the recent files
    recent_bytes: int = 0


def bytes_per_day(
    files: Iterable[tuple[ShardId, FileInfo]], now: int, interval: int, day: int, ttls: Mapping[int, int | None]
) -> float:
    """Estimate the bytes added per day, from the files of the current and the previous time partition.

    All times, including the `ttls` by database id, are in the timestamp unit. A database whose oldest points are
    already expiring does not grow.
    """
    since, databases = (now // interval - 1) * interval, dict[int, _Database]()
    for shard, info in files:
        database = databases.setdefault(shard.database_id, _Database(info.first_time, now))
        database.oldest = min(database.oldest, info.first_time)
        if since <= info.first_time <= now:
            database.recent_from = min(database.recent_from, info.first_time)
            database.recent_bytes += info.bytes
    total = 0.0
    for database_id, database in databases.items():
        ttl = ttls.get(database_id)
        if ttl is None or database.oldest > now - ttl + interval:
            total += database.recent_bytes * day / max(now - database.recent_from, day // 24)
    return total
