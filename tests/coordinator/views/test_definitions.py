"""Replacing the query of a materialized view, and the time zone in its definition."""

import random
from typing import Any

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.schema.changes import SchemaChanges
from tests.coordinator.views.support import (
    CREATE_HOURLY,
    DAY,
    HOUR,
    WEEK,
    insert,
    refreshed,
    refuses,
    start_of_next_hour,
)
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

REPLACE_HOURLY = CREATE_HOURLY.replace("CREATE", "CREATE OR REPLACE")


def test_view_gains_fields_and_keeps_its_frozen_rows(trial: Trial, sql: SqlSession) -> None:
    now = start_of_next_hour(trial)
    old = now - 5 * HOUR
    insert(sql, [(old, "a", 1), (old + 1, "a", 3), (now, "a", 4), (now + 1, "a", 8)])
    sql(CREATE_HOURLY)
    sql("CREATE MATERIALIZED VIEW sums AS SELECT date_bin(1h, time), sum(kw) AS kw FROM hourly GROUP BY 1")
    sql(f"ALTER TABLE meters SET PROPERTIES TTL={2 * HOUR}")
    refuses(sql, "ALTER MATERIALIZED VIEW hourly ADD COLUMN peak DOUBLE", "CREATE OR REPLACE")
    sql(REPLACE_HOURLY.replace("avg(kw) AS kw", "max(kw) AS peak, avg(kw) AS kw, count(*) AS n"))
    trial.restart_all()
    assert [name for name, *_ in sql("DESC hourly")] == ["time", "meter", "peak", "kw", "n"]
    assert refreshed(sql) == [(old, "a", None, 2, None), (now, "a", 8, 6, 2)]
    assert refreshed(sql, "sums") == [(old, 2), (now, 6)]


def test_replacement_cannot_remove_or_reinterpret_stored_values(sql: SqlSession) -> None:
    statement = REPLACE_HOURLY.replace("meter,", "meter, model,").replace("1, 2", "ALL")
    sql(statement)
    for old, new, reason in (
        ("AS kw", "AS mean", "same columns"),
        ("avg(kw)", "max(kw) AS peak, count(*)", "same columns"),
        ("model,", "model, note,", "can only add fields"),
        ("meter, model", "model, meter", "tags in the same order"),
        ("AS kw", "AS kw, min(kw) AS x, max(kw) AS x", "already exists"),
    ):
        refuses(sql, statement.replace(old, new), reason)
    assert [name for name, *_ in sql("DESC hourly")] == ["time", "meter", "model", "kw"]


def test_definition_names_its_time_zone(trial: Trial, sql: SqlSession) -> None:
    creator = SqlSession(trial)
    creator.session.zone = "Asia/Tokyo"
    statement = REPLACE_HOURLY.replace("date_bin(1h, time)", "date_trunc('day', time)")
    insert(sql, [(DAY, "a", 1)])
    creator(statement)
    refuses(sql, statement, r"zone Asia/Tokyo, and this statement Z: add WITH \(time_zone='Asia/Tokyo'\)")
    sql(statement.replace(" AS SELECT", " WITH (time_zone='Asia/Tokyo') AS SELECT"))
    ((_, definition),) = sql("SHOW CREATE MATERIALIZED VIEW hourly")
    sql("DROP MATERIALIZED VIEW hourly")
    with pytest.raises(CallerError, match="time_zone must be"):
        sql(definition.replace("Tokyo", "Atlantis"))
    sql(definition)
    assert refreshed(sql) == [(DAY - 9 * HOUR, "a", 1)]


def test_scattered_rows_are_removed_with_about_one_delete_per_window(
    sql: SqlSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(1)
    rows = [(WEEK + hour * HOUR, f"m{meter:02}", rng.randrange(100)) for hour in range(24) for meter in range(50)]
    insert(sql, rows)
    sql(CREATE_HOURLY)
    assert refreshed(sql) == rows
    delete_in = SchemaChanges.delete_in
    deletes = []

    async def count_delete(*arguments: Any) -> bool:
        deletes.append(arguments)
        return await delete_in(*arguments)

    monkeypatch.setattr(SchemaChanges, "delete_in", count_delete)
    sql(f"{REPLACE_HOURLY} HAVING avg(kw) > 50")
    assert refreshed(sql) == [row for row in rows if row[2] > 50]
    assert len(deletes) <= 30
    deletes.clear()
    sql("DELETE FROM meters WHERE meter IN ('m03', 'm04')")
    assert refreshed(sql) == [row for row in rows if row[2] > 50 and row[1] not in ("m03", "m04")]
    assert len(deletes) == 2  # one in the source, and one in the view
