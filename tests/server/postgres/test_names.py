"""Quoted names with capitals find the tables and columns that are stored in lower case."""

from contextlib import closing

import psycopg
import pytest

from tests.support.http_calls import HttpCaller

LINES = """°C,Room=Hall TempC=20.5,battery=1,Battery=2 1000
°C,Room=Attic TempC=30.5,battery=3,Battery=4 2000
power value=1 1000
Power value=2,Power=7 1000"""


@pytest.fixture(scope="module")
def connection(postgres):
    postgres.execute(
        'CREATE TABLE "Rooms" ("Room" STRING TAG, "Floor" INT32)', "INSERT INTO rooms VALUES (1, 'Attic', 3)"
    )
    with closing(HttpCaller(postgres.cluster.member(1).web_port)) as web:
        assert web.call("POST", "/write?db=plant&precision=ms", LINES)[0] == 204
    with postgres.connect() as connection:
        yield connection


@pytest.mark.parametrize(
    ("query", "rows"),
    [
        ('SELECT "TempC" FROM "°C" WHERE "Room" = \'Hall\'', [(20.5,)]),
        ('SELECT public."°C"."TempC" FROM public."°C" ORDER BY "°C"."TempC" DESC', [(30.5,), (20.5,)]),
        ('SELECT "Room", max("TempC") FROM "°C" GROUP BY "Room" ORDER BY "Room"', [("Attic", 30.5), ("Hall", 20.5)]),
        ('SELECT sum(battery), sum("Battery"), sum("BATTERY") FROM "°C"', [(4, 6, 4)]),
        ('SELECT a.value, b.value FROM power a, "Power" b', [(1, 2)]),
        ('SELECT "Power" FROM "Power"', [(7,)]),
        ('SELECT max(s."TempC") FROM (SELECT "°C".* FROM "°C") s', [(30.5,)]),
        ('WITH s AS (SELECT room FROM "°C" GROUP BY 1) SELECT min("Room") FROM s', [("Attic",)]),
        ('SELECT max("TempC") FROM (SELECT * FROM "°C" UNION SELECT * FROM "°C") s', [(30.5,)]),
        ('SELECT "Room", "Floor", "TempC" FROM "°C" JOIN "Rooms" USING ("Room")', [("Attic", 3, 30.5)]),
        (
            'SELECT (SELECT count(*) FROM "°C" WHERE "TempC" > s."TempC") FROM (SELECT "TempC" FROM "°C") s ORDER BY 1',
            [(0,), (1,)],
        ),
        ("SELECT to_regclass('\"Power\"')::text, to_regclass('\"Rooms\"')::text", [("power__2", "rooms")]),
    ],
)
def test_a_quoted_name_finds_the_stored_table_or_column(connection, query, rows):
    assert [connection.execute(query).fetchall() for _ in range(2)] == [rows, rows]


def test_a_result_column_has_the_spelling_of_the_query(connection):
    columns = connection.execute('SELECT "Floor", * FROM "Rooms"').description
    assert [column.name for column in columns] == ["Floor", "time", "room", "floor"]


def test_an_ambiguous_or_unknown_name_is_an_error(connection):
    with pytest.raises(psycopg.errors.AmbiguousColumn, match="'Room'"):
        connection.execute('SELECT "Room" FROM "°C", "Rooms"')
    with pytest.raises(psycopg.errors.UndefinedColumn, match="'TempF'"):
        connection.execute('SELECT "TempF" FROM "°C"')
    with pytest.raises(psycopg.errors.UndefinedTable):
        connection.execute('SELECT * FROM "°F"')


def test_writes_follow_a_renamed_tag_and_cannot_add_it_again(postgres, connection):
    postgres.execute("CREATE TABLE moved (site TAG, kw DOUBLE)", "ALTER TABLE moved RENAME COLUMN site TO place")
    connection.execute("INSERT INTO moved (time, site, kw) VALUES ('2025-01-01', 'north', 1)")
    with connection.cursor().copy("COPY moved (time, site, kw) FROM STDIN (FORMAT csv, HEADER match)") as copy:
        copy.write("time,site,kw\n2025-01-02,north,2\n")
    with pytest.raises(psycopg.Error, match="ALTER"):  # as Telegraf does for a tag that it does not find
        connection.execute('ALTER TABLE "public"."moved" ADD COLUMN IF NOT EXISTS "site" text')
    rows = connection.execute("SELECT * FROM moved ORDER BY time").fetchall()
    assert [row[1:] for row in rows] == [("north", 1), ("north", 2)]


def test_a_copy_with_the_same_names_in_another_order_gets_a_warning(postgres):
    postgres.execute("CREATE TABLE saved (kw DOUBLE, volts DOUBLE)", "CREATE TABLE refilled (volts DOUBLE, kw DOUBLE)")
    warnings = []
    with postgres.connect() as connection:
        connection.add_notice_handler(lambda notice: warnings.append(notice.message_primary))
        connection.execute("INSERT INTO refilled (time, kw, volts) SELECT * FROM saved")
        assert not warnings
        connection.execute("INSERT INTO refilled SELECT * FROM saved")
    assert ["'kw' in 'volts', 'volts' in 'kw'" in text for text in warnings] == [True]
