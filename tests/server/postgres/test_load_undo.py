"""A transaction with a COPY or INSERT ... SELECT can be undone if it changes a stored value."""

import re
from collections.abc import Iterator

import psycopg
import pytest

from tests.support.postgres_port import PostgresNode
from tests.support.write_interfaces import unique

pytestmark = pytest.mark.slow


class Client:
    """A connection that collects the numbers in its notices, and a new table."""

    def __init__(self, node: PostgresNode, connection: psycopg.Connection) -> None:
        self.connection = connection
        self.table = unique("t")
        self.numbers: list[int] = []
        node.execute(f"CREATE TABLE {self.table} (k TAG, n INT32)")
        connection.add_notice_handler(
            lambda notice: self.numbers.extend(map(int, re.findall(r"UNDO (\d+)", notice.message_primary or "")))
        )

    def copy(self, seconds: range, value: int, fraction: str = "") -> None:
        with self.connection.cursor().copy(f"COPY {self.table} FROM STDIN CSV") as stream:
            stream.write("".join(f"2026-03-01 00:00:{second:02}{fraction},a,{value}\n" for second in seconds))

    def values(self) -> list[int]:
        return [n for (n,) in self.connection.execute(f"SELECT n FROM {self.table} ORDER BY time, k")]


@pytest.fixture
def client(postgres: PostgresNode) -> Iterator[Client]:
    with postgres.connect() as connection:
        yield Client(postgres, connection)


@pytest.mark.parametrize("fraction", ["", ".000250"])
def test_copy_has_a_record_only_if_it_changes_a_value(postgres: PostgresNode, client: Client, fraction: str) -> None:
    for seconds in range(3), range(3), range(2, 5):
        client.copy(seconds, 1, fraction)
    assert client.numbers == []
    client.copy(range(4, 7), 2, fraction)
    assert client.values() == [1, 1, 1, 1, 2, 2, 2]
    (number,) = client.numbers
    postgres.execute(f"UNDO {number}")
    assert client.values() == [1] * 5


def test_transaction_with_a_load_has_one_record(postgres: PostgresNode, client: Client) -> None:
    other = Client(postgres, client.connection)
    client.copy(range(2), 1)
    with client.connection.transaction():
        client.connection.execute(f"INSERT INTO {other.table} SELECT * FROM {client.table}")
        client.connection.execute(f"INSERT INTO {client.table} VALUES ('2026-03-01', 'a', 5)")
    (number,) = client.numbers
    assert (client.values(), other.values()) == ([5, 1], [1, 1])
    postgres.execute(f"UNDO {number}")
    assert (client.values(), other.values()) == ([1, 1], [])


def test_values_have_no_record(client: Client) -> None:
    client.copy(range(1), 1)
    insert = f"INSERT INTO {client.table}"
    client.connection.execute(f"{insert} VALUES ('2026-03-01', 'a', 2)")
    arrays = ["2026-03-01"], ["a"], [3]
    client.connection.execute(f"{insert} SELECT * FROM unnest(%s::timestamptz[], %s::text[], %s::int[])", arrays)
    with client.connection.transaction():
        with client.connection.transaction(force_rollback=True):
            client.copy(range(2), 4)
        client.connection.execute(f"{insert} VALUES ('2026-03-01', 'a', 5)")
    assert (client.values(), client.numbers) == ([5], [])
