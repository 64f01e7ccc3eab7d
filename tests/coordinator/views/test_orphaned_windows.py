"""CREATE OR REPLACE keeps the rows of a view that are the last record of a dropped source."""

import pytest

from iotdb_cluster.coordinator.views import orphaned_windows
from tests.coordinator.views.support import CREATE_HOURLY, HOUR, WEEK, insert, refreshed, start_of_next_hour, status
from tests.support.simulated_backups import run_job
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

REPLACE_HOURLY = CREATE_HOURLY.replace("CREATE", "CREATE OR REPLACE")
HELD = (
    "CREATE OR REPLACE MATERIALIZED VIEW hourly AS SELECT window_start AS time, meter, max(kw) AS kw "
    "FROM HOLD(DATA => meters, SIZE => '1 hour', MAX_AGE => '2 hours') GROUP BY 1, 2"
)
LOCAL = REPLACE_HOURLY.replace("date_bin(1h, time)", "date_trunc('day', time, 'Europe/Berlin')")


def restore_meters(trial: Trial, sql: SqlSession) -> None:
    sql("DROP TABLE meters")
    assert not run_job(trial, "restore", repository="/backup", database="plant", table="meters")["failure"]


@pytest.mark.parametrize("replace", [REPLACE_HOURLY, HELD, LOCAL], ids=["plain", "hold", "local days"])
def test_rows_since_the_backup_are_frozen(
    trial: Trial, sql: SqlSession, replace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(orphaned_windows, "COMPARED_CELLS_MAX", 5)
    insert(sql, [(0, "a", 1), (9 * WEEK, "a", 9)])
    sql(replace)
    assert not run_job(trial, "backup", repository="/backup")["failure"]
    before = refreshed(sql)
    restore_meters(trial, sql)
    assert not sql.response(replace)
    assert (refreshed(sql), status(sql)["frozen_before"]) == (before, None)

    insert(sql, [(1, "a", 3), (WEEK, "a", 5)])
    before = refreshed(sql)
    restore_meters(trial, sql)
    assert "are now frozen" in sql.response(replace)
    assert refreshed(sql) == before
    insert(sql, [(9 * WEEK, "a", 10)])
    assert refreshed(sql)[-1][2] == 10


def test_current_window_is_not_frozen(trial: Trial, sql: SqlSession) -> None:
    now = start_of_next_hour(trial)
    sql(CREATE_HOURLY)
    assert not run_job(trial, "backup", repository="/backup")["failure"]
    insert(sql, [(now - HOUR, "a", 1), (now, "a", 2)])
    refreshed(sql)
    restore_meters(trial, sql)
    assert "current window cannot be frozen" in sql.response(REPLACE_HOURLY)
    insert(sql, [(now + 1, "a", 4)])
    assert refreshed(sql) == [(now - HOUR, "a", 1), (now, "a", 4)]
    assert status(sql)["state"] == "CURRENT"
