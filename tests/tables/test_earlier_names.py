"""Tablets, INSERT and COPY follow the earlier names of tags and attributes, which only ALTER TABLE can reuse."""

import random
from collections.abc import Iterator
from datetime import UTC

import msgspec
import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.postgres.inserts import ConflictUpdate, TargetName
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.table_queries.postgres_targets import WriteTarget
from iotdb_cluster.table_sql.postgres.assignments import InputSettings
from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.line_protocol import requests
from tests.support.line_protocol import send
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import ATTRIBUTE, FIELD, TAG, SqlSession

STRING = ClientType.STRING
UNIT = "unit", STRING, TAG
TEMP = "temp", ClientType.DOUBLE, FIELD
COLUMNS = ["time", "place", "unit", "kind", "temp"]


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=1, replication=1) as trial:
        SqlSession(trial)("CREATE USER acme 'secret'")
        yield trial


@pytest.fixture
def sql(trial: Trial) -> Iterator[SqlSession]:
    sql = SqlSession(trial)
    sql("CREATE DATABASE plant")
    sql("CREATE TABLE rooms (site TAG, unit TAG, model ATTRIBUTE, temp DOUBLE)")
    sql("GRANT INSERT, SELECT ON rooms WHERE site = 'north' TO USER acme")
    for names in ("site TO town", "town TO place", "model TO kind"):
        assert sql.message(f"ALTER TABLE rooms RENAME COLUMN {names}") == ""
    yield sql
    sql("REVOKE ALL ON ANY FROM USER acme")
    sql("DROP DATABASE plant")


def names_of(sql: SqlSession) -> list[str]:
    return [row[0] for row in sql("DESC rooms")]


@pytest.mark.parametrize("category", [TAG, FIELD, ATTRIBUTE])
def test_a_tablet_follows_earlier_names_in_any_category(trial: Trial, sql: SqlSession, category: Category) -> None:
    for time, name in enumerate(("site", "Town", "place")):
        columns = [(name, STRING, TAG if name == "place" else category), UNIT, ("MODEL", STRING, category), TEMP]
        sql.insert("rooms", columns, [(time, "north", "r1", f"A{time}", 0.5)])
    assert send(trial, 1, "rooms,site=north,unit=r1 temp=0.5 3000000") == []
    assert names_of(sql) == COLUMNS
    assert SqlSession(trial, user="acme")("SELECT * FROM rooms ORDER BY time") == [
        (time, "north", "r1", "A2", 0.5) for time in range(4)
    ]


def test_a_tag_takes_only_numbers_that_have_one_text(sql: SqlSession) -> None:
    sql.insert("rooms", [("site", ClientType.INT64, FIELD), ("model", ClientType.DOUBLE, FIELD)], [(1, 12, 1.5)])
    with pytest.raises(CallerError, match="'site' stands for the renamed tag 'place'"):
        sql.insert("rooms", [("site", ClientType.DOUBLE, FIELD), TEMP], [(2, 12.0, 0.5)])
    assert sql("SELECT * FROM rooms") == [(1, "12", None, "1.5", None)]


def test_a_tablet_may_have_several_names_of_a_tag_if_they_agree(sql: SqlSession) -> None:
    rng = random.Random(1)
    columns = [(name, STRING, TAG) for name in ("site", "place", "town")]
    places = [rng.choice([None, "", "a", "bb"]) for _ in range(100)]
    rows = [(time, *(rng.choice([place, None]) for _ in columns)) for time, place in enumerate(places)]
    sql.insert("rooms", columns, rows)
    for different in [(200, "a", None, "b")], [(200, "a", "ab", None), (201, "bc", "c", None)]:
        with pytest.raises(CallerError, match="different values for 'place'"):
            sql.insert("rooms", columns, different)
    expected = [(time, next((cell for cell in cells if cell is not None), None)) for time, *cells in rows]
    assert sql("SELECT time, place FROM rooms ORDER BY time") == expected


def test_a_grant_by_tag_applies_to_the_earlier_name(trial: Trial, sql: SqlSession) -> None:
    sql("GRANT CREATE ON DATABASE plant TO USER acme")
    columns = [("site", STRING, FIELD), ("rh", ClientType.DOUBLE, FIELD)]
    for _ in ("with a new field", "with a cached plan"):
        with pytest.raises(CallerError, match="No permissions"):
            SqlSession(trial, user="acme").insert("rooms", columns, [(1, "north", 1.5), (2, "south", 2.5)])
    assert sql("SELECT place, rh FROM rooms") == [("north", 1.5)]
    assert names_of(sql) == [*COLUMNS, "rh"]


def test_insert_follows_earlier_names(sql: SqlSession) -> None:
    sql("INSERT INTO rooms (time, site, model, temp) VALUES (1, 'north', 'A1', 0.5)")
    sql("INSERT INTO rooms (time, town, temp) SELECT 2, place, 1.5 FROM rooms")
    with pytest.raises(CallerError, match="'place' is named twice"):
        sql("INSERT INTO rooms (time, site, place) VALUES (3, 'a', 'b')")
    assert sql("SELECT * FROM rooms ORDER BY time") == [(1, "north", None, "A1", 0.5), (2, "north", None, "A1", 1.5)]


