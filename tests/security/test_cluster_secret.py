"""The cluster secret keeps other nodes out, and can be introduced without downtime."""

import asyncio
import logging
import random
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from iotdb.Session import Session
from iotdb.utils.IoTDBConstants import TSDataType

from iotdb_cluster.cli.nodetool.remove import main as remove
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.rpc.peers.messages import PeerIdentity, Proof, hello_message
from iotdb_cluster.rpc.peers.pool import PeerPool
from iotdb_cluster.rpc.peers.security import PeerSecurity, client_handshake
from iotdb_cluster.rpc.peers.server import PeerServer
from iotdb_cluster.runtime.world import real_world
from tests.support import processes
from tests.support.manual_nodes import ManualNodes, script
from tests.support.processes import Processes

SECRET = "correct horse battery staple"
ME = PeerIdentity(3, b"\x01\xff", "data", "cluster", 9)


@pytest.fixture
def secret(tmp_path: Path) -> Path:
    path = tmp_path / "secret"
    path.write_text(SECRET + "\n")
    path.chmod(0o600)
    return path


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[ManualNodes]:
    manual_nodes = ManualNodes(tmp_path, processes.free_offset(), processes.KEYS)
    yield manual_nodes
    manual_nodes.close()


def insert_and_count(port: int, timestamp: int) -> int:
    """Insert a row with the stock client and return the new row count."""
    session = Session("127.0.0.1", port, "root", "root")
    session.open(False)
    assert session.insert_record("root.secret.d", timestamp, ["s"], [TSDataType.INT32], [timestamp]) == 0
    result = session.execute_query_statement("SELECT count(s) FROM root.secret.d")
    count: int = result.next().get_fields()[0].get_long_value()
    session.close()
    return count


# --- the proof --------------------------------------------------------------------------------------------------------


async def outcome(caller: PeerSecurity, called: PeerSecurity) -> str:
    """Make a call between two nodes with these security settings, and return the response or the error text."""
    world = real_world()

    async def echo(_: PeerIdentity, body: memoryview) -> memoryview:
        return body

    server = PeerServer(world, {"echo": echo}, lambda *_: None, lambda _: None, print, (), called)
    pool = PeerPool(world, ME, security=caller)
    try:
        peer = pool.peer("127.0.0.1", await server.start("127.0.0.1", 0), "data")
        response = bytes(await peer.call("echo", b"works", 5_000)).decode()
        assert peer.refusal is None
    except CallerError as error:
        response = f"{error.code.name}: {error.message}"
    finally:
        await pool.close()
        await server.close()
        world.workers.close()
    return response


def with_secret(secret: str, *, optional: bool = False) -> PeerSecurity:
    return PeerSecurity(secret.encode(), lambda: optional)


NO_SECRET = PeerSecurity()


@pytest.mark.parametrize(
    ("caller", "called", "text"),
    [
        (NO_SECRET, NO_SECRET, "works"),
        (with_secret(SECRET), with_secret(SECRET), "works"),
        (with_secret(SECRET, optional=True), NO_SECRET, "works"),
        (NO_SECRET, with_secret(SECRET, optional=True), "works"),
        (NO_SECRET, with_secret(SECRET), "this cluster has a secret: copy cluster.secret"),
        (with_secret(SECRET), NO_SECRET, "does not have the cluster secret: restart that node with it"),
        (with_secret(SECRET), with_secret("another one"), "cluster_secret_file must have the same content"),
        (
            with_secret(SECRET, optional=True),
            with_secret("another one", optional=True),
            "cluster_secret_file must have the same content",
        ),
    ],
)
async def test_peers_connect_only_with_compatible_secret_settings(
    caller: PeerSecurity, called: PeerSecurity, text: str, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.DEBUG):
        response = await outcome(caller, called)
    assert text in response
    assert response == "works" or response.startswith("NO_CONNECTION: ")
    assert SECRET not in caplog.text


