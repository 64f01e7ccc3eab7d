"""DuckDB in this process, which supplies the expected results and the CPU times that the targets refer to."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import duckdb
import numpy as np
import pyarrow as pa

from bench.history.encoding import Chunk

TOLERANCE = 1e-9


class Reference:
    """DuckDB's copy of a data set, in a file or in memory. `timestamps` makes times TIMESTAMP instead of BIGINT."""

    def __init__(self, file: Path | None, *, timestamps: bool) -> None:
        self._db = duckdb.connect(file or ":memory:", config={"threads": 1, "autoinstall_known_extensions": False})
        self._db.execute("SET enable_progress_bar = false")
        self._columns = "* REPLACE (epoch_ms(time) AS time)" if timestamps else "*"
        self._results: dict[str, tuple[pa.Table, float]] = {}
        self.is_loaded = bool(self._db.sql("SHOW TABLES").fetchall())
        # In memory a checkpoint would compress the tables, and the targets refer to DuckDB's times without one.
        self._after_load = ("COMMIT", "CHECKPOINT") if file else ()
        if file and not self.is_loaded:
            self._db.begin()  # an interrupted load leaves no tables

    def close(self) -> None:
        self._db.close()

    def write(self, chunk: Chunk) -> None:
        self._results.clear()
        for table, rows in chunk.items():
            self._db.register("chunk", rows)
            self._db.execute(f"CREATE TABLE IF NOT EXISTS {table} AS SELECT {self._columns} FROM chunk LIMIT 0")
            self._db.execute(f"INSERT INTO {table} SELECT {self._columns} FROM chunk")
            self._db.unregister("chunk")

    def replace_tables(self, chunk: Chunk) -> None:
        for table in chunk:
            self._db.execute(f"DROP TABLE IF EXISTS {table}")
        self.write(chunk)

    def finish_load(self, deletes: Sequence[str]) -> None:
        for sql in (*deletes, *self._after_load):
            self._db.execute(sql)
        self.is_loaded = True

    def query(self, sql: str) -> tuple[pa.Table, float]:
        """Return the result and its CPU time in ms. A query runs once, however many servers are compared with it."""
        if sql not in self._results:
            before = time.thread_time()
            rows = self._db.sql(sql).to_arrow_table()
            self._results[sql] = rows, 1_000 * (time.thread_time() - before)
        return self._results[sql]


def difference(columns: Sequence[Sequence[Any]], expected: pa.Table, *, ordered: bool) -> str:
    """Describe the first cell that differs, or return an empty string. Times in `columns` are in milliseconds."""
    count = len(columns[0]) if columns else 0
    if not count and not len(expected):
        return ""
    if (count, len(columns)) != expected.shape:
        return f"{count} rows of {len(columns)} columns, expected {len(expected)} of {expected.num_columns}"
    wanted = [
        column.cast(pa.timestamp("ms")).cast(pa.int64()) if pa.types.is_timestamp(column.type) else column
        for column in expected.columns
    ]
    try:
        actual = [pa.array(cells).cast(column.type) for cells, column in zip(columns, wanted, strict=True)]
    except pa.ArrowException as error:
        return f"a value has the wrong type: {error}"
    names = [f"column {number + 1}" for number in range(len(wanted))]
    tables = [pa.table(arrays, names) for arrays in (actual, wanted)]
    if not ordered:  # keys precede aggregates, so rounding does not affect the order
        tables = [table.sort_by([(name, "ascending") for name in names]) for table in tables]
    for name in names:
        left, right = (table[name] for table in tables)
        if left.equals(right):
            continue
        if pa.types.is_floating(right.type):
            same = np.isclose(left.to_numpy(), right.to_numpy(), TOLERANCE, TOLERANCE, equal_nan=True)
        else:
            same = np.array(left.to_pylist(), object) == np.array(right.to_pylist(), object)
        if not same.all():
            row = int(same.argmin())
            return f"{name} of row {row + 1} is {left[row]}, expected {right[row]}"
    return ""
