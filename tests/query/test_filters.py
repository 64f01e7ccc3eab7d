"""Intervals and conditions against brute force."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as some

from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.time_ranges import Intervals, complement, intersect, unite
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query import intervals as filters
from iotdb_cluster.query.expressions.patterns import compile_regex, like_pattern
from iotdb_cluster.query.expressions.values import InputFrame
from iotdb_cluster.query.operators.sources import CompiledCondition
from iotdb_cluster.query.planner.conditions import compile_condition
from iotdb_cluster.query.requests import SeriesInfo
from iotdb_cluster.sql import ParseContext, parse
from iotdb_cluster.sql.ast.expressions import Binary, Constant, ConstantKind, Member, Path, TimeOperand, Unary, Untyped
from iotdb_cluster.sql.ast.queries import Query

UNIVERSE = [*range(-20, 21), INT64_MIN, INT64_MIN + 1, INT64_MAX - 1, INT64_MAX]
TIMES = np.array(sorted(UNIVERSE), np.int64)


def series(kind: DataType) -> SeriesInfo:
    return SeriesInfo("root.sg.d.s", "s", kind, "root.sg", 1)


def number(value: float) -> Constant:
    return Constant(ConstantKind.NUMBER, "NaN" if math.isnan(value) else repr(value))


def compile_for(condition: Any, info: SeriesInfo) -> CompiledCondition:
    """Compile an expression or the text of a 0.12 condition, resolving every path to the given series."""
    if isinstance(condition, str):
        query = parse(f"SELECT s FROM root.sg.d WHERE {condition}", ParseContext())
        assert isinstance(query, Query)
        condition = query.where
    return compile_condition(Untyped(condition), lambda path: [(info, path)])


def matching_rows(condition: CompiledCondition, times: Any, columns: dict[Any, Column]) -> Any:
    if condition.value is None:
        return filters.times_within(times, condition.intervals)
    held = condition.value.compute(InputFrame(times, columns))
    return held.mask() & np.asarray(held.values)


bound = some.sampled_from(UNIVERSE)
intervals = some.lists(some.tuples(bound, bound).map(lambda pair: (min(pair), max(pair))), max_size=4).map(
    lambda pairs: unite([(pair,) for pair in pairs])
)


@settings(max_examples=150, deadline=None)
@given(some.lists(intervals, min_size=1, max_size=3))
def test_interval_union_intersection_and_complement_match_brute_force(parts: list[Intervals]) -> None:
    held = [filters.times_within(TIMES, part) for part in parts]
    for part, mask in zip(parts, held, strict=True):
        assert mask.tolist() == [any(low <= time <= high for low, high in part) for time in TIMES.tolist()]
        assert (filters.times_within(TIMES, complement(part)) == ~mask).all()
    assert (filters.times_within(TIMES, unite(parts)) == np.logical_or.reduce(held)).all()
    assert (filters.times_within(TIMES, intersect(parts)) == np.logical_and.reduce(held)).all()


@settings(max_examples=150, deadline=None)
@given(intervals, some.lists(some.integers(-25, 25), min_size=2, max_size=8, unique=True))
def test_cut_windows_intersects_each_window_with_the_time_intervals(part: Intervals, edges: list[int]) -> None:
    edges = sorted(edges)
    bounds = [(low, high - 1) for low, high in zip(edges[::2], edges[1::2], strict=False)]
    starts, ends = (np.array([bound[index] for bound in bounds], np.int64) for index in (0, 1))
    lows, highs, owner = filters.cut_windows(starts, ends, part)
    actual = list(zip(lows.tolist(), highs.tolist(), owner.tolist(), strict=True))
    want = [
        (max(low, a), min(high, b), index)
        for index, (low, high) in enumerate(bounds)
        for a, b in part
        if max(low, a) <= min(high, b)
    ]
    assert actual == want


operators = some.sampled_from([">", ">=", "<", "<=", "=", "!="])
times_written = some.integers(-20, 20).map(number)
values_written = some.sampled_from([-1.5, 0.0, -0.0, 2.0, math.nan]).map(number)
atoms = some.one_of(
    some.builds(Binary, operators, some.just(TimeOperand()), times_written),
    some.builds(
        Member, some.just(TimeOperand()), some.lists(times_written, min_size=1, max_size=3).map(tuple), some.booleans()
    ),
    some.builds(Binary, operators, some.just(Path("s")), values_written),
    some.builds(
        Member, some.just(Path("s")), some.lists(values_written, min_size=1, max_size=2).map(tuple), some.booleans()
    ),
)
conditions = some.recursive(
    atoms,
    lambda inner: (
        some.builds(Unary, some.just("!"), inner) | some.builds(Binary, some.sampled_from("&|"), inner, inner)
    ),
    max_leaves=6,
)


def holds(condition: Any, time: int, value: float | None, negated: bool = False) -> bool:
    """Evaluate a condition on one row. A predicate on a null is false even if negated."""
    if isinstance(condition, Unary):
        return holds(condition.child, time, value, not negated)
    if isinstance(condition, Binary) and condition.op in "&|":
        outcome = [holds(child, time, value, negated) for child in (condition.left, condition.right)]
        return all(outcome) if (condition.op == "&") != negated else any(outcome)
    operand = condition.child if isinstance(condition, Member) else condition.left
    cell: Any = time if operand == TimeOperand() else value
    if cell is None:
        return False

    def key(x: Any) -> Any:
        return (1, 0.0) if math.isnan(x) else (0, x)

    if isinstance(condition, Member):
        return (
            any(key(cell) == key(float(literal.text)) for literal in condition.values) != condition.negated
        ) != negated
    a, b = key(cell), key(float(condition.right.text))
    outcome = {">": a > b, ">=": a >= b, "<": a < b, "<=": a <= b, "=": a == b, "!=": a != b}[condition.op]
    return outcome != negated


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(conditions, some.lists(some.sampled_from([None, -1.5, 0.0, 1.0, 2.0, math.nan]), min_size=41, max_size=41))
def test_compiled_condition_matches_row_by_row_evaluation(condition: Any, cells: list[float | None]) -> None:
    info = series(DataType.DOUBLE)
    times = np.arange(-20, 21)
    node = compile_for(condition, info)
    actual = matching_rows(node, times, {info: Column.of(DataType.DOUBLE, cells)})
    want = [holds(condition, time, cell) for time, cell in zip(times.tolist(), cells, strict=True)]
    assert actual.tolist() == want
    inside = filters.times_within(times, node.intervals)
    assert not (actual & ~inside).any()
    if node.value is None:
        assert (actual == inside).all()


STRINGS = Column.of(DataType.TEXT, ["v1", "a%b", None, "", "vv", "x1y"])


@pytest.mark.parametrize(
    ("condition", "want"),
    [
        ("s LIKE 'v_'", [0, 4]),
        ("s LIKE '%1%'", [0, 5]),
        (r"s LIKE 'a\%b'", [1]),
        ("s LIKE ''", [3]),
        ("s REGEXP '[0-9]'", [0, 5]),
        ("NOT (s REGEXP '^v')", [1, 3, 5]),
        ("s != 'vv'", [0, 1, 3, 5]),
        ("s NOT IN ('vv', \"v1\")", [1, 3, 5]),
    ],
)
def test_like_regexp_and_equality_filter_text_values(condition: Any, want: list[int]) -> None:
    info = series(DataType.TEXT)
    assert np.flatnonzero(matching_rows(compile_for(condition, info), np.arange(6), {info: STRINGS})).tolist() == want


@pytest.mark.parametrize(
    ("kind", "condition", "code", "text"),
    [
        (DataType.TEXT, "s > 1", 411, "TEXT type only support EQUAL or NOTEQUAL"),
        (DataType.INT32, "s LIKE 'a'", 411, "Unsupported type: [INT32]. Only TEXT"),
        (DataType.TEXT, 's REGEXP "a"', 411, "Please use single quotation marks"),
        (DataType.TEXT, "s REGEXP '('", 411, "Illegal regular expression"),
        (DataType.INT32, "s = 1.5", 411, 'For input string: "1.5"'),
        (DataType.INT32, "s = '1'", 411, "For input string: \"'1'\""),
        (DataType.INT32, f"s = {1 << 31}", 411, "For input string"),
        (DataType.INT64, Binary("=", Path("s"), Constant(ConstantKind.TIME, "5")), 303, "Date can only"),
    ],
)
def test_invalid_condition_for_a_data_type_is_rejected(kind: DataType, condition: Any, code: int, text: str) -> None:
    with pytest.raises(CallerError) as caught:
        compile_for(condition, series(kind))
    assert caught.value.code == code
    assert text in caught.value.message


def like_by_hand(pattern: str, text: str) -> bool:
    """Evaluate LIKE by backtracking over every length of each wildcard."""
    if not pattern:
        return not text
    if pattern[0] == "%":
        return any(like_by_hand(pattern[1:], text[index:]) for index in range(len(text) + 1))
    if pattern[0] == "\\" and len(pattern) > 1:
        return text[:1] == pattern[1] and like_by_hand(pattern[2:], text[1:])
    return bool(text) and pattern[0] in ("_", text[0]) and like_by_hand(pattern[1:], text[1:])


@given(some.text(alphabet="ab%_\\", max_size=7), some.text(alphabet="ab%_", max_size=8))
def test_like_matches_a_backtracking_reference(pattern: str, text: str) -> None:
    assert compile_regex(like_pattern(pattern)).search(text) == like_by_hand(pattern, text)


def test_catastrophic_regex_is_rejected_but_long_like_patterns_run() -> None:
    with pytest.raises(CallerError, match="takes more than"):
        compile_regex("(x+x+)+y").search("x" * 5_000)
    with pytest.raises(CallerError, match="at most"):
        compile_regex("a" * 5_000)
    assert not compile_regex(like_pattern("%a" * 300 + "b")).search("a" * 20_000)
    assert compile_regex(like_pattern("%a" * 300)).search("a" * 20_000)
