"""Tests the parsing of tree-model INSERT, and that its fast path agrees with the grammar."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.sql import ParseContext, parse
from iotdb_cluster.sql.ast.statements import Insert, Statement
from iotdb_cluster.sql.inserts import scan_insert
from iotdb_cluster.sql.parser import parse_by_grammar

CONTEXT = ParseContext(now_ms=1_622_505_600_000)
parse("SELECT s FROM root.sg", CONTEXT, CURRENT_DIALECT)  # builds the parser's tables
DAY = 1_704_067_200_000  # 2024-01-01

PIECES = [
    "s1", "S_2", "time", "NaN", "nan", "root", "null", "NULL", "Null", "1h", "7", "`a.b`", "`a`", "select", "case",
    "true", "FALSE", "True", "1.5", "-1", "- 1", "+1", "1.", ".5", "1e5", "-2.5e-3", "1.e5", "1e", "'x'", "'a,b)'",
    '"q"', "''", r"'\'", "'it''s'", '"it""s"', "now()", "2021-01-01", "2021/1/2", "2021-01-01 10:00:00", "2021.1.3",
    "2021-01-01T10:00:00.5+08:00", "2021-13-01", "abc", "9223372036854775807", "9223372036854775808", "00005", "-0.0",
    "", "中文", "5f", "1.5.6", "1..5", "--1", "1+1", "1 2", "'a' 'b'", "a.b", "d*", "(1)", "1 . 5", "not", "time + 1",
    "2021-01-01T10:00:00.1234", "2021-01-01T10:00:00.123000Z",
]  # fmt: skip
piece = st.sampled_from(PIECES)
good_name = st.sampled_from(["s1", "S_2", "now", "_x", "g"])
good_value = st.sampled_from(["1", "-1.5", "1.", "1e5", "2.5E-3", "'x y'", '"q"', "TRUE", "NaN", "''", "null", "NULL"])
good_time = st.sampled_from(["1", "-5", "2021-01-01", "2021-01-01 10:00:00", "2021/01/01T10:00:00.123+01:00"])
blank = st.sampled_from(["", "", "", " ", "\n", "\t "])


@st.composite
def inserts(draw: st.DrawFn) -> str:
    """Draw an INSERT that is mostly valid: at most one name or value is an arbitrary token."""
    names = draw(st.lists(good_name, min_size=1, max_size=4, unique=True))
    time_index = draw(st.integers(0, len(names)))
    names.insert(time_index, draw(st.sampled_from(["time", "TIMESTAMP", "s0"])))
    rows = []
    for _ in range(draw(st.integers(1, 3))):
        row = draw(st.lists(good_value, min_size=len(names), max_size=len(names)))
        row[time_index] = draw(good_time)
        rows.append(row)
    if draw(st.booleans()):
        spoiled = draw(st.sampled_from([names, *rows]))
        spoiled[draw(st.integers(0, len(spoiled) - 1))] = draw(piece)
    device = draw(st.sampled_from(["root.sg.d1", "root.a", "root", "ROOT.a", "root.order.d", "root.d*", "root.7.x"]))
    words = ["INSERT ", "INTO ", device, "(", *",".join(names).split(), ")"]
    words.append(draw(st.sampled_from([" VALUES", "values", " ALIGNED VALUES", "aligned values", "alignedvalues"])))
    for row in rows:
        words += ["(", ",".join(row), ")", ","]
    words[-1] = draw(st.sampled_from(["", "", ";", ";;", " x", ","]))
    return "".join(word + draw(blank) for word in words)


def outcome(text: str, *, fast: bool) -> Statement | tuple[int, int]:
    try:
        return parse(text, CONTEXT, CURRENT_DIALECT) if fast else parse_by_grammar(text, CONTEXT, CURRENT_DIALECT)
    except CallerError as error:
        return error.code, error.detailed_code


@pytest.mark.slow
@settings(max_examples=1_500)
@given(inserts())
def test_insert_fast_path_agrees_with_grammar_on_random_statements(text: str) -> None:
    assert outcome(text, fast=True) == outcome(text, fast=False)


@pytest.mark.parametrize("text", PIECES)
def test_insert_fast_path_agrees_with_grammar_for_each_token_and_position(text: str) -> None:
    for whole in (
        f"INSERT INTO root.sg(time, s1) VALUES (1, {text})",
        f"INSERT INTO root.sg(time, {text}) VALUES (1, 1)",
        f"INSERT INTO root.sg(s1, time) VALUES (1, 1), (2, {text})",
        f"INSERT INTO root.{text}.d(time, s1) VALUES (1, 1)",
        f"INSERT INTO root.sg({text}, s1) VALUES (1, 1)",
        f"INSERT INTO root.sg(time, s1) VALUES (1, 1){text}",
    ):
        assert outcome(whole, fast=True) == outcome(whole, fast=False), whole


def test_plain_multi_row_insert_uses_fast_path() -> None:
    text = "insert into root.sg.d1(a, time, b) aligned values (1, 2024-01-01, \"x,)\"), (null, -5, 'y') ;"
    expected = Insert("root.sg.d1", ("a", "b"), (DAY, -5), (("1", None), ("'x,)'", "'y'")), aligned=True)
    assert scan_insert(text, CONTEXT, legacy=False) == expected
    assert parse_by_grammar(text, CONTEXT, CURRENT_DIALECT) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("(s) VALUES (1)", Insert("root.d", ("s",), (CONTEXT.now,), (("1",),))),
        ("(time, s) VALUES (now(), now())", Insert("root.d", ("s",), (CONTEXT.now,), ((CONTEXT.now,),))),
        (
            "(time, s) VALUES (2024-01-01 + 1d, 'it''s')",
            Insert("root.d", ("s",), (DAY + 86_400_000,), (("'it's'",),)),
        ),
        ("(time, `a.b`) VALUES (1, - 5)", Insert("root.d", ('"a.b"',), (1,), (("-5",),))),
        ("(time, s) VALUES (1, nan)", Insert("root.d", ("s",), (1,), (("nan",),))),
        ("(time, s) VALUES (1, 2024-01-01)", Insert("root.d", ("s",), (1,), ((DAY,),))),
    ],
)
def test_insert_parses_now_dates_and_quoted_names(text: str, expected: Insert) -> None:
    assert parse(f"INSERT INTO root.d{text}", CONTEXT, CURRENT_DIALECT) == expected


# The codes that Apache IoTDB 2.0.1 returns.
@pytest.mark.parametrize(
    ("text", "code"),
    [
        ("(time) VALUES (3)", 701),
        ("(time, s, s) VALUES (1, 1, 1)", 701),
        ("(time, s, u) VALUES (1, 1)", 701),
        ("(time, s) VALUES (1, 1), (2)", 701),
        ("(s) VALUES (1), (2)", 701),
        ("(timestamp, time) VALUES (1, 1)", 701),
        ("(time, s) VALUES ('2024-03-01', 1)", 701),
        ("(time, s) VALUES ('1', 1)", 701),
        ("(time, s) VALUES (1.5, 1)", 701),
        ("(time, s) VALUES (null, 1)", 701),
        ("(time, s) VALUES (true, 1)", 701),
        ("(time, s) VALUES (9223372036854775808, 1)", 701),
        ("(time, s) VALUES (x, 1)", 0),
        ("(time, s) VALUES (1, x)", 0),
        ("(time, s) VALUES (1, 0x10)", 0),
        ("(time, s) VALUES (1, 1) (2, 2)", 0),
        ("(time, s) VALUES", 0),
        ("(time s) VALUES (3, 3)", 0),
    ],
)
def test_invalid_insert_gets_iotdb_status_code(text: str, code: int) -> None:
    with pytest.raises(CallerError) as caught:
        parse(f"INSERT INTO root.d{text}", CONTEXT, CURRENT_DIALECT)
    assert caught.value.detailed_code == code


@pytest.mark.parametrize(
    "text",
    [
        "(time, s) VALUES (1, (1))",
        "(time, s) VALUES (1, 1+1)",
        "(time, s) VALUES (1, x'0a')",
        "(time, s) VALUES (1 + 1, 1)",
    ],
)
def test_insert_rejects_expression_as_value(text: str) -> None:
    with pytest.raises(CallerError) as caught:
        parse(f"INSERT INTO root.d{text}", CONTEXT, CURRENT_DIALECT)
    assert caught.value.detailed_code == 0


def test_insert_accepts_blob_literal_and_keywords_as_names() -> None:
    statement = parse("INSERT INTO root.d(time, null, true) VALUES (1, X'0aff', 5)", CONTEXT, CURRENT_DIALECT)
    assert statement == Insert("root.d", ("null", "true"), (1,), (("X'0aff'",), ("5",)))
