"""The function registry: the examples of the reference page, argument checks and SHOW FUNCTIONS."""

from __future__ import annotations

from typing import Any

import pytest

from iotdb_cluster.columns import DataType
from iotdb_cluster.dialects import V0_12
from iotdb_cluster.errors import CallerError
from iotdb_cluster.query.functions import aggregates, row_aggregates, sampling, scalar, series, strings
from iotdb_cluster.query.functions.definitions import SeriesFunction
from iotdb_cluster.query.functions.reference import reference_page
from iotdb_cluster.query.functions.registry import FUNCTIONS, list_functions
from tests.query.conftest import Naive
from tests.query.engine import table

TYPES = {"x": DataType.DOUBLE, "n": DataType.INT64, "s": DataType.TEXT, "v": DataType.INT64}
ROWS = ((1, -0.5, 4, "pump"), (2, 0.0, 4, "Fan"), (4, 1.0, 10, "pump 2"))
POINTS = ((1, 5), (2, 0), (4, 0), (5, 9), (7, 2), (8, 6))


@pytest.fixture(scope="module")
def demo() -> Naive:
    """The data of the reference page, read in batches of two rows."""
    database = Naive(batch_rows=2)
    for name, kind in TYPES.items():
        database.create(f"root.demo.d.{name}", kind)
    for time, x, n, s in ROWS:
        for name, value in (("x", x), ("n", n), ("s", s.encode())):
            database.put(f"root.demo.d.{name}", time, value)
    for time, value in POINTS:
        database.put("root.demo.d.v", time, value)
    return database


def formatted(value: Any) -> str:
    if isinstance(value, bytes):
        return f"'{value.decode()}'"
    if value is None or isinstance(value, bool):
        return "null" if value is None else str(value).lower()
    return f"{round(value, 3) + 0:g}"


def test_the_reference_page_shows_this_data() -> None:
    for rows in (ROWS, POINTS):
        assert f"VALUES {', '.join(map(str, rows))}\n" in reference_page()


@pytest.mark.parametrize("name", sorted(FUNCTIONS))
def test_example(demo: Naive, name: str) -> None:
    call, _, expected = FUNCTIONS[name].example.rpartition(" -> ")
    assert call.startswith(f"{name}(")
    rows = table(demo, f"SELECT {call} FROM root.demo.d")
    with_time = isinstance(FUNCTIONS[name], SeriesFunction)
    assert ", ".join(f"{time}: " * with_time + formatted(value) for time, value in rows) == expected


def test_no_function_is_defined_twice() -> None:
    modules = (aggregates, row_aggregates, sampling, scalar, series, strings)
    assert sum(len(module.FUNCTIONS) for module in modules) == len(FUNCTIONS)


def test_show_functions_lists_the_registry(demo: Naive) -> None:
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
        ("SUBSTRING(s, -1)", "must be 0 or greater"),
        ("ON_OFF(x)", 'attribute "threshold" is required'),
        ("ON_OFF(x, 'threshold'='high')", 'must be a number, not "high"'),
        ("CONST(x, 'value'='3000000000', 'type'='INT32')", "must be a valid INT32"),
        ("M4(x)", '"windowSize" or "timeInterval"'),
        ("COUNT_IF(x > 0, keep + 1)", "must be an integer, or a comparison"),
        ("JEXL(x, n, 'expr'='a -> {a}')", "one parameter for each argument"),
    ],
)
def test_invalid_calls_are_explained(demo: Naive, call: str, message: str) -> None:
    with pytest.raises(CallerError) as error:
        table(demo, f"SELECT {call} FROM root.demo.d")
    assert message in str(error.value)
