"""The statements about alerts and receivers, their privileges, and how alerts follow changes of their sources."""

from __future__ import annotations

import logging
from collections.abc import Iterator

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.password_masking import without_passwords
from iotdb_cluster.runtime.world import replace_file
from tests.coordinator.alerts.harness import DAY, HOOK, HOUR, MINUTE, SECOND, AlertTrial
from tests.support.simulated_backups import files_below, run_job
from tests.support.simulated_sessions import SqlSession

WARM = "CREATE ALERT warm ON rooms WHEN temp > -15 FOR 5m NOTIFY hook"


@pytest.fixture
def trial() -> Iterator[AlertTrial]:
    with AlertTrial() as cluster:
        yield cluster


@pytest.fixture(scope="module")
def shared() -> Iterator[AlertTrial]:
    with AlertTrial() as cluster:
        cluster.sql(WARM)
        cluster.sql("CREATE VIEW saved AS SELECT * FROM rooms")
        cluster.write("a", (0, -20))
        yield cluster


def episodes(sql: SqlSession, columns: str = "unit, worst", alert: str = "warm") -> list[tuple]:
    sql(f"REFRESH ALERT {alert}")
    return sql(f"SELECT {columns} FROM {alert} ORDER BY 1, 2")


@pytest.mark.parametrize(
    ("statement", "error"),
    [
        ("CREATE ALERT x ON rooms WHEN tmp > max_temp", "tmp"),
        ("CREATE ALERT x ON rooms WHEN temp", "BOOLEAN"),
        ("CREATE ALERT x ON rooms WHEN tmp > 5", "'tmp' does not exist: see DESC plant.rooms"),
        ("CREATE ALERT x ON rooms WHEN 'temp > 5'", "not STRING: write a comparison"),
        ("CREATE ALERT x ON rooms WHEN temp > 5 UNTIL 4.5", "not DOUBLE: write a comparison"),
        ("CREATE ALERT x ON rooms WHEN temp > 5 5m", "put FOR before the duration"),
        ("CREATE ALERT x ON rooms WHEN temp > 5 5m UNTIL temp < 4", "at or near: 5m. Join"),
        ("CREATE ALERT x ON rooms WHEN temp > FOR 5m", "at or near: the end of the condition. Join"),
        ("CREATE ALERT x ON rooms WHEN SILENT FOR 5m", "write SILENT(field)"),
        ("CREATE ALERT x ON rooms WHEN site = 'north'", "must test a field"),
        ("CREATE ALERT x ON rooms WHEN temp > 5 FOR 5 minutes", "30s, 5m or 2h"),
        ("CREATE ALERT x ON rooms WHEN temp > 5 FOR 2y", "at most 366d"),
        ("CREATE ALERT x ON rooms WHEN avg(temp) > 5", "materialized view"),
        ("CREATE ALERT x ON rooms WHEN diff(temp) > 5", "materialized view"),
        ("CREATE ALERT x ON rooms WHEN temp > (SELECT max(load) FROM rooms)", "one reading at a time"),
        ("CREATE ALERT x ON rooms WHEN temp > 5 AND time > now() - 1h", "cannot have now()"),
        ("CREATE ALERT x ON rooms WHEN SILENT(temp)", "FOR 10m"),
        ("CREATE ALERT x ON rooms WHEN SILENT(unit) FOR 1m", "must be a field"),
        ("CREATE ALERT x ON rooms WHEN SILENT(temp) OR temp > 5 FOR 1m", "write SILENT(field)"),
        ("CREATE ALERT x ON rooms WHEN SILENT(temp) AND door FOR 1m", "'door' is a field"),
        ("CREATE ALERT x ON rooms WHEN SILENT(temp) FOR 1m UNTIL temp < 5", "remove UNTIL"),
        ("CREATE ALERT x ON rooms WHEN temp > 5 NOTIFY nobody", "see SHOW RECEIVERS"),
        ("CREATE ALERT x ON rooms WHEN temp > 5 NOTIFY 'https://host/s3cret'", "CREATE RECEIVER"),
        ("CREATE ALERT x ON rooms WHEN temp > 5 NOTIFY hook FOR 5m", "[NOTIFY receiver], in this order"),
        ("create or replace alert x on rooms when temp > 5 where site = 'north'", "AND site = 'north'"),
        ("PREVIEW ALERT x ON rooms WHEN temp > 5", "Write PREVIEW ALERT ON table"),
        ("ALTER ALERT warm UNMUTE", "RETIRE or RESUME"),
        ("ALTER ALERT warm NOTIFY hook", "run CREATE OR REPLACE ALERT"),
        ('CREATE RECEIVER r URL "https://host/s3cret"', "in single quotes"),
        ("ALTER RECEIVER hook SET URL 'https://host/s3cret'", "Write ALTER RECEIVER name URL"),
        ("CREATE SCREEN wall CHARTS 'database=plant&table=rooms'", "CHARTS ('database="),
        ("CREATE ALERT x ON saved WHEN temp > 5", "stores no rows"),
        ("CREATE ALERT warm ON rooms WHEN temp > 5", "alert 'plant.warm' already exists"),
        ("CREATE OR REPLACE ALERT rooms ON rooms WHEN temp > 5", "is not an alert"),
        ("CREATE OR REPLACE ALERT warm ON rooms WHEN mode = 'bad'", "drop the alert first"),
        ("CREATE OR REPLACE ALERT warm ON warm WHEN worst > 5", "from itself"),
        (
            "CREATE OR REPLACE MATERIALIZED VIEW warm AS SELECT date_bin(1h, time) AS time FROM rooms GROUP BY 1",
            "is not a materialized view",
        ),
        ("ALTER ALERT warm MUTE FOR 1h WHERE temp > 5", "=, IN and AND"),
        ("ALTER ALERT warm MUTE FOR 1h WHERE max_temp = '5'", "is not a tag"),
        ("ALTER ALERT warm RETIRE WHERE unit = 'A'", "case-sensitive"),
        ("ALTER ALERT warm RETIRE", "needs WHERE"),
        ("ALTER ALERT rooms MUTE FOR 1h", "is not an alert"),
        ("ALTER ALERT warm ADD COLUMN x DOUBLE", "its source determines its columns"),
        ("DROP TABLE warm", "write ALERT instead of TABLE"),
        ("DROP MATERIALIZED VIEW warm", "write ALERT instead of MATERIALIZED VIEW"),
        ("DROP ALERT rooms", "is not an alert"),
        ("DROP ALERT wram", "alert 'plant.wram' does not exist: see SHOW ALERTS"),
        ("ALTER ALERT wram MUTE FOR 1h", "alert 'plant.wram' does not exist"),
        ("ALTER ALERT wram RENAME TO hot", "alert 'plant.wram' does not exist"),
        ("REFRESH ALERT wram", "alert 'plant.wram' does not exist"),
        ("SHOW CREATE ALERT wram", "alert 'plant.wram' does not exist"),
        ("REFRESH MATERIALIZED VIEW warm WHERE time > 0", "is an alert"),
        ("INSERT INTO warm (time, worst) VALUES (1, 1)", "cannot be written"),
        ("DELETE FROM warm", "delete from its source"),
        ("DROP RECEIVER hook", "the alert 'plant.warm' notifies 'hook'"),
        ("CREATE RECEIVER hook URL 'https://host/s3cret'", "already exists"),
        ("CREATE RECEIVER r 'https://host/s3cret'", "URL"),
        ("CREATE RECEIVER r URL 'https://host/s3cret' WITH (heartbeat=1s)", "from 10s to 1d"),
        ("CREATE RECEIVER r URL 'https://host/s3cret' WITH (console='host')", "https://host"),
        ("CREATE VIEW v AS SELECT 1 CREATE RECEIVER r URL 'https://host/s3cret'", "by itself"),
    ],
)
def test_a_mistake_gets_advice_and_shows_no_secret(
    shared: AlertTrial, caplog: pytest.LogCaptureFixture, statement: str, error: str
) -> None:
    caplog.set_level(logging.INFO)
    with pytest.raises(CallerError) as failure:
        shared.sql(statement)
    assert error in failure.value.message
    assert "s3cret" not in failure.value.message + without_passwords(statement) + str(
        [vars(item) for item in caplog.records]
    )


