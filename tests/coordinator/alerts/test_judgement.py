"""Which readings and times an alert judges, and what it says about the devices that it cannot judge."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.coordinator.alerts.harness import DAY, HOOK, MINUTE, SECOND, AlertTrial
from tests.support.simulated_sessions import SqlSession


@pytest.fixture
def trial() -> Iterator[AlertTrial]:
    with AlertTrial() as trial:
        yield trial


def episodes(trial: AlertTrial, alert: str, columns: str = "unit, time, end_time") -> list[tuple]:
    trial.sql(f"REFRESH ALERT {alert}")
    return trial.sql(f"SELECT {columns} FROM {alert} ORDER BY 1, time")


def unjudged(sql: SqlSession) -> tuple:
    (row,) = sql("SELECT unjudged_devices, unjudged_reason FROM information_schema.alerts")
    return row


@pytest.mark.parametrize(
    ("condition", "error"),
    [
        ("100 / load > 20", "division by zero"),
        ("2147483647 - 4 + (4 - load) + (5 - load) > 2147483645", "overflow"),
        ("CAST(mode AS INT32) < 5", "n/a"),
    ],
)
def test_an_error_affects_only_its_reading(trial: AlertTrial, condition: str, error: str) -> None:
    start = trial.now - DAY
    loads = {"a": [3, 0, 3, 9], "b": [9, 0, 3], "c": [9, 0]}
    rows = (
        f"({start + minute * MINUTE}, '{unit}', {load}, '{load or 'n/a'}')"
        for unit, values in loads.items()
        for minute, load in enumerate(values)
    )
    trial.sql(f"INSERT INTO rooms (time, unit, load, mode) VALUES {', '.join(rows)}")
    trial.sql(f"CREATE ALERT slow ON rooms WHEN {condition} NOTIFY hook")
    expected = [("a", start, start + 3 * MINUTE), ("b", start + 2 * MINUTE, None)]
    assert episodes(trial, "slow") == expected
    assert [(row[2], *row[:1]) for row in trial.sql(f"PREVIEW ALERT ON rooms WHEN {condition}")] == [
        episode[:2] for episode in expected
    ]
    count, reason = unjudged(trial.sql)
    assert count == 1
    assert error in reason
    assert reason.endswith("for 1 device (such as unit c)")
    trial.sql("INSERT INTO rooms (time, unit, load, mode) VALUES (now(), 'c', 0, 'n/a'), (now(), 'd', 3, '3')")
    trial.until_told(("b", "open"), ("d", "open"), within_ms=45 * SECOND)


@pytest.mark.parametrize(
    ("condition", "expected"),
    [
        ("temp > 5 OR (load <> 0 AND 100 / load > 20)", [(1, 2), (3, 4)]),
        ("temp > 5 OR 100 / load > 20", [(1, 2), (3, None)]),
        ("load <> 0 AND 100 / load > 20", [(3, 4)]),
        ("NOT (load <> 0 AND 100 / load <= 20)", [(1, 2), (3, None)]),
        ("temp > 5 UNTIL 100 / (load - 9) > 0 OR temp < 2", [(1, 2)]),
    ],
)
def test_another_part_of_a_condition_decides_despite_an_error(
    trial: AlertTrial, condition: str, expected: list[tuple[int, int | None]]
) -> None:
    rows = ", ".join(f"({time}, 'a', {row})" for time, row in enumerate(["1, 9", "9, 0", "1, 9", "1, 3", "1, 0"]))
    trial.sql(f"INSERT INTO rooms (time, unit, temp, load) VALUES {rows}")
    trial.sql(f"CREATE ALERT guarded ON rooms WHEN {condition}")
    assert episodes(trial, "guarded", "time, end_time") == expected


@pytest.mark.parametrize(
    ("condition", "count"),
    [
        ("temp > max_temp", 4),
        ("temp > max_temp AND max_temp IS NOT NULL AND NOT isnan(temp)", 1),
        ("temp > 30 OR load > 5", 1),
        ("temp > 0 AND load > 5", 4),
    ],
)
def test_only_unwatched_devices_count(trial: AlertTrial, condition: str, count: int) -> None:
    trial.sql(
        "INSERT INTO rooms (time, unit, max_temp, temp) VALUES (1, 'typo', '5,5', 9), (1, 'bare', NULL, 9), "
        "(1, 'broken', '5', CAST('NaN' AS DOUBLE)), (1, 'new', NULL, 1)"
    )
    trial.sql(f"CREATE ALERT warm ON rooms WHEN {condition}")
    assert unjudged(trial.sql)[0] == count


@pytest.mark.slow
def test_receivers_hear_once_of_devices_that_cannot_be_judged(trial: AlertTrial) -> None:
    sql = trial.sql
    sql("ALTER TABLE rooms ADD COLUMN temp__string STRING")
    sql(
        "INSERT INTO rooms (time, site, unit, max_temp, temp) VALUES (now() - 1h, 'north', 'fine', '8', 4), "
        "(now() - 1h, 'north', 'comma', '-15,5', 20), (now() - 1h, 'east', 'bare', NULL, 20), "
        "(now() - 1h, 'east', 'text', '8', 4), (now() - 1h, 'east', 'broken', '8', CAST('NaN' AS DOUBLE))"
    )
    sql("INSERT INTO rooms (time, site, unit, temp__string) VALUES (now(), 'east', 'text', '20')")
    sql("INSERT INTO rooms (time, site, unit, door) VALUES (now(), 'east', 'gate', true)")
    sql("CREATE ALERT warm ON rooms WHEN temp > max_temp NOTIFY hook")
    reason = (
        "the values of temp go to temp__string for 1 device (such as site east, unit text); "
        "max_temp is missing or not a number for 2 devices (such as site east, unit bare); "
        "temp is NaN for 1 device (such as site east, unit broken)"
    )
    assert unjudged(sql) == (4, reason)
    trial.poll(lambda: trial.messenger.bodies(HOOK, "unjudged"), 2 * MINUTE)
    trial.wait(5 * SECOND)  # until the delivery is recorded
    trial.restart_all()
    trial.wait(3 * MINUTE)
    (message,) = trial.messenger.bodies(HOOK, "unjudged")
    assert (message["alert"], message["devices"], message["reason"]) == ("plant.warm", 4, reason)

    sql("CREATE USER anna 'Secret-12345678'")
    sql("GRANT SELECT ON plant.warm WHERE site = 'north' TO USER anna")
    assert unjudged(SqlSession(trial, user="anna")) == (None, None)
    sql("UPDATE rooms SET max_temp = '30' WHERE unit IN ('comma', 'bare')")
    sql("ALTER ALERT warm RETIRE WHERE unit = 'broken'")
    trial.write("text", (0, 5), site="east")
    trial.wait(MINUTE)
    assert unjudged(sql) == (0, None)


@pytest.mark.slow
def test_a_window_counts_once_it_is_complete(trial: AlertTrial) -> None:
    sql, window = trial.sql, 5 * MINUTE
    trial.wait(window - trial.now % window + 10 * SECOND)
    start = trial.now // window * window

    def produce(time: int, unit: str, parts: int) -> None:
        sql(f"INSERT INTO rooms (time, unit, load) VALUES ({time}, '{unit}', {parts})")

    produce(start - 2 * window, "a", 60)
    produce(start, "a", 20)
    produce(start, "b", 20)
    sql(
        "CREATE MATERIALIZED VIEW output AS "
        "SELECT date_bin(5m, time) AS time, unit, sum(load) AS parts FROM rooms GROUP BY 1, 2"
    )
    sql("CREATE ALERT low ON output WHEN parts < 50 FOR 5m NOTIFY hook")
    sql("CREATE ALERT budget ON output WHEN parts BETWEEN 10 AND 30 WITH (wait=NONE)")
    sql("CREATE ALERT patient ON output WHEN parts < 50 WITH (wait=10m)")
    assert sql("SHOW CREATE ALERT budget")[0][1].endswith(", wait=NONE)")
    assert sql("SHOW CREATE ALERT patient")[0][1].endswith(", wait=10m)")
    assert episodes(trial, "budget") == [("a", start, None), ("b", start, None)]
    assert episodes(trial, "low") == sql("PREVIEW ALERT ON output WHEN parts < 50") == []

    trial.wait(window + 20 * SECOND)
    assert episodes(trial, "low") == []
    produce(start + window - 1, "a", 40)
    produce(start + window, "b", 1)
    trial.until_told(("b", "open"), within_ms=2 * MINUTE)
    assert episodes(trial, "low", "unit, time, end_time, worst") == [("b", start, None, 20)]
    assert episodes(trial, "patient") == []
    sql("ALTER ALERT low RETIRE WHERE unit = 'b'")
    trial.until_told(("b", "open"), ("b", "ended"))


@pytest.mark.slow
def test_mutes_restarts_and_lateness_follow_the_windows_of_a_view(trial: AlertTrial) -> None:
    sql = trial.sql
    sql(
        "CREATE MATERIALIZED VIEW output AS "
        "SELECT date_bin(1m, time) AS time, unit, sum(load) AS parts FROM rooms GROUP BY 1, 2"
    )
    sql("CREATE ALERT low ON output WHEN parts < 2 NOTIFY hook")
    with pytest.raises(CallerError, match="at least FOR 2m"):
        sql("CREATE ALERT quiet ON output WHEN SILENT() FOR 90s")
    trial.wait(MINUTE - trial.now % MINUTE - 5 * SECOND)
    start = trial.now + 5 * SECOND
    sql("ALTER ALERT low MUTE FOR 130s")
    rows = [(0, "muted", 0), (1, "muted", 2), (3, "short", 0), (4, "short", 2), (8, "buffered", 1)]
    values = ", ".join(f"({start + minute * MINUTE}, '{unit}', {load})" for minute, unit, load in rows)
    sql(f"INSERT INTO rooms (time, unit, load) VALUES {values}")
    trial.wait(8 * MINUTE)
    assert trial.told() == [("short", "open"), ("short", "ended")]
    assert not any(episode["late"] for episode in trial.messenger.episodes(HOOK))

    trial.crash(1)
    trial.wait(3 * MINUTE)
    trial.restart(1)
    trial.wait(40 * SECOND)
    sql(f"INSERT INTO rooms (time, unit, load) VALUES ({start + 8 * MINUTE + 30 * SECOND}, 'buffered', 1)")
    assert [unit for unit, *_ in episodes(trial, "low")] == ["muted", "short"]
    assert len(trial.told()) == 2


def test_an_alert_fails_if_its_view_is_stopped_after_a_restart(trial: AlertTrial) -> None:
    sql = trial.sql
    sql("CREATE MATERIALIZED VIEW loads AS SELECT date_bin(1m, time) AS time, max(load) AS peak FROM rooms GROUP BY 1")
    sql("CREATE ALERT high ON loads WHEN peak > 5")
    sql("ALTER TABLE rooms DROP COLUMN load")
    trial.restart_all()
    trial.wait(10 * SECOND)
    assert sql("SELECT state FROM information_schema.alerts") == [("FAILING",)]
    sql("UNDO 1")
    assert episodes(trial, "high", "time") == []


def test_a_silence_counts_only_within_its_hours(trial: AlertTrial) -> None:
    zone = ZoneInfo("Asia/Kathmandu")
    today = datetime.fromtimestamp(trial.now / 1000, UTC).astimezone(zone).replace(hour=0, minute=0, second=0)

    def at(days_ago: int, hour: float) -> int:
        return int((today - timedelta(days=days_ago, hours=-hour)).timestamp()) * 1000

    hours = [6 + quarter / 4 for quarter in range(49)]
    awake = {
        "steady": [at(day, hour) for day in (3, 2, 1) for hour in hours],
        "asleep": [at(3, hour) for hour in hours],
        "tripped": [at(day, hour) for day in (3, 2, 1) for hour in hours if day != 2 or hour <= 11],
        "brief": [at(day, hour) for day in (3, 2, 1) for hour in hours if 9.2 < hour < 15.8],
    }
    rows = ", ".join(f"({time}, '{unit}', 1)" for unit, times in awake.items() for time in times)
    trial.sql(f"INSERT INTO rooms (time, unit, temp) VALUES {rows}")
    assert trial.now < at(0, 9)
    condition = "SILENT(temp) AND hour(time) BETWEEN 9 AND 15 AND unit <> 'x' FOR 30m"
    trial.sql(f"CREATE ALERT off ON rooms WHEN {condition} NOTIFY hook WITH (time_zone='Asia/Kathmandu')")
    assert episodes(trial, "off") == [("asleep", at(3, 18), None), ("tripped", at(2, 11), at(1, 6))]
    trial.until_told(("asleep", "open"))
    assert len(trial.sql("PREVIEW ALERT ON rooms WHEN SILENT(temp) AND extract(DOW FROM time) > 9 FOR 30m")) == 0


@pytest.mark.parametrize(
    ("definition", "advice"),
    [
        ("SILENT() AND time > 2024-01-01 FOR 1m", "only the HOUR"),
        ("SILENT() AND minute(time) < 5 FOR 1m", "only the HOUR"),
        ("SILENT() AND (hour(time) > 5 OR site = 'a') FOR 1m", "another AND"),
        ("SILENT() AND hour(time) BETWEEN 22 AND 6 FOR 1m", "for a night"),
        ("temp > 1 WITH (wait=5m)", "materialized view"),
        ("temp > 1 WITH (wait=300)", "a duration such as 10m"),
    ],
)
def test_a_definition_that_would_mislead_is_refused(trial: AlertTrial, definition: str, advice: str) -> None:
    with pytest.raises(CallerError, match=advice):
        trial.sql(f"CREATE ALERT wrong ON rooms WHEN {definition}")
