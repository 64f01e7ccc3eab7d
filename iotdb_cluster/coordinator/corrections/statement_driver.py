"""Runs committed table statements, and aborts abandoned ones, at the leader of their schema slot."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from msgspec import UNSET

from iotdb_cluster.cluster.multiraft import RaftGroup
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.blocks import Block
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import STATEMENT_LEASE_MS
from iotdb_cluster.data.correction_entries import Correction, RowChange, StepWritten, decode_row_step
from iotdb_cluster.data.entries import AbortStatement, RunStep, encode
from iotdb_cluster.runtime.world import Pool

logger = logging.getLogger(__name__)

PROPOSAL_TIMEOUT_MS = 5_000

type RowChanger = Callable[[RowChange, Sequence[Block], Deadline], Awaitable[set[int]]]


@dataclass(frozen=True, slots=True)
class _Lease:
    """The time at which a statement is aborted, unless it is renewed or the leader's term changes before."""

    term: int
    renewals: int
    end_ms: float


class StatementDriver:
    """Proposes the due entries of one table's queue. They are idempotent, so a new leader simply continues."""

    def __init__(self, node: NodeContext, database_id: int, change_rows: RowChanger) -> None:
        self._node = node
        self._database_id = database_id
        self._change_rows = change_rows
        self._leases: dict[int, _Lease] = {}
        self._last_failure = ""

    async def advance(self, group: RaftGroup) -> bool:
        """Propose the table's due statement entries until none is left, as a `Reconcilers` step. Raises CallerError."""
        node = self._node
        while group.leads and (machine := node.machines.get(group.id)) and machine.data.statements(self._database_id):
            if (body := self._next_entry(group)) is None:
                break
            header = machine.data.schema_header(self._database_id)
            payload = encode(header, await self._write_step(body) if isinstance(body, Correction) else body)
            await node.proposals.propose_when_ready(lambda: group.id, payload, node.deadline(PROPOSAL_TIMEOUT_MS))
        return False

    async def _write_step(self, correction: Correction) -> StepWritten:
        """Apply the next step of a correction to its shards, and return the entry that records this."""
        node, change = self._node, correction.next_change()
        blocks = await node.world.workers.run(decode_row_step, correction.steps[0], pool=Pool.SHORT)
        # Comparing the values that the query has seen can take as long as that query.
        timeout_ms = PROPOSAL_TIMEOUT_MS + node.settings.query_timeout_ms * (len(blocks) > 1)
        try:
            shard_keys = await self._change_rows(change, blocks, node.deadline(timeout_ms))
        except CallerError as error:
            if self._last_failure != error.code.name:
                logger.warning("a correction of database %d will be retried: %s", self._database_id, error.message)
            self._last_failure = error.code.name
            raise
        return StepWritten(change.number, change.step, tuple(sorted(shard_keys)) if change.undo else UNSET)

    def _next_entry(self, group: RaftGroup) -> AbortStatement | RunStep | Correction | None:
        """Return the entry to propose next, or the correction whose next step is to be written."""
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
        if (correction := data.correction(self._database_id, first.number)) is not None:
            return correction if correction.steps else None
        if first.is_committed and data.is_retired(self._database_id, first.intent):
            return RunStep(first.number, len(first.steps))
        return None
