"""Executes a batch so that its resend repeats none of its statements; see docs/design/corrections.md."""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256

from msgspec import UNSET, structs

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import TRACE_BATCHES, ResultFate, TraceBatches, TracedBatch
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from iotdb_cluster.coordinator.corrections.batch_attempts import BatchAttempt
from iotdb_cluster.coordinator.corrections.issued_receipts import TRACE_TIMEOUT_MS, IssuedReceipt
from iotdb_cluster.coordinator.corrections.resends import ResendGuard
from iotdb_cluster.coordinator.corrections.statement_queue import not_executed
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.coordinator.schema.changes import SchemaChanges
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.views.health import time_text
from iotdb_cluster.data.receipt_entries import BatchProgress, FindReceipts, Receipt, SettleReceipts
from iotdb_cluster.rpc.deliveries import DeliveryState
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.runtime.turns import TurnBudget
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.tables import statements as st
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.parsing.lexer import TOKEN
from iotdb_cluster.tables.parsing.names import FindSpelled
from iotdb_cluster.tables.parsing.parser import parse_statement
from iotdb_cluster.tables.writes.corrections import is_independent

logger = logging.getLogger(__name__)

FAILURES_MAX = 8  # of a batch, that are remembered for its resend
FAILURE_CHARS_MAX = 200
RETRY_MS = 100
SKIPPED_PER_TURN = 200
_SELECT = re.compile(r"\bselect\b", re.IGNORECASE)

type StatementRunner = Callable[[str], Awaitable[CallerError | None]]
type _Change = st.Update | st.Delete | st.TableInsertStatement  # an INSERT only if it has a query
type _ReceiptsByTable = Mapping[DatabaseRef, Sequence[Receipt]]


@dataclass(slots=True)
class _Outline:
    """The statements of a batch that matter for a resend, by position. `key` is empty if a resend is harmless."""

    key: str = ""
    changes: dict[int, _Change] = field(default_factory=dict)
    session_changes: set[int] = field(default_factory=set)


def _outline(session: Session, statements: Sequence[str], context: ParseContext, find: FindSpelled) -> _Outline:
    outline = _Outline()
    database = session.database
    for position, text in enumerate(statements):
        first = TOKEN.match(text)
        verb = "" if first is None else first[first.lastgroup or 0].lower()
        if verb not in ("update", "delete", "use", "set") and not (verb == "insert" and _SELECT.search(text)):
            continue
        try:
            statement = parse_statement(text, context, database, find)
        except CallerError as error:
            logger.debug("statement %d of a batch will be refused: %s", position, error.message)
            continue
        if isinstance(statement, st.Update | st.Delete) or (
            isinstance(statement, st.TableInsertStatement) and statement.query is not None
        ):
            outline.changes[position] = statement
        elif isinstance(statement, st.Use | st.SetDialect):
            outline.session_changes.add(position)
            database = statement.database if isinstance(statement, st.Use) else database
    if outline.changes and not _is_repeatable(outline.changes, statements):
        tables = [change.table for change in outline.changes.values()]  # a resend may start in the database of a USE
        outline.key = sha256(repr((session.user, tables, list(statements))).encode()).hexdigest()
    return outline


def _is_repeatable(changes: Mapping[int, _Change], statements: Sequence[str]) -> bool:
    """Return whether no statement of a batch reads what it or a later one writes."""
    if min(changes) + len(changes) < len(statements) or any(map(_SELECT.search, statements)):
        return False
    corrections = [change for change in changes.values() if isinstance(change, st.Update | st.Delete)]
    assignments = [pair for change in corrections if isinstance(change, st.Update) for pair in change.assignments]
    assigned = {name for name, _ in assignments}
    expressions = [*(value for _, value in assignments), *(change.where or "" for change in corrections)]
    return all(is_independent(expression, assigned) for expression in expressions)