def test_listings_describe_alerts_and_receivers(shared: AlertTrial) -> None:
    sql = shared.sql
    assert sql("SHOW RECEIVERS") == [("hook", "https://hooks.example", "READY", None, None)]
    (row,) = sql("SHOW ALERTS FROM plant")
    assert row[:11] == (
        "plant",
        "warm",
        "plant",
        "rooms",
        "temp",
        "temp > -15 FOR 5m",
        False,
        "hook",
        None,
        "root",
        "CURRENT",
    )
    assert row[13:] == (True, True, "[]", 0, None)
    assert sql("DROP ALERT IF EXISTS wram") == sql("ALTER ALERT IF EXISTS wram RENAME TO hot") == []
    assert sql("SHOW MATERIALIZED VIEWS") == []
    assert ("warm", "ALERT") in sql("SELECT table_name, table_type FROM information_schema.tables")
    ((_, definition),) = sql("SHOW CREATE ALERT warm")
    sql(definition.replace("CREATE", "CREATE OR REPLACE"))
    assert sql("SHOW CREATE ALERT warm") == [("warm", definition)]
    assert sql.message("TEST RECEIVER hook") == "Sent a test message to https://hooks.example."
    assert len(shared.messenger.bodies(HOOK, "test")) == 1


def test_a_preview_has_the_episodes_of_the_alert(trial: AlertTrial) -> None:
    trial.write("a", (9 * DAY, 7), (8 * DAY, -20), (2 * DAY, 4), (DAY, -20), (2 * HOUR, 1), (2 * HOUR - MINUTE, -20))
    trial.write("b", (HOUR, 3))
    for condition in ("temp > -15 FOR 5m", "SILENT(temp) FOR 10m"):
        trial.sql(f"CREATE OR REPLACE ALERT a ON rooms WHEN {condition}")
        stored = episodes(trial.sql, "*", "a")
        assert trial.sql(f"PREVIEW ALERT ON rooms WHEN {condition} SINCE now() - 30d") == stored
        assert trial.sql(f"PREVIEW ALERT ON rooms WHEN {condition}") == [
            row for row in stored if row[0] > trial.now - 7 * DAY
        ]
    assert len(stored) == 6


