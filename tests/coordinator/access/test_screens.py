"""The statements about screens, and what a screen's token can read, on simulated nodes."""

from __future__ import annotations

import asyncio
import json
import logging
import re
from collections.abc import Iterator
from contextlib import AbstractContextManager
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

import iotdb_cluster
from iotdb_cluster.common import chart_requests as requests
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.password_masking import without_passwords
from iotdb_cluster.common.screens import CHARTS_PER_SCREEN_MAX, TOKEN_PREFIX
from iotdb_cluster.coordinator.table_queries.execution import TableQueries
from iotdb_cluster.meta import MetaState, commands, screens
from iotdb_cluster.meta.levels import FEATURE_LEVELS
from iotdb_cluster.schema.globs import Glob
from iotdb_cluster.server.http.chart_routes import CHART_CALLS
from iotdb_cluster.server.http.rest.queries import QueryCall, run_query
from iotdb_cluster.tables.charts.definition import SCREEN_CHARS_MAX, check_screen_charts
from iotdb_cluster.tables.line_protocol.requests import PREFIX
from tests.support.simulated_backups import SETTINGS, files_below, run_job, target_with
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

ROOMS = "database=plant&table=rooms&field=temp&all="
WAGES = "database=plant&table=wages&all="
PRESSES = "s=root.hall.*.temp&s=root.yard.%60gate.1%60.**&all="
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


def sites(trial: Trial, token: str, chart: str = ROOMS, node: int = 1) -> list[str]:
    """Return the sites of which a link can read points."""
    points = requests.Points(requests.Lines(["site"]), requests.Bounds())
    return sorted(site for _, site, _ in read(trial, token, chart, points, node))


def read(trial: Trial, token: str, chart: str, request: requests.RowRequest, node: int = 1) -> list[tuple[Any, ...]]:
    sql = display(trial, token, node)
    query = trial.run(sql.service.handler.chart_query(sql.session, requests.ChartCall([chart], request)))
    sql.session = replace(sql.session, screen=None, tables=query.database is not None, database=query.database)
    return sql(query.sql)


def assert_revoked(trial: Trial, token: str, node: int = 1) -> None:
    with pytest.raises(CallerError, match="wrong or was revoked"):
        display(trial, token, node)


def test_users_have_screens_of_their_own_and_the_administrator_manages_all(trial: Trial) -> None:
    root, anna = SqlSession(trial), SqlSession(trial, user="anna")

    def listed(sql: SqlSession) -> list[tuple[str, list[str]]]:
        return [(owner, json.loads(charts)) for name, owner, charts, *_ in sql("SHOW SCREENS") if name == "Cold Rooms"]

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


def test_a_chart_that_the_owner_cannot_read_is_refused_without_revealing_names(trial: Trial) -> None:
    root, anna = SqlSession(trial), SqlSession(trial, user="anna")
    root("CREATE TABLE without_sites (paid DOUBLE)")
    create = f"CREATE OR REPLACE SCREEN typo FOR USER anna CHARTS ('{ROOMS}', 'database=plant&table={{}}')".format
    refusals = set()
    for sql, table in product((root, anna), ("room", "without_sites")):
        with pytest.raises(CallerError, match=f"owner anna cannot read plant.{table}:") as refusal:
            sql(create(table))
        refusals.add((refusal.value.code, refusal.value.message.replace(table, "")))
    assert len(refusals) == 1
    assert "typo" not in [name for name, *_ in root("SHOW SCREENS")]
    root("DROP TABLE without_sites")

    (missing,) = root.warnings("CREATE SCREEN typo CHARTS ('database=plant&table=room')")
    assert "'plant.room' does not exist" in missing
    root("DROP SCREEN typo")


def test_a_chart_needs_a_filter_that_includes_a_granted_device(trial: Trial) -> None:
    root = SqlSession(trial)
    south, north = (f'{ROOMS}&where=["site","{site}"]' for site in ("south", "north"))
    with pytest.raises(CallerError, match=r"cannot read these devices of plant\.rooms"):
        root(f"CREATE SCREEN sites FOR USER anna CHARTS ('{south}')")
    root(f"CREATE SCREEN sites FOR USER anna CHARTS ('{north}', '{south}&{north.rpartition('&')[2]}')")
    root("DROP SCREEN sites FOR USER anna")