async def test_handshake_without_a_secret_keeps_the_released_format() -> None:
    sent: list[bytes] = []

    async def hello(proof: Proof) -> memoryview:
        sent.append(hello_message(ME, 1, proof))
        return memoryview(b"")

    await client_handshake(ME, NO_SECRET, random.Random(1), hello)
    assert sent == [
        b"\x80\x01\x00\x01\x00\x00\x00\x05hello\x00\x00\x00\x01\x0c\x00\x01\x08\x00\x01\x00\x00\x00\x01"
        b"\x08\x00\x02\x00\x00\x00\x03\x0b\x00\x03\x00\x00\x00\x02\x01\xff\x0b\x00\x04\x00\x00\x00\x04data"
        b"\x0b\x00\x05\x00\x00\x00\x07cluster\x0a\x00\x06\x00\x00\x00\x00\x00\x00\x00\x09\x00\x00"
    ]


async def test_handshake_cannot_be_replayed_and_never_contains_the_secret() -> None:
    """A recorded handshake between nodes cannot be replayed, and does not contain the cluster secret."""
    world = real_world()
    server = PeerServer(world, {}, lambda *_: None, lambda _: None, print, (), with_secret(SECRET))
    port = await server.start("127.0.0.1", 0)
    frames: list[bytes] = []

    async def exchange(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, message: bytes) -> bytes:
        writer.write(len(message).to_bytes(4, "big") + message)
        response = await reader.readexactly(int.from_bytes(await reader.readexactly(4), "big"))
        frames.extend((message, response))
        return response

    async def connect() -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await asyncio.open_connection("127.0.0.1", port)

    try:
        first = await connect()

        async def hello(proof: Proof) -> memoryview:
            response = await exchange(*first, hello_message(ME, 1, proof))
            body = response.partition(b"\x0b\x00\x03")[2]
            return memoryview(body)[4 : 4 + int.from_bytes(body[:4], "big")]

        await client_handshake(ME, with_secret(SECRET), world.random, hello)
        assert len(frames) == 4
        assert not any(SECRET.encode() in frame for frame in frames)
        overheard = frames[0], frames[2]
        second = await connect()
        for message in overheard:
            response = await exchange(*second, message)
        assert b"cluster_secret_file must have the same content" in response
        for _, writer in (first, second):
            writer.close()
    finally:
        await server.close()
        world.workers.close()


# --- clusters ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_node_without_the_secret_is_rejected_with_a_configuration_hint(
    new_cluster: Callable[..., Processes], secret: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with new_cluster(nodes=2, replication=2, cluster_secret_file=secret) as cluster:
        assert insert_and_count(cluster.ports[0], 1) == 1
        strangers = ManualNodes(tmp_path / "strangers", cluster.loopback.offset, {})
        try:
            seeds = ",".join(member.seed for member in cluster.members)
            strangers.write(3, seed_nodes=seeds)
            code, output = strangers.fails(3, "-a")
            assert code == 3
            assert "this cluster has a secret: copy cluster.secret" in output

            (tmp_path / "wrong").write_text("x" * 32)
            strangers.write(3, seed_nodes=seeds, cluster_secret_file=tmp_path / "wrong")
            code, output = strangers.fails(3, "-a")
            assert code == 3
            assert "cluster_secret_file must have the same content on all nodes" in output
        finally:
            strangers.close()

        words = ["127.0.0.1", str(cluster.member(2).meta_port)]
        assert remove([*words, "-seed_nodes", cluster.member(1).seed, "-home", str(tmp_path)]) == 3
        assert "set cluster_secret_file" in capsys.readouterr().err

        assert cluster.add() == 3, "with the secret"
        assert insert_and_count(cluster.ports[2], 2) == 2
        assert remove(["127.0.0.1", str(cluster.member(3).meta_port), "-c", str(cluster.member(1).conf)]) == 0
        assert insert_and_count(cluster.ports[0], 3) == 3
        for number in (1, 2, 3):
            assert SECRET not in cluster.log(number)
        assert "refused a connection from" in cluster.log(1) + cluster.log(2)


