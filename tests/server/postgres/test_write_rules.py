"""The rules of docs/write-rules.md for SQL writers: fine times, errors to retry, and reports of rejected rows."""

import json
from collections.abc import Callable
from contextlib import ExitStack, closing
from datetime import UTC, datetime, timedelta

import asyncpg
import psycopg
import pytest
from click.testing import CliRunner

from iotdb_cluster.cli.client.connection import RequestRefused
from iotdb_cluster.cli.doctor import doctor
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.dialects import V0_12, V1_0, Dialect
from iotdb_cluster.dialects.write_outcomes import outcome_of
from iotdb_cluster.rpc.codec.idl import client
from iotdb_cluster.rpc.rejected_writes import RejectedWrites
from iotdb_cluster.server.postgres.errors import is_final, state_of, write_error
from tests.server.postgres import raw_client as raw
from tests.server.postgres.raw_client import RawClient, states
from tests.support.postgres_port import PostgresNode
from tests.support.write_interfaces import PASSWORD, connect, rows_of, unique

START = datetime(2026, 3, 1, tzinfo=UTC)
EPOCH = "1970-01-01T00:00:00"
Row = tuple[datetime, str, int]


@pytest.fixture
def table(postgres: PostgresNode) -> str:
    name = unique("t")
    postgres.execute(f"CREATE TABLE {name} (k TAG, n INT32)")
    return name


def parameters(node: PostgresNode, table: str, rows: list[Row]) -> None:
    with node.connect() as connection, connection.transaction():
        connection.cursor().executemany(f"INSERT INTO {table} VALUES (%s, %s, %s)", rows)


def expressions(node: PostgresNode, table: str, rows: list[Row]) -> None:
    with node.connect() as connection, connection.transaction():
        connection.cursor().executemany(f"INSERT INTO {table} VALUES (%s + interval '0 s', %s, %s)", rows)


def binary_copy(node: PostgresNode, table: str, rows: list[Row]) -> None:
    with node.connect() as connection, connection.cursor().copy(f"COPY {table} FROM STDIN BINARY") as copy:
        copy.set_types(["timestamptz", "text", "int4"])
        for row in rows:
            copy.write_row(row)


def unusual_text(node: PostgresNode, table: str, rows: list[Row]) -> None:
    with node.connect() as connection, connection.cursor().copy(f"COPY {table} FROM STDIN") as copy:
        for time, *values in rows:
            copy.write_row([f"{time:%Y/%m/%d %H:%M:%S.%f} UTC", *values])


def table_session(node: PostgresNode, table: str, rows: list[Row]) -> None:
    with closing(connect(node.cluster.ports[0], tables=True)) as session:
        values = ", ".join(f"({time.isoformat()}, '{tag}', {number})" for time, tag, number in rows)
        session.execute(f"INSERT INTO plant.{table} VALUES {values}")


def typed_literals(node: PostgresNode, table: str, rows: list[Row]) -> None:
    with closing(connect(node.cluster.ports[0], tables=True)) as session:
        values = ", ".join(f"(TIMESTAMP '{time}', '{tag}', {number})" for time, tag, number in rows)
        session.execute(f"INSERT INTO plant.{table} VALUES {values}")


def prepared(node: PostgresNode, table: str, rows: list[Row]) -> None:
    with closing(connect(node.cluster.ports[0], tables=True)) as session:
        session.execute(f"PREPARE p FROM INSERT INTO plant.{table} VALUES {', '.join(['(?, ?, ?)'] * len(rows))}")
        values = ", ".join(f"{time.isoformat()}, '{tag}', {number}" for time, tag, number in rows)
        session.execute(f"EXECUTE p USING {values}")


def arrays(node: PostgresNode, table: str, rows: list[Row]) -> None:
    with node.connect() as connection:
        source = "unnest(%s::timestamptz[], %s::text[], %s::int[])"
        connection.execute(f"INSERT INTO {table} SELECT * FROM {source}", list(map(list, zip(*rows, strict=True))))