def test_each_path_of_a_new_chart_needs_a_grant_but_a_stored_chart_stays(trial: Trial) -> None:
    root, tree = SqlSession(trial), SqlSession(trial, tables=False)
    create = "CREATE OR REPLACE SCREEN paths FOR USER anna CHARTS ({})".format
    tree("GRANT READ_DATA ON root.hall.p1.** TO USER anna")
    with pytest.raises(CallerError, match=r"cannot read root\.yard\."):
        root(create(repr(PRESSES)))
    root(create("'s=root.hall.*.temp'"))
    tree("REVOKE READ_DATA ON root.hall.p1.** FROM USER anna")
    root(create(f"'s=root.hall.*.temp', '{ROOMS}'"))
    root("DROP SCREEN paths FOR USER anna")


@pytest.mark.parametrize(
    ("freeing", "taking"),
    [
        ("ALTER TABLE rooms RENAME COLUMN temp TO celsius", "ALTER TABLE rooms RENAME COLUMN rent TO temp"),
        ("ALTER TABLE rooms DROP COLUMN temp", "ALTER TABLE rooms RENAME COLUMN rent TO temp"),
        ("ALTER TABLE rooms RENAME TO halls", "ALTER TABLE wages RENAME TO rooms"),
    ],
)
def test_a_rename_gives_a_link_no_other_values(freeing: str, taking: str) -> None:
    with Trial(1, nodes=1, replication=1) as trial:
        root = fill(trial)
        root("ALTER TABLE rooms ADD COLUMN rent DOUBLE")
        share(root, "wall", ROOMS)
        root(freeing)
        with pytest.raises(CallerError, match="the link of a shared screen"):
            root(taking)
        root("UNSHARE SCREEN wall")
        root(taking)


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
        ("CREATE SCREEN s CHARTS ('s=root.a FROM root')", "not a legal path"),
        (f"CREATE SCREEN s CHARTS ('{ROOMS}&where=site=north')", "filter 'site=north' is malformed"),
        (f"CREATE SCREEN s CHARTS ('{ROOMS}&unit=a')", "no parameter 'unit': write a filter as"),
        (f'CREATE SCREEN s CHARTS (\'{ROOMS}&filter=["unit","a"]\')', "no parameter 'filter'"),
        ("CREATE SCREEN s CHARTS ('s=root.a.b&last=10m')", "cannot have last=10m: use one of 5m, 15m"),
        ("CREATE SCREEN s CHARTS ('s=root.a.b&mode=silence')", "cannot have mode=silence"),
        ("CREATE SCREEN s CHARTS ('s=root.a.b&all=false')", "'all' takes no value"),
        ("CREATE SCREEN s CHARTS ('s=root.a.b&from=2025-01-01&to=2025-02-01')", "two ascending times"),
        ("CREATE SCREEN s CHARTS ('s=root.a.b&to=5000')", "two ascending times"),
        (f"CREATE SCREEN s CHARTS ({', '.join([repr(ROOMS)] * (CHARTS_PER_SCREEN_MAX + 1))})", "at most 12 charts"),
        (f"CREATE SCREEN s CHARTS ('{ROOMS}&by={'x' * SCREEN_CHARS_MAX}')", "characters"),
        (f"CREATE SCREEN {'s' * 65}", "up to 64"),
        ("CREATE SCREEN s FOR USER nobody", "does not exist"),
        ("SHARE SCREEN missing", "see SHOW SCREENS"),
        ("ALTER SCREEN missing RESUME", "see SHOW SCREENS"),
        ("ALTER SCREEN s PAUSE", "ALTER SCREENS RESUME"),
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


def test_a_token_runs_no_statement(trial: Trial) -> None:
    token = share(SqlSession(trial), "wall", ROOMS, PRESSES)
    for statement in ("SELECT temp FROM rooms", "DESC rooms", "SHARE SCREEN wall", "DROP TABLE rooms", PREFIX + "{}"):
        assert display(trial, token).code(statement) == 803, statement
    assert display(trial, token, tables=False).code("SELECT temp FROM root.hall.p1") == 803


