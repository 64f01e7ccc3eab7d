"""ORDER BY a tag with a LIMIT reads only the first devices in that order."""

import pytest

from iotdb_cluster.table_sql.execute import leading_devices
from tests.support.memory_tables import MemoryTables

SITES = [None, "", "Z", "a", "é", *(f"s{number}" for number in range(9))]
ROWS = [(time, site, f"m{meter}", 10 * time + meter) for site in SITES for meter in range(2) for time in range(3)]


@pytest.fixture
def db(monkeypatch):
    monkeypatch.setattr(leading_devices, "FIRST_SERIES", 1)
    return MemoryTables().create("t", "site STRING TAG, meter STRING TAG, v INT32", ROWS)


@pytest.mark.parametrize("direction", ["ASC", "DESC"])
@pytest.mark.parametrize("nulls", ["FIRST", "LAST"])
@pytest.mark.parametrize("limit", [1, 6, 7, 40, 99])
def test_the_first_rows_are_those_of_a_sorted_list(db, direction, nulls, limit):
    named = sorted((site for site in SITES if site is not None), reverse=direction == "DESC")
    sites = [None, *named] if nulls == "FIRST" else [*named, None]
    rows = sorted(ROWS, key=lambda row: (sites.index(row[1]), -row[0], -row[3]))
    text = f"SELECT site, v FROM t ORDER BY site {direction} NULLS {nulls}, time DESC, v DESC LIMIT {limit} OFFSET 1"
    for run in db.query, db.postgres_query:
        assert run(text)[1] == [(site, value) for _, site, _, value in rows[1 : limit + 1]]


def test_only_the_devices_with_the_first_label_are_read(db):
    lines = [line.strip() for (line,) in db.query("EXPLAIN ANALYZE SELECT * FROM t ORDER BY site, time LIMIT 3")[1]]
    assert "Rows read: 6" in lines


def test_a_condition_on_devices_does_not_shorten_the_result(db):
    text = "SELECT site FROM t WHERE site >= (SELECT 's8') ORDER BY site, time LIMIT 2"
    assert db.query(text)[1] == [("s8",), ("s8",)]
