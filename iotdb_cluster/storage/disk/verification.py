"""Verifies a chunk file against its manifest entry, bypassing all caches and open handles."""

from __future__ import annotations

from collections.abc import Generator

from crc32c import crc32c

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.storage.disk.durable import open_file
from iotdb_cluster.storage.types import FileInfo

STEP_BYTES = MIB


def verify_chunk_file(files: FileSystem, info: FileInfo) -> Generator[int]:
    """Read a file from the disk in steps, yielding the bytes of each. For a part, that is the whole shared file.

    Raises CorruptData if its size or checksum is wrong, and SystemFault if it cannot be read.
    """
    size = info.whole_bytes
    crc = 0
    with open_file(files, info.path) as file:
        info._replace(bytes=size).check_size(file.size())
        files.drop_cache(info.path)
        for offset in range(0, size, STEP_BYTES):
            data = file.read_direct(offset, STEP_BYTES)
            crc = crc32c(data, crc)
            yield len(data)
        files.drop_cache(info.path)  # old data must not displace the pages that queries use
    if crc != info.crc32c:
        raise CorruptData(f"{info.path}: does not match its checksum")
