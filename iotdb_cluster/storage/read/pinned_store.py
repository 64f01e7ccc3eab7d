"""All shards of a store at one point in time, including their memtables."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from iotdb_cluster.common.errors import InvariantViolation
from iotdb_cluster.storage.read.packed_reader import PackedFiles, PackedShardReader, PackedShardStore
from iotdb_cluster.storage.read.reader import ShardReader
from iotdb_cluster.storage.sections import SectionKey
from iotdb_cluster.storage.shards.packed import PackedShard
from iotdb_cluster.storage.shards.table import Section, find_in
from iotdb_cluster.storage.types import ShardId


class PinnedStore:
    """The readers of a store's shards, for any thread. `unpacked` has those of the unpacked shards in `sections`."""

    def __init__(
        self,
        store: PackedShardStore,
        sections: Mapping[SectionKey, Section],
        unpacked: Mapping[ShardId, ShardReader],
        unpin: Callable[[], None],
    ) -> None:
        self._store = store
        self._sections = sections
        self._unpacked = unpacked
        self._unpin = unpin

    def reader(self, shard_id: ShardId) -> ShardReader:
        """Return a reader that is valid until `close`, and need not be closed itself."""
        shard = find_in(self._sections, shard_id)
        if shard is None:
            raise InvariantViolation(f"shard {shard_id} is not open")
        if isinstance(shard, PackedShard):
            return PackedShardReader(PackedFiles(self._store), *shard_id, shard)
        return self._unpacked[shard_id]

    def close(self) -> None:
        """Unpin everything. Call this once."""
        self._unpin()
        for reader in self._unpacked.values():
            reader.close()
