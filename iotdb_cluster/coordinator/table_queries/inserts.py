"""Executes INSERT ... VALUES and INSERT ... SELECT on tables."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from iotdb_cluster.auth.table_privileges import TablePrivilege
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.columns import RowBatch
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown
from iotdb_cluster.common.limits import SCAN_BATCH_ROWS
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.common.warning_text import unconverted
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.table_queries.execution import TableQueries
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.fine_times import with_exact_times, write_truncated
from iotdb_cluster.coordinator.tables.writer import AutoCreate, TableWriter
from iotdb_cluster.coordinator.write.parts import WriteFailure
from iotdb_cluster.dialects.write_outcomes import most_severe, outcome_of
from iotdb_cluster.rpc.clients.replies import EXECUTED
from iotdb_cluster.rpc.handler import Completion
from iotdb_cluster.runtime.offload import INLINE_STATEMENT_CHARS_MAX, run_by_cost
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.tables.catalog import Table, TableColumn
from iotdb_cluster.tables.errors import check_computed_size, colliding_rows, semantic_error, with_collisions
from iotdb_cluster.tables.rows import TableRows
from iotdb_cluster.tables.statements import Cell, CellKind, TableInsertStatement
from iotdb_cluster.tables.writes.assignments import assigned_values
from iotdb_cluster.tables.writes.inserts import (
    MergedRowCounter,
    cell_of,
    inserted_columns,
    literal_rows,
    misplaced_names_warning,
    rows_of,
)
from iotdb_cluster.tables.writes.parameters import parameter_cells, with_own_parameters

EXPRESSIONS_PER_QUERY = 100


class TableInserts:
    """Executes INSERT statements on tables. Unlike tablets, they never create tables or columns."""

    def __init__(self, node: NodeContext, writer: TableWriter, queries: TableQueries) -> None:
        self._node = node
        self._writer = writer
        self._queries = queries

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
            return await self._insert_select(query, table, columns, has_list=statement.columns is not None)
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
        counter = MergedRowCounter(table)
        await run_by_cost(node.world.workers, cost, counter.add, rows)
        return Completion(EXECUTED, counts=await run_by_cost(node.world.workers, cost, counter.counts))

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
        self, query: StatementCall, table: Table, columns: Sequence[TableColumn], *, has_list: bool
    ) -> Completion:
        """Insert a query's result into the table batch by batch. Batches written before a failure remain."""
        if table.time not in columns:
            raise semantic_error(f"INSERT ... SELECT must have the column '{table.time.name}'")
        result = await self._queries.execute(query, target_id=table.id)
        workers = self._node.world.workers
        counter = MergedRowCounter(table)
        has_begun = False
        try:
            kinds = [ClientType[name] for name in result.header.type_names or ()]
            if len(kinds) != len(columns):
                raise semantic_error(f"the query returns {len(kinds)} columns for {len(columns)} columns of the table")
            while (batch := await result.fetch(query.fetch_rows)) is not None:
                rows = _selected_rows(table, columns, kinds, batch)
                failures = await self._writer.write_to(query.session, table, rows, self._node.write_deadline())
                has_begun = True
                _raise_failure(failures)
                await workers.run(counter.add, rows, pool=Pool.SHORT)
        except CallerError as error:
            if not has_begun:
                raise
            text = f"{error.message} (INSERT ... SELECT stopped after at least {counter.total} rows)"
            if outcome_of(error).is_final:
                raise CallerError(error.code, text, detailed_code=error.detailed_code) from None
            raise OutcomeUnknown(text) from None  # an automatic retry would read the rows that are already written
        finally:
            await result.close()
        counts = await workers.run(counter.counts, pool=Pool.LONG)
        misplaced = misplaced_names_warning(table, columns, query.text, result.header.columns, has_list=has_list)
        return Completion(
            EXECUTED, counts=counts, warnings=(*result.header.warnings, *unconverted(filter(None, [misplaced])))
        )


def _conversion_cost(call: StatementCall) -> float:
    chars = len(call.text)
    if chars < INLINE_STATEMENT_CHARS_MAX:  # a short statement can have long parameters
        chars += sum(len(value or "") for _, value in call.parameters)
    return chars / INLINE_STATEMENT_CHARS_MAX


def _raise_failure(failures: Sequence[WriteFailure], invalid: CallerError | None = None) -> None:
    if (error := most_severe([invalid, *(failure.error for failure in failures)])) is not None:
        raise error


def _selected_rows(
    table: Table, columns: Sequence[TableColumn], kinds: Sequence[ClientType], batch: RowBatch
) -> TableRows:
    values = {
        column: assigned_values(selected, kind, column, "the query")
        for column, kind, selected in zip(columns, kinds, batch.columns, strict=True)
    }
    times = values.pop(table.time)
    if not times.mask().all():
        raise semantic_error(f"the query returns a null for the column '{table.time.name}'")
    return rows_of(table, list(values), np.asarray(times.values), list(values.values()))
