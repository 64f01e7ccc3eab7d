"""TLS for clients and between nodes, with certificates that the documentation's commands make."""

import asyncio
import functools
import json
import re
import shutil
import socket
import ssl
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import iotdb.Session
import pytest
from iotdb.utils.IoTDBConstants import TSDataType
from thrift.transport import TSSLSocket
from thriftpy2.protocol import TBinaryProtocolFactory
from thriftpy2.rpc import client_context
from thriftpy2.transport import TFramedTransportFactory

from iotdb_cluster.cluster.config import NodeAddress, Settings
from iotdb_cluster.rpc.codec.idl import client as idl
from iotdb_cluster.rpc.peers.messages import PeerIdentity
from iotdb_cluster.rpc.peers.pool import PeerPool
from iotdb_cluster.rpc.peers.security import PeerSecurity
from iotdb_cluster.rpc.peers.server import PeerServer
from iotdb_cluster.runtime import sockets, tls
from iotdb_cluster.runtime.world import real_world
from iotdb_cluster.server.credentials import read_credentials
from tests.support import processes
from tests.support.certificates import make_authority, make_certificate
from tests.support.commands import run_iotdb
from tests.support.manual_nodes import ManualNodes, script
from tests.support.processes import Processes

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("openssl") is None, reason="openssl is not installed"),
]


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    directory = tmp_path_factory.mktemp("tls")
    authority = make_authority(directory)
    return {"ca": authority, **make_certificate(directory)}


