"""Makes statements final when their time is over, and then shortens the ledgers."""

from __future__ import annotations

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.data.undo_entries import ForgetUndoSteps, ForgetWatches
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.undo_endings import EndReason
from iotdb_cluster.meta.undo_records import UndoRecord, UndoState
from iotdb_cluster.runtime.maintenance import MaintenanceJob

ROUND_MS = 3_000
PROPOSAL_MS = 5_000


class UndoExpiry:
    """Ends records on the leader of the meta group, and forgets their steps on the leaders of schema slots."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        job = MaintenanceJob("undo_expiry", self._run_round, ROUND_MS, share=1)
        self._activity = node.runner.add(job)

    async def _run_round(self) -> None:
        node = self._node
        if node.meta.leads:
            with self._activity.attempt("the meta group", CallerError):
                await self._end_expired()
        for group in [group for group in node.driver.groups.values() if group.id and group.leads_applied]:
            with self._activity.attempt(f"group {group.id}", CallerError):
                await self._forget_steps(group.id)
                await self._forget_watches(group.id)

    async def _end_expired(self) -> None:
        node, state = self._node, self._node.meta.state
        command, now_ms = commands.EndUndo([record.id for record in self._expired()]), node.clock.wall_ms()
        if state.features.exact_undo:
            command.reason = EndReason.TIME
            command.unlisted = [ended.number for ended in state.undo.endings.records if ended.listed_until_ms < now_ms]
        if command.undos or command.unlisted:
            await node.meta.propose(command, node.deadline(PROPOSAL_MS))

    def _expired(self) -> list[UndoRecord]:
        clock, state = self._node.clock, self._node.meta.state
        if not clock.confirmed.is_set() or state.grace.trusted_ms is None:
            return []
        now_ms = clock.wall_ms()
        trusted_ms = clock.without_steps(state.grace, now_ms)
        return [record for record in state.undo.all() if record.origin.is_over(now_ms, trusted_ms) and record.may_end]

    async def _forget_steps(self, group_id: int) -> None:
        node = self._node
        machine = node.machines.get(group_id)
        for database_id, schema in list(machine.data.schemas().items()) if machine else ():
            state = node.meta.state
            ended = tuple(undo for undo in schema.ledger.steps if undo <= state.applied and not state.undo.by_id(undo))
            if ended and machine and database_id in machine.data.schemas():
                header = machine.data.schema_header(database_id)
                await node.proposals.propose_body(group_id, header, ForgetUndoSteps(ended), node.deadline(PROPOSAL_MS))

    async def _forget_watches(self, group_id: int) -> None:
        node, state = self._node, self._node.meta.state

        def is_over(undo: int) -> bool:
            record = state.undo.by_id(undo)
            return undo <= state.applied and (record is None or record.state is UndoState.UNDONE)

        machine = node.machines.get(group_id)
        if machine and (over := tuple(sorted(filter(is_over, machine.data.watches.undos())))):
            await node.proposals.propose_body_once(group_id, ForgetWatches(over), node.deadline(PROPOSAL_MS))
