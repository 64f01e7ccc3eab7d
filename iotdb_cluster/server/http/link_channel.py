"""The HTTP client with which a link reaches its center. See docs/design/link-protocol.md."""

from __future__ import annotations

import asyncio
import base64
import os
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import suppress
from urllib.parse import urlsplit

import aiohttp
import msgspec

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.common.limits import KIB, LINK_IDLE_MS_MAX, MIB
from iotdb_cluster.common.link_addresses import check_address
from iotdb_cluster.runtime.channels import (
    LINK_CONTENT_TYPE,
    LINK_PATH,
    RESPONSE_BYTES_MAX,
    ChannelError,
    Endpoint,
    RequestTooLarge,
)
from iotdb_cluster.runtime.outside_calls import NoResponse
from iotdb_cluster.runtime.sockets import AUTHORITIES, certificate_problem, create_context, unacknowledged_bytes
from iotdb_cluster.runtime.turns import next_turn
from iotdb_cluster.runtime.world import Workers, read_outside
from iotdb_cluster.server.http.resolver import NameResolver

PIECE_BYTES = 64 * KIB  # of a body, encrypted in one turn of the event loop
CONNECT_S_MAX = 15.0
PROGRESS_CHECK_S = 1.0
IDLE_S_MAX = LINK_IDLE_MS_MAX / 1000 - 120  # shorter than the center's, which must not close during a request
PROBE_IDLE_S = 120  # TCP probes keep an idle connection in the tables of firewalls and NAT routers
ERROR_BYTES_MAX = 4 * KIB
QUOTED_CHARS_MAX = 200

_NO_CENTER = "check the URL, which must lead to the web_port of a center, and upgrade a center that has no CREATE SITE"
_LASTING_ADVICE = {
    401: "check the user and the password, and set it with ALTER LINK ... PASSWORD",
    403: "see docs/replication-reference.md, Troubleshooting",
    407: "add USER:PASSWORD@ to the link's proxy",
    413: "let the reverse proxy in front of the center accept bodies of 16 MiB",
}


class _Refusal(msgspec.Struct):
    """The body of an error of the web port."""

    message: str


