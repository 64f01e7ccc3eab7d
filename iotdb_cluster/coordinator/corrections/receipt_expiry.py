"""Removes old receipts from the schema slots that a node leads."""

from __future__ import annotations

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import RECEIPT_LIFETIME_MS
from iotdb_cluster.data.entries import encode
from iotdb_cluster.data.receipt_entries import SettleReceipts
from iotdb_cluster.runtime.job_activity import note_failure, note_progress
from iotdb_cluster.runtime.maintenance import MaintenanceJob

SWEEP_INTERVAL_S = 60
PROPOSAL_TIMEOUT_MS = 5_000


class ReceiptExpiry:
    """Measures the age of receipts by this node's monotonic clock, so a step of the wall clock expires none early.

    Followers measure too, so that a change of leader does not begin the period again.
    """

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._first_seen_ms: dict[int, float] = {}  # by token
        node.runner.add(MaintenanceJob("receipt_expiry", self._sweep, 1000 * SWEEP_INTERVAL_S, share=0.1))

    async def _sweep(self) -> None:
        for group_id, entry in self._due_entries():
            await self._propose(group_id, entry)
            note_progress()

    def _due_entries(self) -> list[tuple[int, bytes]]:
        """Note the receipts that are new, and return the entries that remove the expired ones, with their groups."""
        node, now_ms = self._node, self._node.world.clock.monotonic_ms()
        earlier = self._first_seen_ms
        seen_ms = self._first_seen_ms = {}
        entries = []
        for group in [group for group in node.driver.groups.values() if group.id]:
            data = node.machines[group.id].data
            for database_id, schema in data.schemas().items():
                ended = [token for token, item in schema.receipts.items() if item.number not in schema.statements]
                seen_ms |= {token: earlier.get(token, now_ms) for token in ended}
                expired = tuple(token for token in ended if now_ms - seen_ms[token] >= RECEIPT_LIFETIME_MS)
                if expired and group.leads:
                    entries.append((group.id, encode(data.schema_header(database_id), SettleReceipts(removed=expired))))
        return entries

    async def _propose(self, group_id: int, entry: bytes) -> None:
        node = self._node
        try:
            await node.proposals.propose_when_ready(lambda: group_id, entry, node.deadline(PROPOSAL_TIMEOUT_MS))
        except CallerError as error:
            note_failure(f"group {group_id}: {error.message}")
