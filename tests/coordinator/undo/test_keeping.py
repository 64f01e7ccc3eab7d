"""What statements have removed is kept for a limited time, and can be erased."""

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.meta.undo_records import UndoRecord
from tests.coordinator.undo.support import (
    READINGS,
    create_meters,
    insert,
    kept_files,
    listed,
    readings,
    slip,
)
from tests.coordinator.views.support import CREATE_HOURLY, DAY, advance_clocks, refreshed, refuses
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

RESERVE_BYTES = 8 * MIB


def data_files(trial):
    return [path for path, _ in trial.disk(1).files("/data") if path.endswith(".chunk") or "/undo/" in path]


def ledgers(trial):
    schemas = [schema for machine in trial.machines(1).values() for schema in machine.data.schemas().values()]
    return [schema.ledger.steps for schema in schemas if schema.ledger.steps]


def test_kept_state_ends_with_its_time():
    with Trial(1, nodes=1, replication=1, undo_retention_ms=30_000) as trial:
        sql = create_meters(trial)
        deleted = slip(sql, "DELETE FROM meters WHERE time > 0")
        trial.simulation.run_until(15_000)
        slip(sql, "DROP TABLE meters")
        assert all(row["kept_bytes"] > 0 for row in listed(sql).values())

        trial.simulation.run_until(22_000)
        assert list(listed(sql)) == [deleted + 1]
        assert (kept_files(trial, 1), ledgers(trial)) == ([], [])
        refuses(sql, f"UNDO {deleted}", "can no longer be undone")
        trial.poll(lambda: not data_files(trial))
        assert listed(sql) == {}


def test_a_step_of_the_clock_ends_nothing():
    with Trial(1, nodes=1, replication=1, ttl_grace_ms=DAY) as trial:
        sql = create_meters(trial)
        number = slip(sql, "DROP TABLE meters")
        trial.simulation.run_until(2_000)
        advance_clocks(trial, 400 * DAY)
        trial.simulation.run_until(30_000)
        sql(f"UNDO {number}")
        assert readings(sql) == READINGS


@pytest.mark.parametrize("is_reverted", [False, True], ids=["accepted", "reverted"])
def test_a_statement_after_a_step_of_the_clock_gets_its_whole_time(is_reverted):
    with Trial(1, nodes=1, replication=1, ttl_grace_ms=30_000, undo_retention_ms=90_000) as trial:
        sql = create_meters(trial)
        slip(sql, "DELETE FROM meters WHERE time < 0")  # the cluster now tracks its clock
        trial.simulation.run_until(2_000)
        advance_clocks(trial, 3 * DAY)
        trial.simulation.run_until(5_000)
        number = slip(sql, "DROP TABLE meters")
        row = listed(sql)[number]
        assert row["until"] - row["time"] == 90_000
        if is_reverted:
            advance_clocks(trial, -3 * DAY)

        trial.simulation.run_until(80_000)
        assert number in listed(sql)
        trial.simulation.run_until(25_000)
        assert number not in listed(sql)


def test_with_no_retention_statements_are_final():
    with Trial(1, nodes=1, replication=1, undo_retention_ms=0) as trial:
        sql = create_meters(trial)
        assert [sql.undo_note(text) for text in ("DELETE FROM meters", "DROP TABLE meters")] == ["", ""]
        assert (listed(sql), kept_files(trial, 1)) == ({}, [])


def test_statements_wait_for_a_waiver_while_a_disk_is_short():
    with Trial(1, nodes=1, replication=1, disk_free_min_bytes=RESERVE_BYTES) as trial:
        sql = create_meters(trial)
        sql("CREATE USER visitor 'secret-123456'")
        user = slip(sql, "DROP USER visitor")
        disk = trial.disk(1)
        disk.capacity = disk.used_bytes + 5 * RESERVE_BYTES // 4
        trial.simulation.run_until(10_000)

        insert(sql, [(1, "a", 1.0)], "time, meter, kw")
        sql(f"UNDO {user}")
        assert slip(sql, "DROP USER visitor") > user  # an account takes no space
        rows = sql("TABLE meters")
        for statement in ("DROP TABLE meters", "DELETE FROM meters", "UPDATE meters SET kw = 0", "DROP DATABASE plant"):
            with pytest.raises(CallerError, match=r"could not be undone, because node 1 is low .* run PURGE UNDO"):
                sql(statement)
        assert sql("TABLE meters") == rows
        sql("PURGE UNDO")
        assert (
            sql.undo_note("UPDATE meters SET kw = 0") == "This cannot be undone, because node 1 is low on disk space."
        )
        trial.simulation.run_until(11 * 60_000)
        with pytest.raises(CallerError, match="could not be undone"):
            sql("DROP TABLE meters")
        sql("PURGE UNDO")
        sql("DROP TABLE meters")
        trial.poll(lambda: not data_files(trial))


@pytest.mark.parametrize("ending", ["PURGE UNDO", "PURGE UNDO ON DATABASE plant"])
def test_erasure_removes_copies_dropped_columns_and_dropped_tables(trial, sql, ending):
    sql("CREATE TABLE old (kw DOUBLE)")
    sql("INSERT INTO old VALUES (1, 1)")
    for statement in (
        "DELETE DEVICES FROM meters WHERE meter = 'a'",
        "ALTER TABLE meters DROP COLUMN note",
        "DROP TABLE old",
    ):
        slip(sql, statement)
    SqlSession(trial, tables=False)(ending)

    assert (listed(sql), kept_files(trial, 1), trial.state().registry.all_set_aside()) == ({}, [], [])
    (schema,) = [schema for machine in trial.machines(1).values() for schema in machine.data.schemas().values()]
    assert schema.tree.measurement_names() == {"r", "f3"}


def test_the_servers_own_deletes_keep_nothing(trial, sql):
    sql(CREATE_HOURLY)
    refreshed(sql)
    sql(f"PURGE UNDO {slip(sql, 'DELETE FROM meters')}")
    assert refreshed(sql) == []
    assert (listed(sql), kept_files(trial, 1)) == ({}, [])


def test_a_purge_discards_newer_rows_only_with_force(sql, monkeypatch):
    number = slip(sql, "DROP TABLE meters")
    monkeypatch.setattr(UndoRecord, "has_newer_rows", True)  # as while the rows of a sender's new table are merged
    with pytest.raises(CallerError, match=f"would be lost: repeat UNDO {number}"):
        sql(f"PURGE UNDO {number}")
    assert list(listed(sql)) == [number]
    sql(f"PURGE UNDO {number} FORCE")
    assert not listed(sql)
