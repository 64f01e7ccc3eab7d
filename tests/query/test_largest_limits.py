"""LIMIT and OFFSET work even if their sum exceeds 64 bits."""

from collections.abc import Iterator

import pytest

from tests.support.fast_path import set_fast_path
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

LARGEST = 2**63 - 1
STATEMENTS = (
    "SHOW TIMESERIES root.db.**",
    "SHOW DEVICES root.db.**",
    "SELECT v FROM root.db.a",
    "SELECT v FROM root.db.a WHERE v > 0",
    "SELECT v FROM root.db.a ORDER BY v DESC",
    "SELECT v FROM root.db.* {} ALIGN BY DEVICE",
    "SELECT v FROM root.db.* ORDER BY time DESC {} ALIGN BY DEVICE",
    "SELECT sum(v) FROM root.db.* ORDER BY sum(v) {} ALIGN BY DEVICE",
    "SELECT count(v) FROM root.db.a GROUP BY ([0, 4), 1ms)",
    "SELECT LAST v FROM root.db.*",
    "SHOW DEVICES FROM t",
    "SELECT 1 FROM t",
    "SELECT v FROM t ORDER BY time DESC",
    "SELECT v FROM t ORDER BY v",
    "SELECT sum(v) FROM t GROUP BY unit ORDER BY 1",
)


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=1, replication=1) as trial:
        tree = SqlSession(trial, tables=False)
        tree("INSERT INTO root.db.a(time, v) VALUES (1, 1), (2, 2)")
        tree("INSERT INTO root.db.b(time, v) VALUES (3, 4)")
        tables = SqlSession(trial)
        tables("CREATE DATABASE plant")
        tables("CREATE TABLE t (unit TAG, v DOUBLE)")
        tables("INSERT INTO t(time, unit, v) VALUES (1, 'a', 1), (2, 'a', 2), (3, 'b', 4)")
        yield trial


@pytest.mark.parametrize("is_fast", [True, False])
@pytest.mark.parametrize("statement", STATEMENTS)
def test_result_is_a_slice_of_the_unlimited_one(
    trial: Trial, monkeypatch: pytest.MonkeyPatch, statement: str, is_fast: bool
) -> None:
    set_fast_path(monkeypatch, works=is_fast)
    sql = SqlSession(trial, tables="root" not in statement)
    template = statement if "{}" in statement else statement + " {}"
    rows = sql(template.format(""))
    assert len(rows) > 1
    for offset, limit in (1, LARGEST), (LARGEST, 3), (LARGEST, LARGEST):
        assert sql(template.format(f"OFFSET {offset} LIMIT {limit}")) == rows[offset:]
