"""A group's checkpoint with the files of its shards, pinned for a copy: the content of a snapshot or backup.

The copy has the layout of a group's directory: the checkpoint's files at the top, `units/<shard>/<file>` below, and
files shared by several shards in `units/shared`. Shards may be flushed beyond the checkpoint, as after any restart:
replaying the log skips what they already have.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import groupby

import crc32c

from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.storage import FileInfo, Store
from iotdb_cluster.storage.disk.filenames import SHARED, chunk_name
from iotdb_cluster.storage.disk.manifest import manifest_bytes
from iotdb_cluster.storage.read.flushed_shard import FlushedShard
from iotdb_cluster.storage.read.pinned_section import PinnedSection
from iotdb_cluster.storage.shards.sections import section_of

MANIFEST = "manifest"
SHARED_DIRECTORY = f"units/{SHARED}"


@dataclass(frozen=True, slots=True)
class CopiedFile:
    """A file of a snapshot or backup, at `path` in the copy. Its content is `data`, or the pinned file `source`."""

    path: str
    size: int
    crc32c: int
    source: str = ""
    data: bytes = b""

    def read(self, files: FileSystem, offset: int, length: int) -> bytes:
        """Read a byte range of the file. Call on a worker. Raises OSError."""
        if not self.source:
            return self.data[offset : offset + length]
        with closing(files.open(self.source)) as file:
            return file.read(offset, length)


@dataclass(slots=True)
class GroupCopy:
    """The files and shards of a group at log position (index, term). `release` unpins them, on the event loop."""

    index: int
    term: int
    files: tuple[CopiedFile, ...]
    shards: list[FlushedShard]
    checkpoint: tuple[CopiedFile, ...] = ()

    @property
    def sections(self) -> list[PinnedSection]:
        return [PinnedSection(key, list(items)) for key, items in groupby(self.shards, lambda s: section_of(s.id))]

    def files_without(self, names: Container[str]) -> list[CopiedFile]:
        """Return the files, except those that only the shards with these names need."""
        omitted: set[str] = set()
        needed: set[str] = set()
        for shard in self.shards:
            paths = omitted if shard.name in names else needed
            paths.add(manifest_path(shard.name))
            paths.update(chunk_path(shard.name, info) for info in shard.state.files.values())
        return [file for file in self.files if file.path in needed or file.path not in omitted]

    def release(self) -> None:
        while self.shards:
            self.shards.pop().reader.close()


def manifest_path(shard_name: str) -> str:
    """Return the path of a shard's manifest in a copy."""
    return f"units/{shard_name}/{MANIFEST}"


def chunk_path(shard_name: str, info: FileInfo) -> str:
    """Return the path in a copy of a shard's chunk file, or of the shared file that has its part."""
    if info.part_of is None:
        return f"units/{shard_name}/{info.name}"
    return f"{SHARED_DIRECTORY}/{chunk_name(info.part_of[0])}"


def _in_memory(path: str, data: bytes) -> CopiedFile:
    return CopiedFile(path, len(data), crc32c.crc32c(data), data=data)


def shard_files(shard: FlushedShard) -> list[CopiedFile]:
    """Return a shard's chunk files, including those that it shares, followed by its manifest."""
    files = [
        CopiedFile(chunk_path(shard.name, info), info.whole_bytes, info.crc32c, source=info.path)
        for info in shard.state.files.values()
    ]
    return [*files, _in_memory(manifest_path(shard.name), manifest_bytes(shard.state))]


def copy_of(store: Store, index: int, term: int, checkpoint: Sequence[tuple[str, bytes]]) -> GroupCopy:
    """Pin all shards of a store that is flushed up to the checkpoint, and return them with the checkpoint's files.

    Call on the event loop. Raises CorruptData if a shard is corrupt, in which case the replica cannot be copied.
    """
    files = [_in_memory(name, data) for name, data in checkpoint]
    copy = GroupCopy(index, term, (), [], tuple(files))
    try:
        shared = {}
        for shard in store.shards():
            pinned = store.pin_flushed(shard)
            copy.shards.append(pinned)
            for info in pinned.state.files.values():
                file = CopiedFile(chunk_path(pinned.name, info), info.whole_bytes, info.crc32c, source=info.path)
                if info.part_of is None:
                    files.append(file)
                else:
                    shared[file.path] = file
            files.append(_in_memory(manifest_path(pinned.name), manifest_bytes(pinned.state)))
        files.extend(shared.values())
    except BaseException:
        copy.release()
        raise
    copy.files = tuple(files)
    return copy
