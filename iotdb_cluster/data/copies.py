"""A group's checkpoint with the files of its shards, pinned for a copy: the content of a snapshot or backup.

The copy has the layout of a group's directory: the checkpoint's files at the top, `units/<shard>/<file>` below, and
files shared by several shards in `units/shared`. Shards may be flushed beyond the checkpoint, as after any restart:
replaying the log skips what they already have.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass

import crc32c

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.runtime.world import FileSystem
from iotdb_cluster.storage import FileInfo, Store
from iotdb_cluster.storage.disk.filenames import SHARED, chunk_name
from iotdb_cluster.storage.disk.manifest import manifest_bytes
from iotdb_cluster.storage.read.flushed_shard import FlushedShard
from iotdb_cluster.storage.read.pinned_section import PinnedSection
from iotdb_cluster.storage.shared.files import SharedManifestWriter

MANIFEST = "manifest"
SHARED_DIRECTORY = f"units/{SHARED}"
SHARED_MANIFEST = f"{SHARED_DIRECTORY}/{MANIFEST}"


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


class GroupCopy:
    """A group's checkpoint at log position (index, term), and the pinned sections of its shards.

    `pin` and `release` belong on the event loop. The other methods decode every shard, and belong on a worker.
    """

    def __init__(self, index: int, term: int, checkpoint: Sequence[tuple[str, bytes]]) -> None:
        self.index = index
        self.term = term
        self.checkpoint = tuple(_in_memory(name, data) for name, data in checkpoint)
        self.sections: list[PinnedSection] = []

    def pin(self, store: Store) -> Iterator[PinnedSection]:
        """Pin a store that is flushed up to the checkpoint, and yield each section, so that the caller can pause.

        No checkpoint may be published meanwhile. Raises CorruptData if a shard is corrupt, in which case the replica
        cannot be copied. The caller must `release` the copy in any case.
        """
        for key in store.section_keys():
            for reason in list(store.corrupt.values()):
                raise CorruptData(reason)
            self.sections.append(store.pin_section(key))
            yield self.sections[-1]

    def shards(self) -> Iterator[FlushedShard]:
        for section in list(self.sections):
            yield from section.shards()

    def snapshot_files(self, kept: Collection[str] = ()) -> list[CopiedFile]:
        """Return the files, except those that only the shards with the `kept` names need.

        A receiver that keeps shards lists them in the shared manifest. Otherwise that is one of these files.
        """
        files = dict.fromkeys(self.checkpoint)
        shared_manifest = SharedManifestWriter()
        for shard in self.shards():
            if shard.name not in kept:
                needs_manifest = bool(kept) or not shared_manifest.take(shard.name, shard.state)
                files.update(dict.fromkeys(shard_files(shard) if needs_manifest else _chunk_files(shard)))
        content = shared_manifest.content()
        return [*files, *([_in_memory(SHARED_MANIFEST, content)] if content else [])]

    def release(self) -> None:
        while self.sections:
            self.sections.pop().release()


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


def _chunk_files(shard: FlushedShard) -> list[CopiedFile]:
    return [
        CopiedFile(chunk_path(shard.name, info), info.whole_bytes, info.crc32c, source=info.path)
        for info in shard.state.files.values()
    ]


def shard_files(shard: FlushedShard) -> list[CopiedFile]:
    """Return a shard's chunk files, including those that it shares, followed by its manifest."""
    return [*_chunk_files(shard), _in_memory(manifest_path(shard.name), manifest_bytes(shard.state))]
