"""Reads a packed shard without unpacking it."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import cached_property
from typing import Protocol

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.storage.chunk.pool import FilePool
from iotdb_cluster.storage.read.reader import ShardReader
from iotdb_cluster.storage.shards.latest_cache import LatestCache
from iotdb_cluster.storage.shards.packed import PackedShard
from iotdb_cluster.storage.shards.snapshot import ShardSnapshot
from iotdb_cluster.storage.shared.parts import FilePart
from iotdb_cluster.storage.types import ShardId

_OPENING = threading.Lock()  # a lock for each reader would cost as much as the rest of it


class PackedShardStore(Protocol):
    """The part of a `Store` that the readers of its packed shards use."""

    directory: str
    pool: FilePool
    last_points: LatestCache

    def mark_instance_corrupt(self, shard_id: ShardId, instance_id: int, reason: str) -> None: ...


class PackedShardReader(ShardReader):
    """A reader that decodes its shard and opens the file only when `snapshot` is first used, on whichever thread.

    `unpin` is called when it is closed. Without one, the caller keeps the file on disk and need not close the reader.
    """

    def __init__(
        self, store: PackedShardStore, shard_id: ShardId, packed: PackedShard, unpin: Callable[[], None] | None
    ) -> None:
        self.latest_cache = store.last_points
        self.met_corruption = False
        self._closed = False
        self._store = store
        self._shard_id = shard_id
        self._packed = packed
        self._unpin = unpin
        self._acquired: list[str] = []  # paths of files of the pool

    @cached_property
    def snapshot(self) -> ShardSnapshot:  # type: ignore[override]  # never assigned here
        pool, packed = self._store.pool, self._packed
        infos = packed.decode(self._store.directory).state.files.values()
        with _OPENING:
            if self._closed or self._unpin is None:
                files = tuple(FilePart.detached(pool.open_unshared(info), info) for info in infos)
            else:
                files = tuple(FilePart.detached(pool.acquire(info), info) for info in infos)
                self._acquired += [info.path for info in infos]
        return ShardSnapshot(self._shard_id, files, (), (), packed.sequence, packed.sequence, packed.instance_id)

    @property
    def shard_id(self) -> ShardId:
        return self._shard_id

    @property
    def version(self) -> tuple[int, int]:
        return self._packed.instance_id, self._packed.sequence

    def close(self) -> None:
        with _OPENING:
            was_closed, self._closed = self._closed, True
        if was_closed:
            return
        for path in self._acquired:
            self._store.pool.release(path)
        if self._unpin is not None:
            self._unpin()

    def report_corruption(self, error: CorruptData) -> None:
        self.met_corruption = True
        self._store.mark_instance_corrupt(self._shard_id, self._packed.instance_id, str(error))
