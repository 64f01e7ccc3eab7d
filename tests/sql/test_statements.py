"""Tests the 0.12 parser with example statements: parse trees, error codes and messages."""

from __future__ import annotations

import re
from datetime import timedelta, timezone
from importlib.resources import files
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import msgspec
import pytest

from iotdb_cluster.common.drop_behavior import DropBehavior
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.value_types import Compressor, DataType, Encoding
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.query.planner.checks import operation_of
from iotdb_cluster.sql import ParseContext, parse
from iotdb_cluster.sql.ast.expressions import (
    Binary,
    Call,
    Constant,
    ConstantKind,
    Match,
    Member,
    TimeOperand,
    Unary,
)
from iotdb_cluster.sql.ast.expressions import (
    Path as Series,
)
from iotdb_cluster.sql.ast.queries import Fill, OrderKey, Query, SelectItem
from iotdb_cluster.sql.ast.show import CountNodes, CountTimeseries, ShowDevices, ShowTimeseries, ShowTtl
from iotdb_cluster.sql.ast.statements import (
    AlterRename,
    AlterTimeseries,
    AlterUpsert,
    CreateTimeseries,
    CreateTrigger,
    Delete,
    Duration,
    Flush,
    GrantRoleToUser,
    GroupByTime,
    Insert,
    ListUserPrivileges,
    LoadFiles,
    PrivilegeChange,
    Statement,
    Unsupported,
    is_full_path,
)
from iotdb_cluster.sql.cache import StatementCache
from iotdb_cluster.sql.parser import legacy_parser, parse_by_grammar

DAY = 86_400_000


def lines_of(name: str) -> list[str]:
    text = Path(__file__).with_name(name).read_text(encoding="utf-8")
    return [line for line in text.split("\n") if line]


def refusal(text: str, context: ParseContext) -> CallerError:
    with pytest.raises(CallerError) as caught:
        parse(text, context)
    return caught.value


def select(text: str, context: ParseContext) -> Query:
    statement = parse(text, context)
    assert isinstance(statement, Query)
    return statement


def literal(text: str, kind: ConstantKind = ConstantKind.NUMBER) -> Constant:
    return Constant(kind, text)


# --- the lists --------------------------------------------------------------------------------------------------------
def test_valid_example_statements_parse(statements_ok: list[str], context: ParseContext) -> None:
    queries = ("select", "show", "count", "list")
    for text in statements_ok:
        statement = parse(text, context)
        assert statement == parse_by_grammar(text, context), text
        hash(statement)
        first = text.removeprefix("DEBUG ").split()[0].lower()
        if not isinstance(statement, Unsupported):
            assert statement.is_query == (first in queries), text
            assert statement.operation, text
            assert only_plain_values(statement), text


def only_plain_values(value: Any) -> bool:
    """Return whether a parse tree is free of lexer tokens, which compare, hash and pickle differently from strings."""
    if isinstance(value, msgspec.Struct):
        return all(only_plain_values(getattr(value, field)) for field in value.__struct_fields__)
    if isinstance(value, tuple):
        return all(only_plain_values(child) for child in value)
    return not isinstance(value, str) or type(value) in (str, DropBehavior)


@pytest.mark.parametrize("text", lines_of("statements_401.txt"))
def test_syntax_error_returns_401_with_position(text: str, context: ParseContext) -> None:
    error = refusal(text, context)
    assert error.code is Status.SQL_PARSE_ERROR
    assert re.match(r"Error occurred while parsing SQL to physical plan: line \d+:\d+ \S", error.message)


@pytest.mark.parametrize("text", lines_of("statements_303.txt"))
def test_semantic_error_returns_303(text: str, context: ParseContext) -> None:
    error = refusal(text, context)
    assert error.code is Status.METADATA_ERROR
    assert error.message.startswith("Check metadata error: ")


def test_keywords_are_case_insensitive(statements_ok: list[str], context: ParseContext) -> None:
    for text in statements_ok:
        if re.fullmatch(r"[A-Z ]+", text):
            assert parse(text.lower(), context) == parse(text, context)


