"""Runs generated SQL in DuckDB, which no other module calls. All methods but `interrupt` block: use a worker thread.

DuckDB has no threads of its own here: a query runs, and pulls its input, on the thread that fetches its rows.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from duckdb.func import FunctionNullHandling, PythonUDFType
from duckdb.sqltypes import BIGINT, BLOB, BOOLEAN, DOUBLE, VARCHAR

from iotdb_cluster.common.errors import CallerError, OverBudget, Status
from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.query.budget import QUERY_KEY, Reservation
from iotdb_cluster.runtime.cancellation import counter_lock, interruptible
from iotdb_cluster.table_sql.errors import shorten, too_complex
from iotdb_cluster.table_sql.expressions.decimals import calculate_text
from iotdb_cluster.table_sql.expressions.run_warnings import ADD_WARNING
from iotdb_cluster.table_sql.expressions.system_access import PythonFunction
from iotdb_cluster.table_sql.expressions.temporal.zone_calls import (
    CONVERT_TIME,
    converted_in_region,
    converted_in_row_zones,
    has_row_zones,
)
from iotdb_cluster.table_sql.functions.callbacks import BYTE_CODECS, VariationState, sort_lists
from iotdb_cluster.tables.arrays import array_of, from_arrow, integer_array, single_array, to_int64
from iotdb_cluster.tables.errors import TableStatus, postgres_error, semantic_error, table_error

_SETTINGS: dict[str, Any] = {
    "threads": 1,
    "async_threads": 0,
    "allow_community_extensions": False,
    "allow_persistent_secrets": False,
    "autoinstall_known_extensions": False,
    "autoload_known_extensions": False,
    "python_enable_replacements": False,
    "arrow_large_buffer_size": True,
    "default_null_order": "NULLS_LAST",
    # DuckDB estimates every stream at one row, and would choose quadratic joins for it.
    "asof_loop_join_threshold": 0,
    "nested_loop_join_threshold": 0,
    "merge_join_threshold": 0,
}
_ADJUSTABLE = ["max_memory", "max_temp_directory_size", "disabled_optimizers", "max_streaming_buffer_size"]
VECTOR_ROWS = 2_048
LONG_STRING_BYTES = 4 * KIB  # a result row with more is reserved before DuckDB copies it
WIDE_COLUMNS = 64
COLUMN_BLOCK_BYTES = 256 * KIB  # what an operator may allocate per column; a few rows touch little of it
LARGE_INPUT_ROWS = 10_000_000  # the estimate that DuckDB gets for an input of unknown size
PREPARED_QUERIES_MAX = 16  # of one engine
PREPARED_SQL_CHARS_MAX = 4 * KIB
# The types whose values return unchanged from Arrow.
_EXACT_TYPES = {"boolean", "smallint", "integer", "bigint", "float", "double", "decimal", "varchar", "blob", "date"}
_FAILURE = re.compile(r"iotdb(\w{5})?: (.*)", re.DOTALL)  # from `values.failure`
_DECIMAL_OVERFLOW = re.compile(r"^Overflow in (?:HUGEINT|\w+ of DECIMAL)|to (?:type )?DECIMAL\(38")
_ERROR = re.compile(r"(?:([A-Za-z ]+) Error: )?(.*?)(?:\n\n.*)?", re.DOTALL)


@dataclass(frozen=True, slots=True)
class EngineLimits:
    """The limits of one engine. Beyond `memory_bytes` it spills to `spill_path`, unless that is empty."""

    memory_bytes: int
    spill_path: str = ""
    spill_bytes: int = 0


@dataclass(frozen=True, slots=True)
class EngineInput:
    """A table that a query reads. `batches` starts from the beginning each time: DuckDB may read it more than once."""

    schema: pa.Schema
    batches: Callable[[], Iterator[pa.RecordBatch]]
    is_large: bool = False


@dataclass(frozen=True, slots=True)
class QueryProfile:
    """The size estimates with which DuckDB is tuned for a query.

    `width` is the most columns of any operator, and `types` are those of the result. In a query that `is_small`, no
    operator can get more than a few MiB.
    """

    batch_rows: int
    width: int
    types: Sequence[ClientType]
    is_small: bool


class Engine:
    """An empty in-memory DuckDB instance without access to files, network or extensions. It runs one query at a time.

    `limits` may be replaced on any thread, and takes effect at the query's next call or at `apply_limits`.
    """

    def __init__(self, limits: EngineLimits) -> None:
        self.limits = limits
        self.profile: QueryProfile | None = None  # set while a query runs
        self.is_broken = False  # after an internal error DuckDB refuses all further queries
        self._lock = counter_lock()  # guards `_control` and `_prepared`
        self._prepared: dict[Hashable, _PreparedQuery] = {}  # those not in use, the least recently used first
        self._applied = self._settings()
        config = _SETTINGS | self._applied | {"temp_directory": limits.spill_path}
        self._database = duckdb.connect(":memory:", config=config)
        _define_functions(self._database)
        # These cannot be given together with the spill directory.
        self._database.execute(
            f"SET allowed_configs = {_ADJUSTABLE}; SET enable_external_access = false; SET lock_configuration = true"
        )
        self._control = self._database.cursor()

    def connect(self, connection: EngineConnection | None = None) -> EngineConnection:
        """Attach a connection, by default a new one, and return it."""
        self.profile = None
        connection = connection or EngineConnection()
        connection.attach(self, self._database.cursor())
        return connection

    def warm_up(self) -> None:
        """Run a query over an Arrow input, for which DuckDB imports further modules the first time."""
        batch = pa.RecordBatch.from_arrays([integer_array(np.arange(2))], names=["n"])
        with closing(self.connect()) as connection:
            connection.table("SELECT sum(n) FROM input", {"input": EngineInput(batch.schema, lambda: iter([batch]))})

    def connect_nested(self) -> EngineConnection:
        """Return a further connection for the query that is running."""
        return EngineConnection(self, self._database.cursor())

    def take_prepared(self, sql: str, inputs: Mapping[str, EngineInput]) -> _PreparedQuery:
        """Return a query for inputs with these schemas. It is reused only after it is passed to `keep_prepared`."""
        key = (sql, *((name, *source.schema.names, *source.schema.types) for name, source in inputs.items()))
        with self._lock:
            return self._prepared.pop(key, None) or _PreparedQuery(key, sql, self._database.cursor())

    def keep_prepared(self, query: _PreparedQuery) -> None:
        with self._lock:
            self._prepared[query.key] = query
            if len(self._prepared) > PREPARED_QUERIES_MAX:
                self._prepared.pop(next(iter(self._prepared))).cursor.close()

    def _settings(self) -> dict[str, str]:
        limits, profile = self.limits, self.profile
        memory_bytes, optimizers = limits.memory_bytes, ""
        if profile is not None and profile.width > WIDE_COLUMNS:
            block_bytes = profile.width * COLUMN_BLOCK_BYTES
            if block_bytes > memory_bytes // 2:
                optimizers = "top_n"  # unlike a sort, it cannot spill
            if profile.is_small:
                memory_bytes += block_bytes
        return {
            "max_memory": f"{memory_bytes}B",
            "max_temp_directory_size": f"{limits.spill_bytes}B",
            "disabled_optimizers": optimizers,
        }

    def apply_limits(self) -> None:
        with self._lock:
            for name, value in self._settings().items():
                if value != self._applied[name]:
                    self._set(name, value)

    def return_freed_memory(self) -> None:
        """Return the free pages of all engines to the system, which DuckDB does whenever a memory limit is set."""
        with self._lock:
            self._set("max_memory", self._applied["max_memory"])

    def _set(self, name: str, value: str) -> None:
        with suppress(duckdb.OutOfMemoryException):  # the query has passed the new limit, so the previous one stays
            self._execute(f"SET {name} = '{value}'")
            self._applied[name] = value

    def usage(self) -> tuple[int, int]:
        """Return the bytes that DuckDB uses in memory and in spill files."""
        # Aggregating in SQL would need memory, of which the query may have left none.
        memory = self._execute("SELECT memory_usage_bytes FROM duckdb_memory()")
        files = self._execute("SELECT size FROM duckdb_temporary_files()")
        return sum(size for (size,) in memory), sum(size for (size,) in files)

    def _execute(self, sql: str) -> list[Any]:
        with self._lock:
            return [] if self.is_broken else self._control.execute(sql).fetchall()

    def close(self) -> None:
        """Free the instance and remove its spill directory."""
        with self._lock:
            self.is_broken = True
            self._database.close()


def _define_functions(database: duckdb.DuckDBPyConnection) -> None:
    """Define the SQL functions that DuckDB evaluates by calling Python with a vector of each argument."""
    pure = partial(database.create_function, type=PythonUDFType.ARROW)
    volatile = partial(pure, side_effects=True)
    doubles = database.list_type(DOUBLE)
    strings = database.list_type(VARCHAR)
    pure("exact_numeric", _exact_numeric, [VARCHAR] * 3, VARCHAR)
    pure("convert_bytes", _convert_bytes, [VARCHAR, BLOB, BLOB], BLOB)
    pure(CONVERT_TIME, _convert_time, [BIGINT, VARCHAR, BIGINT], BIGINT)
    pure("sort_doubles", _sort_doubles, [doubles], doubles)
    volatile("reserve_strings", _reserve_strings, [BIGINT], BOOLEAN)
    volatile(ADD_WARNING.function, _add_warning, [VARCHAR], BOOLEAN)
    volatile("reserve_arrays", _reserve_arrays, [BIGINT], BOOLEAN)
    volatile("variation_index", _variation_index, [BIGINT, BIGINT, DOUBLE, DOUBLE, BOOLEAN], BIGINT)
    volatile("call_python", _call_python, [VARCHAR, strings], VARCHAR, null_handling=FunctionNullHandling.SPECIAL)


def out_of_disk() -> CallerError:
    return semantic_error(
        "the query needs more temporary disk space than the node has above disk_free_min_bytes: select fewer rows, "
        "or free disk space"
    )


def _closed() -> CallerError:
    return CallerError(Status.QUERY_PROCESS_ERROR, "the query was closed")


_current_connection: ContextVar[EngineConnection] = ContextVar("calling connection")


def _reserve_strings(lengths: pa.ChunkedArray) -> pa.ChunkedArray:
    """Reserve memory for the long strings of one result vector. DuckDB calls this as a SQL function."""
    _current_connection.get().reserve_strings(pc.sum(lengths).as_py())
    return pc.is_valid(lengths)


def _add_warning(texts: pa.ChunkedArray) -> pa.ChunkedArray:
    """Record a warning, which is the same in all rows of the vector. DuckDB calls this as a SQL function."""
    _current_connection.get().warnings.update(texts[:1].to_pylist())
    return pc.is_valid(texts)


def _exact_numeric(operations: pa.ChunkedArray, left: pa.ChunkedArray, right: pa.ChunkedArray) -> pa.Array:
    """Compute one vector of the decimal results that DuckDB's types cannot. DuckDB calls this as a SQL function."""
    with _current_connection.get().keeping_errors():
        operands = list(zip(operations.to_pylist(), left.to_pylist(), right.to_pylist(), strict=True))
        results = {key: calculate_text(*key) for key in interruptible(dict.fromkeys(operands))}
        return array_of([results[key] for key in operands], ClientType.STRING)