@pytest.mark.parametrize(("is_link", "limit_s"), [(True, 20), (False, 60)])
def test_the_queries_of_a_link_have_a_shorter_time_limit(trial: Trial, is_link: bool, limit_s: int) -> None:
    sql = display(trial, share(SqlSession(trial), "wall", ROOMS)) if is_link else SqlSession(trial)
    route, clock = CHART_CALLS["chart-rows"], trial.nodes[1].context.world.clock
    assert isinstance(route, QueryCall)
    query = trial.run(route.prepare(sql.service, sql.session, requests.ChartCall([ROOMS], requests.Extent())))
    began_ms = clock.monotonic_ms()
    with (
        patch.object(TableQueries, "execute", lambda *_: asyncio.Event().wait()),
        pytest.raises(CallerError) as failure,
    ):
        trial.run(run_query(sql.service, sql.session, query, AsyncMock()), 100_000)
    assert (failure.value.code, round((clock.monotonic_ms() - began_ms) / 1000)) == (Status.TIME_OUT, limit_s)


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
        root("CREATE VIEW doubled AS SELECT time, site, 2 * paid AS paid FROM wages")
        doubled = "database=plant&table=doubled&all="
        tree = SqlSession(trial, tables=False)
        tree("GRANT READ_DATA ON root.** TO USER anna")
        token = share(root, "wall FOR USER anna", ROOMS, doubled, PRESSES)
        tree("REVOKE READ_DATA ON root.** FROM USER anna")
        assert sites(trial, token) == sites(trial, token, doubled) == ["north"]
        assert read(trial, token, PRESSES, requests.SeriesPoints(["root.hall.p1.temp"], requests.Bounds())) == []
        root("REVOKE SELECT ON DATABASE plant WHERE site = 'north' FROM USER anna")
        with pytest.raises(CallerError, match="no privilege"):
            sites(trial, token)

        account = trial.state().screens.all()[0].account
        root("DROP USER anna")
        root("CREATE USER anna 'secret-1843'")
        assert_revoked(trial, token)
        late = commands.CreateScreen("anna", account, "late", (), False, False)
        with pytest.raises(CallerError, match="was dropped"):
            screens.Screens().apply(late, trial.state().auth)
        assert root("SHOW SCREENS") == []


def test_undoing_the_drop_of_a_user_revives_the_links_that_it_had() -> None:
    with Trial(9, nodes=1, replication=1) as trial:
        root = fill(trial)
        token = share(root, "wall FOR USER anna", ROOMS)
        revoked, before = share(root, "door FOR USER anna", ROOMS), sites(trial, token)
        root("UNSHARE SCREEN door FOR USER anna")
        root("DROP USER anna")
        assert_revoked(trial, token)
        root(f"UNDO {root('SHOW UNDO')[0][0]}")
        log_in(trial, "anna", "secret-1843")
        assert sites(trial, token) == before
        assert_revoked(trial, revoked)


def test_a_login_with_a_secret_cannot_share_a_screen(trial: Trial) -> None:
    anna = SqlSession(trial, user="anna")
    ((_, secret),) = SqlSession(trial)("CREATE SECRET device FOR USER anna")
    anna.session.credential = trial.run(anna.service.handler.login("anna", secret, ADDRESS, "HTTP"))
    with pytest.raises(CallerError, match="current password"):
        share(anna, "own", ROOMS)
    anna.session.credential = trial.run(anna.service.handler.login("anna", "secret-1843", ADDRESS, "HTTP"))
    share(anna, "own", ROOMS)


def log_in(trial: Trial, user: str, password: str) -> SqlSession:
    sql = SqlSession(trial, user=user)
    sql.session.credential = trial.run(sql.service.handler.login(user, password, ADDRESS, "HTTP"))
    return sql


