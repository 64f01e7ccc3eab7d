"""A supervised process's link to its supervisor: the connections of the shared ports, and the messages."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import ssl
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec

from iotdb_cluster.common.addresses import HostPort
from iotdb_cluster.runtime.origins import Origin
from iotdb_cluster.runtime.tls import Tls, TlsServer
from iotdb_cluster.runtime.world import ListeningServer, Network
from iotdb_cluster.server.exit_codes import UNREACHABLE
from iotdb_cluster.server.processes.protocol import (
    ASSIGNMENT_VARIABLE,
    STOP_S_MAX,
    Assignment,
    Listening,
    Message,
    Ping,
    decode,
    encode,
)

logger = logging.getLogger(__name__)


class SupervisorLink:
    """A supervised process's control connection to its supervisor. Any thread may use it."""

    def __init__(self, assignment: Assignment) -> None:
        self.assignment = assignment
        self._control = socket.socket(fileno=assignment.control)
        self._sending = threading.Lock()

    @classmethod
    def from_environment(cls) -> SupervisorLink | None:
        """Return the link, or None if this process has no supervisor."""
        text = os.environ.pop(ASSIGNMENT_VARIABLE, None)
        return None if text is None else cls(msgspec.json.decode(text, type=Assignment))

    def send(self, message: Message) -> None:
        with self._sending, suppress(ConnectionError):  # the supervisor has died, which `watch` handles
            self._control.sendall(encode(message))

    def watch(self, stop: Callable[[str], None], reload: Callable[[], None]) -> None:
        """Call `reload` on request, and `stop` when the supervisor dies; both on a thread.

        The running loop returns the supervisor's pings.
        """
        loop = asyncio.get_running_loop()

        def run() -> None:
            with suppress(ConnectionError), self._control.makefile("rb") as lines:
                for line in lines:
                    if isinstance(decode(line), Ping):
                        with suppress(RuntimeError):  # the loop is closed: the process is about to exit
                            loop.call_soon_threadsafe(self.send, Ping())
                    else:
                        reload()
            stop("the supervisor has died")
            time.sleep(STOP_S_MAX)
            os._exit(UNREACHABLE)  # nothing else would end a process whose event loop hangs

        threading.Thread(target=run, name="supervisor", daemon=True).start()


class _Inbox(socket.socket):
    """The receiving end of a channel, which acts as a listening socket."""

    def accept(self) -> tuple[socket.socket, Any]:
        descriptors = socket.recv_fds(self, 1, 1)[1]
        if not descriptors:
            logger.error("a connection was dropped: this process has too many open files (ulimit -n)")
            raise ConnectionAbortedError
        connection = socket.socket(fileno=descriptors[0])
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return connection, connection.getpeername()
        except OSError:  # the client has reset it
            connection.close()
            raise ConnectionAbortedError from None


class _SharedServer:
    """Serves the connections of one shared port."""

    def __init__(
        self, link: SupervisorLink, port: int, factory: Callable[[], asyncio.BaseProtocol], tls: Tls | None
    ) -> None:
        self.port = port
        self._link = link
        self._factory = factory
        self._loop = asyncio.get_running_loop()
        self._inbox = _Inbox(fileno=link.assignment.channels[port])
        self._inbox.setblocking(False)
        self._starting: set[asyncio.Task[None]] = set()
        self._tls_server = None if tls is None else TlsServer(self._inbox, factory, tls, port)
        if tls is None:
            self._loop.add_reader(self._inbox, self._accept)
        link.send(Listening(port, True))

    async def close(self) -> None:
        self._link.send(Listening(self.port, False))
        if self._tls_server is not None:
            await self._tls_server.close()
            return
        self._loop.remove_reader(self._inbox)
        self._inbox.close()
        await asyncio.gather(*self._starting)

    def _accept(self) -> None:
        try:
            connection, _ = self._inbox.accept()
        except BlockingIOError, ConnectionAbortedError:
            return
        task = self._loop.create_task(self._start(connection))
        self._starting.add(task)
        task.add_done_callback(self._starting.discard)

    async def _start(self, connection: socket.socket) -> None:
        try:
            await self._loop.connect_accepted_socket(self._factory, connection)
        except OSError as error:
            logger.debug("a connection to port %d closed immediately: %s", self.port, error)
            connection.close()


class SupervisedNetwork:
    """A network on which listening at a shared port means receiving connections from the supervisor."""

    def __init__(self, network: Network, link: SupervisorLink) -> None:
        self._network = network
        self._link = link

    async def listen(
        self, host: str, port: int, factory: Callable[[], asyncio.BaseProtocol], tls: Tls | None = None
    ) -> ListeningServer:
        if port in self._link.assignment.channels:
            return _SharedServer(self._link, port, factory, tls)
        return await self._network.listen(host, port, factory, tls)

    async def resolve(self, host: str) -> list[str]:
        return await self._network.resolve(host)

    async def connect(
        self,
        host: str,
        port: int,
        factory: Callable[[], asyncio.BaseProtocol],
        timeout_ms: float,
        tls: ssl.SSLContext | None = None,
        server_name: str | None = None,
    ) -> tuple[asyncio.BaseTransport, asyncio.BaseProtocol]:
        return await self._network.connect(host, port, factory, timeout_ms, tls, server_name)

    def uses_reserved_descriptor(self, transport: asyncio.BaseTransport) -> bool:
        return self._network.uses_reserved_descriptor(transport)

    def find_origin(self, peer: HostPort, local: HostPort) -> Origin:
        return self._network.find_origin(peer, local)

    def is_own_address(self, host: str) -> bool:
        return self._network.is_own_address(host)

    def is_own_user(self, transport: asyncio.BaseTransport) -> bool:
        return self._network.is_own_user(transport)

    def has_unacknowledged_data(self, transport: asyncio.WriteTransport) -> bool:
        return self._network.has_unacknowledged_data(transport)
