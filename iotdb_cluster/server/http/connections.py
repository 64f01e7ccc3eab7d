"""Limits the connections of an HTTP port without ever locking new clients out."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import cast

from aiohttp import web

from iotdb_cluster.cluster.config import is_loopback
from iotdb_cluster.common.addresses import client_host, format_host_ports
from iotdb_cluster.common.limits import LINK_IDLE_MS_MAX, WEB_IDLE_MS_MAX
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.rpc.port_limits import (
    FILE_LIMIT,
    RESERVED_CONNECTIONS,
    SMALL_REQUEST_BYTES,
    ConnectionsByClient,
    LimitLog,
)
from iotdb_cluster.server.open_files import DescriptorBudget

UPLOADS_MAX = 1_000  # connections that have sent more than SMALL_REQUEST_BYTES of a request that is not queued yet
# A request with one of these has passed a proxy. Their values prove nothing, since the client may have chosen them.
PROXY_HEADERS = frozenset(
    {
        *("forwarded", "via", "x-real-ip", "x-client-ip", "true-client-ip", "cf-connecting-ip"),
        *(f"x-forwarded-{name}" for name in ("for", "host", "port", "prefix", "proto", "server")),
    }
)


def now_ms() -> float:
    """Return the time of the port's event loop."""
    return 1000 * asyncio.get_running_loop().time()


class HttpConnection(asyncio.Protocol):
    """Passes a connection's events to aiohttp's `protocol`, and holds its last login."""

    def __init__(self, pool: HttpConnections, protocol: web.RequestHandler) -> None:
        self._pool = pool
        self._protocol = protocol
        self.authorization: str | None = None
        self.is_proxied = False  # whether the request of the last login had passed a proxy
        self.session: Session | None = None
        self.received_bytes = 0  # size of the current request so far
        self.is_protected = False  # exempt from eviction while a request waits for the server
        self.lost_ms: float | None = None
        self.on_lost: Callable[[], None] | None = None  # set while a statement waits for its response
        self._idle_timer: asyncio.TimerHandle | None = None  # replaces that of aiohttp between the requests of a link

    @property
    def is_local(self) -> bool:
        return is_loopback(self.peer[0])

    def log_in(self, authorization: str | None, session: Session, *, is_proxied: bool = False) -> None:
        """Record a login. The session of a screen is not kept, because other routes would accept it."""
        self.authorization, self.session = authorization, session if session.screen is None else None
        self.is_proxied = is_proxied
        self.client = f"{session.user} at {self.host}"

    def stay_open(self) -> None:
        """Allow `LINK_IDLE_MS_MAX` until the next request. Call this when the current one is complete."""
        if self._idle_timer is not None:  # the requests were pipelined
            self._idle_timer.cancel()
        # aiohttp starts its own timer only after the response, and `keep_alive` cancels it.
        self._idle_timer = asyncio.get_running_loop().call_later(WEB_IDLE_MS_MAX / 2000, self._replace_idle_timer)

    def _replace_idle_timer(self) -> None:
        self._protocol.keep_alive(True)
        self._idle_timer = asyncio.get_running_loop().call_later(LINK_IDLE_MS_MAX / 1000, self.evict)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.peer: tuple[str, int] = (transport.get_extra_info("peername") or ("", 0))[:2]
        self.host = client_host(format_host_ports(*self.peer))
        self.client = self.host  # the user and address that share a quota
        self._protocol.connection_made(transport)
        self._pool.add(self)

    def connection_lost(self, error: Exception | None) -> None:
        self.lost_ms = now_ms()
        self._pool.discard(self)
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        if self.on_lost is not None:
            self.on_lost()
        self._protocol.connection_lost(error)

    def data_received(self, data: bytes) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
            self._idle_timer = None
        self._pool.evictable.touch(self)
        self._protocol.data_received(data)
        self.received_bytes += len(data)
        if self.received_bytes > SMALL_REQUEST_BYTES:
            self._pool.track_upload(self)

    def eof_received(self) -> None:
        self._protocol.eof_received()

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._pool.evictable.touch(self)
        self._protocol.resume_writing()

    def evict(self) -> None:
        """Close the connection unless it is protected. `HttpConnections.release` then makes it evictable again."""
        if not self.is_protected:
            self._pool.discard(self)
            self.transport.abort()


class HttpConnections:
    """The open connections of an HTTP port, kept within its limit.

    Above the limit, responses close their connection, which unlike closing an idle one cannot fail a request. Only if
    the reserve fills up as well does a new connection replace an idle or stalled one.
    """

    def __init__(self, limit: int, descriptors: DescriptorBudget, log: LimitLog) -> None:
        self._configured_limit = self.limit = limit
        self._descriptors = descriptors
        self._log = log
        self._open: dict[asyncio.Transport | None, HttpConnection] = {}
        # Protected connections leave this only when they are chosen, which saves two updates per request.
        self.evictable = ConnectionsByClient()
        self._uploads = ConnectionsByClient()
        descriptors.register(self._open.__len__)

    @property
    def limit_name(self) -> str:
        return "web_max_connections" if self.limit == self._configured_limit else FILE_LIMIT

    def add(self, connection: HttpConnection) -> None:
        self._open[connection.transport] = connection
        self.evictable.add(connection, connection.host)
        count = len(self._open)
        self.limit = min(self._configured_limit, self._descriptors.allowance(count))
        if count > self.limit + RESERVED_CONNECTIONS:
            while len(self._open) == count:
                victim = self.evictable.most_wasteful_client()
                self.evictable.evict(victim)
            self._log.reached(self.limit_name, "closing idle and stalled connections", victim)
        elif count > self.limit:
            self._log.reached(self.limit_name, "closing connections after their response", connection.host)

    def discard(self, connection: HttpConnection) -> None:
        self._open.pop(connection.transport, None)
        self.evictable.discard(connection)
        self._uploads.discard(connection)

    def of(self, request: web.Request) -> HttpConnection:
        """Return the connection of a request. If it is closed, end the handler as aiohttp is about to."""
        connection = self._open.get(request.transport)
        if connection is None:
            raise asyncio.CancelledError
        return connection

    def track_upload(self, connection: HttpConnection) -> None:
        """Record the progress of a long request. Each one occupies read buffers that no memory budget covers."""
        if connection in self._uploads:
            self._uploads.touch(connection)
            return
        self._uploads.add(connection, connection.host)
        if len(self._uploads) > UPLOADS_MAX:
            victim = self._uploads.most_wasteful_client()
            self._log.reached("the limit of concurrent uploads", "closing the slowest", victim)
            self._uploads.evict(victim)

    def _end_upload(self, connection: HttpConnection) -> None:
        if connection.received_bytes > SMALL_REQUEST_BYTES:
            self._uploads.discard(connection)
        connection.received_bytes = 0

    def protect(self, connection: HttpConnection) -> None:
        """Exempt a connection from eviction until `release`."""
        connection.is_protected = True
        self._end_upload(connection)

    def release(self, connection: HttpConnection) -> None:
        connection.is_protected = False
        if connection in self.evictable:
            self.evictable.touch(connection)
        elif connection.transport in self._open:
            self.evictable.add(connection, connection.host)

    async def prepare_response(self, request: web.Request, response: web.StreamResponse) -> None:
        """Hide the server's software versions, and end keep-alive if the port is above its limit."""
        response.headers.popall("Server", None)
        if (connection := self._open.get(request.transport)) is not None and connection.received_bytes:
            self._end_upload(connection)
        if len(self._open) > self.limit:
            response.force_close()
            response.headers["Connection"] = "close"
