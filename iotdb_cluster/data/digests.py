"""Consistent views of a group's content, pinned while a worker reads them, for example to compute a digest."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterator, Mapping
from itertools import chain
from typing import Any, Self

from iotdb_cluster.common.errors import CorruptData, InvariantViolation
from iotdb_cluster.common.packing import pack_sliced
from iotdb_cluster.compat.schema_digests import digest_input
from iotdb_cluster.data.state import in_key_order
from iotdb_cluster.schema import SchemaTree, TreeSnapshot
from iotdb_cluster.storage import ShardId, ShardReader, Store
from iotdb_cluster.storage.read.pinned_store import PinnedStore


class PinnedState:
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


class WholePinnedState(PinnedState):
    """A view of all `shards` of a group, which is created without visiting each."""

    def __init__(self, store: Store, shards: Collection[tuple[int, int]], trees: Mapping[int, SchemaTree]) -> None:
        for shard_id, reason in sorted(store.corrupt.items()):
            if shard_id in shards:
                raise CorruptData(reason)
        super().__init__(store, {}, trees)
        self._keys = list(shards)
        self._pinned: PinnedStore | None = store.pin_all()

    def all_readers(self) -> Iterator[tuple[tuple[int, int], ShardReader]]:
        """Yield the key and the reader of each shard, in order. Call on a worker."""
        for key in chain.from_iterable(in_key_order(self._keys)):
            if self._pinned is None:
                raise InvariantViolation("a pinned group is read after it was closed")
            yield key, self._pinned.reader(ShardId(*key))

    def close(self) -> None:
        pinned, self._pinned = self._pinned, None
        if pinned is not None:
            pinned.close()


class ReplicaDigest(WholePinnedState):
    """A hash over a group's content at a log position; equal on equal replicas, whatever their files look like."""

    def __init__(
        self,
        store: Store,
        shards: Collection[tuple[int, int]],
        trees: Mapping[int, SchemaTree],
        state: Mapping[str, Any],
        imports: list[bytes],
    ) -> None:
        """Pin a replica's content. `state` is its captured state without schemas and points. Raises CorruptData."""
        super().__init__(store, shards, trees)
        self._state = state
        self._imports = imports

    def compute(self) -> str:
        """Compute the replica's digest. Call on a worker. Raises CorruptData if a shard is corrupt."""
        buffers = [digest_input(tree) for tree in self.trees.values()] + self._imports
        hasher = hashlib.sha256(pack_sliced(self._state, buffers))
        for (database_id, shard_key), reader in self.all_readers():
            hasher.update(f"{database_id} {shard_key} {reader.digest()}\n".encode())
        return hasher.hexdigest()
