"""COPY and transactions are all-or-nothing, also if their rows wait on disk."""

import os
import random
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import numpy as np
import psycopg
import pytest
from psycopg import errors

from tests.server.postgres import raw_client as raw
from tests.server.postgres.raw_client import RawClient, states
from tests.support.postgres_port import PostgresNode, postgres_node
from tests.support.write_interfaces import unique, until

pytestmark = pytest.mark.slow

THRESHOLDS = {
    "coordinator.table_queries.spool.MEMORY_BYTES": 2_000,
    "tables.writes.repeated_rows.RUN_BYTES": 4_096,
}
ROWS = 5_000
SPOOL_MIB = 1


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PostgresNode]:
    with postgres_node(tmp_path_factory.mktemp("spools"), THRESHOLDS, max_spool_size_mb=SPOOL_MIB) as node:
        yield node


@pytest.fixture
def table(node: PostgresNode) -> str:
    name = unique("t")
    node.execute(f"CREATE TABLE {name} (pump TAG, flow DOUBLE, note STRING)")
    return name


@pytest.fixture
def connection(node: PostgresNode) -> Iterator[psycopg.Connection]:
    with node.connect() as opened:
        yield opened
    assert until(lambda: not spool_files(node))


def spool_files(node: PostgresNode) -> dict[str, int]:
    """Return the mode of each spool that the node has open, by its path."""
    modes = {}
    for descriptor in Path(f"/proc/{node.cluster.pid(1)}/fd").iterdir():
        with suppress(FileNotFoundError):
            if "row-spool-" in (path := os.readlink(descriptor)):
                modes[path] = descriptor.stat().st_mode & 0o777
    return modes


def lines(count: int = ROWS, first: int = 0) -> str:
    times = np.datetime_as_string(np.datetime64("2025-02-01", "ms") + np.arange(first, first + count).astype("m8[ms]"))
    return "".join(f"{time},p1,{number},\n" for number, time in enumerate(times, first))


def copy(connection: psycopg.Connection, table: str, data: str) -> int:
    cursor = connection.cursor()
    with cursor.copy(f"COPY {table} FROM STDIN CSV") as stream:
        stream.write(data)
    return cursor.rowcount


def flows(connection: psycopg.Connection, table: str) -> list[float]:
    return [flow for (flow,) in connection.execute(f"SELECT flow FROM {table} ORDER BY time")]


@pytest.mark.parametrize(
    ("line", "error", "message"),
    [
        (
            "2025-02-01 00:00:00.017,p1,3.5,",
            errors.UniqueViolation,
            "rows 18 and 5001 .* pump = 'p1', with 17.0 and 3.5",
        ),
        ("2025-02-01 00:00:00.0172,p1,17,", errors.DatetimeFieldOverflow, "rows 18 and 5001 .* timestamp_precision"),
        ("2025-03-01,p1,high,", errors.InvalidTextRepresentation, "row 5001"),
        (f"2025-03-01,{'p' * 80_000},1,", errors.FeatureNotSupported, "the tags of a row"),
    ],
    ids=["value", "time", "type", "tag"],
)
def test_a_bad_last_row_leaves_the_table_unchanged(
    connection: psycopg.Connection, table: str, line: str, error: type[Exception], message: str
) -> None:
    connection.execute(f"INSERT INTO {table} VALUES ('2025-02-01', 'p1', 8.25)")
    with pytest.raises(error, match=message):
        copy(connection, table, f"{lines()}{line}\n")
    assert flows(connection, table) == [8.25]


@pytest.mark.parametrize(
    "source",
    [
        "SELECT to_timestamp(i % 4000), 'p1', i FROM generate_series(1, 4001) i",
        "SELECT to_timestamp(i % 2), 'p1', i FROM generate_series(1, 3) i "
        "ON CONFLICT (time, pump) DO UPDATE SET flow = excluded.flow",
        "SELECT * FROM unnest($1::timestamptz[], $2::text[], $3::float8[])",
    ],
)
def test_insert_select_refuses_two_values_for_a_cell(node: PostgresNode, table: str, source: str) -> None:
    arrays = (b"{2025-01-01,2025-01-01}", b"{a,a}", b"{1,2}") if "$" in source else ()
    with RawClient(node.port).log_in() as client, node.connect() as reader:
        statement = raw.parse(f"INSERT INTO {table} (time, pump, flow) {source}")
        assert states(client.exchange(statement + raw.bind(*arrays) + raw.execute() + raw.SYNC)) == ["23505"]
        assert flows(reader, table) == []


def test_every_counted_row_is_stored_or_said_to_be_merged(connection: psycopg.Connection, table: str) -> None:
    notices = []
    connection.add_notice_handler(lambda notice: notices.append(notice.message_primary))
    assert copy(connection, table, f"{lines()}{lines(2)}2025-02-01,p1,,late\n2025-04-01,,,\n") == ROWS + 4
    assert [notice.split(",")[0] for notice in notices] == ["3 of the rows have the time and tags of an earlier one"]
    assert flows(connection, table) == [*range(ROWS), None]
    assert connection.execute(f"SELECT flow FROM {table} WHERE note = 'late'").fetchall() == [(0,)]


