"""Describes and executes INSERT: computes its rows, and adds them to the transaction."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import pyarrow as pa

from iotdb_cluster.common.postgres.inserts import TextValue
from iotdb_cluster.common.postgres.queries import BoundParameter
from iotdb_cluster.common.postgres.types import TYPES_BY_NAME, TYPES_BY_OID, PostgresType
from iotdb_cluster.runtime.offload import UNBOUNDED_COST, run_by_cost
from iotdb_cluster.server.postgres.commands import ExpressionCell, InsertCell, InsertRows, ParameterCell, RunQuery
from iotdb_cluster.server.postgres.errors import PostgresError, SqlState, not_supported
from iotdb_cluster.server.postgres.portals import Portal, RowStream
from iotdb_cluster.server.postgres.queries import QueryEnvironment, SessionQueries
from iotdb_cluster.server.postgres.writes import SessionWrites

if TYPE_CHECKING:
    from iotdb_cluster.coordinator.table_queries.postgres_writer import TableBatch, WriteTarget

EXPRESSIONS_PER_QUERY = 100
INLINE_CELLS, INLINE_CHARS = 200, 65_536  # longer VALUES lists are converted on a worker thread
SELECTED_ROWS = 32_768  # per batch of INSERT ... SELECT
CONVERSION_FACTOR = 3  # estimated memory for converting a batch, relative to its size
_UNKNOWN = TYPES_BY_NAME["unknown"]

Rows = list[list[InsertCell]]


class InsertStatements:
    """The INSERT statements of a session. `open_query` starts a query of a portal with a number of rows per batch."""

    def __init__(
        self,
        queries: SessionQueries,
        writes: SessionWrites,
        open_query: Callable[[RunQuery, Portal, int], Awaitable[RowStream]],
    ) -> None:
        self._queries = queries
        self._writes = writes
        self._open_query = open_query
        self._workers = queries.clients.world.workers

    async def describe(
        self, command: InsertRows, environment: QueryEnvironment, oids: Sequence[int]
    ) -> Sequence[PostgresType]:
        """Return the types of the parameters: as declared, or else that of their cast or column."""
        source = command.source
        if isinstance(source, RunQuery):
            parameters, columns = await self._queries.describe(source, environment, oids)
            target = await self._writes.target(command.target, len(columns), environment)
            target.check_types([column.type.name for column in columns])
            return parameters
        target = await self._writes.target(command.target, len(source[0]), environment)
        types, expressions = await run_by_cost(self._workers, _cost(source), _infer_types, source, target.types, oids)
        for query, numbers in _expression_queries([cell for cell in expressions if cell.numbers]):
            known = [types[number].oid if number in types else 0 for number in numbers]
            inferred = (await self._queries.describe(query, environment, known)).parameters
            types = dict(zip(numbers, inferred, strict=True)) | types
        numbers = list(range(1, max([len(oids), *types]) + 1))
        if missing := [number for number in numbers if number not in types]:
            raise PostgresError(
                SqlState.UNKNOWN_PARAMETER_TYPE, f"could not determine data type of parameter ${missing[0]}"
            )
        return [types[number] for number in numbers]

    async def execute(self, command: InsertRows, portal: Portal) -> int:
        """Add the rows of a statement to the transaction, and return their number."""
        await self._writes.require_writable("INSERT")
        source = command.source
        if isinstance(source, RunQuery):
            return await self._insert_query(command, source, portal)
        target = await self._writes.target(command.target, len(source[0]), portal.environment)
        chars = len(portal.statement.text) + sum([len(value or "") for _, value in portal.parameters])
        cost = max(_cost(source), chars / INLINE_CHARS)
        computed = await self._evaluate(await run_by_cost(self._workers, cost, _expressions, source), portal)
        batch = await run_by_cost(self._workers, cost, _convert, target, source, portal.parameters, iter(computed))
        await self._writes.add(batch, is_upsert=command.target.conflict is not None)
        return len(source)

    async def _evaluate(self, expressions: Sequence[ExpressionCell], portal: Portal) -> list[tuple[pa.Array, str]]:
        """Return the value of each expression as an array, with the name of its type."""
        values: list[tuple[pa.Array, str]] = []

        async def collect(rows: RowStream, batch: pa.RecordBatch) -> None:
            values.extend(zip(batch.columns, (column.type.name for column in rows.columns), strict=True))

        for query, numbers in _expression_queries(expressions):
            parameters = [_parameter(portal.parameters, number) for number in numbers]
            rows = await self._open_query(query, replace(_writing_to(portal, 0), parameters=parameters), 2)
            count = await rows.consume(2, partial(collect, rows))
            rows.close()
            if count != 1:
                raise not_supported("a set-returning function in VALUES")
        return values

    async def _insert_query(self, command: InsertRows, query: RunQuery, portal: Portal) -> int:
        environment = portal.environment
        _, columns = await self._queries.describe(query, environment, [oid for oid, _ in portal.parameters])
        target = await self._writes.target(command.target, len(columns), environment)
        sources = [column.type.name for column in columns]
        target.check_types(sources)
        rows = await self._open_query(query, _writing_to(portal, target.table.id), SELECTED_ROWS)

        async def add(batch: pa.RecordBatch) -> None:
            first_row = rows.position - len(batch) + 1
            with rows.processing(CONVERSION_FACTOR * batch.nbytes):
                arguments = batch.columns, sources, first_row
                converted = await run_by_cost(self._workers, UNBOUNDED_COST, target.from_arrays, *arguments)
                await self._writes.add(converted, is_upsert=command.target.conflict is not None)

        try:
            if list(rows.columns) != list(columns):
                raise PostgresError(SqlState.WRONG_STATE, "a table was altered during the statement: run it again")
            return await rows.consume(None, add)
        finally:
            rows.close()


def _writing_to(portal: Portal, table_id: int) -> Portal:
    """Return a copy of a portal for a query whose result is stored in a table. An id of 0 names none."""
    session = portal.environment.session._replace(target_id=table_id)
    return replace(portal, environment=portal.environment._replace(session=session))


def _cost(rows: Rows) -> float:
    return len(rows) * len(rows[0]) / INLINE_CELLS


def _expressions(rows: Rows) -> list[ExpressionCell]:
    return [cell for row in rows for cell in row if isinstance(cell, ExpressionCell)]


def _infer_types(
    rows: Rows, columns: Sequence[PostgresType], oids: Sequence[int]
) -> tuple[dict[int, PostgresType], list[ExpressionCell]]:
    """Return the types of the parameters that are declared or are whole values, and the expressions."""
    types = {}
    for number, oid in enumerate(oids, 1):
        if oid and oid not in TYPES_BY_OID:
            raise not_supported(f"the type of parameter ${number} (OID {oid})")
        if oid and oid != _UNKNOWN.oid:
            types[number] = TYPES_BY_OID[oid]
    for row in rows:
        for cell, kind in zip(row, columns, strict=True):
            if isinstance(cell, ParameterCell):
                types.setdefault(cell.number, TYPES_BY_NAME[cell.cast] if cell.cast else kind)
    return types, _expressions(rows)


def _expression_queries(expressions: Sequence[ExpressionCell]) -> Iterator[tuple[RunQuery, list[int]]]:
    """Yield queries with a column for each expression, and the statement's number of each of their parameters."""
    for start in range(0, len(expressions), EXPRESSIONS_PER_QUERY):
        renumbered: dict[int, int] = {}
        items = []
        for (first, *texts), numbers in expressions[start : start + EXPRESSIONS_PER_QUERY]:
            parameters = [f"${renumbered.setdefault(number, len(renumbered) + 1)}" for number in numbers]
            items.append(f"({first}{''.join(map(str.__add__, parameters, texts))})")
        yield RunQuery(f"SELECT {', '.join(items)}"), list(renumbered)


def _parameter(parameters: Sequence[BoundParameter], number: int) -> BoundParameter:
    if not 1 <= number <= len(parameters):
        raise PostgresError(SqlState.UNKNOWN_PARAMETER, f"there is no parameter ${number}")
    return parameters[number - 1]


def _convert(
    target: WriteTarget, rows: Rows, parameters: Sequence[BoundParameter], computed: Iterator[tuple[pa.Array, str]]
) -> TableBatch:
    def value_of(cell: InsertCell) -> TextValue | tuple[pa.Array, str]:
        if isinstance(cell, ParameterCell):
            oid, text = _parameter(parameters, cell.number)
            return TextValue(text, TYPES_BY_OID[oid].name, cell.cast)
        return cell if isinstance(cell, TextValue) else next(computed)

    return target.from_values([list(map(value_of, row)) for row in rows])
