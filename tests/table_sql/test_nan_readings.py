"""Counter and rate functions skip NaN like null, in the data groups and in a sort."""

from math import nan

import pytest

from iotdb_cluster.table_sql.optimize.rules import RULES, skip_nan_without_engine
from tests.support.memory_tables import MemoryTables

READINGS = [nan, 500, nan, None, 510, nan, 4, nan]  # one per second
WINDOW = "time, to_timestamp(0), to_timestamp(8)"

pytestmark = [
    pytest.mark.parametrize("source", ["m", "(SELECT * FROM m LIMIT 99) sorted"]),
    pytest.mark.parametrize(
        ("run", "x"),
        [
            (MemoryTables.query, "kwh"),
            (MemoryTables.query, "CAST(kwh AS REAL)"),
            (MemoryTables.postgres_query, "kwh"),
            (MemoryTables.postgres_query, "kwh::numeric"),
        ],
    ),
]


@pytest.fixture(scope="module")
def db():
    rows = [(1000 * second, "a", value) for second, value in enumerate(READINGS)]
    return MemoryTables().create("m", "dev STRING TAG, kwh DOUBLE", [*rows, (0, "b", nan), (1, "b", nan)])


@pytest.mark.parametrize("rules", [RULES, tuple(rule for rule in RULES if rule is not skip_nan_without_engine)])
def test_aggregates_skip_nan(db, run, source, x, rules):
    expected = {
        f"increase({x})": 14,
        f"sum(counter_diff({x}))": 14,
        f"rate({x})": 14 / 5,
        f"irate({x})": 4 / 2,
        f"delta({x})": -496,
        f"increase({x}, {WINDOW})": 14 / 5 * 8,
    }
    _, rows = run(db, f"SELECT {', '.join(expected)} FROM {source} GROUP BY dev ORDER BY dev", rules=rules)
    assert rows == [pytest.approx(tuple(expected.values())), (None,) * len(expected)]


def test_a_nan_has_no_step(db, run, source, x):
    _, rows = run(db, f"SELECT counter_diff({x}) FROM {source} WHERE dev = 'a' ORDER BY time")
    assert [step for (step,) in rows] == [None, None, None, None, 10, None, 4, None]
