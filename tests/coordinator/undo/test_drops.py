"""UNDO brings back dropped databases, tables, columns and views, also if a sender has taken their names."""

import asyncio

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.coordinator.undo.support import READINGS, WEEK, everything, insert, listed, readings, slip
from tests.coordinator.views.support import CREATE_HOURLY, HOURLY_QUERY, create_user, refreshed, refuses
from tests.support.simulated_sessions import SqlSession

DROPS = (
    "DROP TABLE meters",
    "DROP DATABASE plant",
    "ALTER TABLE meters DROP COLUMN kw",
    "ALTER TABLE meters DROP COLUMN model",
    "DROP MATERIALIZED VIEW hourly",
    "DROP VIEW saved",
)


def test_each_drop_is_undone_and_views_and_grants_continue(trial, sql):
    sql(CREATE_HOURLY)
    sql("CREATE VIEW saved AS SELECT meter, model, kw FROM meters")
    customer = create_user(trial, "acme", "SELECT ON DATABASE plant WHERE meter = 'a'")
    sql("ALTER TABLE meters RENAME COLUMN meter TO unit")
    sql("ALTER TABLE meters RENAME COLUMN unit TO meter")
    for step, drop in enumerate(DROPS):
        before = everything(sql), sql("SHOW CREATE TABLE meters"), sorted(sql("SELECT * FROM saved"), key=str)
        number = slip(sql, drop)
        trial.restart_all()
        trial.simulation.run_until(35_000)  # the sweep of dropped columns
        sql(f"UNDO {number}")
        assert (everything(sql), sql("SHOW CREATE TABLE meters"), sorted(sql("SELECT * FROM saved"), key=str)) == before

        insert(sql, [(step, "a", 100.0 + step, None)])
        assert refreshed(sql) == sql(f"{HOURLY_QUERY} ORDER BY 1, 2"), drop
        assert customer("SELECT DISTINCT meter FROM meters") == [("a",)]


def test_a_table_that_was_created_again_is_merged_into_the_dropped_one(trial, sql):
    sql("ALTER TABLE meters ADD COLUMN pulses INT32")
    sql(CREATE_HOURLY)
    number = slip(sql, "DROP TABLE meters")
    sql("CREATE TABLE meters (site TAG, meter TAG, model ATTRIBUTE, pulses DOUBLE, volts INT32, kw FLOAT)")
    later = trial.nodes[1].context.clock.wall_ms() + WEEK
    rows = [(0, None, "a", "new", 3.0, 230, 0.5), (later, "north", "a", None, 3.5, None, None)]
    insert(sql, rows, "time, site, meter, model, pulses, volts, kw")

    assert f"in the column 'pulses_undo{number}'" in sql.message(f"UNDO {number}")
    columns = f"time, site, meter, model, pulses, volts, kw, note, pulses_undo{number}"
    assert sql(f"SELECT {columns} FROM meters WHERE meter = 'a' AND time IN (0, {later}) ORDER BY time") == [
        (0, None, "a", "new", 3, 230, 0.5, "ok", None),
        (later, "north", "a", None, None, None, None, None, 3.5),
    ]
    assert readings(sql)[1:-1] == READINGS[1:]
    assert refreshed(sql) == sql(f"{HOURLY_QUERY} ORDER BY 1, 2")
    trial.poll(lambda: not trial.state().registry.all_set_aside())


@pytest.mark.parametrize("drop", ["DROP DATABASE plant", "ALTER TABLE meters DROP COLUMN kw"])
def test_writers_lose_nothing_while_their_interim_rows_are_merged(trial, sql, drop):
    number = slip(sql, drop)
    sql("CREATE DATABASE IF NOT EXISTS plant")
    sql("CREATE TABLE IF NOT EXISTS meters (meter TAG, note STRING)")
    sql("ALTER TABLE meters ADD COLUMN kw DOUBLE")
    now = trial.nodes[1].context.clock.wall_ms()
    expected = {row[:2]: row[2] for row in READINGS}

    async def write(meter: str) -> None:
        for value in range(40):
            time = (0, 60_000, now + value % 3)[value % 3]
            await SqlSession(trial).rows(f"INSERT INTO meters (time, meter, kw) VALUES ({time}, '{meter}', {value})")
            expected[time, meter] = value

    async def undo() -> None:
        while len(expected) < len(READINGS) + 3:  # noqa: ASYNC110 - no event announces that
            await asyncio.sleep(0.001)
        await sql.rows(f"UNDO {number}")

    async def run() -> None:
        await asyncio.gather(undo(), *map(write, "abc"))

    trial.run(run())
    assert [row[:3] for row in readings(sql)] == sorted((*key, kw) for key, kw in expected.items())


def test_a_grant_for_the_successor_of_a_table_does_not_reach_the_dropped_rows(trial, sql):
    number = slip(sql, "DROP TABLE meters")
    sql("CREATE TABLE meters (meter TAG, kw DOUBLE)")
    newcomer = create_user(trial, "newcomer", "SELECT ON meters")
    refuses(sql, f"UNDO {number}", "First run REVOKE SELECT ON plant.meters FROM USER newcomer")
    sql("REVOKE SELECT ON meters FROM USER newcomer")
    sql(f"UNDO {number}")
    with pytest.raises(CallerError, match=r"No permissions|Access Denied"):
        readings(newcomer)


def test_an_undo_that_cannot_work_changes_nothing_and_says_what_to_do(sql):
    column, table = slip(sql, "ALTER TABLE meters DROP COLUMN note"), slip(sql, "DROP TABLE meters")
    refuses(sql, f"UNDO {column}", r"has been dropped, so first run UNDO \d")
    sql("CREATE TABLE other (meter TAG)")
    sql("CREATE VIEW meters AS SELECT * FROM other")
    refuses(sql, f"UNDO {table}", "has been taken since. First run ALTER VIEW plant.meters RENAME TO meters_new")
    database = slip(sql, "DROP DATABASE plant")
    refuses(sql, f"UNDO {table}", "has been dropped too")
    refuses(sql, "UNDO 99", "there is no statement 99")
    refuses(sql, "UNDO", "needs the number")
    refuses(sql, "UNDO 1.5", "not the number of a statement")
    assert {row["state"] for row in listed(sql).values()} == {"AVAILABLE"}

    sql(f"UNDO {database}")
    sql("DROP VIEW meters")
    for number in (table, column, column):
        sql(f"UNDO {number}")
    assert readings(sql) == READINGS


def test_two_drops_of_a_name_are_undone_newest_first(sql):
    definition = sql("SHOW CREATE TABLE meters")
    first = slip(sql, "DROP TABLE meters")
    sql("CREATE TABLE meters (kw INT32, meter TAG)")
    insert(sql, [(-1, "a", 5)], "time, meter, kw")
    second = slip(sql, "DROP TABLE meters")
    refuses(sql, f"UNDO {first}", f"first run UNDO {second}")
    for number in (second, first):
        sql(f"UNDO {number}")
    assert (sql("SHOW CREATE TABLE meters"), readings(sql)) == (definition, [(-1, "a", 5.0, None), *READINGS])


def test_an_older_table_that_took_the_name_is_not_merged(sql):
    sql("CREATE TABLE newer (meter TAG, kw DOUBLE)")
    number = slip(sql, "DROP TABLE newer")
    sql("ALTER TABLE meters RENAME TO newer")
    refuses(sql, f"UNDO {number}", "was not created under that name after the drop")
