"""Table statements that race with other statements, or whose coordinator dies."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from iotdb_cluster.common.limits import STATEMENT_LEASE_MS
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.corrections.statement_queue import StatementQueue
from iotdb_cluster.coordinator.lines.catalog import LineCatalog
from iotdb_cluster.coordinator.table_queries.execution import TableQueries
from iotdb_cluster.coordinator.tables.attributes import AttributeWriter
from iotdb_cluster.coordinator.tables.dropped_columns import DroppedColumnPurger
from iotdb_cluster.coordinator.tables.writer import TableWriter
from iotdb_cluster.coordinator.write.service import WriteService
from iotdb_cluster.data.statement_steps import OpenStatement
from tests.simulator.tables.clients import small_steps
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import FIELD, SqlSession

DEVICES = 12
INCREMENT = "UPDATE m SET n = CAST(CAST(n AS INT32) + 1 AS STRING)"
DELETE_RANGES = "DELETE FROM m WHERE " + " OR ".join(f"time = {2 * number}" for number in range(DEVICES))


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with small_steps(), Trial(1) as cluster:
        yield cluster


def filled(trial: Trial) -> SqlSession:
    sql = SqlSession(trial)
    sql("DROP DATABASE IF EXISTS plant")
    sql("CREATE DATABASE plant")
    sql("CREATE TABLE m (k TAG, n ATTRIBUTE, note ATTRIBUTE, v DOUBLE)")
    sql("INSERT INTO m VALUES " + ", ".join(f"({2 * number}, 'd{number}', '0', 'x', 1)" for number in range(DEVICES)))
    return sql


@pytest.fixture
def sql(trial: Trial) -> SqlSession:
    return filled(trial)


@contextmanager
def followed_by(trial: Trial, owner: type, method: str, *statements: str, delay_ms: float = 0) -> Iterator[None]:
    """Execute statements through another node when the first call of a method has ended."""
    original, pending = getattr(owner, method), [statements]

    async def interleaved(*arguments: Any, **options: Any) -> Any:
        result = await original(*arguments, **options)
        if pending:
            for statement in pending.pop():
                await SqlSession(trial, 2).rows(statement)
            await asyncio.sleep(delay_ms / 1000)
        return result

    with patch.object(owner, method, interleaved):
        yield
    assert not pending


def write(trial: Trial, interface: str, table: str) -> None:
    sql = SqlSession(trial)
    if interface == "lines":
        trial.run(sql.service.handler.insert_lines(sql.session, "plant", f"{table} v=7 99".encode(), 1_000_000))
    elif interface == "tablet":
        sql.insert(table, [("v", ClientType.DOUBLE, FIELD)], [(99, 7.0)])
    else:
        sql(f"INSERT INTO {table}(time, v) VALUES (99, 7)")


def open_statements(trial: Trial) -> list[OpenStatement]:
    """Return the unfinished statements, except those of dropped tables, which wait for an undo."""
    groups = [machine.data for node in trial.numbers for machine in trial.machines(node).values()]
    tables = [(data, table) for data in groups for table in data.tables_with_statements()]
    return [item for data, table in tables if not data.is_set_aside(table) for item in data.statements(table)]


@pytest.mark.parametrize("interface", ["lines", "tablet", "sql"])
def test_a_row_in_flight_during_a_rename_is_stored_once(trial: Trial, sql: SqlSession, interface: str) -> None:
    with followed_by(
        trial, WriteService, "write_table_rows", "ALTER TABLE m RENAME TO old FORCE", "CREATE TABLE m (v DOUBLE)"
    ):
        write(trial, interface, "m")
    assert sql("SELECT v FROM old WHERE time = 99") == [(7,)]
    assert sql("SELECT v FROM m") == []


@pytest.mark.parametrize(
    "statements",
    [
        ("DROP TABLE m", "CREATE TABLE m (v DOUBLE)"),
        ("ALTER TABLE m DROP COLUMN v", "ALTER TABLE m ADD COLUMN v DOUBLE"),
    ],
)
def test_a_write_reaches_a_recreated_table_or_column(
    trial: Trial, sql: SqlSession, statements: tuple[str, ...]
) -> None:
    with followed_by(trial, WriteService, "write_table_rows", *statements):
        write(trial, "sql", "m")
    assert sql("SELECT time, v FROM m WHERE v IS NOT NULL") == [(99, 7)]


@pytest.mark.parametrize(
    ("interface", "statement"),
    [
        ("lines", "ALTER TABLE fresh RENAME TO old FORCE"),
        ("lines", "DROP DATABASE plant"),
        ("tablet", "ALTER TABLE fresh RENAME TO old"),
        ("tablet", "ALTER TABLE fresh DROP COLUMN v"),
    ],
)
def test_write_recreates_concurrently_dropped_table_or_column(
    trial: Trial, sql: SqlSession, interface: str, statement: str
) -> None:
    creation = (LineCatalog, "declare") if interface == "lines" else (TableWriter, "_create_table")
    with followed_by(trial, *creation, statement):
        write(trial, interface, "fresh")
    assert sql("SELECT time, v FROM fresh") == [(99, 7)]


def test_insert_select_stays_with_a_renamed_table_and_column(trial: Trial, sql: SqlSession) -> None:
    sql("CREATE TABLE target (v DOUBLE)")
    renames = "ALTER TABLE target RENAME COLUMN v TO w", "ALTER TABLE target RENAME TO old"
    with followed_by(trial, TableQueries, "execute", *renames, "CREATE TABLE target (v DOUBLE)"):
        sql("INSERT INTO target SELECT time, v FROM m")
    assert sql("SELECT sum(w) FROM old") == [(DEVICES,)]
    assert sql("SELECT * FROM target") == []


def test_a_partial_write_is_not_reported_as_retryable(sql: SqlSession) -> None:
    unavailable = CallerError(Status.NO_LEADER, "no leader")
    with patch.object(AttributeWriter, "write", side_effect=unavailable), pytest.raises(OutcomeUnknown, match="attrib"):
        sql("INSERT INTO m(time, k, n) VALUES (1, 'a', '1')")
    with (
        patch("iotdb_cluster.coordinator.table_queries.inserts.SCAN_BATCH_ROWS", 5),
        patch("iotdb_cluster.coordinator.table_queries.spool.MEMORY_BYTES", 0),
        patch.object(WriteService, "write_table_rows", side_effect=[[], unavailable]),
        pytest.raises(OutcomeUnknown, match="5 are stored, 5 may be stored"),
    ):
        sql("INSERT INTO m(time, k, v) SELECT time, k, v + 1 FROM m")


def test_concurrent_updates_through_all_nodes_lose_nothing(trial: Trial, sql: SqlSession) -> None:
    async def increment() -> None:
        await asyncio.gather(*(SqlSession(trial, node).rows(INCREMENT) for node in trial.numbers * 4))

    trial.run(increment())
    assert sql("SELECT n FROM m") == [("12",)] * DEVICES


def test_slow_update_keeps_its_lease_and_does_not_overwrite_later_insert(trial: Trial, sql: SqlSession) -> None:
    insert = "INSERT INTO m(time, k, n) VALUES (0, 'd0', '100')"
    with followed_by(trial, TableQueries, "evaluate", insert, delay_ms=1.6 * STATEMENT_LEASE_MS):
        sql(INCREMENT)
    assert sql("SELECT n FROM m ORDER BY time") == [("100",)] + [("1",)] * (DEVICES - 1)


def test_an_update_that_fails_for_one_device_changes_none(sql: SqlSession) -> None:
    long = "x" * 40_000
    sql(f"UPDATE m SET note = '{long}' WHERE k = 'd9'")
    assert sql.code(f"UPDATE m SET n = '{long}'") == 701
    sql(INCREMENT)
    assert sql("SELECT n FROM m") == [("1",)] * DEVICES


@pytest.mark.parametrize("statement", [INCREMENT, DELETE_RANGES], ids=["update", "delete"])
def test_a_statement_on_a_dropped_table_gets_a_final_error(trial: Trial, sql: SqlSession, statement: str) -> None:
    with followed_by(trial, StatementQueue, "_plan_steps", "DROP TABLE m", delay_ms=200):
        assert sql.code(statement) == 550


def test_a_condition_does_not_read_a_dropped_attribute_as_null(trial: Trial, sql: SqlSession) -> None:
    with followed_by(trial, StatementQueue, "_wait_for_turn", "ALTER TABLE m DROP COLUMN note"):
        assert sql.code("DELETE DEVICES FROM m WHERE note IS NULL") == 616
    assert sql("COUNT DEVICES FROM m") == [(DEVICES,)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "is_committed", "expected"),
    [
        (INCREMENT, False, [("0",)] * DEVICES),
        (INCREMENT, True, [("1",)] * DEVICES),
        (DELETE_RANGES, True, []),
        ("DELETE DEVICES FROM m WHERE n = '0'", True, []),
    ],
    ids=["staged update", "update", "delete", "delete devices"],
)
def test_update_and_delete_are_atomic_across_power_failure(
    trial: Trial, sql: SqlSession, statement: str, is_committed: bool, expected: list[tuple[str]]
) -> None:
    trial.simulation.spawn_on("node1", sql.rows(statement))
    trial.until(
        lambda: any(item.is_committed == is_committed and len(item.steps) == 2 for item in open_statements(trial))
    )
    trial.restart_all()
    sql("COUNT DEVICES FROM m")
    trial.until(lambda: not open_statements(trial))
    assert sql("SELECT n FROM m") == expected


def test_dropped_columns_are_purged_after_coordinator_crash(trial: Trial, sql: SqlSession) -> None:
    path = trial.state().tables.tables("plant")[0].storage_path

    def stored() -> tuple[set[str], dict[str, str] | None]:
        trees = [tree for machine in trial.machines(2).values() for tree in machine.data.trees().values()]
        (tree,) = [tree for tree in trees if tree.database == path]
        return tree.measurement_names(), tree.attributes_of(f"{path}.vd0", "r")

    with patch.object(DroppedColumnPurger, "purge"):
        sql("ALTER TABLE m DROP COLUMN v")
        sql("ALTER TABLE m DROP COLUMN note")
        sql("PURGE UNDO")
    sql("ALTER TABLE m ADD COLUMN v DOUBLE")
    sql("INSERT INTO m(time, k, v) VALUES (0, 'd0', 5)")
    trial.crash(1)
    trial.until(lambda: stored() == ({"r", "f5"}, {"2": "0"}))
    trial.restart(1)
    trial.until_serving()
    assert sql("SELECT count(n), sum(v) FROM m") == [(DEVICES, 5)]
