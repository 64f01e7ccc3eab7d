"""Takes over the copies for UNDO that only a leaving node has, before that node is removed."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator

from iotdb_cluster.cluster.maintenance.undo_copies import UndoCopies
from iotdb_cluster.cluster.multiraft import Channel
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.undo_messages import ADOPT_COPIES, LIST_KEPT_FILES, READ_KEPT_FILE, KeptFilePiece
from iotdb_cluster.common.errors import CallerError, CorruptData, SystemFault
from iotdb_cluster.data.undo_directory import undo_of
from iotdb_cluster.data.undo_files import parse_copy_name
from iotdb_cluster.meta.records import NodeState
from iotdb_cluster.runtime.tasks import completes_within

logger = logging.getLogger(__name__)

CALL_MS = 10_000


class UndoAdoption:
    """Serves `ADOPT_COPIES`. The work continues between the calls, which only wait for it."""

    def __init__(self, node: NodeContext, copies: UndoCopies) -> None:
        self._node = node
        self._copies = copies
        self._finished: dict[int, asyncio.Event] = {}  # by leaving node
        node.calls.serve(ADOPT_COPIES, self._serve)

    async def _serve(self, leaver: int, deadline: Deadline) -> bool:
        if (finished := self._finished.get(leaver)) is None:
            finished = self._finished[leaver] = asyncio.Event()
            self._node.tasks.start(self._adopt(leaver, finished), "adoption of undo copies")
        if not await completes_within(finished.wait(), deadline.left_ms / 2):
            return False
        self._finished.pop(leaver, None)
        return True

    async def _adopt(self, leaver: int, finished: asyncio.Event) -> None:
        """Fetch the files. A failure must not hold up the removal: an undo then names what is missing."""
        node = self._node
        staying = [member.id for member in node.meta.state.nodes if member.state is not NodeState.LEAVING]
        try:
            sizes = await node.send(leaver, LIST_KEPT_FILES, None, CALL_MS)
            listings = await node.poll(staying, LIST_KEPT_FILES, CALL_MS) if sizes else {}
            for name in await node.world.workers.run(_orphaned_files, sizes, list(listings.values())):
                await self._copies.receive(name, sizes[name], self._pieces(leaver, name, sizes[name]))
        except (CallerError, SystemFault) as error:
            logger.error("some statements may not be undone completely after node %d has left: %s", leaver, error)
        finally:
            finished.set()

    async def _pieces(self, leaver: int, name: str, size: int) -> AsyncIterator[memoryview]:
        offset = 0
        while offset < size:
            piece = await self._node.send(
                leaver, READ_KEPT_FILE, KeptFilePiece(name, offset), CALL_MS, Channel.SNAPSHOT
            )
            if not len(piece):
                raise CorruptData(f"{name} has only {offset} of {size} bytes on node {leaver}")
            offset += len(piece)
            yield piece


def _orphaned_files(sizes: dict[str, int], others: list[dict[str, int]]) -> list[str]:
    """Return the files of each record with a copy that the others lack. The copies follow the files they refer to."""
    orphans = set(filter(parse_copy_name, sizes)).difference(*others)
    undos = set(map(undo_of, orphans))
    linked = [name for name in sizes if undo_of(name) in undos and parse_copy_name(name) is None]
    return [*sorted(linked), *sorted(orphans)]
