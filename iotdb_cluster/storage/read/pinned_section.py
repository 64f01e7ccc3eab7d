"""The shards of a section as of their last flush, pinned for a snapshot or a backup."""

from __future__ import annotations

from hashlib import sha256

from iotdb_cluster.storage.disk.manifest import manifest_bytes
from iotdb_cluster.storage.read.flushed_shard import FlushedShard
from iotdb_cluster.storage.shards.sections import SectionKey


class PinnedSection:
    """The shards of a section, whose files stay on disk until `release`. It may be used on any thread."""

    def __init__(self, key: SectionKey, shards: list[FlushedShard]) -> None:
        self.key = key
        self._shards = shards

    def digest(self) -> bytes:
        """Return a hash of the shards' names and manifests, without decoding them. A restart does not change it."""
        return sha256(b"".join(shard.name.encode() + manifest_bytes(shard.state) for shard in self._shards)).digest()

    def shards(self) -> list[FlushedShard]:
        """Decode the shards, in the order of their keys. Their readers need not be closed."""
        return self._shards
