"""Reads packed shards without unpacking them."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import cached_property
from typing import Protocol

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.storage.chunk.pool import FilePool
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.read.reader import ShardReader
from iotdb_cluster.storage.shards.latest_cache import LatestCache
from iotdb_cluster.storage.shards.packed import PackedShard
from iotdb_cluster.storage.shards.snapshot import ShardSnapshot, SharedRows
from iotdb_cluster.storage.shared.parts import FilePart, whole_file
from iotdb_cluster.storage.types import FileInfo, ShardId


class PackedShardStore(Protocol):
    """The part of a `Store` that the readers of its packed shards use."""

    directory: str
    pool: FilePool
    last_points: LatestCache

    def mark_instance_corrupt(self, shard_id: ShardId, instance_id: int, reason: str) -> None: ...


class PackedFiles:
    """Opens files for the readers of some packed shards, on whichever thread first needs one.

    `unpin` is called when it is closed. Without one, the caller keeps the files on disk and need not close it.
    """

    __slots__ = ("_acquired", "_lock", "_unpin", "is_closed", "shared_by_number", "store")

    def __init__(self, store: PackedShardStore, unpin: Callable[[], None] | None = None) -> None:
        self.store = store
        self.is_closed = False
        self.shared_by_number: dict[int, ChunkFile] = {}
        self._unpin = unpin
        self._lock = threading.Lock()
        self._acquired: dict[str, ChunkFile] = {}  # from the pool, by path

    def open(self, info: FileInfo) -> ChunkFile:
        """Return the reader of a file, or of the whole file that has a part."""
        with self._lock:
            if self.is_closed or self._unpin is None:
                return self.store.pool.open_unshared(info)
            if info.path not in self._acquired:
                self._acquired[info.path] = self.store.pool.acquire(info)
            return self._acquired[info.path]

    def close(self) -> None:
        with self._lock:
            was_closed, self.is_closed = self.is_closed, True
        if was_closed:
            return
        for path in self._acquired:
            self.store.pool.release(path)
        if self._unpin is not None:
            self._unpin()


class PackedShardReader(ShardReader):
    """A reader that decodes its shard and opens the file only when `snapshot` is first used.

    A request can create thousands that it never uses. Closing one closes all that have the same `files`.
    """

    met_corruption = False

    def __init__(self, files: PackedFiles, database_id: int, shard_key: int, packed: PackedShard) -> None:
        self._files = files
        self._database_id = database_id
        self._shard_key = shard_key
        self._packed = packed

    @cached_property
    def snapshot(self) -> ShardSnapshot:  # type: ignore[override]  # never assigned here
        packed = self._packed
        infos = packed.decode(self._files.store.directory).state.files.values()
        files = tuple(FilePart.detached(self._files.open(info), info) for info in infos)
        return ShardSnapshot(self.shard_id, files, (), (), packed.sequence, packed.sequence, packed.instance_id)

    @property
    def latest_cache(self) -> LatestCache:
        return self._files.store.last_points

    @property
    def shard_id(self) -> ShardId:
        return ShardId(self._database_id, self._shard_key)

    @property
    def version(self) -> tuple[int, int]:
        return self._packed.instance_id, self._packed.sequence

    @property
    def is_closed(self) -> bool:
        return self._files.is_closed

    def shared_rows(self) -> SharedRows | None:
        if (part := self._packed.shared_part()) is None:
            return None
        number, first_time, last_time = part
        known = self._files.shared_by_number
        if number not in known:
            known[number] = whole_file(self.snapshot.files[0])
        return known[number], first_time, last_time

    def close(self) -> None:
        self._files.close()

    def report_corruption(self, error: CorruptData) -> None:
        self.met_corruption = True
        self._files.store.mark_instance_corrupt(self.shard_id, self._packed.instance_id, str(error))
