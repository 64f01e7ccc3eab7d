"""Refuses an UPDATE or DELETE that a driver resends because its result was lost; see docs/design/corrections.md."""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256

from msgspec import structs

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import TRACE_RESULTS, Deadline, ResultFate, TraceResults
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.packing import convert_json
from iotdb_cluster.coordinator.corrections.statement_queue import TurnCheck, not_executed
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.views.health import time_text
from iotdb_cluster.data.receipt_entries import OpenReceipt, Receipt, SettleReceipts
from iotdb_cluster.rpc.deliveries import Delivery, DeliveryState
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.writes.corrections import RowCorrection

logger = logging.getLogger("iotdb_cluster.cluster.coordinator.tables.resends")

ISSUED_MAX = 10_000
RECONNECT_MS_MAX = 3_000  # from the end of a driver's connection to the arrival of the statement that it resends
SETTLE_MS_MAX = 1_000  # the longest wait for a statement to end, and for the client's machine to acknowledge its result
POLL_MS = 2


TRACE_TIMEOUT_MS = SETTLE_MS_MAX + 2_000  # a coordinator that takes longer counts as dead


@dataclass(slots=True)
class IssuedReceipt:
    """A statement that this node coordinates. `has_result` is None while it runs, and False after an error."""

    token: int
    delivery: Delivery
    has_result: bool | None = None

    @property
    def is_in_transit(self) -> bool:
        return self.delivery.state is DeliveryState.SENT and self.delivery.is_in_transit()

    def fate(self, arrival_ms: float) -> ResultFate:
        """Return the fate of the result, as seen by an equal statement that arrived at this monotonic time."""
        state = self.delivery.state
        if self.has_result is False or state is DeliveryState.LOST or self.is_in_transit:
            return ResultFate.LOST
        if state is DeliveryState.ABANDONED:  # a proxy has dropped the response, or a program has not logged out
            is_prompt = arrival_ms - self.delivery.closed_ms <= RECONNECT_MS_MAX
            return ResultFate.LOST if is_prompt else ResultFate.RECEIVED
        return ResultFate.RECEIVED if state is DeliveryState.RECEIVED else ResultFate.PENDING


