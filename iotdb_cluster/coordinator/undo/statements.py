"""Executes UNDO, SHOW UNDO and PURGE UNDO."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, replace

from iotdb_cluster.cluster.maintenance import freeze_erased_windows
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.common.warning_text import WarningText, present
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.coordinator.access.undoable import WAIVER_MINUTES
from iotdb_cluster.coordinator.read.queries import QueryExecutor, StatementCall
from iotdb_cluster.coordinator.tables.statement_handlers import StatementHandlers
from iotdb_cluster.coordinator.undo.checks import check_undo
from iotdb_cluster.coordinator.undo.later_statements import NUMBERS_SHOWN_MAX
from iotdb_cluster.coordinator.undo.listing import database_names, list_statements
from iotdb_cluster.coordinator.undo.progress import UndoServices
from iotdb_cluster.coordinator.undo.purging import UndoPurger, records_to_purge
from iotdb_cluster.meta import commands, undo_interims
from iotdb_cluster.meta.undo_endings import EndReason
from iotdb_cluster.meta.undo_records import DroppedColumn, DroppedTables, UndoRecord, UndoState, UndoSubject
from iotdb_cluster.meta.undo_refusals import refusal
from iotdb_cluster.rpc.handler import Completion, ResultSet
from iotdb_cluster.tables import undo_statements as st
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.errors import semantic_error

WAIT_MS = 30 * DAY_MS  # unless the client sets a timeout
CHECKS_MAX = 3  # of one UNDO, each of which a concurrent statement can outdate


def _extent(record: UndoRecord) -> str:
    """Return a sentence on what a statement had changed, or "" if that is unknown."""
    extent = "data" if record.rows is None else count_of(record.rows, "rows")
    return f"It had changed {extent} in {database_names(record)}." if record.databases else ""


@dataclass(frozen=True, slots=True)
class UndoStatements:
    """Executes the statements about undo. `review_readers` updates the saved queries over a table that is back."""

    _services: UndoServices
    _queries: QueryExecutor
    _purger: UndoPurger
    _review_readers: Callable[[Table], Awaitable[WarningText | None]]

    @property
    def _node(self) -> NodeContext:
        return self._services.node

    def add_handlers(self, handlers: StatementHandlers) -> None:
        handlers.add(st.Undo, self._undo)
        handlers.add(st.ShowUndo, self._show)
        handlers.add(st.PurgeUndo, self._purge)
        handlers.add(st.PurgeUndoOn, self._purge_on)

    async def _undo(self, call: StatementCall, statement: st.Undo) -> Completion:
        node, call = self._node, replace(call, timeout_ms=call.timeout_ms or WAIT_MS)
        before = node.meta.state.undo.numbered(statement.number)
        if before.state is UndoState.UNDONE:
            return Completion(f"Statement {before.number} has already been undone.")
        apart = [f"The {place}." for place, _ in undo_interims.renamed_interims(node.meta.state, before)[:1]]
        earlier = node.meta.state.undo.all()
        await self._begin(call, statement)
        await node.meta.settle(node.write_deadline())  # writes and logins use their node's state without a barrier
        warnings = [await self._resume_readers(table) for table in self._revived_tables(before.subject)]
        silenced = list(self._receiver_warnings(before.subject))

        async def wait(_runner: object) -> UndoRecord:
            while (record := node.meta.state.undo.numbered(statement.number)).state is UndoState.RUNNING:
                await node.meta.wait_for_change()
            return record

        record = await self._queries.compute(call, wait)
        if record.state is not UndoState.UNDONE:
            text = f"statement {record.number} is not completely undone. {record.detail} UNDO can be repeated."
            raise CallerError(Status.EXECUTE_STATEMENT_ERROR, text)
        sentences = (
            f"Statement {record.number} is undone.",
            _extent(record),
            record.detail,
            *apart,
            self._overridden(earlier),
        )
        return Completion(" ".join(filter(None, sentences)), warnings=present(*warnings, *silenced))

    def _overridden(self, earlier: Sequence[UndoRecord]) -> str:
        """Return a sentence on those of some records that FORCE has ended, or "" if there are none."""
        forced = {
            ended.number for ended in self._node.meta.state.undo.endings.records if ended.reason is EndReason.FORCE
        }
        if not (numbers := [str(record.number) for record in earlier if record.number in forced]):
            return ""
        shown = ", ".join(numbers[:NUMBERS_SHOWN_MAX]) + ", ..." * (len(numbers) > NUMBERS_SHOWN_MAX)
        return f"What later statements ({shown}) have written or deleted stays so, and they are now final."

    async def _begin(self, call: StatementCall, statement: st.Undo) -> None:
        """Start an undo, or raise CallerError if it would not give the state without its statement."""
        meta = self._node.meta
        for _ in range(CHECKS_MAX):
            command, record = commands.BeginUndo(statement.number), meta.state.undo.numbered(statement.number)
            if record.may_end and record.state is not UndoState.UNDONE:
                check = await self._check(call, record, statement)
                if meta.state.features.exact_undo:
                    command.check, command.is_forced = check, statement.is_forced
            has_begun = await meta.propose(command, self._node.write_deadline())
            await meta.barrier(self._node.write_deadline())
            if has_begun:
                return
        raise refusal(
            f"other statements keep changing rows near those of statement {statement.number}. "
            "Pause the job that sends them, and run UNDO again"
        )

    async def _check(self, call: StatementCall, record: UndoRecord, statement: st.Undo) -> commands.UndoCheck:
        """Run the checks as a query, which can be listed and killed."""
        return await self._queries.compute(
            call, lambda _: check_undo(self._services, record, is_forced=statement.is_forced)
        )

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
        if table.derivation is not None:  # rows of its source may have expired meanwhile
            await freeze_erased_windows(self._node, table, self._node.write_deadline())
        return await self._review_readers(table)

    async def _show(self, _: StatementCall, __: st.ShowUndo) -> ResultSet:
        return await list_statements(self._node)

    async def _purge_on(self, _: StatementCall, statement: st.PurgeUndoOn) -> Completion:
        records = records_to_purge(self._node.meta.state, statement)
        return await self._purger.purge_endable(records, self._node.write_deadline())

    async def _purge(self, _: StatementCall, statement: st.PurgeUndo) -> Completion:
        node = self._node
        undo, deadline = node.meta.state.undo, node.write_deadline()
        if statement.number is None:
            if node.undo_space.short_nodes(node.settings):  # a purge for another reason must not waive later undos
                node.undo_space.waived_until_ms = node.world.clock.monotonic_ms() + WAIVER_MINUTES * 60_000
            return await self._purger.purge_endable(undo.all(), deadline)
        record = undo.numbered(statement.number)
        if record.has_newer_rows and not statement.is_forced:
            raise semantic_error(
                f"rows that were written after statement {record.number} have not been merged yet, and would be lost: "
                f"repeat UNDO {record.number} to keep them, or end the statement with FORCE"
            )
        warnings = await self._purger.purge([record], deadline, is_forced=True)
        return Completion(f"Statement {record.number} can no longer be undone.", warnings=tuple(warnings))
