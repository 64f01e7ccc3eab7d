"""Refuses a statement that a driver resends because its result was lost; see docs/design/corrections.md."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256

from msgspec import UNSET, structs

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import TRACE_RESULTS, ResultFate, TraceResults
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.coordinator.corrections.batch_attempts import BatchAttempt, BatchAttempts
from iotdb_cluster.coordinator.corrections.issued_receipts import (
    RECONNECT_MS_MAX,
    TRACE_TIMEOUT_MS,
    IssuedReceipt,
    IssuedReceipts,
)
from iotdb_cluster.coordinator.corrections.statement_queue import RENEWAL_MS, TurnCheck, not_executed
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog, database_ref
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.views.health import time_text
from iotdb_cluster.data.entries import AbortStatement, BeginStatement
from iotdb_cluster.data.receipt_entries import OpenReceipt, Receipt, SettleReceipts
from iotdb_cluster.rpc.deliveries import Delivery, DeliveryState
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.writes.corrections import RowCorrection

logger = logging.getLogger(__name__)

IDLE_MS = 100  # a client that keeps its connection this long after a response has arrived is taken to have read it
IDLE_CHECKS_MAX = RECONNECT_MS_MAX // IDLE_MS


_INTERRUPTED = "its node stopped before it could respond, so only some of its rows may be stored"


@dataclass(slots=True)
class _Correction:
    """An UPDATE or DELETE. It is checked before its first write, and its receipt is committed with its changes."""

    correction: RowCorrection
    is_atomic = True
    has_written = False
    doubt = "Later writes may have replaced its values"

    @property
    def key(self) -> str:
        return self.correction.key

    @property
    def is_repeatable(self) -> bool:
        return self.correction.is_repeatable


@dataclass(slots=True)
class _QueryInsert:
    """An INSERT ... SELECT or SELECT INTO. Its query may read its own rows or the clock, so it is never repeatable."""

    call: StatementCall
    is_repeatable = False
    is_atomic = False  # so it counts as applied from its first write on
    doubt = "It may still be storing its rows, or have failed before it stored all of them: check them"
    has_written: bool = False

    @property
    def key(self) -> str:
        return sha256(repr((self.call.text, self.call.parameters)).encode()).hexdigest()


@dataclass(slots=True)
class _Attempt:
    """One execution of a statement. `received` has the tokens of equal statements whose clients have their results."""

    user: str
    statement: _Correction | _QueryInsert
    storage: DatabaseRef
    issued: IssuedReceipt
    arrival_ms: float  # by the monotonic clock
    has_receipt: bool = False
    is_refused: bool = False
    received: list[int] = field(default_factory=list)


def _already_applied(lost: Receipt, doubt: str) -> CallerError:
    return semantic_error(
        f"this statement has already been applied, at {time_text(lost.received_ms, 'ms')}, but its result may not have "
        f"reached the client. {doubt}. It was not applied again, because drivers resend such a statement by "
        "themselves. To apply it a second time, run it once more"
    )


class ResendGuard:
    """Gives statements their receipts, and refuses a statement once for each equal one whose result was lost."""

    def __init__(self, node: NodeContext, catalog: SchemaCatalog) -> None:
        self._node = node
        self._catalog = catalog
        self._issued = IssuedReceipts(node)
        self.batches = BatchAttempts(node)

    @contextmanager
    def protect(self, session: Session, correction: RowCorrection, storage: DatabaseRef) -> Iterator[TurnCheck]:
        """Track the result of the statement that the block executes, and yield the check to run at its turn."""
        delivery = session.delivery or Delivery()
        issued = self._issued.issue(delivery)
        attempt = _Attempt(
            session.user, _Correction(correction), storage, issued, self._node.world.clock.monotonic_ms()
        )
        has_result = False
        try:
            yield partial(self._check, attempt)
            has_result = True
        finally:
            # After any other error, the client cannot tell whether the statement took effect.
            issued.has_result = has_result or attempt.is_refused
            self._end(session, issued, attempt)

    @contextmanager
    def protect_insert(self, call: StatementCall) -> Iterator[Callable[[str], Awaitable[None]]]:
        """Track the result of the INSERT ... SELECT or SELECT INTO that the block executes.

        Yields a function to call with a path in the target before the first write, which may refuse the statement.
        Call it again after that write, because a table or database can only hold receipts once it has had a row.
        """
        statement = _QueryInsert(call)
        issued = self._issued.issue(call.session.delivery or Delivery())
        arrival_ms = self._node.world.clock.monotonic_ms()
        attempt: _Attempt | None = None

        async def around_write(path: str) -> None:
            nonlocal attempt
            state = self._node.meta.state
            database = state.table_storage(path) if is_table_path(path) else state.live_database_of(path)
            if attempt is None and database is not None:
                attempt = _Attempt(call.session.user, statement, database_ref(database), issued, arrival_ms)
                try:
                    if not await self._check_insert(attempt):
                        attempt = None
                except CallerError as error:
                    if not statement.has_written:
                        raise
                    logger.debug("an insert into %s continues without a receipt: %s", database.path, error.message)
            statement.has_written = True

        has_result = False
        try:
            yield around_write
            has_result = True
        except CallerError:  # it says what is stored, so the client can decide whether to repeat the statement
            has_result = True
            raise
        finally:
            issued.has_result = has_result
            self._end(call.session, issued, attempt)

    def _end(self, session: Session, issued: IssuedReceipt, attempt: _Attempt | None) -> None:
        delivery = issued.delivery
        if issued.has_result and attempt is not None and attempt.has_receipt:
            body = SettleReceipts((issued.token,), tuple(attempt.received))
            delivery.when_sent(partial(self.record_sent, delivery, attempt.storage, body))
        if session.delivery is None:  # the caller is in this process
            delivery.mark_sent()
            delivery.mark_received()

    async def _check_insert(self, attempt: _Attempt) -> bool:
        """Run `_check` without waiting for a turn. Return False if the target has no queue yet.

        An insert joins the queue only because a receipt needs a place in it. The log orders equal inserts.
        """
        propose = partial(self._catalog.propose_at_schema_slot, attempt.storage)
        try:
            *_, number = await propose(BeginStatement(), self._node.write_deadline())
        except CallerError as error:
            if error.code is Status.TIMESERIES_NOT_EXIST:
                return False
            raise not_executed(error.message) from None
        try:
            await self._check(attempt, number)
        except CallerError:
            if attempt.has_receipt and not attempt.is_refused:
                await self._settle(attempt.storage, SettleReceipts(removed=(attempt.issued.token,)))
            raise
        finally:
            try:
                await propose(AbortStatement(number), self._node.deadline(RENEWAL_MS))
            except CallerError as error:
                logger.debug(
                    "statement %d of %s will end with its lease: %s", number, attempt.storage.path, error.message
                )
        return True

    async def _check(self, attempt: _Attempt, number: int) -> None:
        """Open a statement's receipt. Raises CallerError if the statement may be a resend."""
        node, token = self._node, attempt.issued.token
        statement_key = await node.world.workers.run(lambda: attempt.statement.key, pool=Pool.SHORT)
        key = sha256(f"{statement_key} {attempt.user}".encode()).hexdigest()
        receipt = Receipt(
            token, node.id, key, number, node.world.clock.wall_ms(), is_committed=not attempt.statement.is_atomic
        )
        if (batch := self.batches.running.get(attempt.issued.delivery)) is not None:
            await self._check_in_batch(attempt, batch, receipt)
            return
        earlier = await self._open(attempt, OpenReceipt(receipt))
        attempt.has_receipt = True
        if attempt.statement.has_written:
            return
        earlier = [item for item in earlier if not self._issued.shares_response(item.token, attempt.issued.delivery)]
        if earlier and attempt.issued.delivery.state is DeliveryState.LOST:  # its own resend may have overtaken it
            raise not_executed("its client has disconnected, and an equal statement has been applied")
        fates = await self._fates(earlier, node.world.clock.monotonic_ms() - attempt.arrival_ms)
        attempt.received = [item.token for item in earlier if fates[item.token] is ResultFate.RECEIVED]
        if (lost := next((item for item in earlier if fates[item.token] is ResultFate.LOST), None)) is None:
            return
        # Any write may have superseded the first execution, so only a statement that must not run twice is refused.
        if await node.world.workers.run(lambda: attempt.statement.is_repeatable, pool=Pool.SHORT):
            attempt.received += [lost.token] if lost.batch is UNSET else []
        else:
            inherited = structs.replace(receipt, received_ms=lost.received_ms, is_committed=True)
            await self._open(attempt, OpenReceipt(inherited, replaces=lost.token))
            attempt.is_refused = True
            raise _already_applied(lost, attempt.statement.doubt)

    async def _check_in_batch(self, attempt: _Attempt, batch: BatchAttempt, receipt: Receipt) -> None:
        """Open a receipt with a batch's progress. Raises CallerError if a concurrent attempt has overtaken it."""
        progress = batch.progress
        if receipt.is_committed:  # the receipt is only read if this node cannot tell how the insert has ended
            failure = progress.done, int(Status.QUERY_PROCESS_ERROR), 0, _INTERRUPTED
            progress = structs.replace(progress, failures=(*progress.failures, failure))
        batch.has_corrected = True
        batch.receipts.setdefault(attempt.storage, []).append(receipt.token)
        earlier = await self._open(attempt, OpenReceipt(structs.replace(receipt, batch=progress)))
        concurrent = [
            item
            for item in earlier
            if item.batch is not UNSET
            and (item.batch.key, item.batch.done) == (progress.key, progress.done)
            and item.batch.execution not in batch.unrelated
        ]
        if not concurrent or attempt.statement.has_written:
            return
        fates = await self._fates(concurrent, self._node.world.clock.monotonic_ms() - attempt.arrival_ms)
        is_same = any(item.batch and item.batch.execution == progress.execution for item in concurrent)
        if is_same or ResultFate.LOST in fates.values() or attempt.issued.delivery.state is DeliveryState.LOST:
            batch.is_overtaken = True
            raise OutcomeUnknown(
                "the batch has stopped here, because an equal batch was running at the same time and one of them has "
                "lost its client. Its earlier statements may have run twice: check the rows before you repeat it"
            )

    async def _open(self, attempt: _Attempt, body: OpenReceipt) -> list[Receipt]:
        deadline = self._node.write_deadline()
        try:
            return await self._catalog.propose_at_schema_slot(attempt.storage, body, deadline)
        except CallerError as error:
            raise not_executed(error.message) from None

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

    def record_sent(self, delivery: Delivery, storage: DatabaseRef, body: SettleReceipts) -> None:
        """Log in the background that a response was sent, and watch for its connection to become idle."""
        self._node.tasks.start(self._settle(storage, body), "receipts")
        self._node.tasks.start(_watch_until_idle(delivery), "receipts")

    async def _settle(self, storage: DatabaseRef, body: SettleReceipts) -> None:
        try:
            await self._catalog.propose_at_schema_slot(storage, body, self._node.write_deadline())
        except CallerError as error:  # while this node runs, other coordinators ask it instead
            logger.debug("a result for %s was not recorded as sent: %s", storage.path, error.message)


async def _watch_until_idle(delivery: Delivery) -> None:
    for _ in range(IDLE_CHECKS_MAX):
        await asyncio.sleep(IDLE_MS / 1000)
        if delivery.state is not DeliveryState.SENT:
            return
        if not delivery.is_in_transit():
            delivery.is_idle = True
            return
