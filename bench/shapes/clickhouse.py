"""ClickHouse in this process (the package `chdb`), on one thread, with merged tables ordered by tags and time."""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

from bench.history.encoding import Chunk, tags_and_fields

LOW_CARDINALITY_MAX = 10_000  # ClickHouse's manual recommends a dictionary up to this many distinct values


def _column_type(column: pa.ChunkedArray) -> str:
    if pa.types.is_dictionary(column.type):
        return "LowCardinality(String)"
    if pa.types.is_string(column.type):
        return (
            "LowCardinality(String)" if len(column.unique()) < min(LOW_CARDINALITY_MAX, len(column) / 10) else "String"
        )
    name = "Float64" if pa.types.is_floating(column.type) else "Int64"
    return f"Nullable({name})" if column.null_count else name


class ClickHouse:
    def __init__(self, directory: Path) -> None:
        from chdb.session import Session  # only this benchmark needs the package

        self._directory = directory
        self._session = Session(str(directory / "clickhouse"))
        self._session.query("SET max_threads = 1, use_query_condition_cache = 0")
        self._tables: Collection[str] = ()

    def close(self) -> None:
        self._session.close()

    def write(self, chunk: Chunk) -> None:
        file = self._directory / "chunk.parquet"
        for table, rows in chunk.items():
            if table not in self._tables:
                columns = ", ".join(f"{name} {_column_type(rows[name])}" for name in rows.column_names)
                order = ", ".join([*tags_and_fields(rows)[0], "time"])
                self._session.query(f"CREATE TABLE {table} ({columns}) ENGINE = MergeTree ORDER BY ({order})")
                self._tables = {*self._tables, table}
            pq.write_table(rows, file, compression="none")
            self._session.query(f"INSERT INTO {table} SELECT * FROM file('{file}')")

    def finish_load(self, deletes: Sequence[str]) -> None:
        assert not deletes
        for table in self._tables:
            self._session.query(f"OPTIMIZE TABLE {table} FINAL")

    def cpu_ms(self, sql: str) -> float:
        """Run a query, and return its CPU time."""
        before = time.process_time()
        self._session.query(sql, "Native")
        return 1_000 * (time.process_time() - before)
