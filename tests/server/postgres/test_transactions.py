"""Rows wait for COMMIT, and one that fails while it stores them says how many are stored."""

import random
import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import numpy as np
import psycopg
import pytest
from psycopg import errors
from psycopg.pq import TransactionStatus

from tests.server.postgres import raw_client as raw
from tests.server.postgres.raw_client import RawClient, states
from tests.support.postgres_port import PostgresNode, postgres_node
from tests.support.write_interfaces import PASSWORD, connect, unique, until

pytestmark = pytest.mark.slow

LARGE_ROWS = 800_000  # of 13 bytes each


@pytest.fixture
def table(postgres: PostgresNode) -> str:
    name = unique("t")
    postgres.execute(f"CREATE TABLE {name} (n INT32)")
    return name


@pytest.fixture
def connection(postgres: PostgresNode) -> Iterator[psycopg.Connection]:
    with postgres.connect() as opened:
        yield opened


def insert(table: str, number: int) -> str:
    return f"INSERT INTO {table} VALUES ('2025-01-01 00:00:00.{number:03}', {number})"


def numbers(node: PostgresNode, table: str) -> list[int]:
    with node.connect() as reader:
        return [number for (number,) in reader.execute(f"SELECT n FROM {table} ORDER BY n")]


def count(node: PostgresNode, table: str) -> int:
    with node.connect() as reader:
        return reader.execute(f"SELECT count(*) FROM {table}").fetchall()[0][0]


def large_data() -> bytes:
    times = np.datetime_as_string(np.datetime64("2025-02-01", "ms") + np.arange(LARGE_ROWS).astype("m8[ms]"))
    return "\t1\n".join([*times.tolist(), ""]).encode()


def copy(connection: psycopg.Connection, table: str, data: bytes) -> None:
    with connection.cursor().copy(f"COPY {table} FROM STDIN") as stream:
        stream.write(data)


def test_rows_are_stored_by_commit_and_by_nothing_else(
    postgres: PostgresNode, connection: psycopg.Connection, table: str
) -> None:
    connection.execute(f"BEGIN; {insert(table, 1)}")
    copy(connection, table, b"2025-01-02\t2\n")
    assert numbers(postgres, table) == []
    connection.execute(f"COMMIT AND CHAIN; {insert(table, 3)}; ROLLBACK")
    connection.execute(f"BEGIN; {insert(table, 4)}")
    with pytest.raises(errors.DivisionByZero):
        connection.execute("SELECT 1 / 0")
    assert connection.execute("COMMIT").statusmessage == "ROLLBACK"
    with pytest.raises(errors.DivisionByZero):
        connection.execute(f"{insert(table, 5)}; COMMIT; {insert(table, 6)}; SELECT 1 / 0")
    connection.execute(f"{insert(table, 7)}; BEGIN; {insert(table, 8)}; ROLLBACK; {insert(table, 9)}")
    assert numbers(postgres, table) == [1, 2, 5, 9]


def test_savepoints_discard_only_later_rows(postgres: PostgresNode, connection: psycopg.Connection, table: str) -> None:
    with connection.transaction():
        for number in range(200):  # enough for batches to be joined
            with connection.transaction(force_rollback=number % 3 == 0):
                connection.execute(insert(table, number))
                with connection.transaction(force_rollback=number % 2 == 0):
                    connection.execute(insert(table, number + 500))
        with pytest.raises(errors.InvalidTextRepresentation), connection.transaction():
            connection.execute(f"{insert(table, 999)}; INSERT INTO {table} VALUES (now(), 'x')")
    kept = [number for number in range(200) if number % 3]
    assert numbers(postgres, table) == [*kept, *(number + 500 for number in kept if number % 2)]


@pytest.mark.parametrize("release", ["RELEASE a", ""])
def test_savepoints_do_not_count_against_the_limit_of_a_transaction(
    postgres: PostgresNode, connection: psycopg.Connection, release: str
) -> None:
    wide = unique("wide")
    postgres.execute(f"CREATE TABLE {wide} ({', '.join(f'c{number} DOUBLE' for number in range(60))})")
    connection.execute("BEGIN")
    for _ in range(400):
        connection.execute(f"SAVEPOINT a; INSERT INTO {wide} VALUES ('2025-01-01'{', 1' * 60}); {release}")
    connection.execute("ROLLBACK")
    assert count(postgres, wide) == 0


