"""Limits the connections of an HTTP port without ever locking new clients out."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import cast

from aiohttp import web

from iotdb_cluster.common.addresses import client_host, place_text
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.rpc.port_limits import RESERVED_CONNECTIONS, ConnectionsByClient, LimitLog


class HttpConnection(asyncio.Protocol):
    """Passes a connection's events to aiohttp's `protocol`, and holds its last login."""

    def __init__(self, pool: HttpConnections, protocol: asyncio.Protocol) -> None:
        self._pool = pool
        self._protocol = protocol
        self.authorization: str | None = None
        self.session: Session | None = None

    @property
    def client(self) -> str:
        """The user and address that share a quota."""
        return self.host if self.session is None else f"{self.session.user} at {self.host}"

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.peer: tuple[str, int] = (transport.get_extra_info("peername") or ("", 0))[:2]
        self.host = client_host(place_text(*self.peer))
        self._protocol.connection_made(transport)
        self._pool.add(self)

    def connection_lost(self, error: Exception | None) -> None:
        self._pool.discard(self)
        self._protocol.connection_lost(error)

    def data_received(self, data: bytes) -> None:
        self._pool.evictable.touch(self)
        self._protocol.data_received(data)

    def eof_received(self) -> bool | None:
        return self._protocol.eof_received()

    def pause_writing(self) -> None:
        self._protocol.pause_writing()

    def resume_writing(self) -> None:
        self._pool.evictable.touch(self)
        self._protocol.resume_writing()

    def evict(self) -> None:
        self._pool.discard(self)
        self.transport.abort()


class HttpConnections:
    """Above the limit, responses close their connection, which unlike closing an idle one cannot fail a request.

    Only if the reserve fills up as well does a new connection replace an idle or stalled one.
    """

    def __init__(self, limit: int, log: LimitLog) -> None:
        self._limit = limit
        self._log = log
        self._open: dict[asyncio.Transport | None, HttpConnection] = {}
        self.evictable = ConnectionsByClient()

    def add(self, connection: HttpConnection) -> None:
        self._open[connection.transport] = connection
        self.evictable.add(connection, connection.host)
        if len(self._open) > self._limit + RESERVED_CONNECTIONS:
            victim = self.evictable.most_wasteful_client()
            self._log.reached("web_max_connections", "closing idle and stalled connections", victim)
            self.evictable.evict(victim)
        elif len(self._open) > self._limit:
            self._log.reached("web_max_connections", "closing connections after their response", connection.host)

    def discard(self, connection: HttpConnection) -> None:
        self._open.pop(connection.transport, None)
        self.evictable.discard(connection)

    def of(self, request: web.Request) -> HttpConnection:
        """Return the connection of a request. If it is closed, end the handler as aiohttp is about to."""
        if request.transport not in self._open:
            raise asyncio.CancelledError
        return self._open[request.transport]

    @contextmanager
    def protected(self, connection: HttpConnection) -> Iterator[None]:
        """Exempt a connection from eviction while it waits for the server."""
        self.evictable.discard(connection)
        try:
            yield
        finally:
            if connection.transport in self._open:
                self.evictable.add(connection, connection.host)

    async def limit_keep_alive(self, _: web.Request, response: web.StreamResponse) -> None:
        if len(self._open) > self._limit:
            response.force_close()
            response.headers["Connection"] = "close"
