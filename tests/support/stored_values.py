"""Reads all values of chunk files, including those that no manifest refers to."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
from crc32c import crc32c

from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import FileInfo
from iotdb_cluster.storage.chunk import layout
from iotdb_cluster.storage.chunk.caches import FileCache
from iotdb_cluster.storage.chunk.reader import ChunkFile
from tests.simulator.disk import SimulatedDisk


def open_chunk_file(data: bytes) -> ChunkFile:
    """Return a reader of a chunk file with these bytes."""
    disk = SimulatedDisk()
    disk.open("/file", create=True).write(0, data)
    info = FileInfo("file", "/file", len(data), crc32c(data), (0, 0), (0, 0), (0, 0), 0, 0)
    return ChunkFile(disk, info, FileCache(1 << 20))


def stored_doubles(contents: Iterable[bytes]) -> set[float]:
    """Return the DOUBLE values of those of these files that are chunk files."""
    values: set[float] = set()
    for data in contents:
        if not data.startswith(layout.MAGIC):
            continue
        for group in open_chunk_file(data).multi_device_groups():
            keys = [key for key in group.keys if key[1] is DataType.DOUBLE]
            for column in group.columns(keys, slice(0, group.row_count)):
                values.update(np.asarray(column.present()[1]).tolist())
    return values
