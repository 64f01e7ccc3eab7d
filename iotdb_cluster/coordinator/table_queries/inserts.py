"""Executes INSERT ... VALUES and INSERT ... SELECT on tables."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial

import numpy as np

from iotdb_cluster.auth.table_privileges import TablePrivilege
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.addresses import client_host
from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from iotdb_cluster.common.limits import MIB, SCAN_BATCH_ROWS
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.common.warning_text import present
from iotdb_cluster.coordinator.read.queries import InsertProtection, StatementCall
from iotdb_cluster.coordinator.table_queries.bulk_writer import BulkWriter, CheckedSpool, IncompleteWrite
from iotdb_cluster.coordinator.table_queries.execution import TableQueries
from iotdb_cluster.coordinator.table_queries.spool import RowSpool
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.fine_times import with_exact_times, write_truncated
from iotdb_cluster.coordinator.tables.writer import AutoCreate, TableWriter
from iotdb_cluster.coordinator.write.parts import WriteFailure
from iotdb_cluster.dialects.write_outcomes import most_severe, outcome_of
from iotdb_cluster.rpc.clients.replies import EXECUTED
from iotdb_cluster.rpc.handler import Completion, ResultHeader, Session
from iotdb_cluster.rpc.session_memory import PortMemory, SessionMemory
from iotdb_cluster.runtime.offload import INLINE_STATEMENT_CHARS_MAX, run_by_cost
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.tables.catalog import Table, TableColumn
from iotdb_cluster.tables.errors import check_computed_size, colliding_rows, semantic_error, with_collisions
from iotdb_cluster.tables.statements import Cell, CellKind, TableInsertStatement
from iotdb_cluster.tables.writes.assignments import assigned_values
from iotdb_cluster.tables.writes.batches import TableBatch
from iotdb_cluster.tables.writes.inserts import (
    cell_of,
    default_time,
    inserted_columns,
    literal_rows,
    misplaced_names_warning,
    row_counts,
)
from iotdb_cluster.tables.writes.parameters import parameter_cells, with_own_parameters

EXPRESSIONS_PER_QUERY = 100
INLINE_CONVERTED_BYTES = MIB  # larger batches of a query are converted on a worker thread


class TableInserts:
    """Executes INSERT statements on tables. Unlike tablets, they never create tables or columns."""

    def __init__(
        self, node: NodeContext, writer: TableWriter, queries: TableQueries, bulk: BulkWriter, protect: InsertProtection
    ) -> None:
        self._node = node
        self._writer = writer
        self._queries = queries
        self._bulk = bulk
        self._protect = protect
        account = node.memory.buffers.add_child("selected_rows", lambda: node.settings.client_buffer_bytes, lambda: 0)
        refusal = partial(CallerError, Status.WRITE_PROCESS_REJECT)
        self._memory = PortMemory(account, "the rows of INSERT ... SELECT", "run fewer at a time", refusal)

    async def execute(self, call: StatementCall, statement: TableInsertStatement, context: ParseContext) -> Completion:
        """Execute an INSERT, and return the numbers of its written and merged rows."""
        node = self._node
        await self._writer.widenings.catch_up()
        local_table = node.meta.state.tables.get(*statement.table)
        if local_table is None or not local_table.by_written_name.keys() >= set(statement.columns or ()):
            await node.meta.barrier(self._node.write_deadline())
        table = TableAccess(node, call.session).stored_table(statement.table, TablePrivilege.INSERT, by_tag=True)
        columns = inserted_columns(table, statement.columns)
        if statement.query is not None:
            query = replace(call, text=statement.query, fetch_rows=SCAN_BATCH_ROWS)
            return await self._insert_select(call, query, table, columns, has_list=statement.columns is not None)
        cost = _conversion_cost(call)
        bound: dict[str, Cell] = {}
        unbound: list[str] = []
        if "$" in call.text:
            bound, unbound = await run_by_cost(
                node.world.workers, cost, parameter_cells, statement.rows, call.parameters, context
            )
        evaluated = await self._evaluate(call, [*statement.expressions, *unbound])
        arguments = table, columns, statement.rows, evaluated, context, call.parameters, bound
        rows, invalid = await run_by_cost(node.world.workers, cost, literal_rows, *arguments)
        if rows.remainders is None or not len(rows.times):
            rows = with_exact_times(table, rows)
            _raise_failure(
                await self._writer.write(call.session, rows, AutoCreate.NOTHING, node.write_deadline()), invalid
            )
        else:
            collisions, error = await write_truncated(node, self._writer, call.session, table, rows, rows.remainders)
            error = most_severe([error, invalid])
            if collisions:
                raise with_collisions(error, colliding_rows(collisions))
            if error is not None:
                raise error
        if len(rows.times) == 1:
            return Completion(EXECUTED, counts={"written": 1, "merged": 0})
        return Completion(EXECUTED, counts=await run_by_cost(node.world.workers, cost, row_counts, table, rows))

    async def _evaluate(self, call: StatementCall, expressions: Sequence[str]) -> dict[Cell, Cell]:
        """Return the literal that each expression evaluates to."""
        values: dict[Cell, Cell] = {}
        size = 0
        for start in range(0, len(expressions), EXPRESSIONS_PER_QUERY):
            batch = expressions[start : start + EXPRESSIONS_PER_QUERY]
            query = "SELECT " + ", ".join(f"({text})" for text in batch)
            cost = len(query) / INLINE_STATEMENT_CHARS_MAX
            query, parameters = await run_by_cost(
                self._node.world.workers, cost, with_own_parameters, query, call.parameters
            )
            result = await self._queries.execute(replace(call, text=query, parameters=parameters))
            try:
                row = await result.fetch(call.fetch_rows)
            finally:
                await result.close()
            for text, kind, column in zip(
                batch, result.header.type_names or (), row.columns if row else (), strict=True
            ):
                values[CellKind.EXPRESSION, text] = cell_of(column.tolist()[0], ClientType[kind])
                size += column.nbytes
            check_computed_size(size)
        return values

    async def _insert_select(
        self, call: StatementCall, query: StatementCall, table: Table, columns: Sequence[TableColumn], *, has_list: bool
    ) -> Completion:
        """Spool the result of a statement's query, check it, and only then store it."""
        if table.time not in columns and not table.is_reference:
            raise semantic_error(f"INSERT ... SELECT must have the column '{table.time.name}'")
        session = call.session
        spool = self._bulk.create_spool(SessionMemory(self._memory, f"{session.user} at {client_host(session.client)}"))
        try:
            with self._protect(call) as around_write:
                header = await self._spool_result(query, table, columns, spool)
                total = spool.counts.total()
                merged = await self._bulk.check_statement(session, spool, table, call.text)
                checked = CheckedSpool(0, None)
                if total:
                    checked = await self._bulk.check(session, spool)
                    await around_write(table.storage_path)
                    await self._store(session, spool, checked, partial(around_write, table.storage_path))
        finally:
            spool.clear()
        misplaced = misplaced_names_warning(table, columns, query.text, header.columns, has_list=has_list)
        counts = {"written": total - merged, "merged": merged}
        is_final = checked.load is not None and not checked.load.undo
        warnings = present(*header.warnings, misplaced)
        return Completion(EXECUTED, counts=counts, warnings=warnings, undo=checked.note, is_final=is_final)

    async def _spool_result(
        self, query: StatementCall, table: Table, columns: Sequence[TableColumn], spool: RowSpool
    ) -> ResultHeader:
        world = self._node.world
        began_ms = world.clock.wall_ms()
        now = from_ms(began_ms, self._node.settings.timestamp_precision)
        result = await self._queries.execute(query, target_id=table.id)
        try:
            kinds = [ClientType[name] for name in result.header.type_names or ()]
            if len(kinds) != len(columns):
                raise semantic_error(f"the query returns {len(kinds)} columns for {len(columns)} columns of the table")
            while (batch := await result.fetch(query.fetch_rows)) is not None:
                cost = batch.nbytes / INLINE_CONVERTED_BYTES
                await spool.add(
                    await run_by_cost(world.workers, cost, _selected_rows, table, columns, kinds, batch, now), began_ms
                )
        finally:
            await result.close()
        return result.header

    async def _store(
        self, session: Session, spool: RowSpool, checked: CheckedSpool, after_first: Callable[[], Awaitable[None]]
    ) -> None:
        try:
            await self._bulk.store(session, spool, checked.load, has_original_times=False, after_first=after_first)
        except IncompleteWrite as failure:
            if failure.may_be_stored and not outcome_of(failure.error).is_final:
                raise OutcomeUnknown(failure.message) from None  # an automatic retry would read the stored rows
            raise failure if failure.may_be_stored else failure.error from None


def _conversion_cost(call: StatementCall) -> float:
    chars = len(call.text)
    if chars < INLINE_STATEMENT_CHARS_MAX:  # a short statement can have long parameters
        chars += sum(len(value or "") for _, value in call.parameters)
    return chars / INLINE_STATEMENT_CHARS_MAX


def _raise_failure(failures: Sequence[WriteFailure], invalid: CallerError | None = None) -> None:
    if (error := most_severe([invalid, *(failure.error for failure in failures)])) is not None:
        raise error


def _selected_rows(
    table: Table, columns: Sequence[TableColumn], kinds: Sequence[ClientType], batch: RowBatch, now: int
) -> TableBatch:
    values = {
        column: assigned_values(selected, kind, column, "the query")
        for column, kind, selected in zip(columns, kinds, batch.columns, strict=True)
    }
    if table.time not in values:
        return TableBatch(table, np.full(len(batch.times), default_time(table, now), np.int64), values)
    times = values.pop(table.time)
    if not times.mask().all():
        raise semantic_error(f"the query returns a null for the column '{table.time.name}'")
    return TableBatch(table, np.asarray(times.values, np.int64), values)