def test_a_customer_sees_only_their_devices(trial: AlertTrial) -> None:
    sql, customer = trial.sql, SqlSession(trial, user="acme")
    sql("CREATE USER acme 'change-me-2468'")
    sql("GRANT SELECT ON DATABASE plant WHERE site = 'east' TO USER acme")
    sql("GRANT CREATE ON DATABASE plant TO USER acme")
    trial.write("ours", (HOUR, 3), site="east")
    trial.write("theirs", (HOUR, 4))
    sql(WARM)
    sql("ALTER ALERT warm MUTE FOR 1h WHERE unit = 'theirs'")
    assert episodes(customer) == [("ours", 3)]
    for condition in ("temp > -15", "SILENT() FOR 1m"):
        assert [row[2] for row in customer(f"PREVIEW ALERT ON rooms WHEN {condition}")] == ["ours"]
    sql("CREATE ALERT named ON rooms WHEN temp > 0 AND unit = 'theirs'")
    assert "theirs" not in str(customer("SHOW ALERTS"))
    assert customer("SELECT table_name FROM information_schema.alerts WHERE condition IS NULL") == [("named",)]
    assert customer("SELECT DISTINCT may_alter, may_drop FROM information_schema.alerts") == [(False, False)]
    assert customer.code("SHOW CREATE ALERT named") == 803
    with pytest.raises(CallerError, match="condition can name devices"):
        customer("SHOW CREATE ALERT named")
    assert "temp >" in customer("SHOW CREATE ALERT warm")[0][1]
    assert customer("SHOW RECEIVERS") == []
    assert customer("SELECT receivers FROM information_schema.alerts WHERE table_name = 'warm'") == [("1 receiver",)]
    assert (
        customer.code("CREATE ALERT own ON rooms WHEN temp > 0") == customer.code("ALTER ALERT warm MUTE FOR 1h") == 803
    )


