"""An undo merges only what was created under a dropped name since, as its writers would have, and destroys no value."""

import asyncio
import re
from contextlib import nullcontext
from unittest.mock import AsyncMock, patch

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.access.undoable import UndoableStatement
from iotdb_cluster.meta import MetaState
from iotdb_cluster.meta.levels import PREVIOUS_LEVEL, features_at
from tests.backup.scenario import Plant
from tests.coordinator.undo.loads import Load
from tests.coordinator.undo.support import READINGS, WEEK, everything, insert, listed, readings, slip, tree_session
from tests.coordinator.views.support import CREATE_HOURLY, HOURLY_QUERY, create_user, refreshed, refuses
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import ATTRIBUTE, TAG, SqlSession


def advice(sql, statement, reason):
    """Run an UNDO that must be refused, and return the statement that it says to run first."""
    with pytest.raises(CallerError, match=f"nothing was changed: .*{reason}") as refusal:
        sql(statement)
    return re.search(r"irst run (.*?)(, |\. )", refusal.value.message)[1]


async def write_lines(sql, *lines):
    await sql.service.handler.insert_lines(sql.session, "plant", "\n".join(lines).encode(), 1_000_000)


def send(trial, *lines):
    trial.run(write_lines(SqlSession(trial), *lines))


# --- what is an interim table -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_created_later", [False, True])
def test_a_table_that_was_renamed_into_place_is_refused(sql, is_created_later):
    create = "CREATE TABLE scaled (meter TAG, kw DOUBLE)"
    sql("SHOW TABLES" if is_created_later else create)
    number = slip(sql, "DROP TABLE meters")
    sql(create if is_created_later else "SHOW TABLES")
    sql("INSERT INTO scaled VALUES (0, 'a', 7.0)")
    sql("ALTER TABLE scaled RENAME TO meters")

    rename = advice(sql, f"UNDO {number} FORCE", "was not created under that name.*stays under the new name")
    assert rename == "ALTER TABLE plant.meters RENAME TO meters_new"
    sql(rename)
    sql(f"UNDO {number}")
    assert (readings(sql), sql("SELECT * FROM meters_new")) == (READINGS, [(0, "a", 7.0)])


def test_a_column_that_was_renamed_into_place_is_refused(sql):
    sql("ALTER TABLE meters ADD COLUMN mw DOUBLE")
    sql("UPDATE meters SET mw = 0")
    number = slip(sql, "ALTER TABLE meters DROP COLUMN kw")
    sql("ALTER TABLE meters RENAME COLUMN mw TO kw")
    sql(advice(sql, f"UNDO {number}", "was not created under that name"))
    sql(f"UNDO {number}")
    assert (readings(sql), sql("SELECT DISTINCT kw_new FROM meters")) == (READINGS, [(0.0,)])


def restore(plant, kind, **names):
    """Restore from the backup, by a merge unless `kind` is "plain". A final one is purged, or never gets a record."""
    with patch.object(UndoableStatement, "cover", AsyncMock()) if kind == "unrecorded" else nullcontext():
        plant.job("restore", merge=kind != "plain", ignore_undo=True, **names)
    if kind == "purged":
        plant.sql(f"PURGE UNDO {max(listed(plant.sql))}")


