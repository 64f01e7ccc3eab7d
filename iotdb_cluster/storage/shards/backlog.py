"""Tracks the shards that compaction must look at, so that unchanged shards cost nothing."""

from __future__ import annotations

import math

from iotdb_cluster.common.shard_keys import key_bucket
from iotdb_cluster.storage.types import ShardId


class CompactionBacklog:
    """The changed shards of a store, by database. Databases, and the shards of each, are served round-robin."""

    def __init__(self) -> None:
        self.unsurveyed: dict[ShardId, None] = {}  # an ordered set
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