def test_later_statements_overwrite_but_not_across_truncated_times(connection: psycopg.Connection, table: str) -> None:
    with connection.transaction():
        copy(connection, table, lines())
        copy(connection, table, "2025-02-01,p1,-1,\n2025-03-01,p1,-2,\n")
    assert flows(connection, table) == [-1, *range(1, ROWS), -2]
    connection.execute("BEGIN")
    copy(connection, table, lines(first=ROWS))
    connection.execute(f"INSERT INTO {table} VALUES ('2025-02-01 00:00:05.0004', 'p1', 0)")
    with pytest.raises(errors.DatetimeFieldOverflow, match="No row was stored"):
        connection.execute("COMMIT")
    assert len(flows(connection, table)) == ROWS + 1


def test_savepoints_agree_with_a_list_of_rows(node: PostgresNode, connection: psycopg.Connection, table: str) -> None:
    tables = table, unique("t")
    node.execute(f"CREATE TABLE {tables[1]} (pump TAG, flow DOUBLE, note STRING)")
    rng = random.Random(1)
    statements: list[tuple[str, range]] = []
    connection.execute("BEGIN")
    for number in range(150):
        connection.execute(f"SAVEPOINT s{len(statements)}")
        name, count = rng.choice(tables), rng.choice((1, 3, 20, 100))
        copy(connection, name, lines(count, 100 * number))
        statements.append((name, range(100 * number, 100 * number + count)))
        if rng.random() < 0.2:
            del statements[-rng.randint(1, 6) :]
            connection.execute(f"ROLLBACK TO s{len(statements)}; RELEASE s{len(statements)}")
    connection.execute("COMMIT")
    for name in tables:
        assert flows(connection, name) == [flow for target, rows in statements if target == name for flow in rows]


@pytest.mark.parametrize("end", ["ROLLBACK", "disconnect", "crash"])
def test_a_spool_is_private_and_ends_with_its_transaction(node: PostgresNode, table: str, end: str) -> None:
    with closing(node.connect()) as connection:
        connection.execute("BEGIN")
        copy(connection, table, lines())
        ((path, mode),) = spool_files(node).items()
        assert (path.endswith("(deleted)"), mode) == (True, 0o600)
        if end == "ROLLBACK":
            connection.execute(end)
        elif end == "disconnect":
            connection.close()
        else:
            node.cluster.kill(1)
            node.cluster.launch(1)
            node.cluster.wait()
        assert until(lambda: not spool_files(node))
    assert list(node.cluster.directory.rglob("row-spool-*")) == []
    with node.connect() as reader:
        assert flows(reader, table) == []


def test_limits_of_a_transaction_and_of_the_node(
    node: PostgresNode, connection: psycopg.Connection, table: str
) -> None:
    with pytest.raises(errors.ProgramLimitExceeded, match=f"more than {SPOOL_MIB} MiB.*max_spool_size_mb"):
        copy(connection, table, lines(60_000))
    insert = f"INSERT INTO {table} VALUES (now(), 'p1', 1, %s)"
    with ExitStack() as stack:
        for _ in range(4):
            other = stack.enter_context(closing(node.connect()))
            other.execute("BEGIN")
            other.execute(insert, ["y" * 980_000])
        with pytest.raises(errors.OutOfMemory, match="on this node would take more than 4 MiB"):
            connection.execute(insert, ["y" * 980_000])
    assert until(lambda: not spool_files(node))
    assert copy(connection, table, lines(20_000)) == len(flows(connection, table)) == 20_000


def test_a_spool_leaves_the_disk_reserve_free(tmp_path: Path) -> None:
    with postgres_node(tmp_path, THRESHOLDS, disk_free_min_bytes=2**60) as node, node.connect() as connection:
        node.execute("CREATE TABLE t (pump TAG, flow DOUBLE, note STRING)")
        connection.execute("BEGIN")
        with pytest.raises(errors.OutOfMemory, match="too little free space for the uncommitted rows"):
            copy(connection, "t", lines())


def test_the_isolation_level_that_is_shown_applies(node: PostgresNode, connection: psycopg.Connection) -> None:
    for statement in (
        "BEGIN ISOLATION LEVEL {}",
        "BEGIN; SET TRANSACTION ISOLATION LEVEL {}",
        "SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL {}",
        "SET default_transaction_isolation = '{}'",
        "BEGIN; SELECT set_config('transaction_isolation', '{}', true)",
    ):
        with pytest.raises(errors.FeatureNotSupported, match="use READ COMMITTED"):
            connection.execute(statement.format("SERIALIZABLE"))
        connection.execute("ROLLBACK")
        connection.execute(statement.format("REPEATABLE READ"))
        assert connection.execute("SHOW transaction_isolation").fetchall() == [("read committed",)]
        connection.execute("ROLLBACK")
    with pytest.raises(psycopg.OperationalError, match="use READ COMMITTED"):
        node.connect(options="-c default_transaction_isolation=serializable")