@pytest.mark.parametrize(
    ("user", "reset", "tables"),
    [
        ("root", "ALTER USER anna SET PASSWORD 'reset-2291'", True),
        ("root", "DROP PASSWORD FOR USER anna", True),
        ("helpdesk", "ALTER USER anna SET PASSWORD 'reset-2291'", False),
    ],
)
def test_links_end_when_another_account_resets_the_password(user: str, reset: str, tables: bool) -> None:
    with Trial(7) as trial:
        root = fill(trial)
        root("CREATE USER helpdesk 'secret-1843'")
        root("GRANT SELECT ON TABLE rooms TO USER helpdesk")
        SqlSession(trial, tables=False)("GRANT MANAGE_USER ON root.** TO USER helpdesk")
        anna = log_in(trial, "anna", "secret-1843")
        ended = [share(anna, "own", ROOMS), share(root, "given FOR USER anna", ROOMS)]
        kept = [share(root, "wall", ROOMS), share(root, "wall FOR USER helpdesk", ROOMS)]
        anna("ALTER USER anna SET PASSWORD 'changed-7730'")
        root("ALTER USER root SET PASSWORD 'changed-7730'")
        assert [sites(trial, token) for token in ended] == [["north"]] * 2

        assert "Revoked the link of 2 screens" in SqlSession(trial, 2, user, tables=tables).message(reset)
        for token, node in product(ended, trial.nodes):
            assert_revoked(trial, token, node)
        for token in kept:
            display(trial, token, 3)
        assert len(root("SHOW SCREENS")) == 4


def test_a_link_that_is_overtaken_by_a_reset_is_not_returned() -> None:
    with Trial(8, nodes=1, replication=1) as trial:
        root = fill(trial)
        anna, meta = log_in(trial, "anna", "secret-1843"), trial.nodes[1].context.meta
        anna("CREATE SCREEN own")
        propose = type(meta).propose

        async def after_reset(self: Any, command: commands.Command, *more: Any, **options: Any) -> Any:
            if isinstance(command, commands.SetScreenToken) and command.token_hash:
                await root.rows("ALTER USER anna SET PASSWORD 'reset-2291'")
            return await propose(self, command, *more, **options)

        with patch.object(type(meta), "propose", after_reset), pytest.raises(CallerError, match="current password"):
            anna("SHARE SCREEN own")
        assert [screen.token_hash for screen in trial.state().screens.all()] == [""]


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
        root(f"CREATE OR REPLACE SCREEN wall CHARTS ('{WAGES}')")
        trial.restart_all()
        trial.until_serving()
        assert MetaState.load(trial.state().dump()).screens.all() == trial.state().screens.all()
        assert sites(trial, first, WAGES, 2) == ["north", "south"]
        with pytest.raises(CallerError, match="what its charts show"):
            sites(trial, first, ROOMS, 2)

        second = share(root, "wall", ROOMS)
        assert_revoked(trial, first, 3)
        display(trial, second, 3)
        trial.execute("SET SYSTEM TO READONLY")
        root("UNSHARE SCREEN wall")
        assert_revoked(trial, second, 3)


def before_paused_screens() -> AbstractContextManager[object]:
    return patch("iotdb_cluster.cluster.membership.registration.LEVEL", FEATURE_LEVELS["paused_screens"] - 1)


@pytest.fixture(scope="module")
def backup() -> tuple[dict[str, bytes], dict[str, str]]:
    """The files of a backup that a cluster has made at the level of 0.9.0, and the tokens of its screens."""
    with before_paused_screens(), Trial(4, nodes=1, **SETTINGS) as source:
        root = fill(source)
        names = "hall", "leaked", "lobby", "own FOR USER anna", "second FOR USER anna"
        tokens = {screen.split()[0]: share(root, screen, ROOMS) for screen in names}
        root("CREATE SCREEN private")
        assert "result" in run_job(source, "backup")
        assert not source.state().features.paused_screens
        return dict(files_below(source.disk(1), "/backup")), tokens


def working(trial: Trial, tokens: dict[str, str]) -> set[str]:
    """Return the names of the screens whose link works, which must be those that are listed as shared."""
    names = set()
    for name, *_, state in SqlSession(trial)("SHOW SCREENS"):
        if state == "PAUSED":
            with pytest.raises(CallerError, match="paused, because the cluster was restored"):
                display(trial, tokens[name])
        elif state == "SHARED":
            assert "north" in sites(trial, tokens[name])
            names.add(name)
        elif name in tokens:
            assert_revoked(trial, tokens[name])
    return names