@pytest.mark.usefixtures("sql")
def test_the_postgres_port_follows_earlier_names(trial: Trial) -> None:
    names = ["time", "site", "unit", "model", "temp"]
    name = TargetName([], "rooms", names, ConflictUpdate(names[:3], [], names[3:]))
    target = WriteTarget(trial.state().tables.get("plant", "rooms"), name, 5, InputSettings(UTC, "MDY", "ms"), (0, 9))
    assert [column.name for column in target.columns] == COLUMNS
    assert target.has_names(names)


@pytest.mark.parametrize(
    ("change", "label"),
    [
        ("ADD COLUMN site TAG", "place"),
        ("ADD COLUMN IF NOT EXISTS town DOUBLE", "place"),
        ("RENAME COLUMN unit TO site", "place"),
        ("RENAME COLUMN temp TO model", "kind"),
        ("RENAME COLUMN place TO site", None),
        ("ADD COLUMN rh DOUBLE", None),
    ],
)
def test_alter_table_reuses_a_name_only_with_force(sql: SqlSession, change: str, label: str | None) -> None:
    columns = sql("DESC rooms")
    if label:
        with pytest.raises(CallerError, match=f"stands for '{label}' in writes"):
            sql(f"ALTER TABLE rooms {change}")
        assert sql("DESC rooms") == columns
    sql(f"ALTER TABLE rooms {change} {'FORCE' if label else ''}")
    assert sql("DESC rooms") != columns


def test_the_name_of_a_dropped_attribute_is_free(sql: SqlSession) -> None:
    sql("ALTER TABLE rooms DROP COLUMN kind")
    sql.insert("rooms", [("model", ClientType.DOUBLE, FIELD)], [(1, 1.5)])
    assert sql("SELECT model FROM rooms") == [(1.5,)]


def test_a_client_can_look_up_the_names(trial: Trial, sql: SqlSession) -> None:
    def look_up(session: SqlSession, table: str) -> requests.Response:
        [(text,)] = session(requests.PREFIX + msgspec.json.encode(requests.FindNames("plant", table)).decode())
        return msgspec.json.decode(text, type=requests.Response)

    earlier = {"site": "place", "town": "place", "model": "kind"}
    assert look_up(sql, "Rooms").names == requests.WrittenNames("rooms", earlier, {})
    for line in ("mW v=1", "MW v=1,V=2"):
        send(trial, 1, line)
    assert look_up(sql, "MW").names == requests.WrittenNames("mw__2", {}, {"V": "v__2"})
    assert "no privilege" in look_up(SqlSession(trial, user="acme"), "MW").refusal


def test_a_table_whose_tag_was_added_again_can_be_joined(trial: Trial, sql: SqlSession) -> None:
    """Follow the upgrade notes for a table that a sender of 0.8.0 has split."""
    send(trial, 1, 'rooms,site=north,unit=r1 temp=1,kind="A1" 1000000')
    sql("ALTER TABLE rooms ADD COLUMN site TAG FORCE")
    send(trial, 1, "rooms,site=north,unit=r1 temp=2 2000000")
    assert sql("SELECT count(*) FROM rooms WHERE place IS NULL AND site IS NOT NULL") == [(1,)]

    for names in ("site TO unused", "place TO site", "site TO place"):
        sql(f"ALTER TABLE rooms RENAME COLUMN {names} FORCE")
    send(trial, 1, "rooms,site=north,unit=r1 temp=3 3000000")
    sql.insert("rooms", [("site", STRING, TAG), UNIT, TEMP], [(4, "north", "r1", 4.0)])
    sql(
        "INSERT INTO rooms (time, place, unit, kind, temp) "
        "SELECT time, coalesce(place, unused), unit, kind, temp FROM rooms WHERE unused IS NOT NULL"
    )
    sql("DELETE DEVICES FROM rooms WHERE unused IS NOT NULL")
    expected = [(time, "north", "r1", "A1", float(time), None) for time in (1, 2, 3, 4)]
    assert (
        SqlSession(trial, user="acme")("SELECT * FROM rooms ORDER BY time")
        == expected
        == sql("SELECT * FROM rooms ORDER BY time")
    )


def test_rows_whose_tag_was_stored_as_a_field_can_be_moved(sql: SqlSession) -> None:
    sql("ALTER TABLE rooms ADD COLUMN site STRING FORCE")
    sql("INSERT INTO rooms (time, place, site, temp) VALUES (1, 'north', NULL, 1), (2, NULL, 'north', 2)")
    misplaced = "FROM rooms WHERE place IS NULL AND site IS NOT NULL"
    sql(f"INSERT INTO rooms (time, place, temp) SELECT time, coalesce(place, site), temp {misplaced}")
    sql(f"DELETE {misplaced}")
    sql("ALTER TABLE rooms DROP COLUMN site")
    sql.insert("rooms", [("site", STRING, FIELD), TEMP], [(3, "north", 3.0)])
    assert sql("SELECT place, temp FROM rooms ORDER BY time") == [("north", 1.0), ("north", 2.0), ("north", 3.0)]
