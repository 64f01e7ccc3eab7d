"""Describes and executes INSERT: computes its rows, and adds them to the transaction."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import pyarrow as pa

from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.postgres.inserts import TextValue
from iotdb_cluster.common.postgres.queries import BoundParameter, PostgresColumn
from iotdb_cluster.common.postgres.types import TYPES_BY_NAME, TYPES_BY_OID, PostgresType
from iotdb_cluster.rpc.session_memory import SessionMemory
from iotdb_cluster.runtime.offload import UNBOUNDED_COST, run_by_cost
from iotdb_cluster.server.postgres.commands import ExpressionCell, InsertCell, InsertRows, ParameterCell, RunQuery
from iotdb_cluster.server.postgres.errors import PostgresError, SqlState, not_supported
from iotdb_cluster.server.postgres.portals import Portal, RowStream
from iotdb_cluster.server.postgres.queries import QueryEnvironment, SessionQueries
from iotdb_cluster.server.postgres.writes import SessionWrites
from iotdb_cluster.tables.errors import check_computed_size

if TYPE_CHECKING:
    from iotdb_cluster.coordinator.table_queries.postgres_writer import WriteTarget

EXPRESSIONS_PER_QUERY = 100
INLINE_CELLS, INLINE_CHARS = 200, 65_536  # longer VALUES lists are converted on a worker thread
SELECTED_ROWS = 32_768  # per batch of INSERT ... SELECT
CONVERSION_FACTOR = 3  # estimated memory for converting a batch, relative to its size
SLICE_BYTES = MIB  # a VALUES list is converted in slices, because its rows can repeat a long parameter
CELL_BYTES = 64  # estimated memory for converting a value, without its text
ROW_BYTES_MAX = 16 * MIB
REPEATED_BYTES_MAX = 128 * MIB  # of the parameters of a VALUES list, counted for each use
_BELOW_MICROS = re.compile(r"\.[0-9]{7}")
_TEXT = TYPES_BY_NAME["text"]
_TIMESTAMP = TYPES_BY_NAME["timestamptz"]
_UNKNOWN = TYPES_BY_NAME["unknown"]

Rows = list[list[InsertCell]]
Computed = tuple[pa.Array, str]  # an array of one value, and the name of its type
ValueRow = Sequence[TextValue | Computed]


class InsertStatements:
    """The INSERT statements of a session. `open_query` starts a query of a portal with a number of rows per batch."""

    def __init__(
        self,
        queries: SessionQueries,
        writes: SessionWrites,
        memory: SessionMemory,
        open_query: Callable[[RunQuery, Portal, int], Awaitable[RowStream]],
    ) -> None:
        self._queries = queries
        self._writes = writes
        self._memory = memory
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
            declared = {number for number, oid in enumerate(oids, 1) if oid not in (0, _UNKNOWN.oid)}
            assigned = list(parameters)
            for position, number in command.selected_parameters.items():
                if number not in declared and assigned[number - 1] == _TEXT:
                    assigned[number - 1] = target.types[position]
            return assigned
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
        rows, expressions = await run_by_cost(self._workers, cost, _checked_rows, source, target, portal.parameters)
        with self._memory.reserve(0) as reserve:
            # All expressions come first, because a subquery must not see the rows of its own statement.
            computed = iter(await self._evaluate(expressions, portal, reserve))
            return await self._add_values(command, target, _bound_rows(rows, portal.parameters, computed), cost)

    async def _add_values(self, command: InsertRows, target: WriteTarget, rows: Iterator[ValueRow], cost: float) -> int:
        """Convert rows slice by slice, add them to the transaction, and return their number."""
        count = 0
        size = SLICE_BYTES
        while size >= SLICE_BYTES:
            values, size = await run_by_cost(self._workers, cost, _next_slice, rows, count + 1)
            if not values:
                break
            with self._memory.reserve(CONVERSION_FACTOR * size):
                slice_cost = max(cost, size / INLINE_CHARS)
                batch = await run_by_cost(self._workers, slice_cost, target.from_values, values, count + 1)
            await self._writes.add(batch, is_upsert=command.target.conflict is not None)
            count += len(values)
        return count

    async def _evaluate(
        self, expressions: Sequence[ExpressionCell], portal: Portal, reserve: Callable[[int], None]
    ) -> list[Computed]:
        """Return the value of each expression. `reserve` is given the total size of the values as it grows."""
        values: list[Computed] = []
        size = 0

        async def collect(rows: RowStream, batch: pa.RecordBatch) -> None:
            nonlocal size
            size += batch.nbytes
            check_computed_size(size)
            reserve(size + CELL_BYTES * len(values))
            values.extend(zip(batch.columns, (column.type.name for column in rows.columns), strict=True))

        for query, numbers in _expression_queries(expressions):
            parameters = [_parameter(portal.parameters, number) for number in numbers]
            rows = await self._open_query(query, replace(_writing_to(portal, 0), parameters=parameters), 2)
            try:
                count = await rows.consume(2, partial(collect, rows))
            finally:
                rows.close()
            if count != 1:
                raise not_supported("a set-returning function in VALUES")
        return values

    async def _insert_query(self, command: InsertRows, query: RunQuery, portal: Portal) -> int:
        environment = portal.environment
        portal = _with_exact_times(command, query, portal)
        _, columns = await self._queries.describe(query, environment, [oid for oid, _ in portal.parameters])
        target = await self._writes.target(command.target, len(columns), environment)
        target.check_types([column.type.name for column in columns])
        if warning := target.misplaced_names_warning(query.text, [column.name for column in columns]):
            self._writes.warn(SqlState.WARNING, warning)
        arrays = _unnested_arrays(command, portal.parameters)
        if arrays and (values := target.unnested_rows(arrays)) is not None:  # a query would translate each element
            count = await self._add_values(command, target, values, UNBOUNDED_COST)
            await self._writes.check_statement(target, count, is_load=False)  # this is how drivers send VALUES in bulk
            return count
        count = await self._add_results(command, query, _writing_to(portal, target.table.id), target, columns)
        await self._writes.check_statement(target, count)
        return count

    async def _add_results(
        self,
        command: InsertRows,
        query: RunQuery,
        portal: Portal,
        target: WriteTarget,
        columns: Sequence[PostgresColumn],
    ) -> int:
        """Run a query that was described with these columns, add its rows to the transaction, and count them."""
        sources = [column.type.name for column in columns]
        rows = await self._open_query(query, portal, SELECTED_ROWS)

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


def _with_exact_times(command: InsertRows, query: RunQuery, portal: Portal) -> Portal:
    """Return a portal that passes a time with nanoseconds through the query as text, which is not rounded."""
    parameters = list(portal.parameters)
    for number in command.selected_parameters.values():
        oid, text = _parameter(parameters, number)
        if (
            oid == _TIMESTAMP.oid
            and _BELOW_MICROS.search(text or "")
            and len(re.findall(rf"\${number}\b", query.text)) == 1
        ):
            parameters[number - 1] = BoundParameter(_TEXT.oid, text)
    return replace(portal, parameters=parameters)


def _unnested_arrays(command: InsertRows, parameters: Sequence[BoundParameter]) -> list[TextValue]:
    """Return the text of each unnested parameter, with the type and the cast of its elements."""
    arrays = []
    for number, cast in command.unnested:
        oid, text = _parameter(parameters, number)
        arrays.append(TextValue(text, TYPES_BY_OID[TYPES_BY_OID[oid].element_oid or _TEXT.oid].name, cast))
    _check_repeated_size(sum(len(array.text or "") for array in arrays))
    return arrays


def _check_repeated_size(size: int) -> None:
    if size > REPEATED_BYTES_MAX:
        reason = f"the values of the statement take more than {REPEATED_BYTES_MAX // MIB} MiB: send fewer, or use COPY"
        raise PostgresError(SqlState.LIMIT_EXCEEDED, reason)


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


def _checked_rows(
    rows: Rows, target: WriteTarget, parameters: Sequence[BoundParameter]
) -> tuple[Rows, list[ExpressionCell]]:
    """Return the rows with an expression for each cast that only a query can compute, and all their expressions.

    Raises 54000 if the rows repeat their parameters beyond `REPEATED_BYTES_MAX`.
    """
    sizes = [len((text or "").encode()) for _, text in parameters]
    total_bytes = 0

    def checked(cell: ParameterCell) -> InsertCell:
        nonlocal total_bytes
        oid = _parameter(parameters, cell.number).oid
        total_bytes += sizes[cell.number - 1]
        if not cell.cast or target.can_cast(TYPES_BY_OID[oid].name, cell.cast):
            return cell
        return ExpressionCell(["", f"::{cell.cast}"], [cell.number])

    rows = [[checked(cell) if isinstance(cell, ParameterCell) else cell for cell in row] for row in rows]
    _check_repeated_size(total_bytes)
    return rows, _expressions(rows)


def _bound_rows(rows: Rows, parameters: Sequence[BoundParameter], computed: Iterator[Computed]) -> Iterator[ValueRow]:
    """Return the values of each row, which still share their texts."""

    def value_of(cell: InsertCell) -> TextValue | Computed:
        if isinstance(cell, ParameterCell):
            oid, text = _parameter(parameters, cell.number)
            return TextValue(text, TYPES_BY_OID[oid].name, cell.cast)
        return cell if isinstance(cell, TextValue) else next(computed)

    return (list(map(value_of, row)) for row in rows)


def _next_slice(rows: Iterator[ValueRow], first_number: int) -> tuple[list[ValueRow], int]:
    """Take rows until they end or reach `SLICE_BYTES`, and return them with the size that they will have."""
    values = []
    size = 0
    for number, row in enumerate(rows, first_number):
        values.append(row)
        row_bytes = sum([len(cell.text or "") if isinstance(cell, TextValue) else cell[0].nbytes for cell in row])
        if row_bytes > ROW_BYTES_MAX:
            reason = f"row {number} is longer than {ROW_BYTES_MAX // MIB} MiB: insert fewer columns at a time"
            raise PostgresError(SqlState.LIMIT_EXCEEDED, reason)
        size += row_bytes + CELL_BYTES * len(row)
        if size >= SLICE_BYTES:
            break
    return values, size