@pytest.mark.parametrize(
    ("drop", "creation", "kind"),
    [
        ("DROP TABLE m", "SHOW TABLES", "plain"),
        ("DROP TABLE m", "CREATE TABLE m (site TAG, v DOUBLE)", "merge"),
        ("DROP TABLE m", "CREATE TABLE m (site TAG, v DOUBLE)", "purged"),
        ("DROP TABLE m", "CREATE TABLE m (site TAG, v DOUBLE)", "unrecorded"),
        ("ALTER TABLE m DROP COLUMN v", "ALTER TABLE m ADD COLUMN v DOUBLE", "merge"),
        ("ALTER TABLE m DROP COLUMN v", "ALTER TABLE m ADD COLUMN v DOUBLE", "purged"),
    ],
)
def test_values_from_a_backup_are_not_taken_for_newer_ones(drop, creation, kind):
    with Plant() as plant:
        plant.write([0])
        plant.job("backup")
        plant.write([0, 1])
        number = slip(plant.sql, drop)
        plant.sql(creation)
        restore(plant, kind, database="plant", table="m")
        plant.restart_all()
        first = advice(plant.sql, f"UNDO {number} FORCE", "has values from a backup")
        assert first.startswith("UNDO" if kind == "merge" else "ALTER TABLE plant.m RENAME")
        plant.sql(first)
        plant.sql(f"UNDO {number}")
        assert plant.rows() == plant.model


@pytest.mark.parametrize("kind", ["plain", "purged"])
def test_a_restored_database_of_the_tree_is_refused(kind):
    with Plant() as plant:
        tree = plant.tree
        tree("INSERT INTO root.yard.crane (time, tons) VALUES (1, 1.5)")
        plant.job("backup")
        tree("INSERT INTO root.yard.crane (time, tons) VALUES (1, 2.5)")
        number = slip(tree, "DELETE DATABASE root.yard")
        tree("SHOW DATABASES" if kind == "plain" else "CREATE DATABASE root.yard")
        restore(plant, kind, database="root.yard")
        tree("INSERT INTO root.yard.crane (time, tons) VALUES (2, 3.5)")

        later = slip(tree, advice(tree, f"UNDO {number}", "has points from a backup"))
        tree(f"UNDO {number}")
        assert tree("SELECT tons FROM root.yard.crane") == [(2.5,)]
        tree(f"UNDO {later} FORCE")
        assert tree("SELECT tons FROM root.yard.crane") == [(2.5,), (3.5,)]


@pytest.mark.parametrize(
    ("drop", "rename"),
    [
        ("DROP TABLE meters", "ALTER TABLE meters RENAME TO other FORCE"),
        ("DROP TABLE meters", "ALTER TABLE meters RENAME COLUMN meter TO unit"),
        ("ALTER TABLE meters DROP COLUMN kw", "ALTER TABLE meters RENAME COLUMN kw TO power FORCE"),
    ],
)
def test_a_renamed_interim_is_merged_once_it_has_its_name_again(trial, sql, drop, rename):
    number = slip(sql, drop)
    send(trial, "meters,meter=a kw=8.5 -1")
    sql(rename)
    sql(advice(sql, f"UNDO {number}", "since the drop are in"))
    sql(f"UNDO {number}")
    assert readings(sql) == [(-1, "a", 8.5, None), *READINGS]


def test_force_leaves_a_renamed_interim_table_apart_and_says_so(sql):
    number = slip(sql, "DROP TABLE meters")
    sql("CREATE TABLE meters (meter ATTRIBUTE, kw DOUBLE)")
    sql("INSERT INTO meters VALUES (0, 'a', 8.5)")
    sql(advice(sql, f"UNDO {number}", "'meter' has the category ATTRIBUTE"))
    assert "are in 'plant.meters_new'" in sql.message(f"UNDO {number} FORCE")
    assert (readings(sql), sql("SELECT * FROM meters_new")) == (READINGS, [(0, "a", 8.5)])


@pytest.mark.parametrize(
    "definition",
    [
        "MATERIALIZED VIEW {} AS SELECT date_bin(1h, time) AS time, meter, max(kw) AS kw FROM {} GROUP BY 1, 2",
        "ALERT {} ON {} WHEN kw > 5",
        "VIEW {} AS SELECT kw FROM {}",
    ],
)
@pytest.mark.parametrize("names", [("meters", "other"), ("other_view", "meters")])
def test_a_view_with_the_name_or_over_the_interim_table_is_named_with_its_remedy(sql, definition, names):
    number = slip(sql, "DROP TABLE meters")
    sql(f"CREATE TABLE {names[1]} (meter TAG, kw DOUBLE)")
    sql(f"CREATE {definition.format(*names)}")
    sql(advice(sql, f"UNDO {number}", "(has been taken since|reads the new table)"))
    sql(f"UNDO {number}")
    assert readings(sql) == READINGS


