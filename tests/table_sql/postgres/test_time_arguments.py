"""A function that takes the time column on the PostgreSQL port also takes a computed time."""

import pytest

from iotdb_cluster.table_sql.bind.expressions import BoundFunction
from iotdb_cluster.table_sql.expressions.types import TIMESTAMP
from iotdb_cluster.table_sql.postgres.dialect import POSTGRES_DIALECT
from tests.support.memory_tables import MemoryTables

FUNCTIONS = [
    function
    for name, function in POSTGRES_DIALECT.functions.items()
    if name == function.name
    and not isinstance(function, BoundFunction)
    and any(TIMESTAMP in each.accepts for each in function.parameters)
]


@pytest.fixture(scope="module")
def db():
    return MemoryTables().create("t", "x DOUBLE", [(1_000, 4.0), (3_000, 9.0), (8_000, 7.0)])


@pytest.mark.parametrize("function", FUNCTIONS, ids=lambda function: function.name)
@pytest.mark.parametrize("time", ["time + interval '1 hour' - interval '60 min'", "time::timestamp"])
def test_a_computed_time_gives_the_same_result_as_the_column(db, function, time):
    arguments = ["{0}" if TIMESTAMP in each.accepts else "x" for each in function.parameters if each.default is None]
    text = f"SELECT {function.name}({', '.join(arguments)}) FROM t"
    assert db.postgres_query(text.format(time)) == db.postgres_query(text.format("time"))


def test_first_and_last_tell_microseconds_apart(db):
    times = "generate_series(timestamptz '2025-01-01Z', timestamptz '2025-01-01 00:00:00.000002Z', '1 us')"
    text = f"SELECT first(-n, time), last(-n, time) FROM {times} WITH ORDINALITY s(time, n)"
    assert db.postgres_query(text)[1] == [(-1, -3)]
    assert db.postgres_query("SELECT last(x, time + interval '1 hour') FROM t")[1] == [(7,)]
