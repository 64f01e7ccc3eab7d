"""Tests the center's route for links, with a fake node and the real client."""

from __future__ import annotations

import asyncio
import random
import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from bench.harness.relay import Relay
from iotdb_cluster.cluster.config import NodeAddress, NodeMemory, Settings
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.rpc.accounts import Credential
from iotdb_cluster.rpc.client_records import ClientRecords
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.channels import LINK_CONTENT_TYPE, REQUEST_BYTES_MAX, ChannelError, Endpoint
from iotdb_cluster.runtime.tls import Tls
from iotdb_cluster.runtime.world import real_world
from iotdb_cluster.server.http.link_channel import HttpChannel
from iotdb_cluster.server.http.listener import start_web
from iotdb_cluster.server.open_files import DescriptorBudget
from tests.support import processes
from tests.support.certificates import make_authority, make_certificate

PATIENT_MS = 30_000
NORTH, OTHER = "bm9ydGg6cHc=", "b3RoZXI6cHc="  # north:pw and other:pw


class Center:
    """A fake node whose only site is `north`, behind a relay. It answers a request with its last bytes."""

    serving = True

    def __init__(self, stack: AsyncExitStack, directory: Path) -> None:
        self._stack = stack
        self._world = real_world()
        self._authority = str(make_authority(directory))
        self.settings = Settings(NodeAddress("node", 1, 2, 3), (), "")
        self.memory = NodeMemory(self.settings)
        self.client_records = ClientRecords(lambda: 0)
        self.bodies: list[bytes] = []
        self.failure: CallerError | None = None
        node: Any = self
        self.clients = self.handler = node
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(*make_certificate(directory).values())
        address = ("127.0.0.1", 18_080 + processes.free_offset())
        stack.callback(self._world.workers.close)
        web = start_web(self._world.network, address, node, DescriptorBudget(), Tls(context))
        stack.push_async_callback(asyncio.to_thread, web.close)
        self.relay = stack.enter_context(closing(Relay([address[1]])))

    def patience_ms(self, timeout_ms: float) -> float:
        return timeout_ms

    def next_id(self, _: str) -> int:
        return 1

    async def track_call(self, _method: str, _session: Session, work: Any) -> Any:
        return await work

    async def login(self, _user: str, password: str, *_: object) -> Credential:
        if password != "pw":
            raise CallerError(Status.WRONG_LOGIN_PASSWORD, "Authentication failed.")
        return Credential()

    async def require_site(self, session: Session) -> None:
        if session.user != "north":
            raise CallerError(Status.NO_PERMISSION, "no site has this user")

    async def receive_from_site(self, session: Session, body: bytes) -> bytes:
        await self.require_site(session)
        if self.failure is not None:
            raise self.failure
        self.bodies.append(body)
        return body[-100:]

    def channel(self, user: str = "north", password: str = "pw", scheme: str = "https") -> HttpChannel:
        endpoint = Endpoint(f"{scheme}://127.0.0.1:{self.relay.port}", user, password, self._authority)
        channel = HttpChannel(self.settings, self._world.workers, endpoint)
        self._stack.push_async_callback(channel.close)
        return channel

    async def send(self, token: str, length: int, body: bytes = b"", **headers: str) -> asyncio.StreamReader:
        """Send a request whose body may be shorter than the announced `length`."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.relay.port)
        self._stack.callback(writer.close)
        headers = {"Content-Type": LINK_CONTENT_TYPE, "Content-Length": str(length), **headers}
        lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        writer.write(f"POST /link HTTP/1.1\r\nHost: x\r\nAuthorization: Basic {token}\r\n{lines}\r\n".encode() + body)
        return reader


@pytest.fixture
async def center(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> AsyncIterator[Center]:
    for module in ("listener", "connections"):
        monkeypatch.setattr(f"iotdb_cluster.server.http.{module}.WEB_IDLE_MS_MAX", 1_000)
    async with AsyncExitStack() as stack:
        yield Center(stack, tmp_path)


async def test_bodies_up_to_the_limit_arrive(center: Center) -> None:
    channel = center.channel()
    bodies = [random.Random(size).randbytes(size) for size in (10, 20_000, REQUEST_BYTES_MAX)]
    assert [await channel.post(body, PATIENT_MS) for body in bodies] == [body[-100:] for body in bodies]
    with pytest.raises(ChannelError, match="exceeds 16 MiB"):
        await channel.post(bytes(REQUEST_BYTES_MAX + 1), PATIENT_MS)
    assert center.bodies == bodies


async def test_refusals_reach_the_edge(center: Center, monkeypatch: pytest.MonkeyPatch) -> None:
    async def is_lasting(channel: HttpChannel, text: str, size: int = 10) -> bool:
        with pytest.raises(ChannelError, match=text) as raised:
            await channel.post(bytes(size), PATIENT_MS)
        return raised.value.is_lasting

    for size in (10, 4_000_000):
        assert await is_lasting(center.channel(password="wrong"), "401.*Authentication failed", size)
        assert await is_lasting(center.channel("other"), "403.*no site has this user", size)
    center.failure = CallerError(Status.TIME_OUT, "no leader")
    assert not await is_lasting(center.channel(), "503.*no leader")
    monkeypatch.setattr("iotdb_cluster.server.http.connections.is_loopback", lambda _: False)
    assert await is_lasting(center.channel(scheme="http"), "403.*only over TLS")


async def test_requests_are_refused_before_their_body(center: Center) -> None:
    requests = [
        (b"401", center.send("bm9ydGg6bm8=", 1_000)),
        (b"403", center.send(OTHER, 1_000)),
        (b"413", center.send(NORTH, REQUEST_BYTES_MAX + 1)),
        (b"415", center.send(NORTH, 1_000, b"", **{"Content-Type": "text/plain"})),
        (b"415", center.send(NORTH, 1_000, b"", **{"Content-Encoding": "gzip"})),
    ]
    for status, request in requests:
        assert (await (await request).readline()).split()[1] == status
    assert not center.bodies


@pytest.mark.slow
async def test_a_slow_upload_continues_but_a_stalled_one_ends(center: Center, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("iotdb_cluster.server.http.transfers.WEB_BODY_MS_MAX", 2_000)
    stalled = await center.send(NORTH, 1_000, b"part")
    center.relay.bytes_per_s = 200_000
    body = random.Random(1).randbytes(1_000_000)
    assert await center.channel().post(body, timeout_ms=3_000) == body[-100:]
    assert center.bodies == [body]
    assert b" 408 " in await stalled.readline()


@pytest.mark.slow
async def test_an_idle_link_keeps_its_connection_and_sends_little(
    center: Center, monkeypatch: pytest.MonkeyPatch
) -> None:
    channel = center.channel()
    await channel.post(b"", PATIENT_MS)
    for _ in range(2):
        await (await center.send(OTHER, 0)).read()  # ends with the usual timeout for idle connections
        before_request = center.relay.forwarded_bytes
        await channel.post(bytes(100), PATIENT_MS)
    assert center.relay.connections == 3
    packet_headers = 4 * 72  # of TCP and IPv6
    assert (center.relay.forwarded_bytes - before_request + packet_headers) * 86_400 / 30 < 3_000_000
    monkeypatch.setattr("iotdb_cluster.server.http.connections.LINK_IDLE_MS_MAX", 100)
    assert (await (await center.send(NORTH, 2, b"ab")).read()).endswith(b"\r\n\r\nab")
