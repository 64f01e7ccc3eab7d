"""Tracks the shards that compaction must look at, so that unchanged shards cost nothing."""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator

from iotdb_cluster.common.shard_keys import key_bucket, key_partition
from iotdb_cluster.storage.types import ShardId

WOKEN_SHARDS_MAX = 1_024  # postponements that one search ends, on the event loop


class OutdatedShards:
    """The shards that have files of earlier versions, and the total size of those files."""

    def __init__(self) -> None:
        self.bytes = 0
        self._bytes_by_shard: dict[ShardId, int] = {}
        self._by_partition: list[tuple[int, ShardId]] = []  # sorted

    def __contains__(self, shard_id: ShardId) -> bool:
        return shard_id in self._bytes_by_shard

    def set_bytes(self, shard_id: ShardId, size: int) -> None:
        entry = key_partition(shard_id.shard_key), shard_id
        if shard_id in self:
            self.bytes -= self._bytes_by_shard.pop(shard_id)
            del self._by_partition[bisect_left(self._by_partition, entry)]
        if size:
            self.bytes += size
            self._bytes_by_shard[shard_id] = size
            insort(self._by_partition, entry)

    def newest_first(self) -> Iterator[ShardId]:
        return (shard_id for _, shard_id in reversed(self._by_partition))


class _ReadyShards:
    """The shards of one database that compaction has to examine, sorted within each bucket."""

    def __init__(self) -> None:
        self.by_bucket: dict[int, list[ShardId]] = {}
        self.last_served: ShardId | None = None

    def add(self, shard_id: ShardId) -> None:
        shards = self.by_bucket.setdefault(key_bucket(shard_id.shard_key), [])
        shards[bisect_left(shards, shard_id) : bisect_right(shards, shard_id)] = [shard_id]

    def discard(self, shard_id: ShardId) -> None:
        bucket = key_bucket(shard_id.shard_key)
        shards = self.by_bucket.get(bucket, [])
        del shards[bisect_left(shards, shard_id) : bisect_right(shards, shard_id)]
        if not shards:
            self.by_bucket.pop(bucket, None)

    def in_turn(self) -> Iterator[list[ShardId]]:
        """Yield a copy of each bucket's shards. Buckets and shards start after the one that was served last."""
        last = self.last_served
        last_bucket = -1 if last is None else key_bucket(last.shard_key)
        for bucket in sorted(self.by_bucket, key=lambda bucket: (bucket <= last_bucket, bucket)):
            shards = self.by_bucket[bucket]
            start = 0 if last is None else bisect_right(shards, last)
            yield shards[start:] + shards[:start]


class CompactionBacklog:
    """The shards of a store that may need compaction. Databases, and the shards of each, are served round-robin.

    Such a shard is either *ready* to be examined, or *postponed* until a time or its next change.
    """

    def __init__(self) -> None:
        self.unsurveyed: dict[ShardId, None] = {}  # an ordered set
        self.settled: dict[ShardId, None] = {}  # an ordered set of those whose manifest should be rewritten
        self.outdated = OutdatedShards()
        self._ready: dict[int, _ReadyShards] = {}  # by database
        self._due_databases: dict[int, None] = {}  # an ordered subset of `_ready`, least recently served first
        self._postponed_ms: dict[ShardId, float] = {}
        self._timetable: list[tuple[float, ShardId]] = []  # the same, sorted by time

    def add(self, shard_id: ShardId) -> None:
        """Record a change of a shard, which makes it ready."""
        self.unsurveyed[shard_id] = None
        self.settled.pop(shard_id, None)
        self._make_ready(shard_id)

    def _make_ready(self, shard_id: ShardId) -> None:
        self._end_postponement(shard_id)
        if shard_id.database_id not in self._ready:
            self._ready[shard_id.database_id] = _ReadyShards()
        self._ready[shard_id.database_id].add(shard_id)
        self._due_databases[shard_id.database_id] = None

    def _end_postponement(self, shard_id: ShardId) -> None:
        due_ms = self._postponed_ms.pop(shard_id, None)
        if due_ms is not None:
            del self._timetable[bisect_left(self._timetable, (due_ms, shard_id))]

    def remove(self, shard_id: ShardId) -> None:
        """Forget a shard that needs no compaction."""
        self._end_postponement(shard_id)
        ready = self._ready.get(shard_id.database_id)
        if ready is not None:
            ready.discard(shard_id)
            if not ready.by_bucket:
                del self._ready[shard_id.database_id]
                self._due_databases.pop(shard_id.database_id, None)

    def drop(self, shard_id: ShardId) -> None:
        """Forget everything about a shard that was dropped."""
        self.remove(shard_id)
        self.settled.pop(shard_id, None)
        self.unsurveyed.pop(shard_id, None)
        self.outdated.set_bytes(shard_id, 0)

    def postpone(self, shard_id: ShardId, due_ms: float) -> None:
        """Skip a shard until this time, which may be infinite, or its next change."""
        self.remove(shard_id)
        self._postponed_ms[shard_id] = due_ms
        insort(self._timetable, (due_ms, shard_id))

    def make_all_due(self) -> None:
        self._postponed_ms = dict.fromkeys(self._postponed_ms, -math.inf)
        self._timetable = [(-math.inf, shard_id) for shard_id in sorted(self._postponed_ms)]
        self._due_databases = dict.fromkeys(self._ready)

    @property
    def next_due_ms(self) -> float:
        """The earliest time until which a shard is postponed; infinity if there is none."""
        return self._timetable[0][0] if self._timetable else math.inf

    def due_databases(self, now_ms: float) -> list[int]:
        """Make the shards ready whose time has come, up to a limit, and return the databases to examine."""
        for _ in range(min(len(self._timetable), WOKEN_SHARDS_MAX)):
            due_ms, shard_id = self._timetable[0]
            if due_ms > now_ms:
                break
            self._make_ready(shard_id)
        return list(self._due_databases)

    def ready_buckets(self, database_id: int) -> Iterator[list[ShardId]]:
        """Yield a due database's ready shards, bucket by bucket."""
        return self._ready[database_id].in_turn()

    def record_served(self, shard_id: ShardId) -> None:
        if shard_id.database_id in self._ready:
            self._ready[shard_id.database_id].last_served = shard_id
        self.end_turn(shard_id.database_id, stays_due=True)

    def end_turn(self, database_id: int, *, stays_due: bool) -> None:
        """Put a database last, or skip it until another of its shards becomes ready."""
        self._due_databases.pop(database_id, None)
        if stays_due and database_id in self._ready:
            self._due_databases[database_id] = None