def _convert_bytes(names: pa.ChunkedArray, data: pa.ChunkedArray, keys: pa.ChunkedArray) -> pa.Array:
    """Apply one of `BYTE_CODECS` to a vector. DuckDB calls this as a SQL function."""
    if not len(names):  # DuckDB leaves out the rows with a null
        return single_array(data)
    with _current_connection.get().keeping_errors():
        try:
            results = list(map(BYTE_CODECS[names[0].as_py()], data.to_pylist(), keys.to_pylist()))
        except ValueError as error:
            raise semantic_error(f"{names[0]} cannot decode its argument: {error}") from None
        return array_of(results, ClientType.STRING).view(pa.large_binary())


def _convert_time(modes: pa.ChunkedArray, zones: pa.ChunkedArray, micros: pa.ChunkedArray) -> pa.Array:
    """Convert a vector of times between UTC and local time. DuckDB calls this as a SQL function."""
    if not len(modes):  # DuckDB leaves out the rows with a null
        return single_array(micros)
    connection = _current_connection.get()
    mode = modes[0].as_py()
    with connection.keeping_errors():
        if not has_row_zones(mode):
            return integer_array(converted_in_region(mode, zones[0].as_py(), to_int64(micros), connection.zone_rules))
        names = single_array(zones).dictionary_encode()
        indexes = to_int64(names.indices)
        return integer_array(converted_in_row_zones(mode, names.dictionary.to_pylist(), indexes, to_int64(micros)))