def test_rollback_cuts_batches_that_were_joined_across_savepoints(
    postgres: PostgresNode, connection: psycopg.Connection
) -> None:
    tables = unique("wide"), unique("wide")
    columns = ", ".join(f"c{number} STRING" for number in range(60))
    postgres.execute(*(f"CREATE TABLE {name} (n INT32, {columns})" for name in tables))
    rng = random.Random(0)
    rows: list[tuple[str, int]] = []
    connection.execute("BEGIN")
    for number in range(300):
        name = rng.choice(tables)
        connection.execute(f"SAVEPOINT s{len(rows)}; {insert(name, number)[:-1]}{', 1' * 60})")
        rows.append((name, number))
        if rng.random() < 0.1:
            del rows[-rng.randint(1, 12) :]
            connection.execute(f"ROLLBACK TO s{len(rows)}; RELEASE s{len(rows)}")
    connection.execute("COMMIT")
    assert sorted((name, number) for name in tables for number in numbers(postgres, name)) == sorted(rows)


def test_collision_in_a_large_copy_stores_no_row(
    postgres: PostgresNode, connection: psycopg.Connection, table: str
) -> None:
    with pytest.raises(errors.DatetimeFieldOverflow, match=f"^rows 1 and {LARGE_ROWS + 2} .* No row was stored"):
        copy(connection, table, b"2025-01-01T00:00:00.0001\t1\n" + large_data() + b"2025-01-01T00:00:00.0002\t2\n")
    assert count(postgres, table) == 0


def test_later_statements_overwrite_earlier_ones_with_a_warning(
    postgres: PostgresNode, connection: psycopg.Connection
) -> None:
    postgres.execute('CREATE TABLE mixed (unit TAG, model ATTRIBUTE, a INT32, "TempC" INT32)')
    warnings = []
    connection.add_notice_handler(lambda notice: warnings.append(notice.message_primary))
    with connection.transaction():
        for number in range(100):
            column = ("a", '"TempC"', "model")[number % 3]
            connection.execute(f"INSERT INTO \"Mixed\" (time, unit, {column}) VALUES ('2025-01-01', 'u', {number})")
    assert connection.execute("SELECT model, a, tempc FROM mixed").fetchall() == [("98", 99, 97)]
    assert warnings == ["99 of the rows overwrote earlier ones with the same time and tags"]


def test_pipeline_is_one_transaction_up_to_sync(postgres: PostgresNode, table: str) -> None:
    def run(*values: bytes) -> bytes:
        return b"".join(
            raw.bind(b"2025-01-01 00:00:0" + value, value, statement="s") + raw.execute() for value in values
        )

    with RawClient(postgres.port).log_in() as client:
        prepare = raw.parse(f"INSERT INTO {table} VALUES ($1, $2)", "s")
        assert states(client.exchange(prepare + run(b"1", b"2") + raw.SYNC)) == []
        assert states(client.exchange(run(b"3", b"99", b"4") + raw.SYNC)) == ["0A000"]
        start = raw.parse(f"COPY {table} FROM STDIN") + raw.bind() + raw.execute() + raw.SYNC
        pieces = b"".join(raw.message("d", bytes([byte])) for byte in b"2025-01-02\t5\n")
        assert client.exchange(start + pieces + raw.message("c") + raw.SYNC)[-2:] == [("C", b"COPY 1\0"), ("Z", b"I")]
        failed = start + raw.message("d", b"2025-01-03\t6\n") + raw.message("f", "stop") + raw.SYNC
        assert states(client.exchange(failed)) == ["57014"]
        assert client.exchange(run(b"7") + raw.FLUSH, until="C")[-1] == ("C", b"INSERT 0 1\0")
        assert client.exchange(raw.message("X")) == []
    assert numbers(postgres, table) == [1, 2, 5]


