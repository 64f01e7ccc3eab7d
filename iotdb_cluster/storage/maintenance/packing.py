"""Decides which shards are packed, and lets compaction examine those that were packed when the store was opened."""

from __future__ import annotations

from collections import deque
from collections.abc import Container
from itertools import islice

from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.storage.maintenance.file_runs import TIER_BYTES
from iotdb_cluster.storage.sections import SectionKey
from iotdb_cluster.storage.shards.shard import Shard
from iotdb_cluster.storage.shards.table import ShardTable, is_packable
from iotdb_cluster.storage.types import ShardId

UNPACKED_SHARDS_MAX = tunable(256, tests=(2,), tiny_shard_caches=0)  # per store; those with work stay unpacked too
STEP_SHARDS = tunable(64, tests=(2,))  # packed, and unpacked for compaction, in one step: a few milliseconds
EXAMINED_SHARDS_MAX = 256  # unpacked for compaction and not yet examined


def starts_packed(shard: Shard, shard_count: int) -> bool:
    """Return whether a loaded shard is packed at once. A backup must see those that have outgrown a shared file."""
    is_outgrown = any(file.info.is_shared and file.info.bytes > TIER_BYTES for file in shard.files)
    return shard_count > UNPACKED_SHARDS_MAX and is_packable(shard) and not is_outgrown


class ShardPacking:
    """Keeps the number of a store's unpacked shards low. Use it on the event loop."""

    def __init__(self, table: ShardTable, corrupt: Container[ShardId]) -> None:
        self._table = table
        self._corrupt = corrupt
        self._candidates: deque[ShardId] = deque()  # the rest of a pass over the unpacked shards
        self._unexamined_sections: deque[SectionKey] = deque()
        self._unexamined: deque[ShardId] = deque()  # the rest of the current section
        self._being_examined: list[Shard] = []

    def examine_all(self) -> None:
        """Have compaction look at each shard once, as it does with any shard that is loaded."""
        if len(self._table.unpacked) < len(self._table):
            self._unexamined_sections = deque(self._table.section_keys())

    @property
    def has_unexamined(self) -> bool:
        return bool(self._unexamined or self._unexamined_sections)

    def step(self) -> bool:
        """Pack some shards, and hand some to compaction. Return whether another step could do more at once."""
        return self._pack_some() | self._examine_some()

    def _pack_some(self) -> bool:
        unpacked = self._table.unpacked
        excess = len(unpacked) - UNPACKED_SHARDS_MAX
        if excess <= 0:
            self._candidates.clear()
            return False
        if not self._candidates:
            self._candidates.extend(unpacked.copy())
        shard_ids = [self._candidates.popleft() for _ in range(min(STEP_SHARDS, len(self._candidates)))]
        self._table.pack(islice(filter(self._has_no_work, filter(None, map(unpacked.get, shard_ids))), excess))
        return bool(self._candidates)

    def _has_no_work(self, shard: Shard) -> bool:
        backlog = self._table.backlog
        is_waiting = shard.id in backlog.unsurveyed or shard.id in backlog.settled
        return shard.is_compacted and not is_waiting and shard.id not in self._corrupt and is_packable(shard)

    def _awaits_examination(self, shard: Shard) -> bool:
        """Return whether compaction has yet to see a shard. If a copy blocks it, the others must wait."""
        is_unseen = shard.id in self._table.backlog.unsurveyed or not shard.activity.is_observed
        return is_unseen and not shard.dropped and shard.id not in self._corrupt

    def _examine_some(self) -> bool:
        self._being_examined = list(filter(self._awaits_examination, self._being_examined))
        for _ in range(min(STEP_SHARDS, EXAMINED_SHARDS_MAX - len(self._being_examined))):
            while self._unexamined_sections and not self._unexamined:
                self._unexamined.extend(self._table.ids_in(self._unexamined_sections.popleft()))
            if not self._unexamined:
                break
            if (shard := self._table.get(self._unexamined.popleft())) is not None:
                shard.mark_changed()
                self._being_examined.append(shard)
        return self.has_unexamined and len(self._being_examined) < EXAMINED_SHARDS_MAX
