"""INSERT ... SELECT stores all of its rows or none, whether they wait in memory or on disk."""

import asyncio
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from iotdb_cluster.coordinator.table_queries import inserts, spool
from iotdb_cluster.coordinator.table_queries.bulk_writer import BulkWriter
from iotdb_cluster.coordinator.write.service import WriteService
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

ROWS = 60


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1) as cluster, patch.object(inserts, "SCAN_BATCH_ROWS", 7):
        yield cluster


@pytest.fixture(params=[0, 600, spool.MEMORY_BYTES], ids=["disk", "both", "memory"])
def sql(trial: Trial, request: pytest.FixtureRequest) -> Iterator[SqlSession]:
    sql = SqlSession(trial)
    sql("DROP DATABASE IF EXISTS plant")
    sql("CREATE DATABASE plant")
    sql("CREATE TABLE tanks (tank TAG, level INT32, text STRING, remark STRING)")
    sql("CREATE TABLE copy (tank TAG, model ATTRIBUTE, level INT32, spare INT32, text STRING)")
    rows = ", ".join(f"({row // 2}, 't{row % 2}', {row}, '{row if row < ROWS - 1 else 'full'}')" for row in range(ROWS))
    sql(f"INSERT INTO tanks (time, tank, level, text) VALUES {rows}")
    sql(f"INSERT INTO tanks (time, tank, remark) VALUES ({ROWS // 2 - 1}, 't1', '{'x' * 70_000}')")
    with patch.object(spool, "MEMORY_BYTES", request.param):
        yield sql


@pytest.mark.parametrize(
    ("statement", "error"),
    [
        (
            "(time, level) SELECT time, level FROM tanks ORDER BY tank, time",
            r"rows 1 and 31 .* time = 1970-01-01T00:00:00.000Z, tank = null, with 0 and 1 for 'level'.* Add a tag",
        ),
        ("(time, tank, level) SELECT level % 58, tank, level FROM tanks ORDER BY level", "rows 1 and 59 .* 0 and 58"),
        ("(time, model) SELECT time, tank FROM tanks", "'t.' and 't.' for 'model'"),
        ("(time, tank, level) SELECT time, tank, CAST(text AS INT32) FROM tanks ORDER BY level", "full"),
        ("(time, tank, level) SELECT time, tank, level * CAST(37000000 AS INT64) FROM tanks ORDER BY level", "large"),
        ("(time, tank) SELECT nullif(level, 59), tank FROM tanks ORDER BY level", "null for the column 'time'"),
        ("(time, tank) SELECT level / 59 * 99999999999999, tank FROM tanks ORDER BY level", "timestamp precision"),
        ("(time, tank) SELECT level, remark FROM tanks ORDER BY level", "the tags"),
        ("(time, model) SELECT level, remark FROM tanks ORDER BY level", "attributes"),
    ],
)
def test_a_late_row_that_is_refused_leaves_no_row(sql: SqlSession, statement: str, error: str) -> None:
    with pytest.raises(CallerError, match=error):
        sql(f"INSERT INTO copy {statement}")
    assert sql("SELECT * FROM copy") == []


def test_rows_that_lose_no_value_are_merged(sql: SqlSession) -> None:
    cells = "CASE tank WHEN 't0' THEN level END, CASE tank WHEN 't1' THEN level END, 'same'"
    counts = sql.counts(f"INSERT INTO copy (time, level, spare, text) SELECT time, {cells} FROM tanks ORDER BY tank")
    assert counts == {"written": ROWS // 2, "merged": ROWS // 2}
    expected = [(time, 2 * time, 2 * time + 1, "same") for time in range(ROWS // 2)]
    assert sql("SELECT time, level, spare, text FROM copy ORDER BY time") == expected


def test_an_expired_row_is_refused_but_one_that_expires_meanwhile_is_not(sql: SqlSession) -> None:
    sql("CREATE TABLE recent (level INT32) WITH (TTL=3600000)")
    insert = "INSERT INTO recent SELECT CAST(now() AS INT64) - {} - level, level FROM tanks ORDER BY level"
    with pytest.raises(CallerError, match="out of TTL"):
        sql(insert.format(3_600_000 - ROWS // 2))
    assert sql("SELECT * FROM recent") == []
    check = BulkWriter.check

    async def slow_check(*arguments: Any) -> int:
        await asyncio.sleep(3)
        return await check(*arguments)

    with patch.object(BulkWriter, "check", slow_check):
        assert sql.counts(insert.format("3598000 * (level % 2)")) == {"written": ROWS, "merged": 0}
    assert sql("SELECT level FROM recent ORDER BY level") == [(level,) for level in range(0, ROWS, 2)]


def test_a_failure_while_storing_says_what_is_stored(sql: SqlSession) -> None:
    write = WriteService.write_table_rows
    calls = 0

    async def fail_later(*arguments: Any, **options: Any) -> Any:
        nonlocal calls
        if (calls := calls + 1) > 2:
            raise CallerError(Status.NO_LEADER, "no leader")
        return await write(*arguments, **options)

    with (
        patch.object(spool, "MEMORY_BYTES", 0),
        patch.object(WriteService, "write_table_rows", fail_later),
        pytest.raises(OutcomeUnknown, match="of the 60 rows, 14 are stored, 7 may be stored, and 39 are not"),
    ):
        sql("INSERT INTO copy (time, tank, level) SELECT time, tank, level FROM tanks")
    assert sql("SELECT count(*) FROM copy") == [(14,)]
