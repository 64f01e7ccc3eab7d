"""Wide rows and long strings: the query returns its rows, or is refused before it allocates too much."""

from types import SimpleNamespace

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.query.budget import MemoryAccount, NodeBudget
from tests.support.memory_tables import MemoryTables

LONG, ROWS = "x" * 30_000, 2_100  # repeated on a vector of rows, it takes 59 MiB
JOIN = "FROM doc JOIN cfg ON doc.k = cfg.k"


@pytest.fixture(scope="module")
def query():
    db = MemoryTables()
    db.create("doc", "k STRING TAG, v INT32, note STRING", [(t, "a", 1, None if t else LONG) for t in range(ROWS)])
    db.create("cfg", "k STRING TAG, s STRING", [(0, "a", LONG), *((time, "b", "x") for time in range(50))])
    db.create("wide", ", ".join(f"f{i} DOUBLE" for i in range(1_000)), [(t, *range(t, t + 1_000)) for t in range(2)])
    limits = SimpleNamespace(query_memory_bytes=32 * MIB, node_query_memory_bytes=64 * MIB)
    return lambda text: MemoryAccount(NodeBudget(), limits).run(db.query, text)[1]


@pytest.mark.parametrize(
    "text",
    [
        f"SELECT doc.time, s {JOIN}",
        f"SELECT doc.time {JOIN} ORDER BY s",
        f"SELECT sum(length(s || CAST(doc.time AS STRING))) {JOIN}",
        f"SELECT sum(length(upper(renamed))) FROM (SELECT s AS renamed {JOIN})",
        "SELECT (SELECT max(s) FROM cfg) FROM doc",
        "SELECT first_value(note) OVER (ORDER BY time) FROM doc",
        "SELECT time, note FROM doc FILL METHOD PREVIOUS",
        "SELECT time FROM doc WHERE upper(lower(concat(note, '{padding}'))) = 'Y'",
    ],
)
def test_query_that_repeats_long_string_beyond_memory_limit_is_refused(query, text):
    with pytest.raises(CallerError, match=r"more than 32 MiB of memory for the strings .* query_memory_mb"):
        query(text.format(padding="y" * 16_000))


def test_long_strings_that_fit_are_returned(query):
    assert query(f"SELECT s {JOIN} WHERE doc.time % 7 = 0") == [(LONG,)] * (ROWS // 7)
    assert query(f"SELECT count(s), max(s) {JOIN}") == [(ROWS, LONG)]
    assert query("SELECT upper(note) FROM doc ORDER BY time DESC") == [(None,)] * (ROWS - 1) + [(LONG.upper(),)]
    assert query("SELECT doc.note FROM doc JOIN doc b USING (time) ORDER BY time")[:2] == [(LONG,), (None,)]


def test_sort_and_rank_work_on_thousand_column_table(query):
    first, last = (0, *range(1_000)), (1, *range(1, 1_001))
    assert query("SELECT * FROM wide ORDER BY time DESC LIMIT 1") == [last]
    assert sorted(query("SELECT *, rank() OVER (ORDER BY f7 DESC) FROM wide")) == [(*first, 2), (*last, 1)]


def test_a_plan_beyond_the_budget_is_refused_before_it_is_built(query):
    assert query(f"SELECT count(*) FROM doc WHERE v IN {tuple(range(500))}") == [(ROWS,)]
    with pytest.raises(CallerError, match="32 MiB of memory for its expressions"):
        query(f"SELECT count(*) FROM doc WHERE v IN {tuple(range(10_000))}")