def test_lost_connection_discards_rows(postgres: PostgresNode, connection: psycopg.Connection, table: str) -> None:
    with RawClient(postgres.port).log_in(application_name="leaving") as client:
        client.exchange(raw.query(f"{insert(table, 1)}; COPY {table} FROM STDIN"), until="G")
        client.socket.sendall(raw.message("d", b"2025-01-02\t2\n"))
    sessions = "SELECT 1 FROM pg_stat_activity WHERE application_name = 'leaving'"
    assert until(lambda: not connection.execute(sessions).fetchall())
    assert numbers(postgres, table) == []


def test_rest_of_a_long_message_is_skipped_after_an_error(postgres: PostgresNode, table: str) -> None:
    with RawClient(postgres.port).log_in() as client:
        data = raw.message("d", b"never\t1\n" * 1_000_000) + raw.message("c")
        assert states(client.exchange(raw.query(f"COPY {table} FROM STDIN") + data)) == ["22007"]
        assert states(client.exchange(raw.query(insert(table, 1)))) == []
    assert numbers(postgres, table) == [1]


def test_query_cannot_miss_the_rows_of_its_transaction(
    postgres: PostgresNode, connection: psycopg.Connection, table: str
) -> None:
    postgres.execute(f"CREATE TABLE {table}_other (n INT32)")
    postgres.execute(f"CREATE VIEW {table}_view AS SELECT * FROM {table}")
    counts = f"SELECT count(*) FROM {table}", f"SELECT count(*) FROM {table}_view"
    for query in counts * 3:  # also with a cached plan
        assert connection.execute(query).fetchall() == [(0,)]
    connection.execute(f"BEGIN; SAVEPOINT empty; {insert(table, 1)}; SAVEPOINT full; SELECT * FROM {table}_other")
    for query in (*counts, f"INSERT INTO {table}_other SELECT * FROM {table}"):
        with pytest.raises(errors.FeatureNotSupported, match="COMMIT first"):
            connection.execute(query)
        connection.execute("ROLLBACK TO full")
    connection.execute("ROLLBACK TO empty")
    assert connection.execute(f"SELECT count(*) FROM {table}").fetchall() == [(0,)]


def test_a_large_transaction_is_rolled_back_or_stored_as_a_whole(
    postgres: PostgresNode, connection: psycopg.Connection, table: str
) -> None:
    for end, stored in ("ROLLBACK", 0), ("ROLLBACK TO before; COMMIT", 1), ("COMMIT", LARGE_ROWS + 1):
        earlier = count(postgres, table)
        connection.execute(f"BEGIN; {insert(table, 1)}; SAVEPOINT before")
        copy(connection, table, large_data())
        assert count(postgres, table) == earlier
        connection.execute(end)
        assert count(postgres, table) == stored


def test_error_in_a_large_copy_stores_no_row(
    postgres: PostgresNode, connection: psycopg.Connection, table: str
) -> None:
    with pytest.raises(errors.BadCopyFileFormat):
        copy(connection, table, large_data() + b"2025-01-01\n")
    assert count(postgres, table) == 0


def test_commit_that_fails_while_it_writes_says_what_is_stored(
    postgres: PostgresNode, connection: psycopg.Connection, table: str
) -> None:
    postgres.execute("CREATE TABLE described (unit TAG, note ATTRIBUTE, place ATTRIBUTE, n INT32)")
    described = "INSERT INTO described VALUES (now(), 'a', NULL, NULL, 1), (now(), 'b', %s, NULL, 2)"
    with pytest.raises(psycopg.DatabaseError, match="the attributes of a device would exceed"):
        connection.execute(described, ["x" * 70_000])
    assert count(postgres, "described") == 0
    connection.execute("INSERT INTO described VALUES (now(), 'b', NULL, %s, 0)", ["x" * 40_000])
    connection.execute(f"BEGIN; {insert(table, 1)}")
    connection.execute(described, ["x" * 40_000])  # only too long together with the stored attribute
    with pytest.raises(psycopg.DatabaseError, match="of the 3 rows, 1 are stored, 2 may be stored, and 0 are not"):
        connection.execute("COMMIT")
    assert connection.info.transaction_status is TransactionStatus.IDLE
    assert numbers(postgres, table) == [1]


