"""A listening port that takes TLS: who begins with a handshake gets one, others are passed on as they come.

What is behind the port decides whether it wants them. So it can say what is wrong, and TLS can be introduced while
others still connect without.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable
from dataclasses import dataclass

from iotdb_cluster.common.limits import TLS_HANDSHAKE_MS_MAX, TLS_HANDSHAKES_MAX

logger = logging.getLogger(__name__)

HANDSHAKE = b"\x16"  # the first byte of TLS; frames of Thrift and lines of JSON begin otherwise
PAUSE_S = 1.0  # where no connection can be accepted, for lack of files
FAILURE_LOGGED_S = 60.0  # between two lines about handshakes that fail


@dataclass(slots=True)
class Tls:
    """The contexts that certificates make: for connections that others make, and for one's own where there are any.

    They are exchanged in place when certificates are read again; open connections keep theirs.
    """

    called: ssl.SSLContext
    calling: ssl.SSLContext | None = None

    def renew(self, new: Tls) -> None:
        self.called, self.calling = new.called, new.calling


def trusting(purpose: ssl.Purpose, authority: str) -> ssl.SSLContext:
    """A context that takes the certificates of the authorities in a file, or of the system's where none is named.

    Raises ValueError, which names the file.
    """
    try:
        context = ssl.create_default_context(purpose, cafile=authority or None)
    except OSError as error:  # also of TLS
        reason = "no certificates in PEM format" if isinstance(error, ssl.SSLError) else error.strerror
        raise ValueError(f"{authority}: {reason}") from None
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # existing authorities may lack the keyUsage extension
    return context


def secured(plain: socket.socket, context: ssl.SSLContext | None, host: str) -> socket.socket:
    """A client's connection, by TLS where there is a context. Raises OSError, which says what to do."""
    if context is None:
        return plain
    try:
        return context.wrap_socket(plain, server_hostname=host)
    except ssl.SSLCertVerificationError as error:
        what = error.verify_message.rstrip(".")
        raise OSError(
            f"its certificate is not accepted: {what} (--ca FILE specifies the certificate authority)"
        ) from None
    except ssl.SSLError as error:
        raise OSError(f"this port does not use TLS; connect without --ca and --tls: {error.reason}") from None


def is_encrypted(transport: asyncio.BaseTransport) -> bool:
    """Whether a connection uses TLS."""
    return transport.get_extra_info("sslcontext") is not None


class TlsServer:
    """Accepts connections on a listening socket."""

    def __init__(
        self,
        listener: socket.socket,
        factory: Callable[[], asyncio.BaseProtocol],
        tls: Tls,
        port: int,
    ) -> None:
        self.port = port
        self._listener = listener
        self._factory = factory
        self._tls = tls
        self._loop = asyncio.get_running_loop()
        self._beginning: dict[asyncio.Task[None], None] = {}  # the oldest first
        self._failure_logged_s = -FAILURE_LOGGED_S
        self._listen()

    async def close(self) -> None:
        self._loop.remove_reader(self._listener)
        self._listener.close()
        for task in self._beginning:
            task.cancel()

    def _listen(self) -> None:
        if self._listener.fileno() >= 0:
            self._loop.add_reader(self._listener, self._accept)

    def _accept(self) -> None:
        try:
            connection, address = self._listener.accept()
        except (BlockingIOError, InterruptedError, ConnectionAbortedError):
            return
        except OSError as error:
            logger.error("port %d is not accepting connections for %.0f s: %s", self.port, PAUSE_S, error)
            self._loop.remove_reader(self._listener)
            self._loop.call_later(PAUSE_S, self._listen)
            return
        connection.setblocking(False)
        if len(self._beginning) >= TLS_HANDSHAKES_MAX:  # whoever is honest needs milliseconds
            next(iter(self._beginning)).cancel()
        task = self._loop.create_task(self._begin(connection, address[0]))
        self._beginning[task] = None
        task.add_done_callback(self._beginning.pop)

    async def _begin(self, connection: socket.socket, host: str) -> None:
        limit_s = TLS_HANDSHAKE_MS_MAX / 1000
        try:
            async with asyncio.timeout(limit_s):
                first = await self._first_byte(connection)
                if first == HANDSHAKE:
                    await self._loop.connect_accepted_socket(
                        self._factory,
                        connection,
                        ssl=self._tls.called,
                        ssl_handshake_timeout=limit_s,
                        ssl_shutdown_timeout=limit_s,
                    )
                elif first:
                    await self._loop.connect_accepted_socket(self._factory, connection)
                else:
                    connection.close()
        except (OSError, TimeoutError) as error:  # also of TLS
            self._log_failure(host, error)
            connection.close()
        except BaseException:
            connection.close()
            raise

    async def _first_byte(self, connection: socket.socket) -> bytes:
        """Which stays there to be read; empty where the other end says nothing."""
        arrived = asyncio.Event()
        self._loop.add_reader(connection, arrived.set)
        try:
            await arrived.wait()
        finally:
            self._loop.remove_reader(connection)
        return connection.recv(1, socket.MSG_PEEK)

    def _log_failure(self, host: str, error: Exception) -> None:
        if isinstance(error, ssl.SSLError) and self._loop.time() - self._failure_logged_s >= FAILURE_LOGGED_S:
            self._failure_logged_s = self._loop.time()
            logger.warning("TLS handshake with %s on port %d failed: %s", host, self.port, error.reason or error)
