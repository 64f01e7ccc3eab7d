"""Shares the reader of a chunk file between its users, and keeps its parsed index for a while after the last one."""

from __future__ import annotations

import threading

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.storage.chunk.caches import FileCache
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.types import FileInfo

IDLE_FILES_MAX = tunable(4_096, tiny_shard_caches=1)  # per store, on a node of 1 GiB
IDLE_FILE_BYTES = 4 * KIB  # the memory of a reader with its index


class FilePool:
    """The readers of a store's shared files, and of the files of its packed shards. Thread-safe.

    A file keeps its descriptor only while it has users, so nothing has to be closed when an idle one is evicted.
    """

    def __init__(self, files: FileSystem, cache: FileCache) -> None:
        self._files = files
        self._cache = cache
        self._lock = threading.Lock()
        self._in_use: dict[str, tuple[ChunkFile, int]] = {}  # by path, with the number of users
        self._idle = Cache[str, ChunkFile](
            "idle_files", bytes_max=IDLE_FILES_MAX * IDLE_FILE_BYTES, grows=True, scanned=True
        )

    def acquire(self, info: FileInfo) -> ChunkFile:
        """Return the reader of a file, or of the whole file that has a part. Call `release` once for each call."""
        with self._lock:
            file, users = self._in_use.get(info.path) or (self._idle_or_new(info), 0)
            self._in_use[info.path] = file, users + 1
        return file

    def _idle_or_new(self, info: FileInfo) -> ChunkFile:
        file = self._idle.get(info.path)
        if file is None:
            return ChunkFile(self._files, info.whole_file(), self._cache)
        self._idle.pop(info.path)
        return file

    def release(self, path: str) -> None:
        with self._lock:
            file, users = self._in_use.pop(path)
            if users > 1:
                self._in_use[path] = file, users - 1
                return
            file.close_descriptor()
            if file.has_index:
                self._idle.put(path, file, IDLE_FILE_BYTES)

    def open_unshared(self, info: FileInfo) -> ChunkFile:
        """Return a reader that need not be released, because it opens the file for each read."""
        return ChunkFile(self._files, info.whole_file(), self._cache, keeps_descriptor=False)

    def forget(self, path: str) -> None:
        """Discard what is cached of a file that is about to be deleted."""
        if (file := self._idle.pop(path)) is not None:
            file.close()

    def close(self) -> None:
        with self._lock:
            for file, _ in self._in_use.values():
                file.close()
            self._idle.clear()