def test_copy_can_be_cancelled_while_it_waits_for_data(postgres: PostgresNode, table: str) -> None:
    with RawClient(postgres.port).log_in() as client:
        data = raw.message("d", b"2025-01-02\t2\n")
        client.exchange(raw.query(f"COPY {table} FROM STDIN") + data[:-3], until="G")
        raw.cancel(postgres.port, client.key)
        assert states(client.exchange()) == ["57014"]
        assert states(client.exchange(data[-3:] + raw.message("c") + raw.query(insert(table, 1)))) == []
    assert numbers(postgres, table) == [1]


def test_a_view_of_a_table_session_is_listed_and_read(
    postgres: PostgresNode, connection: psycopg.Connection, table: str
) -> None:
    query = f"SELECT time, n * 2 AS twice FROM {table}"
    with pytest.raises(errors.ReadOnlySqlTransaction, match='iotdb sql --database plant -e "CREATE VIEW'):
        connection.execute(f"create or replace view {table}_v AS {query}")
    postgres.execute(f"CREATE VIEW {table}_v AS {query}")
    connection.execute(insert(table, 3))
    for text, rows in {
        "SELECT table_type FROM information_schema.tables WHERE table_name = %s": [("VIEW",)],
        "SELECT view_definition FROM information_schema.views WHERE table_name = %s": [(query,)],
        "SELECT relkind, pg_get_viewdef(oid) FROM pg_class WHERE relname = %s": [("v", query)],
        "SELECT attname, atttypid::regtype::text FROM pg_attribute WHERE attrelid = %s::regclass": [
            ("time", "timestamp with time zone"),
            ("twice", "integer"),
        ],
    }.items():
        assert connection.execute(text, [f"{table}_v"]).fetchall() == rows
    bounded = f"SELECT twice FROM public.{table}_v WHERE time >= %s"
    assert [connection.execute(bounded, [day]).fetchall() for day in ("2025-01-01", "2025-01-02")] == [[(6,)], []]
    for write in (insert(f"{table}_v", 1), f"COPY {table}_v FROM STDIN"):
        with pytest.raises(errors.FeatureNotSupported, match="is a view"):
            connection.execute(write)


def test_statements_of_table_sessions_are_refused_with_their_own_command(connection: psycopg.Connection) -> None:
    for text, advice in {
        "create link c FOR DATABASE plant TO 'https://c.test' USER u PASSWORD 'secret'": "CREATE LINK ...",
        "CREATE SITE s USER u INTO DATABASE d": "CREATE SITE ...",
        "CREATE OR REPLACE MATERIALIZED VIEW v AS SELECT 1": "CREATE MATERIALIZED VIEW ...",
        "CREATE DATABASE d": "CREATE DATABASE ...",
        "FLUSH LINK c": "FLUSH ...",
        "VERIFY LINK c": "VERIFY ...",
        "SHOW LINKS": "SHOW LINKS",
        "show sites": "SHOW SITES",
    }.items():
        with pytest.raises(psycopg.Error) as raised:
            connection.execute(text)
        assert re.findall('run iotdb sql .* -e "(.*)"', str(raised.value)) == [advice]


def test_advice_for_create_table_is_a_valid_statement(postgres: PostgresNode, connection: psycopg.Connection) -> None:
    with pytest.raises(errors.ReadOnlySqlTransaction) as raised:
        connection.execute("CREATE TABLE name (device text, value float8)")
    postgres.execute(*re.findall('iotdb sql --database plant -e "(.*)"', str(raised.value)))
    assert connection.execute("INSERT INTO name VALUES (now(), 'a', 1)").rowcount == 1


