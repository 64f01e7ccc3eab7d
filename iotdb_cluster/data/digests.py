"""Consistent views of a group's content, pinned while a worker reads them, for example to compute a digest."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any, Self

from iotdb_cluster.common.packing import pack
from iotdb_cluster.compat.schema_digests import digest_input
from iotdb_cluster.schema import SchemaTree, TreeSnapshot
from iotdb_cluster.storage import ShardId, ShardReader, Store


class PinnedGroup:
    """A consistent view of a group's schemas and shards, pinned at construction.

    A worker may read them. As a context manager it unpins everything on exit, which must be on the event loop.
    """

    def __init__(self, store: Store, shards: Mapping[tuple[int, int], Any], trees: Mapping[int, SchemaTree]) -> None:
        """Pin the shards and snapshot the schemas. Raises CorruptData if a shard is corrupt."""
        self.readers: dict[tuple[int, int], ShardReader] = {}
        self.trees: dict[int, TreeSnapshot] = {}
        try:
            for key in sorted(shards):
                self.readers[key] = store.reader(ShardId(*key))
        except BaseException:
            self.close()
            raise
        self.trees.update((database_id, tree.snapshot()) for database_id, tree in sorted(trees.items()))

    def close(self) -> None:
        for reader in self.readers.values():
            reader.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class ReplicaDigest(PinnedGroup):
    """A hash over a group's content at a log position; equal on equal replicas, whatever their files look like."""

    def __init__(
        self,
        store: Store,
        shards: Mapping[tuple[int, int], Any],
        trees: Mapping[int, SchemaTree],
        state: Any,
        imports: list[bytes],
    ) -> None:
        """Pin a replica's content. `state` is its JSON state without schemas and points. Raises CorruptData."""
        super().__init__(store, shards, trees)
        self._state = state
        self._imports = imports

    def compute(self) -> str:
        """Compute the replica's digest. Call on a worker. Raises CorruptData if a shard is corrupt."""
        hasher = hashlib.sha256(pack(self._state, [digest_input(tree) for tree in self.trees.values()] + self._imports))
        for (database_id, shard_key), reader in self.readers.items():
            hasher.update(f"{database_id} {shard_key} {reader.digest()}\n".encode())
        return hasher.hexdigest()
