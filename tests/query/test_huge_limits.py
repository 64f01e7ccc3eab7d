"""Limits and offsets near 2^63, which clients send to mean "no limit", in queries that can stop early."""

from collections.abc import Iterator

import pytest

from iotdb_cluster.common.limits import INT64_MAX
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

QUERIES = {
    "SELECT v FROM db.t WHERE d = 'a'": [1, 3],
    "SELECT v FROM db.t ORDER BY time DESC": [3, 2, 1],
    "SELECT v FROM db.t WHERE v > 0 ORDER BY time": [1, 2, 3],
    "SELECT date_bin(1h, time), max(v) FROM db.t GROUP BY 1 ORDER BY 1 DESC": [3, 2, 1],
    "SELECT v FROM root.db.a ORDER BY TIME DESC": [3, 1],
    "SELECT v FROM root.db.* {} ALIGN BY DEVICE": [1, 3, 2],
    "SELECT v FROM root.db.* ORDER BY TIME DESC {} ALIGN BY DEVICE": [3, 2, 1],
    "SELECT v FROM root.db.* WHERE v > 0 ORDER BY TIME {} ALIGN BY DEVICE": [1, 2, 3],
    "SELECT max_value(v) FROM root.db.* GROUP BY ([3600000, 14400000), 1h), LEVEL = 1 ORDER BY TIME DESC": [3, 2, 1],
}


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=2, replication=1) as trial:
        tables, tree = SqlSession(trial), SqlSession(trial, tables=False)
        tables("CREATE DATABASE db")
        tables("CREATE TABLE db.t (d TAG, v INT64)")
        for hour, device in enumerate("aba", 1):
            tables(f"INSERT INTO db.t (time, d, v) VALUES ({hour * 3_600_000}, '{device}', {hour})")
            tree(f"INSERT INTO root.db.{device} (time, v) VALUES ({hour * 3_600_000}, {hour})")
        yield trial


@pytest.mark.parametrize("query", QUERIES)
def test_a_huge_limit_returns_all_rows_after_the_offset(trial: Trial, query: str) -> None:
    sql, template = SqlSession(trial, tables="root." not in query), query if "{}" in query else query + " {}"
    for offset in (0, 1, INT64_MAX):
        rows = sql(template.format(f"OFFSET {offset} LIMIT {INT64_MAX}"))
        assert [row[-1] for row in rows] == QUERIES[query][offset:]
