"""Renaming the devices of a chunk file changes nothing else, and is refused for the files of earlier versions."""

from __future__ import annotations

import tarfile
from pathlib import Path
from typing import Any

import pytest
from crc32c import crc32c

from iotdb_cluster.runtime.world import read_file, replace_file
from iotdb_cluster.storage.chunk.caches import FileCache
from iotdb_cluster.storage.chunk.layout import SUMMARIES_VERSION
from iotdb_cluster.storage.chunk.reader import ChunkFile
from iotdb_cluster.storage.chunk.renaming import DeviceRenamer
from iotdb_cluster.storage.types import NO_POSITION, FileInfo
from tests.simulator.disk import SimulatedDisk

RELEASED = Path(__file__).parents[1] / "released"
FILES_PER_RELEASE = 12


def content(file: ChunkFile, prefix: str) -> list[Any]:
    devices = [(name.removeprefix(prefix), *span) for name, *span in file.device_spans()]
    groups = file.multi_device_groups()
    columns = [group.column(key, slice(0, group.row_count)) for group in groups for key in group.keys]
    return [file.index.version, devices, [repr(column.tolist()[-20:]) for column in columns]]


@pytest.mark.slow
@pytest.mark.parametrize("archive", sorted(RELEASED.glob("*/data.tar.xz")), ids=lambda path: path.parent.name)
def test_files_of_a_release_keep_their_rows_under_another_path(archive: Path) -> None:
    with tarfile.open(archive) as tar:
        chunks = sorted(
            {tar.extractfile(item).read() for item in tar if item.name.endswith(".chunk")},
            key=lambda data: (-len(data), data),
        )
    assert chunks
    disk = SimulatedDisk()
    disk.make_directories("/shard")
    renamer = DeviceRenamer(disk, "root", "root.größer")
    for data in chunks[:: 1 + len(chunks) // FILES_PER_RELEASE]:
        replace_file(disk, "/shard/file", data)
        info = FileInfo("file", "/shard/file", len(data), crc32c(data), NO_POSITION, NO_POSITION, NO_POSITION, 0, 0)
        original = ChunkFile(disk, info, FileCache(1 << 20))
        assert renamer.can_rename(original) == (original.index.version == SUMMARIES_VERSION)
        if not renamer.can_rename(original):
            continue
        expected = content(original, "root")
        renamed = ChunkFile(disk, renamer.rename(original), FileCache(1 << 20))
        assert renamed.info.crc32c == crc32c(read_file(disk, renamed.info.path))
        assert content(renamed, "root.größer") == expected
