"""DuckDB gets only generated SQL, reaches no files or extensions, stays within its memory, and is loaded late."""

from __future__ import annotations

import re
import subprocess
import sys
from datetime import UTC

import numpy as np
import pyarrow as pa
import pytest

from iotdb_cluster.common.errors import CallerError, Moved
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.bind.table_dialect import TABLE_DIALECT
from iotdb_cluster.table_sql.execute.engine import Engine, EngineInput, EngineLimits
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.parse.literals import split_statement
from iotdb_cluster.table_sql.planner import translate
from tests.support import memory_tables
from tests.support.memory_tables import MemoryTables


@pytest.fixture
def db() -> MemoryTables:
    return MemoryTables().create("secret_table", "secret_tag STRING TAG, v INT32", [(1, "a", 1)])


@pytest.fixture
def csv(tmp_path):
    (tmp_path / "rows.csv").write_text("a\n1\n")
    return tmp_path / "rows.csv"


def test_queries_cannot_name_files_settings_or_other_functions(db: MemoryTables, csv):
    for text in (
        f"SELECT * FROM read_csv('{csv}')",
        f"SELECT * FROM '{csv}'",
        f'SELECT * FROM "{csv}"',
        f"SELECT 1; COPY (SELECT 1) TO '{csv}'",
        f"WITH q AS (SELECT 1) COPY q TO '{csv}'",
        "SELECT * FROM duckdb_settings()",
        "SELECT * FROM input0",
        "SELECT current_setting('temp_directory')",
        "SELECT bar(1, 0, 1, 1000)",
        "EXPLAIN ANALYZE LOAD json",
    ):
        with pytest.raises(
            CallerError, match=r"not supported|syntax error|unknown function|does not exist|expected|write"
        ):
            db.query(text)
    assert csv.read_text() == "a\n1\n"


def test_duckdb_refuses_file_access_extensions_and_settings(tmp_path, csv):
    connection = Engine(EngineLimits(32 * MIB, str(tmp_path / "spill"), MIB)).connect()
    for sql in (
        f"SELECT * FROM read_csv('{csv}')",
        f"COPY (SELECT 2) TO '{csv}'",
        f"ATTACH '{tmp_path}/other.db'",
        f"LOAD '{tmp_path}/absent.duckdb_extension'",
        f"INSTALL '{tmp_path}/absent.duckdb_extension'",
        "SET enable_external_access = true",
        "SET threads = 2",
    ):
        with pytest.raises(CallerError, match=r"disabled|locked"):
            connection.table(sql, {})
    assert [path.name for path in tmp_path.iterdir()] == ["rows.csv"]
    assert csv.read_text() == "a\n1\n"


def test_generated_sql_contains_no_user_text(db: MemoryTables):
    text = (
        "WITH secret_cte(secret_name) AS (SELECT secret_tag FROM secret_table secret_alias) /* secret */ "
        "SELECT 'secret''); --' AS \"secret\"\"label\", count(*) OVER secret_window FROM secret_cte "
        "WHERE secret_name NOT LIKE 'secret%' WINDOW secret_window AS (ORDER BY secret_name)"
    )
    assert (
        "secret" not in translate(Workspace(TABLE_DIALECT, split_statement(text), Calendar(UTC, "ms"), 0), db.table).sql
    )
    assert db.query(text) == (['secret"label:STRING', "_col1:INT64"], [("secret'); --", 1)])


@pytest.mark.parametrize(
    "step",
    [
        "s || s",
        "replace(s, 'a', 'aa')",
        "repeat(s, 2)",
        "concat_ws(s, '', '', '')",
        "lpad(s, 2 * length(s))",
        r"regexp_replace(s, '.+', '\0\0')",
    ],
)
def test_strings_cannot_grow_without_bound(db: MemoryTables, step):
    text = "SELECT secret_tag AS s FROM secret_table"
    for _ in range(17):
        text = f"SELECT {step} AS s FROM ({text})"
    with pytest.raises(CallerError, match="may lengthen a string by at most"):
        db.query(text)


def numbers(name, count):
    def batches():
        for start in range(0, count, 100_000):
            yield pa.record_batch({name: np.arange(start, min(count, start + 100_000)) * 7_919 % count})

    return EngineInput(pa.schema([(name, pa.int64())]), batches, is_large=count > 100_000)


@pytest.mark.slow
def test_a_large_join_spills_or_fails_with_advice(tmp_path):
    count, sql = 2_000_000, "SELECT count(*) FROM a JOIN b ON x = y"
    inputs = {"a": numbers("x", count), "b": numbers("y", count)}
    with pytest.raises(CallerError, match=r"more than 32 MiB .* query_memory_mb"):
        Engine(EngineLimits(32 * MIB)).connect().table(sql, inputs)
    with pytest.raises(CallerError, match="temporary disk space"):
        Engine(EngineLimits(32 * MIB, str(tmp_path / "small"), MIB)).connect().table(sql, inputs)
    engine = Engine(EngineLimits(32 * MIB, str(tmp_path / "spill"), 1_024 * MIB))
    connection = engine.connect()
    assert connection.table(sql, inputs)[0].to_pylist() == [count]
    connection.close()
    assert engine.usage()[0] < MIB
    assert sum(path.stat().st_size for path in (tmp_path / "spill").iterdir()) < 1_000


def test_a_join_keeps_its_small_side_in_memory():
    connection = Engine(EngineLimits(16 * MIB)).connect()  # it cannot spill
    inputs = {"a": numbers("x", 10), "b": numbers("y", 2_000_000)}
    assert connection.table("SELECT count(*) FROM a JOIN b ON x = y", inputs)[0].to_pylist() == [10]


def test_scan_exception_propagates_through_duckdb():
    def batches():
        yield pa.record_batch({"x": [1]})
        raise Moved("the slot has moved")

    source = EngineInput(pa.schema([("x", pa.int64())]), batches)
    with pytest.raises(Moved, match="the slot has moved"):
        memory_tables.shared_engine().connect().table("SELECT sum(x) FROM t", {"t": source})


@pytest.mark.slow
def test_node_startup_does_not_import_duckdb_or_sqlglot():
    code = "import sys, iotdb_cluster.server.node; print(*sys.modules)"
    modules = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout
    assert "iotdb_cluster.coordinator.assembly " in modules
    assert not re.search(r"\b(_?duckdb|sqlglot)\b", modules)
