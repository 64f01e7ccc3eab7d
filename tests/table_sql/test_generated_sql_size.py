"""Nesting any function or operator gives SQL, and a plan in DuckDB, that grow linearly with the statement."""

from __future__ import annotations

from zoneinfo import ZoneInfo

import duckdb
import pytest

from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.bind.table_dialect import TABLE_DIALECT
from iotdb_cluster.table_sql.expressions.calls import SqlScalarFunction, SqlWindowFunction
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.types import BLOB, DOUBLE, SQL_TYPES
from iotdb_cluster.table_sql.optimize.columns import drop_unused_columns
from iotdb_cluster.table_sql.optimize.local_times import unroll_calendar_windows
from iotdb_cluster.table_sql.parse.literals import split_statement
from iotdb_cluster.table_sql.planner import translate
from tests.support.memory_tables import MemoryTables
from tests.table_sql.described_functions import FUNCTIONS

pytestmark = pytest.mark.slow

CALENDAR = Calendar(ZoneInfo("Europe/Berlin"), "ns")  # the one with the longest translations
CONSTANT_ARGUMENTS = {
    "width": "1mo", "origin": "5", "skip_nulls": "true", "replacement": "'ab'", "flags": "'g'", "unit": "'day'",
    "zone": "'Asia/Tokyo'", "template": "'YYYY %s'", "fraction": "0.3", "method": "'linear'", "k": "2", "capacity": "9",
    "glue": "','", "group": "0",
}  # fmt: skip
RULES = [drop_unused_columns, unroll_calendar_windows]  # the others move expressions out of the SQL
TIME, TEST = "CAST({} AS TIMESTAMP)", "CAST({} AS BOOLEAN)"
# fmt: off
OPERATORS = [
    *(f"{{}} {symbol} x" for symbol in ("+", "-", "*", "/", "%", "=", "<>", "<", ">=", "IS DISTINCT FROM")),
    "- {}", "{} IS NULL", "{} > f", "{} BETWEEN x AND 3", "x BETWEEN {} AND 3", "x BETWEEN 1 AND {}", "{} IN (x, 3)",
    "{} IN (1, 2)", f"{{}} IN {tuple(range(10))}", f"{{}} IN {(1, 2) * 5}", "{} NOT IN (f, x)", "x IN ({}, 1)",
    "{} IN (SELECT 1)", "{} > ALL (SELECT 1)", "1 < ANY (SELECT {} FROM t)", "1 = ALL (SELECT {} FROM t)",
    "{} = ALL (SELECT 1)", "CASE WHEN x > 1 THEN {} END",
    "CASE {} WHEN 1 THEN 2 WHEN 2 THEN x END", "CASE x + 1 WHEN 1 THEN {} WHEN 2 THEN x END",
    "CASE {} WHEN 1 THEN (SELECT 2) WHEN 2 THEN x END", "CASE abs(x) WHEN {} THEN 1 WHEN 2 THEN x END",
    f"NOT {TEST}", f"{TEST} AND x > 1 OR f > 1", f"{TEST} IS TRUE", "CAST({} AS TEXT) LIKE k",
    "k LIKE CAST({} AS TEXT)",
    f"{TIME} + 1mo", f"{TIME} BETWEEN time AND now()", f"EXTRACT(HOUR FROM {TIME})", f"EXTRACT(NS FROM {TIME})",
    f"date_bin(1h, {TIME})", f"CAST({TIME} AS TEXT) > time", f"CAST({TIME} AS DATE) - 1mo1d",
    f"{TIME} + INTERVAL '1 mon 1 day'", "time + {} * INTERVAL '1 day'", f"{TIME} AT TIME ZONE 'Asia/Tokyo'",
    f"date_trunc('hour', {TIME})", "to_char({}, '990.0')", f"floor(extract(epoch FROM {TIME}) / 60) * 60",
    f"CAST({TIME} AS DATE) > time", "CAST(CAST({} AS INT32) AS DATE)",
    "(SELECT last(x) FILTER (WHERE {} > 1) FROM t)", "(SELECT extreme(x) OVER (ORDER BY {}) FROM t)",
    "(SELECT diff({} + max(x)) FROM t GROUP BY x)", "(SELECT {} FROM t GROUP BY 1 ORDER BY 1)",
    "(SELECT {} AS y FROM t ORDER BY -y LIMIT 1)", "(SELECT {} FROM t FILL METHOD PREVIOUS)",
]
RELATIONS = [
    "(SELECT time, round(x) AS x FROM {})", "(SELECT time, x * x AS x FROM {} WHERE x > 0)",
    "(SELECT time, sign(x) AS x FROM {} GROUP BY 1, 2)", "(SELECT time, x FROM {} FILL METHOD LINEAR)",
    "(SELECT a.time, b.x FROM t a ASOF JOIN {} b ON a.time >= b.time)",
]
# fmt: on


