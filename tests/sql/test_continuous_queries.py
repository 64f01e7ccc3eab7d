"""Tests the parsing of continuous query statements: clauses, defaults, and the error codes of Apache IoTDB."""

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.dialects import V0_13, V1_0, Dialect
from iotdb_cluster.sql import ParseContext, parse, parse_window
from iotdb_cluster.sql.ast.queries import IntoTarget, Query
from iotdb_cluster.sql.ast.statements import (
    CreateContinuousQuery,
    CreateFunction,
    CreateTrigger,
    DropContinuousQuery,
    Duration,
    GroupByTime,
    ShowContinuousQueries,
)

CONTEXT = ParseContext(now_ms=1_000_005_000)
BODY = "SELECT avg(v) INTO root.o(m) FROM root.d GROUP BY(10s)"


def parse_create(text: str, dialect: Dialect = V1_0) -> CreateContinuousQuery:
    statement = parse(text, CONTEXT, dialect)
    assert isinstance(statement, CreateContinuousQuery)
    return statement


def test_create_cq_parses_all_clauses() -> None:
    text = (
        "create continuous query `a ``b` resample every 30s boundary 1000 range 40s, 10s timeout policy discard "
        f"begin {BODY} end ;"
    )
    assert parse_create(text) == CreateContinuousQuery("a `b", text, BODY, 30_000, 1_000, 40_000, 10_000, True)


def test_create_cq_defaults_to_group_by_interval() -> None:
    statement = parse_create(f"CREATE CQ c BEGIN {BODY} END")
    assert (statement.every, statement.start_offset, statement.end_offset, statement.skips) == (
        10_000,
        10_000,
        0,
        False,
    )
    assert statement.boundary == 0
    assert parse_create(f"CREATE CQ c RESAMPLE BOUNDARY now() BEGIN {BODY} END").boundary == 1_000_005_000
    assert parse_create(f"CREATE CQ c RESAMPLE BOUNDARY 1970-01-02 00:00:00 BEGIN {BODY} END").boundary == 86_400_000


@pytest.mark.parametrize(
    ("code", "text"),
    [
        (305, f"CREATE CQ c RESAMPLE EVERY 500ms BEGIN {BODY} END"),
        (305, f"CREATE CQ c RESAMPLE EVERY 30s RANGE 10s, 20s BEGIN {BODY} END"),
        (305, f"CREATE CQ c RESAMPLE EVERY 30s RANGE 10s BEGIN {BODY} END"),
        (305, f"CREATE CQ c RESAMPLE EVERY 30s RANGE 0s BEGIN {BODY} END"),
        (305, "CREATE CQ c RESAMPLE EVERY 30s BEGIN SELECT avg(v) FROM root.d GROUP BY(10s) END"),
        (305, "CREATE CQ c BEGIN SELECT avg(v) INTO root.o(m) FROM root.d WHERE time > 5 GROUP BY(10s) END"),
        (305, "CREATE CQ c RESAMPLE EVERY 30s BEGIN SELECT avg(v) INTO root.o(m) FROM root.d GROUP BY([0,9),3ms) END"),
        (305, "CREATE CQ c RESAMPLE EVERY 30s BEGIN SELECT last v INTO root.o(m) FROM root.d END"),
        (701, "CREATE CQ c BEGIN SELECT v INTO root.o(m) FROM root.d END"),
        (700, f"CREATE CQ c RESAMPLE RANGE 20s EVERY 10s BEGIN {BODY} END"),
        (700, f"CREATE CQ c RESAMPLE EVERY 30s EVERY 30s BEGIN {BODY} END"),
        (700, f"CREATE CQ c RESAMPLE EVERY 30s FOR 30s BEGIN {BODY} END"),
        (700, f"CREATE CQ c TIMEOUT POLICY NEVER BEGIN {BODY} END"),
        (700, f"CREATE CQ c BEGIN {BODY}"),
        (700, f"CREATE CQ c BEGIN {BODY} END extra"),
        (700, f"CREATE CQ c BEGIN {BODY}; END"),
        (700, "CREATE CQ c BEGIN END"),
        (700, "CREATE CQ c BEGIN DROP DATABASE root.d END"),
        (700, f"CREATE CQ root.c BEGIN {BODY} END"),
        (700, f"CREATE CQ 31 BEGIN {BODY} END"),
        (700, "DROP CQS"),
        (700, "SHOW CQ"),
        (700, "create cq a begin select" + " " * 60_000),
    ],
)
def test_invalid_cq_statement_gets_iotdb_status_code(code: int, text: str) -> None:
    with pytest.raises(CallerError) as caught:
        parse(text, CONTEXT, V1_0)
    assert V1_0.status.code(caught.value) == code


def test_create_cq_accepts_0_13_syntax() -> None:
    text = (
        "CREATE CQ c RESAMPLE EVERY 20s FOR 40s BEGIN SELECT max_value(d) INTO {} FROM root.ex.* GROUP BY time(10s) END"
    )
    statement = parse_create(text.format("mx"), V0_13)
    assert (statement.every, statement.start_offset) == (20_000, 40_000)
    path = parse_create(text.format("root.o.${2}.mx"), V0_13)
    for stored, current in (
        (statement.select, "SELECT max_value(d) INTO root.::(mx) FROM root.ex.* GROUP BY (10s) ALIGN BY DEVICE"),
        (path.select, "SELECT max_value(d) INTO root.o.${2}(mx) FROM root.ex.* GROUP BY (10s) ALIGN BY DEVICE"),
    ):
        assert stored in text.format("mx") + text.format("root.o.${2}.mx")
        assert parse_window(stored, CONTEXT, (5, 25)) == parse_window(current, CONTEXT, (5, 25))


def test_cq_body_is_parsed_with_window_time_range() -> None:
    ten = Duration(0, 10_000, 10_000)
    query = parse_window(BODY, CONTEXT, (5, 25))
    assert query.grouping == GroupByTime(5, 25, ten, ten, left_open=False)
    assert query.where is None
    raw = parse_window("SELECT v INTO root.o(m) FROM root.d WHERE v > 1", CONTEXT, (5, 25))
    written = parse("SELECT v INTO root.o(m) FROM root.d WHERE (time >= 5 AND time < 25) AND v > 1", CONTEXT, V1_0)
    assert isinstance(written, Query)
    assert raw.into == written.into == (IntoTarget("root.o", ("m",)),)


def test_drop_cq_show_cqs_trigger_and_function_statements_parse() -> None:
    assert parse("DROP CONTINUOUS QUERY `a b`", CONTEXT, V1_0) == DropContinuousQuery("a b")
    assert (
        parse("show continuous queries;", CONTEXT, V1_0) == parse("SHOW CQS", CONTEXT, V1_0) == ShowContinuousQueries()
    )
    assert parse("CREATE STATELESS TRIGGER t BEFORE INSERT ON root.** AS 'a.B'", CONTEXT, V1_0) == CreateTrigger()
    assert parse("CREATE FUNCTION f AS 'a.B' USING URI 'x'", CONTEXT, V1_0) == CreateFunction()
