"""Rows are discarded if their view's definition, its privileges or the cluster's mode change while they are read."""

import pytest

from iotdb_cluster.coordinator.views.reads import RollupReads
from tests.coordinator.views.support import CREATE_HOURLY, HOUR, create_user, insert, refuses, stored

REPLACE = CREATE_HOURLY.replace("CREATE", "CREATE OR REPLACE") + " HAVING 1 / (count(*) - 1) > 0"  # fails for one row
REVOKE, READ_ONLY = "REVOKE SELECT ON DATABASE plant FROM USER anna", "SET SYSTEM TO READONLY"


@pytest.mark.parametrize(
    ("condition", "change", "reason"),
    [
        ("", REVOKE, "lacks the SELECT privilege"),
        ("", REPLACE, "cannot refresh"),
        ("WHERE time = 0", REVOKE, "cannot refresh .* lacks the SELECT privilege"),
        ("WHERE time = 0", REPLACE, "run it again"),
        ("WHERE time = 0", READ_ONLY, "run it again"),
    ],
    ids=["revoked", "replaced", "range revoked", "range replaced", "range read-only"],
)
def test_rows_that_were_read_before_a_change_are_not_stored(trial, sql, monkeypatch, condition, change, reason):
    stored_rows = RollupReads.stored_rows

    async def change_after_reading(*arguments):
        monkeypatch.undo()
        rows = await stored_rows(*arguments)
        await sql.rows(change)
        return rows

    create_user(trial, "anna", "CREATE, SELECT ON DATABASE plant")(CREATE_HOURLY)
    keeper = create_user(trial, "keeper", "ALTER ON plant.hourly")
    sql(f"ALTER MATERIALIZED VIEW hourly FREEZE BEFORE {HOUR if condition else 0}")
    monkeypatch.setattr(RollupReads, "stored_rows", change_after_reading)
    insert(sql, [(0, "a", 1)])
    refuses(keeper, f"REFRESH MATERIALIZED VIEW hourly {condition}", reason)
    if change == REPLACE:
        sql("ALTER MATERIALIZED VIEW hourly ACCEPT GAPS")  # of the first fill
    assert stored(sql) == []