def test_commit_uses_the_current_definition_and_privileges(postgres: PostgresNode, table: str) -> None:
    postgres.execute(f"CREATE USER writer '{PASSWORD}'", "GRANT INSERT ON DATABASE plant TO USER writer")
    with (
        postgres.connect(user="writer", password=PASSWORD) as connection,
        closing(connect(postgres.cluster.ports[0], tables=True)) as admin,
    ):
        admin.execute("USE plant")
        connection.execute(f"BEGIN; {insert(table, 1)}")
        postgres.execute(
            f"ALTER TABLE {table} ALTER COLUMN n SET DATA TYPE DOUBLE",
            f"INSERT INTO {table} VALUES (2025-01-01T00:00:00.001Z, 0.5)",
        )
        connection.execute("COMMIT")
        assert numbers(postgres, table) == [1]
        with pytest.raises(errors.InsufficientPrivilege):
            connection.execute(f"INSERT INTO {table} SELECT * FROM {table}")
        for change, undo, error in (
            (
                "REVOKE INSERT ON ANY FROM USER writer",
                "GRANT INSERT ON ANY TO USER writer",
                errors.InsufficientPrivilege,
            ),
            ("SET SYSTEM TO READONLY", "SET SYSTEM TO RUNNING", errors.ReadOnlySqlTransaction),
            (f"ALTER TABLE {table} DROP COLUMN n", f"ALTER TABLE {table} ADD COLUMN n INT32", errors.UndefinedColumn),
        ):
            connection.execute(f"BEGIN; {insert(table, 2)}")
            admin.execute(change)
            try:
                with pytest.raises(error, match=r"^(?!.*are stored)"):
                    connection.execute("COMMIT")
            finally:
                admin.execute(undo)
            assert connection.info.transaction_status is TransactionStatus.IDLE
    assert count(postgres, table) == 1


@pytest.mark.parametrize(
    ("options", "statements"),
    [
        ("", ["BEGIN READ ONLY"]),
        ("", ["BEGIN", "SET TRANSACTION READ ONLY", "RESET ALL"]),
        ("", ["BEGIN", "SELECT set_config('transaction_read_only', 'on', true)"]),
        ("", ["START TRANSACTION READ ONLY", "COMMIT AND CHAIN"]),
        ("", ["SET SESSION CHARACTERISTICS AS TRANSACTION READ ONLY"]),
        ("", ["SET default_transaction_read_only = on", "BEGIN READ WRITE", "COMMIT"]),
        ("-c default_transaction_read_only=on", ["DISCARD ALL"]),
    ],
)
def test_read_only_transactions_refuse_writes(
    postgres: PostgresNode, table: str, options: str, statements: list[str]
) -> None:
    for write in (insert(table, 1), f"COPY {table} FROM STDIN", f"PREPARE p AS {insert(table, 1)}; EXECUTE p"):
        with RawClient(postgres.port).log_in(options=options) as client:
            for statement in statements:
                assert states(client.exchange(raw.query(statement))) == []
            assert states(client.exchange(raw.query(write))) == ["25006"]
    assert numbers(postgres, table) == []


def test_read_only_transaction_cannot_become_writable_after_a_query(connection: psycopg.Connection) -> None:
    with pytest.raises(errors.ActiveSqlTransaction):
        connection.execute("BEGIN READ ONLY; SELECT 1; SET TRANSACTION READ WRITE")


def test_key_keeps_the_port_read_only(tmp_path: Path) -> None:
    with postgres_node(tmp_path, postgres_read_only="true") as node, RawClient(node.port).log_in() as client:
        node.execute("CREATE TABLE t (n INT32)")
        with node.connect() as connection:
            assert connection.execute("SHOW transaction_read_only").fetchall() == [("on",)]
        for write in (insert("t", 1), "COPY t FROM STDIN"):
            assert states(client.exchange(raw.query(f"SET TRANSACTION READ WRITE; {write}"))) == ["25006"]
        assert numbers(node, "t") == []


def test_rows_wait_on_disk_if_the_port_lacks_memory(tmp_path: Path) -> None:
    with postgres_node(tmp_path, client_buffer_memory_mb=2) as node, node.connect() as first, node.connect() as second:
        node.execute("CREATE TABLE t (n INT32)")
        rows = "INSERT INTO t SELECT to_timestamp(i), i FROM generate_series(1, {}) i"
        first.execute(f"BEGIN; {rows.format(150_000)}")
        assert second.execute(rows.format(140_000)).rowcount == 140_000
        first.execute("ROLLBACK")
        assert count(node, "t") == 140_000
