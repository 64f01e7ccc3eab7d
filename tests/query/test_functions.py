"""Functions and expressions: the examples of the reference page, argument checks, casts and CASE."""

from __future__ import annotations

import math
from itertools import compress, groupby
from random import Random
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import DataType, Encoding
from iotdb_cluster.dialects import V0_12
from iotdb_cluster.query.expressions.values import InputFrame
from iotdb_cluster.query.functions import aggregates, row_aggregates, sampling, scalar, series, strings
from iotdb_cluster.query.functions.definitions import SeriesFunction
from iotdb_cluster.query.functions.reference import reference_page
from iotdb_cluster.query.functions.registry import FUNCTIONS, list_functions
from iotdb_cluster.query.planner.compiler import ExpressionCompiler
from iotdb_cluster.query.requests import HIDDEN_TYPE
from iotdb_cluster.sql.ast.expressions import Match, Path
from tests.query.engine import table
from tests.query.naive_database import NaiveDatabase

TYPES = {"x": DataType.DOUBLE, "n": DataType.INT64, "s": DataType.TEXT, "v": DataType.INT64}
ROWS = ((1, -0.5, 4, "pump"), (2, 0.0, 4, "Fan"), (4, 1.0, 10, "pump 2"))
POINTS = ((1, 5), (2, 0), (4, 0), (5, 9), (7, 2), (8, 6))


@pytest.fixture(scope="module")
def demo() -> NaiveDatabase:
    """Return a database with the sample data of the function reference, read in batches of two rows."""
    database = NaiveDatabase(batch_rows=2)
    for name, kind in TYPES.items():
        database.create(f"root.sample.d.{name}", kind)
    for time, x, n, s in ROWS:
        for name, value in (("x", x), ("n", n), ("s", s.encode())):
            database.put(f"root.sample.d.{name}", time, value)
    for time, value in POINTS:
        database.put("root.sample.d.v", time, value)
    return database


def formatted(value: Any) -> str:
    if isinstance(value, bytes):
        return f"'{value.decode()}'"
    if value is None or isinstance(value, bool):
        return "null" if value is None else str(value).lower()
    return f"{round(value, 3) + 0:g}"


def test_function_reference_shows_the_sample_data_of_these_tests() -> None:
    for rows in (ROWS, POINTS):
        assert f"VALUES {', '.join(map(str, rows))}\n" in reference_page()


@pytest.mark.parametrize("name", sorted(FUNCTIONS))
def test_documented_function_example_returns_its_documented_result(demo: NaiveDatabase, name: str) -> None:
    call, _, expected = FUNCTIONS[name].example.rpartition(" -> ")
    assert call.startswith(f"{name}(")
    rows = table(demo, f"SELECT {call} FROM root.sample.d")
    with_time = isinstance(FUNCTIONS[name], SeriesFunction)
    assert ", ".join(f"{time}: " * with_time + formatted(value) for time, value in rows) == expected


def test_no_function_is_defined_twice() -> None:
    modules = (aggregates, row_aggregates, sampling, scalar, series, strings)
    assert sum(len(module.FUNCTIONS) for module in modules) == len(FUNCTIONS)


def test_show_functions_lists_the_registry(demo: NaiveDatabase) -> None:
    assert sorted(row[0] for row in list_functions(legacy=False)) == sorted(FUNCTIONS)
    legacy = table(demo, "SHOW FUNCTIONS", V0_12)
    assert len(legacy) == 36
    assert (b"ROUND", b"built-in UDTF", b"org.apache.iotdb.db.query.udf.builtin.UDTFRound") in [
        row[1:] for row in legacy
    ]