def calls():
    """Yield a call of each function for each of its parameters, with a placeholder for that argument."""
    for function in FUNCTIONS.values():
        parameters = function.parameters * (1 + function.variadic)
        fills_gaps = isinstance(function, SqlScalarFunction) and function.fills_gaps
        constants = CONSTANT_ARGUMENTS | ({"offset": "1h"} if function.name == "time_bucket" else {})
        for position, nested in enumerate(parameters):
            if nested.name in constants or fills_gaps:  # a query can have only one
                continue
            arguments = [
                constants.get(parameter.name)
                or f"CAST({'{}' if index == position else 'x'} AS {(*parameter.accepts, DOUBLE)[0].name})"
                for index, parameter in enumerate(parameters)
            ]
            call = f"{function.name}({', '.join(arguments).replace('CAST(x AS TEXT)', 'k')})"
            call = call.replace("{} AS BLOB", "CAST({} AS TEXT) AS BLOB")
            call = f"length({call})" if function.returns is BLOB else call
            over = " OVER ()" * isinstance(function, SqlWindowFunction)
            yield call if isinstance(function, SqlScalarFunction) else f"(SELECT {call}{over} FROM t)"


def nested(template, innermost, depth):
    return template.format(nested(template, innermost, depth - 1)) if depth else innermost


@pytest.fixture(scope="module")
def sizes():
    """Yield a function that returns the length of a query's generated SQL and the size of its optimized plan."""
    db = MemoryTables().create("t", "k STRING TAG, x DOUBLE, f FLOAT")

    def measure(text, pushdown=True):
        query = translate(Workspace(TABLE_DIALECT, split_statement(text), CALENDAR, 0, pushdown), db.table, RULES)
        for scan in query.scans:
            columns = "".join(f", {name} {SQL_TYPES[column.type]}" for name, column in scan.columns.items())
            connection.execute(f"CREATE OR REPLACE TABLE {scan.name} (unused INTEGER{columns})")
        ((plan,),) = connection.execute("SELECT json_serialize_plan(?, optimize := true)", [query.sql]).fetchall()
        assert plan.startswith('{"error":false'), plan
        return len(query.sql), plan.count('"expression_class"')

    # Like the streams of a real query, the empty tables must give the optimizer no statistics.
    with duckdb.connect(config={"threads": 1, "disabled_optimizers": "statistics_propagation"}) as connection:
        connection.create_function("convert_bytes", lambda _name, data, _key: data, ["VARCHAR", "BLOB", "BLOB"], "BLOB")
        connection.create_function(
            "convert_time", lambda _mode, _zone, time: time, ["BIGINT", "VARCHAR", "BIGINT"], "BIGINT"
        )
        yield measure


@pytest.mark.parametrize("template", [*calls(), *OPERATORS])
def test_generated_sql_grows_linearly_with_expression_nesting(sizes, template):
    shallow, deep = (sizes(f"SELECT {nested(f'CAST({template} AS DOUBLE)', 'x', depth)} FROM t") for depth in (2, 4))
    assert deep[0] < 3 * shallow[0]
    assert deep[1] < 3 * shallow[1]


@pytest.mark.parametrize("pushdown", [True, False])
@pytest.mark.parametrize("template", RELATIONS)
def test_generated_sql_grows_linearly_with_subquery_nesting(sizes, template, pushdown):
    depths = (8, 16) if pushdown else (4, 8)  # the first few subqueries are inlined, until their expressions are long
    shallow, deep = (sizes(f"SELECT x FROM {nested(template, 't', depth)} WHERE x > 1", pushdown) for depth in depths)
    assert deep[0] < 3 * shallow[0]
    assert deep[1] < 3 * shallow[1]


def test_deeply_nested_functions_run():
    db = MemoryTables().create("t", "k STRING TAG, x DOUBLE", [(1, "cat", 2.6)])
    replaced, rounded = nested("replace({}, 'a', 'bb')", "k", 24), nested("round({})", "x", 24)
    assert db.query(f"SELECT {replaced}, {rounded} FROM t WHERE {replaced} <> ''")[1] == [("cbbt", 3.0)]


@pytest.mark.parametrize("call", ["last({})", "last_by({}, time)", "max({0}) FILTER (WHERE {0} >= 0)"])
def test_query_with_thousand_aggregates_succeeds(call):
    names, row = [f"f{index}" for index in range(1_000)], tuple(range(1_000))
    definition = ", ".join(f"{name} INT32" for name in names)
    db = MemoryTables().create("t", definition, [(1, *[0] * 1_000), (2, *row)])
    text = f"SELECT {', '.join(map(call.format, names))} FROM t"
    # The memory for FILTER is quadratic, and outside DuckDB's limit.
    assert "FILTER" not in translate(Workspace(TABLE_DIALECT, split_statement(text), CALENDAR, 0), db.table).sql
    assert db.query(text)[1] == [row]
