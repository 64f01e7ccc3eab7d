"""No expression of a saved query's reader is evaluated on a row that the query leaves out."""

import pytest

from tests.support.memory_tables import MemoryTables

VIEWS = [
    "SELECT * FROM m WHERE length(note) * level < 40",
    "SELECT * FROM m WHERE regexp_like(note, '^[0-9]+$') OR level < 0",
    "SELECT * FROM m WHERE unit = '1'",
    "SELECT * FROM m WHERE time < 2",
    "SELECT * FROM m WHERE unit IN (SELECT unit FROM allowed)",
    "SELECT m.* FROM m JOIN allowed a ON a.unit = m.unit",
    "SELECT time, unit, note, max(level) AS level FROM m GROUP BY 1, 2, 3 HAVING max(level) < 9",
    "SELECT * FROM m EXCEPT SELECT * FROM m WHERE level > 9",
    "SELECT * FROM m WHERE level < 0 UNION ALL SELECT * FROM m WHERE level % 50 <> 0",
]
READS = [
    "SELECT count(*) FROM v WHERE CAST(note AS INTEGER) = 7",
    "SELECT count(*) FROM v WHERE CAST(unit AS INTEGER) = 1",
    "SELECT count(*) FROM (SELECT CAST(note AS INTEGER) AS n FROM v) s WHERE n = 7",
    "SELECT count(*) FROM v GROUP BY CAST(unit AS INTEGER)",
    "SELECT count(*) FROM v GROUP BY note HAVING CAST(note AS INTEGER) = 7",
    "SELECT sum(CAST(note AS INTEGER)) / 7 FROM v",
    "SELECT count(*) FROM v JOIN allowed a ON CAST(v.note AS INTEGER) = a.n",
    "SELECT count(*) FROM allowed a JOIN v ON a.time >= v.time - CAST(v.note AS INTEGER) * INTERVAL '1 ms'",
    "SELECT count(*) FROM allowed WHERE n IN (SELECT CAST(note AS INTEGER) FROM v)",
    "SELECT count(*) FROM allowed a WHERE EXISTS (SELECT 1 FROM v WHERE CAST(v.note AS INTEGER) = a.n)",
]


def tables_with(view):
    db = MemoryTables().create(
        "m", "unit STRING TAG, note STRING, level INT32", [(1, "1", "7", 1), (2, "x", "pin", 50)]
    )
    return db.create("allowed", "unit STRING TAG, n INT32", [(1, "1", 7)]).create_view("v", view)


@pytest.mark.slow
@pytest.mark.parametrize("view", VIEWS)
@pytest.mark.parametrize(("port", "pushdown"), [("query", True), ("postgres_query", False)])
def test_a_cast_never_meets_a_hidden_row(port, pushdown, view):
    run = getattr(tables_with(view), port)
    for text in READS:
        assert run(text, pushdown=pushdown)[1] == [(1,)], text


def test_a_condition_on_a_cast_in_the_view_meets_no_hidden_row():
    db = tables_with("SELECT CAST(note AS INTEGER) AS n FROM m WHERE length(note) * level < 40")
    assert db.query("SELECT count(*) FROM v WHERE n = 7")[1] == [(1,)]


@pytest.mark.parametrize(
    ("view", "condition"),
    [(VIEWS[0], "level > 0 AND unit = '1'"), (VIEWS[2], "100 / level > 0"), ("SELECT * FROM m", "100 / level > 2")],
)
def test_the_data_groups_still_aggregate_if_no_hidden_row_is_at_risk(view, condition):
    db = tables_with(view)
    assert db.query(f"SELECT sum(level) FROM v WHERE {condition}")[1] == [(1,)]
    assert "Pushed aggregates" in str(db.query(f"EXPLAIN SELECT sum(level) FROM v WHERE {condition}")[1])


def test_safe_conditions_still_narrow_the_scan():
    db = tables_with(VIEWS[0])
    assert db.query("SELECT level FROM v WHERE time <= 1 AND CAST(note AS INTEGER) = 7")[1] == [(1,)]
    assert [request.high for request in db.requests] == [1]