@pytest.mark.parametrize(
    ("call", "message"),
    [
        ("NO_SUCH(x)", "NO_SUCH has not been registered"),
        ("SIN(s)", "expected: [INT32, INT64, FLOAT, DOUBLE]. actual: TEXT"),
        ("SIN(x, n)", "expected: 1. actual: 2"),
        ("CONCAT(s, s, n)", "(index: 2) is not valid"),
        ("MAX_BY(x)", "expected: 2. actual: 1"),
        ("ROUND(x, n)", 'argument "places" of ROUND must be a constant'),
        ("ROUND('a'='b')", "expected: 1. actual: 0"),
        ("REPLACE(s, 'a')", 'argument "new" is required'),
        ("SUBSTRING(s, -1)", "must be greater than 0"),
        ("ON_OFF(x)", 'attribute "threshold" is required'),
        ("ON_OFF(x, 'threshold'='high')", 'must be a number, not "high"'),
        ("CONST(x, 'value'='3000000000', 'type'='INT32')", "must be a valid INT32"),
        ("M4(x)", '"windowSize" or "timeInterval"'),
        ("M4(x, 'windowSize'='2', 'timeInterval'='2')", "either windowSize or timeInterval"),
        ("IN_RANGE(x, 'lower'='2', 'upper'='1')", "smaller than lower"),
        ("ZERO_COUNT(x, 'min'='3', 'max'='2')", "max must not be less than min"),
        ("CONST(x, 'value'='soon', 'type'='DATE')", "must be a valid DATE"),
        ("COUNT_IF(x > 0, keep + 1)", "must be an integer, or a comparison"),
        ("DIFFERENCE(AVG(x))", "no aggregation"),
        ("MASTER_REPAIR(x, n)", "not supported by this server"),
        ("JEXL(x, 'expr'='a -> {avg(a)}')", "no aggregation"),
        ("JEXL(x, 'expr'='a -> {a + b}')", "only use its parameters"),
        ("JEXL(x, n, 'expr'='a -> {a}')", "one parameter for each argument"),
    ],
)
def test_invalid_function_call_reports_the_reason(demo: NaiveDatabase, call: str, message: str) -> None:
    with pytest.raises(CallerError) as error:
        table(demo, f"SELECT {call} FROM root.sample.d")
    assert message in str(error.value)


def one_series(kind: DataType, values: list[Any], batch_rows: int = 3, **more: Any) -> NaiveDatabase:
    """Return a database with only the series root.t.d.v, whose timestamps start at 0."""
    database = NaiveDatabase(batch_rows=batch_rows)
    database.create("root.t.d.v", kind, Encoding.PLAIN, **more)
    database.points["root.t.d.v"] = dict(enumerate(values))
    return database


def cells(database: NaiveDatabase, expression: str) -> list[Any]:
    return [row[1] for row in table(database, f"SELECT {expression} FROM root.t.d")]


def test_constant_functions_return_a_row_if_any_argument_has_a_value(demo: NaiveDatabase) -> None:
    rows = table(demo, "SELECT PI(x, n), E(x, v), CONST(s, v, 'value'='2024-05-01', 'type'='DATE') FROM root.sample.d")
    assert rows == [(time, math.pi if time < 5 else None, math.e, 20240501) for time, _ in POINTS]


@pytest.mark.parametrize("batch_rows", [1, 5, 1000])
def test_m4_sampling_and_zero_count_match_plain_loops(batch_rows: int) -> None:
    random = Random(batch_rows)
    base = 2**60  # neighboring values are equal as doubles
    points = list(enumerate(base + random.choice((0, 0, 0, 1, 2)) for _ in range(101)))
    database = one_series(DataType.INT64, [value for _, value in points], batch_rows)

    def buckets(size: int) -> list[list[tuple[int, int]]]:
        return [points[index : index + size] for index in range(0, len(points), size)]

    def extremes(bucket: list[tuple[int, int]]) -> list[tuple[int, int]]:
        return [pick(bucket, key=lambda point: point[1]) for pick in (min, max)]

    def m4(bucket: list[tuple[int, int]]) -> set[tuple[int, int]]:
        return {bucket[0], bucket[-1], *(point for point in extremes(bucket) if point[1] != bucket[-1][1])}

    def m4_sample(bucket: list[tuple[int, int]]) -> set[tuple[int, int]]:
        if len(bucket) <= 4:
            return set(bucket)
        least, greatest = extremes(bucket[1:-1])
        return {bucket[0], least, bucket[-2] if least == greatest else greatest, bucket[-1]}

    for call, sample, size in [
        ("M4(v, 'windowSize'='6')", m4, 6),
        ("M4(v, 'timeInterval'='2')", m4, 2),
        ("EQUAL_SIZE_BUCKET_M4_SAMPLE(v, 'proportion'='0.3')", m4_sample, 12),
        ("EQUAL_SIZE_BUCKET_M4_SAMPLE(v, 'proportion'='0.7')", m4_sample, 4),
    ]:
        expected = sorted(point for bucket in buckets(size) for point in sample(bucket))
        assert table(database, f"SELECT {call} FROM root.t.d") == expected, call
    runs = [list(run) for zero, run in groupby(points, lambda point: point[1] != base) if not zero]
    assert table(database, f"SELECT ZERO_COUNT(v != {base}, 'min'='2', 'max'='3') FROM root.t.d") == [
        (run[0][0], len(run)) for run in runs if 2 <= len(run) <= 3
    ]