@pytest.mark.slow
def test_initial_member_without_the_secret_does_not_block_bootstrap(nodes: ManualNodes, secret: Path) -> None:
    for number in (1, 2, 3):
        nodes.write(number, **({} if number == 3 else {"cluster_secret_file": secret}))
    nodes.start(1)
    nodes.wait_for_output(1, "waiting for a quorum")
    code, output = nodes.fails(3)
    assert code == 3
    assert "set cluster_secret_file" in output
    nodes.start(2)
    nodes.until_serving(1, 2)


@pytest.mark.slow
def test_member_restarted_without_the_secret_logs_the_missing_key(
    new_cluster: Callable[..., Processes], secret: Path
) -> None:
    with new_cluster(nodes=2, replication=2, cluster_secret_file=secret) as cluster:
        cluster.kill(2)
        file = cluster.member(2).conf / "iotdb-cluster.properties"
        whole = file.read_text()
        file.write_text(whole.replace("cluster_secret_file=", "# "))
        before = len(cluster.log(2))
        cluster.launch(2)
        end = time.monotonic() + 30
        while "this cluster has a secret: copy cluster.secret" not in cluster.log(2)[before:]:
            assert time.monotonic() < end, cluster.log(2)[before:]
            time.sleep(0.1)
        cluster.loopback.stop([cluster.member(2)], quietly=True)
        file.write_text(whole)
        cluster.launch(2)
        cluster.wait()
        assert insert_and_count(cluster.ports[1], 1) == 1


def set_keys(conf: Path, **keys: object) -> None:
    file = conf / "iotdb-cluster.properties"
    file.write_text(file.read_text() + "".join(f"{key}={value}\n" for key, value in keys.items()))


@pytest.mark.slow
def test_the_secret_is_introduced_node_by_node_while_clients_write(
    new_cluster: Callable[..., Processes], secret: Path, tmp_path: Path
) -> None:
    with new_cluster(nodes=3) as cluster:
        rows = insert_and_count(cluster.ports[0], 0)
        for number in (1, 2, 3):
            set_keys(cluster.member(number).conf, cluster_secret_file=secret, internal_security_optional="true")
            cluster.loopback.stop([cluster.member(number)], quietly=True)
            rows += 1
            assert insert_and_count(cluster.ports[number % 3], rows) == rows
            cluster.launch(number)
            cluster.wait()
            rows += 1
            assert insert_and_count(cluster.ports[number - 1], rows) == rows
        for number in (1, 2, 3):
            set_keys(cluster.member(number).conf, internal_security_optional="false")
            session = Session("127.0.0.1", cluster.ports[number - 1], "root", "root")
            session.open(False)
            assert session.execute_non_query_statement("LOAD CONFIGURATION") == 0
            session.close()
            rows += 1
            assert insert_and_count(cluster.ports[number - 1], rows) == rows
        strangers = ManualNodes(tmp_path / "strangers", cluster.loopback.offset, {})
        try:
            strangers.write(4, seed_nodes=cluster.member(1).seed)
            code, output = strangers.fails(4, "-a")
        finally:
            strangers.close()
        assert (code, "set cluster_secret_file" in output) == (3, True)
        try:
            added = script("start-cluster.sh", "--add", "--data", cluster.directory)
        finally:
            script("stop-cluster.sh", "--data", cluster.directory)  # the fixture does not know the new node
        assert (added.returncode, "node 4 has joined" in added.stdout) == (0, True), "with the secret of the others"


@pytest.mark.parametrize(
    ("content", "text"),
    [(None, "No such file or directory"), ("short", "the secret must have 16 to 4096 bytes, not 5")],
)
def test_missing_or_short_secret_file_fails_the_start_with_its_path(
    nodes: ManualNodes, tmp_path: Path, content: str | None, text: str
) -> None:
    path = tmp_path / "secret"
    if content:
        path.write_text(content)
    run = script("start-node.sh", "-c", nodes.write(1, cluster_secret_file=path).conf)
    assert run.returncode == 1
    assert f"cluster_secret_file={path}: {text}" in run.stderr
