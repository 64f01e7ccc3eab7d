"""The arguments of time functions on the PostgreSQL port: computed times, and arguments that are passed by name."""

import pytest

from iotdb_cluster.common.errors import CallerError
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
WINDOW = {"start": "timestamptz '1970-01-01Z'", "end": "timestamptz '1970-01-01 00:00:10Z'"}  # one for all rows


@pytest.fixture(scope="module")
def db():
    return MemoryTables().create("t", "x DOUBLE", [(1_000, 4.0), (3_000, 9.0), (8_000, 7.0)])


@pytest.mark.parametrize("function", FUNCTIONS, ids=lambda function: function.name)
@pytest.mark.parametrize("time", ["time + interval '1 hour' - interval '60 min'", "time::timestamp"])
def test_a_computed_time_gives_the_same_result_as_the_column(db, function, time):
    arguments = [
        WINDOW.get(each.name, "{0}") if TIMESTAMP in each.accepts else "x"
        for each in function.parameters
        if each.default is None
    ]
    text = f"SELECT {function.name}({', '.join(arguments)}) FROM t"
    assert db.postgres_query(text.format(time)) == db.postgres_query(text.format("time"))


def test_first_and_last_tell_microseconds_apart(db):
    times = "generate_series(timestamptz '2025-01-01Z', timestamptz '2025-01-01 00:00:00.000002Z', '1 us')"
    text = f"SELECT first(-n, time), last(-n, time) FROM {times} WITH ORDINALITY s(time, n)"
    assert db.postgres_query(text)[1] == [(-1, -3)]
    assert db.postgres_query("SELECT last(x, time + interval '1 hour') FROM t")[1] == [(7,)]


@pytest.mark.parametrize("function", ["time_bucket", "time_bucket_gapfill"])
@pytest.mark.parametrize(
    ("arguments", "start"),
    [
        ("'1 day', time, timezone => 'Europe/Berlin'", "1969-12-31 23:00"),
        ("ts => time, bucket_width => '1 day'", "1970-01-01 00:00"),
        ("'1 day', time, origin => '2000-01-01 06:00Z'", "1969-12-31 06:00"),
        ("'1 day', time, \"offset\" => '6 hours'", "1969-12-31 06:00"),
        ("'1 day', time, \"offset\" := interval '-2 hours'", "1969-12-31 22:00"),
        ("'1 day', time, 'Europe/Berlin', \"offset\" => '6 hours'", "1969-12-31 05:00"),
        (
            "'1 day', time, \"offset\" => '1 hour', timezone => 'Asia/Tokyo', origin => '2000-01-01 03:00Z'",
            "1969-12-31 04:00",
        ),
        ("'1 day', time, 'Europe/Berlin', origin => NULL", "1969-12-31 23:00"),
    ],
)
def test_time_bucket_takes_named_arguments(db, function, arguments, start):
    rows = "t WHERE time >= '1970-01-01Z' AND time < '1970-01-01 00:01Z'"
    text = f"SELECT {function}({arguments}), count(*) FROM {rows} GROUP BY 1"
    assert [(f"{time:%F %R}", count) for time, count in db.postgres_query(text)[1]] == [(start, 3)]


@pytest.mark.parametrize(
    "arguments",
    [
        "'1 day', time, zone => 'UTC'",
        "'1 day', time, 'UTC', timezone => 'UTC'",
        "'1 day', timezone => 'UTC'",
        "'1 day', time, timezone => 'UTC', interval '1 hour'",
        "'1 day', time, \"offset\" => now()",
    ],
)
def test_time_bucket_refuses_unknown_repeated_and_missing_arguments(db, arguments):
    with pytest.raises(CallerError, match="time_bucket"):
        db.postgres_query(f"SELECT time_bucket({arguments}) FROM t")
