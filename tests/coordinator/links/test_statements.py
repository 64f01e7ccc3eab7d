"""The statements that define links and sites: their checks, their privileges, and the secrecy of passwords."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from datetime import UTC, datetime

import pytest

from iotdb_cluster.cli.shell.splitter import split_statements
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.link_addresses import check_address
from iotdb_cluster.common.link_records import LinkOptions
from iotdb_cluster.common.password_masking import without_passwords
from iotdb_cluster.meta import commands
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

SECRET = "tr0ub4dor"
CREATE_SITE = "CREATE SITE north USER north_gw INTO DATABASE fleet WITH (tag='site')"
CREATE_LINK = f"""CREATE LINK center FOR DATABASE plant TO 'https://center.example.com:18080'
  USER north_gw PASSWORD '{SECRET}'"""
NO_PERMISSION = 803


@pytest.fixture(scope="module")
def cluster() -> Iterator[Trial]:
    with Trial(1, nodes=1, replication=1, audit_log=True) as trial:
        for text in (
            "CREATE DATABASE plant",
            "CREATE TABLE pumps (pump TAG, flow DOUBLE)",
            "CREATE TABLE valves (valve TAG, open BOOLEAN)",
            "CREATE USER north_gw 'gateway12'",
            "CREATE USER operator 'operator12'",
            "GRANT ALL TO USER operator",
        ):
            SqlSession(trial)(text)
        yield trial


@pytest.fixture
def sql(cluster: Trial) -> Iterator[SqlSession]:
    session = SqlSession(cluster)
    yield session
    for text in ("DROP LINK IF EXISTS center", "DROP SITE IF EXISTS north", "DROP DATABASE IF EXISTS fleet"):
        session(text)


def refusal(sql: SqlSession, text: str) -> str:
    with pytest.raises(CallerError) as failure:
        sql(text)
    return failure.value.message


@pytest.mark.parametrize("tables", [True, False])
def test_two_statements_define_a_site_and_a_link(cluster: Trial, sql: SqlSession, tables: bool) -> None:
    session = SqlSession(cluster, tables=tables)
    script = f"{CREATE_SITE};\n{CREATE_LINK} WITH (interval=1s, max_rate='200KB', since=2026-01-01);"
    for text in split_statements(script.splitlines()):
        session(text)
    since = int(datetime(2026, 1, 1, tzinfo=UTC).timestamp()) * 1000
    link = cluster.state().links.named("center")
    assert (link.password, link.options) == (SECRET, LinkOptions(1_000, 200_000, since))
    assert sql("SHOW TABLES FROM fleet") == []
    waiting = "north", "WAITING", None, None, None, 0, None, 0, 0, None
    assert session("SHOW SITES") == [(*waiting, "fleet", "north_gw", "site", 100_000)]
    definition = "plant", link.url, "north_gw", "interval=1s, max_rate=200000, since=2026-01-01T00:00:00Z"
    assert [(*row[:2], *row[-4:]) for row in session("SHOW LINKS")] == [
        ("center", "pumps", *definition),
        ("center", "valves", *definition),
    ]
    assert "already exists" in refusal(session, CREATE_LINK)
    session(CREATE_LINK.replace("LINK", "LINK IF NOT EXISTS"))
    session(CREATE_SITE.replace("SITE", "SITE IF NOT EXISTS"))
    assert cluster.state().links.named("center").options == link.options


def test_strings_and_comments_may_mention_link_statements(sql: SqlSession) -> None:
    assert sql("SELECT 'a; create link b' AS link -- alter link b") == [("a; create link b",)]
    sql(f"/* first */ -- second\n{CREATE_LINK}")
    assert sql("SHOW LINKS")


def test_activity_of_postgres_sessions_omits_link_passwords() -> None:
    assert without_passwords(f"SELECT 1; {CREATE_LINK}") == "SELECT 1; CREATE LINK ..."
    assert without_passwords("SELECT link FROM pages") == "SELECT link FROM pages"


def test_view_with_a_query_is_not_linked_and_a_link_without_tables_has_one_row(sql: SqlSession) -> None:
    sql("CREATE DATABASE fleet")
    sql("CREATE VIEW fleet.flows AS SELECT flow FROM plant.pumps")
    assert "stores no rows" in refusal(sql, CREATE_LINK.replace("DATABASE plant", "TABLE fleet.flows"))
    sql(CREATE_LINK.replace("plant", "fleet"))
    assert [row[:2] for row in sql("SHOW LINKS")] == [("center", None)]


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("DATABASE plant", "DATABASE other", "does not exist"),
        ("DATABASE plant", "DATABASE information_schema", "only be queried"),
        ("DATABASE plant", "TABLE pumps, other", "'plant.other' does not exist"),
        ("DATABASE plant", "TABLE pumps, fleet.pumps", "in one database"),
        ("https:", "http:", "only over TLS"),
        ("https:", "ftp:", "write the address"),
        ("https://", "", "write the address"),
        ("https://", f"https://gw:{SECRET}@", "cannot contain a login"),
        (":18080", f":18080/?p={SECRET}", "without a query"),
        (":18080", ":70000", "write the address"),
        (f"'{SECRET}'", "''", "the password must"),
        (f"'{SECRET}'", SECRET, "expecting STRING"),
        (f"'{SECRET}'", f'"{SECRET}"', "expecting STRING"),
        (f"'{SECRET}'", f"'it'{SECRET}'", "mismatched input"),
        (f"'{SECRET}'", f"'{SECRET}", "unexpected character"),
        ("PASSWORD", "", "expecting PASSWORD"),
        ("CREATE", "SELECT 1; CREATE", "each statement by itself"),
        ("CREATE", "CREATE VIEW v AS SELECT 1 AS a\nCREATE", "each statement by itself"),
        *(
            (f"'{SECRET}'", f"'{SECRET}' WITH ({options})", message)
            for options, message in (
                ("interval=0s", "from 100ms to 1h"),
                ("interval=soon", "from 100ms to 1h"),
                ("max_rate='fast'", "bytes per second"),
                ("max_rate=-5", "bytes per second"),
                ("since=99999999999999999999", "out of range"),
                ("ca_file='ca.pem'", "absolute path"),
                (f"proxy='socks5://gw:{SECRET}@proxy'", "write the proxy"),
                (f"prxy='http://gw:{SECRET}@proxy'", "unknown option 'prxy'"),
                (f"proxy 'http://gw:{SECRET}@proxy'", "mismatched input"),
                ("interval=1s, interval=2s", "twice"),
            )
        ),
    ],
)
def test_invalid_link_is_refused_without_quoting_a_password(sql: SqlSession, old: str, new: str, message: str) -> None:
    error = refusal(sql, CREATE_LINK.replace(old, new))
    assert message in error
    assert SECRET not in error
    assert sql("SHOW LINKS") == []


@pytest.mark.parametrize(
    ("url", "proxy", "is_allowed"),
    [
        ("http://127.0.0.1:1", None, True),
        ("http://localhost", "http://[::1]:3128", True),
        ("https://center", "http://proxy", True),
        ("http://127.0.0.1", "http://proxy", False),
        ("http://center", "http://127.0.0.1", False),
        ("http://localhost.example.com", None, False),
    ],
)
def test_plain_http_stays_on_the_machine_unless_it_is_allowed(url: str, proxy: str | None, is_allowed: bool) -> None:
    check_address(url, proxy, allows_plain=True)
    if is_allowed:
        check_address(url, proxy, allows_plain=False)
    else:
        with pytest.raises(ValueError, match="only over TLS"):
            check_address(url, proxy, allows_plain=False)


def test_new_address_or_proxy_needs_the_password_which_is_never_shown(
    cluster: Trial, sql: SqlSession, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    proxy = f"http://gw:{SECRET}2@proxy:3128"
    sql(CREATE_LINK.replace("DATABASE plant", "TABLE valves") + f" WITH (proxy='{proxy}')")
    for change in ("TO 'https://other'", f"SET (proxy='http://gw:{SECRET}@other')"):
        assert "password again" in refusal(sql, f"ALTER LINK center {change}")
    assert "only over TLS" in refusal(sql, f"ALTER LINK center TO 'http://other' PASSWORD '{SECRET}'")
    sql(f"ALTER LINK center TO 'HTTPS://Other/db/' PASSWORD '{SECRET}3'")
    sql("ALTER LINK center SET (interval=1500ms, max_rate='1.5MiB')")
    link = cluster.state().links.named("center")
    assert (link.url, link.password) == ("https://other/db", f"{SECRET}3")
    assert link.options == LinkOptions(1_500, 1_572_864, proxy=proxy)
    shown = [sql("SHOW LINKS"), sql("SELECT * FROM information_schema.statements"), link, link.options]
    assert "proxy='http://proxy:3128'" in shown[0][0][-1]
    assert SqlSession(cluster, user="operator").code(f"ALTER LINK center PASSWORD '{SECRET}'") == NO_PERMISSION
    sql("ALTER LINK center SET (proxy=DEFAULT)")
    assert cluster.state().links.named("center").options.proxy is None
    assert "CREATE LINK center FOR TABLE plant.valves TO" in caplog.text
    assert "operation=AlterLink" in caplog.text
    assert SECRET not in f"{shown} {caplog.text}"


def test_changes_are_for_the_administrator_and_the_rest_needs_maintain(cluster: Trial, sql: SqlSession) -> None:
    sql(CREATE_SITE)
    sql(CREATE_LINK)
    operator = SqlSession(cluster, user="operator")
    site = SqlSession(cluster, user="north_gw")
    changes = ("PAUSE", "RESUME", "ACCEPT GAPS", "SET (interval=2s)")
    for text in (
        *(CREATE_LINK, CREATE_SITE, "DROP LINK center", "DROP SITE north", "ALTER SITE north ACCEPT DELETES"),
        *(f"ALTER LINK center {change}" for change in changes),
    ):
        assert operator.code(text) == site.code(text) == NO_PERMISSION, text
    assert operator("SHOW SITES")
    assert operator("SHOW LINKS")
    for text in ("SHOW SITES", "SHOW LINKS", "FLUSH LINK center", "VERIFY LINK center", "SHOW TABLES FROM fleet"):
        assert site.code(text) == NO_PERMISSION, text
    assert sql("LIST PRIVILEGES OF USER north_gw") == []


def test_link_can_be_paused_in_read_only_mode(cluster: Trial, sql: SqlSession) -> None:
    sql(CREATE_LINK)
    cluster.decide(commands.SetSystemMode(True))
    try:
        sql("ALTER LINK center PAUSE")
        assert "read-only" in refusal(sql, "DROP LINK center")
        for text in ("FLUSH LINK center", "VERIFY LINK center WHERE time >= 2026-01-01"):
            assert "is paused: root has paused it" in refusal(sql, text)
        sql("ALTER LINK center RESUME")
        assert cluster.state().links.named("center").pause is None
    finally:
        cluster.decide(commands.SetSystemMode(False))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (CREATE_SITE.replace("north_gw", "nobody"), "run CREATE USER first"),
        (CREATE_SITE.replace("north_gw", "root"), "administrator's account"),
        (CREATE_SITE.replace("fleet", '"a b"'), "not a valid database name"),
        (CREATE_SITE.replace("'site'", "'time'"), "tag must be"),
        (CREATE_SITE.replace("tag='site'", "deletes_per_day=-1"), "number of rows"),
        (CREATE_SITE.replace("north ", '"a b" '), "the name must"),
        ("ALTER SITE north REJECT DELETES", "does not exist"),
        ("DROP SITE north", "does not exist"),
        ("FLUSH LINK center", "does not exist"),
        ("FLUSH link", "database 'link' does not exist"),
        ("VERIFY LINK center WHERE pump = 'a'", "compare only 'time'"),
        ("VERIFY LINK center WHERE time > 2 AND time < 1", "no time meets"),
    ],
)
def test_invalid_statement_changes_nothing(cluster: Trial, sql: SqlSession, text: str, message: str) -> None:
    assert message in refusal(sql, text)
    assert (len(cluster.state().sites), cluster.state().tables.database("fleet")) == (0, None)


def test_table_of_a_site_cannot_be_linked_and_keeps_its_rows_without_the_site(cluster: Trial, sql: SqlSession) -> None:
    sql(CREATE_SITE)
    sql("CREATE TABLE fleet.pumps (site TAG, flow DOUBLE)")
    sql("INSERT INTO fleet.pumps VALUES (1, 'north', 2.5)")
    cluster.decide(commands.AcceptConnection("north", "edge", None, "a"))
    cluster.decide(commands.RecordSiteSource("north", "a", "pumps", "origin", False, 5))
    assert "receives the rows of a site" in refusal(sql, CREATE_LINK.replace("DATABASE plant", "TABLE fleet.pumps"))
    sql("DROP SITE north")
    assert sql("SELECT * FROM fleet.pumps") == [(1, "north", 2.5)]