@pytest.fixture(scope="module")
def others(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """A certificate, key and CA file from an unrelated authority."""
    directory = tmp_path_factory.mktemp("others")
    authority = make_authority(directory)
    return {"ca": authority, **make_certificate(directory)}


def rpc_keys(files: dict[str, Path]) -> dict[str, Path]:
    return {f"rpc_tls_{name}": files[name] for name in ("certificate", "key")}


def internal_keys(files: dict[str, Path]) -> dict[str, Path]:
    return {f"internal_tls_{name}": files[name] for name in ("certificate", "key", "ca")}


def insert_and_count(port: int, time: int) -> int:
    """Insert a row with the stock client and return the new row count."""
    session = iotdb.Session.Session("127.0.0.1", port, "root", "root")
    session.open(False)
    assert session.insert_record("root.tls.d", time, ["s"], [TSDataType.INT32], [time]) == 0
    result = session.execute_query_statement("SELECT count(s) FROM root.tls.d")
    count: int = result.next().get_fields()[0].get_long_value()
    session.close()
    return count


def test_clients_connect_only_over_tls_with_a_trusted_certificate(
    new_cluster: Callable[..., Processes],
    files: dict[str, Path],
    others: dict[str, Path],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    with new_cluster(nodes=1, **rpc_keys(files)) as cluster:
        (port,) = cluster.ports
        with monkeypatch.context() as patched:
            secure = functools.partial(TSSLSocket.TSSLSocket, cert_reqs=ssl.CERT_REQUIRED, ca_certs=str(files["ca"]))
            patched.setattr(iotdb.Session, "TSocket", SimpleNamespace(TSocket=secure))
            assert [insert_and_count(port, 1), insert_and_count(port, 2)] == [1, 2]

        with client_context(
            idl().TSIService, "127.0.0.1", port, cafile=str(files["ca"]), certfile=None, keyfile=None,
            proto_factory=TBinaryProtocolFactory(), trans_factory=TFramedTransportFactory(),
        ) as plain:  # fmt: skip
            opened = plain.openSession(idl().TSOpenSessionReq(2, "+00:00", "root", "root"))
            assert opened.status.code == 200
            statement = plain.requestStatementId(opened.sessionId)
            request = idl().TSExecuteStatementReq(opened.sessionId, "SELECT s FROM root.tls.d", statement, 10)
            assert len(plain.executeQueryStatement(request).queryDataSet.time) == 16

        reached = ["-p", port, "--ca", files["ca"]]
        table = run_iotdb("cli", *reached, "-format", "csv", "-e", "SELECT s FROM root.tls.d")
        assert (table.returncode, table.stdout.splitlines()[0]) == (0, "Time,root.tls.d.s")
        exported = run_iotdb("export", "root.tls.d", "-o", tmp_path / "d.csv", *reached)
        assert (exported.returncode, exported.stderr) == (0, "")
        imported = run_iotdb("import", tmp_path / "d.csv", "--rename", "root.tls.d.s=root.tls.e.s", *reached)
        assert "2 rows: 2 points" in imported.stdout
        status = run_iotdb("nodetool", "-p", cluster.member(1).nodetool_port, "--json", "--ca", files["ca"], "status")
        assert json.loads(status.stdout)["nodes"]

        stranger = run_iotdb("cli", "-p", port, "--ca", others["ca"], "-e", "SHOW VERSION")
        assert stranger.returncode == 1
        assert "its certificate is not accepted: " in stranger.stdout + stranger.stderr
        without = run_iotdb("cli", "-p", port, "-e", "SHOW VERSION")
        assert without.returncode == 1
        assert "passwords only over TLS: connect with TLS" in without.stdout
        assert cluster.complaints() == []


@pytest.mark.parametrize("host", ["other.invalid", "127.0.0.2"])
def test_name_mismatch_points_to_the_names_of_the_certificate(files: dict[str, Path], host: str) -> None:
    server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server_context.load_cert_chain(files["certificate"], files["key"])
    trusting = sockets.create_context(ssl.Purpose.SERVER_AUTH, str(files["ca"]))
    client, server = socket.socketpair()
    with ThreadPoolExecutor(1) as pool, client, server:
        pool.submit(server_context.wrap_socket, server, server_side=True)
        with pytest.raises(sockets.TlsRefused, match="connect to a name or address in its subjectAltName"):
            sockets.wrap_client_socket(client, trusting, host)


def test_certificates_are_renewed_while_the_node_serves(
    new_cluster: Callable[..., Processes], files: dict[str, Path], others: dict[str, Path], tmp_path: Path
) -> None:
    used = {name: tmp_path / name for name in ("certificate", "key")}
    for name, path in used.items():
        shutil.copy(files[name], path)
    with new_cluster(nodes=1, **rpc_keys(used)) as cluster:
        words = "-p", cluster.ports[0], "--ca"
        assert run_iotdb("cli", *words, files["ca"], "-e", "SHOW VERSION").returncode == 0
        for name, path in used.items():
            shutil.copy(others[name], path)
        assert run_iotdb("cli", *words, files["ca"], "-e", "LOAD CONFIGURATION").returncode == 0
        assert run_iotdb("cli", *words, others["ca"], "-e", "SHOW VERSION").returncode == 0
        assert run_iotdb("cli", *words, files["ca"], "-e", "SHOW VERSION").returncode == 1


def test_internal_tls_replicates_and_rejects_untrusted_nodes(
    new_cluster: Callable[..., Processes], files: dict[str, Path], others: dict[str, Path], tmp_path: Path
) -> None:
    with new_cluster(nodes=3, **internal_keys(files)) as cluster:
        assert insert_and_count(cluster.ports[0], 1) == 1
        cluster.kill(3)
        assert insert_and_count(cluster.ports[1], 2) == 2
        cluster.launch(3)
        cluster.wait()
        assert insert_and_count(cluster.ports[2], 3) == 3

        strangers = ManualNodes(tmp_path / "strangers", cluster.loopback.offset, {"start_timeout_ms": 3_000})
        try:
            strangers.write(4, seed_nodes=cluster.member(1).seed)
            code, output = strangers.fails(4, "-a")
            assert code == 3
            assert "accept only TLS connections: set internal_tls_certificate" in output
            strangers.write(4, seed_nodes=cluster.member(1).seed, **internal_keys(others))
            code, output = strangers.fails(4, "-a")
            assert code == 2
            assert re.search("TLS handshake failed .*CERTIFICATE_VERIFY_FAILED", output)
        finally:
            strangers.close()
        assert cluster.complaints() == []


def test_tls_is_introduced_node_by_node(new_cluster: Callable[..., Processes], files: dict[str, Path]) -> None:
    with new_cluster(nodes=3) as cluster:
        count = insert_and_count(cluster.ports[0], 0)
        for number in (1, 2, 3):
            file = cluster.member(number).conf / "iotdb-cluster.properties"
            keys = {**internal_keys(files), "internal_security_optional": "true"}
            file.write_text(file.read_text() + "".join(f"{key}={value}\n" for key, value in keys.items()))
            cluster.loopback.stop([cluster.member(number)], quietly=True)
            cluster.launch(number)
            cluster.wait()
            count += 1
            assert insert_and_count(cluster.ports[number - 1], count) == count
        for number in (1, 2, 3):
            file = cluster.member(number).conf / "iotdb-cluster.properties"
            file.write_text(file.read_text().replace("internal_security_optional=true\n", ""))
            assert run_iotdb("cli", "-p", cluster.ports[number - 1], "-e", "LOAD CONFIGURATION").returncode == 0
            count += 1
            assert insert_and_count(cluster.ports[number - 1], count) == count


async def test_stalled_tls_handshakes_do_not_block_other_peers(
    files: dict[str, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Stalled TLS handshakes do not keep other peers from connecting.

    This runs on asyncio's default loop, whereas nodes use uvloop if it is installed.
    """
    monkeypatch.setattr(tls, "TLS_HANDSHAKES_MAX", 5)
    monkeypatch.setattr(tls, "TLS_HANDSHAKE_MS_MAX", 2_000)
    seed = NodeAddress("127.0.0.1", 1, 2, 3)
    settings = Settings(seed, (seed,), "", **{name: str(path) for name, path in internal_keys(files).items()})
    security = PeerSecurity(tls=read_credentials(settings).internal_tls)
    world = real_world()

    async def echo(_: PeerIdentity, body: memoryview) -> memoryview:
        return body

    server = PeerServer(world, {"echo": echo}, lambda *_: None, lambda _: None, print, (), security)
    port = await server.start("127.0.0.1", 0)
    pool = PeerPool(world, PeerIdentity(1, b"", ""), security=security)
    try:
        silent = [await asyncio.open_connection("127.0.0.1", port) for _ in range(20)]
        body = bytes(range(256)) * 40_000
        assert bytes(await pool.peer("127.0.0.1", port, "data").call("echo", body, 10_000)) == body
        async with asyncio.timeout(5):
            for reader, writer in silent:
                assert await reader.read() == b""
                writer.close()
        assert bytes(await pool.peer("127.0.0.1", port, "data").call("echo", b"again", 10_000)) == b"again"
    finally:
        await pool.close()
        await server.close()
        world.workers.close()


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[ManualNodes]:
    manual_nodes = ManualNodes(tmp_path, processes.free_offset(), processes.KEYS)
    yield manual_nodes
    manual_nodes.close()


def test_invalid_tls_files_fail_the_start_with_a_specific_error(
    nodes: ManualNodes, files: dict[str, Path], others: dict[str, Path]
) -> None:
    for keys, text in (
        ({"rpc_tls_certificate": "/nowhere.pem"}, "rpc_tls_certificate=/nowhere.pem: No such file"),
        (
            {"rpc_tls_certificate": files["certificate"], "rpc_tls_key": others["key"]},
            "the private key does not belong to the certificate",
        ),
        ({"rpc_tls_key": files["key"]}, "rpc_tls_certificate is not"),
        (
            {"internal_tls_certificate": files["certificate"]},
            "requires both internal_tls_certificate and internal_tls_ca",
        ),
        (
            {**internal_keys(files), "internal_tls_ca": files["key"]},
            f"internal_tls_ca={files['key']}: expected well-formed",
        ),
    ):
        run = script("start-node.sh", "-c", nodes.write(1, **keys).conf)
        assert run.returncode == 1
        assert text in run.stderr
