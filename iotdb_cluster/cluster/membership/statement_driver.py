"""Runs committed table statements, and aborts abandoned ones, at the leader of their schema slot."""

from __future__ import annotations

from dataclasses import dataclass

from iotdb_cluster.cluster.multiraft import RaftGroup
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.limits import STATEMENT_LEASE_MS
from iotdb_cluster.data.entries import AbortStatement, RunStep, encode

PROPOSAL_TIMEOUT_MS = 5_000


@dataclass(frozen=True, slots=True)
class _Lease:
    """The time at which a statement is aborted, unless it is renewed or the leader's term changes before."""

    term: int
    renewals: int
    end_ms: float


class StatementDriver:
    """Proposes the due entries of one table's queue. They are idempotent, so a new leader simply continues."""

    def __init__(self, node: NodeContext, database_id: int) -> None:
        self._node = node
        self._database_id = database_id
        self._leases: dict[int, _Lease] = {}

    async def advance(self, group: RaftGroup) -> bool:
        """Propose the table's due statement entries until none is left, as a `Reconcilers` step. Raises CallerError."""
        node = self._node
        while group.leads and (machine := node.machines.get(group.id)) and machine.data.statements(self._database_id):
            if (body := self._next_entry(group)) is None:
                break
            payload = encode(machine.data.schema_header(self._database_id), body)
            await node.proposals.propose_when_ready(lambda: group.id, payload, node.deadline(PROPOSAL_TIMEOUT_MS))
        return False

    def _next_entry(self, group: RaftGroup) -> AbortStatement | RunStep | None:
        data, now_ms = self._node.machines[group.id].data, self._node.world.clock.monotonic_ms()
        statements, earlier, self._leases = data.statements(self._database_id), self._leases, {}
        for statement in statements:
            if not statement.is_committed:
                lease = earlier.get(statement.number)
                if lease is None or (lease.term, lease.renewals) != (group.raw.term, statement.renewals):
                    lease = _Lease(group.raw.term, statement.renewals, now_ms + STATEMENT_LEASE_MS)
                self._leases[statement.number] = lease
        for number, lease in self._leases.items():
            if lease.end_ms < now_ms:
                return AbortStatement(number)
        first = statements[0]
        if first.is_committed and data.is_retired(self._database_id, first.intent):
            return RunStep(first.number, len(first.steps))
        return None