def test_an_alert_follows_renames_new_tags_wider_types_and_new_limits(trial: AlertTrial) -> None:
    sql = trial.sql
    sql("INSERT INTO rooms (time, site, unit, max_temp, load) VALUES (now() - 1h, 'north', 'a', '5', 7)")
    sql("CREATE ALERT warm ON rooms WHEN load > max_temp NOTIFY hook")
    for change in (
        "RENAME COLUMN load TO kw",
        "RENAME COLUMN unit TO box",
        "ALTER COLUMN kw TYPE DOUBLE",
        "ADD COLUMN worst TAG",
    ):
        sql(f"ALTER TABLE rooms {change}")
    sql("ALTER TABLE rooms RENAME TO boxes")
    sql("ALTER ALERT warm RENAME TO hot")
    sql("INSERT INTO boxes (time, site, box, worst, max_temp, kw) VALUES (now(), 'north', 'a', 'x', '8', 8.5)")
    assert episodes(sql, "worst, unit, worst_", "hot") == [(7, "a", None), (8.5, "a", "x")]
    assert sql("SELECT source_table, field FROM information_schema.alerts") == [("boxes", "kw")]
    sql("ALTER ALERT hot MUTE FOR 1m WHERE box = 'a'")
    sql("INSERT INTO boxes_history (time, site, box, max_temp) VALUES (0, 'north', 'a', '8')")
    assert episodes(sql, alert="hot") == [("a", 8.5)]
    trial.wait(20 * SECOND)
    assert trial.told()[-1] == ("a", "withdrawn")

    sql("CREATE OR REPLACE ALERT hot ON boxes WHEN kw > 1 NOTIFY hook")
    assert episodes(sql, alert="hot") == [("a", 7), ("a", 8.5)]
    sql("DROP ALERT hot")
    sql("UNDO 1")
    assert episodes(sql, alert="hot") == [("a", 7), ("a", 8.5)]


def test_alerts_work_on_views_and_on_a_table_without_tags(trial: AlertTrial) -> None:
    sql, tree = trial.sql, SqlSession(trial, tables=False)
    trial.write("a", (3 * HOUR, 2), (3 * HOUR, 2))
    tree(f"INSERT INTO root.line.press1 (time, bar, rpm) VALUES ({trial.now - HOUR}, 9.5, 1), ({trial.now}, 1.5, 1)")
    sql("CREATE VIEW presses (machine TAG, bar FIELD, rpm FIELD) AS root.line.**")
    sql(
        "CREATE MATERIALIZED VIEW hourly AS "
        "SELECT date_bin(1h, time) AS time, site, avg(temp) AS mean FROM rooms GROUP BY 1, 2"
    )
    sql("CREATE TABLE single (kw FLOAT)")
    sql("INSERT INTO single VALUES (now() - 1h, 2.5)")
    for name, definition, columns, expected in [
        ("a", "presses WHEN bar > 8 AND rpm > 0", "machine, worst", [("press1", 9.5)]),
        ("b", "presses WHEN SILENT(bar) FOR 10m", "machine, worst", [("press1", None)]),
        ("c", "hourly WHEN mean > 0", "site, worst", [("north", 2)]),
        ("d", "single WHEN kw > 1", "end_time, worst", [(None, 2.5)]),
        ("e", "single WHEN SILENT() FOR 10m", "end_time, worst", [(None, None)]),
    ]:
        sql(f"CREATE ALERT {name} ON {definition} NOTIFY hook")
        assert episodes(sql, columns, name) == expected
    sql("CREATE MATERIALIZED VIEW daily AS SELECT date_bin(1d, time) AS time, count(*) AS n FROM a GROUP BY 1")
    sql("REFRESH MATERIALIZED VIEW daily")
    assert sql("SELECT n FROM daily") == [(1,)]
    trial.poll(lambda: {"plant.c", "plant.d", "plant.e"} <= {body["alert"] for body in trial.messenger.bodies(HOOK)})


