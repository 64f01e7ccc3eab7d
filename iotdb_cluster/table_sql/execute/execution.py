"""Runs one table query: translates it, opens its scans, and streams DuckDB's result."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence

import numpy as np
import pyarrow as pa
from sqlglot import exp

from iotdb_cluster.common.columns import Column, Int64Array, RowBatch
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.table_sql.bind.expressions import SqlCompiler
from iotdb_cluster.table_sql.bind.scopes import ColumnScope, RelationField
from iotdb_cluster.table_sql.errors import shorten, too_complex
from iotdb_cluster.table_sql.execute.device_selection import device_input
from iotdb_cluster.table_sql.execute.engine import EngineConnection, EngineNeededError
from iotdb_cluster.table_sql.execute.explain import explanation
from iotdb_cluster.table_sql.execute.footprint import BATCH_BYTES, Footprint, fitting_rows
from iotdb_cluster.table_sql.execute.inputs import (
    READ_AHEAD_BYTES,
    READ_AHEAD_COLUMNS,
    ClusterRead,
    DeclinedScansError,
    OpenInput,
    Read,
    Reads,
    SparseWindowsError,
    open_input,
)
from iotdb_cluster.table_sql.execute.opening import InputOpener, UnknownBoundError
from iotdb_cluster.table_sql.execute.operators import direct_batches
from iotdb_cluster.table_sql.execute.options import TableQueryOptions
from iotdb_cluster.table_sql.execute.plan_cache import planned_query
from iotdb_cluster.table_sql.execute.stages import StageRunner
from iotdb_cluster.table_sql.expressions.tree import ColumnRef
from iotdb_cluster.table_sql.expressions.types import TEXT, Type, client_type
from iotdb_cluster.table_sql.expressions.values import SqlValue, condition
from iotdb_cluster.table_sql.generate.expressions import ExpressionWriter
from iotdb_cluster.table_sql.parse.literals import split_statement
from iotdb_cluster.table_sql.parse.parser import parse
from iotdb_cluster.table_sql.plan.query import NO_FALLBACKS, Fallbacks
from iotdb_cluster.table_sql.plan.scans import ScanPlan
from iotdb_cluster.table_sql.planner import Translation
from iotdb_cluster.tables.arrays import ARROW_TYPES, Cells, from_arrow, single_array, to_arrow, to_int64
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.errors import semantic_error, syntax_error
from iotdb_cluster.tables.scans.interface import DeviceList, TableReader


class Execution:
    """A running table query. Its methods block, and must be called one at a time.

    If `read` is None, the thread cannot wait for the cluster, so all input is read before DuckDB starts.
    `query` may be set beforehand, from an earlier attempt at the same statement.
    """

    def __init__(
        self, connection: EngineConnection, reader: TableReader, options: TableQueryOptions, read: Read | None
    ) -> None:
        self.columns: Sequence[tuple[str, ClientType]] = ()
        self.types: Sequence[Type] = ()
        self._connection, self.reader, self._options, self._read = connection, reader, options, read
        self._batches: Iterator[pa.RecordBatch] = iter(connection.next, None)
        self._pending: pa.Table | None = None
        self._is_drained = False
        self._fallback_reasons: list[str] = []  # for EXPLAIN
        self.query: Translation | None = None
        self._inputs: dict[str, OpenInput] | None = None

    @property
    def ended(self) -> bool:
        return self._is_drained and (self._pending is None or not self._pending.num_rows)

    @property
    def warnings(self) -> tuple[WarningText, ...]:
        """The warnings about the query's text, its tables, and the values that it has met so far."""
        query = self.query
        of_tables = (
            (self.reader.warning_about(scan.table, scan.low, scan.high) for scan in query.scans) if query else ()
        )
        found = {*filter(None, of_tables), *self._connection.warnings}
        return *(query.warnings if query else ()), *sorted(found)

    @property
    def may_skip_engine(self) -> bool:
        """Whether the query is planned, and will need no engine if its input is small."""
        query = self.query
        return query is not None and query.direct is not None and not any(scan.device_tests for scan in query.scans)

    def start(self, text: str, rows: int) -> Reads[RowBatch]:
        """Start the query and return its first rows. Raises CallerError.

        After EngineNeededError, attach an engine to the connection and call this again.
        """
        if self.query is None or self._inputs is None:
            self.query, self._inputs = yield from self._open(text, NO_FALLBACKS)
        query, inputs = self.query, self._inputs
        self.columns, self.types, statement = query.columns, query.types, query.statement
        if statement.analyze or not statement.explain:
            direct, first = query.direct, next(iter(inputs.values()), None)
            if any(item.plan.table.id == self._options.target_id and not item.is_complete for item in inputs.values()):
                self._run(query, inputs, materializes=True)
            elif direct is not None and (batches := direct_batches(direct, first, self._read)) is not None:
                self._batches = batches
                self._connection.close()
            else:
                self._run(query, inputs)
                if direct is not None:
                    self._fallback_reasons.append("the rows need the SQL engine")
        if statement.explain:
            yield from self._explain(query, inputs)
        self._inputs = None  # only the source of the batches keeps them from here on
        return self.fetch(rows)

    def _run(self, query: Translation, inputs: Mapping[str, OpenInput], *, materializes: bool = False) -> None:
        if self._connection.is_closed:
            raise EngineNeededError
        self._connection.python_functions = query.python_functions
        self._connection.vector_count = query.vector_count
        footprint = Footprint(query, inputs)
        sources = footprint.track_inputs({name: opened.as_input(self._read) for name, opened in inputs.items()})
        sql = query.sql
        if query.staged and self._read and not all(opened.is_complete for opened in inputs.values()):
            sql, sources = StageRunner(inputs, self._connection, footprint, self._read).prepare(query.staged, sources)
        self._connection.start(_materialize(sql) if materializes else sql, sources, footprint.profile())

    def has_buffered(self, rows: int) -> bool:
        """Return whether fetching `rows` rows needs neither DuckDB nor the cluster."""
        return self._is_drained or (self._pending is not None and self._pending.num_rows > rows)

    def fetch(self, rows: int) -> RowBatch:
        """Return up to `rows` more rows. The batch is empty only at the end. Raises CallerError."""
        parts = [] if self._pending is None else [self._pending]
        count, size = sum(part.num_rows for part in parts), sum(part.nbytes for part in parts)
        while not self._is_drained and count <= rows and size < BATCH_BYTES:  # one row more shows that it has not ended
            batch = next(self._batches, None)
            if batch is None:
                self._is_drained = True
                self._connection.close()
            else:
                parts.append(pa.Table.from_batches([batch]))
                count, size = count + batch.num_rows, size + batch.get_total_buffer_size()
        if not count:
            return RowBatch(np.zeros(0, np.int64), [Column.of(kind.stored_type, []) for _, kind in self.columns])
        table = pa.concat_tables(parts)
        rows = fitting_rows(table, rows)
        self._pending, table = table.slice(rows) if count > rows else None, table.slice(0, rows)
        return self._row_batch(table)

    def _row_batch(self, table: pa.Table) -> RowBatch:
        columns = [from_arrow(column, kind) for column, (_, kind) in zip(table.columns, self.columns, strict=True)]
        return RowBatch(np.zeros(table.num_rows, np.int64), columns)

    def program_rows(self, count: int, columns: list[Cells]) -> RowBatch:
        """Return the result of the query's program in the form that `fetch` returns."""
        results = []
        for cells, (_, kind) in zip(columns, self.columns, strict=True):
            column = cells if isinstance(cells, Column) else from_arrow(cells, kind)
            if column.type is not kind.stored_type:  # windows in seconds are computed as integers
                column = Column(kind.stored_type, np.asarray(column.values, kind.stored_type.dtype), column.valid)
            results.append(column)
        return RowBatch(np.zeros(count, np.int64), results)

    def translation(self, text: str, fallbacks: Fallbacks = NO_FALLBACKS) -> Translation:
        """Return the plan of a query. Raises CallerError, and on the event loop Abandoned unless it is cached."""
        return planned_query(text, self._options, self.reader.table, fallbacks)

    def _open(self, text: str, fallbacks: Fallbacks) -> Reads[tuple[Translation, dict[str, OpenInput]]]:
        """Translate a query, open its scans and read ahead. Push down less if the data does not suit the plan.

        Each fallback removes its own cause, for the query or for one of its scans.
        """
        query = self.query if self.query and fallbacks == NO_FALLBACKS else self.translation(text, fallbacks)
        time_range = self._options.time_range
        self._connection.python_functions = query.python_functions
        self._connection.vector_count = query.vector_count
        scans = [scan.for_range(*time_range) for scan in query.scans] if time_range else query.scans
        cutoffs: dict[str, int] = {}

        def open_scan(scan: ScanPlan) -> Reads[OpenInput]:
            may_decline = not fallbacks.unreduced
            return open_input(scan, self.reader, self._connection, query.statement, cutoffs, may_decline=may_decline)

        try:
            if query.statement.analyze or not query.statement.explain:
                ahead_bytes = READ_AHEAD_BYTES * (1 + len(query.columns) // READ_AHEAD_COLUMNS)
                bytes_max = math.inf if self._read is None else ahead_bytes
                return query, (yield from InputOpener(query, scans, self._connection, open_scan, bytes_max).open())
            inputs = {}
            for scan in scans:
                inputs[scan.name] = yield from open_scan(scan)
        except SparseWindowsError:
            reason = "the windows are sparse or too many, so rows are aggregated instead"
            fallbacks = fallbacks._replace(uses_states=False)
        except UnknownBoundError:
            reason = "a time bound could not be computed in advance"
            fallbacks = fallbacks._replace(resolves_bounds=False)
        except DeclinedScansError as declined:
            tables = sorted({scan.table.full_name for scan in scans if scan.name in declined.names})
            reason = f"the data of {', '.join(tables)} does not suit the first plan, so less is pushed down"
            fallbacks = fallbacks._replace(unreduced=fallbacks.unreduced | declined.names)
        else:
            return query, inputs
        self._fallback_reasons.append(reason)
        return (yield from self._open(text, fallbacks))

    def _explain(self, query: Translation, inputs: Mapping[str, OpenInput]) -> Reads[None]:
        rows = sum(batch.num_rows for batch in self._batches) if query.statement.analyze else None
        self._connection.close()
        counters = yield ClusterRead(self.reader.counters())
        precision = self._options.times.precision
        plan_lines = explanation(query, inputs, precision, rows, counters, self._fallback_reasons)
        lines = Column.of(DataType.TEXT, list(map(self._options.dialect.message, plan_lines)))
        title = self._options.dialect.clauses.plan_titles[rows is not None]
        self.columns, self.types = [(title, TEXT)], [TEXT]
        self._pending, self._is_drained = pa.Table.from_arrays([to_arrow(lines, TEXT)], names=["line"]), True


def _materialize(sql: str) -> str:
    """Wrap a query in an order-preserving sort, which consumes its whole input first and can spill."""
    numbered = f"SELECT *, row_number() OVER () AS result_row FROM ({sql})"
    return f"SELECT * EXCLUDE (result_row) FROM ({numbered}) ORDER BY result_row"


def _only_expression(query: exp.Expr, text: str) -> exp.Expr:
    """Return the expression of the query `SELECT text`. Raises CallerError if the query has anything else."""
    is_bare = isinstance(query, exp.Select) and not any(v for part, v in query.args.items() if part != "expressions")
    if not is_bare or len(query.expressions) != 1 or isinstance(query.expressions[0], exp.Alias):
        raise syntax_error(f"expected one expression, not: {shorten(text)}")
    expression: exp.Expr = query.expressions[0]
    return expression


def check_expression_syntax(text: str) -> None:
    """Raise CallerError unless a text is exactly one expression, which may contain subqueries."""
    _only_expression(parse(split_statement(f"SELECT {text}")), text)


def compile_row_expression(table: Table, times: ParseContext, text: str, clause: str) -> SqlValue:
    """Translate an expression over one row of a table, whose column i is `c<i>`. Raises CallerError."""
    fields = [
        RelationField(
            column.name, SqlValue(ColumnRef(f"c{index}"), column.type), (table.database, table.name), stored=column
        )
        for index, column in enumerate(table.columns)
    ]
    workspace = TableQueryOptions(times).workspace(split_statement(f"SELECT {text}"))
    try:
        node = _only_expression(parse(workspace.statement), text)
        return SqlCompiler(workspace, ColumnScope(fields), clause).value(node)
    except RecursionError:
        raise too_complex() from None


def evaluate_devices(
    connection: EngineConnection,
    times: ParseContext,
    devices: DeviceList,
    where: str | None,
    expressions: Sequence[str],
    unreadable: CallerError | None,
) -> tuple[Int64Array, list[tuple[ClientType | None, pa.Array]]]:
    """Return the positions of the devices that satisfy `where`, and each expression's type and values for them.

    Raises `unreadable` if any column is read: even an error or a row count would reveal its values.
    """
    table = devices.table
    labels = {f"c{index}": column.name for index, column in enumerate(table.columns) if column.name in devices.labels}

    def compile_expression(text: str) -> SqlValue:
        value = compile_row_expression(table, times, text, "an expression over devices")
        if unreadable is not None and value.sql.columns:
            raise unreadable
        for name in set(value.sql.columns) - labels.keys():
            column = table.columns[int(name[1:])]
            raise semantic_error(f"only tags and attributes are allowed here, not '{column.name}'")
        return value

    values = [compile_expression(text) for text in expressions]
    writer = ExpressionWriter()
    test = "true" if where is None else writer.expression(condition(compile_expression(where), "WHERE").sql)
    columns = "".join(f", {writer.expression(value.sql)} AS v{index}" for index, value in enumerate(values))
    sql = f"SELECT device{columns} FROM devices WHERE {test} ORDER BY device"
    connection.vector_count = writer.vector_count
    positions, *results = connection.table(sql, {"devices": device_input(devices, labels)}).columns
    return to_int64(positions), [
        (
            None if value.type is None else client_type(value.type),
            single_array(result).cast(ARROW_TYPES[client_type(value.type)]),
        )
        for value, result in zip(values, results, strict=True)
    ]
