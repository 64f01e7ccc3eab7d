"""Tests the HTTP client of a link against servers and proxies on loopback."""

from __future__ import annotations

import asyncio
import base64
import random
import socket
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, closing
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from bench.harness.relay import Relay
from iotdb_cluster.cluster.config import NodeAddress, Settings
from iotdb_cluster.runtime.channels import (
    LINK_CONTENT_TYPE,
    RESPONSE_BYTES_MAX,
    ChannelError,
    Endpoint,
    RequestTooLarge,
)
from iotdb_cluster.runtime.world import RealWorkers
from iotdb_cluster.server.http.link_channel import HttpChannel
from tests.support.certificates import make_authority, make_certificate

PASSWORD = "sécret: 42"
TOKEN = base64.b64encode(f"north_gw:{PASSWORD}".encode()).decode()
PATIENT_MS = 30_000


async def echo(request: web.BaseRequest) -> web.Response:
    return web.Response(body=await request.content.read(), content_type=LINK_CONTENT_TYPE)


class Loopback:
    """The servers and channels of one test. `requests` are those that the HTTP servers have received."""

    def __init__(self, stack: AsyncExitStack) -> None:
        self._stack = stack
        self._workers = stack.enter_context(closing(RealWorkers()))
        self.settings = Settings(NodeAddress("node", 1, 2, 3), (), "")
        self.requests: list[web.BaseRequest] = []

    async def http(
        self, respond: Callable[[web.BaseRequest], Awaitable[web.Response]] = echo, tls: ssl.SSLContext | None = None
    ) -> int:
        async def record(request: web.BaseRequest) -> web.Response:
            self.requests.append(request)
            return await respond(request)

        runner = web.ServerRunner(web.Server(record, handler_cancellation=True), shutdown_timeout=0.1)
        await runner.setup()
        self._stack.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
        return int(runner.addresses[0][1])

    async def tcp(self, serve: Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]) -> int:
        async def serve_and_close(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with closing(writer):
                await serve(reader, writer)

        server = self._stack.enter_context(closing(await asyncio.start_server(serve_and_close, "127.0.0.1", 0)))
        return int(server.sockets[0].getsockname()[1])

    def closed_port(self) -> int:
        holder = self._stack.enter_context(socket.socket())
        holder.bind(("127.0.0.1", 0))
        return int(holder.getsockname()[1])

    def channel(self, url: str, **options: Any) -> HttpChannel:
        channel = HttpChannel(self.settings, self._workers, Endpoint(url, "north_gw", PASSWORD, **options))
        self._stack.push_async_callback(channel.close)
        return channel


@pytest.fixture
async def loopback() -> AsyncIterator[Loopback]:
    async with AsyncExitStack() as stack:
        yield Loopback(stack)


@pytest.fixture(scope="module")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, ssl.SSLContext]:
    """Return the file of an authority, and the context of a server whose certificate names only 127.0.0.1."""
    directory = tmp_path_factory.mktemp("tls")
    authority = make_authority(directory)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(*make_certificate(directory, "IP:127.0.0.1").values())
    return str(authority), context


async def expect_error(channel: HttpChannel, text: str, *, is_lasting: bool, timeout_ms: float = PATIENT_MS) -> None:
    with pytest.raises(ChannelError, match=text) as raised:
        await channel.post(b"rows", timeout_ms)
    message = str(raised.value)
    assert raised.value.is_lasting == is_lasting, message
    assert message.isprintable()
    assert len(message) < 500
    assert not any(secret in message for secret in (PASSWORD, TOKEN, "hidden"))


