"""Hands the shards of a shared file with dead parts to compaction, once the file is due for its rewrite.

When slots move away, nearly every shared file loses a part. Their shards stay packed while they wait, and are then
unpacked only as fast as compaction takes them.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Container

from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.storage.maintenance.compaction_policy import begin_rewrite_wait
from iotdb_cluster.storage.maintenance.sharing import stranded_parts
from iotdb_cluster.storage.shards.shard import Shard
from iotdb_cluster.storage.shards.table import ShardTable
from iotdb_cluster.storage.shared.parts import SharedFile
from iotdb_cluster.storage.types import ShardId

WOKEN_SHARDS_MAX = tunable(512, tests=(4,))  # until compaction has finished with them; enough for two jobs
WAKING_STEP_SHARDS = 256  # enough for one job


class StrandedShards:
    """The shared files of a store that await a rewrite. Use it on the event loop."""

    def __init__(self, table: ShardTable, corrupt: Container[ShardId]) -> None:
        self._table = table
        self._corrupt = corrupt
        self._waiting: dict[SharedFile, None] = {}  # an ordered set
        self._due: deque[tuple[SharedFile, deque[ShardId]]] = deque()  # with the shards that are not woken yet
        self._woken: dict[ShardId, Shard] = {}

    def add(self, file: SharedFile) -> None:
        """Record that a file has a dead part. Once it is due, each of its shards keeps itself ready for compaction."""
        if not file.was_due:
            self._waiting[file] = None

    def wake(self, now_ms: float) -> bool:
        """Make some shards of due files ready for compaction. Return whether another call could wake more at once."""
        has_further_due = self._collect_due(now_ms)
        self._woken = {key: shard for key, shard in self._woken.items() if not (shard.dropped or key in self._corrupt)}
        for _ in range(min(WAKING_STEP_SHARDS, WOKEN_SHARDS_MAX - len(self._woken))):
            if not self._due:
                break
            shard_ids = self._due[0][1]
            shard = self._table.get(shard_ids.popleft())
            if not shard_ids:
                self._due.popleft()
            if shard is not None:
                shard.mark_changed()
                self._woken[shard.id] = shard
        return (bool(self._due) or has_further_due) and len(self._woken) < WOKEN_SHARDS_MAX

    def _collect_due(self, now_ms: float) -> bool:
        """List the shards of as many due files as may be woken. Return whether further files are due."""
        listed_count = sum([len(rest) for _, rest in self._due])
        has_further_due = False
        for file in list(self._waiting):
            if file.rewrite_from_ms == math.inf:
                begin_rewrite_wait(file, now_ms)
            if not file.users:
                del self._waiting[file]
            elif file.is_due(now_ms) and listed_count >= WOKEN_SHARDS_MAX:
                has_further_due = True
            elif file.is_due(now_ms):
                del self._waiting[file]
                file.was_due = True
                file.rewrite_from_ms = min(file.rewrite_from_ms, now_ms)  # its shards must find it due from now on
                self._due.append((file, deque(file.shards)))
                listed_count += len(self._due[-1][1])
        return has_further_due

    def note_examined(self, shard: Shard) -> None:
        """Record that a shard has no urgent work. Its file may have had dead parts since before the start."""
        self._woken.pop(shard.id, None)
        for part in stranded_parts(shard):
            self.add(part.shared)

    def hastened(self) -> list[ShardId]:
        """Return one shard for each file that a FULL MERGE has to rewrite, and whose shards are not all woken yet."""
        waiting = [(file, file.first_shard) for file in self._waiting if file.users]
        due = [(file, rest[0]) for file, rest in self._due]
        return [shard_id for file, shard_id in (*waiting, *due) if file.rewrite_from_ms == -math.inf]
