"""Makes statements final when their time is over or their space is needed, and then shortens the ledgers."""

from __future__ import annotations

import logging

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.data.undo_entries import ForgetUndoSteps
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.undo_records import UndoRecord
from iotdb_cluster.runtime.maintenance import MaintenanceJob

logger = logging.getLogger(__name__)

ROUND_MS = 3_000  # long enough for the space of an ended record to appear in the gossip
PROPOSAL_MS = 5_000


class UndoExpiry:
    """Ends records on the leader of the meta group, and forgets their steps on the leaders of schema slots."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._evictions = 1  # in the next round in which space is short; this doubles until there is enough
        job = MaintenanceJob("undo_expiry", self._run_round, ROUND_MS, share=1)
        self._activity = node.runner.add(job)

    async def _run_round(self) -> None:
        node = self._node
        if node.meta.leads and len(node.meta.state.undo):
            with self._activity.attempt("the meta group", CallerError):
                if ended := [record.id for record in (*self._expired(), *self._evicted())]:
                    await node.meta.propose(commands.EndUndo(ended), node.deadline(PROPOSAL_MS))
        for group in [group for group in node.driver.groups.values() if group.id and group.leads_applied]:
            with self._activity.attempt(f"group {group.id}", CallerError):
                await self._forget_steps(group.id)

    def _expired(self) -> list[UndoRecord]:
        clock, state = self._node.clock, self._node.meta.state
        if not clock.confirmed.is_set() or state.grace.trusted_ms is None:
            return []
        now_ms = clock.wall_ms()
        trusted_ms = clock.without_steps(state.grace, now_ms)
        return [record for record in state.undo.all() if record.origin.is_over(now_ms, trusted_ms) and record.may_end]

    def _evicted(self) -> list[UndoRecord]:
        if not (short_nodes := self._node.undo_space.short_nodes(self._node.settings)):
            self._evictions = 1
            return []
        records = [record for record in self._node.meta.state.undo.all() if record.may_end and record.keeps_rows][
            : self._evictions
        ]
        if records:
            self._evictions *= 2
            first, last = records[0].number, records[-1].number
            numbers = f"statement {first}" if first == last else f"the statements {first} to {last}"
            logger.error("%s can no longer be undone, because node %d is low on disk space", numbers, short_nodes[0])
        return records

    async def _forget_steps(self, group_id: int) -> None:
        node = self._node
        machine = node.machines.get(group_id)
        for database_id, schema in list(machine.data.schemas().items()) if machine else ():
            state = node.meta.state
            ended = tuple(undo for undo in schema.ledger.steps if undo <= state.applied and not state.undo.by_id(undo))
            if ended and machine and database_id in machine.data.schemas():
                header = machine.data.schema_header(database_id)
                await node.proposals.propose_body(group_id, header, ForgetUndoSteps(ended), node.deadline(PROPOSAL_MS))