def test_every_grammar_rule_has_a_transformer_method() -> None:
    grammar = files("iotdb_cluster.sql.v012").joinpath("grammar.lark").read_text(encoding="utf-8")
    builder = legacy_parser().options.transformer
    rules = re.findall(r"^([!?]*)([a-z]\w*):", grammar, re.MULTILINE)
    aliases = re.findall(r"-> (\w+)", grammar)
    for name in [name for marks, name in rules if "?" not in marks] + aliases:
        if name != "full_path" and not re.search(rf"^{name}: .*->", grammar, re.MULTILINE):
            assert hasattr(builder, name), name


# --- messages ---------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "line 1:0 mismatched input '<EOF>' expecting {"),
        ("SELECT s1\n  FROM sg", "line 2:7 mismatched input 'sg' expecting ROOT"),
        ("SELECT s1 FROM", "line 1:14 mismatched input '<EOF>' expecting ROOT"),
        ("SET STORAGE GROUP root.a", "line 1:18 mismatched input 'root' expecting TO"),
        ("SHOW VERSION; SHOW VERSION", "line 1:14 mismatched input 'SHOW' expecting <EOF>"),
        ("INSERT INTO root.a(time, `s`) VALUES (1, 1)", "line 1:25 token recognition error at: '`s`"),
        ("SELECT s1 FROM root.a WHERE time = 5 x", "line 1:37 mismatched input 'x' expecting"),
    ],
)
def test_syntax_error_message_names_position_and_token(text: str, message: str, context: ParseContext) -> None:
    assert f"parsing SQL to physical plan: {message}" in refusal(text, context).message


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("SELECT s FROM root.a LIMIT 0", "LIMIT <N>: N should be greater than 0."),
        ("SELECT s FROM root.a LIMIT 2147483648", "Out of range. LIMIT <N>: N should be Int32."),
        (
            "SELECT s FROM root.a LIMIT 1 OFFSET 2147483648",
            "Out of range. OFFSET <OFFSETValue>: OFFSETValue should be Int32.",
        ),
        ("SELECT s FROM root.a SLIMIT 0", "SLIMIT <SN>: SN should be greater than 0."),
        (
            "SELECT s FROM root.a SLIMIT 1 SOFFSET 2147483648",
            "Out of range. SOFFSET <SOFFSETValue>: SOFFSETValue should be Int32.",
        ),
        ("SELECT s FROM root.a WHERE s > 2021-01-01", "Unsupported type: [s]. Date can only be used to time"),
        ("DELETE FROM root.a WHERE time > 5 and time < 3", "Invalid delete range: [6, 2]"),
        (
            "INSERT INTO root.a(time, x, y) VALUES (1, 2)",
            "the measurementList's size 2 is not consistent with the valueList's size 1",
        ),
        (
            "SELECT s FROM root.a WHERE time > 2021-13-01",
            "Input time format 2021-13-01 error. Input like yyyy-MM-dd HH:mm:ss, yyyy-MM-ddTHH:mm:ss or refer to user "
            "document for more info.",
        ),
    ],
)
def test_semantic_error_message_matches_expected_text(text: str, message: str, context: ParseContext) -> None:
    assert refusal(text, context).message == f"Check metadata error: {message}"


def test_syntax_error_takes_precedence_over_semantic_error(context: ParseContext) -> None:
    assert refusal("SELECT s FROM root.a LIMIT 0 LIMIT 1", context).code is Status.SQL_PARSE_ERROR
    assert refusal("SELECT s FROM root.a LIMIT 0; x", context).code is Status.SQL_PARSE_ERROR


