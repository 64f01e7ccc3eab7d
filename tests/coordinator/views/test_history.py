"""Freezing and recomputing the windows of a materialized view, and the reports of gaps and stuck views."""

import random
import tarfile
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.coordinator.views.reads import RollupReads
from iotdb_cluster.coordinator.write.service import WriteService
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.commands import ChangeTables
from iotdb_cluster.tables.changes import RecordExpiry, SetTableTtl
from tests.coordinator.views.support import (
    DAY,
    HOUR,
    WEEK,
    advance_clocks,
    create_meters,
    create_user,
    insert,
    metric,
    refreshed,
    refuses,
    start_of_next_hour,
    status,
    stored,
)
from tests.support.simulated_backups import files_below, run_job, target_with
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

CREATE_SUMS = (
    "CREATE OR REPLACE MATERIALIZED VIEW hourly AS "
    "SELECT date_bin(1h, time) AS time, meter, sum(kw) AS kw FROM meters GROUP BY 1, 2"
)
CREATE_FAILING = CREATE_SUMS.replace("sum(kw)", "sum(6 / CAST(kw AS INT32))")
FREEZE = "ALTER MATERIALIZED VIEW hourly FREEZE BEFORE"
RECOMPUTE = "REFRESH MATERIALIZED VIEW hourly WHERE"
ACCEPT = "ALTER MATERIALIZED VIEW hourly ACCEPT GAPS"


def state(sql: SqlSession) -> str:
    sql("REFRESH MATERIALIZED VIEW hourly")
    return str(status(sql)["state"])


def warnings(trial: Trial) -> str:
    return str(trial.send_command(trial.leader(0), "status")["warnings"])


def store_cutoff(trial: Trial, cutoff: int) -> None:
    """Freeze the only view as expiry does before it erases rows."""
    (view,) = trial.state().tables.derived_tables()
    trial.decide(commands.ChangeTables.of(RecordExpiry("plant", view.id, (((), cutoff),))))


def test_frozen_view_keeps_the_aggregates_of_deleted_rows(trial: Trial, sql: SqlSession) -> None:
    sql(CREATE_SUMS)
    insert(sql, [(hour * HOUR + offset, "a", 1) for hour in range(4) for offset in (0, 9)])
    response = sql.response(f"{FREEZE} {2 * HOUR + 5}")  # it must first read the rows
    assert response == "Windows before 1970-01-01T02:00:00.005Z are frozen."
    assert sql.response(f"DELETE FROM meters WHERE time BETWEEN 0 AND {2 * HOUR + 4}") == ""
    trial.restart_all()
    assert "(plant.hourly)" in sql.response(f"DELETE FROM meters WHERE time = {3 * HOUR}")
    sql(CREATE_SUMS)
    assert refreshed(sql) == [(0, "a", 2), (HOUR, "a", 2), (2 * HOUR, "a", 2), (3 * HOUR, "a", 1)]
    assert (state(sql), status(sql)["frozen_before"]) == ("CURRENT", 2 * HOUR + 5)
    assert "FREEZE BEFORE" in sql.response("DELETE DEVICES FROM meters")
    start_of_next_hour(trial)
    refuses(sql, f"{FREEZE} now()", "new rows would not reach")


def test_deletes_in_the_tree_name_the_views_that_they_change(trial: Trial, sql: SqlSession) -> None:
    tree = SqlSession(trial, tables=False)
    for database in ("grid", "other"):
        tree(f"INSERT INTO root.{database}.a (time, kw) VALUES (1, 5.0), ({HOUR}, 6.0)")
    sql("CREATE VIEW grid (meter TAG, kw DOUBLE FIELD) AS root.grid.**")
    sql(CREATE_SUMS.replace("meters", "grid"))
    sql(f"{FREEZE} {HOUR}")
    assert tree.response(f"DELETE FROM root.grid.** WHERE time < {HOUR}") == ""
    assert tree.response("DELETE FROM root.other.a.kw") == ""
    for statement in ("DELETE FROM root.*.a.kw", "DELETE TIMESERIES root.grid.a.kw", "DELETE DATABASE root.grid"):
        assert "(plant.hourly)" in tree.response(statement)
    assert refreshed(sql) == [(0, "a", 5)]


