"""A listening port that accepts both TLS and plain connections, based on their first byte.

The protocol behind the port decides whether to allow plain connections. It can thus return a useful error, and TLS can
be introduced while some peers still connect without it.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable
from dataclasses import dataclass, field

from iotdb_cluster.common.addresses import format_host_ports
from iotdb_cluster.common.limits import TLS_HANDSHAKE_MS_MAX, TLS_HANDSHAKES_MAX

logger = logging.getLogger(__name__)

HANDSHAKE = b"\x16"  # the first byte of TLS; frames of Thrift and lines of JSON begin otherwise
PAUSE_S = 1.0  # pause after `accept` fails for lack of file descriptors
FAILURE_LOG_INTERVAL_S = 60.0  # minimum interval between log lines about failed handshakes


@dataclass(slots=True)
class Tls:
    """The SSL contexts for incoming connections and, optionally, for outgoing ones.

    They are replaced in place when certificates are reloaded; open connections keep their old context.
    `on_failure` is called with the local port, the peer's "host:port" and a description of each failed handshake.
    """

    server_context: ssl.SSLContext
    client_context: ssl.SSLContext | None = None
    on_failure: Callable[[int, str, str], None] | None = field(default=None, kw_only=True, compare=False, repr=False)


def describe_handshake_failure(error: ssl.SSLError) -> str:
    return f"the TLS handshake failed: {error.reason or error}"


def is_encrypted(transport: asyncio.BaseTransport) -> bool:
    """Return whether a connection uses TLS."""
    return transport.get_extra_info("sslcontext") is not None


class TlsServer:
    """A server that accepts both TLS and plain connections on one listening socket."""

    def __init__(
        self, listener: socket.socket, factory: Callable[[], asyncio.BaseProtocol], tls: Tls, port: int
    ) -> None:
        self.port = port
        self._listener = listener
        self._factory = factory
        self._tls = tls
        self._loop = asyncio.get_running_loop()
        self._handshakes: dict[asyncio.Task[None], socket.socket] = {}  # the oldest first
        self._failure_logged_s = -FAILURE_LOG_INTERVAL_S
        self._listen()

    async def close(self) -> None:
        self._loop.remove_reader(self._listener)
        self._listener.close()
        for task in self._handshakes:
            task.cancel()

    def _listen(self) -> None:
        if self._listener.fileno() >= 0:
            self._loop.add_reader(self._listener, self._accept)

    def _accept(self) -> None:
        try:
            connection, address = self._listener.accept()
        except BlockingIOError, InterruptedError, ConnectionAbortedError:
            return
        except OSError as error:
            logger.error("port %d is not accepting connections for %.0f s: %s", self.port, PAUSE_S, error)
            self._loop.remove_reader(self._listener)
            self._loop.call_later(PAUSE_S, self._listen)
            return
        connection.setblocking(False)
        if len(self._handshakes) >= TLS_HANDSHAKES_MAX:  # a legitimate handshake takes only milliseconds
            next(iter(self._handshakes)).cancel()
        task = self._loop.create_task(self._handshake(connection, address[0], address[1]))
        self._handshakes[task] = connection
        task.add_done_callback(self._end_handshake)

    def _end_handshake(self, task: asyncio.Task[None]) -> None:
        connection = self._handshakes.pop(task)
        if task.cancelled():  # a task that is cancelled before its first step cannot close the socket itself
            connection.close()

    async def _handshake(self, connection: socket.socket, host: str, peer_port: int) -> None:
        limit_s = TLS_HANDSHAKE_MS_MAX / 1000
        try:
            async with asyncio.timeout(limit_s):
                first = await self._first_byte(connection)
                if first == HANDSHAKE:
                    await self._loop.connect_accepted_socket(
                        self._factory,
                        connection,
                        ssl=self._tls.server_context,
                        ssl_handshake_timeout=limit_s,
                        ssl_shutdown_timeout=limit_s,
                    )
                elif first:
                    await self._loop.connect_accepted_socket(self._factory, connection)
                else:
                    connection.close()
        except (OSError, TimeoutError) as error:  # includes ssl.SSLError
            self._log_failure(host, error)
            if isinstance(error, ssl.SSLError) and self._tls.on_failure is not None:
                self._tls.on_failure(self.port, format_host_ports(host, peer_port), describe_handshake_failure(error))
            connection.close()
        except BaseException:
            connection.close()
            raise

    async def _first_byte(self, connection: socket.socket) -> bytes:
        """Peek at a connection's first byte. Return empty bytes if the peer closes it without sending anything."""
        arrived = asyncio.Event()
        self._loop.add_reader(connection, arrived.set)
        try:
            await arrived.wait()
        finally:
            self._loop.remove_reader(connection)
        return connection.recv(1, socket.MSG_PEEK)

    def _log_failure(self, host: str, error: Exception) -> None:
        if isinstance(error, ssl.SSLError) and self._loop.time() - self._failure_logged_s >= FAILURE_LOG_INTERVAL_S:
            self._failure_logged_s = self._loop.time()
            logger.warning("TLS handshake with %s on port %d failed: %s", host, self.port, error.reason or error)
