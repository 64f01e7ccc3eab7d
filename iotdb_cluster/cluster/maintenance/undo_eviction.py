"""Frees the space that a node keeps for UNDO when its disk is nearly full. See docs/design/undo.md."""

from __future__ import annotations

import logging

from iotdb_cluster.cluster.maintenance.undo_copies import UndoCopies
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport.undo_messages import LIST_COPIES
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.undo_endings import EndReason
from iotdb_cluster.meta.undo_records import UndoRecord
from iotdb_cluster.runtime.maintenance import MaintenanceJob

logger = logging.getLogger(__name__)

ROUND_MS = 3_000  # long enough for the space of an ended record to be free
PATIENCE_MS = 30_000  # for a shortage that does not yet threaten inserts
CALL_MS = 5_000
# Multiples of `disk_free_min_bytes`, below which inserts are refused.
URGENT_RESERVES = 1.125
NEGLIGIBLE_RESERVES = 1 / 16  # removing this much would not help


class UndoEviction:
    """Gives up the largest state first. A record ends only if the other nodes cannot supply all of it."""

    def __init__(self, node: NodeContext, copies: UndoCopies) -> None:
        self._node = node
        self._copies = copies
        self._short_since_ms: float | None = None
        self._count = 1  # of the records to evict in the next round; this doubles until there is enough space
        self._activity = node.runner.add(MaintenanceJob("undo_eviction", self._run_round, ROUND_MS, share=1))

    async def _run_round(self) -> None:
        node, now_ms = self._node, self._node.world.clock.monotonic_ms()
        if not len(node.meta.state.undo) or node.id not in node.undo_space.short_nodes(node.settings):
            self._short_since_ms, self._count = None, 1
            return
        since_ms = self._short_since_ms = now_ms if self._short_since_ms is None else self._short_since_ms
        urgent_bytes = URGENT_RESERVES * node.settings.disk_free_min_bytes
        if now_ms - since_ms >= PATIENCE_MS or node.undo_space.free_bytes()[node.id] < urgent_bytes:
            with self._activity.attempt("the kept state", CallerError):
                for record in (await self._costly_records())[: self._count]:
                    await self._evict(record)
                self._count = min(2 * self._count, len(node.meta.state.undo) + 1)

    async def _costly_records(self) -> list[UndoRecord]:
        """Return the records, largest first, without which this node would keep next to nothing."""
        kept = await self._copies.measure()
        records = [record for record in self._node.meta.state.undo.all() if record.may_end and record.id in kept]
        negligible_bytes = NEGLIGIBLE_RESERVES * self._node.settings.disk_free_min_bytes
        excess = sum(kept[record.id] for record in records) - negligible_bytes
        costly = []
        for record in sorted(records, key=lambda record: -kept[record.id]):
            if excess <= 0:
                break
            costly.append(record)
            excess -= kept[record.id]
        return costly

    async def _evict(self, record: UndoRecord) -> None:
        node = self._node
        if not record.set_aside_ids and await self._have_others_all_copies(record):
            await self._copies.discard(record.id)
            return
        command = commands.EndUndo([record.id])
        if node.meta.state.features.exact_undo:
            command.reason, command.time_ms = EndReason.SPACE, node.clock.wall_ms()
        await node.meta.propose(command, node.deadline(CALL_MS))
        logger.error("statement %d can no longer be undone, because this node is low on disk space", record.number)

    async def _have_others_all_copies(self, record: UndoRecord) -> bool:
        node = self._node
        roomy = set(node.undo_space.free_bytes()).difference(node.undo_space.short_nodes(node.settings))
        asked = [node.id, *sorted(roomy)]
        listings = await node.calls.collect_responses(asked, LIST_COPIES, record.id, node.deadline(CALL_MS))
        if (own := listings.pop(node.id, None)) is None:
            return False
        return not await node.world.workers.run(set(own).difference, *listings.values())