def test_recomputation_keeps_rows_and_values_without_source_rows(sql: SqlSession) -> None:
    sql(CREATE_SUMS)
    insert(sql, [(hour * HOUR, meter, 1) for hour in range(3) for meter in "ab"])
    sql(f"{FREEZE} {4 * HOUR}")
    sql("DELETE FROM meters")
    insert(sql, [(0, "a", 7), (HOUR, "a", 5), (2 * HOUR, "a", 6), (2 * HOUR, "b", 6), (3 * HOUR, "c", 8)])
    sql(f"INSERT INTO meters (time, meter, note) VALUES ({HOUR}, 'b', 'no reading')")
    response = sql.response(f"{RECOMPUTE} time > 0")
    assert "added or changed: 4." in response
    assert "returns their values: 1, the newest at 1970-01-01T01:00:00Z" in response
    expected = [(0, "a", 1), (0, "b", 1), (HOUR, "a", 5), (HOUR, "b", 1), (2 * HOUR, "a", 6), (2 * HOUR, "b", 6)]
    assert stored(sql) == [*expected, (3 * HOUR, "c", 8)]
    assert status(sql)["frozen_before"] == 2 * HOUR
    sql(f"DELETE FROM meters WHERE time < {2 * HOUR} OR meter = 'c'")
    assert refreshed(sql) == expected


def test_partly_erased_window_is_recomputed_only_if_it_is_restored_or_named(sql: SqlSession) -> None:
    sql(CREATE_SUMS)
    insert(sql, [(time, meter, 1) for time in (0, 9) for meter in "ab"])
    sql(f"{FREEZE} 5")
    sql("DELETE FROM meters WHERE time < 5")
    for restored in ("a", "b"):
        assert "Skipped 1970-01-01T00:00:00Z to 1970-01-01T01:00:00Z" in sql.response(f"{RECOMPUTE} time >= 0")
        assert stored(sql) == [(0, "a", 2), (0, "b", 2)]
        insert(sql, [(0, restored, 3)])
    sql(f"{RECOMPUTE} time >= 0")
    assert stored(sql) == [(0, "a", 4), (0, "b", 4)]
    sql(f"{FREEZE} 5")
    sql("DELETE FROM meters WHERE time < 5")
    sql(f"{RECOMPUTE} time = 0")
    assert stored(sql) == [(0, "a", 1), (0, "b", 1)]


def test_recomputation_leaves_out_windows_that_a_ttl_hides(trial: Trial, sql: SqlSession) -> None:
    start = start_of_next_hour(trial) - 2 * HOUR
    insert(sql, [(start, "a", 1), (start + HOUR - 1, "a", 1)])
    sql(CREATE_SUMS)
    sql(f"ALTER TABLE meters SET PROPERTIES TTL={2 * HOUR}")
    assert "added or changed: 0. Windows before" in sql.response(f"{RECOMPUTE} time = {start}")
    assert stored(sql) == [(start, "a", 2)]


