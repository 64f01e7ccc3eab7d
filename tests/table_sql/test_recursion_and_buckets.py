"""WITH RECURSIVE and width_bucket give the results of plain Python in table sessions, as on the PostgreSQL port."""

from bisect import bisect_right

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.support.memory_tables import MemoryTables

PARENTS = {"line": "plant", "press": "line", "oven": "line", "fan": "oven", "desk": "office"}
VALUES = [-1.0, 0.0, 2.4, 2.5, 9.99, 10.0, 11.0, None]


@pytest.fixture
def db():
    tables = MemoryTables().create("parts", "part STRING TAG, parent TEXT", [(1, *pair) for pair in PARENTS.items()])
    return tables.create("t", "x DOUBLE", list(enumerate(VALUES)))


@pytest.mark.parametrize("run", [MemoryTables.query, MemoryTables.postgres_query])
def test_a_recursive_query_walks_a_hierarchy(db, run):
    query = (
        "WITH RECURSIVE below(part, depth) AS (SELECT parent, 0 FROM parts WHERE part = 'line' UNION ALL "
        "SELECT p.part, depth + 1 FROM parts p JOIN below b ON p.parent = b.part) SELECT * FROM below"
    )
    db.create_view("tree", query)
    for text in (query, "SELECT * FROM tree"):
        assert sorted(run(db, text)[1]) == [("fan", 3), ("line", 1), ("oven", 2), ("plant", 0), ("press", 2)]


@pytest.mark.parametrize("precision", ["ms", "ns"])
def test_a_recursion_over_times_keeps_the_unit_of_the_cluster(db, precision):
    steps = "SELECT max(time), min(time) - min(time) FROM t UNION ALL SELECT at + 1, d + 1ms FROM s WHERE at < 8"
    header, rows = db.query(f"WITH RECURSIVE s(at, d) AS ({steps}) SELECT * FROM s", precision=precision)
    assert (header, rows) == (["at:TIMESTAMP", "d:INT64"], [(7, 0), (8, 1 if precision == "ms" else 10**6)])


def test_a_recursion_ends_at_a_limit_or_without_new_rows(db):
    endless = "WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s) SELECT n FROM s LIMIT 3"
    cyclic = "WITH RECURSIVE s(n) AS (SELECT 1 UNION SELECT n % 3 + 1 FROM s) SELECT n FROM s ORDER BY n"
    assert db.query(endless)[1] == db.query(cyclic)[1] == [(1,), (2,), (3,)]


@pytest.mark.parametrize("run", [MemoryTables.query, MemoryTables.postgres_query])
def test_buckets(db, run):
    calls = "width_bucket(x, 0, 10, 4), width_bucket(-x, 0, -10, 4), width_bucket(x, ARRAY[0, 2.5, 5, 7.5, 10])"
    expected = [(None if x is None else bisect_right([0, 2.5, 5, 7.5, 10], x),) * 3 for x in VALUES]
    assert run(db, f"SELECT {calls} FROM t ORDER BY time")[1] == expected


def test_invalid_recursions_and_buckets_are_refused(db):
    for query, reason in {
        "WITH RECURSIVE s(n) AS (SELECT n FROM s) SELECT * FROM s": "must be a UNION",
        "WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n * 1.5 FROM s) SELECT * FROM s": "changes its type",
        "SELECT width_bucket(x, 0, 10, 0) FROM t": "positive count",
        "SELECT width_bucket(x, 1, 1, 3) FROM t": "different finite bounds",
        "SELECT width_bucket(x, 0, 10) FROM t": "three numbers and an integer",
        "SELECT width_bucket(x, 0, 10, 2.5) FROM t": "three numbers and an integer",
        "SELECT width_bucket(x, ARRAY[2, 1]) FROM t": "sorted array",
    }.items():
        with pytest.raises(CallerError, match=reason):
            db.query(query)