def _earlier_outcome(progress: BatchProgress, position: int) -> CallerError:
    """Return the status of a statement that an earlier attempt has executed."""
    time = time_text(progress.received_ms, "ms")
    advice = (
        "The result of its batch may not have reached the client, and drivers resend such a batch by themselves, so "
        "it was not executed again. To execute the whole batch a second time, run it once more"
    )
    for failed, code, detailed_code, message in progress.failures:
        if failed == position:
            return CallerError(
                Status(code), f"this statement failed at {time}: {message}. {advice}", detailed_code=detailed_code
            )
    if len(progress.failures) >= FAILURES_MAX and position > progress.failures[-1][0]:
        return semantic_error(f"this statement was executed at {time}, and may have failed. {advice}")
    return semantic_error(
        f"this statement has already been applied, at {time}; later writes may have replaced its values. {advice}"
    )


def _latest_attempts(traced: Sequence[TracedBatch], receipts: _ReceiptsByTable) -> list[TracedBatch]:
    """Return the latest attempt of each execution. Receipts stand in for a coordinator that cannot tell."""
    logged = [
        TracedBatch(
            structs.replace(receipt.batch, done=receipt.batch.done + receipt.is_committed),
            ResultFate.RECEIVED if receipt.is_sent else ResultFate.LOST,
            is_running=False,
        )
        for of_table in receipts.values()
        for receipt in of_table
        if receipt.batch is not UNSET
    ]
    logged.sort(key=lambda item: (item.fate is ResultFate.RECEIVED, item.progress.done))
    by_attempt = sorted([*logged, *traced], key=lambda item: item.progress.attempt)
    return list({item.progress.execution: item for item in by_attempt}.values())


