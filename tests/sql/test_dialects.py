"""The forms in which the 0.13 and current dialects differ, and names that resemble other tokens."""

import pytest

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.dialects import V0_12, V0_13, V1_0, Dialect
from iotdb_cluster.sql import ParseContext, outline, parse, parse_expression, parse_window
from iotdb_cluster.sql.ast.expressions import Binary, Constant, ConstantKind, Match, Path
from iotdb_cluster.sql.ast.queries import Fill, IntoTarget, Query
from iotdb_cluster.sql.ast.statements import AlterTimeseries, AlterUpsert, Insert
from iotdb_cluster.sql.names import display_path

CONTEXT = ParseContext()


def query(text: str, dialect: Dialect) -> Query:
    statement = parse(text, CONTEXT, dialect)
    assert isinstance(statement, Query)
    return statement


@pytest.mark.parametrize("dialect", [V0_12, V0_13, V1_0], ids=repr)
@pytest.mark.parametrize("literal", ["tank fill(2)", "pumped into tank from well", "group by time(1s) end", "where"])
def test_a_string_literal_is_never_read_as_sql(dialect: Dialect, literal: str) -> None:
    parsed = query(f"SELECT a FROM root.s.d WHERE note = '{literal}'", dialect)
    assert parsed == Query(
        parsed.items, ("root.s.d",), where=Binary("=", Path("note"), Constant(ConstantKind.STRING, literal))
    )


@pytest.mark.parametrize(
    "text",
    [
        "SELECT TOP 2 s, \"a.b\" FROM root.sg.d-1.\"c.d\", root.sg.111 WITHOUT NULL ANY LIMIT 1",
        "SELECT s FROM root.sg WHERE NOT (a-b > NaN OR \"a.b\" = \"x\") AND root.sg.d-1.s IN (\"y\") DISABLE ALIGN",
        "SELECT s, 'label' FROM root.sg.d* GROUP BY DEVICE",
        "SELECT last, s FROM root.sg WHERE time IN (1, 2021-01-01, now() - 1d) AND t IN (\"a\") DISABLE ALIGN",
        "SELECT s FROM root.sg LIMIT 1 GROUP BY DEVICE",
        "SELECT top_k(s, \"k\"=\"2\") FROM root.sg",
        "SELECT s FROM root.sg WHERE time = 5 FILL(int32[linear, 1s, 2s], TEXT['x'], ALL[previous, 1y])",
        "SELECT last_value(s) FROM root.sg GROUP BY ([0, 9), 1y) FILL(int32[previousUntilLast], float[previous])",
    ],
)  # fmt: skip
def test_0_13_dialect_parses_0_12_select_syntax(text: str) -> None:
    assert query(text, V0_13) == query(text, V0_12)
    if "top_k" not in text:
        with pytest.raises(CallerError) as caught:
            parse(text, CONTEXT, V1_0)
        assert caught.value.code is Status.SQL_PARSE_ERROR


def test_0_13_dialect_parses_its_fill_and_into_syntax() -> None:
    assert query("SELECT s FROM root.d WHERE time = 1 FILL(previous)", V0_13).type_fills == (Fill("previous"),)
    windows = query("SELECT avg(s) FROM root.d GROUP BY ([0, 9), 1ms) FILL(DOUBLE[previousUntilLast])", V0_13)
    assert (windows.fill, windows.type_fills) == (Fill("until_last", only_type="DOUBLE"), ())
    into = query("SELECT a, b INTO ALIGNED x.y, root.o.`p q` FROM root.d WHERE t = 'a into b from c'", V0_13).into
    assert into == (IntoTarget("root.d.x", ("y",), True), IntoTarget("root.o", ("p q",), True))


@pytest.mark.parametrize("dialect", [V0_13, V1_0], ids=repr)
@pytest.mark.parametrize("name", ["2nd_floor", "15min", "10kV", "1F", "00A1F3", "1E23AB", "10s"])
def test_a_name_may_start_with_a_digit(dialect: Dialect, name: str) -> None:
    parsed = query(f"SELECT {name}, d.{name} FROM root.{name}.x WHERE {name} > .5", dialect)
    assert [item.expression for item in parsed.items] == [Path(name), Path(f"d.{name}")]
    assert parsed.from_ == (f"root.{name}.x",)
    text = f"INSERT INTO root.{name}(`time`, {name}) VALUES (5, 1)"
    assert parse(text, CONTEXT, dialect) == Insert(f"root.{name}", (name,), (5,), (("1",),))
    assert display_path(f"root.{name}.2e5") == f"root.{name}.`2e5`"


def test_optional_time_aligned_escape_and_alias_syntax_parses() -> None:
    grouped = "SELECT avg(*a*) FROM root.*b* GROUP BY {}([0, 40), 20ms)"
    assert query(grouped.format("TIME"), V1_0) == query(grouped.format(""), V1_0)
    assert [
        target.aligned for target in query("SELECT a, b INTO root.x(a), ALIGNED root.y(b) FROM root.d", V1_0).into
    ] == [False, True]
    assert parse_expression("t NOT LIKE '5!%' ESCAPE '!'") == Match(Path("t"), "5!%", True, True, "!")
    altered = parse("ALTER TIMESERIES root.d.s UPSERT ALIAS='v.raw'", CONTEXT, V1_0)
    assert altered == AlterTimeseries("root.d.s", AlterUpsert('"v.raw"'))


def test_stored_continuous_query_may_use_names_that_are_now_illegal() -> None:
    stored = "select  max_value(a#b) INTO root.o(m) FROM root.d GROUP BY(1m30s)"
    assert parse_window(stored, CONTEXT, (0, 90_000)).stored
    assert outline(stored, CONTEXT)[1:] == ("max_value(a#b)", "1m30s")
    with pytest.raises(CallerError, match="a#b is illegal"):
        parse(f"CREATE CQ c BEGIN {stored} END", CONTEXT, V1_0)