# --- values -----------------------------------------------------------------------------------------------------------
def test_select_with_all_clauses_parses_to_expected_tree(context: ParseContext) -> None:
    statement = select(
        "SELECT COUNT(s1), max_value(a.b) AS most FROM root.a, root.b.* WHERE time >= 10 AND (s = 'x' OR t <> -1.5) "
        "GROUP BY ([0, 100), 10ms, 1mo), LEVEL = 1, 3 ORDER BY TIME DESC LIMIT 5 SLIMIT 2 SOFFSET 1",
        context,
    )
    either = Binary(
        "|", Binary("=", Series("s"), literal("x", ConstantKind.STRING)), Binary("!=", Series("t"), literal("-1.5"))
    )
    assert statement == Query(
        items=(SelectItem(Call("COUNT", (Series("s1"),))), SelectItem(Call("max_value", (Series("a.b"),)), "most")),
        from_=("root.a", "root.b.*"),
        where=Binary("&", Binary(">=", TimeOperand(), literal("10")), either),
        grouping=GroupByTime(0, 100, Duration(0, 10, 10), Duration(1, 0, 2_592_000_000), False),
        levels=(1, 3),
        order=(OrderKey(TimeOperand(), descending=True),),
        limit=5,
        slimit=2,
        soffset=1,
    )
    assert operation_of(statement) == "GROUPBYTIME"


@pytest.mark.parametrize(
    "text",
    [
        "SELECT s1, a.b FROM root.a, root.b.* WHERE time >= 10 AND (s = 'x' OR NOT (t IN (1, 2.5))) LIMIT 3 OFFSET 1",
        "SELECT count(s) AS n FROM root.a WHERE t LIKE 'a%' GROUP BY ([0, 9), 3ms), LEVEL = 1 ORDER BY TIME DESC",
        "SELECT top_k(s, 'k'='2') FROM root.a SLIMIT 1 SOFFSET 2",
        "SELECT LAST * FROM root.a WHERE time > 1970-01-02",
        "SELECT * FROM root.a.* ALIGN BY DEVICE",
    ],
)
def test_0_12_and_current_grammars_build_same_select_tree(text: str, context: ParseContext) -> None:
    assert parse(text, context) == parse(text, context, CURRENT_DIALECT)


def test_select_list_parses_paths_literals_calls_and_last(context: ParseContext) -> None:
    statement = select("SELECT s1, \"a.b\".c, 'x', f(a, b.*, 'k'=\"v\", \"l\"='') FROM root.a", context)
    assert [item.expression for item in statement.items] == [
        Series("s1"),
        Series('"a.b".c'),
        literal("x", ConstantKind.STRING),
        Call("f", (Series("a"), Series("b.*")), (("k", "v"), ("l", ""))),
    ]
    assert operation_of(statement) == "UDTF"
    last = select("SELECT LAST s1, s2 AS b FROM root.a ORDER BY TIME ASC", context)
    assert last.last
    assert last.order == (OrderKey(TimeOperand(), descending=False),)
    assert last.items == (SelectItem(Series("s1")), SelectItem(Series("s2"), "b"))
    assert select("SELECT last FROM root.a", context).items == (SelectItem(Series("last")),)
    assert select("SELECT LAST from FROM root.a", context).items == (SelectItem(Series("from")),)


def test_where_clause_parses_to_expected_tree(context: ParseContext) -> None:
    where = select(
        "SELECT s FROM root.a WHERE NOT (a LIKE 'x%' AND root.b.c IN (1, 2)) AND Time NOT IN (5) AND "
        "(timestamp = 2021-06-01 AND s >= true)",
        context,
    ).where
    one, two, five = literal("1"), literal("2"), literal("5")
    negated = Unary(
        "!", Binary("&", Match(Series("a"), "x%", True, False), Member(Series("root.b.c"), (one, two), False))
    )
    june = Binary("=", TimeOperand(), literal("1622505600000", ConstantKind.TIME))
    assert where == Binary(
        "&",
        Binary("&", negated, Member(TimeOperand(), (five,), True)),
        Binary("&", june, Binary(">=", Series("s"), literal("true", ConstantKind.BOOLEAN))),
    )
    assert is_full_path("root.b.c")
    assert not is_full_path("rooty.b")