def test_a_restore_pauses_links_until_they_are_resumed(backup: tuple[dict[str, bytes], dict[str, str]]) -> None:
    files, tokens = backup
    with target_with(files) as target:
        root = SqlSession(target)
        root("CREATE USER anna 'another-person'")
        root("GRANT SELECT ON ANY TO USER anna")
        replaced = share(root, "other FOR USER anna", ROOMS)
        tokens = tokens | {"local": share(root, "local", ROOMS)}
        assert "ALTER SCREENS RESUME" in str(run_job(target, "restore")["result"])
        assert_revoked(target, replaced)
        target.restart_all()
        target.until_serving()
        assert MetaState.load(target.state().dump()).screens.all() == target.state().screens.all()
        root(f"CREATE OR REPLACE SCREEN hall CHARTS ('{WAGES}', '{ROOMS}')")
        assert working(target, tokens) == {"local"}

        ((_, secret),) = root("CREATE SECRET device FOR USER anna")
        with pytest.raises(CallerError, match="current password"):
            log_in(target, "anna", secret)("ALTER SCREENS RESUME")
        anna = log_in(target, "anna", "secret-1843")
        assert anna.code("ALTER SCREEN hall FOR USER root RESUME") == 803
        anna("ALTER SCREEN own RESUME")
        assert working(target, tokens) == {"local", "own"}
        assert anna.message("ALTER SCREENS RESUME") == "Resumed 1 link."
        tokens["lobby"] = share(root, "lobby", ROOMS)
        assert working(target, tokens) == {"local", "own", "second", "lobby"}

        root("UNSHARE SCREEN leaked")
        with pytest.raises(CallerError, match="has no link"):
            root("ALTER SCREEN leaked RESUME")
        root("ALTER SCREENS RESUME")
        assert working(target, tokens) == tokens.keys() - {"leaked"}


def test_a_selective_restore_brings_no_link(backup: tuple[dict[str, bytes], dict[str, str]]) -> None:
    files, tokens = backup
    with target_with(files) as target:
        assert "result" in run_job(target, "restore", directory="/backup", database="plant")
        assert SqlSession(target)("SELECT count(*) FROM rooms") == [(2,)]
        assert_revoked(target, tokens["hall"])


def test_a_restore_of_links_waits_for_the_upgrade(backup: tuple[dict[str, bytes], dict[str, str]]) -> None:
    with before_paused_screens(), target_with(backup[0]) as target:
        assert "cannot pause the restored links" in str(run_job(target, "restore"))
        assert not target.state().restoring


def test_the_example_of_the_manual_returns_a_link() -> None:
    example = (Path(__file__).parents[3] / "docs" / "screens.md").read_text().split("```")[1].removeprefix("text")
    with Trial(6, nodes=1, replication=1) as trial:
        *_, ((link,),) = map(SqlSession(trial), example.strip().splitlines())
        now_ms = trial.nodes[1].context.world.clock.wall_ms()
        SqlSession(trial)(f"INSERT INTO cold.rooms VALUES ({now_ms}, 'north', 'a', 1), ({now_ms}, 'south', 'b', 2)")
        (chart,) = trial.state().screens.all()[0].charts
        assert sites(trial, link.partition("token=")[2], chart) == ["north"]


def test_a_screen_accepts_every_option_and_range_of_explore() -> None:
    explore = Path(iotdb_cluster.__file__).parent / "server/http/console/static/explore"
    options = re.findall(r"(?m)^  (\w+): \[", (explore / "selection.js").read_text())
    ranges = re.findall(r'\["(\d+[a-z])", ', (explore / "ranges.js").read_text())
    assert "ranking" in options
    assert "7d" in ranges
    for parameter in (*(f"{name}=top" for name in options), *(f"last={name}" for name in ranges), "zone=UTC"):
        check_screen_charts([f"s=root.a.b&{parameter}"])