@pytest.mark.parametrize("precision", ["us", "ns"])
def test_finer_timestamps_give_the_same_messages(precision: str) -> None:
    with AlertTrial(timestamp_precision=precision) as trial:
        trial.sql(WARM)
        trial.sql("CREATE ALERT quiet ON rooms WHEN SILENT(temp) FOR 90s NOTIFY hook")
        trial.sql("INSERT INTO rooms (time, unit, temp) VALUES (now() - 6m, 'a', 4), (now() - 2m, 'a', 4)")
        trial.poll(lambda: len(trial.told()) == 3, 30 * SECOND)
        assert all(episode["start"].startswith("2023-11-14T22:") for episode in trial.messenger.episodes(HOOK))
        assert sorted(row[5] for row in trial.sql("SHOW ALERTS")) == ["SILENT(temp) FOR 90s", "temp > -15 FOR 5m"]


@pytest.mark.slow
def test_a_restored_copy_sends_nothing_until_it_is_resumed(trial: AlertTrial) -> None:
    trial.sql(WARM)
    trial.sql("CREATE ALERT quiet ON rooms WHEN SILENT(temp) FOR 10m NOTIFY hook")
    trial.write("a", (6 * MINUTE, 4), (0, 4))
    trial.until_told(("a", "open"))
    trial.wait(SECOND)
    assert not run_job(trial, "backup", repository="/backup").get("error")
    files = dict(files_below(trial.disk(1), "/backup"))

    assert not run_job(trial, "restore", repository="/backup", database="plant", new_database="copy").get("error")
    trial.sql(
        "INSERT INTO copy.rooms (time, site, unit, temp) VALUES (now() - 6m, 'north', 'b', 4), (now(), 'north', 'b', 4)"
    )
    trial.wait(30 * SECOND)
    assert trial.told() == [("a", "open")]
    trial.sql("ALTER ALERT copy.warm RESUME")
    trial.until_told(("a", "open"), ("b", "open"))

    with AlertTrial(2) as target:
        for statement in ("DROP RECEIVER hook", "DROP DATABASE plant", "PURGE UNDO"):
            target.sql(statement)
        target.simulation.nodes["node1"].clock.jump(HOUR)
        for path, data in sorted(files.items()):
            target.disk(1).make_directories(path.rpartition("/")[0])
            replace_file(target.disk(1), path, data)
        assert not run_job(target, "restore", repository="/backup").get("error")
        assert b"s3cret" not in target.state().dump()
        target.write("a", (0, -20))
        target.wait(30 * SECOND)
        assert (target.told(), target.sql("SHOW RECEIVERS")[0][2]) == ([], "PAUSED")
        target.sql(f"ALTER RECEIVER hook URL '{HOOK}'")
        target.until_told(("a", "ended"))
        assert target.messenger.episodes(HOOK)[0]["id"] == trial.messenger.episodes(HOOK)[0]["id"]
        assert episodes(target.sql, alert="quiet") == []  # the time since the backup is an outage


@pytest.mark.parametrize("step_ms", [9 * HOUR, 400 * DAY])
def test_a_late_row_moves_an_episode_after_the_clocks_were_set_back(trial: AlertTrial, step_ms: int) -> None:
    trial.sql(WARM)
    trial.write("a", (4 * HOUR, -3), (3 * HOUR, -20))
    trial.wait(MINUTE)  # a new leader reads all episodes again in each round
    assert episodes(trial.sql) == [("a", -3)]
    clock = trial.simulation.nodes["node1"].clock
    clock.jump(-step_ms)
    trial.wait(30 * SECOND)
    trial.write("a", (5 * HOUR - step_ms, -7))
    trial.sql("REFRESH ALERT warm")
    clock.jump(step_ms)
    trial.wait(30 * SECOND)
    assert episodes(trial.sql) == [("a", -3)]