def _variation_index(
    calls: pa.ChunkedArray,
    rows: pa.ChunkedArray,
    values: pa.ChunkedArray,
    deltas: pa.ChunkedArray,
    breaks: pa.ChunkedArray,
) -> pa.Array:
    """Number the windows of VARIATION in the next vector of a call's input. DuckDB calls this as a SQL function."""
    state = _current_connection.get().variations.setdefault(calls[0].as_py(), VariationState())
    numbers = np.asarray(from_arrow(values, ClientType.DOUBLE).values)
    return integer_array(state.advance(to_int64(rows), numbers, deltas[0].as_py(), breaks.to_pylist()))


def _sort_doubles(lists: pa.ChunkedArray) -> pa.ChunkedArray:
    """Sort each list of one vector. DuckDB calls this as a SQL function."""
    with _current_connection.get().keeping_errors():
        return pa.chunked_array(list(map(sort_lists, lists.chunks)), lists.type)


def _reserve_arrays(sizes: pa.ChunkedArray) -> pa.ChunkedArray:
    """Reserve memory for the arrays of one vector. DuckDB calls this as a SQL function."""
    _current_connection.get().reserve_vector(pc.sum(sizes).as_py() or 0)
    return pc.is_valid(sizes)


def _call_python(names: pa.ChunkedArray, arguments: pa.ChunkedArray) -> pa.Array:
    """Apply a system function once to each distinct row of one vector. DuckDB calls this as a SQL function."""
    connection = _current_connection.get()
    calls = list(zip(names.to_pylist(), map(tuple, arguments.to_pylist()), strict=True))
    results, size = {}, 0
    with connection.keeping_errors():
        for (name, strings), count in interruptible(Counter(calls).items()):
            result = results[name, strings] = connection.python_functions[name](strings)
            size += count * len(result or "")
            connection.reserve_vector(size)
    return array_of([results[call] for call in calls], ClientType.STRING)