class HttpChannel:
    """A `Channel` over one HTTP connection. It follows no redirects, keeps no cookies and ignores the environment."""

    def __init__(self, settings: Settings, workers: Workers, endpoint: Endpoint) -> None:
        self._settings = settings
        self._workers = workers
        self._endpoint = endpoint
        self._url = endpoint.url.rstrip("/") + LINK_PATH
        self._token = base64.b64encode(f"{endpoint.user}:{endpoint.password}".encode()).decode()
        self._session: aiohttp.ClientSession | None = None
        self._resolver = NameResolver()
        self._sockets: list[socket.socket] = []
        self._moved_bytes = 0  # passed to the connection, or read from it

    async def post(self, body: bytes, timeout_ms: float) -> bytes:
        try:  # the setting may differ between nodes, or have changed since CREATE LINK
            check_address(self._endpoint.url, self._endpoint.proxy, allows_plain=self._settings.web_plain_passwords)
        except ValueError as error:
            raise ChannelError(str(error), is_lasting=True) from None
        session = self._session = self._session or await self._open_session()
        try:
            async with asyncio.timeout(timeout_ms / 1000) as deadline:
                watch = asyncio.create_task(self._extend_while_moving(deadline, timeout_ms / 1000))
                try:
                    return await self._exchange(session, body)
                finally:
                    watch.cancel()
        except aiohttp.ClientConnectorCertificateError as error:
            await self.close()  # the next request reads the authorities again
            raise self._certificate_error(error.certificate_error) from None
        except aiohttp.ClientError as error:
            raise self._connection_error(error) from None
        except TimeoutError:
            text = f"no response from {self._endpoint.url} for {timeout_ms / 1000:.0f} s"
            raise ChannelError(f"{text}: check the network and the center") from None

    async def close(self) -> None:
        session, self._session = self._session, None
        if session is not None:
            await session.close()

    async def _open_session(self) -> aiohttp.ClientSession:
        context: ssl.SSLContext | bool = True
        if urlsplit(self._url).scheme == "https":
            authority = self._endpoint.ca_file or ""
            try:
                context = await read_outside(
                    self._workers, authority or AUTHORITIES, create_context, ssl.Purpose.SERVER_AUTH, authority
                )
            except (ValueError, NoResponse) as error:
                text = f"ca_file={error}; every node of this cluster needs that file"
                raise ChannelError(text, is_lasting=True) from None
        return aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(
                ssl=context, keepalive_timeout=IDLE_S_MAX, socket_factory=self._new_socket, resolver=self._resolver
            ),
            proxy=self._endpoint.proxy,
            cookie_jar=aiohttp.DummyCookieJar(),
            skip_auto_headers=("Accept", "Accept-Encoding", "User-Agent"),
            auto_decompress=False,
            timeout=aiohttp.ClientTimeout(sock_connect=CONNECT_S_MAX),
        )

    def _new_socket(self, address: aiohttp.AddrInfoType) -> socket.socket:
        connection = socket.socket(*address[:3])
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # a node may still listen on its local port
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if hasattr(socket, "TCP_KEEPIDLE"):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, PROBE_IDLE_S)
        self._sockets = [*self._open_sockets(), connection]
        return connection

    def _open_sockets(self) -> list[socket.socket]:
        return [connection for connection in self._sockets if connection.fileno() >= 0]

    async def _extend_while_moving(self, deadline: asyncio.Timeout, timeout_s: float) -> None:
        """Postpone a deadline whenever bytes have moved. The kernel may hold minutes of a slow link's data."""
        previous = (self._moved_bytes, 0)
        while True:
            await asyncio.sleep(min(PROGRESS_CHECK_S, timeout_s / 4))
            queued_bytes = sum(unacknowledged_bytes(connection.fileno()) for connection in self._open_sockets())
            is_resolving = self._resolver.pending > 0  # a lookup has its own limit and its own error
            if (is_resolving or (self._moved_bytes, queued_bytes) != previous) and not deadline.expired():
                previous = (self._moved_bytes, queued_bytes)
                deadline.reschedule(asyncio.get_running_loop().time() + timeout_s)

    async def _pieces(self, body: bytes) -> AsyncIterator[bytes]:
        for start in range(0, len(body), PIECE_BYTES):
            yield body[start : start + PIECE_BYTES]
            self._moved_bytes += PIECE_BYTES
            await next_turn()

    async def _exchange(self, session: aiohttp.ClientSession, body: bytes) -> bytes:
        # As a default of the session, the password would also go to the proxy.
        headers = {
            "Authorization": f"Basic {self._token}",
            "Content-Type": LINK_CONTENT_TYPE,
            "Content-Length": str(len(body)),
        }
        data = body if len(body) <= PIECE_BYTES else self._pieces(body)
        async with session.post(self._url, data=data, headers=headers, allow_redirects=False) as response:
            if response.status != 200 or response.headers.get("Content-Type") != LINK_CONTENT_TYPE:
                raise self._status_error(response, await self._read(response, ERROR_BYTES_MAX))
            result = await self._read(response, RESPONSE_BYTES_MAX)
        if len(result) > RESPONSE_BYTES_MAX:
            text = f"the response of {self._endpoint.url} exceeds {RESPONSE_BYTES_MAX // MIB} MiB: {_NO_CENTER}"
            raise ChannelError(text, is_lasting=True)
        return result

    async def _read(self, response: aiohttp.ClientResponse, bytes_max: int) -> bytes:
        """Read a body, cut off after `bytes_max` + 1 bytes."""
        body = bytearray()
        while len(body) <= bytes_max and (piece := await response.content.read(bytes_max + 1 - len(body))):
            body += piece
            self._moved_bytes += len(piece)
        return bytes(body)

    def _quote(self, text: str) -> str:
        """Return a short, printable form of a text from the network, or nothing if it repeats the password."""
        printable = "".join(filter(str.isprintable, text[:ERROR_BYTES_MAX]))
        if not printable or self._token in printable or self._endpoint.password in printable:
            return ""
        return f" ({printable[:QUOTED_CHARS_MAX]})"

    def _status_error(self, response: aiohttp.ClientResponse, body: bytes) -> ChannelError:
        url, status = self._endpoint.url, response.status
        if 300 <= status < 400:
            target = self._quote(response.headers.get("Location", "").removesuffix(LINK_PATH))
            text = f"{url} redirects{target}, but a link follows no redirects: set the center's own URL with ALTER LINK"
            return ChannelError(text, is_lasting=True)
        reason = ""
        with suppress(ValueError, RecursionError):  # a proxy's page
            reason = self._quote(msgspec.json.decode(body, type=_Refusal).message)
        if status >= 500 or status in (408, 429):
            return ChannelError(f"{url} is unavailable, with HTTP status {status}{reason}: check the center")
        if status in _LASTING_ADVICE:
            text = (
                f"{url} refused the user {self._endpoint.user}" if status in (401, 403) else f"{url} refused a request"
            )
            kind = RequestTooLarge if status == 413 else ChannelError
            return kind(f"{text} with HTTP status {status}{reason}: {_LASTING_ADVICE[status]}", is_lasting=True)
        text = f"{url} does not respond as a center, but with HTTP status {status}{reason}: {_NO_CENTER}"
        return ChannelError(text, is_lasting=True)

    def _certificate_error(self, error: Exception) -> ChannelError:
        advice = "name its certificate authority in the link's option ca_file"
        problem = certificate_problem(error, advice) if isinstance(error, ssl.SSLCertVerificationError) else advice
        return ChannelError(f"the certificate of {self._endpoint.url} is not accepted: {problem}", is_lasting=True)

    def _connection_error(self, error: aiohttp.ClientError) -> ChannelError:
        """Describe a failure without aiohttp's own text, which may contain the proxy's password."""
        url = self._endpoint.url
        is_lasting = False
        match error:
            case aiohttp.ClientConnectorDNSError():
                text = f"the name {error.host} cannot be resolved: check it, and this machine's DNS"
            case aiohttp.ClientSSLError() if not isinstance(error.os_error, ssl.SSLEOFError):
                text = f"{url} does not accept TLS: check the port, and set rpc_tls_certificate at the center"
                is_lasting = True
            case aiohttp.ClientProxyConnectionError():
                text = f"cannot connect to the proxy {error.host}:{error.port}{_cause(error)}: check the link's proxy"
            case aiohttp.ClientHttpProxyError():
                advice = _LASTING_ADVICE[407] if error.status == 407 else "check its rules, and the center"
                text = f"the proxy refused to connect to {url}, with HTTP status {error.status}: {advice}"
                is_lasting = error.status in (403, 407)
            case aiohttp.ClientConnectorError() | aiohttp.ConnectionTimeoutError():
                text = f"cannot connect to {url}{_cause(error)}: check the network, and the center's web_address"
            case aiohttp.InvalidURL():
                text = f"{url} or its proxy is not a valid URL: correct it with ALTER LINK"
                is_lasting = True
            case aiohttp.ClientResponseError():
                text = f"{url} does not respond with HTTP: {_NO_CENTER}"
                is_lasting = True
            case _:
                text = (
                    f"the connection to {url} was lost{_cause(error)}: check the network, and that this is a web_port"
                )
        return ChannelError(text, is_lasting=is_lasting)


def _cause(error: aiohttp.ClientError) -> str:
    """Return the operating system's reason for a failure in parentheses, or nothing."""
    if isinstance(error, TimeoutError):
        return " (timed out)"
    if isinstance(error, OSError) and error.errno and not isinstance(error.__cause__, ssl.SSLError):
        return f" ({os.strerror(error.errno)})"
    return ""