@pytest.mark.parametrize("drop", ["DROP TABLE meters", "ALTER TABLE meters DROP COLUMN kw"])
def test_the_advice_for_a_view_that_was_replaced_after_a_drop_keeps_its_history(trial, sql, drop):
    sql(CREATE_HOURLY)
    history = refreshed(sql)
    sql(f"ALTER MATERIALIZED VIEW hourly FREEZE BEFORE {WEEK}")
    sql(f"DELETE FROM meters WHERE time < {WEEK}")
    number = slip(sql, drop)
    refuses(sql, "REFRESH MATERIALIZED VIEW hourly", f"dropped.*if that was a mistake, run UNDO {number}\\. Otherwise")
    send(trial, f"meters,meter=a kw=8.5 {5 * WEEK}")
    replace = f"CREATE OR REPLACE MATERIALIZED VIEW hourly AS {HOURLY_QUERY}"
    sql(replace)

    view_drop = slip(sql, advice(sql, f"UNDO {number}", "undo its drop afterwards, and run CREATE OR REPLACE MAT"))
    sql(f"UNDO {number}")
    sql(f"UNDO {view_drop}")
    refuses(sql, "REFRESH MATERIALIZED VIEW hourly", "(dropped|restored): the view keeps its rows")
    sql(replace)
    assert refreshed(sql) == [*history, (5 * WEEK, "a", 8.5)]


def test_an_alert_over_an_interim_table_comes_back_as_advised(trial, sql):
    number = slip(sql, "DROP TABLE meters")
    send(trial, "meters,meter=a kw=8.5 -1")
    sql("CREATE ALERT high ON meters WHEN kw > 5")
    alert_drop = slip(sql, advice(sql, f"UNDO {number}", "undo its drop afterwards, and run CREATE OR REPLACE ALERT"))
    sql(f"UNDO {number}")
    sql(f"UNDO {alert_drop}")
    sql("CREATE OR REPLACE ALERT high ON meters WHEN kw > 5")
    sql("REFRESH ALERT high")
    assert sql("SELECT time, meter FROM high") == [(-1, "a")]


def test_a_column_that_came_with_an_interim_table_is_an_interim_column(trial, sql):
    column, table = slip(sql, "ALTER TABLE meters DROP COLUMN kw"), slip(sql, "DROP TABLE meters")
    send(trial, "meters,meter=a kw=8.5 -1")
    sql(f"UNDO {table}")
    sql(f"UNDO {column}")
    assert readings(sql) == [(-1, "a", 8.5, None), *READINGS]


def test_drops_from_before_an_upgrade_can_be_undone(trial, sql):
    with patch.object(MetaState, "features", features_at(PREVIOUS_LEVEL)):
        merged = slip(sql, "DROP TABLE meters")
        send(trial, "meters,meter=a kw=8.5 0")
        sql(f"UNDO {merged}")
        number = slip(sql, "DROP TABLE meters")
        send(trial, "meters,meter=a kw=7.5 -2")
        create_user(trial, "newcomer", "SELECT ON meters")
    sql(advice(sql, f"UNDO {number}", "was not created under that name"))
    send(trial, "meters,meter=a kw=6.5 -1")
    refuses(sql, f"UNDO {number}", "the user newcomer was granted SELECT on plant.meters after the drop")
    sql("REVOKE SELECT ON meters FROM USER newcomer")
    sql(f"UNDO {number}")
    assert readings(sql) == [(-1, "a", 6.5, None), (0, "a", 8.5, "ok"), *READINGS[1:]]
    assert sql("SELECT kw FROM meters_new") == [(7.5,)]