@pytest.mark.slow
@pytest.mark.parametrize(
    "write", [parameters, expressions, binary_copy, unusual_text, arrays, table_session, typed_literals, prepared]
)
def test_fine_times_are_truncated_and_only_collisions_are_rejected(
    postgres: PostgresNode, table: str, write: Callable[[PostgresNode, str, list[Row]], None]
) -> None:
    def at(*rows: tuple[int, str, int]) -> list[Row]:
        return [(START + timedelta(microseconds=micros), tag, number) for micros, tag, number in rows]

    for number in 0, 1:  # the same original time overwrites
        write(postgres, table, at((999, "a", number), (5, "b", 2), (1_001, "a", 3)))
    colliding = at((998, "a", 4), (2_001, "a", 5), (2_002, "a", 6), (0, "b", 7), (2_003, "b", 8))
    if write in (table_session, typed_literals, prepared):
        with pytest.raises(RequestRefused, match="3 of the rows would overwrite"):
            write(postgres, table, colliding)
    else:  # a transaction stores all of its rows or none
        with pytest.raises(psycopg.DataError, match=r"rows 2 and 3 .* would overwrite each other"):
            write(postgres, table, colliding)
        with pytest.raises(psycopg.DataError, match=r"00:00:00.000Z, k = 'b' would overwrite a stored value"):
            write(postgres, table, colliding[2:])
        with postgres.connect() as connection:
            assert connection.execute(f"SELECT n FROM {table} ORDER BY n").fetchall() == [(1,), (2,), (3,)]
        write(postgres, table, colliding[1::3])
    write(postgres, table, at((1_000, "a", 9)))  # a correction at the stored time
    write(postgres, table, at((3_000, "a", 10)))
    with pytest.raises((psycopg.DataError, RequestRefused), match="1 of the rows would overwrite"):
        write(postgres, table, at((3_001, "a", 11)))
    with postgres.connect() as connection:
        stored = connection.execute(f"SELECT * FROM {table} ORDER BY n").fetchall()
    assert stored == at((0, "a", 1), (0, "b", 2), (2_000, "a", 5), (2_000, "b", 8), (1_000, "a", 9), (3_000, "a", 10))


@pytest.mark.slow
@pytest.mark.parametrize("tables", [False, True])
def test_invalid_value_does_not_hide_a_collision(postgres: PostgresNode, table: str, tables: bool) -> None:
    insert = f"INSERT INTO {'plant' if tables else 'root.fine'}.{table}(time, n) VALUES"
    with (
        closing(connect(postgres.cluster.ports[0], tables=tables)) as session,
        pytest.raises(RequestRefused, match=r"high.*Also, 1 of the rows would overwrite"),
    ):
        session.execute(f"{insert} ({EPOCH}.0001Z, 1), ({EPOCH}.0002Z, 2), (5, 'high')")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["a", "`a`"], ids=["fast path", "grammar"])
def test_tree_insert_rejects_only_its_colliding_rows(postgres: PostgresNode, name: str) -> None:
    device = f"root.fine.{unique('d')}"
    rows = ("0001Z, 1, null", "0002Z, 2, 2", "0003Z, null, 3", "0011Z, 4, 4", "0011Z, 5, null", "001Z, 6, 6")
    values = ", ".join(f"({EPOCH}.{row})" for row in rows)
    with closing(connect(postgres.cluster.ports[0])) as session:
        for _ in range(2):
            with pytest.raises(RequestRefused, match="2 of the rows would overwrite"):
                session.execute(f"INSERT INTO {device}(time, {name}, b) VALUES {values}")
            assert rows_of(session, f"SELECT a, b FROM {device}") == [(0, 1, 3), (1, 5, 4)]


@pytest.mark.slow
@pytest.mark.parametrize(("dialect", "code"), [(V0_12, 411), (V1_0, 701)])
def test_statements_of_a_tree_batch_are_compared(postgres: PostgresNode, dialect: Dialect, code: int) -> None:
    path = f"root.fine.{unique('d')}"
    statements = [
        f"INSERT INTO {path}.{device}(time, v) VALUES ({EPOCH}.00000{number}+00:00, {number})"
        for number, device in enumerate("aab", 1)
    ]
    with closing(connect(postgres.cluster.ports[0], dialect=dialect)) as session:
        status = session.call("executeBatchStatement", client().TSExecuteBatchStatementReq(session.session, statements))
        assert [part.code for part in status.subStatus] == [200, code, 200]
        assert rows_of(session, f"SELECT a.v, b.v FROM {path}") == [(0, 1, 3)]


