"""A group's checkpoint with the files of its shards, pinned for a copy: the content of a snapshot or backup.

The copy has the layout of a group's directory: the checkpoint's files at the top, `units/<shard>/<file>` below, and
files shared by several shards in `units/shared`. Shards may be flushed beyond the checkpoint, as after any restart:
replaying the log skips what they already have.
"""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass

import crc32c

from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.storage import Store

MANIFEST = "manifest"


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
    """The files of a group at log position (index, term). `release` unpins them, on the event loop."""

    index: int
    term: int
    files: tuple[CopiedFile, ...]
    releases: list[Callable[[], None]]

    def release(self) -> None:
        releases, self.releases = self.releases, []
        for release in releases:
            release()


def _in_memory(path: str, data: bytes) -> CopiedFile:
    return CopiedFile(path, len(data), crc32c.crc32c(data), data=data)


def copy_of(store: Store, index: int, term: int, checkpoint: Sequence[tuple[str, bytes]]) -> GroupCopy:
    """Pin all shards of a store that is flushed up to the checkpoint, and return them with the checkpoint's files.

    Call on the event loop. Raises CorruptData if a shard is corrupt, in which case the replica cannot be copied.
    """
    files = [_in_memory(name, data) for name, data in checkpoint]
    copy = GroupCopy(index, term, (), [])
    try:
        shared = {}
        for shard in store.shards():
            pinned = store.pin_files(shard)
            copy.releases.append(pinned.release)
            directory = f"units/{pinned.name}"
            for file in pinned.files:
                if file.part_of is None:
                    files.append(CopiedFile(f"{directory}/{file.name}", file.bytes, file.crc32c, source=file.path))
                else:
                    path = f"units/{posixpath.relpath(file.path, store.directory)}"
                    shared[path] = CopiedFile(path, file.part_of[1], file.crc32c, source=file.path)
            files.append(_in_memory(f"{directory}/{MANIFEST}", pinned.manifest))
        files.extend(shared.values())
    except BaseException:
        copy.release()
        raise
    copy.files = tuple(files)
    return copy