# --- replaced values --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("drop", "creation", "values"),
    [
        ("DROP TABLE meters", "CREATE TABLE meters (meter TAG, model ATTRIBUTE, kw DOUBLE)", "model, kw"),
        ("ALTER TABLE meters DROP COLUMN kw", "ALTER TABLE meters ADD COLUMN kw DOUBLE", "kw"),
        ("ALTER TABLE meters DROP COLUMN model", "ALTER TABLE meters ADD COLUMN model ATTRIBUTE", "model"),
    ],
)
def test_values_that_interim_rows_replace_can_be_brought_back(trial, sql, drop, creation, values):
    def cells():
        return {(time, meter): {"model": model, "kw": kw} for time, meter, model, kw, _ in everything(sql)}

    before, number = cells(), slip(sql, drop)
    sql(creation)
    wrong = {name: {"model": "wrong", "kw": -9.0}[name] for name in values.split(", ")}
    keys = [(0, "a"), (60_000, "a"), (WEEK, "c")]  # the second has no kw, and the third no model
    for key in keys:
        insert(sql, [(*key, *wrong.values())], f"time, meter, {values}")

    replaced = re.search(r"UNDO (\d+) brings back the older ones", sql.message(f"UNDO {number}"))[1]
    assert all(cells()[key].items() >= wrong.items() for key in keys)
    trial.restart_all()
    sql(f"UNDO {replaced}")
    for key, row in cells().items():
        is_written = {"model": key[1] != "b", "kw": key in keys}
        assert row == {
            name: wrong.get(name) if old is None and is_written[name] else old for name, old in before[key].items()
        }


@pytest.mark.parametrize("replaces", [False, True])
@pytest.mark.parametrize(("column", "value"), [("kw", 7.0), ("note", "later")])
def test_a_row_that_a_load_has_added_keeps_its_interim_values(trial, sql, column, value, replaces):
    before, load = readings(sql), Load(trial, "meters")
    load.write(["meter", "kw"], [(0, "a", 7.0), (1, "a", 7.0), (2, "a", 7.0), (3, "a", 7.0)])
    drop = slip(sql, "DROP TABLE meters")
    sql("CREATE TABLE meters (meter TAG, kw DOUBLE, note STRING)")
    insert(sql, [(1, "a", value)], f"time, meter, {column}")
    if replaces:
        insert(sql, [(2, "a", 8.0)], "time, meter, kw")
    for replaced in re.findall(r"UNDO (\d+) brings back", sql.message(f"UNDO {drop}")):
        sql(f"UNDO {replaced}")
    sql(f"UNDO {load.number}")
    kept = (1, "a", value, None) if column == "kw" else (1, "a", None, value)
    assert readings(sql) == [*before[:3], kept, *before[3:]]


@pytest.mark.parametrize("drop", ["DROP TABLE meters", "ALTER TABLE meters DROP COLUMN {column}"])
@pytest.mark.parametrize(("column", "kind", "value"), [("kw", "DOUBLE", 7.0), ("model", "ATTRIBUTE", "new")])
def test_an_interim_value_stays_if_an_undone_update_had_set_the_same(sql, drop, column, kind, value):
    query = f"SELECT meter, {column} FROM meters WHERE time = 0 ORDER BY meter"
    before = sql(query)
    update = slip(sql, f"UPDATE meters SET {column} = {value!r}")
    number = slip(sql, drop.format(column=column))
    sql("CREATE TABLE IF NOT EXISTS meters (meter TAG)")
    sql(f"ALTER TABLE meters ADD COLUMN {column} {kind}")
    insert(sql, [(0, "a", value)], f"time, meter, {column}")
    sql(f"UNDO {number}")
    sql(f"UNDO {update}")
    assert sql(query) == [("a", value), *before[1:]]


