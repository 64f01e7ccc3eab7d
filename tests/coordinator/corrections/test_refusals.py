"""Invalid corrections fail in the same way on a table with rows and on one that has never had any."""

from collections.abc import Iterator

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.corrections import issued_receipts
from iotdb_cluster.rpc.deliveries import Delivery
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.support.stub_nodes import StubCluster, StubNode

ROWS = [(time, f"d{time}", "x", time) for time in range(5)]


@pytest.fixture(scope="module")
def sql() -> Iterator[SqlSession]:
    with Trial(1, nodes=1, replication=1) as trial:
        session = SqlSession(trial)
        session("CREATE DATABASE plant")
        for table in ("filled", "empty"):
            session(f"CREATE TABLE {table} (k TAG, note ATTRIBUTE, v INT32)")
        session(f"INSERT INTO filled VALUES {', '.join(map(str, ROWS))}")
        yield session


@pytest.mark.parametrize("table", ["filled", "empty"])
@pytest.mark.parametrize(
    ("statement", "reason"),
    [
        ("UPDATE {} SET missing = 1", "missing"),
        ("UPDATE {} SET k = 'a'", "the tags identify a row"),
        ("UPDATE {} SET time = 1", "the tags identify a row"),
        ("UPDATE {} SET v = 1, note = 'a'", "use two statements"),
        ("UPDATE {} SET note = 1", "must be a string"),
        ("UPDATE {} SET note = missing", "missing"),
        ("UPDATE {} SET v = missing", "missing"),
        ("UPDATE {} SET v = 1 WHERE missing = 1", "missing"),
        ("DELETE FROM {} WHERE missing = 1", "missing"),
        ("DELETE DEVICES FROM {} WHERE missing = 'a'", "missing"),
    ],
)
def test_an_invalid_statement_changes_nothing(sql: SqlSession, table: str, statement: str, reason: str) -> None:
    with pytest.raises(CallerError, match=reason):
        sql(statement.format(table))
    assert sql("SELECT * FROM filled ORDER BY time") == ROWS


@pytest.mark.parametrize(
    ("statement", "counts"),
    [
        ("UPDATE empty SET v = v + 1", {"updated": 0}),
        ("UPDATE empty SET note = 'a'", {"devices": 0}),
        ("DELETE FROM empty WHERE v = 1", {"deleted": 0}),
    ],
)
def test_a_valid_statement_on_a_table_without_rows_counts_none(
    sql: SqlSession, statement: str, counts: dict[str, int]
) -> None:
    assert sql.counts(statement) == counts


def test_a_node_remembers_only_its_newest_receipts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(issued_receipts, "ISSUED_MAX", 3)
    receipts, delivery = issued_receipts.IssuedReceipts(StubNode(StubCluster(None), 1)), Delivery()
    tokens = [receipts.issue(delivery).token for _ in range(5)]
    assert [receipts.shares_response(token, delivery) for token in tokens] == [False, False, True, True, True]
    assert not receipts.shares_response(tokens[-1], Delivery())