async def test_requests_share_a_connection_and_have_only_the_necessary_headers(
    loopback: Loopback, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def respond(request: web.BaseRequest) -> web.Response:
        response = await echo(request)
        response.set_cookie("name", "value")
        return response

    monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{loopback.closed_port()}")
    channel = loopback.channel(f"http://localhost:{await loopback.http(respond)}/prefix/")
    for size in (1, 0, 65_536, 65_537, RESPONSE_BYTES_MAX):
        body = random.Random(size).randbytes(size)
        assert await channel.post(body, PATIENT_MS) == body
    assert len({request.protocol for request in loopback.requests}) == 1
    for request in loopback.requests:
        assert (request.method, request.path) == ("POST", "/prefix/link")
        assert sorted(request.headers) == ["Authorization", "Content-Length", "Content-Type", "Host"]
        assert request.headers["Authorization"] == f"Basic {TOKEN}"


async def test_the_authority_and_the_host_name_are_verified(
    loopback: Loopback, certificate: tuple[str, ssl.SSLContext], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority, context = certificate
    port = await loopback.http(tls=context)
    url = f"https://127.0.0.1:{port}"
    await expect_error(loopback.channel(url), "certificate.*not accepted.*ca_file", is_lasting=True)
    wrong_name = loopback.channel(f"https://localhost:{port}", ca_file=authority)
    await expect_error(wrong_name, "mismatch.*subjectAltName", is_lasting=True)
    corrected = loopback.channel(url, ca_file=str(tmp_path / "ca.pem"))
    await expect_error(corrected, "ca_file=.*No such file", is_lasting=True)
    other_authority = make_authority(tmp_path)
    await expect_error(corrected, "certificate.*not accepted", is_lasting=True)
    without_tls = loopback.channel(f"https://127.0.0.1:{await loopback.http()}", ca_file=authority)
    await expect_error(without_tls, "rpc_tls_certificate", is_lasting=True)
    assert not loopback.requests
    other_authority.write_bytes(await asyncio.to_thread(Path(authority).read_bytes))
    assert await corrected.post(b"rows", PATIENT_MS) == b"rows"
    monkeypatch.setenv("SSL_CERT_FILE", authority)
    assert await loopback.channel(url).post(b"rows", PATIENT_MS) == b"rows"


@pytest.mark.parametrize(
    ("status", "body", "text", "is_lasting"),
    [
        (401, '{"message": "Authentication failed."}', "refused the user north_gw.*failed.*PASSWORD", True),
        (401, f'{{"message": "not {PASSWORD}"}}', "status 401: check", True),
        (401, f'{{"message": "not {TOKEN}"}}', "status 401: check", True),
        (403, '{"message": "no\\nsite' + "!" * 3000 + '"}', "nosite!", True),
        (404, "not found", "does not respond as a center.*upgrade", True),
        (200, "<html>Welcome</html>", "does not respond as a center", True),
        (413, "[" * 9000, "reverse proxy", True),
        (408, '{"message": 1}', "unavailable", False),
        (502, "", "unavailable", False),
        (503, '{"message": "not serving"}', "unavailable.*not serving", False),
    ],
    ids=range(10),
)
async def test_refusals_are_explained(loopback: Loopback, status: int, body: str, text: str, is_lasting: bool) -> None:
    async def respond(_: web.BaseRequest) -> web.Response:
        return web.Response(status=status, text=body)

    await expect_error(
        loopback.channel(f"http://127.0.0.1:{await loopback.http(respond)}"), text, is_lasting=is_lasting
    )
    assert len(loopback.requests) == 1


async def test_status_413_asks_for_a_smaller_request(loopback: Loopback) -> None:
    async def respond(_: web.BaseRequest) -> web.Response:
        return web.Response(status=413)

    with pytest.raises(RequestTooLarge):
        await loopback.channel(f"http://127.0.0.1:{await loopback.http(respond)}").post(b"rows", 30_000)


@pytest.mark.parametrize("status", [301, 302, 307, 308])
async def test_redirects_are_not_followed(loopback: Loopback, status: int) -> None:
    target = f"http://127.0.0.1:{await loopback.http()}"

    async def respond(_: web.BaseRequest) -> web.Response:
        return web.Response(status=status, headers={"Location": f"{target}/link"})

    channel = loopback.channel(f"http://127.0.0.1:{await loopback.http(respond)}")
    await expect_error(channel, rf"redirects \({target}\)", is_lasting=True)
    assert len(loopback.requests) == 1


async def test_an_oversized_response_is_refused(loopback: Loopback) -> None:
    async def respond(_: web.BaseRequest) -> web.Response:
        return web.Response(body=bytes(RESPONSE_BYTES_MAX + 1), content_type=LINK_CONTENT_TYPE)

    await expect_error(loopback.channel(f"http://127.0.0.1:{await loopback.http(respond)}"), "4 MiB", is_lasting=True)


async def test_a_request_whose_response_is_lost_is_not_repeated(loopback: Loopback) -> None:
    with closing(Relay([await loopback.http()])) as relay:
        channel = loopback.channel(f"http://127.0.0.1:{relay.port}")
        assert await channel.post(b"first", PATIENT_MS) == b"first"
        relay.drops_responses = True
        await expect_error(channel, "was lost", is_lasting=False)
        assert len(loopback.requests) == 2
        relay.drops_responses = False
        assert await channel.post(b"third", PATIENT_MS) == b"third"


@pytest.mark.parametrize(
    ("scheme", "response", "text", "is_lasting"),
    [
        ("http", b"SSH-2.0\r\n\r\n", "does not respond with HTTP", True),
        ("http", b"HTTP/1.1 200 OK\r\nContent-Type: %s\r\nContent-Length: 9\r\n\r\npart", "was lost", False),
        ("https", b"", "cannot connect", False),
    ],
)
async def test_broken_responses_are_errors(
    loopback: Loopback, scheme: str, response: bytes, text: str, is_lasting: bool
) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(65_536)
        writer.write(response.replace(b"%s", LINK_CONTENT_TYPE.encode()))

    await expect_error(
        loopback.channel(f"{scheme}://127.0.0.1:{await loopback.tcp(serve)}"), text, is_lasting=is_lasting
    )


async def test_a_lookup_does_not_count_against_the_timeout(loopback: Loopback, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_slowly(*_: object) -> None:
        time.sleep(1.5)
        raise socket.gaierror(socket.EAI_AGAIN, "no answer")

    channel = loopback.channel(f"http://localhost:{loopback.closed_port()}")
    monkeypatch.setattr(socket, "getaddrinfo", fail_slowly)
    await expect_error(channel, "cannot be resolved.*DNS", is_lasting=False, timeout_ms=1_000)


async def test_an_unreachable_center_is_a_passing_error(loopback: Loopback, monkeypatch: pytest.MonkeyPatch) -> None:
    async def stay_silent(reader: asyncio.StreamReader, _: asyncio.StreamWriter) -> None:
        await reader.read()

    def fail_to_resolve(*_: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "unknown")

    closed = loopback.channel(f"http://127.0.0.1:{loopback.closed_port()}")
    await expect_error(closed, "Connection refused.*web_address", is_lasting=False)
    silent = loopback.channel(f"http://127.0.0.1:{await loopback.tcp(stay_silent)}")
    await expect_error(silent, "no response", is_lasting=False, timeout_ms=100)
    monkeypatch.setattr(socket, "getaddrinfo", fail_to_resolve)
    named = loopback.channel(f"http://localhost:{loopback.closed_port()}")
    await expect_error(named, "localhost cannot be resolved", is_lasting=False)


async def test_passwords_travel_in_clear_only_where_that_is_allowed(
    loopback: Loopback, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Passwords travel in clear only where that is allowed. The test treats `localhost` as another machine."""
    monkeypatch.setattr("iotdb_cluster.common.link_addresses.is_loopback", lambda host: host != "localhost")
    port = await loopback.http()
    direct = loopback.channel(f"http://localhost:{port}")
    for channel in (direct, loopback.channel(f"http://127.0.0.1:{port}", proxy=f"http://localhost:{port}")):
        await expect_error(channel, "web_plain_passwords", is_lasting=True)
    assert not loopback.requests
    loopback.settings.web_plain_passwords = True
    assert await direct.post(b"rows", PATIENT_MS) == b"rows"


async def test_a_proxy_tunnels_tls_and_sees_only_its_own_password(
    loopback: Loopback, certificate: tuple[str, ssl.SSLContext]
) -> None:
    authority, context = certificate
    port = await loopback.http(tls=context)
    heads = []

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            while piece := await reader.read(65_536):
                writer.write(piece)

    async def tunnel(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        heads.append(await reader.readuntil(b"\r\n\r\n"))
        if base64.b64encode(b"me:hidden") not in heads[-1]:
            writer.write(b"HTTP/1.1 407 No\r\nContent-Length: 0\r\n\r\n")
            return
        from_center, to_center = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await asyncio.gather(forward(reader, to_center), forward(from_center, writer))

    def through(proxy: str) -> HttpChannel:
        return loopback.channel(f"https://127.0.0.1:{port}", ca_file=authority, proxy=f"http://{proxy}")

    proxy_port = await loopback.tcp(tunnel)
    assert await through(f"me:hidden@127.0.0.1:{proxy_port}").post(b"rows", PATIENT_MS) == b"rows"
    assert heads[0].startswith(b"CONNECT 127.0.0.1:%d " % port)
    assert TOKEN.encode() not in heads[0]
    assert "Proxy-Authorization" not in loopback.requests[0].headers
    await expect_error(through(f"other:hidden@127.0.0.1:{proxy_port}"), "407: add USER", is_lasting=True)
    await expect_error(through(f"me:hidden@127.0.0.1:{loopback.closed_port()}"), "to the proxy", is_lasting=False)
    await expect_error(through("me:hidden@127.0.0.1:port"), "write the proxy like", is_lasting=True)
