"""Tree sessions accept the shell's timestamps, and errors for common mistakes say what to write instead."""

from collections.abc import Iterator
from zoneinfo import ZoneInfo

import pytest

from iotdb_cluster.cli.shell.times import TimeFormat
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.dialects import DEFAULT_DIALECT, DIALECTS_BY_NAME
from iotdb_cluster.sql import ParseContext, parse
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=1, replication=1) as started:
        for time in (0, 1, 2):
            started.execute(f"INSERT INTO root.p.d(timestamp, v) VALUES ({time}, {time}.5)")
        yield started


@pytest.mark.parametrize("dialect", DIALECTS_BY_NAME)
@pytest.mark.parametrize("precision", ["ms", "us", "ns"])
@pytest.mark.parametrize("zone", ["UTC", "Asia/Kolkata", "Africa/Monrovia"])  # Monrovia was at -00:44:30 in 1970
def test_a_printed_timestamp_means_the_same_in_any_session_zone(dialect: str, precision: str, zone: str) -> None:
    printed = TimeFormat("default", precision, ZoneInfo(zone)).text(1_001)
    session = ParseContext(ZoneInfo("Asia/Tokyo"), precision=precision), DIALECTS_BY_NAME[dialect]
    for text in ("INSERT INTO root.p.d(timestamp, v) VALUES ({}, 1)", "DELETE FROM root.p.d.v WHERE time >= {}"):
        assert parse(text.format(printed), *session) == parse(text.format(1_001), *session)


def test_time_filter_accepts_utc_z_suffix(trial: Trial) -> None:
    for sql in (SqlSession(trial, tables=False), SqlSession(trial, tables=False, dialect=DEFAULT_DIALECT)):
        assert sql("SELECT v FROM root.p.d WHERE time >= 1970-01-01T00:00:00.001Z") == [(1.5,), (2.5,)]
    assert SqlSession(trial, tables=False)("SELECT v FROM root.p.d WHERE time <= 1970-01-01T00:00:00Z") == [(0.5,)]


@pytest.mark.parametrize(
    ("statement", "code", "advice"),
    [
        ("SELECT max(v) FROM root.p.d", 701, "max_value"),
        ("SELECT min(v) FROM root.p.d", 701, "min_value"),
        ("SELECT max(v) FROM root.p.d GROUP BY ([0, 4), 2ms)", 701, "max_value"),
        ("SELECT max(v), count(v) FROM root.p.d", 701, "max_value"),
        ("SELECT mean(v) FROM root.p.d", 701, "avg"),
        ("SELECT cuont(v) FROM root.p.d", 701, "count"),
        ("SELECT xyzzy(v) FROM root.p.d", 701, "SHOW FUNCTIONS"),
        ("SELECT * FROM telegraf.cpu", 700, "--database"),
        ("select v from cpu where host = 'a'", 700, "--database"),
        ("INSERT INTO cpu VALUES (1, 2)", 700, "--database"),
        ("GRANT SELECT ON DATABASE cold WHERE site = 'north' TO USER acme", 700, "--database"),
        ("REVOKE ALL ON cold.rooms FROM USER acme", 700, "--database"),
        ("SHOW TABLES", 700, "--database"),
        ("CREATE TABLE t (v INT32)", 700, "--database"),
        ("CREATE DATABASE telegraf", 700, "--database"),
        ("SELECT v FROM root.p.d WHERE time > '2024-01-01'", 701, "without quotes"),
        ("SELECT v FROM root.p.d WHERE '2024-01-01' < time", 701, "without quotes"),
        ("SELECT v FROM root.p.d WHERE time BETWEEN '2024-01-01' AND '2024-02-01'", 701, "without quotes"),
        ("SELECT avg(v) FROM root.p.d GROUP BY (['2024-01-01', '2024-02-01'), 1d)", 700, "without quotes"),
        ("DELETE FROM root.p.d.v WHERE time > '2024-01-01'", 700, "without quotes"),
        ("INSERT INTO root.p.d(time, v) VALUES ('2024-01-01', 1)", 701, "without quotes"),
    ],
)
def test_common_sql_mistakes_get_status_code_and_hint(trial: Trial, statement: str, code: int, advice: str) -> None:
    sql = SqlSession(trial, tables=False)
    with pytest.raises(CallerError, match=advice):
        sql(statement)
    assert sql.code(statement) == code


@pytest.mark.parametrize("tables", [False, True])
def test_malformed_statements_about_accounts_show_the_right_form(trial: Trial, tables: bool) -> None:
    sql = SqlSession(trial, tables=tables)
    for statement, advice in {
        "CREATE USER north-1 'secret-1843'": "Quote a name",
        "CREATE ROLE cold-rooms": "Quote a name",
        "CREATE USER anna WITH PASSWORD 'secret-1843'": "CREATE USER name 'password'",
        "ALTER USER anna PASSWORD 'secret-1843'": "SET PASSWORD",
        "GRANT devices TO anna": "GRANT ROLE role TO name",
        "revoke role devices from user anna": "REVOKE ROLE role FROM name",
        "SHOW USERS": "LIST USER",
        "SHOW GRANTS FOR anna": "LIST PRIVILEGES OF USER",
    }.items():
        with pytest.raises(CallerError, match=advice) as raised:
            sql(statement)
        assert "secret" not in raised.value.message


@pytest.mark.parametrize(
    ("dialect", "statement"),
    [("0.12", "GRANT devices TO"), ("0.13", "LIST PRIVILEGES"), ("current", "GRANT READ ON  root.** TO anna")],
)
def test_no_hint_advises_another_dialect_or_model(dialect: str, statement: str) -> None:
    with pytest.raises(CallerError, match=r"expecting [^.]*(\.\.\.\})?$"):
        parse(statement, ParseContext(ZoneInfo("UTC")), DIALECTS_BY_NAME[dialect])
