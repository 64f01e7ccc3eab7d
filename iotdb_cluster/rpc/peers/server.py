"""The server side of connections between nodes."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Container, Mapping, Sequence

from iotdb_cluster.common.errors import CallerError, InvariantViolation, Status
from iotdb_cluster.common.limits import FRAME_BYTES_MAX, MIB, PEER_CALLS_MAX, PEER_OUTPUT_BYTES_MAX
from iotdb_cluster.rpc.codec.frames import HEAD_BYTES, FramedConnection, ReceiveBudget
from iotdb_cluster.rpc.codec.idl import node
from iotdb_cluster.rpc.codec.wire import BINARY, Buffer, MalformedMessage, MessageHead, read_checked
from iotdb_cluster.rpc.peers.messages import (
    CANCEL,
    PeerIdentity,
    cancelled_call,
    failure_body,
    match_call,
    match_raft,
    read_call,
    read_hello,
    read_proof,
    read_raft,
    success_parts,
    welcome_message,
)
from iotdb_cluster.rpc.peers.security import NO_SECURITY, NO_TLS, OWN_USER_ONLY, PeerSecurity, SecretChallenge
from iotdb_cluster.runtime.tasks import cancel_and_wait
from iotdb_cluster.runtime.tls import is_encrypted
from iotdb_cluster.runtime.world import ListeningServer, World

_log = logging.getLogger(__name__)

type PeerResponse = bytes | bytearray | memoryview | Sequence[bytes | bytearray | memoryview]
type PeerHandler = Callable[[PeerIdentity, memoryview], Awaitable[PeerResponse]]
_FRAME_BYTES_BEFORE_HELLO_MAX = MIB // 16
REFUSAL_LOG_INTERVAL_MS = 60_000  # minimum interval between log lines about refused connections


class _PeerConnection(FramedConnection):
    """An incoming connection from a peer, which serves concurrent calls after the handshake."""

    def __init__(self, server: PeerServer) -> None:
        super().__init__(_FRAME_BYTES_BEFORE_HELLO_MAX, PEER_OUTPUT_BYTES_MAX, server.budget)
        self._server = server
        self._loop = asyncio.get_running_loop()
        self._identity: PeerIdentity | None = None
        self._challenge = SecretChallenge(server.security, server.world.random)
        self._authenticated = False  # the peer has proved that it has the cluster secret
        self._calls: set[asyncio.Task[None]] = set()
        self._reads: dict[int, asyncio.Task[None]] = {}  # by sequence id: the calls that the caller can cancel

    def on_open(self) -> None:
        self._server.connections[self] = None

    def on_violation(self, reason: str) -> None:
        _log.warning("closing the connection of peer %s: %s", self._identity, reason)

    def on_close(self, error: Exception | None) -> None:  # noqa: ARG002 - the reason does not matter
        self._server.connections.pop(self, None)
        for task in self._reads.values():  # other calls are completed, because others may wait for their effects
            task.cancel()

    def frame_received(self, frame: Buffer) -> None:
        try:
            if self._identity is not None:
                if (batch := match_raft(frame)) is not None:
                    self._server.on_raft(self._identity, batch)
                    return
                if (call := match_call(frame)) is not None:
                    self._start_call(self._identity, *call)
                    return
            message = read_checked(lambda: BINARY.message(frame, HEAD_BYTES))
            if self._identity is None:
                self._handle_hello(message, frame)
            elif message.name == "raft":
                self._server.on_raft(self._identity, read_raft(frame, message.body))
            elif message.name == "call":
                self._start_call(self._identity, message, *read_call(frame, message.body))
            elif message.name == "hello":  # after the handshake this is a ping
                self.send(*success_parts(message, ()))
            else:
                raise MalformedMessage(f"unknown method {message.name!r}")
        except MalformedMessage as error:
            self.end(str(error))
        except Exception as error:
            self._server.report_unexpected(error, "handling a message from a peer")
            self.end(f"{type(error).__name__}: {error}")

    def _handle_hello(self, message: MessageHead, frame: Buffer) -> None:
        if message.name != "hello":
            raise MalformedMessage(f"expected hello as first message, got {message.name!r}")
        try:
            identity = read_hello(frame, message.body)
            response = self._authenticate(identity, frame, message)
        except CallerError as error:
            self.send(failure_body(message, error))
            return
        if response is None:
            return
        try:
            introduction = self._server.admit(identity)
        except CallerError as error:
            if error.code != Status.PARTITION_NOT_READY:
                self._log_refusal(error)
            self.send(failure_body(message, error))
            self.transport.close()
            return
        self._identity = identity
        self.frame_bytes_max = FRAME_BYTES_MAX
        self.send(welcome_message(message, b"".join(response), introduction or b""))

    def _authenticate(self, identity: PeerIdentity, frame: Buffer, message: MessageHead) -> Sequence[bytes] | None:
        """Check a `hello` for TLS, the secret or the user, and return the response body if the peer is accepted.

        Returns None after sending a challenge to which the peer must respond first.
        """
        security = self._server.security
        if security.tls is not None and not is_encrypted(self.transport) and not security.optional():
            raise self._log_refusal(CallerError(Status.START_UP_ERROR, NO_TLS))
        if security.refuses_user(self._server.world.network, self.transport):
            raise self._log_refusal(CallerError(Status.START_UP_ERROR, OWN_USER_ONLY))
        if not security.secret:
            return ()
        proof = read_proof(frame, message.body)
        if not proof.nonce and security.optional():
            return ()
        try:
            response, self._authenticated = self._challenge.respond(identity, proof)
        except CallerError as error:
            raise self._log_refusal(error) from None
        if not self._authenticated:
            self.send(*success_parts(message, (response,)))
            return None
        return (response,)

    def _log_refusal(self, error: CallerError) -> CallerError:
        self._server.log_refusal(str(self.transport.get_extra_info("peername")), error.message)
        return error

    def close_if_insecure(self) -> None:
        """Close the connection if it was accepted only because security was optional."""
        security = self._server.security
        lacks_secret = bool(security.secret) and not self._authenticated
        lacks_tls = security.tls is not None and not is_encrypted(self.transport)
        if self._identity is not None and (
            lacks_secret or lacks_tls or security.refuses_user(self._server.world.network, self.transport)
        ):
            self.end("the cluster secret and TLS are no longer optional")

    def _start_call(self, identity: PeerIdentity, message: MessageHead, method: str, body: memoryview) -> None:
        if method == CANCEL:
            if (read := self._reads.get(cancelled_call(body))) is not None:
                read.cancel()
            return
        task = self._loop.create_task(self._serve_call(identity, message, method, body))
        if method in self._server.reads:
            self._reads[message.seqid] = task
            task.add_done_callback(lambda _: self._reads.pop(message.seqid, None))
        self._calls.add(task)
        self._server.calls.add(task)
        task.add_done_callback(self._on_call_done)
        if len(self._calls) >= PEER_CALLS_MAX:
            self.pause()

    def _on_call_done(self, task: asyncio.Task[None]) -> None:
        self._calls.discard(task)
        self._server.calls.discard(task)
        if len(self._calls) < PEER_CALLS_MAX:
            self.resume()

    async def _serve_call(self, identity: PeerIdentity, message: MessageHead, method: str, body: memoryview) -> None:
        try:
            if self.stalled:
                await self.drain()
            handler = self._server.methods.get(method)
            if handler is None:
                raise CallerError(Status.UNSUPPORTED_OPERATION, f"this port has no method {method!r}")
            response = await handler(identity, body)
            if isinstance(response, bytes | bytearray | memoryview):
                response = (response,)
            send = self.send_soon if len(self._calls) > 1 else self.send  # other calls may end in this turn too
            send(*success_parts(message, response))
        except CallerError as error:
            self.send(failure_body(message, error))
        except Exception as error:
            text = self._server.report_unexpected(error, f"serving {method} for node {identity.node}")
            self.send(failure_body(message, CallerError(Status.INTERNAL_SERVER_ERROR, text)))


class PeerServer:
    """Serves peers on one port.

    `methods[name](identity, body)` serves a call. The body is a view that stays valid while it is referenced, and the
    response is bytes or a sequence of pieces. `on_raft(identity, batch)` receives one-way batches in the order in which
    they were sent, and must not block. `admit(identity)` returns this node's introduction, if any, or raises
    CallerError to refuse a connection. `reads` names the methods that are cancelled when their caller stops waiting.
    """

    def __init__(
        self,
        world: World,
        methods: Mapping[str, PeerHandler],
        on_raft: Callable[[PeerIdentity, memoryview], None],
        admit: Callable[[PeerIdentity], bytes | None],
        on_fault: Callable[[Exception], None],
        reads: Container[str] = (),
        security: PeerSecurity = NO_SECURITY,
    ) -> None:
        self.methods = methods
        self.reads = reads
        self.on_raft = on_raft
        self.admit = admit
        self.budget = ReceiveBudget()
        self.connections: dict[_PeerConnection, None] = {}
        self.calls: set[asyncio.Task[None]] = set()
        self.world = world
        self.security = security
        self._on_fault = on_fault
        self._refusal_logged_ms = -math.inf
        self._server: ListeningServer | None = None

    async def start(self, host: str, port: int) -> int:
        """Start listening and return the bound port. Raises OSError."""
        node()  # reads its IDL file now, not at the first handshake
        self._server = await self.world.network.listen(host, port, lambda: _PeerConnection(self), self.security.tls)
        return self._server.port

    async def close(self) -> None:
        """Stop listening, close all connections and cancel running calls."""
        if self._server is not None:
            await self._server.close()
            self._server = None
        for connection in list(self.connections):
            connection.transport.abort()
        await cancel_and_wait(*self.calls)

    def enforce_security(self) -> None:
        """Close the connections that lack the secret or TLS, if these are no longer optional."""
        if not self.security.optional():
            for connection in list(self.connections):
                connection.close_if_insecure()

    def log_refusal(self, caller: str, reason: str) -> None:
        """Log a refused connection, at most once a minute."""
        now_ms = self.world.clock.monotonic_ms()
        if now_ms - self._refusal_logged_ms > REFUSAL_LOG_INTERVAL_MS:
            self._refusal_logged_ms = now_ms
            _log.warning("refused a connection from %s: %s", caller, reason)

    def report_unexpected(self, error: Exception, operation: str) -> str:
        """Log an exception that is not the caller's fault, and return the message for the caller."""
        _log.error("unexpected failure while %s", operation, exc_info=error)
        if isinstance(error, InvariantViolation):
            self._on_fault(error)
        return f"unexpected failure while {operation}: {type(error).__name__}: {error}"
