"""Subqueries that are used twice, that read outer columns, or that filter the side of a join."""

from itertools import product

import pytest

from iotdb_cluster.table_sql.optimize.rules import RULES
from iotdb_cluster.table_sql.plan.nodes import Filter, Select
from tests.support.memory_tables import MemoryTables
from tests.support.plan_checks import UndefinedColumnError

METERS = [(10, "m1", 100.0, "eco"), (20, "m1", 110.0, "full")]
LIMITS = [(1, "m1", 100.0, "eco"), (2, "m1", 120.0, "full")]
OWN_LIMITS = "FROM limits l WHERE l.meter = m.meter"


@pytest.fixture(scope="module")
def db():
    columns = "meter STRING TAG, kwh DOUBLE, mode STRING"
    tables = MemoryTables().create("meters", columns, METERS).create("limits", columns, LIMITS)
    return tables.create("areas", "area STRING TAG, meter STRING TAG", [(0, "hall", "m1"), (0, "site", "m1")])


def rows_of(db, text):
    """Return a query's rows, which must be the same in both dialects and without the rules."""
    rows = db.query(text)[1]
    assert rows == db.postgres_query(text)[1] == db.query(text, pushdown=False)[1]
    return rows


USES = {
    "kwh = ANY (ARRAY({}))": lambda kwh, limits: kwh in limits,
    "kwh IN ({})": lambda kwh, limits: kwh in limits,
    "kwh <= ALL ({})": lambda kwh, limits: kwh <= min(limits),
    "cardinality(ARRAY({})) = 2": lambda _, limits: len(limits) == 2,
}


@pytest.mark.parametrize(("use", "limit"), list(product(USES, ["", " LIMIT 9"])))
def test_exists_does_not_take_rows_from_an_equal_subquery(db, use, limit):
    query = f"SELECT kwh {OWN_LIMITS}{limit}"
    results = [(kwh, USES[use](kwh, [row[2] for row in LIMITS])) for _, _, kwh, _ in METERS]
    test = use.format(query)
    kept = rows_of(db, f"SELECT kwh FROM meters m WHERE EXISTS ({query}) AND {test} ORDER BY 1")
    assert kept == [(kwh,) for kwh, holds in results if holds]
    assert rows_of(db, f"SELECT kwh, {test} FROM meters m WHERE EXISTS ({query}) ORDER BY 1") == results


def test_exists_does_not_remove_the_limit_of_an_equal_subquery(db):
    query = "SELECT meter FROM areas a WHERE a.meter = m.meter LIMIT 1"
    assert rows_of(db, f"SELECT ({query}) FROM meters m WHERE EXISTS ({query})") == [("m1",), ("m1",)]


@pytest.mark.parametrize(
    "join", ["{} LEFT JOIN limits l ON l.mode = m.mode", "limits l RIGHT JOIN {} ON l.mode = m.mode"]
)
@pytest.mark.parametrize("test", ["", " AND kwh IS NOT NULL"])
@pytest.mark.parametrize(("order", "expected"), [("DESC", (110, 120)), ("ASC", (100, 100))])
def test_an_end_row_is_read_below_an_outer_join(db, join, test, order, expected):
    side = f"(SELECT * FROM meters WHERE meter = (SELECT min(meter) FROM areas){test}) m"
    assert rows_of(db, f"SELECT m.kwh, l.kwh FROM {join.format(side)} ORDER BY m.time {order} LIMIT 1") == [expected]


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        (f"SELECT max(kwh) {OWN_LIMITS} GROUP BY m.meter", [120, 120]),
        (f"SELECT m.mode {OWN_LIMITS} GROUP BY 1", ["eco", "full"]),
        (f"SELECT m.kwh + count(*) {OWN_LIMITS} GROUP BY m.kwh, l.meter HAVING m.kwh > 100", [None, 112]),
        (f"SELECT count(*) {OWN_LIMITS} AND l.kwh < m.kwh GROUP BY m.meter", [None, 1]),
        (f"SELECT count(x) FROM (SELECT m.meter AS x {OWN_LIMITS} GROUP BY ROLLUP (m.meter, mode)) g", [3, 3]),
        (f"SELECT (SELECT count(*) FROM areas WHERE meter = m.meter) {OWN_LIMITS} GROUP BY m.meter", [2, 2]),
    ],
)
def test_a_subquery_groups_by_an_outer_column(db, query, expected):
    rows = [(value,) for value in expected]
    assert rows_of(db, f"SELECT ({query}) FROM meters m ORDER BY time") == rows
    assert rows_of(db, f"SELECT g.* FROM meters m LEFT JOIN LATERAL ({query}) g ON true ORDER BY time") == rows


def test_the_tests_name_a_rule_that_leaves_a_column_undefined(db):
    def filter_results(plan):
        select = plan.root
        plan.root = Select(Filter(select, select.input.conditions), select.outputs)

    with pytest.raises(UndefinedColumnError, match="after filter_results, Filter reads the undefined"):
        db.query("SELECT mode FROM meters WHERE kwh > 1", rules=(filter_results, *RULES))
