"""Property tests of the 0.12 parser: generated SELECTs round-trip, and the INSERT fast path agrees with the grammar."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.sql import ParseContext, parse
from iotdb_cluster.sql.ast.expressions import (
    Binary,
    Call,
    Constant,
    ConstantKind,
    Expression,
    Match,
    Member,
    Path,
    TimeOperand,
    Unary,
)
from iotdb_cluster.sql.ast.queries import Fill, OrderKey, Query, SelectItem
from iotdb_cluster.sql.ast.statements import Duration, GroupByTime, Insert, Statement
from iotdb_cluster.sql.inserts import scan_insert
from iotdb_cluster.sql.parser import parse_by_grammar

CONTEXT = ParseContext(now_ms=1_622_505_600_000)

# --- generating SELECT statements -------------------------------------------------------------------------------------
node = st.sampled_from(
    ["s1", "S", "*", "d*", '"a.b"', "1h", "7", "-7", "true", "last", "limit", "x-y:z", "中文", "count"]
)
suffix_path = st.lists(node, min_size=1, max_size=3).map(".".join)
prefix = st.lists(node, max_size=3).map(lambda nodes: ".".join(["root", *nodes]))
alias = st.sampled_from(["one", "two2", "x-y"])
plain_node = node.filter(lambda text: not text.endswith("*"))
path = (suffix_path | st.lists(plain_node, max_size=3).map(lambda nodes: ".".join(["root", *nodes]))).map(Path)
text_literal = st.sampled_from(["x", "y", r"a\'b", ""]).map(lambda text: Constant(ConstantKind.STRING, text))
numbers = st.integers(-(2**70), 2**70).map(str) | st.sampled_from(["1.5", "-.5", "1.", "1e-5", "-2.5E+3", "NaN"])
value_literal = st.one_of(
    numbers.map(lambda text: Constant(ConstantKind.NUMBER, text)),
    st.sampled_from(["true", "FALSE"]).map(lambda text: Constant(ConstantKind.BOOLEAN, text)),
    text_literal,
)
int64 = st.integers(-(2**63), 2**63 - 1)
time_literal = int64.map(lambda number: Constant(ConstantKind.NUMBER, str(number)))


@st.composite
def atoms(draw: st.DrawFn) -> Expression:
    operand = draw(st.just(TimeOperand()) | path)
    literals = value_literal if isinstance(operand, Path) else time_literal
    if isinstance(operand, Path) and draw(st.integers(0, 3)) == 0:
        return Match(operand, draw(text_literal).text, like=draw(st.booleans()), negated=False)
    if draw(st.integers(0, 3)) == 0:
        return Member(operand, tuple(draw(st.lists(literals, min_size=1, max_size=3))), draw(st.booleans()))
    return Binary(draw(st.sampled_from([">", ">=", "<", "<=", "=", "!="])), operand, draw(literals))


conditions: st.SearchStrategy[Expression] = st.recursive(
    atoms(),
    lambda inner: st.builds(Unary, st.just("!"), inner) | st.builds(Binary, st.sampled_from("&|"), inner, inner),
    max_leaves=8,
)


def to_sql(node: Expression, enclosed: tuple[str, ...] = ()) -> str:
    """Return an expression as SQL, in parentheses if its operator is in `enclosed`."""
    match node:
        case Binary(op) if op in enclosed:
            return f"({to_sql(node)})"
        case Binary("&", left, right):
            return f"{to_sql(left, ('|',))} AND {to_sql(right, ('&', '|'))}"
        case Binary("|", left, right):
            return f"{to_sql(left)} or {to_sql(right, ('|',))}"
        case Binary(op, left, right):
            return f"{to_sql(left)} {op} {to_sql(right)}"
        case Unary(_, child):
            return f"NOT ({to_sql(child)})"
        case Match(child, pattern, like):
            return f"{to_sql(child)} {'LIKE' if like else 'regexp'} '{pattern}'"
        case Member(child, literals, negated):
            return f"{to_sql(child)} {'NOT ' if negated else ''}IN ({', '.join(map(to_sql, literals))})"
        case Call(name, paths, attributes):
            arguments = [*map(to_sql, paths), *(f"'{key}'=\"{value}\"" for key, value in attributes)]
            return f"{name}({', '.join(arguments)})"
        case Constant(ConstantKind.STRING, text):
            return f'"{text}"' if text == "y" else f"'{text}'"
        case Constant(_, text) | Path(text):
            return text
    return "TIMESTAMP"


AGGREGATIONS = "min_time max_time min_value max_value count avg first_value sum last_value extreme"
raw = suffix_path.map(Path)
aggregate = st.builds(Call, st.sampled_from(f"{AGGREGATIONS} {AGGREGATIONS.upper()}".split()), st.tuples(raw))
udtf = st.builds(
    Call,
    st.sampled_from(["sin", "Top_K"]),
    st.lists(raw, min_size=1, max_size=3).map(tuple),
    st.lists(st.tuples(st.sampled_from("kl"), st.sampled_from(["", "3", "a b"])), max_size=2).map(tuple),
)
constant = st.sampled_from(["x", ""]).map(lambda text: Constant(ConstantKind.STRING, text))


def columns(form: st.SearchStrategy[object], named: bool) -> st.SearchStrategy[tuple[SelectItem, ...]]:
    item = st.builds(SelectItem, form, st.none() | alias if named else st.none())
    return st.lists(item, min_size=1, max_size=4).map(tuple)


def item_to_sql(item: SelectItem) -> str:
    return to_sql(item.expression) + ("" if item.alias is None else f" AS {item.alias}")


@st.composite
def selects(draw: st.DrawFn) -> tuple[str, Query]:
    kind = draw(
        st.sampled_from(["raw", "mixed", "last", "aggregate", "calls", "by_time", "by_level", "by_fill", "fill"])
    )
    fields: dict[str, object] = {}
    text = "select "
    if kind == "last":
        text += "Last "
        fields["last"] = True
    if kind in ("aggregate", "by_time", "by_level"):
        items = draw(columns(aggregate, named=True))
    elif kind == "by_fill":
        items = draw(columns(raw.map(lambda series: Call("last_value", (series,))), named=False))
    elif kind == "calls":
        items = draw(columns(udtf | aggregate, named=False))
    elif kind == "mixed":
        items = draw(columns(raw | udtf | constant, named=False))
    else:
        items = draw(columns(raw, named=True))
    from_ = tuple(draw(st.lists(prefix, min_size=1, max_size=3)))
    text += f"{', '.join(map(item_to_sql, items))} FROM {', '.join(from_)}"
    if kind == "fill":
        where: Expression | None = Binary("=", TimeOperand(), draw(time_literal))
    else:
        where = draw(st.none() | conditions)
    if where is not None:
        text += f" where {to_sql(where)}"
    for clause, more in draw(trailing_clauses(kind)):
        text += clause
        fields |= more
    return text, Query(items=items, from_=from_, where=where, **fields)  # type: ignore[arg-type]


@st.composite
def trailing_clauses(draw: st.DrawFn, kind: str) -> list[tuple[str, dict[str, object]]]:
    clauses: list[tuple[str, dict[str, object]]] = []
    if kind in ("by_time", "by_fill"):
        start, end = sorted(draw(st.lists(st.integers(0, 10**12), min_size=2, max_size=2, unique=True)))
        left_open = draw(st.booleans())
        window = f"({start}, {end}]" if left_open else f"[{start}, {end})"
        day, month = Duration(0, 86_400_000, 86_400_000), Duration(1, 0, 2_592_000_000)
        stepped = kind == "by_time" and draw(st.booleans())
        group = GroupByTime(start, end, day, month if stepped else day, left_open)
        clauses.append((f" GROUP BY ({window}, 1d{', 1mo' if stepped else ''})", {"grouping": group}))
    levels = tuple(draw(st.lists(st.integers(0, 9), min_size=1, max_size=3)))
    if kind == "by_level":
        clauses.append((f" GROUP BY LEVEL = {', '.join(map(str, levels))}", {"levels": levels}))
    elif kind == "by_time" and draw(st.booleans()):
        clauses.append((f", LEVEL={', '.join(map(str, levels))}", {"levels": levels}))
    if kind in ("by_fill", "fill"):
        fill = (Fill("previous"), Fill("until_last", bound=Duration(0, 1_000, 1_000), only_type="INT32"))
        clauses.append((" FILL (ALL[previous], INT32[PREVIOUSUNTILLAST, 1s])", {"type_fills": fill}))
    if kind != "fill":
        descending = draw(st.sampled_from(["", " ASC", " DESC"]))
        if draw(st.booleans()):
            clauses.append(
                (f" order by time{descending}", {"order": (OrderKey(TimeOperand(), descending == " DESC"),)})
            )
        if draw(st.booleans()):
            scope = draw(st.sampled_from(["any", "ALL"]))
            clauses.append((f" WITHOUT NULL {scope}", {"without_null": scope.lower()}))
        if draw(st.booleans()):
            offset = draw(st.integers(0, 2**31 - 1))
            clauses.append((f" OFFSET {offset} LIMIT 3", {"limit": 3, "offset": offset}))
    if draw(st.booleans()):
        clauses.append((" SLIMIT 4 SOFFSET 5", {"slimit": 4, "soffset": 5}))
    layout = draw(st.sampled_from(["", " ALIGN BY DEVICE", " GROUP BY DEVICE", " DISABLE ALIGN"]))
    if layout:
        clauses.append((layout, {"disable_align" if "DISABLE" in layout else "by_device": True}))
    return clauses


@pytest.mark.slow
@settings(max_examples=300)
@given(selects())
def test_generated_select_parses_to_original_tree(case: tuple[str, Query]) -> None:
    text, expected = case
    assert parse_by_grammar(text, CONTEXT) == expected


# --- insert -----------------------------------------------------------------------------------------------------------
PIECES = [
    "s1", "S_2", "time", "order", "NaN", "nan", "root", "null", "1h", "7", '"a.b"', "d-1", "g", "true",
    "FALSE", "1.5", "-1", "- 1", "1.", ".5", "1e5", "-2.5e-3", "1.e5", "1e", "'x'", "'a,b)'", '"q"', "''",
    r"'\'", "'it''s'", "now()", "2021-01-01", "abc", "9223372036854775807", "9223372036854775808",
    "00005", "-0.0", "", "中文", "1.5e+3", "5f", "1.5.6", "1..5",
    "1.5e5e5", "1e5.5", "--1", "+1", "1 2", "'a' 'b'", "a.b", "d*", "(1)", "TRUE1", "NaN1", "1.5 e5", "1 . 5",
]  # fmt: skip
piece = st.sampled_from(PIECES)
good_name = st.sampled_from(["s1", "S_2", "time", "now", "_x", "g"])
good_value = st.sampled_from(["1", "-1.5", "1.", "1e5", "2.5E-3", "'x y'", '"q"', "TRUE", "NaN", "''"])
blank = st.sampled_from(["", "", "", " ", "\n", "\t "])


@st.composite
def inserts(draw: st.DrawFn) -> str:
    names = draw(st.lists(good_name | piece, min_size=1, max_size=4))
    values = draw(st.lists(good_value, min_size=len(names), max_size=len(names)))
    if draw(st.booleans()):
        values = draw(st.lists(good_value | piece, min_size=1, max_size=4))
    device = draw(st.sampled_from(["root.sg.d1", "root.a", "root", "ROOT.a", "root.order.d", "root.d*", "root.7.x"]))
    time = draw(
        st.sampled_from(["1", "0", "9223372036854775807", "9223372036854775808", "-1", "now()", "2021-01-01", "1.5"])
    )
    words = ["INSERT ", "INTO ", device, "(", draw(st.sampled_from(["time", "TIMESTAMP", "s0"]))]
    for name in names:
        words += [",", name]
    words += [")", draw(st.sampled_from([" VALUES", "values"])), "(", time]
    for value in values:
        words += [",", value]
    words += [")", draw(st.sampled_from(["", ";", ";;", " x"]))]
    return "".join(word + draw(blank) for word in words)


def outcome(text: str, *, fast: bool) -> Statement | Status:
    try:
        return parse(text, CONTEXT) if fast else parse_by_grammar(text, CONTEXT)
    except CallerError as error:
        return error.code


@pytest.mark.parametrize("text", PIECES)
def test_0_12_insert_fast_path_agrees_with_grammar_for_each_token(text: str) -> None:
    for whole in (
        f"INSERT INTO root.sg(time, s1) VALUES (1, {text})",
        f"INSERT INTO root.sg(time, {text}) VALUES (1, 1)",
        f"INSERT INTO root.sg(time, s1, s2) VALUES ({text}, 1, 2)",
        f"INSERT INTO root.{text}.d(time, s1) VALUES (1, 1)",
        f"INSERT INTO root.sg({text}, s1) VALUES (1, 1)",
        f"INSERT INTO root.sg(time, s1) VALUES (1, 1){text}",
    ):
        assert outcome(whole, fast=True) == outcome(whole, fast=False), whole


@pytest.mark.slow
@settings(max_examples=500)
@given(inserts())
def test_0_12_insert_fast_path_agrees_with_grammar_on_random_statements(text: str) -> None:
    expected = outcome(text, fast=False)
    assert outcome(text, fast=True) == expected
    scanned = scan_insert(text, CONTEXT, legacy=True)
    if scanned is not None:
        assert scanned == expected


@given(
    st.lists(st.tuples(good_name, good_value), min_size=1, max_size=50),
    st.integers(0, 2**63 - 1),
    st.sampled_from(["root.sg.d1", "root.a"]),
)
def test_plain_0_12_insert_uses_fast_path(pairs: list[tuple[str, str]], time: int, device: str) -> None:
    names = tuple(name for name, _ in pairs)
    values = tuple(value for _, value in pairs)
    text = f"insert into {device}(time, {', '.join(names)}) values ({time}, {', '.join(values)})"
    expected = Insert(device, names, (time,), tuple(zip(values)))
    assert scan_insert(text, CONTEXT, legacy=True) == expected
    assert parse_by_grammar(text, CONTEXT) == expected
