"""The node that the tests of the PostgreSQL port share."""

import pytest

from tests.server.postgres.conversations import INSERT, TABLE
from tests.support.postgres_port import PostgresNode


@pytest.fixture(scope="module")
def node(postgres: PostgresNode) -> PostgresNode:
    """A node with the table `t` of all types, and the table `numbers` with 0 to 499."""
    rows = ", ".join(f"({number}, {number})" for number in range(500))
    postgres.execute(TABLE, INSERT, "CREATE TABLE numbers (n INT32)", f"INSERT INTO numbers (time, n) VALUES {rows}")
    return postgres
