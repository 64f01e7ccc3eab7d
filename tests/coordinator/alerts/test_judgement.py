"""Which readings and times an alert judges, and what it says about the devices that it cannot judge."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.coordinator.alerts.harness import DAY, HOOK, HOUR, MINUTE, SECOND, AlertTrial
from tests.support.alert_model import RULES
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


@pytest.mark.parametrize(
    ("definition", "count", "reason"),
    [
        (
            "load > 5 UNTIL load < max_temp",
            2,
            "max_temp is missing or not a number for 1 device (such as site east, unit bare); "
            "load has no value for 1 device (such as site east, unit gate)",
        ),
        ("load > 5 AND site = 'north' UNTIL load < max_temp", 0, None),
        ("load > max_temp AND max_temp IS NOT NULL UNTIL load < max_temp - 1", 0, None),
        ("load > 5 AND load IS NOT NULL", 0, None),
        ("load > 5 AND site = 'north' UNTIL door", 1, "door has no value for 1 device (such as site north, unit full)"),
        ("load > 5 OR temp > 5", 1, "load has no value for 1 device (such as site east, unit gate)"),
        ("load > 5 AND hour(time) = 13", 1, "load has no value for 1 device (such as site east, unit gate)"),
        ("SILENT(load) FOR 1h", 2, "load has no value for 2 devices (such as site east, unit gate)"),
        ("SILENT() FOR 1h", 1, "no row has arrived for 1 device (such as site south, unit planned)"),
        ("SILENT(load) AND site = 'north' FOR 1h", 0, None),
    ],
)
def test_a_device_that_could_not_begin_or_end_an_episode_counts(
    trial: AlertTrial, definition: str, count: int, reason: str | None
) -> None:
    trial.sql(
        "INSERT INTO rooms (time, site, unit, max_temp, load, door) VALUES (now(), 'north', 'full', '3', 4, NULL), "
        "(now(), 'east', 'bare', NULL, 1, true), (now(), 'east', 'gate', NULL, NULL, true)"
    )
    trial.sql("INSERT INTO rooms (time, site, unit, door) VALUES (1, 'south', 'planned', true)")
    trial.sql("DELETE FROM rooms WHERE site = 'south'")
    trial.sql(f"CREATE ALERT watch ON rooms WHEN {definition}")
    assert unjudged(trial.sql) == (count, reason)


def write_rows(trial: AlertTrial, columns: str, *rows: str) -> None:
    """Insert one row per minute from the epoch on. NaN stands for itself."""
    values = ", ".join(f"({minute * MINUTE}, 'a', {row})" for minute, row in enumerate(rows))
    trial.sql(f"INSERT INTO rooms (time, unit, {columns}) VALUES {values.replace('NaN', "CAST('NaN' AS DOUBLE)")}")


@pytest.mark.parametrize(
    ("definition", "expected"),
    [
        ("load > 5 OR temp > 90 FOR 2m", [(4, 7), (8, None)]),
        ("load > 5 AND temp < 60", [(2, 3), (4, 7)]),
        ("temp NOT BETWEEN 0 AND 90", [(8, None)]),
        ("isnan(temp) AND load < 5", [(1, 2), (3, 4), (7, 8), (9, None)]),
    ],
)
def test_nan_in_one_field_does_not_hide_the_others(
    trial: AlertTrial, definition: str, expected: list[tuple[int, int | None]]
) -> None:
    loads = ["NULL, 6", "NULL, 2", "NaN, 20", "NULL, 20", "NULL, 20", "NULL, 2"]
    write_rows(trial, "temp, load", "50, 1", "NaN, NULL", *loads, "95, NULL", "NaN, 1", "NULL, 1")
    trial.sql(f"CREATE ALERT both ON rooms WHEN {definition}")
    assert episodes(trial, "both", "time, end_time") == [
        (start * MINUTE, end and end * MINUTE) for start, end in expected
    ]


def test_a_value_that_nan_replaces_no_longer_lasts(trial: AlertTrial) -> None:
    write_rows(trial, "temp, load", "1, 1", "95, 1", *["NULL, 1"] * 60, "NaN, 1", "2, 1")
    trial.sql("CREATE ALERT both ON rooms WHEN temp > 90 AND load > 5")
    trial.sql(f"INSERT INTO rooms (time, unit, load) VALUES ({62 * MINUTE + 1}, 'a', 9)")
    assert episodes(trial, "both") == [("a", 62 * MINUTE + 1, 63 * MINUTE)]
    write_rows(trial, "temp, load", "1, 1", "NaN, 1")
    assert episodes(trial, "both") == []


@pytest.mark.parametrize(
    ("condition", "worst"),
    [
        ("temp > 50 OR load > 5", 9),
        ("temp > 50 OR door", None),
        ("temp > 50 OR load = 7", 7),
        ("NOT (temp <= 50 AND load <= 5)", 9),
        ("(temp > 2 AND NOT door) OR load > 6", 9),
        ("door AND (temp < -5 OR temp > 3)", 40),
        ("load > 5 AND load < 100", 9),
        ("mode = 'off' OR door", "true"),
    ],
)
def test_the_worst_value_is_one_that_meets_the_condition(trial: AlertTrial, condition: str, worst: object) -> None:
    write_rows(trial, "temp, load, door, mode", "4, 7, true, 'on'", "40, 9, true, 'on'", "5, 8, true, 'on'")
    trial.sql(f"CREATE ALERT bad ON rooms WHEN {condition}")
    assert episodes(trial, "bad", "time, worst") == [(0, worst)]


@pytest.mark.parametrize("definition", ["SILENT(temp) FOR 20s", "temp > 5 FOR 20s"])
def test_resume_watches_a_device_that_sends_nothing(trial: AlertTrial, definition: str) -> None:
    trial.write("dead", (HOUR, 9))
    trial.sql(f"CREATE ALERT watch ON rooms WHEN {definition} NOTIFY hook")
    trial.until_told(("dead", "open"))
    trial.sql("ALTER ALERT watch RETIRE WHERE unit = 'dead'")
    trial.until_told(("dead", "open"), ("dead", "ended"))
    before = trial.now
    trial.sql("ALTER ALERT watch RESUME WHERE unit = 'dead'")
    after = trial.now
    trial.until_told(("dead", "open"), ("dead", "ended"), ("dead", "open"), within_ms=MINUTE)
    _, (_, start, end) = episodes(trial, "watch")
    assert (before <= start <= after, end) == (True, None)
    trial.sql(f"DELETE FROM rooms WHERE time < {before - 30 * MINUTE}")
    assert episodes(trial, "watch") == []


@pytest.mark.slow
def test_the_episode_of_a_resumed_device_outlives_its_readings(trial: AlertTrial) -> None:
    trial.sql(f"ALTER TABLE rooms SET PROPERTIES TTL={HOUR}")
    trial.write("dead", (55 * MINUTE, 9))
    trial.sql("CREATE ALERT quiet ON rooms WHEN SILENT(temp) FOR 20s")
    trial.sql("ALTER ALERT quiet RETIRE WHERE unit = 'dead'")
    trial.sql("ALTER ALERT quiet RESUME WHERE unit = 'dead'")
    trial.wait(6 * MINUTE)
    found = episodes(trial, "quiet")
    assert [end is None for *_, end in found] == [False, True]
    trial.restart_all()
    assert (episodes(trial, "quiet"), unjudged(trial.sql)) == (found, (0, None))


@pytest.mark.slow
def test_retire_on_a_view_ends_an_episode_with_the_last_window_that_counts(trial: AlertTrial) -> None:
    sql, window = trial.sql, 5 * MINUTE
    trial.wait(window - trial.now % window + 2 * MINUTE)
    start = trial.now // window * window
    rows = [(start - window, "recovers", 1), (start, "recovers", 99), (start, "fails", 1)]
    sql(f"INSERT INTO rooms (time, unit, load) VALUES {', '.join(map(str, rows))}")
    sql(
        "CREATE MATERIALIZED VIEW output AS "
        "SELECT date_bin(5m, time) AS time, unit, sum(load) AS parts FROM rooms GROUP BY 1, 2"
    )
    sql("CREATE ALERT low ON output WHEN parts < 50 NOTIFY hook")
    trial.until_told(("recovers", "open"))
    sql("ALTER ALERT low RETIRE WHERE unit IN ('recovers', 'fails')")
    trial.until_told(("recovers", "open"), ("recovers", "ended"))
    told_end = datetime.fromisoformat(trial.messenger.episodes(HOOK)[-1]["end"]).timestamp() * 1000
    trial.wait(window)
    assert (episodes(trial, "low"), told_end, len(trial.told())) == ([("recovers", start - window, start)], start, 2)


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
    assert unjudged(sql) == (5, reason)
    trial.poll(lambda: trial.messenger.bodies(HOOK, "unjudged"), 2 * MINUTE)
    trial.wait(5 * SECOND)  # until the delivery is recorded
    trial.restart_all()
    trial.wait(3 * MINUTE)
    (message,) = trial.messenger.bodies(HOOK, "unjudged")
    assert (message["alert"], message["devices"], message["reason"]) == ("plant.warm", 5, reason)

    sql("CREATE USER anna 'Secret-12345678'")
    sql("GRANT SELECT ON plant.warm WHERE site = 'north' TO USER anna")
    assert unjudged(SqlSession(trial, user="anna")) == (None, None)
    sql("UPDATE rooms SET max_temp = '30' WHERE unit IN ('comma', 'bare')")
    sql("ALTER ALERT warm RETIRE WHERE unit IN ('broken', 'gate')")
    trial.write("text", (0, 5), site="east")
    trial.wait(MINUTE)  # a first limit applies backward, and a corrected one from the next reading on
    assert unjudged(sql) == (1, "max_temp is missing or not a number for 1 device (such as site north, unit comma)")
    trial.write("comma", (0, 5))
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
    assert len(sql("PREVIEW ALERT ON output WHEN parts < 50 SINCE now() - 1d WITH (wait=NONE)")) == 2

    trial.wait(window + 20 * SECOND)
    assert episodes(trial, "low") == []
    produce(start + window - 1, "a", 40)
    produce(start + window, "b", 1)
    trial.until_told(("b", "open"), within_ms=2 * MINUTE)
    assert episodes(trial, "low", "unit, time, end_time, worst") == [("b", start, None, 20)]
    assert episodes(trial, "patient") == sql("PREVIEW ALERT ON output WHEN parts < 50 WITH (wait=10m)") == []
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
    previewed = trial.sql(f"PREVIEW ALERT ON rooms WHEN {condition} WITH (time_zone='Asia/Kathmandu')")
    assert [(unit, start, end) for start, _, unit, end, _ in previewed] == episodes(trial, "off")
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


@pytest.mark.parametrize(("properties", "advice"), [("wait=5m", "materialized view"), ("TTL=5", "use SINCE")])
def test_a_preview_refuses_a_property_without_effect(trial: AlertTrial, properties: str, advice: str) -> None:
    with pytest.raises(CallerError, match=advice):
        trial.sql(f"PREVIEW ALERT ON rooms WHEN temp > 1 WITH ({properties})")


def test_the_model_follows_the_manual() -> None:
    manual = " ".join(
        " ".join(
            (Path(__file__).parents[3] / "docs" / name).read_text() for name in ("alerts.md", "alert-reference.md")
        ).split()
    )
    assert [rule for rule in RULES if rule not in manual] == []
