"""Describes a pinned copy of a data group to the node that coordinates a backup, one section at a time."""

from __future__ import annotations

from collections.abc import Iterable

from iotdb_cluster.backup.archive import ArchivedFile, ArchivedShard, pack
from iotdb_cluster.backup.dead_values import find_without_overwrites
from iotdb_cluster.backup.workers import TRANSFERS_MAX
from iotdb_cluster.cluster.transport.messages import ListedSection
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.data.copies import CopiedFile, GroupCopy, shard_files
from iotdb_cluster.storage import ShardId
from iotdb_cluster.storage.read.flushed_shard import FlushedShard
from iotdb_cluster.storage.read.pinned_section import PinnedSection

DECODED_SECTIONS_MAX = 2 * TRANSFERS_MAX


class OfferedGroup:
    """A pinned copy of a group. The constructor and all methods block.

    The `listed` files are those of the checkpoint, and have the directory index 0. The others have the index of a
    section that uses them. Sections are counted from 1.
    """

    def __init__(self, copy: GroupCopy) -> None:
        self._sections = [section for section in copy.sections if len(section)]
        self._decoded = Cache[int, dict[str, CopiedFile]]("backup_sections", entries_max=DECODED_SECTIONS_MAX)
        self._files = {file.path: file for file in copy.checkpoint}
        self.listed_sections = [ListedSection(*section.key, section.digest()) for section in self._sections]
        self.listed = [(0, file.path, file.size, file.crc32c) for file in self._files.values()]

    def _section(self, index: int) -> PinnedSection:
        if not 1 <= index <= len(self._sections):
            raise CallerError(Status.ILLEGAL_PARAMETER, f"the copy has no section {index}")
        return self._sections[index - 1]

    def find_file(self, directory_index: int, path: str) -> CopiedFile | None:
        if not directory_index:
            return self._files.get(path)
        if (files := self._decoded.get(directory_index)) is None:
            files = _files_of(self._section(directory_index))
            self._decoded.put(directory_index, files)
        return files.get(path)

    def packed_shards(self, index: int) -> bytes:
        """Return the `ArchivedShard`s of a section. The only part of each file is its path."""
        return pack([_describe(shard) for shard in self._section(index).shards()])

    def without_overwrites(self, indexes: Iterable[int]) -> tuple[ShardId, ...]:
        """Return shards of these sections whose files overlap in time, but have no point twice."""
        shards = (shard for index in indexes for shard in self._section(index).shards())
        return find_without_overwrites(shard.reader.snapshot for shard in shards if len(shard.state.files) > 1)


def _files_of(section: PinnedSection) -> dict[str, CopiedFile]:
    return {file.path: file for shard in section.shards() for file in shard_files(shard)}


def _describe(shard: FlushedShard) -> ArchivedShard:
    *chunks, manifest = shard_files(shard)
    files = {file.path: ArchivedFile(file.size, file.crc32c, (file.path,)) for file in chunks}
    return ArchivedShard(manifest.path.rpartition("/")[0], manifest.data, files)