@pytest.mark.parametrize(
    ("kind", "value", "target"),
    [
        (DataType.DOUBLE, 4e50, "FLOAT"),
        (DataType.DOUBLE, -math.inf, "FLOAT"),
        (DataType.DOUBLE, 2147483647.5, "INT32"),
        (DataType.DOUBLE, 2.0**63, "INT64"),
        (DataType.INT64, -(2**31) - 1, "INT32"),
        (DataType.TEXT, b"-7e90", "FLOAT"),
        (DataType.TEXT, b"4e60000", "DOUBLE"),
        (DataType.TEXT, b"Infinity", "DOUBLE"),
    ],
)
def test_a_cast_refuses_values_that_do_not_fit(kind: DataType, value: Any, target: str) -> None:
    with pytest.raises(CallerError, match=f"out of range of {target}"):
        cells(one_series(kind, [value]), f"CAST(v AS {target})")


def test_cast_is_exact_for_boundary_values() -> None:
    assert cells(one_series(DataType.INT64, [2**63 - 1]), "CAST(v AS TIMESTAMP)") == [2**63 - 1]
    doubles = [2.0**52 + 1, 0.49999999999999994, -2.5, 2.5]
    assert cells(one_series(DataType.DOUBLE, doubles), "CAST(v AS INT64)") == [2**52 + 1, 0, -2, 3]
    assert cells(one_series(DataType.FLOAT, [math.inf]), "CAST(v AS DOUBLE)") == [math.inf]


def test_case_does_not_evaluate_a_cast_in_a_branch_that_is_not_taken() -> None:
    database = one_series(DataType.TEXT, [b"12", b"off", b"-3", b"7"])
    assert cells(database, "CASE WHEN v = 'off' THEN 0 ELSE CAST(v AS INT32) END") == [12, 0, -3, 7]
    guarded = "CASE WHEN v = 'off' THEN 0 WHEN CAST(v AS INT32) > 0 THEN CAST(v AS INT32) END"
    assert cells(database, guarded) == [12, 0, None, 7]


def test_case_accepts_both_text_and_string_branches() -> None:
    database = one_series(DataType.TEXT, [b"on", b"off"], hidden=((HIDDEN_TYPE, "STRING"),))
    assert cells(database, "CASE WHEN v = 'on' THEN v END") == [b"on", None]
    assert cells(database, "CASE WHEN v = 'on' THEN CAST(v AS TEXT) ELSE '-' END") == [b"on", b"-"]


@pytest.mark.parametrize(
    ("pattern", "escape", "matches"),
    [
        ("50!%%", "!", [b"50% full"]),
        ("%!!%", "!", [b"a!b"]),
        ("a!_b", "!", [b"a_b"]),
        ("a\\_", "!", [b"a\\b"]),
        ("a\\\\b", "\\", [b"a\\b"]),
        ("%%%% full", "%", []),
        ("a__b", "_", [b"a_b"]),
        ("a!b", "!", None),
        ("a!", "!", None),
        ("a", "!!", None),
        ("a", "", None),
    ],
)
def test_like_honours_an_escape_character_and_rejects_invalid_escapes(
    pattern: str, escape: str, matches: list[bytes] | None
) -> None:
    strings = [b"50% full", b"500 l", b"a!b", b"a_b", b"a\\b"]
    series = one_series(DataType.TEXT, []).series["root.t.d.v"]
    compiler, node = ExpressionCompiler(lambda path: [(series, path)]), Match(Path("v"), pattern, True, False, escape)
    if matches is None:
        with pytest.raises(CallerError, match=r"(?i)escape"):
            compiler.values(node)
    else:
        (value,) = compiler.values(node)
        result = value.compute(InputFrame(np.arange(len(strings)), {series: Column.of(DataType.TEXT, strings)}))
        assert list(compress(strings, result.tolist())) == matches


def test_group_by_tags_refuses_a_column_named_like_a_tag() -> None:
    database = one_series(DataType.INT32, [1, 3], tags=(("hall", "east"),))
    assert table(database, "SELECT AVG(v) AS mean FROM root.t.d GROUP BY TAGS(hall)") == [(0, b"east", 2.0)]
    with pytest.raises(CallerError, match="duplicated with the tag key: hall"):
        table(database, "SELECT AVG(v) AS hall FROM root.t.d GROUP BY TAGS(hall)")