def _with_string_reservations(sql: str, types: Sequence[ClientType]) -> str:
    """Wrap a query so that it calls `reserve_strings` before long strings are copied into the result."""
    strings = [index for index, kind in enumerate(types) if not kind.stored_type.width]
    if not strings:
        return sql
    names = [f"r{index}" for index in range(len(types))]
    columns, short = names.copy(), LONG_STRING_BYTES // len(strings)
    for index in strings:
        name = names[index]
        length = f"{'octet_length' if types[index] is ClientType.BLOB else 'strlen'}({name})"
        test = f"CASE WHEN {length} > {short} THEN reserve_strings({length}) ELSE true END"
        columns[index] = f"CASE WHEN {test} THEN {name} END AS {name}"
    return f"SELECT {', '.join(columns)} FROM ({sql}) AS result({', '.join(names)})"


class _Stream:
    """Exports an input as an Arrow C stream, and keeps its exceptions, which DuckDB would reduce to text."""

    def __init__(self, source: EngineInput, failures: list[BaseException]) -> None:
        self.source = source
        self.failures = failures

    def __arrow_c_schema__(self) -> object:
        return self.source.schema.__arrow_c_schema__()

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        reader = pa.RecordBatchReader.from_batches(self.source.schema, self._batches())
        return reader.__arrow_c_stream__(requested_schema)

    def _batches(self) -> Iterator[pa.RecordBatch]:
        try:
            yield from self.source.batches()
        except Exception as failure:
            self.failures.append(failure)
            raise


