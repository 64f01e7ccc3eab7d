"""A chunk file of version 3 as it was first written. Every later release must read these bytes."""

from __future__ import annotations

import base64
import random

from crc32c import crc32c

from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage import FileInfo
from iotdb_cluster.storage.chunk.caches import FileCache
from iotdb_cluster.storage.chunk.reader import ChunkFile
from tests.simulator.disk import SimulatedDisk

FILE = base64.b64decode(
    "SVRTQ0hVTksDAAAAAAAAAHBjbyEDAIQHBAEEHQAAEEECAOD3////////A7gHAAAAAAAAIAAAAAAAAAAAgEGOkAAAfvfvfAIEAAAAAAAAAgEAAC4A"
    "AABwY28hAwBEBgQBAxgAABBBAwCw6///O3gJAAAQCEsAAEAASwAAgD1NTP8IWAIAlgAAAFAAAAAAAgUADwgADA8kABEEAgAPLAARL29uAgAEUG5v"
    "bm9uVwIAAAABBABiYXQEBRAAAQDyAjIAAAB0db8zHgAAAAIBAABGFwDzAwA+AAAAhjTw1RkAAAAFAQAAhBgA8wInAAAACp49fh4AAAABAQAAQhgA"
    "owQAAACwmyjmGQBpAA8CAAGwAQAAFgEAAAAAAAAoAAAAAAAAAAABAAAoAAAAWyJyb290LnNnLmQwIiwicm9vdC5zZy5kMSIsInJvb3Quc2cuZDIi"
    "XQQBAAAQAAAAAAAAAAAAAAABAAAAAAAAAAQBAAAQAAAACgAAAAAAAAAAAAAAAAAAABcAAQBiAQAAABkBEQCSaAAAAEHISPWrDwDzAwBuAAAAlAAA"
    "AOrGUrADAAAAHhgABAIAgCIBAAAAAAAAgQEAAAAAAAA7AAAAUAAAAIUWEiQDAAAAS05VSENTVEm7Z1A/"
)


def test_version_3_chunk_file_is_still_readable() -> None:
    disk = SimulatedDisk(random.Random(1))
    disk.make_directories("/data")
    disk.open("/data/1.chunk", create=True).write(0, FILE)
    info = FileInfo("1.chunk", "/data/1.chunk", len(FILE), crc32c(FILE), (1, 2), (1, 2), (0, 0), 0, 290)
    (table,) = ChunkFile(disk, info, FileCache(1 << 20)).multi_device_groups()
    for device in range(3):
        rows, numbers = table.rows_of(f"root.sg.d{device}"), range(device, 30, 3)
        assert table.times(rows).tolist() == [10 * number for number in numbers]
        assert table.column(("a", DataType.DOUBLE), rows).tolist() == [n / 4 if n % 7 else None for n in numbers]
        assert table.column(("t", DataType.TEXT), rows).tolist() == [b"on" if n % 2 else b"" for n in numbers]
