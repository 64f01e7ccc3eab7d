"""Calls and one-way batches between nodes, over real sockets."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import socket
import struct
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest
import pytest_asyncio
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.common.errors import (
    CallerError,
    InvariantViolation,
    Moved,
    NotLeader,
    OutcomeUnknown,
    StaleSchema,
    Status,
)
from iotdb_cluster.rpc.codec.frames import make_frame
from iotdb_cluster.rpc.codec.idl import node
from iotdb_cluster.rpc.codec.wire import BINARY, MalformedMessage
from iotdb_cluster.rpc.peers import messages
from iotdb_cluster.rpc.peers.client import PeerClient
from iotdb_cluster.rpc.peers.hosts import PeerHost
from iotdb_cluster.rpc.peers.messages import PeerIdentity
from iotdb_cluster.rpc.peers.pool import PeerPool
from iotdb_cluster.rpc.peers.server import PeerServer
from iotdb_cluster.runtime.world import World
from tests.support.raft_drivers import run_virtual, world_of

# ruff: noqa: ARG002

IDENTITY = PeerIdentity(3, b"\x01\xff", "data", "cluster", 9)


class Node:
    """A peer server with methods that echo, block or fail on demand."""

    def __init__(self, world: World) -> None:
        self.batches: list[tuple[PeerIdentity, bytes]] = []
        self.faults: list[Exception] = []
        self.refuse: CallerError | None = None
        self.fail: Exception | None = None
        self.running = 0
        self.gate = asyncio.Event()
        self.cancelled: list[str] = []
        methods: dict[str, Any] = {"echo": self.echo, "wait": self.wait, "fail": self.raise_it, "who": self.who}
        methods["read"] = self.read
        self.server = PeerServer(world, methods, self.take, self.admit, self.faults.append, {"read"})

    def admit(self, identity: PeerIdentity) -> None:
        if self.refuse is not None:
            raise self.refuse

    def take(self, identity: PeerIdentity, batch: memoryview) -> None:
        self.batches.append((identity, bytes(batch)))

    async def echo(self, identity: PeerIdentity, body: memoryview) -> list[bytes | memoryview]:
        return [b"<", body, b">"]

    async def who(self, identity: PeerIdentity, body: memoryview) -> bytes:
        return repr(identity).encode()

    async def wait(self, identity: PeerIdentity, body: memoryview) -> memoryview:
        self.running += 1
        await self.gate.wait()
        return body

    async def read(self, identity: PeerIdentity, body: memoryview) -> memoryview:
        try:
            return await self.wait(identity, body)
        except asyncio.CancelledError:
            self.cancelled.append(bytes(body).decode())
            raise

    async def raise_it(self, identity: PeerIdentity, body: memoryview) -> bytes:
        assert self.fail is not None
        raise self.fail


@pytest_asyncio.fixture
async def peer(world: World) -> AsyncIterator[tuple[Node, PeerClient]]:
    remote = Node(world)
    port = await remote.server.start("127.0.0.1", 0)
    pool = PeerPool(world, IDENTITY)
    yield remote, pool.peer("127.0.0.1", port, "data")
    await pool.close()
    await remote.server.close()
    world.workers.close()


Pair = tuple[Node, PeerClient]


async def until(condition: Any) -> None:
    async with asyncio.timeout(10):
        while not condition():  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.002)


async def test_slow_peer_call_does_not_block_later_calls(peer: Pair) -> None:
    remote, client = peer
    assert bytes(await client.call("echo", b"hello", 5000)) == b"<hello>"
    assert bytes(await client.call("echo", [b"he", b"", b"llo"], 5000)) == b"<hello>"
    assert bytes(await client.call("who", b"", 5000)) == repr(IDENTITY).encode()
    slow = asyncio.create_task(client.call("wait", b"slow", 5000))
    await until(lambda: remote.running == 1)
    many = await asyncio.gather(*(client.call("echo", str(i).encode(), 5000) for i in range(200)))
    assert [bytes(response) for response in many] == [f"<{i}>".encode() for i in range(200)]
    assert not slow.done()
    remote.gate.set()
    assert bytes(await slow) == b"slow"


async def test_large_peer_call_body_round_trips(peer: Pair) -> None:
    _, client = peer
    body = bytes(range(256)) * 40_000
    assert await client.call("echo", body, 10_000) == b"<" + body + b">"


async def test_one_way_batches_arrive_in_order(peer: Pair) -> None:
    remote, client = peer
    assert not client.send(b"dropped: there is no connection yet")
    await until(lambda: client.connected)
    for i in range(500):
        assert client.send(b"%d" % i)
    await until(lambda: len(remote.batches) == 500)
    assert remote.batches == [(IDENTITY, b"%d" % i) for i in range(500)]


@pytest.mark.parametrize(
    "error",
    [
        CallerError(Status.METADATA_ERROR, "wrong ä"),
        NotLeader(7, "ask 7"),
        Moved("gone"),
        StaleSchema("old"),
        OutcomeUnknown("maybe"),
        CallerError(Status.MULTIPLE_ERROR, "", [None, Moved("gone"), None, NotLeader(2, "x")]),
    ],
    ids=lambda error: type(error).__name__,
)
async def test_peer_errors_keep_their_type_code_and_message(peer: Pair, error: CallerError) -> None:
    remote, client = peer
    remote.fail = error
    with pytest.raises(CallerError) as caught:
        await client.call("fail", b"", 5000)
    received = caught.value
    assert type(received) is type(error)
    assert (received.code, received.message) == (error.code, error.message)
    assert [repr(part) for part in received.parts] == [repr(part) for part in error.parts]
    if isinstance(error, NotLeader):
        assert isinstance(received, NotLeader)
        assert received.leader == 7


async def test_internal_error_on_peer_is_returned_to_caller(peer: Pair, caplog: pytest.LogCaptureFixture) -> None:
    remote, client = peer
    with caplog.at_level(logging.ERROR):
        remote.fail = InvariantViolation("1 is 2")
        with pytest.raises(CallerError, match="1 is 2"):
            await client.call("fail", b"", 5000)
        assert remote.faults == [remote.fail]
        remote.fail = KeyError("x")
        with pytest.raises(CallerError, match="KeyError"):
            await client.call("fail", b"", 5000)
    assert len(remote.faults) == 1
    with pytest.raises(CallerError, match="no method 'dance'"):
        await client.call("dance", b"", 5000)


async def test_peer_call_timeout_raises_outcome_unknown(peer: Pair) -> None:
    remote, client = peer
    await client.call("echo", b"", 5000)  # connect first, so that the timeout covers only the call
    with pytest.raises(OutcomeUnknown, match="within 30 ms"):
        await client.call("wait", b"", 30)
    remote.gate.set()
    assert bytes(await client.call("echo", b"x", 5000)) == b"<x>"  # the late response is discarded


async def test_peer_cancels_read_when_caller_cancels_times_out_or_disconnects(peer: Pair) -> None:
    """A peer cancels a read when its caller cancels, times out or disconnects.

    Calls other than reads run to completion, because they have side effects.
    """
    remote, client = peer
    await client.call("echo", b"", 5000)
    for method in ("wait", "read"):
        running = asyncio.create_task(client.call(method, b"given up", 60_000))
        await until(lambda: remote.running)
        remote.running = 0
        running.cancel()
    await until(lambda: remote.cancelled == ["given up"])
    with pytest.raises(OutcomeUnknown):
        await client.call("read", b"late", 30)
    await until(lambda: remote.cancelled == ["given up", "late"])
    remote.running = 0
    kept = asyncio.create_task(client.call("read", b"lost", 60_000))
    await until(lambda: remote.running)
    assert bytes(await client.call("echo", b"x", 5000)) == b"<x>"
    await client.close()
    with pytest.raises(OutcomeUnknown):
        await kept
    await until(lambda: remote.cancelled == ["given up", "late", "lost"])
    await until(lambda: len(remote.server.calls) == 1)


async def test_call_to_stopped_peer_fails_with_no_connection(peer: Pair) -> None:
    remote, client = peer
    await remote.server.close()
    for _ in range(2):  # the second call fails during the reconnect delay
        with pytest.raises(CallerError) as caught:
            await client.call("echo", b"", 5000)
        assert caught.value.code is Status.NO_CONNECTION
        assert not isinstance(caught.value, OutcomeUnknown)


async def test_unresolvable_peer_name_fails_with_no_connection(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=socket.gaierror(socket.EAI_NONAME, "unknown name")))
    client = PeerClient(world, PeerHost(world, "no-such-host.invalid"), 1, IDENTITY)
    with pytest.raises(CallerError) as caught:
        await client.call("echo", b"", 5000)
    assert caught.value.code is Status.NO_CONNECTION
    await client.close()
    with pytest.raises(CallerError, match="stopping"):
        await client.call("echo", b"", 5000)
    world.workers.close()


async def test_peer_client_reconnects_after_lost_connection(peer: Pair) -> None:
    remote, client = peer
    running = asyncio.create_task(client.call("wait", b"", 5000))
    await until(lambda: remote.running == 1)
    for connection in list(remote.server.connections):
        connection.transport.abort()
    with pytest.raises(OutcomeUnknown, match="was lost"):
        await running
    assert not client.connected
    assert bytes(await client.call("echo", b"again", 5000)) == b"<again>"


async def test_peer_exit_is_reported_once_when_reconnect_is_refused(world: World) -> None:
    """A peer's exit is reported once, when reconnecting to it is refused.

    A lost connection that can be reestablished is not reported.
    """
    remote, gone = Node(world), []
    port = await remote.server.start("127.0.0.1", 0)
    pool = PeerPool(world, IDENTITY, on_peer_exit=lambda *address: gone.append(address))
    client = pool.peer("127.0.0.1", port, "data")
    await client.call("echo", b"", 5000)
    before = list(remote.server.connections)
    for connection in before:
        connection.transport.abort()
    # The client reconnects without a call, to check whether the peer is alive.
    await until(lambda: client.connected and any(current not in before for current in remote.server.connections))
    assert not gone
    await remote.server.close()
    await until(lambda: gone)
    for _ in range(3):
        with pytest.raises(CallerError):
            await client.call("echo", b"", 5000)
        await asyncio.sleep(0.03)
    assert gone == [("127.0.0.1", port)]
    await pool.close()
    world.workers.close()


class UnreachableNetwork:
    """A network on which every connection attempt times out."""

    def __init__(self) -> None:
        self.attempts_ms: list[float] = []

    async def listen(self, host: str, port: int, factory: Any) -> Any:
        raise NotImplementedError

    async def connect(self, host: str, port: int, factory: Any, timeout_ms: float) -> Any:
        self.attempts_ms.append(timeout_ms)
        await asyncio.sleep(timeout_ms / 1000)
        raise OSError(errno.ETIMEDOUT, "no answer")


def test_repeated_calls_to_unreachable_peer_fail_fast() -> None:
    async def main() -> None:
        loop = asyncio.get_running_loop()
        network = UnreachableNetwork()
        world = replace(world_of(1), network=network)  # type: ignore[arg-type]
        client = PeerClient(world, PeerHost(world, "127.0.0.1"), 1, IDENTITY)

        async def waited_s() -> float:
            began = loop.time()
            with pytest.raises(CallerError) as caught:
                await client.call("echo", b"", 20_000)
            assert caught.value.code == Status.NO_CONNECTION
            return loop.time() - began

        assert await waited_s() <= 1.01
        assert await waited_s() <= 0.01  # the first attempt is still in progress
        await asyncio.sleep(2)
        for _ in range(20):
            assert await waited_s() <= 0.06
            await asyncio.sleep(0.3)
        assert max(network.attempts_ms) <= 2_000
        assert len(network.attempts_ms) >= 3
        await client.close()

    run_virtual(main)


async def test_refused_peer_handshake_reports_reason_and_is_retried(
    peer: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    remote, client = peer
    # On a busy machine, a handshake can take longer than the brief wait that follows a failed attempt.
    monkeypatch.setattr("iotdb_cluster.rpc.peers.client.PEER_RECONNECT_WAIT_MS", 5000)
    remote.refuse = CallerError(Status.ILLEGAL_PARAMETER, "another cluster")
    with pytest.raises(CallerError, match="another cluster") as caught:
        await client.call("echo", b"", 5000)
    assert caught.value.code is Status.NO_CONNECTION
    remote.refuse = None
    await asyncio.sleep(0.05)
    assert bytes(await client.call("echo", b"", 5000)) == b"<>"


async def test_hello_with_other_protocol_version_is_rejected(peer: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    _, client = peer
    hello = messages.hello_message(IDENTITY, 1).replace(struct.pack(">bhi", 8, 1, 1), struct.pack(">bhi", 8, 1, 2))
    with pytest.raises(CallerError, match="version 2"):
        messages.read_hello(hello, BINARY.message(hello, 0).body)
    monkeypatch.setattr(messages, "VERSION", 2)
    assert not client.connected


async def test_peer_client_limits_pending_calls_and_output_bytes(peer: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    remote, client = peer
    monkeypatch.setattr("iotdb_cluster.rpc.peers.client.PEER_CALLS_MAX", 3)
    waiting = [asyncio.create_task(client.call("wait", b"", 5000)) for _ in range(3)]
    await until(lambda: remote.running == 3)
    with pytest.raises(CallerError) as caught:
        await client.call("echo", b"", 5000)
    assert caught.value.code is Status.WRITE_PROCESS_REJECT
    remote.gate.set()
    await asyncio.gather(*waiting)
    monkeypatch.setattr("iotdb_cluster.rpc.peers.client.PEER_OUTPUT_BYTES_MAX", -1)
    assert not client.send(b"x")
    with pytest.raises(CallerError) as caught:
        await client.call("echo", b"", 5000)
    assert caught.value.code is Status.WRITE_PROCESS_REJECT


async def test_silent_peer_is_disconnected(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("iotdb_cluster.rpc.peers.client.PEER_PING_MS", 10)
    monkeypatch.setattr("iotdb_cluster.rpc.peers.client.PEER_SILENCE_MS_MAX", 60)
    quiet = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while not quiet.is_set():
                (length,) = struct.unpack(">i", await reader.readexactly(4))
                head = BINARY.message(await reader.readexactly(length), 0)
                response = b"".join(map(bytes, messages.success_parts(head, ())))
                writer.write(struct.pack(">i", len(response)) + response)
            await reader.read()
        except asyncio.IncompleteReadError:
            return
        finally:
            writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    client = PeerClient(world, PeerHost(world, "127.0.0.1"), server.sockets[0].getsockname()[1], IDENTITY)
    await client.call("any", b"", 5000)
    await asyncio.sleep(0.1)
    assert client.connected
    quiet.set()
    client.send(b"x")
    client.send(b"y")
    await until(lambda: not client.connected)
    server.close()
    await client.close()
    world.workers.close()


@pytest.mark.parametrize(
    "junk",
    [
        b"\x80\x01\x00\x04\x00\x00\x00\x04raft\x00\x00\x00\x00\x00",
        b"\x80\x01\x00\x01\x00\x00\x00\x05hello\x00\x00\x00\x00\x0c\x00\x01\x00\x00",
        b"\x82\x21\x00\x05hello\x00",
        b"",
        b"\x00" * 50,
    ],
)
async def test_invalid_peer_handshake_closes_only_its_connection(peer: Pair, junk: bytes) -> None:
    remote, client = peer
    assert bytes(await client.call("echo", b"x", 5000)) == b"<x>"
    host, port = client.host, client.port
    reader, writer = await asyncio.open_connection(host, port)
    writer.write(struct.pack(">i", len(junk)) + junk)
    async with asyncio.timeout(5):
        with contextlib.suppress(ConnectionError):
            assert await reader.read() == b""
    writer.close()
    assert bytes(await client.call("echo", b"x", 5000)) == b"<x>"
    assert remote.batches == []


async def test_large_frame_before_peer_handshake_closes_connection(peer: Pair) -> None:
    _, client = peer
    reader, writer = await asyncio.open_connection(client.host, client.port)
    writer.write(struct.pack(">i", 1 << 20))
    async with asyncio.timeout(5):
        assert await reader.read() == b""
    writer.close()


async def test_peer_pool_reuses_client_per_address_and_purpose(world: World) -> None:
    pool = PeerPool(world, IDENTITY)
    first, other = pool.peer("a", 1, "x"), pool.peer("a", 1, "y")
    assert pool.peer("a", 1, "x") is first
    assert other is not first
    pool.set_identity(PeerIdentity(4, b"", ""))
    assert (first.identity.node, first.identity.purpose) == (4, "x")
    await pool.forget("a", 1)
    assert pool.peer("a", 1, "x") is not first
    await pool.close()
    world.workers.close()


async def test_peer_address_is_unused_only_without_pending_calls(world: World) -> None:
    remote, pool = Node(world), PeerPool(world, IDENTITY)
    port = await remote.server.start("127.0.0.1", 0)
    first, other = pool.peer("127.0.0.1", port, "x"), pool.peer("127.0.0.1", port, "y")
    assert bytes(await first.call("echo", b"", 5_000)) == b"<>"
    assert pool.unused() == {("127.0.0.1", port)}
    running = asyncio.create_task(other.call("wait", b"", 5_000))
    await asyncio.sleep(0)
    assert pool.unused() == set()  # the call is still connecting
    await until(lambda: remote.running == 1)
    assert pool.unused() == set()
    remote.gate.set()
    await running
    assert pool.unused() == {("127.0.0.1", port)}
    await pool.forget("127.0.0.1", port)
    assert pool.unused() == set()
    assert not first.connected
    assert not other.connected
    await remote.server.close()
    world.workers.close()


async def test_closing_peer_server_cancels_running_calls(peer: Pair) -> None:
    remote, client = peer
    running = asyncio.create_task(client.call("wait", b"", 5000))
    await until(lambda: remote.running == 1)
    await remote.server.close()
    with pytest.raises(OutcomeUnknown):
        await running
    assert remote.server.calls == set()


@settings(max_examples=200, deadline=None)
@given(data=st.binary(max_size=80))
def test_random_peer_message_causes_no_internal_error(data: bytes) -> None:
    head = BINARY.head(2, "call", 1)
    for read in (messages.read_raft, messages.read_call, messages.read_hello):
        try:
            read(data, 0)
        except MalformedMessage, CallerError:
            continue
    try:
        messages.read_response(head + data, BINARY.message(head, 0))
    except MalformedMessage, CallerError:
        return


@given(batch=st.binary(max_size=20), offset=st.integers(4, 60), byte=st.integers(0, 255), more=st.binary(max_size=3))
def test_fast_raft_frame_decoder_agrees_with_general_decoder(batch: bytes, offset: int, byte: int, more: bytes) -> None:
    whole = make_frame(*messages.raft_parts(batch))
    assert messages.match_raft(whole) == batch
    frame = bytearray(whole + more)
    frame[min(offset, len(frame) - 1)] = byte
    quick = messages.match_raft(frame)
    if quick is not None:
        message = BINARY.message(frame, 4)
        assert (message.name, messages.read_raft(frame, message.body)) == ("raft", quick)


def test_handwritten_peer_encoders_match_idl() -> None:
    from iotdb_cluster.rpc.codec.structs import decode

    service = node().NodeService
    frame = b"".join(map(bytes, messages.raft_parts(b"batch")))
    assert decode(BINARY, service.raft_args, frame, BINARY.message(frame, 0).body).batch == b"batch"
    frame = b"".join(map(bytes, messages.call_parts("m", [b"bo", b"dy"], 5)))
    call = decode(BINARY, service.call_args, frame, BINARY.message(frame, 0).body)
    assert (call.method, call.body, BINARY.message(frame, 0).seqid) == ("m", b"body", 5)
    head = BINARY.message(BINARY.head(1, "call", 5), 0)
    frame = b"".join(map(bytes, messages.success_parts(head, [b"x"])))
    response = decode(BINARY, service.call_result, frame, BINARY.message(frame, 0).body).success
    assert (response.code, response.body) == (200, b"x")


@settings(max_examples=150, deadline=None)
@given(
    method=st.text(max_size=8),
    body=st.binary(max_size=20),
    seqid=st.integers(0, 2**32 - 1),
    mutation=st.tuples(st.integers(4, 90), st.integers(0, 2), st.binary(max_size=2)),
)
def test_the_fast_decoders_agree_with_the_general_ones(
    method: str, body: bytes, seqid: int, mutation: tuple[int, int, bytes]
) -> None:
    call = make_frame(*messages.call_parts(method, [body], seqid))
    head = BINARY.message(call, 4)
    response = make_frame(*messages.success_parts(head, [body]))
    assert messages.match_call(call) == (head, method, body)
    assert messages.match_success(response) == (seqid, body)
    start, removed, inserted = mutation
    for frame in (call, response):
        corrupt = frame[:start] + inserted + frame[start + removed :]
        if (fast_call := messages.match_call(corrupt)) is not None:
            head = BINARY.message(corrupt, 4)
            assert fast_call == (head, *messages.read_call(corrupt, head.body))
        if (fast_response := messages.match_success(corrupt)) is not None:
            head = BINARY.message(corrupt, 4)
            assert fast_response == (head.seqid, messages.read_response(corrupt, head))
