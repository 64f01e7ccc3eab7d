"""Measures the time and the reads needed to open a store of 10,000 chunk files.

Creates 100 shards of 100 files, without syncing. Each file has 10 rows of 2 series of 3 devices. Opening must take at
most 3 s (wall time, best of three, with cached files) and read at most a tenth of the files' bytes. Then one series of
one shard is read, which opens that shard's files.
"""

from __future__ import annotations

import tempfile
import time
from typing import Any

import numpy as np

from bench.storage import support
from iotdb_cluster.common.blocks import Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.world import File, RealFileSystem
from iotdb_cluster.storage import ShardId, Store, StoreOptions

LIMIT_S = 300
SHARDS, FILES = 100, 100
OPEN_MAX_S, READ_PART = 3.0, 10
ALL = (-(1 << 63), (1 << 63) - 1)


class _CountingFile:
    """A file wrapper that counts the bytes read and skips syncs."""

    def __init__(self, file: File, counts: dict[str, int], kind: str) -> None:
        self._file, self._counts, self._kind = file, counts, kind

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)

    def read(self, offset: int, length: int) -> bytes:
        data = self._file.read(offset, length)
        self._counts[f"{self._kind}_bytes"] += len(data)
        return data

    def sync(self) -> None:
        pass


class CountingFiles(RealFileSystem):
    """A real file system that counts opened files and bytes read, and skips syncs."""

    def __init__(self) -> None:
        self.counts = {"opens": 0, "chunk_bytes": 0, "manifest_bytes": 0}

    def open(self, path: str, *, create: bool = False) -> Any:
        self.counts["opens"] += 1
        kind = "chunk" if path.endswith(".chunk") else "manifest"
        return _CountingFile(super().open(path, create=create), self.counts, kind)

    def sync_directory(self, path: str) -> None:
        pass


def build(files: CountingFiles, directory: str, shards: int, files_per_shard: int) -> int:
    """Create the store, and return the total size of its chunk files."""
    store = Store.open(files, directory, StoreOptions())
    shape = shape_of(("s0", "s1"), (DataType.DOUBLE, DataType.DOUBLE))
    values = Column(DataType.DOUBLE, np.arange(10) / 4)
    for partition in range(shards):
        store.open_shard(ShardId(1, partition), (1, 0))
    for number in range(1, files_per_shard + 1):
        times = support.START_MS + number * 10_000 + np.arange(10) * 1_000
        for partition in range(shards):
            blocks = [Tablet(f"root.bench.d{device}", shape, times, [values, values]) for device in range(3)]
            store.write(ShardId(1, partition), 1, number, blocks)
        support.flush(store)
    size = sum(info.bytes for shard in store.shards() for info in store.files_of(shard))
    store.close()
    return size


def main() -> None:
    small = support.arguments(__doc__, LIMIT_S).small
    began = time.monotonic()
    shards, files_per_shard = (10, 10) if small else (SHARDS, FILES)
    with tempfile.TemporaryDirectory() as directory:
        size = build(CountingFiles(), directory, shards, files_per_shard)
        print(f"made {shards * files_per_shard} files of {size} bytes in {time.monotonic() - began:.1f} s", flush=True)
        best, counts = float("inf"), {}
        for _ in range(3):
            files = CountingFiles()
            start = time.perf_counter()
            store = Store.open(files, directory)
            if (seconds := time.perf_counter() - start) < best:
                best, counts = seconds, dict(files.counts)
            if len(store.shards()) != shards or store.corrupt:
                raise SystemExit(f"{len(store.shards())} shards are open, {len(store.corrupt)} corrupt")
            start = time.perf_counter()
            with store.reader(ShardId(1, shards - 1)) as reader:
                rows = sum(len(times) for times, _ in reader.read("root.bench.d1", "s1", DataType.DOUBLE, *ALL))
            first_read = time.perf_counter() - start
            if rows != files_per_shard * 10:
                raise SystemExit(f"{rows} rows came back")
            store.close()
    figures = {
        "files": shards * files_per_shard,
        "file_bytes": size,
        "open_s": round(best, 3),
        "opening": counts,
        "first_read_of_a_unit_s": round(first_read, 3),
    }
    missed = []
    if not small and best > OPEN_MAX_S:
        missed.append(f"opening takes {best:.2f} s, the target is {OPEN_MAX_S}")
    if counts["chunk_bytes"] * READ_PART > size:
        missed.append(f"opening reads {counts['chunk_bytes']} of {size} bytes of chunk files")
    support.finish("storage_open", began, missed, figures)


if __name__ == "__main__":
    main()
