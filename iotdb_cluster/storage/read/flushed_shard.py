"""A shard as of its last flush, pinned for a snapshot or a backup."""

from __future__ import annotations

from typing import NamedTuple

from iotdb_cluster.storage.disk.manifest import ManifestState
from iotdb_cluster.storage.read.reader import ShardReader
from iotdb_cluster.storage.shards.fingerprint import ShardFingerprint, fingerprint_of
from iotdb_cluster.storage.types import ShardId


class FlushedShard(NamedTuple):
    """A shard as of its last flush, with the name of its directory. Its files stay on disk until `reader` is closed."""

    id: ShardId
    name: str
    state: ManifestState
    reader: ShardReader

    @property
    def fingerprint(self) -> ShardFingerprint:
        return fingerprint_of(self.id, self.name, self.state)
