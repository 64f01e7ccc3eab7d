"""Reads the description of a group that is pinned on any node, one section at a time."""

from __future__ import annotations

from collections.abc import Sequence

from crc32c import crc32c

from iotdb_cluster.backup.archive import ArchivedFile, ArchivedShard, index_shard, manifest_paths, pack
from iotdb_cluster.backup.capture import OPEN_MS, READ_MS, PinnedCopy, read_piece
from iotdb_cluster.backup.workers import blocking, for_each
from iotdb_cluster.cluster.multiraft import Channel
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.slot_moves import ListedFile
from iotdb_cluster.cluster.transport.messages import (
    BACKUP_SECTION,
    BACKUP_WITHOUT_OVERWRITES,
    ListedSection,
    SectionRequest,
    SectionsRequest,
)
from iotdb_cluster.storage import ShardId
from iotdb_cluster.storage.sections import SectionKey, section_of


class PinnedGroup:
    """The files of a pinned group's `checkpoint` by path, and its `sections` by their indexes."""

    def __init__(self, node: NodeContext, copy: PinnedCopy) -> None:
        self._node = node
        self.copy = copy
        self.checkpoint = {path: ArchivedFile(size, crc, (path,)) for _, path, size, crc in copy.listing.files}
        self.sections = dict(enumerate(copy.listing.sections or (), 1))

    async def packed_shards(self, index: int) -> bytes:
        """Return the `ArchivedShard`s of a section. The only part of each file is its path."""
        request = SectionRequest(self.copy.listing.copy, index)
        return bytes(await self._node.send(self.copy.node, BACKUP_SECTION, request, READ_MS, Channel.SNAPSHOT))

    async def without_overwrites(self, indexes: Sequence[int], /) -> Sequence[ShardId]:
        """Return shards of these sections whose files overlap in time, but have no point twice."""
        request = SectionsRequest(self.copy.listing.copy, indexes)
        return await self._node.send(self.copy.node, BACKUP_WITHOUT_OVERWRITES, request, OPEN_MS)

    def listed(self, index: int, file: ArchivedFile, /) -> ListedFile:
        """Return the name by which a file of a section is requested. The checkpoint has the index 0."""
        return ListedFile(index, file.parts[0], file.size, file.crc32c)


class _GroupWithoutSections(PinnedGroup):
    """A group whose node has listed all of its files, as it does below cluster level 11. Sections have no digests."""

    def __init__(self, node: NodeContext, copy: PinnedCopy) -> None:
        super().__init__(node, copy)
        self._files = self.checkpoint
        self.checkpoint = {path: file for path, file in self._files.items() if not path.startswith("units/")}
        self._manifests: dict[SectionKey, list[str]] = {}
        for path in manifest_paths(self._files):
            shard_id = ArchivedShard(path.rpartition("/")[0], b"", {}).id
            self._manifests.setdefault(section_of(shard_id), []).append(path)
        self.sections = dict(enumerate((ListedSection(*key, b"") for key in self._manifests), 1))

    async def packed_shards(self, index: int) -> bytes:
        section = self.sections[index]
        manifests = dict.fromkeys(self._manifests[SectionKey(section.database_id, section.number)], b"")

        async def fetch(path: str) -> None:
            file = self.listed(index, self._files[path])
            pieces = [await read_piece(self._node, self.copy.node, piece) for piece in self.copy.pieces(file)]
            manifests[path] = b"".join(pieces)
            self.copy.check(file, crc32c(manifests[path]))

        await for_each(list(manifests), fetch)
        shards = (index_shard(self._files, path, manifest) for path, manifest in manifests.items())
        return await blocking(self._node.world, lambda: pack(list(shards)))

    async def without_overwrites(self, _: Sequence[int], /) -> Sequence[ShardId]:
        return self.copy.listing.without_overwrites

    def listed(self, _: int, file: ArchivedFile, /) -> ListedFile:
        return super().listed(0, file)


async def open_groups(node: NodeContext, copies: Sequence[PinnedCopy]) -> list[PinnedGroup]:
    return [
        await blocking(node.world, _GroupWithoutSections if copy.listing.sections is None else PinnedGroup, node, copy)
        for copy in copies
    ]