def test_a_replaced_value_from_before_a_widening_can_be_brought_back(trial, sql):
    for statement in ("ADD COLUMN pulses INT32", "ALTER COLUMN pulses TYPE INT64"):
        sql(f"ALTER TABLE meters {statement}")
        sql("INSERT INTO meters (time, meter, pulses) VALUES (0, 'a', 5)" if "ADD" in statement else "SHOW TABLES")
    number = slip(sql, "DROP TABLE meters")
    send(trial, "meters,meter=a pulses=6i 0")
    replaced = re.search(r"UNDO (\d+) brings back", sql.message(f"UNDO {number}"))[1]
    assert sql("SELECT max(pulses) FROM meters") == [(6,)]
    sql(f"UNDO {replaced}")
    assert sql("SELECT max(pulses) FROM meters") == [(5,)]


def test_rows_that_are_only_sent_again_make_no_record(trial, sql):
    number = slip(sql, "DROP TABLE meters")
    send(trial, f"meters,meter=a,model=model\\ a kw=1.0 {WEEK}", "meters,meter=a kw=4.5 60000")
    assert "older ones" not in sql.message(f"UNDO {number}")
    assert list(listed(sql)) == [number]


def test_points_that_would_hide_those_of_a_dropped_tree_database_are_refused(trial):
    tree = tree_session(trial)
    tree(f"INSERT INTO root.yard.crane (time, tons) VALUES (1, 1.5), ({WEEK}, 2.5)")
    number = slip(tree, "DELETE DATABASE root.yard")
    tree(f"INSERT INTO root.yard.crane (time, tons) VALUES (1, 1.5), ({WEEK}, 0.0), ({2 * WEEK}, 3.5)")
    refuses(
        tree, f"UNDO {number}", "root.yard has other values for some of the dropped points, first between 1970-01-08"
    )
    tree(f"DELETE FROM root.yard.** WHERE time = {WEEK}")
    tree(f"UNDO {number} FORCE")
    assert tree("SELECT tons FROM root.yard.crane") == [(1.5,), (2.5,), (3.5,)]


# --- the writers' mapping ---------------------------------------------------------------------------------------------

DEFINITION = "(pump TAG, owner ATTRIBUTE, flow DOUBLE, state STRING)"
EARLIER = [
    "{},pump=p1,owner=x flow=1.5,V=1i 1",
    "{},pump=p2,owner=x flow=2.5,V=2i 1",
    '{},pump=p4,owner=w state="on" 2',
]
LATER = {
    "tag": [
        "{},pump=p1,owner=z flow=3.5 {now}",
        "{},pump=p1,owner=y flow=4.5 {next}",
        "{},pump=p2,owner=x flow=6.5 1",
        "{},pump=p3 flow=5.5 7",
    ],
    "field": ['{},pump=p1 owner="z",flow=3.5 {now}', '{},pump=p1 owner="y" {next}', "{},pump=p2 flow=5.5 7"],
    "case": ["{},pump=p1,owner=x v=7i,flow=3i {now}"],
    "later tag": ["{},pump=p1,owner=y flow=3.5 {now}", "{},pump=p1,owner=y,hall=h flow=4.5 {now}"],
}


def described(sql, table):
    names = sorted(row[0] for row in sql(f"DESC {table}") if "undo" not in row[0])
    return names, sorted(sql(f"SELECT {', '.join(names)} FROM {table}"), key=str), sql(f"COUNT DEVICES FROM {table}")


