"""Tracks the shards that compaction must look at, so that unchanged shards cost nothing."""

from __future__ import annotations

import math
from bisect import bisect_left, insort
from collections.abc import Iterator

from iotdb_cluster.common.shard_keys import key_bucket, key_partition
from iotdb_cluster.storage.types import ShardId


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


class CompactionBacklog:
    """The changed shards of a store, by database. Databases, and the shards of each, are served round-robin."""

    def __init__(self) -> None:
        self.unsurveyed: dict[ShardId, None] = {}  # an ordered set
        self.outdated = OutdatedShards()
        self._shards: dict[int, set[ShardId]] = {}
        self._due_ms: dict[int, float] = {}  # by database, least recently served first
        self._last_served: dict[int, ShardId] = {}

    def add(self, shard_id: ShardId) -> None:
        """Record a change of a shard, which makes its database due."""
        self.unsurveyed[shard_id] = None
        self._shards.setdefault(shard_id.database_id, set()).add(shard_id)
        self._due_ms[shard_id.database_id] = -math.inf

    def remove(self, shard_id: ShardId) -> None:
        """Forget a shard that was dropped or needs no compaction."""
        shards = self._shards.get(shard_id.database_id, set())
        shards.discard(shard_id)
        if not shards:
            for by_database in (self._shards, self._due_ms, self._last_served):
                by_database.pop(shard_id.database_id, None)

    def make_all_due(self) -> None:
        self._due_ms = dict.fromkeys(self._shards, -math.inf)

    def next_due_ms(self, now_ms: float) -> float:
        """Return the earliest future time until which a database is postponed; infinity if there is none."""
        return min((due_ms for due_ms in self._due_ms.values() if due_ms > now_ms), default=math.inf)

    def due_databases(self, now_ms: float) -> list[int]:
        return [database_id for database_id, due_ms in self._due_ms.items() if due_ms <= now_ms]

    def shards_of(self, database_id: int) -> list[ShardId]:
        """Return a database's changed shards bucket by bucket, starting after the one that was served last."""
        last = self._last_served.get(database_id)

        def priority(shard: ShardId) -> tuple[bool, int, bool, int]:
            bucket = key_bucket(shard.shard_key)
            is_bucket_served = last is not None and bucket <= key_bucket(last.shard_key)
            return is_bucket_served, bucket, last is not None and shard <= last, shard.shard_key

        return sorted(self._shards[database_id], key=priority)

    def record_served(self, shard_id: ShardId) -> None:
        self._last_served[shard_id.database_id] = shard_id
        self.postpone(shard_id.database_id, -math.inf)

    def postpone(self, database_id: int, due_ms: float) -> None:
        """Put a database last, and skip it until this time or its next change."""
        if self._due_ms.pop(database_id, None) is not None and due_ms < math.inf:
            self._due_ms[database_id] = due_ms
