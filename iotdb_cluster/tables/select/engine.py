"""The only module that calls DuckDB. Every method except `interrupt` blocks, so it belongs on a worker thread.

DuckDB has no threads of its own here: a query runs, and pulls its input, on the thread that fetches its rows.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import duckdb
import pyarrow as pa

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.query.budget import QUERY_KEY
from iotdb_cluster.runtime.cancellation import counter_lock
from iotdb_cluster.tables.errors import TableStatus, semantic_error, table_error
from iotdb_cluster.tables.select.errors import shortened, too_complex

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
LARGE_INPUT_ROWS = 10_000_000  # the estimate that DuckDB gets for an input of unknown size
_ERROR = re.compile(r"(?:([A-Za-z ]+) Error: )?(.*?)(?:\n\n.*)?", re.DOTALL)


@dataclass(frozen=True, slots=True)
class EngineLimits:
    """What all queries of one engine share. Beyond `memory_bytes` they spill to `spill_path`, unless that is empty."""

    memory_bytes: int
    spill_path: str = ""
    spill_bytes: int = 0


@dataclass(frozen=True, slots=True)
class Input:
    """A table that a query reads. `batches` starts from the beginning each time: DuckDB may read it more than once."""

    schema: pa.Schema
    batches: Callable[[], Iterator[pa.RecordBatch]]
    is_large: bool = False


class Engine:
    """An empty in-memory database without access to files, the network or extensions."""

    def __init__(self, limits: EngineLimits) -> None:
        self.limits = limits
        self.is_broken = False  # after an internal error DuckDB refuses all further queries
        settings = {"memory_limit": f"{limits.memory_bytes}B", "temp_directory": limits.spill_path}
        if limits.spill_path:
            settings["max_temp_directory_size"] = f"{limits.spill_bytes}B"
        self._database = duckdb.connect(":memory:", config=_SETTINGS | settings)
        # These cannot be given together with the spill directory.
        self._database.execute("SET enable_external_access = false; SET lock_configuration = true")

    def connect(self) -> Connection:
        return Connection(self, self._database.cursor())

    def used_bytes(self) -> int:
        """Return the memory that all queries hold in DuckDB."""
        if self.is_broken:
            return 0
        with self._database.cursor() as cursor:
            return int(cursor.execute("SELECT sum(memory_usage_bytes) FROM duckdb_memory()").fetchall()[0][0])


class _Stream:
    """Exports an input as an Arrow C stream, and keeps its exceptions, which DuckDB would reduce to text."""

    def __init__(self, source: Input, failures: list[BaseException]) -> None:
        self._source, self._failures = source, failures

    def __arrow_c_schema__(self) -> object:
        return self._source.schema.__arrow_c_schema__()

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        return pa.RecordBatchReader.from_batches(self._source.schema, self._batches()).__arrow_c_stream__(
            requested_schema
        )

    def _batches(self) -> Iterator[pa.RecordBatch]:
        try:
            yield from self._source.batches()
        except Exception as failure:
            self._failures.append(failure)
            raise


class Connection:
    """Runs one query at a time. Other connections do not see its inputs."""

    def __init__(self, engine: Engine, cursor: duckdb.DuckDBPyConnection) -> None:
        self._engine = engine
        self._cursor: duckdb.DuckDBPyConnection | None = cursor
        self._reader: pa.RecordBatchReader | None = None
        self._failures: list[BaseException] = []
        self._closing = counter_lock()

    @property
    def is_closed(self) -> bool:
        return self._cursor is None

    def start(self, sql: str, inputs: Mapping[str, Input], batch_rows: int) -> None:
        with self._errors():
            self._reader = self._relation(sql, inputs).to_arrow_reader(batch_rows)

    def next(self) -> pa.RecordBatch | None:
        """Return the next batch of the query that was started, or None at its end."""
        with self._errors():
            return None if self._reader is None else next(self._reader, None)

    def table(self, sql: str, inputs: Mapping[str, Input]) -> pa.Table:
        """Return the whole result of a small query."""
        with self._errors():
            return self._relation(sql, inputs).to_arrow_table()

    def interrupt(self) -> None:
        """Make the current call fail soon. Safe on any thread; it has no effect on a call that begins later."""
        with self._closing:
            if self._cursor is not None:
                self._cursor.interrupt()

    def close(self) -> None:
        """Free the query's memory, spill files and inputs."""
        with self._closing:
            cursor, self._cursor = self._cursor, None
        reader, self._reader = self._reader, None
        if reader is not None:
            reader.close()
        if cursor is not None:
            cursor.close()

    def _relation(self, sql: str, inputs: Mapping[str, Input]) -> duckdb.DuckDBPyRelation:
        if self._cursor is None:
            raise CallerError(Status.QUERY_PROCESS_ERROR, "the query was closed")
        has_small = not all(source.is_large for source in inputs.values())
        for name, source in inputs.items():
            self._cursor.register(name, _Stream(source, self._failures))
            if source.is_large and has_small:
                # A join should keep its small side in memory. An empty cross product raises the other's estimate.
                self._cursor.register(f"no_{name}", _Stream(Input(source.schema, lambda: iter(())), self._failures))
                padding = f"SELECT no_{name}.* FROM range({LARGE_INPUT_ROWS}), no_{name}"
                sql = re.sub(rf"\b{name}\b", f"(SELECT * FROM {name} UNION ALL {padding})", sql)
        return self._cursor.sql(sql)

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (duckdb.Error, OSError, pa.ArrowException) as error:  # the latter two while a result is streamed
            if self._failures:
                raise self._failures.pop() from None
            raise self._explained(str(error)) from None

    def _explained(self, text: str) -> CallerError:
        """Return the client's error for a message of DuckDB, without the generated SQL."""
        parts = _ERROR.fullmatch(text)
        kind, message = (parts[1] or "", parts[2]) if parts else ("", text)
        if message.startswith("iotdb: "):  # from `values.failure`
            return semantic_error(message.removeprefix("iotdb: "))
        if kind in ("INTERNAL", "FATAL"):
            self._engine.is_broken = True
            return CallerError(Status.INTERNAL_SERVER_ERROR, f"the query engine failed: {shortened(message)}")
        if message.startswith("Division by zero"):
            return table_error(TableStatus.DIVISION_BY_ZERO, "division by zero")
        if message.startswith("Overflow") or "out of range for the destination" in message:
            return table_error(TableStatus.NUMERIC_OVERFLOW, f"numeric overflow: {shortened(message)}")
        if message.startswith("More than one row returned"):
            return semantic_error("a subquery that is used as a value returned more than one row")
        if "max_temp_directory_size" in text or kind == "IO":
            return semantic_error("the query needs more temporary disk space than the node has: select fewer rows")
        if kind == "Out of Memory":
            return semantic_error(
                f"table queries need more than {self._engine.limits.memory_bytes // MIB} MiB of memory on this node, "
                f"even with spilling: select fewer rows or columns, run fewer queries at once, or raise {QUERY_KEY}"
            )
        if "expression depth" in message.lower():
            return too_complex()
        return semantic_error(f"the query cannot be executed: {shortened(message)}")
