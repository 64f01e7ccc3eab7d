"""The PostgreSQL port of a cluster with TLS and low limits."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import psycopg
import pytest

from iotdb_cluster.common.limits import KIB, MIB
from tests.server.postgres import raw_client as raw
from tests.server.postgres.raw_client import SYNC, RawClient, states
from tests.support.certificates import make_authority, make_certificate
from tests.support.postgres_port import PostgresNode
from tests.support.processes import ROOT, Processes
from tests.support.write_interfaces import Target, until

pytestmark = pytest.mark.slow(seconds=8)

CONNECTIONS_MAX = 4
HUNDRED = "WITH n AS (VALUES " + ", ".join(f"({number})" for number in range(100)) + ")"


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[PostgresNode]]:
    directory = tmp_path_factory.mktemp("port")
    make_authority(directory)
    keys = {f"rpc_tls_{part}": path for part, path in make_certificate(directory).items()}
    keys |= {"rpc_tls_optional": "true", "postgres_max_connections": CONNECTIONS_MAX, "client_buffer_memory_mb": 1}
    cluster = Processes(directory, nodes=2, **keys)
    cluster.loopback.enables_postgres = True
    with ExitStack() as stack:
        with cluster:
            first, second = (PostgresNode(cluster, 5432 + cluster.loopback.offset + index) for index in (0, 1))
            first.execute("CREATE USER reader 'reader-password'", "GRANT SELECT ON DATABASE plant TO USER reader")
            yield [first, second]
            survivor = stack.enter_context(RawClient(second.port).log_in())
        assert states(survivor.exchange(until="")) == ["57P01"], "a stopping node must report why it disconnects"
    assert cluster.complaints() == [], cluster.tails(100)


@pytest.fixture
def node(nodes: list[PostgresNode]) -> PostgresNode:
    """The first node, once the sessions of earlier tests have ended."""
    target = Target(nodes[0].cluster, 0)
    with closing(target.admin):
        assert until(lambda: target.metric("iotdb_postgres_sessions ") == 0)
    return nodes[0]


def test_tls_carries_large_messages_in_both_directions(node: PostgresNode) -> None:
    with node.connect(sslmode="verify-full", sslrootcert=str(node.cluster.directory / "ca.pem")) as connection:
        assert connection.pgconn.ssl_in_use
        text = f"{HUNDRED} SELECT '{'x' * 1_000}' FROM n a, n b; --{' ' * MIB}"
        assert connection.execute(text).fetchall() == [("x" * 1_000,)] * 10_000


def test_plain_data_after_a_tls_request_is_refused(node: PostgresNode) -> None:
    with RawClient(node.port) as client:
        assert states(client.exchange(raw.TLS_REQUEST + raw.startup(), until="")) == ["08P01"]
    with RawClient(node.port) as client:
        client.socket.sendall(raw.TLS_REQUEST)
        assert client.stream.read(1) == b"S"
        assert "R" not in dict(client.exchange(raw.startup(), until=""))


def test_cancel_request_reaches_the_session_through_another_node(node: PostgresNode, nodes: list[PostgresNode]) -> None:
    with RawClient(node.port).log_in() as client:
        client.exchange(raw.query(f"{HUNDRED} SELECT '{'x' * 1_000}' FROM n a, n b, n c"), until="D")
        raw.cancel(nodes[1].port, client.key)
        assert states(client.exchange()) == ["57014"]


def test_full_port_admits_another_client_at_the_expense_of_the_largest(node: PostgresNode) -> None:
    with ExitStack() as stack:
        for _ in range(100):
            stack.enter_context(RawClient(node.port))  # these never log in
        oldest, *_ = [stack.enter_context(RawClient(node.port).log_in()) for _ in range(CONNECTIONS_MAX)]
        with pytest.raises(psycopg.OperationalError, match="postgres_max_connections"):
            node.connect()
        with node.connect(user="reader", password="reader-password") as connection:
            assert connection.execute("SHOW session_authorization").fetchone() == ("reader",)
        assert oldest.exchange() == []


def test_prepared_statements_of_one_session_leave_memory_for_others(node: PostgresNode) -> None:
    large = [raw.parse(f"SHOW jit --{' ' * 100 * KIB}", f"s{number}") for number in range(11)]
    with RawClient(node.port).log_in() as greedy, RawClient(node.port).log_in() as other:
        assert states(greedy.exchange(b"".join(large) + SYNC)) == ["53200"]
        assert states(other.exchange(large[0] + SYNC)) == []
        greedy.exchange(raw.query("DEALLOCATE ALL"))
        assert states(other.exchange(b"".join(large[1:9]) + SYNC)) == []


def test_stalled_upload_is_closed_when_buffers_are_full(node: PostgresNode) -> None:
    data = raw.query(f"SHOW jit --{' ' * (4 * MIB - KIB)}")
    with RawClient(node.port).log_in() as stalled, RawClient(node.port).log_in() as other:
        stalled.socket.sendall(data[: 200 * KIB])
        for text in (*[raw.query("SHOW jit")] * 20, data):  # the round trips let the node read the stalled part first
            assert other.exchange(text)[-2] == ("C", b"SHOW\0")
        assert stalled.exchange() == []


def test_start_command_enables_the_port_of_a_stopped_cluster(tmp_path: Path) -> None:
    with Processes(tmp_path, nodes=1) as cluster:
        command = [sys.executable, "-m", "iotdb_cluster", "start", "--postgres", "--data", str(tmp_path)]
        cluster.stop()
        output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
        port = 5432 + cluster.loopback.offset
        assert f"postgresql://root@127.0.0.1:{port}/" in output
        with PostgresNode(cluster, port).connect(dbname="postgres") as connection:
            assert connection.execute("SHOW server_version_num").fetchone() == ("150000",)