def test_late_rows_leave_one_episode_if_a_round_comes_hours_after_the_last(trial: AlertTrial) -> None:
    trial.sql(WARM)
    trial.write("a", (0, -20))
    trial.wait(MINUTE)
    trial.write("a", (-2 * HOUR, -9), (-4 * HOUR, -20))  # too far ahead to count yet
    trial.sql("REFRESH ALERT warm")
    trial.write("a", (-3 * HOUR, -3))
    trial.simulation.nodes["node1"].clock.jump(6 * HOUR)
    trial.wait(30 * SECOND)
    assert episodes(trial.sql) == [("a", -3)]


def test_an_alert_that_would_outlast_its_readings_is_refused(trial: AlertTrial) -> None:
    trial.sql("CREATE TABLE brief (unit TAG, temp DOUBLE) WITH (TTL=10m)")
    with pytest.raises(CallerError, match="could miss episodes"):
        trial.sql("CREATE ALERT hot ON brief WHEN temp > 5 FOR 5m")
    assert trial.sql("SHOW ALERTS") == []
    trial.sql("CREATE ALERT hot ON brief WHEN temp > 5 FOR 4m")


@pytest.mark.parametrize(
    ("ttl_ms", "duration", "error"),
    [(10 * MINUTE, "FOR 5m", "could miss episodes.* 10m"), (100, "", "could not run.* 100ms .* at least 10s")],
)
def test_a_short_ttl_in_the_tree_refuses_an_alert(trial: AlertTrial, ttl_ms: int, duration: str, error: str) -> None:
    tree = SqlSession(trial, tables=False)
    tree("CREATE TIMESERIES root.line.a.temp DOUBLE")
    tree(f"SET TTL TO root.line.a {ttl_ms}")
    trial.sql("CREATE VIEW presses (unit TAG, temp FIELD) AS root.line.**")
    with pytest.raises(CallerError, match=error):
        trial.sql(f"CREATE ALERT hot ON presses WHEN temp > 5 {duration}")
    assert trial.sql("SHOW ALERTS") == []


def test_the_metrics_name_no_receiver(shared: AlertTrial) -> None:
    metrics = shared.nodes[1].metrics()
    assert "receiver_failing" in [metric.name for metric in metrics]
    assert "hook" not in repr(metrics)


def test_a_delivery_without_later_fields_is_dumped_as_in_the_previous_release(trial: AlertTrial) -> None:
    trial.sql(WARM)
    assert b'"deliveries":[["hook",0,false]]' in trial.state().dump()
    trial.sql("DROP ALERT warm")
    assert b'"deliveries":[["hook",0,false]]' in trial.state().dump()


def test_a_new_source_needs_the_names_of_the_tags_only_for_the_replacement(trial: AlertTrial) -> None:
    sql, replace = trial.sql, "CREATE OR REPLACE ALERT warm ON halls WHEN temp > 5"
    sql("CREATE ALERT warm ON rooms WHEN temp > 5")
    sql("CREATE TABLE halls (place TAG, unit TAG, temp DOUBLE)")
    with pytest.raises(CallerError, match="must begin with the tags site, unit: give renamed tags these names"):
        sql(replace)
    sql("ALTER TABLE halls RENAME COLUMN place TO site")
    sql(replace)
    sql("ALTER TABLE halls RENAME COLUMN site TO place")
    sql(f"INSERT INTO halls (time, place, unit, temp) VALUES ({trial.now - MINUTE}, 'north', 'a', 9)")
    sql("REFRESH ALERT warm")
    assert sql("SELECT site, unit, worst FROM warm") == [("north", "a", 9)]