def test_fill_clause_parses_method_per_type(context: ParseContext) -> None:
    text = "SELECT s FROM root.a WHERE time = 7 FILL (INT32[LINEAR, 1s, 2s], ALL[previous, 1mo], TEXT['x'])"
    statement = select(text, context)
    assert statement.type_fills == (
        Fill("linear", bound=Duration(0, 1_000, 1_000), only_type="INT32", after=Duration(0, 2_000, 2_000)),
        Fill("previous", bound=Duration(1, 0, 2_592_000_000)),
        Fill("value", literal("'x'", ConstantKind.STRING), only_type="TEXT"),
    )
    assert operation_of(statement) == "FILL"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("DELETE FROM root.a, root.b", Delete(("root.a", "root.b"), INT64_MIN, INT64_MAX)),
        ("DELETE FROM root.a WHERE time > 5", Delete(("root.a",), 6, INT64_MAX)),
        ("DELETE FROM root.a WHERE time >= 5 AND time < 9", Delete(("root.a",), 5, 8)),
        ("DELETE FROM root.a WHERE (time <= -5)", Delete(("root.a",), INT64_MIN, -5)),
        ("DELETE FROM root.a WHERE time = 1970-01-02", Delete(("root.a",), 86_400_000, 86_400_000)),
        ("INSERT INTO root.a(time, s) VALUES (1970-01-02, 1970-01-01 + 1s)",
         Insert("root.a", ("s",), (DAY,), (("1000",),))),
        ("INSERT INTO root.a(TIME, s) VALUES (now(), NaN)",
         Insert("root.a", ("s",), (1_622_505_600_000,), (("NaN",),))),
        (
            "CREATE TIMESERIES root.a.b(c) WITH DATATYPE=float, ENCODING=rle, COMPRESSION=lz4, p=-1.50 "
            "TAGS(t='x y') ATTRIBUTES(u=v, w=2021-01-01)",
            CreateTimeseries(
                "root.a.b", DataType.FLOAT, Encoding.RLE, Compressor.LZ4, "c",
                (("p", "-1.50"),), (("t", "x y"),), (("u", "v"), ("w", "2021-01-01")),
            ),
        ),
        ("ALTER TIMESERIES root.a.b RENAME x TO y", AlterTimeseries("root.a.b", AlterRename("x", "y"))),
        (
            "ALTER TIMESERIES root.a UPSERT ALIAS=x TAGS(a=b)",
            AlterTimeseries("root.a", AlterUpsert("x", (("a", "b"),), ())),
        ),
        ("SHOW ALL TTL", ShowTtl(None)),
        ("SHOW LATEST TIMESERIES WHERE k CONTAINS 'v' LIMIT 2", ShowTimeseries("root", ("k", "v"), True, True, 2, 0)),
        ("SHOW DEVICES root.a WITH STORAGE GROUP OFFSET 1 LIMIT 2", ShowDevices("root.a", True, 2, 1)),
        ("COUNT TIMESERIES root.a.* GROUP BY LEVEL = 2", CountTimeseries("root.a.*", 2)),
        ("COUNT TIMESERIES GROUP BY LEVEL = 2", CountTimeseries("root", 2)),
        ("COUNT NODES root.a LEVEL = 2", CountNodes("root.a", 2)),
        ("GRANT ROLE r PRIVILEGES 'A', \"b\" ON root.x", PrivilegeChange(True, True, "r", ("A", "b"), "root.x")),
        ("GRANT r TO u", GrantRoleToUser("r", "u")),
        ("LIST PRIVILEGES USER root ON root.a", ListUserPrivileges("root", "root.a")),
        ("FLUSH root.a, root.b FALSE", Flush(("root.a", "root.b"), False)),
        ("FLUSH TRUE", Flush((), True)),
        ("LOAD 'f' SGLEVEL=2, VERIFY=FALSE", LoadFiles()),
        ("CREATE TRIGGER t BEFORE INSERT ON root.a AS 'c' WITH ('k'='v')", CreateTrigger()),
    ],
)  # fmt: skip
def test_non_select_statements_parse_to_expected_values(text: str, expected: Statement, context: ParseContext) -> None:
    assert parse(text, context) == expected
    assert parse_by_grammar(f"  debug\n{text} ;", context) == expected


def test_parser_preserves_path_spelling(context: ParseContext) -> None:
    path = 'root.d*.*.-5.1h30m.1e5."x.y".limit.a-b:c.a[i]b.2021-01-01.中文.g'
    assert select(f"SELECT s FROM {path}", context).from_ == (path,)
    assert select("SELECT s FROM ROOT . a . now()", context).from_ == ("ROOT.a.now()",)