class _PreparedQuery:
    """A parsed query with its own cursor, in which its inputs stay registered between executions.

    Parsing and registering cost more than executing over the few rows of a dashboard panel.
    """

    def __init__(self, key: Hashable, sql: str, cursor: duckdb.DuckDBPyConnection) -> None:
        self.key = key
        self.cursor = cursor
        self._sql = sql
        self._streams: dict[str, _Stream] = {}
        self._relation: duckdb.DuckDBPyRelation | None = None

    def over(self, inputs: Mapping[str, EngineInput], failures: list[BaseException]) -> duckdb.DuckDBPyRelation:
        """Return the query over these inputs, whose exceptions are added to `failures`."""
        if self._relation is None:
            for name, source in inputs.items():
                self._streams[name] = _Stream(source, failures)
                self.cursor.register(name, self._streams[name])
            self._relation = self.cursor.sql(self._sql)
        for name, stream in self._streams.items():
            stream.source = inputs[name]
            stream.failures = failures
        return self._relation

    def drop_inputs(self) -> None:
        for stream in self._streams.values():
            stream.source = _without_rows(stream.source.schema)


def _without_rows(schema: pa.Schema) -> EngineInput:
    return EngineInput(schema, lambda: iter(()))


class EngineNeededError(Exception):
    """Raised if a query needs DuckDB, but no engine is attached to its connection."""


