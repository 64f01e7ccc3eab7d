"""The statements about screens, and what a screen's token can read, on simulated nodes."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.password_masking import without_passwords
from iotdb_cluster.common.screens import TOKEN_PREFIX
from iotdb_cluster.meta import MetaState, commands, screens
from iotdb_cluster.schema.globs import Glob
from iotdb_cluster.tables.line_protocol.requests import PREFIX
from iotdb_cluster.tables.screen_charts import CHARTS_PER_SCREEN_MAX, SCREEN_CHARS_MAX
from tests.support.simulated_backups import SETTINGS, files_below, run_job, target_with
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

ROOMS = "database=plant&table=rooms&field=temp&last=1d"
PRESSES = "s=root.hall.*.temp&s=root.yard.%60gate.1%60.**"
ADDRESS = "192.0.2.1:5000"
PLANT = (
    "CREATE DATABASE plant",
    "CREATE TABLE rooms (site TAG, temp DOUBLE)",
    "CREATE TABLE wages (site TAG, paid DOUBLE)",
    "CREATE VIEW totals AS SELECT site, sum(paid) AS paid FROM wages GROUP BY site",
    "INSERT INTO rooms (time, site, temp) VALUES (1, 'north', 1), (1, 'south', 2)",
    "INSERT INTO wages (time, site, paid) VALUES (1, 'north', 10), (1, 'south', 20)",
    "CREATE USER anna 'secret-1843'",
    "GRANT SELECT ON DATABASE plant WHERE site = 'north' TO USER anna",
)


def fill(trial: Trial) -> SqlSession:
    root, tree = SqlSession(trial), SqlSession(trial, tables=False)
    for statement in PLANT:
        root(statement)
    tree("INSERT INTO root.hall.p1(time, temp, cost) VALUES (1, 1.5, 9)")
    tree("INSERT INTO root.yard.`gate.1`(time, open) VALUES (1, true)")
    return root


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=1, replication=1) as trial:
        fill(trial)
        yield trial


def share(sql: SqlSession, screen: str, *charts: str) -> str:
    """Create or replace a screen, and return its new token."""
    sql(f"CREATE OR REPLACE SCREEN {screen} CHARTS ({', '.join(map(repr, charts))})")
    ((link,),) = sql(f"SHARE SCREEN {screen}")
    return str(link).removeprefix("/console/#screen?token=")


def display(trial: Trial, token: str, node: int = 1, *, tables: bool = True) -> SqlSession:
    """Open a screen, as the web port does for each request."""
    sql = SqlSession(trial, node, tables=tables)
    opening = sql.service.handler.open_screen(token, ADDRESS, is_repeated=False)
    sql.session.user, sql.session.credential, sql.session.screen = trial.run(opening)
    return sql


def assert_revoked(trial: Trial, token: str, node: int = 1) -> None:
    with pytest.raises(CallerError, match="wrong or was revoked"):
        display(trial, token, node)


def test_users_have_screens_of_their_own_and_the_administrator_manages_all(trial: Trial) -> None:
    root, anna = SqlSession(trial), SqlSession(trial, user="anna")

    def listed(sql: SqlSession) -> list[tuple[str, list[str]]]:
        return [(owner, json.loads(charts)) for name, owner, charts, _ in sql("SHOW SCREENS") if name == "Cold Rooms"]

    root('CREATE SCREEN "Cold Rooms"')
    anna(f"CREATE SCREEN \"Cold Rooms\" CHARTS ('{ROOMS}')")
    anna('CREATE SCREEN IF NOT EXISTS "Cold Rooms"')
    with pytest.raises(CallerError, match="already exists"):
        anna('CREATE SCREEN "Cold Rooms"')
    assert listed(anna) == [("anna", [ROOMS])]
    assert listed(root) == [("root", []), ("anna", [ROOMS])]
    root('DROP SCREEN "Cold Rooms" FOR USER anna')
    anna('DROP SCREEN IF EXISTS "Cold Rooms"')
    assert listed(root) == [("root", [])]


def test_a_chart_of_a_missing_table_gets_a_warning_that_reveals_no_names(trial: Trial) -> None:
    root, anna = SqlSession(trial), SqlSession(trial, user="anna")
    root("CREATE TABLE without_sites (paid DOUBLE)")
    create = f"CREATE OR REPLACE SCREEN typo CHARTS ('{ROOMS}', '{PRESSES}', 'database=plant&table={{}}')".format
    assert "Warning" not in root.message(create("without_sites"))
    missing = anna.message(create("room"))
    assert "'plant.room' does not exist" in missing
    assert anna.message(create("without_sites")) == missing.replace("room", "without_sites")
    anna("DROP SCREEN typo")
    root("DROP SCREEN typo")
    root("DROP TABLE without_sites")


@pytest.mark.parametrize(
    ("statement", "reason"),
    [
        ("CREATE SCREEN s CHARTS ('')", "names neither"),
        ("CREATE SCREEN s CHARTS ('table=rooms')", "names neither"),
        ("CREATE SCREEN s CHARTS ('database=plant&table=rooms&table=wages')", "names neither"),
        ("CREATE SCREEN s CHARTS ('database=plant&table=rooms&s=root.**')", "names neither"),
        ("CREATE SCREEN s CHARTS ('database=information_schema&table=queries')", "names neither"),
        ("CREATE SCREEN s CHARTS ('s=**')", "names neither"),
        ("CREATE SCREEN s CHARTS ('s=root.`a')", "not a legal path"),
        (f"CREATE SCREEN s CHARTS ({', '.join([repr(ROOMS)] * (CHARTS_PER_SCREEN_MAX + 1))})", "at most 12 charts"),
        (f"CREATE SCREEN s CHARTS ('{ROOMS}&by={'x' * SCREEN_CHARS_MAX}')", "characters"),
        (f"CREATE SCREEN {'s' * 65}", "up to 64"),
        ("CREATE SCREEN s FOR USER nobody", "does not exist"),
        ("SHARE SCREEN missing", "see SHOW SCREENS"),
        (f"UNSHARE SCREEN {TOKEN_PREFIX}abc", "must not contain"),
    ],
    ids=lambda text: text[:40],
)
def test_a_wrong_statement_says_why(trial: Trial, statement: str, reason: str) -> None:
    with pytest.raises(CallerError, match=reason):
        SqlSession(trial)(statement)


def test_users_cannot_use_up_the_screens_of_the_administrator(trial: Trial) -> None:
    root, anna = SqlSession(trial), SqlSession(trial, user="anna")
    with patch.object(screens, "SCREENS_PER_USER_MAX", 0), pytest.raises(CallerError, match="its limit"):
        anna("CREATE SCREEN more")
    with patch.object(screens, "USER_SCREENS_MAX", 0):
        with pytest.raises(CallerError, match="ask the administrator"):
            anna("CREATE SCREEN more")
        root("CREATE SCREEN more")


def test_a_token_reads_only_the_charted_tables_even_if_the_plan_is_cached(trial: Trial) -> None:
    root = SqlSession(trial)
    wall = display(trial, share(root, "wall", ROOMS))
    assert wall("SELECT count(*) FROM rooms") == wall("COUNT DEVICES FROM rooms") == [(2,)]
    assert len(wall("DESC rooms")) == 3
    assert wall("SELECT table_name FROM information_schema.tables WHERE database = 'plant'") == [("rooms",)]
    for statement in (
        "SELECT * FROM wages",
        "SELECT * FROM totals",
        "SELECT * FROM rooms WHERE temp < (SELECT max(paid) FROM wages)",
        "DESC wages",
        "SHOW DEVICES FROM wages",
        *(f"SELECT * FROM information_schema.{name}" for name in ("queries", "statements", "connections", "nodes")),
        "/* why */ EXPLAIN ANALYZE SELECT * FROM rooms",
        "EXECUTE IMMEDIATE 'SELECT * FROM rooms'",
        *("SHOW QUERIES", "SHOW CLUSTER", "LIST USER", "SHOW SCREENS", "SHOW SECRETS", "SHOW CREATE TABLE rooms"),
    ):
        root(statement)
        assert wall.code(statement) == 803, statement
    for statement in (
        "INSERT INTO rooms (time, temp) VALUES (2, 2)",
        *("DELETE FROM rooms", "DROP TABLE rooms", "SHARE SCREEN wall", "CREATE SECRET s FOR USER root"),
    ):
        assert wall.code(statement) == 803, statement
    assert wall.code(PREFIX + "{}") == 700
    assert wall.code("SELECT * FROM missing") == 803


def test_a_token_reads_the_alerts_on_its_tables_but_not_who_gets_them(trial: Trial) -> None:
    root = SqlSession(trial)
    root("CREATE DATABASE watch")
    root("CREATE ALERT watch.warm ON rooms WHEN temp > 1")
    root("CREATE ALERT watch.costly ON wages WHEN paid > 1")
    root("ALTER ALERT watch.warm MUTE FOR 1h")
    root("REFRESH ALERT watch.warm")
    wall = display(trial, share(root, "wall", ROOMS))
    assert wall("SELECT table_name, owner, muted FROM information_schema.alerts") == [("warm", None, None)]
    assert wall("SELECT site FROM watch.warm") == [("south",)]
    for statement in ("SELECT * FROM watch.costly", "SHOW RECEIVERS", "PREVIEW ALERT ON rooms WHEN temp > 1"):
        assert wall.code(statement) == 803, statement


def test_a_token_reads_only_the_charted_series(trial: Trial) -> None:
    root = SqlSession(trial, tables=False)
    wall = display(trial, share(SqlSession(trial), "wall", PRESSES), tables=False)
    for statement in (
        "SELECT hall.p1.temp FROM root",
        "SELECT LAST yard.`gate.1`.* FROM root",
        "SELECT avg(temp) FROM root.hall.* ORDER BY avg(temp) DESC, DEVICE ALIGN BY DEVICE",
        "SHOW TIMESERIES root.hall.*.temp",
        "COUNT TIMESERIES root.yard.`gate.1`.**",
    ):
        assert wall(statement) == root(statement) != []
    for statement in (
        "SELECT cost FROM root.hall.p1",
        "SELECT * FROM root.hall.p1",
        "SELECT temp FROM root.hall.**",
        "SELECT temp FROM root.hall.p1 WHERE cost > 1",
        "SELECT * FROM root.yard.`gate.1` WHERE root.hall.p1.cost > 1",
        "SELECT avg(temp) FROM root.hall.p1 HAVING max_value(cost) > 1",
        "SELECT temp FROM root.hall.p1 ORDER BY cost",
        "SELECT temp INTO root.hall.p2(temp) FROM root.hall.p1",
        "EXPLAIN SELECT temp FROM root.hall.p1",
        *("SHOW TIMESERIES", "SHOW DEVICES", "SHOW QUERIES", "SHOW VARIABLES", "LIST USER", "SHOW SECRETS"),
    ):
        root(statement)
        assert wall.code(statement) == 803, statement
    assert wall.code("DELETE FROM root.hall.p1.temp") == 803


def test_a_pattern_includes_another_only_if_it_matches_all_its_paths() -> None:
    def up_to(length: int, *nodes: str) -> list[tuple[str, ...]]:
        return [path for count in range(1, length + 1) for path in product(nodes, repeat=count)]

    paths = up_to(4, "a", "ab", "b")
    matched = {nodes: set(filter(Glob(nodes).matches, paths)) for nodes in up_to(3, "a", "a*", "*", "**")}
    for outer, inner in product(matched, repeat=2):
        assert matched[inner] <= matched[outer] if Glob(outer).includes(inner) else inner != outer


def test_a_token_has_the_current_grants_of_its_owner_and_ends_with_the_account() -> None:
    with Trial(2, nodes=1, replication=1) as trial:
        root = fill(trial)
        token = share(root, "wall FOR USER anna", ROOMS, "database=plant&table=totals", PRESSES)
        assert display(trial, token)("SELECT site FROM rooms") == [("north",)]
        assert display(trial, token)("SELECT * FROM totals") == [("north", 10)]
        assert display(trial, token, tables=False)("SELECT temp FROM root.hall.p1") == []
        root("REVOKE SELECT ON DATABASE plant WHERE site = 'north' FROM USER anna")
        assert display(trial, token).code("SELECT site FROM rooms") == 803

        account = trial.state().screens.all()[0].account
        root("DROP USER anna")
        root("CREATE USER anna 'secret-1843'")
        assert_revoked(trial, token)
        late = commands.CreateScreen("anna", account, "late", (), False, False)
        with pytest.raises(CallerError, match="was dropped"):
            screens.Screens().apply(late, trial.state().auth)
        assert root("SHOW SCREENS") == []


def test_a_login_with_a_secret_cannot_share_a_screen(trial: Trial) -> None:
    anna = SqlSession(trial, user="anna")
    ((_, secret),) = SqlSession(trial)("CREATE SECRET device FOR USER anna")
    anna.session.credential = trial.run(anna.service.handler.login("anna", secret, ADDRESS, "HTTP"))
    with pytest.raises(CallerError, match="current password"):
        share(anna, "own", ROOMS)
    anna.session.credential = trial.run(anna.service.handler.login("anna", "secret-1843", ADDRESS, "HTTP"))
    share(anna, "own", ROOMS)


def test_a_token_is_no_password_and_is_neither_stored_nor_logged(
    trial: Trial, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    root = SqlSession(trial)
    token = share(root, "wall", ROOMS)
    display(trial, token)
    assert_revoked(trial, token + "a")
    with pytest.raises(CallerError) as refusal:
        trial.run(root.service.handler.login("root", token, ADDRESS, "HTTP"))
    assert refusal.value.code is Status.WRONG_LOGIN_PASSWORD
    random_part = token.removeprefix(TOKEN_PREFIX)
    assert "screen=wall" in caplog.text
    assert random_part not in caplog.text + str(root("SHOW SCREENS")) + without_passwords(f"SELECT '{token}'")
    assert not any(random_part.encode() in data for _, data in files_below(trial.disk(1), ""))


def test_wrong_tokens_are_throttled_but_delay_no_display(trial: Trial) -> None:
    token, clock = share(SqlSession(trial), "wall", ROOMS), trial.nodes[1].context.world.clock
    began_ms = clock.monotonic_ms()
    for guess in ("", "ä\udcff", *"abcd"):
        assert_revoked(trial, guess)
    guessed_ms = clock.monotonic_ms()
    display(trial, token)
    assert guessed_ms - began_ms > 1_000 > clock.monotonic_ms() - guessed_ms


def test_a_link_works_on_every_node_until_it_is_revoked() -> None:
    with Trial(3) as trial:
        root = fill(trial)
        first = share(root, "wall", ROOMS)
        root("CREATE OR REPLACE SCREEN wall CHARTS ('database=plant&table=wages')")
        trial.restart_all()
        trial.until_serving()
        assert MetaState.load(trial.state().dump()).screens.all() == trial.state().screens.all()
        assert display(trial, first, 2)("SELECT count(*) FROM wages") == [(2,)]
        assert display(trial, first, 2).code("SELECT count(*) FROM rooms") == 803

        second = share(root, "wall", ROOMS)
        assert_revoked(trial, first, 3)
        display(trial, second, 3)
        trial.execute("SET SYSTEM TO READONLY")
        root("UNSHARE SCREEN wall")
        assert_revoked(trial, second, 3)


def test_a_restore_brings_back_screens_and_their_links() -> None:
    with Trial(4, nodes=1, **SETTINGS) as source:
        root = fill(source)
        tokens = [share(root, screen, ROOMS) for screen in ("wall", "wall FOR USER anna")]
        assert "result" in run_job(source, "backup")
        backup = dict(files_below(source.disk(1), "/backup"))
    with target_with(backup) as target:
        root = SqlSession(target)
        root("CREATE USER anna 'another-person'")
        replaced = share(root, "other FOR USER anna", ROOMS)
        assert "result" in run_job(target, "restore")
        assert [display(target, token)("SELECT count(*) FROM rooms") for token in tokens] == [[(2,)], [(1,)]]
        assert_revoked(target, replaced)


def test_the_example_of_the_manual_returns_a_link() -> None:
    example = (Path(__file__).parents[3] / "docs" / "screens.md").read_text().split("```")[1].removeprefix("text")
    with Trial(6, nodes=1, replication=1) as trial:
        *_, ((link,),) = map(SqlSession(trial), example.strip().splitlines())
        assert display(trial, link.partition("token=")[2])("SELECT count(*) FROM cold.rooms") == [(0,)]
