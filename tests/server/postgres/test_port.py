"""The PostgreSQL port of a cluster with TLS and low limits."""

import ssl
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

pytestmark = pytest.mark.slow

CONNECTIONS_MAX = 4
READER = {"user": "reader", "password": "reader-password"}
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


def test_the_startup_parameter_that_npgsql_sends_over_tls_is_accepted(node: PostgresNode) -> None:
    with node.connect(sslmode="require", options="-c ssl_renegotiation_limit=0") as connection:
        assert connection.execute("SHOW ssl_renegotiation_limit").fetchall() == [("0",)]
        with pytest.raises(psycopg.errors.InvalidParameterValue):
            connection.execute("SET ssl_renegotiation_limit = 512")


def test_the_startup_of_npgsql_over_tls_succeeds(node: PostgresNode) -> None:
    types = (
        "SELECT ns.nspname, a.typname, a.oid, CASE WHEN p.proname = 'array_recv' THEN 'a' ELSE a.typtype END "
        "FROM pg_type a JOIN pg_namespace ns ON ns.oid = a.typnamespace JOIN pg_proc p ON p.oid = a.typreceive "
        "LEFT JOIN pg_class c ON c.oid = a.typrelid LEFT JOIN pg_range r ON r.rngtypid = a.oid"
    )
    with RawClient(node.port) as client:
        client.start_tls(ssl.create_default_context(cafile=node.cluster.directory / "ca.pem"))
        client.log_in(client_encoding="UTF8", ssl_renegotiation_limit="0")
        responses = client.exchange(raw.parse(types) + raw.describe("S") + raw.bind() + raw.execute() + SYNC)
        assert any(kind == "D" and b"_int4" in row and row.endswith(b"a") for kind, row in responses)
        assert states(responses + client.exchange(raw.query("DISCARD ALL"))) == []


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
        with node.connect(**READER) as connection:
            assert connection.execute("SHOW session_authorization").fetchone() == ("reader",)
        assert oldest.exchange() == []


def test_sessions_of_other_nodes_are_listed_and_terminated(node: PostgresNode, nodes: list[PostgresNode]) -> None:
    sessions = "FROM pg_stat_activity JOIN pg_stat_ssl USING (pid) WHERE application_name = 'listed'"
    with (
        RawClient(nodes[1].port).log_in(application_name="listed") as remote,
        node.connect(**READER, application_name="listed", sslmode="require") as reader,
        node.connect() as root,
    ):
        remote.exchange(raw.query("BEGIN"))
        assert root.execute(f"SELECT usename, state, query, ssl {sessions} ORDER BY 1").fetchall() == [
            ("reader", "idle", "", True),
            ("root", "idle in transaction", "BEGIN", False),
        ]
        assert reader.execute(f"SELECT usename {sessions}").fetchall() == [("reader",)]
        assert root.execute(f"SELECT pg_terminate_backend(pid) {sessions} AND NOT ssl").fetchall() == [(True,)]
        assert states(remote.exchange(until="")) == ["57P01"]
    logs = node.cluster.member(1).directory / "logs"
    assert until(lambda: any("operation=pg_terminate_backend" in path.read_text() for path in logs.iterdir()))


def test_prepared_statements_of_one_client_leave_memory_for_others(node: PostgresNode) -> None:
    many = [raw.parse("SHOW jit", f"s{number}") for number in range(600)]
    with (
        RawClient(node.port).log_in() as greedy,
        RawClient(node.port).log_in() as second,
        RawClient(node.port).log_in(**READER) as other,
    ):
        assert states(greedy.exchange(b"".join(many) + SYNC)) == ["53200"]
        assert states(second.exchange(b"".join(many[:200]) + SYNC)) == ["53200"]
        assert states(other.exchange(b"".join(many[:200]) + SYNC)) == []
        assert states(greedy.exchange(raw.parse("DEALLOCATE ALL") + raw.bind() + raw.execute() + SYNC)) == []
        assert states(second.exchange(b"".join(many[200:400]) + SYNC)) == []


def test_query_over_its_memory_limit_gets_out_of_memory(node: PostgresNode) -> None:
    strings = ", ".join(f"repeat('x', i + {number})" for number in range(20))
    with RawClient(node.port).log_in() as client:
        assert states(client.exchange(raw.query(f"SELECT {strings} FROM generate_series(1, 9000) i"))) == ["53200"]


def test_large_statements_in_progress_are_limited_for_each_client(node: PostgresNode) -> None:
    padding = f"--{' ' * 150 * KIB}"
    large = raw.query(f"SHOW jit {padding}")
    with (
        RawClient(node.port).log_in() as busy,
        RawClient(node.port).log_in() as second,
        RawClient(node.port).log_in(**READER) as other,
    ):
        busy.exchange(raw.query(f"{HUNDRED} SELECT 1 FROM n a, n b, n c, n d {padding}"), until="D")
        assert states(second.exchange(large)) == ["53200"]
        assert states(second.exchange(raw.query("SHOW jit")) + other.exchange(large)) == []
        raw.cancel(node.port, busy.key)
        assert states(busy.exchange() + second.exchange(large)) == ["57014"]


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
