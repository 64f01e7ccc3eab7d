"""The record of a function decides how both dialects treat it."""

from dataclasses import replace

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.table_sql.bind.expressions import BoundFunction
from iotdb_cluster.table_sql.bind.table_dialect import TABLE_DIALECT
from iotdb_cluster.table_sql.expressions.calls import Dialects, SqlAggregateFunction, SqlWindowFunction
from iotdb_cluster.table_sql.functions.registry import functions_by_name
from iotdb_cluster.table_sql.generate.string_sizes import StringSizes
from iotdb_cluster.table_sql.postgres.dialect import POSTGRES_DIALECT
from tests.support.memory_tables import MemoryTables
from tests.table_sql.described_functions import FUNCTIONS

# PostgreSQL raises an error for these where a table session returns NaN or infinity.
STRICTER_IN_POSTGRES = {"acos", "asin", "cos", "exp", "ln", "log10", "power", "sin", "sqrt", "tan"}
OTHER_MEANING = {"format", "isfinite", "to_hex"}
# For the examples that use syntax of table sessions, or whose pushdown an operator would decide.
CALLS = {
    "ceil": "ceil(x)",
    "date_bin": "date_bin(INTERVAL '1 hour', time)",
    "date_trunc": "date_trunc('hour', time)",
    "round": "round(x)",
    "trunc": "trunc(x)",
}
SHARED = {
    name: CALLS.get(name) or function.example.partition(" -> ")[0]
    for name, function in FUNCTIONS.items()
    if function.example and name in POSTGRES_DIALECT.functions and name not in OTHER_MEANING
}


@pytest.fixture(scope="module")
def db():
    tables = MemoryTables().create("t", "k STRING TAG, x DOUBLE, n INT32, s STRING", [(1, "a", 0.5, 4, "pump")])
    return tables.create("u", "m INT32", [(1, 1)])


def pushed(db, text):
    """Return the kinds of work that each dialect pushes to the scans."""
    plans = (run(f"EXPLAIN {text}")[1] for run in (db.query, db.postgres_query))
    return [[line.partition(":")[0].strip() for (line,) in plan if "Pushed" in line] for plan in plans]


def test_a_condition_with_floor_is_pushed_below_a_join(db):
    table, postgres = pushed(db, "SELECT count(*) FROM t a JOIN t b ON a.time = b.time WHERE floor(a.x) > 45")
    assert postgres == table != []


@pytest.mark.parametrize("name", SHARED)
def test_both_dialects_push_a_function_down_alike(db, name):
    call = SHARED[name]
    function = FUNCTIONS[name]
    if isinstance(function, SqlAggregateFunction):
        queries = [f"SELECT k, {call} FROM t GROUP BY k"]
    elif isinstance(function, SqlWindowFunction) or function.is_per_device:
        queries = [f"SELECT * FROM (SELECT k, {call} AS w FROM t) r WHERE k = 'a'"]
    else:
        sources = ["t"] if name in STRICTER_IN_POSTGRES else ["t", "t JOIN u USING (time)"]
        queries = [f"SELECT k FROM {source} WHERE {call} IS NULL" for source in sources]
    for text in queries:
        table, postgres = pushed(db, text)
        assert postgres == table, text


@pytest.mark.parametrize("dialect", [TABLE_DIALECT, POSTGRES_DIALECT], ids=["table", "postgres"])
def test_a_binder_handles_every_number_of_arguments_that_its_signature_allows(db, dialect):
    run = db.query if dialect is TABLE_DIALECT else db.postgres_query
    messages = []
    for name, function in dialect.functions.items():
        if isinstance(function, BoundFunction):
            required = sum(not parameter.optional for parameter in function.parameters)
            for count in range(required, len(function.parameters) + 1):
                try:
                    run(f"""EXPLAIN SELECT "{name}"({", ".join(["n"] * count)}) FROM t""")
                except CallerError as error:
                    messages.append(error.message)
    assert [message for message in messages if "number of arguments" in message] == []


def test_a_record_for_one_dialect_replaces_the_shared_one_only_there():
    shared = replace(FUNCTIONS["sum"], name="f", aliases=("g",), table_aliases=("h",))
    own = replace(shared, dialects=Dialects.POSTGRES)
    assert functions_by_name(Dialects.POSTGRES, [shared]) == {"f": shared, "g": shared}
    assert functions_by_name(Dialects.POSTGRES, [own, shared]) == {"f": own, "g": own}
    assert functions_by_name(Dialects.TABLE, [shared, own]) == {"f": shared, "g": shared, "h": shared}


@pytest.mark.parametrize(
    "call",
    [
        "repeat(s, 50)",
        "lpad(s, 90, 'é')",
        "replace(s, 'p', 'long')",
        "concat_ws(s, s, s, s)",
        "overlay(s, s, 1, 0)",
        "encode(convert_to(repeat(s, 50), 'UTF8'), 'hex')",
    ],
)
def test_a_result_is_no_longer_than_its_estimate(db, call):
    text = f"SELECT {call} FROM t"
    ((result,),) = db.postgres_query(text)[1]
    assert len(result.encode()) <= StringSizes(POSTGRES_DIALECT.split(text), 1).per_row({"s": 4})[1]
