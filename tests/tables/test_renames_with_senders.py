"""A rename that would divide the tablets of a connected sender between two tables or fields needs FORCE."""

from collections.abc import Iterator

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.dialects import CURRENT_DIALECT
from tests.simulator.client import SimulatedClient
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import FIELD, TAG, SqlSession

COLUMNS = [("pump", ClientType.STRING, TAG), ("bar", ClientType.DOUBLE, FIELD)]


@pytest.fixture
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=2, replication=2) as cluster:
        SqlSession(cluster)("CREATE DATABASE plant")
        yield cluster


def connect(trial: Trial, node: int) -> tuple[SqlSession, SimulatedClient]:
    """Return a table session that is open on a node's client port, and its connection."""
    sql, connection = SqlSession(trial, node), trial.client(node)
    trial.run(connection.execute("FLUSH"))
    (sql.session,) = sql.service.sessions()
    sql.session.dialect, sql.session.tables, sql.session.database = CURRENT_DIALECT, True, "plant"
    return sql, connection


@pytest.mark.parametrize("rename", ["RENAME TO wells", "RENAME COLUMN bar TO kpa"])
def test_only_another_open_sender_stops_a_rename(trial: Trial, rename: str) -> None:
    (operator, _), (sender, connection) = connect(trial, 1), connect(trial, 2)
    sender.insert("pumps", COLUMNS, [(1, "p1", 2.5)])
    with pytest.raises(CallerError, match=r"tablets of other open sessions.*end the statement with FORCE"):
        operator(f"ALTER TABLE pumps {rename}")
    sender.insert("pumps", COLUMNS, [(2, "p1", 3.5)])
    assert operator("SELECT bar FROM pumps ORDER BY time") == [(2.5,), (3.5,)]

    operator("ALTER TABLE pumps RENAME COLUMN pump TO unit")  # senders follow a tag
    operator.insert("pumps", COLUMNS, [(3, "p1", 4.5)])
    connection.disconnect()
    trial.poll(lambda: not sender.service.sessions())
    operator(f"ALTER TABLE pumps {rename}")