class IssuedReceipts:
    """The receipts that this process has issued, by token."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._issued: OrderedDict[int, IssuedReceipt] = OrderedDict()
        node.calls.serve(TRACE_RESULTS, self._trace)

    def issue(self, delivery: Delivery) -> IssuedReceipt:
        issued = IssuedReceipt(1 + self._node.world.random.getrandbits(62), delivery)
        self._issued[issued.token] = issued
        if len(self._issued) > ISSUED_MAX:
            self._issued.popitem(last=False)
        return issued

    def shares_response(self, token: int, delivery: Delivery) -> bool:
        """Return whether a receipt is that of an earlier statement in the batch with this response."""
        return token in self._issued and self._issued[token].delivery is delivery

    async def _trace(self, request: TraceResults, _: Deadline) -> list[ResultFate]:
        arrival_ms = self._node.world.clock.monotonic_ms() - request.age_ms
        receipts = list(map(self._issued.get, request.tokens))
        # A connection can break without either end noticing. Only the missing acknowledgement of a response shows it.
        patience = self._node.deadline(SETTLE_MS_MAX)
        while any(item.has_result is None or item.is_in_transit for item in receipts if item is not None):
            if patience.passed:
                break
            await asyncio.sleep(POLL_MS / 1000)
        return [ResultFate.UNKNOWN if item is None else item.fate(arrival_ms) for item in receipts]


@dataclass(slots=True)
class _Attempt:
    """One execution of a statement. `received` has the tokens of equal statements whose clients have their results."""

    user: str
    correction: RowCorrection
    storage: DatabaseRef
    issued: IssuedReceipt
    arrival_ms: float  # by the monotonic clock
    has_receipt: bool = False
    is_refused: bool = False
    received: list[int] = field(default_factory=list)


def _already_applied(lost: Receipt) -> CallerError:
    return semantic_error(
        f"this statement has already been applied, at {time_text(lost.received_ms, 'ms')}, but its result may not have "
        "reached the client. It was not applied again, because drivers resend such a statement by themselves. To apply "
        "it a second time, run it once more"
    )


class ResendGuard:
    """Gives statements their receipts, and refuses a statement once for each equal one whose result was lost."""

    def __init__(self, node: NodeContext, catalog: SchemaCatalog) -> None:
        self._node = node
        self._catalog = catalog
        self._issued = IssuedReceipts(node)

    @contextmanager
    def protect(self, session: Session, correction: RowCorrection, storage: DatabaseRef) -> Iterator[TurnCheck]:
        """Track the result of the statement that the block executes, and yield the check to run at its turn."""
        delivery = session.delivery or Delivery()
        issued = self._issued.issue(delivery)
        attempt = _Attempt(session.user, correction, storage, issued, self._node.world.clock.monotonic_ms())
        has_result = False
        try:
            yield partial(self._check, attempt)
            has_result = True
        finally:
            # After any other error, the client cannot tell whether the statement took effect.
            issued.has_result = has_result or attempt.is_refused
            if issued.has_result and attempt.has_receipt:
                delivery.when_sent(lambda: self._record_sent(attempt))
            if session.delivery is None:  # the caller is in this process
                delivery.mark_sent()
                delivery.mark_received()

    async def _check(self, attempt: _Attempt, number: int) -> None:
        """Open a statement's receipt. Raises CallerError if the statement may be a resend."""
        node, token = self._node, attempt.issued.token
        statement_key = await node.world.workers.run(lambda: attempt.correction.key, pool=Pool.SHORT)
        key = sha256(f"{statement_key} {attempt.user}".encode()).hexdigest()
        receipt = Receipt(token, node.id, key, number, node.world.clock.wall_ms())
        earlier = await self._open(attempt, OpenReceipt(receipt))
        attempt.has_receipt = True
        earlier = [item for item in earlier if not self._issued.shares_response(item.token, attempt.issued.delivery)]
        if earlier and attempt.issued.delivery.state is DeliveryState.LOST:  # its own resend may have overtaken it
            raise not_executed("its client has disconnected, and an equal statement has been applied")
        fates = await self._fates(earlier, node.world.clock.monotonic_ms() - attempt.arrival_ms)
        attempt.received = [item.token for item in earlier if fates[item.token] is ResultFate.RECEIVED]
        if (lost := next((item for item in earlier if fates[item.token] is ResultFate.LOST), None)) is not None:
            inherited = structs.replace(receipt, received_ms=lost.received_ms, is_committed=True)
            await self._open(attempt, OpenReceipt(inherited, replaces=lost.token))
            attempt.is_refused = True
            raise _already_applied(lost)

    async def _open(self, attempt: _Attempt, body: OpenReceipt) -> list[Receipt]:
        deadline = self._node.write_deadline()
        try:
            response = await self._catalog.propose_at_schema_slot(attempt.storage, body, deadline)
        except CallerError as error:
            raise not_executed(error.message) from None
        return convert_json(response, list[Receipt])

    async def _fates(self, receipts: Sequence[Receipt], age_ms: float) -> dict[int, ResultFate]:
        """Return the fate of each receipt's result, by token. If its coordinator cannot tell, the log decides."""
        node = self._node
        fates = {item.token: ResultFate.RECEIVED if item.is_sent else ResultFate.LOST for item in receipts}
        deadline = node.deadline(node.calls.patience_ms(TRACE_TIMEOUT_MS))

        async def trace(coordinator: int) -> None:
            request = TraceResults([item.token for item in receipts if item.node == coordinator], age_ms)
            responses = await node.calls.collect_responses([coordinator], TRACE_RESULTS, request, deadline)
            traced = zip(request.tokens, responses.get(coordinator, ()), strict=False)
            fates.update({token: fate for token, fate in traced if fate is not ResultFate.UNKNOWN})

        await asyncio.gather(*map(trace, sorted({item.node for item in receipts})))
        return fates

    def _record_sent(self, attempt: _Attempt) -> None:
        self._node.tasks.start(self._settle(attempt))

    async def _settle(self, attempt: _Attempt) -> None:
        body = SettleReceipts((attempt.issued.token,), tuple(attempt.received))
        deadline = self._node.write_deadline()
        try:
            await self._catalog.propose_at_schema_slot(attempt.storage, body, deadline)
        except CallerError as error:  # while this node runs, other coordinators ask it instead
            logger.debug("a result for %s was not recorded as sent: %s", attempt.storage.path, error.message)