def test_row_written_during_a_recomputation_reaches_the_unfrozen_window(
    sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    sql(CREATE_SUMS)
    sql(f"{FREEZE} {HOUR}")
    insert(sql, [(1, "a", 1)])
    stored_rows = RollupReads.stored_rows

    async def write_first(*arguments: Any) -> Any:
        monkeypatch.undo()
        await sql.rows("INSERT INTO meters (time, meter, kw) VALUES (2, 'a', 3)")
        await sql.rows("REFRESH MATERIALIZED VIEW hourly")  # the leader discards the change
        return await stored_rows(*arguments)

    monkeypatch.setattr(RollupReads, "stored_rows", write_first)
    sql(f"{RECOMPUTE} time = 0")
    assert refreshed(sql) == [(0, "a", 4)]


@pytest.mark.slow
def test_view_equals_a_model_under_freezes_deletes_and_recomputations() -> None:
    with Trial(1, partition_interval_ms=3 * HOUR) as trial:
        create_meters(trial)(CREATE_SUMS)
        rng = random.Random(5)
        raw: dict[tuple[int, str], int] = {}
        view: dict[tuple[int, str], int] = {}
        frozen = 0  # the number of frozen hours
        lacking: set[int] = set()  # the frozen hours with rows that the view has not read
        for _ in range(40):
            sql = SqlSession(trial, rng.randint(1, 3))
            first, end = sorted(rng.sample(range(9), 2))
            condition = f"time >= {first * HOUR} AND time < {end * HOUR}"
            action = rng.choice(("insert", "insert", "delete", "freeze", "recompute", "recompute"))
            if action == "insert":
                rows = {(rng.randrange(16) * HOUR // 2, rng.choice("ab")): rng.randint(1, 9) for _ in range(6)}
                insert(sql, [(*key, value) for key, value in rows.items()])
                raw |= rows
                lacking |= {time // HOUR for time, _ in rows}
            elif action == "delete":
                sql(f"DELETE FROM meters WHERE {condition} AND meter = 'a'")
                raw = {key: value for key, value in raw.items() if key[1] != "a" or not first <= key[0] // HOUR < end}
            elif action == "freeze":
                sql(f"{FREEZE} {end * HOUR}")
                frozen = max(frozen, end)
            sums = Counter[tuple[int, str]]()
            for (time, meter), value in raw.items():
                sums[time // HOUR, meter] += value
            if action == "recompute":
                sql(f"{RECOMPUTE} {condition}")
                view |= {key: value for key, value in sums.items() if first <= key[0] < end}
                lacking -= set(range(first, end))
                if end >= frozen:
                    frozen = min(frozen, max([first, *(hour + 1 for hour, _ in view.keys() - sums.keys())]))
            view = {key: value for key, value in view.items() if key[0] < frozen}
            view |= {key: value for key, value in sums.items() if key[0] >= frozen}
            assert refreshed(sql) == sorted((hour * HOUR, meter, value) for (hour, meter), value in view.items())
            lacking = {hour for hour in lacking if hour < frozen}
            assert state(sql) == "INCOMPLETE" or not lacking
        sql(ACCEPT)
        assert state(sql) == "CURRENT"


def freeze_failing_window(trial: Trial, sql: SqlSession) -> int:
    """Let the current window fail for one of two meters until the source's TTL hides it, and return its start."""
    start = start_of_next_hour(trial)
    sql(f"ALTER TABLE meters SET PROPERTIES TTL={2 * HOUR}")
    sql(CREATE_FAILING)
    insert(sql, [(start, "a", 0), (start, "b", 2)])
    refuses(sql, "REFRESH MATERIALIZED VIEW hourly", "cannot be computed")
    advance_clocks(trial, 2 * HOUR)
    return start


def test_window_that_froze_while_it_failed_is_a_gap_until_it_is_accepted(trial: Trial, sql: SqlSession) -> None:
    freeze_failing_window(trial, sql)
    sql("FLUSH")
    trial.restart_all()
    sql(CREATE_FAILING)
    assert "is INCOMPLETE: it lacks changes in the frozen windows" in sql.response("REFRESH MATERIALIZED VIEW hourly")
    assert "ACCEPT GAPS" in status(sql)["last_error"]
    assert "have gaps in their history (plant.hourly)" in warnings(trial)
    assert (metric(trial, "gaps"), metric(trial, "failing")) == (1, 0)
    assert "is INCOMPLETE" in sql.response(f"{RECOMPUTE} time >= 0")
    assert not run_job(trial, "backup")["failure"]
    with target_with(dict(files_below(trial.disk(1), "/backup"))) as target:
        advance_clocks(target, 4 * HOUR)
        assert not run_job(target, "restore")["failure"]
        assert state(SqlSession(target)) == "INCOMPLETE"


def test_gap_is_reported_for_views_of_the_view_and_ends_with_its_acceptance(trial: Trial, sql: SqlSession) -> None:
    freeze_failing_window(trial, sql)
    sql("CREATE MATERIALIZED VIEW daily AS SELECT date_bin(1d, time), sum(kw) AS kw FROM hourly GROUP BY 1")
    assert "its source is INCOMPLETE" in sql.response("REFRESH MATERIALIZED VIEW daily")
    sql(ACCEPT)
    assert sql.response("REFRESH MATERIALIZED VIEW daily") == ""
    assert sql("SELECT state, last_error FROM information_schema.materialized_views") == [("CURRENT", None)] * 2
    assert "missed" not in str(trial.state().tables.dump())  # as the previous release dumps it


@pytest.mark.parametrize("is_erased", [False, True])
def test_gap_ends_when_its_window_is_computed(trial: Trial, sql: SqlSession, is_erased: bool) -> None:
    start = freeze_failing_window(trial, sql)
    assert state(sql) == "INCOMPLETE"
    if is_erased:
        store_cutoff(trial, start + HOUR)
    sql("ALTER TABLE meters SET PROPERTIES TTL='INF'")
    insert(sql, [(start, "a", 1), (start, "b", 2)])
    if is_erased:
        assert state(sql) == "INCOMPLETE"
        sql(f"{RECOMPUTE} time = {start}")
    assert (state(sql), stored(sql)) == ("CURRENT", [(start, "a", 6), (start, "b", 3)])


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["stopped", "read-only", "down", "down after a delete", "rejected writes", None])
def test_rows_that_expire_before_a_refresh_leave_a_gap(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch, cause: str | None
) -> None:
    start = start_of_next_hour(trial)
    sql(f"ALTER TABLE meters SET PROPERTIES TTL={DAY}")
    create_user(trial, "anna", "CREATE, DROP, SELECT ON DATABASE plant")(CREATE_SUMS)
    insert(sql, [(start - 5 * HOUR, "a", 1), (start - 5 * HOUR, "b", 1)])
    assert state(sql) == "CURRENT"
    insert(sql, [(start - 3 * HOUR, "a", 1)])
    if cause == "stopped":
        sql("REVOKE SELECT ON DATABASE plant FROM USER anna")
        sql(f"ALTER TABLE meters SET PROPERTIES TTL={2 * HOUR}")
        sql(CREATE_SUMS)
    elif cause == "read-only":
        sql("SET SYSTEM TO READONLY")
        advance_clocks(trial, DAY)
        sql("SET SYSTEM TO RUNNING")
    elif cause in ("down", "down after a delete"):
        if cause != "down":
            sql("DELETE FROM meters WHERE meter = 'b'")
        trial.crash(1)
        advance_clocks(trial, DAY)
        trial.restart(1)
        trial.until_serving()
    elif cause == "rejected writes":

        async def reject(*_: Any, **__: Any) -> Any:
            raise CallerError(Status.WRITE_PROCESS_REJECT, "no space")

        monkeypatch.setattr(WriteService, "write_table_rows", reject)
        trial.poll(lambda: metric(trial, "failing") == 1)
        advance_clocks(trial, DAY)
    else:  # frozen windows ignore deletes by design
        assert state(sql) == "CURRENT"
        advance_clocks(trial, DAY - 3 * HOUR)
        assert state(sql) == "CURRENT"
        sql(f"DELETE FROM meters WHERE time BETWEEN {start - 5 * HOUR} AND {start - 3 * HOUR}")
    assert state(sql) == ("CURRENT" if cause is None else "INCOMPLETE")
    assert trial.state().tables.derived_tables()[0].derivation.missed == (
        () if cause is None else ((start - 3 * HOUR, start - 2 * HOUR - 1),)
    )


def test_delete_of_frozen_times_before_an_election_leaves_no_gap() -> None:
    with Trial(1, nodes=1, replication=1, partition_interval_ms=WEEK, ttl_grace_ms=DAY) as trial:
        now = start_of_next_hour(trial)
        sql = create_meters(trial)
        sql(f"ALTER TABLE meters SET PROPERTIES TTL={DAY}")
        insert(sql, [(now, "a", 1), (now, "b", 2)])
        sql(CREATE_SUMS)
        assert state(sql) == "CURRENT"
        sql(f"DELETE FROM meters WHERE meter = 'a' AND time BETWEEN 0 AND {now}")
        trial.crash(1)
        trial.restart(1)
        trial.until_serving()
        assert (state(sql), stored(sql)) == ("CURRENT", [(now, "b", 2)])


def test_clock_that_is_corrected_within_the_grace_period_leaves_no_gap() -> None:
    with Trial(1, nodes=1, replication=1, partition_interval_ms=WEEK, ttl_grace_ms=DAY) as trial:
        now = start_of_next_hour(trial)
        sql = create_meters(trial)
        sql(f"ALTER TABLE meters SET PROPERTIES TTL={WEEK}")
        sql(CREATE_SUMS)
        assert state(sql) == "CURRENT"
        trial.simulation.run_until(10_000)
        insert(sql, [(now, "a", 1)])
        advance_clocks(trial, 1_800 * DAY)
        assert state(sql) == "INCOMPLETE"
        trial.simulation.run_until(10_000)
        advance_clocks(trial, -1_800 * DAY)
        assert (state(sql), stored(sql)) == ("CURRENT", [(now, "a", 1)])


def test_view_with_a_cutoff_in_the_future_is_stuck_until_it_is_recomputed(trial: Trial, sql: SqlSession) -> None:
    now = start_of_next_hour(trial)
    sql(f"ALTER TABLE meters SET PROPERTIES TTL={WEEK}")
    history = [(now - 5 * HOUR, "a", 1), (now - 4 * HOUR, "a", 1)]
    insert(sql, history)
    sql(CREATE_SUMS)
    assert state(sql) == "CURRENT"
    store_cutoff(trial, now + 1_800 * DAY)
    sql(f"DELETE FROM meters WHERE time = {now - 5 * HOUR}")
    insert(sql, [(now - 2 * HOUR, "a", 2), (now, "a", 3)])
    refuses(sql, "REFRESH MATERIALIZED VIEW hourly", "is STUCK: new rows do not reach it")
    assert (status(sql)["state"], metric(trial, "stuck")) == ("STUCK", 1)
    assert "are stuck and ignore new rows (plant.hourly)" in warnings(trial)
    assert "is INCOMPLETE" in sql.response(f"{RECOMPUTE} time >= {now}")
    assert "is INCOMPLETE" not in sql.response(f"{RECOMPUTE} time >= 0")
    insert(sql, [(now + 1, "a", 4)])
    sql(CREATE_SUMS)
    assert refreshed(sql) == [*history, (now - 2 * HOUR, "a", 2), (now, "a", 7)]
    assert (status(sql)["state"], metric(trial, "stuck")) == ("CURRENT", 0)


def test_view_that_0_4_0_left_stuck_is_repaired() -> None:
    """The archive is a backup by 0.4.0, taken after its clock had been a century ahead for 12 seconds.

    The view `a.v` has the daily sums of three meters for 61 days. Their rows were erased, and `m0` has one new row.
    """
    today = 1_798_416_000_000
    with tarfile.open(Path(__file__).with_name("stuck_view.tar.xz")) as archive:
        files = {f"/{item.name}": archive.extractfile(item).read() for item in archive if item.isfile()}
    with target_with(files) as trial:
        advance_clocks(trial, today + 12 * HOUR - trial.nodes[1].context.world.clock.wall_ms())
        assert not run_job(trial, "restore")["failure"]
        sql = SqlSession(trial)
        refuses(sql, "REFRESH MATERIALIZED VIEW a.v", "is STUCK.*before 2126")
        history = stored(sql, "a.v")[:-3]
        assert [row[2] for row in history] == [24] * 180
        sql("INSERT INTO a.m (time, meter, kw) VALUES (now(), 'm1', 1), (now(), 'm2', 2)")
        assert "Rows added or changed: 3." in sql.response("REFRESH MATERIALIZED VIEW a.v WHERE time >= 2026-01-01")
        sql(f"INSERT INTO a.m (time, meter, kw) VALUES ({today + 1}, 'm2', 5)")
        assert refreshed(sql, "a.v") == [*history, (today, "m0", 1000), (today, "m1", 1), (today, "m2", 7)]
        assert sql("SELECT state FROM information_schema.materialized_views") == [("CURRENT",)]


def test_current_window_follows_new_rows_again_after_its_source_is_restored(trial: Trial, sql: SqlSession) -> None:
    now = start_of_next_hour(trial)
    rows = [(now - HOUR, "a", 1), (now, "a", 2)]
    insert(sql, rows)
    sql(CREATE_SUMS)
    assert not run_job(trial, "backup", repository="/backup")["failure"]
    trial.decide(ChangeTables.of(SetTableTtl("plant", table="meters", ttl_ms=60_000)))  # as an earlier release could
    assert "is STUCK" in sql.response("REFRESH MATERIALIZED VIEW hourly")
    store_cutoff(trial, now + HOUR // 3)
    sql("DROP TABLE meters")
    assert not run_job(trial, "restore", repository="/backup", database="plant", table="meters")["failure"]
    sql(CREATE_SUMS)
    insert(sql, [(now + HOUR // 2, "a", 10)])
    assert state(sql) == "STUCK"
    sql(f"{RECOMPUTE} time >= now() - 1d")
    insert(sql, [(now + HOUR // 2 + 1, "a", 100)])
    assert (state(sql), stored(sql)) == ("CURRENT", [rows[0], (now, "a", 112)])


def test_changes_of_history_need_the_alter_privilege_and_a_writable_cluster(trial: Trial, sql: SqlSession) -> None:
    sql(CREATE_FAILING)
    anna = create_user(trial, "anna", "SELECT, DELETE ON DATABASE plant")
    statements = f"{FREEZE} {HOUR}", f"{RECOMPUTE} time < 5", ACCEPT
    assert [anna.code(statement) for statement in statements] == [803] * 3
    sql("GRANT ALTER ON plant.hourly TO USER anna")
    for statement in statements:
        anna(statement)
        refuses(sql, statement.replace("hourly", "meters"), "not a materialized view")
    sql(ACCEPT.replace("hourly", "IF EXISTS missing"))
    refuses(sql, f"{RECOMPUTE} meter = 'a'", "compare only 'time'")
    refuses(sql, "ALTER TABLE meters ACCEPT GAPS", "clause of ALTER MATERIALIZED VIEW")
    sql(f"{FREEZE} {HOUR}")
    insert(sql, [(1, "a", 0)])
    refuses(anna, f"{RECOMPUTE} time < 5", "owner and the administrator can see")
    assert status(sql)["frozen_before"] == HOUR
    assert "hourly" not in create_user(trial, "bert", "DELETE ON plant.meters").response("DELETE FROM meters")
    sql("SET SYSTEM TO READONLY")
    for statement in statements:
        refuses(sql, statement, "read-only")