@pytest.mark.slow
async def test_insert_privilege_allows_copy_but_no_reading(postgres: PostgresNode, table: str) -> None:
    user = unique("writer")
    postgres.execute(f"CREATE USER {user} '{PASSWORD}'", f"GRANT INSERT ON plant.{table} TO USER {user}")
    postgres.execute(f"CREATE TABLE {table}_other (n INT32)")
    connection = await asyncpg.connect(postgres.url(user=user, password=PASSWORD))
    try:
        assert await connection.copy_records_to_table(table, records=[(START, "a", 1)]) == "COPY 1"
        for prefix in "", "", "EXPLAIN ", f"INSERT INTO {table} ", "DECLARE c CURSOR WITH HOLD FOR ":
            with pytest.raises(asyncpg.InsufficientPrivilegeError):
                await connection.fetch(f"{prefix}SELECT * FROM {table}")
        for name in f"{table}_other", "missing":
            with pytest.raises(asyncpg.InsufficientPrivilegeError):
                await connection.prepare(f"SELECT * FROM {name}")
    finally:
        await connection.close()


@pytest.mark.slow
def test_many_small_copies_run_at_once(postgres: PostgresNode, table: str) -> None:
    with ExitStack() as stack:
        clients = [stack.enter_context(RawClient(postgres.port).log_in()) for _ in range(40)]
        for sender in clients:
            sender.exchange(raw.query(f"COPY {table} FROM STDIN"), until="G")
        for sender in clients:
            assert states(sender.exchange(raw.message("d", b"2026-01-01\ta\t1\n") + raw.message("c"))) == []


@pytest.mark.slow
def test_doctor_reports_rejected_writes_but_not_failed_queries(postgres: PostgresNode, table: str) -> None:
    def finding(interface: str) -> dict:
        report = CliRunner().invoke(doctor, ["-p", str(postgres.cluster.member(1).nodetool_port), "--json"]).output
        found = json.loads(report)["findings"]
        return next(each for each in found if f"({interface}, invalid)" in each["what"])

    insert = f"INSERT INTO {table} VALUES"
    for data, message in (
        (raw.query(f"{insert} (now(), 'a', 'high')"), '"high"'),
        (raw.parse(f"/* app */ {insert} (now()) RETURNING n") + raw.SYNC, "RETURNING"),
        (raw.query(f"COPY {table} FROM STDIN") + raw.message("f", "cannot encode"), "cannot encode"),
        (
            raw.query(f"BEGIN; {insert} ('{START.date()} 1:00:00.0001', 1, 1), ('{START.date()} 1:00', 1, 2); END"),
            "overwrite",
        ),
    ):
        with RawClient(postgres.port).log_in() as client:
            assert states(client.exchange(data))
            assert states(client.exchange(raw.query(f"{insert} (now()); SELECT 1 / 0")))
        assert message in finding("PostgreSQL")["what"]
    assert finding("PostgreSQL")["wrong"]
    with pytest.raises(RequestRefused):
        table_session(postgres, "missing", [(START, "a", 1)])
    assert "plant.missing" in finding("SQL")["what"]


def test_every_status_keeps_its_outcome_as_a_sqlstate() -> None:
    for error in (CallerError(status, "") for status in Status):
        reported = write_error(error)
        assert is_final(reported) == outcome_of(error).is_final, error
        assert is_final(reported) or state_of(reported) in ("53200", "57P03"), error


def test_repeated_rejections_are_a_problem_for_an_hour_and_advice_for_a_day() -> None:
    now_ms = 0
    rejected = RejectedWrites(lambda: now_ms)
    denied = CallerError(Status.NO_PERMISSION, "denied")
    batch = CallerError(Status.MULTIPLE_ERROR, "", [None, denied])
    rejected.add("REST", None, CallerError(Status.NO_LEADER, "later"))
    rejected.add("MQTT", None, denied, is_itemized=True)
    rejected.add_statements(["INSERT", "CREATE"], None, batch)
    assert list(rejected.findings()) == []
    rejected.add_statements(["CREATE", "INSERT"], None, batch)
    assert {key for key, count in rejected.final_counts.items() if count} == {
        ("MQTT", "permission"),
        ("SQL", "permission"),
    }
    assert [finding.wrong for finding in rejected.findings()] == [False]
    rejected.add("SQL", None, denied)
    for hours, expected in (0, [True]), (2, [False]), (25, []):
        now_ms = hours * 3_600_000
        assert [finding.wrong for finding in rejected.findings()] == expected
    rejected.add("SQL", None, denied)  # long after the others
    assert [finding.wrong for finding in rejected.findings()] == [False]
