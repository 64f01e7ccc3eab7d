"""The statements and tablets of table sessions: parses them, and passes them to the parts that execute them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import FETCH_ROWS_DEFAULT
from iotdb_cluster.common.postgres.queries import BoundParameter
from iotdb_cluster.coordinator.access.loads import session_load
from iotdb_cluster.coordinator.access.statement_clock import confirm_clock_for
from iotdb_cluster.coordinator.corrections.batches import BatchGuard
from iotdb_cluster.coordinator.lines.influx_statements import InfluxStatements
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.table_queries.execution import TableQueries
from iotdb_cluster.coordinator.table_queries.inserts import TableInserts
from iotdb_cluster.coordinator.tables import results
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.statement_guard import StatementGuard
from iotdb_cluster.coordinator.tables.writer import AutoCreate, TableWriter
from iotdb_cluster.coordinator.tree_statements import TreeStatements
from iotdb_cluster.coordinator.views.source_deletes import table_delete_warning
from iotdb_cluster.dialects import DEFAULT_DIALECT
from iotdb_cluster.dialects.write_outcomes import most_severe
from iotdb_cluster.rpc.clients.replies import EXECUTED
from iotdb_cluster.rpc.handler import Completion, ResultSet, Session, StatementKind
from iotdb_cluster.rpc.prepared import PreparedText
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.runtime.offload import INLINE_STATEMENT_CHARS_MAX, UNBOUNDED_COST, fits_inline, run_by_cost
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.tables import statements as st
from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.errors import no_database_selected, semantic_error
from iotdb_cluster.tables.line_protocol import requests as line_requests
from iotdb_cluster.tables.parsing.parser import (
    has_quotes,
    is_execute,
    is_insert,
    is_query,
    needs_warm_up,
    parse_statement,
)
from iotdb_cluster.tables.rows import TableRows


@dataclass(frozen=True, slots=True)
class TableExecutors:
    """The components that `TableStatements` calls itself. The `guard` has the handlers of all other statements."""

    tree: TreeStatements
    queries: TableQueries
    inserts: TableInserts
    writer: TableWriter
    batches: BatchGuard
    influx: InfluxStatements
    guard: StatementGuard


@dataclass(eq=False, repr=False)
class TableStatements:
    """Parses the statements of table sessions, and passes each statement or tablet to its executor."""

    _node: NodeContext
    _executors: TableExecutors
    _next_query_id: Callable[[], int]

    async def insert_tablet(self, session: Session, tablet: Tablet, codes: bytes) -> None:
        """Write a relational tablet, whose device is the name of its table."""
        if session.database is None:
            raise no_database_selected()
        if max(codes, default=0) > max(Category):
            raise semantic_error(f"unknown column category {max(codes)}")
        table = TableAccess(self._node, session).stored_scope(ObjectName(session.database, tablet.device))
        rows = TableRows(
            table, tablet.shape, tuple(map(Category, codes)), tablet.times, tablet.columns, formats_text=True
        )
        load = await session_load(self._node, session) if session.load else None
        writer = self._executors.writer if load is None else self._executors.writer.recording(load)
        failures = await writer.write(session, rows, AutoCreate.TABLE, self._node.write_deadline())
        if (written := self._node.meta.state.tables.get(*table)) is not None:
            session.note_tablet(written.id)
        if (error := most_severe(failure.error for failure in failures)) is not None:
            raise error
        if load is not None:
            await load.add_stored_rows(len(tablet))

    async def batch(self, session: Session, statements: Sequence[str]) -> list[CallerError | None]:
        """Execute the statements in order, also after a failure; queries are refused."""

        async def run(text: str) -> CallerError | None:
            if is_execute(text):  # it would hide an UPDATE or DELETE from the check for a resent batch
                return semantic_error("EXECUTE cannot be part of a batch: add the statement itself")
            call = StatementCall(session, text, zone_info(session.zone), FETCH_ROWS_DEFAULT, 0, self._next_query_id())
            try:
                await (self.execute if session.tables else self._executors.tree.execute)(call, "update")
            except CallerError as error:
                return most_severe(error.parts) or error
            return None

        return await self._executors.batches.execute(session, statements, run)

    async def execute(self, call: StatementCall, kind: StatementKind) -> ResultSet | Completion | None:
        """Parse and execute a table statement. `kind` restricts it to a query or an update, or allows both."""
        if kind != "update" and call.text.startswith(line_requests.PREFIX):
            return results.rows_result(
                "Response", [(await self._executors.influx.serve_import(call.session, call.text),)]
            )
        statement, context = await self._parse(call)
        if isinstance(statement, st.ExecuteStatement):
            return await self.execute_prepared(call, await self._executed(call, statement), statement.parameters, kind)
        if isinstance(statement, st.TreeStatement):
            grammar = DEFAULT_DIALECT if statement.is_legacy else None
            return await self._executors.tree.execute(replace(call, text=statement.text), kind, grammar)
        if kind == "update" and statement.returns_only_counts:
            return await self._execute_without_counts(call, statement)
        if kind != "any" and statement.is_query is not (kind == "query"):
            negation = "" if statement.is_query else "not "
            raise CallerError(Status.EXECUTE_STATEMENT_ERROR, f"Statement is {negation}a query statement.")
        match statement:
            case st.TableSelect(text):
                return await self._executors.queries.execute(call if text == call.text else replace(call, text=text))
            case st.TableInsertStatement():
                return await self._executors.inserts.execute(call, statement, context)
            case st.ShowCurrent(subject):
                return results.current_result(call.session, subject, context.now)
            case st.PrepareNamed(name, text):
                await self.prepare(replace(call, text=text), name)
                return None
            case st.DeallocateNamed(name):
                call.session.named_statements().remove(name)
                return None
            case st.SetDialect(tables):
                call.session.tables = tables
                return Completion(EXECUTED, tables=tables)
        return await self._executors.guard.execute(call, statement, context)

    async def _execute_without_counts(self, call: StatementCall, statement: st.TableStatement) -> Completion | None:
        """Execute a statement whose result set has only counts, for a call that expects none."""
        if (counts := await self.execute(call, "any")) is None or isinstance(counts, Completion):
            return None
        await counts.close()
        warning = None
        if isinstance(statement, st.DeleteDevices) and (table := self._node.meta.state.tables.get(*statement.table)):
            warning = table_delete_warning(self._node, call.session, table)
        return replace(warning or Completion(EXECUTED), undo=counts.header.undo) if counts.header.undo else warning

    async def _parse(self, call: StatementCall) -> tuple[st.TableStatement, ParseContext]:
        node = self._node
        await confirm_clock_for(node, call.text)
        now_ms, remainder_ns = divmod(node.world.clock.wall_ns(), 1_000_000)
        context = ParseContext(call.zone, now_ms, node.settings.timestamp_precision, remainder_ns)
        if has_quotes(call.text) and not (is_query(call.text) or is_insert(call.text) or is_execute(call.text)):
            await node.meta.barrier(node.write_deadline())  # a sender may just have added the spelling of a name
        find = TableAccess(node, call.session).spelled_table
        parse = partial(parse_statement, call.text, context, call.session.database, find)
        cost = len(call.text) / INLINE_STATEMENT_CHARS_MAX
        if fits_inline(cost) and not is_query(call.text) and needs_warm_up():
            cost = UNBOUNDED_COST
        statement = await run_by_cost(node.world.workers, cost, parse)
        call.session.require_open()
        return statement, context

    async def prepare(self, call: StatementCall, name: str) -> int:
        """Keep the call's statement in its session, and return the number of its parameters. Raises CallerError."""
        statements = call.session.named_statements()
        prepared = await self._prepare(call)
        statements.add(name, prepared)
        return prepared.parameter_count

    async def _prepare(self, call: StatementCall) -> PreparedText:
        prepared = await self._executors.queries.prepare(call)
        statement, _ = await self._parse(replace(call, text=prepared.text))
        if isinstance(statement, st.PrepareNamed | st.ExecuteStatement | st.DeallocateNamed):
            raise semantic_error("PREPARE, EXECUTE and DEALLOCATE cannot be prepared: run the statement directly")
        if not prepared.parameter_count or isinstance(statement, st.TableSelect | st.TableInsertStatement):
            return prepared
        if not statement.accepts_parameters:
            raise semantic_error("a definition cannot have parameters: write the values into the statement")
        return prepared._replace(needs_literals=True)  # the audit log and the detection of resends rely on the text

    async def _executed(self, call: StatementCall, statement: st.ExecuteStatement) -> PreparedText:
        """Return the statement that an EXECUTE runs."""
        if statement.is_immediate:
            # An INSERT can be long, and its execution parses it anyway.
            prepare = self._executors.queries.prepare if is_insert(statement.target) else self._prepare
            prepared = await prepare(replace(call, text=statement.target))
        else:
            prepared = call.session.named_statements().get(statement.target)
        return prepared._replace(text=f"{statement.explain} {prepared.text}".lstrip())

    async def execute_prepared(
        self, call: StatementCall, prepared: PreparedText, parameters: tuple[BoundParameter, ...], kind: StatementKind
    ) -> ResultSet | Completion | None:
        """Execute a prepared statement in place of the call's text."""
        if len(parameters) != prepared.parameter_count:
            raise semantic_error(
                f"Invalid number of parameters: expected {prepared.parameter_count}, got {len(parameters)}"
            )
        if prepared.needs_literals:
            text = await self._executors.queries.with_literals(prepared.text, parameters)
            return await self.execute(replace(call, text=text), kind)
        try:
            return await self.execute(replace(call, text=prepared.text, parameters=parameters), kind)
        except CallerError as error:
            error.prepared_text = prepared.text
            raise
