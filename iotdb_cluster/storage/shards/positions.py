"""The positions that the files of a store's shards will reach, captured for a checkpoint."""

from __future__ import annotations

from iotdb_cluster.common.errors import InvariantViolation
from iotdb_cluster.storage.shards.packed import PackedShard
from iotdb_cluster.storage.shards.table import ShardTable, find_in
from iotdb_cluster.storage.types import Position, ShardId


class FlushedPositions:
    """The position of each shard once its present memtables are flushed.

    Create it on the event loop, where it visits only the unpacked shards. Then use it on any thread.
    """

    def __init__(self, table: ShardTable) -> None:
        self._sections, unpacked = table.snapshot()
        self._unpacked = {shard.id: shard.position_after_flush() for shard in unpacked}

    def of(self, shard_id: tuple[int, int]) -> Position:
        shard = find_in(self._sections, shard_id)
        if shard is None:
            raise InvariantViolation(f"shard {ShardId(*shard_id)} is not open")
        return shard.flushed if isinstance(shard, PackedShard) else self._unpacked[shard.id]
