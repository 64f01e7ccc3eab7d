"""A password in a mistyped or misplaced statement appears in no error, log or listing."""

import logging
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.password_masking import without_passwords
from iotdb_cluster.dialects import DIALECTS_BY_NAME
from tests.support.postgres_port import postgres_node
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

SECRET = "tr0ub4dor"
LINK = "l FOR DATABASE plant TO 'http://127.0.0.1:1' USER u"
STATEMENTS = (
    f"CREATE OR REPLACE LINK {LINK} PASSWORD",
    f"CREATE /* c */ LINK {LINK} PASWORD",
    f"CRATE LNK {LINK} password /* c */",
    "ALTER LINK l PASSWORD",
    "ALTER USER nobody WITH PASSWORD",
    "ALTER USER nobody SET PASSWORD",
    "CREATE USER root",
    "PASSWORD",
)
PREFIXES = (
    *("", "EXPLAIN ", "EXPLAIN ANALYZE ", "(", "'", '"', "SELECT 1; ", "SELECT 1 ", "SELECT * FROM m ", "SET x "),
    *("CREATE VIEW v AS ", "CREATE VIEW v AS SELECT 1 ", "DELETE FROM m WHERE v = 1 ", "UPDATE m SET v = 1 "),
    *("INSERT INTO m VALUES (1, 1) ", "PREPARE p AS ", "SELECT v FROM root.a "),
)
QUOTINGS = "'{}'", '"{}"', "{}", "'{}", "'it'{}'", "$${}$$"


def mistakes() -> Iterator[str]:
    for prefix in PREFIXES:
        for statement in STATEMENTS:
            yield from (f"{prefix}{statement} {quoting.format(SECRET)}" for quoting in QUOTINGS)
        yield f"{prefix}ALTR LINK l SET (proxy='http://gw:{SECRET}@127.0.0.1:1')"


def leaks(texts: list[str]) -> list[str]:
    return [text for text in texts if SECRET in text.lower()]


@pytest.mark.parametrize(
    "text", ["SELECT password, link FROM m", "SELECT v FROM root.a.password WHERE user = 'x' OR url = 'http://a:80/b'"]
)
def test_ordinary_queries_are_shown_in_full(text: str) -> None:
    assert without_passwords(text) == text


@pytest.mark.slow
def test_sessions_of_both_models(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    shown = []
    with Trial(1, nodes=1, replication=1, slow_query_threshold_ms=0) as trial:
        sql = SqlSession(trial)
        sql("CREATE DATABASE plant")
        sql("CREATE TABLE m (v DOUBLE)")
        oldest = SqlSession(trial, tables=False, dialect=DIALECTS_BY_NAME["0.12"])
        for session in sql, SqlSession(trial, tables=False), oldest:
            for text in mistakes():
                with pytest.raises(CallerError) as failure:
                    session(text)
                shown.append(failure.value.message)
        for listing in "queries", "statements":
            shown += map(str, sql(f"SELECT * FROM information_schema.{listing} -- PASSWORD '{SECRET}'"))
    assert "SELECT * FROM information_schema.statements" in caplog.text
    assert leaks(shown + caplog.messages) == []


@pytest.mark.slow
def test_postgres_port(tmp_path: Path) -> None:
    shown = []
    with postgres_node(tmp_path, slow_query_threshold=1) as node, node.connect() as sender, node.connect() as reader:
        node.execute("CREATE TABLE m (v DOUBLE)")
        for number, text in enumerate(mistakes()):
            with pytest.raises(psycopg.Error) as failure:
                sender.execute(text)
            shown.append(failure.value.diag.message_primary or "")
            if number < len(STATEMENTS) * len(QUOTINGS):
                shown += map(str, reader.execute("SELECT query FROM pg_stat_activity"))
    assert "('CREATE OR REPLACE LINK ...',)" in shown
    logged = [line for file in tmp_path.rglob("*.log") for line in file.read_text(errors="replace").splitlines()]
    assert any("EXPLAIN" in line for line in logged)
    assert leaks(shown + logged) == []