@dataclass(eq=False, repr=False)
class BatchGuard:
    """Executes the batches of table sessions, and continues a resent one after the statements that it has executed."""

    _node: NodeContext
    _catalog: SchemaCatalog
    _changes: SchemaChanges
    _resends: ResendGuard

    async def execute(
        self, session: Session, statements: Sequence[str], run: StatementRunner
    ) -> list[CallerError | None]:
        """Return the outcome of each statement, for which `run` is called unless it has been executed."""
        node, delivery = self._node, session.delivery
        arrival_ms = node.world.clock.monotonic_ms()
        now_ms = node.world.clock.wall_ms()
        outline = _Outline()
        if len(statements) > 1:
            context = ParseContext(zone_info(session.zone), now_ms, node.settings.timestamp_precision)
            find = TableAccess(node, session).spelled_table
            outline = await node.world.workers.run(_outline, session, statements, context, find, pool=Pool.SHORT)
        if delivery is None or not outline.key:
            return [await run(text) for text in statements]
        token = 1 + node.world.random.getrandbits(62)
        attempt = BatchAttempt(BatchProgress(outline.key, token, now_ms), IssuedReceipt(token, delivery))
        self._resends.batches.running[delivery] = attempt
        try:
            try:
                obsolete = await self._find_lost(attempt, await self._tables(outline), arrival_ms)
            except CallerError as error:
                return [not_executed(error.message)] * len(statements)
            outcomes = await self._run(attempt, outline, statements, run)
            for storage in dict.fromkeys([*attempt.receipts, *obsolete]):
                body = SettleReceipts(tuple(attempt.receipts.get(storage, ())), obsolete.get(storage, ()))
                delivery.when_sent(partial(self._resends.record_sent, delivery, storage, body))
            return outcomes
        finally:
            attempt.response.has_result = bool(attempt.response.has_result)
            self._resends.batches.end(attempt)

    async def _run(
        self, attempt: BatchAttempt, outline: _Outline, statements: Sequence[str], run: StatementRunner
    ) -> list[CallerError | None]:
        outcomes: list[CallerError | None] = []
        turn = TurnBudget(SKIPPED_PER_TURN)
        for position in range(attempt.progress.done):  # a resend has a new session
            changes_session = position in outline.session_changes
            outcomes.append(
                await run(statements[position]) if changes_session else _earlier_outcome(attempt.progress, position)
            )
            await turn.spend()
        is_certain = True
        for position in range(len(outcomes), len(statements)):
            error = await run(statements[position])
            if attempt.is_overtaken:
                attempt.has_corrected = False
                return outcomes + [error] * (len(statements) - position)
            outcomes.append(error)
            failures = attempt.progress.failures
            if error is not None and len(failures) < FAILURES_MAX:
                failures += ((position, int(error.code), int(error.detailed_code), error.message[:FAILURE_CHARS_MAX]),)
            attempt.progress = structs.replace(attempt.progress, done=position + 1, failures=failures)
            is_certain &= not (isinstance(error, OutcomeUnknown) and position in outline.changes)
        attempt.response.has_result = is_certain
        return outcomes

    # --- earlier executions -------------------------------------------------------------------------------------------

    async def _tables(self, outline: _Outline) -> list[DatabaseRef]:
        await self._node.meta.barrier(self._node.write_deadline())
        names = dict.fromkeys(change.table for change in outline.changes.values())
        tables = filter(None, (self._node.meta.state.tables.get(*name) for name in names))
        paths = [table.storage_path for table in tables]
        return [self._catalog.table_storage(path) for path in paths if self._node.meta.state.table_storage(path)]

    async def _find_lost(
        self, attempt: BatchAttempt, tables: Sequence[DatabaseRef], arrival_ms: float
    ) -> dict[DatabaseRef, tuple[int, ...]]:
        """Let an attempt continue a lost execution, if there is one. Return the receipts that its response ends."""
        key = attempt.progress.key
        traced = await self._trace(attempt, arrival_ms)
        receipts = await self._receipts(key, tables)
        known = {(item.progress.execution, item.progress.attempt) for item in traced}
        orphans = [
            (storage, receipt.number)
            for storage, of_table in receipts.items()
            for receipt in of_table
            if receipt.batch and not receipt.is_sent and (receipt.batch.execution, receipt.batch.attempt) not in known
        ]
        for storage, number in dict(sorted(orphans, key=lambda orphan: orphan[1])).items():
            await self._changes.wait_until_retired(storage, number, self._node.write_deadline())
        if orphans:  # their statements may have committed since, or belong to a batch that began after the trace
            receipts = await self._receipts(key, tables)
            traced = await self._trace(attempt, arrival_ms)
        earlier = _latest_attempts(traced, receipts)
        if earlier and attempt.response.delivery.state is DeliveryState.LOST:  # its own resend may have overtaken it
            raise CallerError(Status.NO_CONNECTION, "its client has disconnected, and an equal batch has been executed")
        ended = {item.progress.execution for item in earlier if item.fate is ResultFate.RECEIVED}
        attempt.unrelated = {item.progress.execution for item in earlier if not item.is_running}
        if lost := [item.progress for item in earlier if item.fate is ResultFate.LOST]:
            attempt.progress = structs.replace(lost[0], attempt=lost[0].attempt + 1)
            attempt.has_corrected = True
            attempt.unrelated.discard(lost[0].execution)
            ended.add(lost[0].execution)
        attempt.has_begun = True
        return {
            storage: tuple(receipt.token for receipt in of_table if receipt.batch and receipt.batch.execution in ended)
            for storage, of_table in receipts.items()
            if of_table
        }

    async def _receipts(self, key: str, tables: Sequence[DatabaseRef]) -> _ReceiptsByTable:
        receipts = {}
        for storage in tables:
            try:
                receipts[storage] = await self._catalog.propose_at_schema_slot(
                    storage, FindReceipts(key), self._node.write_deadline()
                )
            except CallerError as error:
                if error.code != Status.TIMESERIES_NOT_EXIST:  # a table that has never had a row has no receipts
                    raise
        return receipts

    async def _trace(self, attempt: BatchAttempt, arrival_ms: float) -> list[TracedBatch]:
        """Return the other attempts of a batch on all nodes that respond, once those without a client have ended."""
        node = self._node
        patience = node.write_deadline()
        members = [member.id for member in node.meta.state.nodes if not member.dead]
        while True:
            request = TraceBatches(attempt.progress.key, node.world.clock.monotonic_ms() - arrival_ms)
            deadline = node.patient_deadline(TRACE_TIMEOUT_MS)
            responses = await node.calls.collect_responses(members, TRACE_BATCHES, request, deadline)
            traced = [item for items in responses.values() for item in items if item.progress != attempt.progress]
            must_wait = any(item.is_running and item.fate is ResultFate.LOST for item in traced)
            if not must_wait or attempt.response.delivery.state is DeliveryState.LOST:
                return traced
            if patience.passed:
                raise CallerError(Status.TIME_OUT, "an equal batch, whose client has disconnected, is still running")
            await asyncio.sleep(RETRY_MS / 1000)
