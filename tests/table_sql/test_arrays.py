"""Arrays and set-returning functions in table sessions. `tests.tables.pg_catalog` compares them with PostgreSQL."""

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.support.memory_tables import MemoryTables

DAY = 86_400_000


@pytest.fixture
def tables():
    return MemoryTables().create("m", "site STRING TAG, v INT32", [(0, "a", 1), (2_000, "a", None), (2_000, "b c", 3)])


@pytest.mark.parametrize(
    ("sql", "rows"),
    [
        ("SELECT ARRAY[1, 2.5, NULL], (ARRAY['x'] || 'y')[2], cardinality(ARRAY[1, 2])", [("{1.0,2.5,NULL}", "y", 2)]),
        (
            "SELECT array_agg(DISTINCT site), array_agg(v ORDER BY site DESC, time) FROM m",
            [('{a,"b c"}', "{3,1,NULL}")],
        ),
        ("SELECT CAST(ARRAY[site] AS STRING) FROM m WHERE v > ALL(ARRAY[1, 2])", [('{"b c"}',)]),
        ("SELECT v, word FROM m, unnest(string_to_array(site, ' ')) word WHERE v = 3 ORDER BY 2", [(3, "b"), (3, "c")]),
        (
            "SELECT t, count(time) FROM generate_series(0, 2000, 1s) t LEFT JOIN m ON time = t GROUP BY 1 ORDER BY 1",
            [(0, 1), (1_000, 0), (2_000, 2)],
        ),
        (
            "SELECT * FROM generate_series(1970-01-01T00:00:00, 1970-03-01T00:00:00, 1mo)",
            [(0,), (31 * DAY,), (59 * DAY,)],
        ),
        ("SELECT * FROM generate_series('1970-01-02', '1970-01-01', INTERVAL '-1 day')", [(DAY,), (0,)]),
        ("SELECT array, unnest FROM (VALUES (1, 2)) t(array, unnest)", [(1, 2)]),
    ],
)
def test_results(tables, sql, rows):
    assert tables.query(sql)[1] == rows


@pytest.mark.parametrize(
    ("sql", "message"),
    [
        ("SELECT * FROM generate_series(0, 10000000)", "at most 10,000,000 rows"),
        ("SELECT generate_series(-9223372036854775808, v) FROM m", "at most 10,000,000 rows"),
        ("SELECT * FROM generate_series(1, 2, 0)", "must not be zero"),
        ("SELECT * FROM generate_series(1)", "number of arguments"),
        ("SELECT ARRAY[ARRAY[1]]", "several dimensions"),
        ("SELECT v[1] FROM m", "needs an array"),
        ("SELECT CAST(ARRAY[1] AS INT32)", "cannot cast"),
        ("SELECT sum(unnest(ARRAY[1]))", "move it to FROM"),
        ("SELECT unnest(ARRAY[1]), count(*) OVER ()", "window function"),
        ("SELECT array_agg(v) OVER () FROM m", "with OVER"),
        ("SELECT * FROM pg_class", "does not exist"),
    ],
)
def test_refusals(tables, sql, message):
    with pytest.raises(CallerError, match=message):
        tables.query(sql)


@pytest.mark.parametrize(
    ("condition", "pushed"),
    [
        ("site = ANY(ARRAY['a', 'x'])", "Pushed device filter: site IN ('a', 'x')"),
        ("site <> ALL(ARRAY['a', 'x'])", "Pushed device filter"),
        ("v = ANY(ARRAY[1, 2])", "Pushed row filter"),
    ],
)
def test_any_is_pushed_down_like_in(tables, condition, pushed):
    for run in (tables.query, tables.postgres_query):
        assert any(pushed in line for (line,) in run(f"EXPLAIN SELECT v FROM m WHERE {condition}")[1])


def test_array_parameter_selects_devices(tables):
    _, lines = tables.postgres_query("EXPLAIN SELECT v FROM m WHERE site = ANY($1)", [(0, '{"b c"}')])
    assert ("  Pushed device filter: site IN ('b c')",) in lines