def test_statements_report_their_operation_type(context: ParseContext) -> None:
    operations = {
        "INSERT INTO root.a(time, s) VALUES (1, 1)": "INSERT",
        "SELECT s FROM root.a": "QUERY",
        "SELECT count(s) FROM root.a": "AGGREGATION",
        "SELECT last_value(s) FROM root.a GROUP BY ([0, 9), 1ms) FILL (ALL[PREVIOUS])": "GROUP_BY_FILL",
        "REVOKE USER u PRIVILEGES 'A' ON root": "REVOKE_USER_PRIVILEGE",
        "SET TTL TO root.a 5": "TTL",
        "FULL MERGE": "FULL_MERGE",
        "DROP INDEX i ON root.a": "DROP_INDEX",
    }
    for text, operation in operations.items():
        statement = parse(text, context)
        assert (operation_of(statement) if isinstance(statement, Query) else statement.operation) == operation


def test_unsupported_statement_carries_status_and_message(context: ParseContext) -> None:
    statement = parse("SELECT s FROM root.a WHERE s LIKE (1, 2)", context)
    assert isinstance(statement, Unsupported)
    assert statement.code is Status.QUERY_PROCESS_ERROR
    assert statement.message == "Error occurred in query process: Query index hasn't been supported yet"


# --- the cache --------------------------------------------------------------------------------------------------------
def test_statement_cache_respects_time_zone_precision_and_current_time() -> None:
    cache = StatementCache(entries_max=3)
    utc = ParseContext(now_ms=5)
    east = ParseContext(timezone(timedelta(hours=8)), now_ms=5)
    nanos = ParseContext(now_ms=5, precision="ns")

    def time_of(text: str, context: ParseContext) -> int | None:
        where = parse(f"SELECT s FROM root.a WHERE time = {text}", context, cache=cache).where  # type: ignore[attr-defined]
        assert isinstance(where, Binary)
        assert isinstance(where.right, Constant)
        return int(where.right.text)

    assert time_of("1970-01-02", utc) == 86_400_000
    assert time_of("1970-01-02", utc) == 86_400_000
    assert time_of("1970-01-02", east) == 57_600_000
    assert time_of("1970-01-02", nanos) == 86_400_000_000_000
    assert time_of("now()", utc) == 5
    assert time_of("now()", ParseContext(now_ms=6)) == 6
    assert time_of("now() + 2ms", nanos) == 7_000_000
    assert time_of("now()", ParseContext(now_ms=6, precision="us", beyond_ns=7_999)) == 6_007
    with pytest.raises(CallerError, match="2300-01-01 is out of range for timestamps in ns"):
        time_of("2300-01-01", nanos)
    assert parse("SELECT s FROM root.a", utc, cache=cache) is parse("SELECT s FROM root.a", east, cache=cache)
    for number in range(10):
        parse(f"SELECT s{number} FROM root.a", utc, cache=cache)
    assert len(cache) == 3


@pytest.mark.parametrize("now_ms", [1_610_000_000_000, 1_625_000_000_000])
@pytest.mark.parametrize(
    ("written", "utc"),
    [
        ("2021-01-15T12:00:00", "2021-01-15T11:00:00"),
        ("2021-07-15T12:00:00", "2021-07-15T10:00:00"),
        ("2021-03-28T02:30:00", "2021-03-28T01:30:00"),  # in the DST gap
        ("2021-10-31T02:30:00", "2021-10-31T00:30:00"),  # in the repeated DST hour
        ("1850-01-01T00:53:28", "1850-01-01T00:00:00"),  # local mean time
        ("2021-07-15T12:00:00+01:00", "2021-07-15T11:00:00"),
    ],
)
def test_datetime_literal_uses_utc_offset_of_its_date(written: str, utc: str, now_ms: int) -> None:
    context = ParseContext(ZoneInfo("Europe/Berlin"), now_ms=now_ms)
    expected = parse(f"DELETE FROM root.a WHERE time = {utc}", ParseContext(now_ms=now_ms))
    assert parse(f"DELETE FROM root.a WHERE time = {written}", context) == expected
