"""Executes UNDO, SHOW UNDO and PURGE UNDO."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, replace

from iotdb_cluster.cluster.maintenance import freeze_erased_windows
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport.undo_messages import MEASURE_KEPT
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.common.warning_text import WarningText, present
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.coordinator.access.undoable import WAIVER_MINUTES
from iotdb_cluster.coordinator.read.queries import QueryExecutor, StatementCall
from iotdb_cluster.coordinator.tables.results import rows_result
from iotdb_cluster.coordinator.tables.statement_handlers import StatementHandlers
from iotdb_cluster.coordinator.undo.purging import UndoPurger
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.undo_records import DroppedColumn, DroppedTables, UndoRecord, UndoState, UndoSubject
from iotdb_cluster.rpc.handler import Completion, ResultSet
from iotdb_cluster.tables import undo_statements as st
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.errors import semantic_error

WAIT_MS = 30 * DAY_MS  # unless the client sets a timeout
MEASURE_MS = 2_000
NUMBERS_SHOWN_MAX = 5
_LISTING = "Number:INT64 Time:TIMESTAMP User Statement KeptBytes:INT64 Until:TIMESTAMP State Detail"


@dataclass(frozen=True, slots=True)
class UndoStatements:
    """Executes the statements about undo. `review_readers` updates the saved queries over a table that is back."""

    _node: NodeContext
    _queries: QueryExecutor
    _purger: UndoPurger
    _review_readers: Callable[[Table], Awaitable[WarningText | None]]

    def add_handlers(self, handlers: StatementHandlers) -> None:
        handlers.add(st.Undo, self._undo)
        handlers.add(st.ShowUndo, self._show)
        handlers.add(st.PurgeUndo, self._purge)

    async def _undo(self, call: StatementCall, statement: st.Undo) -> Completion:
        node, deadline = self._node, self._node.write_deadline()
        before = node.meta.state.undo.numbered(statement.number)
        if before.state is UndoState.UNDONE:
            return Completion(f"Statement {before.number} has already been undone.")
        await node.meta.propose(commands.BeginUndo(statement.number), deadline)
        await node.meta.barrier(deadline)
        await node.meta.settle(deadline)  # writes and logins use their node's state without a barrier
        warnings = [await self._resume_readers(table) for table in self._revived_tables(before.subject)]
        silenced = list(self._receiver_warnings(before.subject))

        async def wait(_runner: object) -> UndoRecord:
            while (record := node.meta.state.undo.numbered(statement.number)).state is UndoState.RUNNING:
                await node.meta.wait_for_change()
            return record

        record = await self._queries.compute(replace(call, timeout_ms=call.timeout_ms or WAIT_MS), wait)
        if record.state is not UndoState.UNDONE:
            text = f"statement {record.number} is not completely undone. {record.detail} UNDO can be repeated."
            raise CallerError(Status.EXECUTE_STATEMENT_ERROR, text)
        sentences = f"Statement {record.number} is undone.", record.detail, *self._advice_on_others(record)
        return Completion(" ".join(filter(None, sentences)), warnings=present(*warnings, *silenced))

    def _advice_on_others(self, record: UndoRecord) -> Iterator[str]:
        """Yield what to do about the statements that may have changed the same rows."""
        others = self._node.meta.state.undo.changing_same_data(record)
        available = [other for other in others if other.state is UndoState.AVAILABLE]
        for other in [other for other in reversed(available) if other.attempt][:NUMBERS_SHOWN_MAX]:
            yield f"Run UNDO {other.number} again, because it ran before this one."
        if later := [str(other.number) for other in available if other.id > record.id and not other.attempt]:
            numbers = ", ".join(later[:NUMBERS_SHOWN_MAX]) + ", ..." * (len(later) > NUMBERS_SHOWN_MAX)
            yield f"Later statements ({numbers}) did not apply to the values that are back: repeat or undo them."

    def _receiver_warnings(self, subject: UndoSubject) -> Iterator[WarningText]:
        """Yield a warning for each alert that is back without some of its receivers."""
        for dropped in subject.tables if isinstance(subject, DroppedTables) else ():
            revived = self._node.meta.state.tables.by_id(dropped.database, dropped.id)
            if dropped.alert is None or revived is None or revived.alert is None:
                continue
            if lost := [sql_name(name) for name in dropped.alert.receivers if name not in revived.alert.receivers]:
                yield WarningText(
                    f"the alert {revived.sql_name} no longer notifies {', '.join(lost)}, because the receiver "
                    "was dropped or the alert's owner has lost its grant. To add a receiver, replace the alert."
                )

    def _revived_tables(self, subject: UndoSubject) -> list[Table]:
        catalog = self._node.meta.state.tables
        if isinstance(subject, DroppedColumn):
            return list(filter(None, [catalog.by_id(subject.database, subject.table_id)]))
        tables = subject.tables if isinstance(subject, DroppedTables) else ()
        return list(filter(None, (catalog.by_id(table.database, table.id) for table in tables)))

    async def _resume_readers(self, table: Table) -> WarningText | None:
        if table.rollup is not None:  # rows of its source may have expired meanwhile
            await freeze_erased_windows(self._node, table, self._node.write_deadline())
        return await self._review_readers(table)

    async def _show(self, _: StatementCall, __: st.ShowUndo) -> ResultSet:
        node, precision = self._node, self._node.settings.timestamp_precision
        records = node.meta.state.undo.all()
        responses = await node.poll(node.registered, MEASURE_KEPT, MEASURE_MS) if records else {}

        def build() -> ResultSet:
            kept_bytes = sum(map(Counter, responses.values()), Counter[int]())
            rows = [
                (
                    record.number,
                    from_ms(record.origin.time_ms, precision),
                    record.origin.user,
                    record.origin.text,
                    kept_bytes[record.id],
                    from_ms(record.origin.end_ms, precision),
                    record.state.value,
                    record.detail or None,
                )
                for record in records
            ]
            return rows_result(_LISTING, rows)

        return await node.world.workers.run(build)

    async def _purge(self, _: StatementCall, statement: st.PurgeUndo) -> Completion:
        node = self._node
        undo, deadline = node.meta.state.undo, node.write_deadline()
        if statement.number is None:
            count = sum(record.may_end for record in undo.all())
            if node.undo_space.short_nodes(node.settings):  # a purge for another reason must not waive later undos
                node.undo_space.waived_until_ms = node.world.clock.monotonic_ms() + WAIVER_MINUTES * 60_000
            warnings = await self._purger.purge_all(deadline)
            return Completion(f"{count_of(count, 'statements')} can no longer be undone.", warnings=tuple(warnings))
        record = undo.numbered(statement.number)
        if record.has_newer_rows and not statement.is_forced:
            raise semantic_error(
                f"rows that were written after statement {record.number} have not been merged yet, and would be lost: "
                f"repeat UNDO {record.number} to keep them, or end the statement with FORCE"
            )
        warnings = await self._purger.purge([record], deadline, is_forced=True)
        return Completion(f"Statement {record.number} can no longer be undone.", warnings=tuple(warnings))
