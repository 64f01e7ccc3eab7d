"""Reads the description of a group that is pinned on any node, one section at a time."""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.backup.archive import ArchivedFile
from iotdb_cluster.backup.capture import OPEN_MS, READ_MS, PinnedCopy
from iotdb_cluster.backup.workers import blocking
from iotdb_cluster.cluster.multiraft import Channel
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.slot_moves import ListedFile
from iotdb_cluster.cluster.transport.messages import (
    BACKUP_SECTION,
    BACKUP_WITHOUT_OVERWRITES,
    SectionRequest,
    SectionsRequest,
)
from iotdb_cluster.storage import ShardId


class PinnedGroup:
    """The files of a pinned group's `checkpoint` by path, and its `sections` by their indexes."""

    def __init__(self, node: NodeContext, copy: PinnedCopy) -> None:
        self._node = node
        self.copy = copy
        self.checkpoint = {path: ArchivedFile(size, crc, (path,)) for _, path, size, crc in copy.listing.files}
        self.sections = dict(enumerate(copy.listing.sections, 1))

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


async def open_groups(node: NodeContext, copies: Sequence[PinnedCopy]) -> list[PinnedGroup]:
    return [await blocking(node.world, PinnedGroup, node, copy) for copy in copies]
