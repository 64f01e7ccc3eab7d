"""The shards of a section as of their last flush, pinned for a snapshot or a backup."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from hashlib import sha256

from iotdb_cluster.storage.read.flushed_shard import FlushedShard
from iotdb_cluster.storage.read.packed_reader import PackedFiles, PackedShardReader, PackedShardStore
from iotdb_cluster.storage.sections import SectionKey
from iotdb_cluster.storage.shards.packed import PackedShard, encode_flushed


class PinnedSection:
    """The shards of a section, whose files stay on disk until `release`. It may be used on any thread.

    `members` is in the order of the shards' keys, and `unpin` releases the packed ones.
    """

    __slots__ = ("_members", "_store", "_unpacked", "_unpin", "key")

    def __init__(
        self,
        store: PackedShardStore,
        key: SectionKey,
        members: Sequence[FlushedShard | PackedShard],
        unpin: Callable[[], None],
    ) -> None:
        self.key = key
        self._store = store
        self._members = members
        self._unpacked = [shard for shard in members if not isinstance(shard, PackedShard)]
        self._unpin = unpin

    @property
    def unpacked_count(self) -> int:
        return len(self._unpacked)

    def __len__(self) -> int:
        return len(self._members)

    def digest(self) -> bytes:
        """Return a hash of the shards' names and manifests, without decoding them. A restart does not change it."""
        records = [
            shard.record if isinstance(shard, PackedShard) else encode_flushed(shard.id, shard.name, shard.state)
            for shard in self._members
        ]
        return sha256(b"".join(records)).digest()

    def shards(self) -> list[FlushedShard]:
        """Decode the shards, in the order of their keys. Their readers need not be closed."""
        return [self._decode(shard) if isinstance(shard, PackedShard) else shard for shard in self._members]

    def _decode(self, packed: PackedShard) -> FlushedShard:
        shard = packed.decode(self._store.directory)
        reader = PackedShardReader(PackedFiles(self._store), *shard.id, packed)
        return FlushedShard(shard.id, shard.name, shard.state, reader)

    def release(self) -> None:
        """Unpin the files. Call this once."""
        self._unpin()
        for shard in self._unpacked:
            shard.reader.close()