@pytest.mark.parametrize("drop", ["DROP TABLE pumps", "ALTER TABLE pumps DROP COLUMN owner"])
@pytest.mark.parametrize("kind", LATER)
def test_interim_lines_arrive_as_in_a_table_that_was_never_dropped(trial, sql, drop, kind):
    now = trial.nodes[1].context.clock.wall_ms() + 60_000
    for table in ("pumps", "twin"):
        sql(f"CREATE TABLE {table} {DEFINITION}")
        send(trial, *(line.format(table) for line in EARLIER))
    number = slip(sql, drop)
    for line in LATER[kind]:
        send(trial, *(line.format(table, now=now, next=now + 1) for table in ("pumps", "twin")))

    message = sql.message(f"UNDO {number}")
    assert described(sql, "pumps") == described(sql, "twin")
    keeps_tag = kind == "later tag" and "COLUMN" in drop
    assert (f"'owner_undo{number}' is empty" in message) == keeps_tag
    assert len(sql("DESC pumps")) == len(sql("DESC twin")) + keeps_tag

    send(trial, *(f"{table},pump=p1,owner=q,line=l flow=9.5 9" for table in ("pumps", "twin")))
    trial.restart_all()
    assert described(sql, "pumps") == described(sql, "twin")


def test_both_names_of_a_renamed_tag_and_a_tablets_attribute_arrive_in_their_columns(trial, sql):
    sql("ALTER TABLE meters RENAME COLUMN meter TO unit")
    number = slip(sql, "DROP TABLE meters")
    send(trial, "meters,meter=a kw=8.5 -2")
    sql.insert(
        "meters", [("unit", ClientType.STRING, TAG), ("model", ClientType.STRING, ATTRIBUTE)], [(-1, b"c", b"new")]
    )
    sql(f"UNDO {number}")
    assert sql("SELECT * FROM meters WHERE time < 0 ORDER BY time") == [
        (-2, "a", "model a", 8.5, None),
        (-1, "c", "new", None, None),
    ]


@pytest.mark.parametrize("seed", range(2))
def test_senders_lose_nothing_while_their_tag_becomes_an_attribute_again(seed):
    with Trial(seed, nodes=3, replication=3) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql("CREATE TABLE meters (meter TAG, model ATTRIBUTE, kw DOUBLE)")
        sql(CREATE_HOURLY)
        send(trial, *(f"meters,meter=m{node},model=old kw=-1 0" for node in (1, 2, 3)))
        number = slip(sql, "ALTER TABLE meters DROP COLUMN model")
        expected, now = {}, trial.nodes[1].context.clock.wall_ms() + 60_000
        undone = asyncio.Event()

        async def write(node):
            for value in range(10_000):
                time = now + value if value % 2 else value // 4
                await write_lines(SqlSession(trial, node), f"meters,meter=m{node},model=new kw={value} {time}")
                expected[time, f"m{node}"] = value
                if undone.is_set():
                    return

        async def undo():
            while len(expected) < 9:  # noqa: ASYNC110 - no event announces that
                await asyncio.sleep(0.001)
            await sql.rows(f"UNDO {number}")
            undone.set()

        async def run():
            await asyncio.gather(undo(), *map(write, (1, 2, 3)))

        trial.run(run())
        assert everything(sql) == sorted((*key, "new", kw) for key, kw in expected.items())
        assert refreshed(sql) == sql(f"{HOURLY_QUERY} ORDER BY 1, 2")


# --- screens ----------------------------------------------------------------------------------------------------------


def test_a_user_returns_with_its_screens_and_their_links(trial, sql):
    sql("CREATE USER clerk 'secret-123456'")
    sql("GRANT SELECT ON meters TO USER clerk")
    for name in ("wall", "desk"):
        sql(f"CREATE SCREEN {name} FOR USER clerk CHARTS ('database=plant&table=meters&field=kw')")
    sql("SHARE SCREEN wall FOR USER clerk")
    before = trial.state().screens.all()
    rows, user = slip(sql, "DELETE FROM meters"), slip(sql, "DROP USER clerk")
    assert sql("SHOW SCREENS") == []
    trial.restart_all()
    sql(f"UNDO {user}")
    sql(f"UNDO {rows}")
    assert (trial.state().screens.all(), readings(sql)) == (before, READINGS)