class EngineConnection:
    """A DuckDB connection that runs one query at a time. Other connections do not see its inputs.

    Until an engine is attached, it counts as closed, and queries raise EngineNeededError.
    """

    def __init__(self, engine: Engine | None = None, cursor: duckdb.DuckDBPyConnection | None = None) -> None:
        self._attached = engine
        self._cursor = cursor
        self._reader: pa.RecordBatchReader | None = None
        self._prepared: _PreparedQuery | None = None  # the one whose cursor is `_cursor`
        self._has_ended = False  # the last batch was returned
        self._failures: list[BaseException] = []
        self._closing = counter_lock()
        self._strings = Reservation("the strings of its result")
        self._unread_bytes = 0  # reserved string bytes that have not been fetched yet
        self.variations: dict[int, VariationState] = {}  # by the number of the call
        self._vectors = Reservation("its arrays and system functions")
        self.vector_count = 1  # expressions that call `reserve_vector`, each of which keeps its last result
        self.python_functions: Mapping[str, PythonFunction] = {}
        self.warnings: set[WarningText] = set()  # at most one for each call of `warning_if` in the source
        self.zone_rules: Mapping[str, bytes] = {}  # those of the coordinator, while a fragment runs
        self._nested: set[EngineConnection] = set()  # at most one for each input
        self.has_run = False
        self.is_exhausted = False  # the query failed for lack of memory or of space to spill

    def attach(self, engine: Engine, cursor: duckdb.DuckDBPyConnection) -> None:
        self._attached = engine
        self._cursor = cursor

    @property
    def _engine(self) -> Engine:
        if self._attached is None:
            raise EngineNeededError
        return self._attached

    @property
    def is_closed(self) -> bool:
        return self._cursor is None

    @property
    def memory_bytes(self) -> int:
        return self._engine.limits.memory_bytes

    @contextmanager
    def nested(self) -> Iterator[EngineConnection]:
        """Yield a connection for a query that computes input for this one. It shares the limits and interrupts."""
        nested = self._engine.connect_nested()
        nested.python_functions = self.python_functions
        nested.warnings = self.warnings
        nested.zone_rules = self.zone_rules
        nested.vector_count = self.vector_count
        self.has_run = True
        with self._closing:
            self._nested.add(nested)
        try:
            yield nested
        finally:
            with self._closing:
                self._nested.discard(nested)
            self.is_exhausted |= nested.is_exhausted
            nested.close()
            nested._strings.release()
            nested._vectors.release()

    def exact_schema(self, sql: str, inputs: Mapping[str, pa.Schema]) -> pa.Schema | None:
        """Return the Arrow schema of a query's result, or None if another query could not read it unchanged."""
        with self._call():
            empty = {name: _without_rows(schema) for name, schema in inputs.items()}
            relation = self._relation(sql, empty)
            is_exact = all(kind.id in _EXACT_TYPES for kind in relation.types)
            return relation.limit(0).to_arrow_table().schema if is_exact else None

    def start(self, sql: str, inputs: Mapping[str, EngineInput], profile: QueryProfile) -> None:
        self._engine.profile = profile
        with self._call():
            if profile.is_small and profile.width <= WIDE_COLUMNS and len(sql) <= PREPARED_SQL_CHARS_MAX:
                self._reader = self._prepared_relation(sql, inputs).to_arrow_reader(profile.batch_rows)
                return
            if not profile.is_small and self._cursor is not None:
                self._cursor.execute(f"SET max_streaming_buffer_size = '{MIB}B'")
                sql = _with_string_reservations(sql, profile.types)
            self._reader = self._relation(sql, inputs).to_arrow_reader(profile.batch_rows)

    def reserve_strings(self, size: int) -> None:
        self._unread_bytes += size
        with self.keeping_errors():
            self._strings.resize(max(self._strings.size, self._unread_bytes))

    def reserve_vector(self, size: int) -> None:
        if size * self.vector_count > self._vectors.size:
            with self.keeping_errors():
                self._vectors.resize(size * self.vector_count)

    @contextmanager
    def keeping_errors(self) -> Iterator[None]:
        """Keep the error of a function that DuckDB calls, which DuckDB would reduce to text."""
        try:
            yield
        except CallerError as failure:
            self._failures.append(failure)
            raise

    def next(self) -> pa.RecordBatch | None:
        """Return the next batch of the query that was started, or None at its end."""
        with self._call():
            batch = None if self._reader is None else next(self._reader, None)
        self._has_ended = batch is None
        if batch is not None and self._unread_bytes:
            self._unread_bytes = max(0, self._unread_bytes - batch.get_total_buffer_size())
        return batch

    def table(self, sql: str, inputs: Mapping[str, EngineInput]) -> pa.Table:
        """Return the whole result of a small query."""
        with self._call():
            return self._relation(sql, inputs).to_arrow_table()

    def try_table(self, sql: str, inputs: Mapping[str, EngineInput]) -> pa.Table | None:
        """Return the result of a small query that only serves to read less, or None if a value makes it fail.

        The main query reports that failure if it reaches the same value.
        """
        with self._call():
            try:
                return self._relation(sql, inputs).to_arrow_table()
            except duckdb.DataError, duckdb.InvalidInputException:
                self._failures.clear()  # those of functions that DuckDB calls in Python
                return None

    def interrupt(self) -> None:
        """Make the current call fail soon. Safe on any thread; it has no effect on a call that begins later."""
        with self._closing:
            if self._cursor is not None:
                self._cursor.interrupt()
            for nested in self._nested:
                nested.interrupt()

    def close(self) -> None:
        """Free the query's memory, spill files and inputs."""
        with self._closing:
            cursor, self._cursor = self._cursor, None
            prepared, self._prepared = self._prepared, None
            unfinished = list(self._nested)
        for nested in unfinished:
            nested.close()
        reader, self._reader = self._reader, None
        if reader is not None:
            reader.close()
        if prepared is not None and self._has_ended:
            prepared.drop_inputs()
            self._engine.keep_prepared(prepared)
        elif cursor is not None:
            cursor.close()
        self._failures.clear()

    def _prepared_relation(self, sql: str, inputs: Mapping[str, EngineInput]) -> duckdb.DuckDBPyRelation:
        """Return a query that the engine keeps for its next execution, and continue with the query's cursor."""
        with self._closing:
            if self._cursor is None:
                raise _closed()
            self._cursor.close()
            self._has_ended = False
            prepared = self._prepared = self._engine.take_prepared(sql, inputs)
            self._cursor = prepared.cursor
        return prepared.over(inputs, self._failures)

    def _relation(self, sql: str, inputs: Mapping[str, EngineInput]) -> duckdb.DuckDBPyRelation:
        if self._cursor is None:
            raise _closed()
        self._prepared = None  # its inputs may be replaced here, so it must not be reused
        has_small = not all(source.is_large for source in inputs.values())
        for name, source in inputs.items():
            if source.is_large and has_small:
                # A join should keep its small side in memory. An empty cross product raises the other's estimate.
                self._cursor.register(f"all_{name}", _Stream(source, self._failures))
                self._cursor.register(f"no_{name}", _Stream(_without_rows(source.schema), self._failures))
                padding = f"SELECT no_{name}.* FROM range({LARGE_INPUT_ROWS}), no_{name}"
                self._cursor.execute(f"CREATE OR REPLACE TEMP VIEW {name} AS FROM all_{name} UNION ALL {padding}")
            else:
                self._cursor.register(name, _Stream(source, self._failures))
        return self._cursor.sql(sql)

    @contextmanager
    def _call(self) -> Iterator[None]:
        self.has_run = True
        token = _current_connection.set(self)
        try:
            self._engine.apply_limits()
            yield
        except (duckdb.Error, OSError, pa.ArrowException) as error:  # the latter two while a result is streamed
            if self._failures:
                raise self._failures.pop() from None
            raise self._translate_error(str(error)) from None
        finally:
            _current_connection.reset(token)

    def _translate_error(self, text: str) -> CallerError:
        """Translate a DuckDB error message into an error for the client, without the generated SQL."""
        parts = _ERROR.fullmatch(text)
        kind, message = (parts[1] or "", parts[2]) if parts else ("", text)
        if failure := _FAILURE.fullmatch(message):
            return postgres_error(failure[2], failure[1]) if failure[1] else semantic_error(failure[2])
        if kind in ("INTERNAL", "FATAL"):
            self._engine.is_broken = True
            return CallerError(Status.INTERNAL_SERVER_ERROR, f"the query engine failed: {shorten(message)}")
        if message.startswith("Division by zero"):
            return table_error(TableStatus.DIVISION_BY_ZERO, "division by zero")
        if _DECIMAL_OVERFLOW.search(message):
            return semantic_error("an exact result needs more than 38 digits: cast the values to double precision")
        if message.startswith("Overflow") or "out of range for the destination" in message:
            return table_error(TableStatus.NUMERIC_OVERFLOW, f"numeric overflow: {shorten(message)}")
        if message.startswith("More than one row returned"):
            return semantic_error("a subquery that is used as a value returned more than one row", "21000")
        self.is_exhausted = kind in ("IO", "Out of Memory")
        if "max_temp_directory_size" in text or kind == "IO":
            return out_of_disk()
        if kind == "Out of Memory":
            return OverBudget(
                f"the query needs more than {self._engine.limits.memory_bytes // MIB} MiB of memory, even with "
                f"spilling: select fewer rows or columns, or raise {QUERY_KEY}",
                TableStatus.SEMANTIC_ERROR,
            )
        if "expression depth" in message.lower():
            return too_complex()
        return semantic_error(f"the query cannot be executed: {shorten(message)}")
