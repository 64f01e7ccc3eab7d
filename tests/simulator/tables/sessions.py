"""Sends table SQL and line protocol to a simulated node, and records the outcome of each request."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass
from typing import Any

from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.coordinator.corrections.findings import correction_findings
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.dialects.write_outcomes import WriteOutcome, outcome_of, outcome_of_code
from iotdb_cluster.node import ClusterNode
from iotdb_cluster.rpc.handler import Session
from tests.simulator.client import SimulatedClient
from tests.simulator.nodes import CLIENT_PORT
from tests.simulator.world import Simulation

TIMEOUT_MS = 15_000
IMPATIENT_SHARE = 0.2  # of the resendable statements; their clients give up within PATIENCE_S
PATIENCE_S = 0.1
RECONNECT_S = 0.01
ALREADY_APPLIED = "has already been applied"
_INTERNAL_ERROR = CURRENT_DIALECT.status.code(CallerError(Status.INTERNAL_SERVER_ERROR, ""))


@dataclass(frozen=True, slots=True)
class FinishedRequest:
    """A finished request. `invoked` and `returned` are positions in the order of all clients' events."""

    text: str
    invoked: int
    returned: int
    outcome: WriteOutcome
    message: str = ""

    @property
    def succeeded(self) -> bool:
        return self.outcome is WriteOutcome.STORED

    @property
    def may_take_effect(self) -> bool:
        """True if an atomic statement may have changed something. A write can be partial after any error."""
        return self.outcome in (WriteOutcome.STORED, WriteOutcome.UNKNOWN)

    def precedes(self, other: FinishedRequest) -> bool:
        return self.succeeded and self.returned < other.invoked


class SimulatedTableSession:
    """A table client of one simulated node. Line protocol calls the handler directly, since HTTP is not simulated."""

    def __init__(
        self,
        simulation: Simulation,
        nodes: Mapping[str, ClusterNode],
        node: str,
        events: Iterator[int],
        user: str = "root",
    ) -> None:
        self.node = node
        self.events = events
        self._simulation = simulation
        self._nodes = nodes
        self.world = simulation.world("tables")
        self._client = SimulatedClient(self.world, node, CLIENT_PORT, TIMEOUT_MS, user=user, password=user, tables=True)

    def as_user(self, user: str) -> SimulatedTableSession:
        """Return a new session on the same node, for a user whose password is the same as the name."""
        return SimulatedTableSession(self._simulation, self._nodes, self.node, self.events, user)

    async def execute_all(self, *statements: str) -> None:
        """Execute statements while there are no faults. Raises AssertionError if one fails."""
        for statement in statements:
            if not (request := await self.execute(statement)).succeeded:
                raise AssertionError(f"a statement failed without faults: {request}")

    def close(self) -> None:
        self._client.disconnect()

    async def select(self, query: str) -> list[tuple[Any, ...]]:
        """Return the rows of a query, with strings decoded. Raises CallerError."""
        try:
            rows = await self._client.select(query)
        except CallerError as error:
            if error.message.startswith(f"{_INTERNAL_ERROR}: "):
                raise AssertionError(f"{query} failed with an internal error: {error.message}") from None
            raise
        return [tuple(cell.decode() if isinstance(cell, bytes) else cell for cell in row.values()) for row in rows]

    async def execute(self, statement: str, *, may_be_rejected: bool = False) -> FinishedRequest:
        invoked = next(self.events)
        try:
            status = await self._client.status_of(statement)
        except CallerError as error:
            return self._finish(statement, invoked, outcome_of(error), error.message)
        if status.code == _INTERNAL_ERROR:
            raise AssertionError(f"{statement} failed with an internal error: {status.message}")
        outcome = outcome_of_code(status.code, CURRENT_DIALECT, status.message, status.needRetry)
        return self._finish(statement, invoked, outcome, status.message or "", may_be_rejected)

    async def execute_with_resend(
        self, statement: str, rng: random.Random, *, may_be_rejected: bool = False
    ) -> FinishedRequest:
        """Execute a statement like a driver, which may give up early, and resends it if it gets no response.

        A response that the node has written may count as received if the node then fails, so that case is not resent.
        """
        invoked = next(self.events)
        try:
            async with asyncio.timeout(rng.uniform(0, PATIENCE_S) if rng.random() < IMPATIENT_SHARE else None):
                first = await self.execute(statement, may_be_rejected=may_be_rejected)
        except TimeoutError:
            self._client.disconnect()
            await asyncio.sleep(RECONNECT_S)
            first = self._finish(statement, invoked, WriteOutcome.UNKNOWN, "the client gave up")
        running = [name for name in self._nodes if self._simulation.is_running(name)]
        if not self._client.is_unanswered or not running:
            return first
        with closing(SimulatedTableSession(self._simulation, self._nodes, rng.choice(running), self.events)) as session:
            second = await session.execute(statement, may_be_rejected=True)
        is_applied = second.succeeded or ALREADY_APPLIED in second.message
        outcome = WriteOutcome.STORED if is_applied else WriteOutcome.UNKNOWN
        return FinishedRequest(statement, first.invoked, second.returned, outcome, second.message)

    def correction_findings(self) -> Iterator[tuple[str, str]]:
        """Yield what `iotdb doctor` says about corrections, each with the precision of the cluster's timestamps."""
        for name, node in self._nodes.items():
            if self._simulation.is_running(name) and node.serving:
                for _, description, _ in correction_findings(node.context):
                    yield node.context.settings.timestamp_precision, description

    async def write_lines(self, database: str, lines: str) -> FinishedRequest:
        """Write lines whose timestamps have the cluster's precision."""
        invoked, node = next(self.events), self._nodes[self.node]
        if not self._simulation.is_running(self.node) or not node.serving:
            return self._finish(lines, invoked, WriteOutcome.RETRYABLE, "the node does not serve")
        task = self._simulation.spawn_on(self.node, _insert_lines(node, database, lines))
        await asyncio.wait([task])
        has_crashed = task.cancelled() or not self._simulation.is_running(self.node)
        error = OutcomeUnknown("the node crashed") if has_crashed else task.result()
        return self._finish(lines, invoked, outcome_of(error), "" if error is None else error.message)

    def _finish(
        self, text: str, invoked: int, outcome: WriteOutcome, message: str, may_be_rejected: bool = False
    ) -> FinishedRequest:
        if outcome is WriteOutcome.REJECTED and not may_be_rejected:
            raise AssertionError(f"a valid request got a final error: {text}: {message}")
        return FinishedRequest(text, invoked, next(self.events), outcome, message)


async def _insert_lines(node: ClusterNode, database: str, lines: str) -> CallerError | None:
    session = Session(0, "root", "Z", "collector", CURRENT_DIALECT)
    unit_ns = 1_000_000 // PER_MS[node.context.settings.timestamp_precision]
    try:
        await node.coordinator.port.service.handler.insert_lines(session, database, lines.encode(), unit_ns)
    except CallerError as error:
        return error
    return None
