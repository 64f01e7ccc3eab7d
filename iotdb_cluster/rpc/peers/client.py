"""The client side of connections between nodes: one connection per peer and purpose, with pipelined calls."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from iotdb_cluster.common.addresses import format_host_ports
from iotdb_cluster.common.backoff import Backoff
from iotdb_cluster.common.errors import CallerError, OutcomeUnknown, Status
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.limits import (
    CONNECT_TIMEOUT_MS,
    FRAME_BYTES_MAX,
    PEER_BACKOFF_MS_MAX,
    PEER_CALLS_MAX,
    PEER_CONNECT_MS_MAX,
    PEER_CONNECT_WAIT_MS,
    PEER_OUTPUT_BYTES_MAX,
    PEER_PING_MS,
    PEER_RECONNECT_WAIT_MS,
    PEER_SILENCE_MS_MAX,
)
from iotdb_cluster.rpc.codec.frames import HEAD_BYTES, FramedConnection, ReceiveBudget
from iotdb_cluster.rpc.codec.wire import BINARY, Buffer, MalformedMessage, read_checked
from iotdb_cluster.rpc.peers.hosts import PeerHost
from iotdb_cluster.rpc.peers.messages import (
    PeerIdentity,
    Proof,
    call_parts,
    cancel_parts,
    hello_message,
    match_success,
    raft_parts,
    read_introduction,
    read_response,
)
from iotdb_cluster.rpc.peers.security import NO_SECURITY, OWN_USER_ONLY, PeerSecurity, client_handshake
from iotdb_cluster.runtime.tasks import cancel_and_wait
from iotdb_cluster.runtime.world import World

_log = logging.getLogger(__name__)
type Body = bytes | bytearray | memoryview | Sequence[bytes | bytearray | memoryview]
_BACKOFF = Backoff(first_ms=20, longest_ms=PEER_BACKOFF_MS_MAX)
_TIMER_ERROR_MS = 5  # a timer may fire this much too early
_CHECK_DNS = "check that name's record, and the name servers of this machine"
_CHECK_RESPONDER = "check that the host name and the IP address lead to the right node, and that node's settings"


class PeerCheck(Protocol):
    """The test that a new connection has reached the intended node. Nothing else is sent before it has passed."""

    @property
    def target(self) -> int:
        """The intended node."""

    def introduction(self) -> bytes:
        """Return what this node says about itself in its `hello`."""

    def confirm(self, introduction: bytes) -> None:
        """Raise CallerError if the peer's introduction is the wrong one."""


@dataclass(slots=True)
class PeerTraffic:
    """Statistics of this node's outgoing connections to one peer. Totals count from the node's start."""

    connected: bool = False
    sent: int = 0
    received: int = 0
    unsent: int = 0  # bytes that wait to be sent now
    calls: int = 0  # calls that are waiting for a response
    dropped: int = 0  # batches that were not sent


class _OutgoingConnection(FramedConnection):
    """An outgoing connection to a peer. Responses are matched to calls by their sequence id."""

    def __init__(self, name: str, budget: ReceiveBudget, on_end: Callable[[_OutgoingConnection], None]) -> None:
        super().__init__(FRAME_BYTES_MAX, PEER_OUTPUT_BYTES_MAX, budget)
        self.name = name
        self.calls: dict[int, asyncio.Future[memoryview]] = {}
        self.introduction = b""  # the peer's, from the handshake
        self.written = False  # since the last ping, or the response to the last call
        self._on_end = on_end
        self._loop = asyncio.get_running_loop()
        self._seqid = 0

    def start(
        self, parts: Callable[[int], Sequence[bytes | bytearray | memoryview]]
    ) -> tuple[int, asyncio.Future[memoryview]]:
        """Send the call that `parts(sequence id)` encodes; return that id and a future of the response."""
        seqid = self._seqid = self._seqid % 0x7FFFFFFF + 1
        future = self.calls[seqid] = self._loop.create_future()
        self.written = True
        if len(self.calls) > 1:  # a busy connection: more calls may follow in this turn
            self.send_soon(*parts(seqid))
        else:
            self.send(*parts(seqid))
        return seqid, future

    def abandon(self, seqid: int) -> None:
        """Stop waiting for the response to a call, and send a cancellation to the peer."""
        if self.calls.pop(seqid, None) is not None:
            self.send(*cancel_parts(seqid))

    def frame_received(self, frame: Buffer) -> None:
        if (success := match_success(frame)) is not None:
            future = self.calls.pop(success[0], None)
            if future is not None and not future.done():
                future.set_result(success[1])
            self.written = bool(self.calls)  # the response makes a ping unnecessary
            return
        try:
            message = read_checked(lambda: BINARY.message(frame, HEAD_BYTES))
            future = self.calls.get(message.seqid)
            if future is None or future.done():
                self.calls.pop(message.seqid, None)
                return  # the caller has timed out
            try:
                body = read_response(frame, message)
                if message.name == "hello" and not self.introduction:
                    self.introduction = read_introduction(frame, message.body)
                future.set_result(body)
            except CallerError as error:
                future.set_exception(error)
            del self.calls[message.seqid]  # only now: a malformed response fails the call in `on_close`
        except MalformedMessage as error:
            self.end(str(error))

    def on_violation(self, reason: str) -> None:
        _log.warning("closing the connection to peer %s: %s", self.name, reason)

    def on_close(self, error: Exception | None) -> None:
        calls, self.calls = self.calls, {}
        for future in calls.values():
            if not future.done():
                future.set_exception(
                    OutcomeUnknown(f"the connection to {self.name} was lost before it responded: {error or 'closed'}")
                )
        self._on_end(self)


class PeerClient:
    """The connection to one peer for one purpose, which is opened on demand and reopened after failures.

    Every attempt resolves the host name again. Attempts back off, from 20 ms to `PEER_BACKOFF_MS_MAX`; in between,
    calls fail at once, so that their callers can try another node. Calls wait for a connection attempt at most
    `PEER_CONNECT_WAIT_MS` from its start, or `PEER_RECONNECT_WAIT_MS` if the attempt before has failed: a partitioned
    node refuses nothing, and must not cost callers their time on every attempt.
    """

    def __init__(
        self,
        world: World,
        host: PeerHost,
        port: int,
        identity: PeerIdentity,
        connect_timeout_ms: float = CONNECT_TIMEOUT_MS,
        on_peer_exit: Callable[[], None] = lambda: None,
        security: PeerSecurity = NO_SECURITY,
        check: PeerCheck | None = None,
    ) -> None:
        """Create the client without connecting.

        `on_peer_exit` is called if a connection breaks and the next one is refused, since the process has then ended.
        """
        self.connect_timeout_ms = connect_timeout_ms
        self.refusal: CallerError | None = None  # set if either end refused the other in the last attempt
        self._check = check
        self._security = security
        self._on_peer_exit = on_peer_exit
        self._broke = False  # a connection broke, and no attempt has finished since
        self._host = host
        self.host = host.name
        self.port = port
        self.name = f"{format_host_ports(host.name, port)} ({identity.purpose})"
        self._world = world
        self.identity = identity  # sent in the next connection's handshake
        self._budget = ReceiveBudget()
        self._stream: _OutgoingConnection | None = None
        self.attempt: asyncio.Task[_OutgoingConnection] | None = None
        self._failure = ""
        self._retry_at_ms = 0.0
        self._failed_attempts = 0
        self._attempt_ms = 0.0  # when the current attempt began
        self._keepalive_timer: asyncio.TimerHandle | None = None
        self._ping: asyncio.Future[memoryview] | None = None
        self._ping_ms = 0.0
        self._progress = 0
        self._closed = False
        self._past_traffic = PeerTraffic()

    def add_traffic(self, total: PeerTraffic) -> None:
        """Add this client's statistics to `total`."""
        past, stream = self._past_traffic, self._stream
        total.dropped += past.dropped
        total.sent += past.sent
        total.received += past.received
        if stream is not None:
            total.sent += stream.sent_bytes
            total.received += stream.received_bytes
            total.unsent += stream.transport.get_write_buffer_size()
            total.calls += len(stream.calls)

    @property
    def connected(self) -> bool:
        return self._stream is not None

    @property
    def unused(self) -> bool:
        """Whether there is neither a pending call nor a connection attempt."""
        return self.attempt is None and (self._stream is None or not self._stream.calls)

    def problem(self) -> Finding | None:
        """Return why there is no connection, if the cause is DNS or the node that responds."""
        if self._stream is not None:
            return None
        if self.refusal is not None:
            return Finding.problem(self._reason(), _CHECK_RESPONDER)
        return Finding.problem(self._reason(), _CHECK_DNS) if self._host.problem else None

    def _reason(self) -> str:
        return "; ".join(dict.fromkeys(filter(None, (self._failure, self._host.problem)))) or "no response yet"

    def renew(self, age_ms_max: float) -> None:
        """Replace an idle connection that is older than `age_ms_max`, which looks up the host name again."""
        stream = self._stream
        if stream is not None and self.unused and self._world.clock.monotonic_ms() - self._attempt_ms > age_ms_max:
            stream.transport.abort()
            stream.on_close(None)

    def send(self, batch: bytes | bytearray | memoryview) -> bool:
        """Send a one-way batch; False if it was dropped, for lack of a connection or because the send queue is full."""
        stream = self._stream
        if stream is None:
            self._connect_if_due()
            self._past_traffic.dropped += 1
            return False
        if stream.transport.get_write_buffer_size() > PEER_OUTPUT_BYTES_MAX:
            self._past_traffic.dropped += 1
            return False
        stream.written = True
        stream.send(*raft_parts(batch))
        return True

    async def call(self, method: str, body: Body, timeout_ms: float) -> memoryview:
        """Call a method of the peer and return the response body, a view that stays valid while it is referenced.

        Raises the peer's own error, CallerError(NO_CONNECTION) if nothing was sent, CallerError(WRITE_PROCESS_REJECT)
        if too many calls or bytes are queued, and OutcomeUnknown if the peer may have received the call.
        """
        bodies = (body,) if isinstance(body, bytes | bytearray | memoryview) else body
        stream, remaining_ms = self._stream, timeout_ms
        if stream is None:
            began_ms = self._world.clock.monotonic_ms()
            stream = await self._wait_connected_within(timeout_ms)
            remaining_ms -= self._world.clock.monotonic_ms() - began_ms
        if len(stream.calls) >= PEER_CALLS_MAX:
            raise CallerError(Status.WRITE_PROCESS_REJECT, f"too many pending calls to {self.name}, try again")
        if stream.transport.get_write_buffer_size() > PEER_OUTPUT_BYTES_MAX:
            raise CallerError(Status.WRITE_PROCESS_REJECT, f"send queue to {self.name} is full, try again")
        seqid, future = stream.start(partial(call_parts, method, bodies))
        timer = future.get_loop().call_later(max(0.0, remaining_ms) / 1000, _expire, future)
        try:
            return await future
        except TimeoutError:
            stream.abandon(seqid)
            raise OutcomeUnknown(f"{self.name} did not respond to {method!r} within {timeout_ms:.0f} ms") from None
        except asyncio.CancelledError:
            stream.abandon(seqid)
            raise
        finally:
            timer.cancel()

    async def _wait_connected_within(self, timeout_ms: float) -> _OutgoingConnection:
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                return await self._wait_connected()
        except TimeoutError:
            raise CallerError(
                Status.NO_CONNECTION, f"no connection to {self.name} within {timeout_ms:.0f} ms: {self._reason()}"
            ) from None

    async def close(self) -> None:
        """Close the connection; pending calls fail with OutcomeUnknown."""
        self._closed = True
        if self._keepalive_timer is not None:
            self._keepalive_timer.cancel()
        if self.attempt is not None:
            await cancel_and_wait(self.attempt)
        if self._ping is not None:  # the loop may end before a callback could retrieve its failure
            self._ping.cancel()
        if self._stream is not None:
            self._stream.transport.abort()
            self._stream.on_close(None)

    # connecting

    def _connect_if_due(self) -> asyncio.Task[_OutgoingConnection] | None:
        """Return the current connection attempt, starting one if needed; None during the backoff or if closed."""
        if self._closed:
            return None
        now_ms = self._world.clock.monotonic_ms()
        if self.attempt is None and now_ms >= self._retry_at_ms:
            self._attempt_ms = now_ms
            self.attempt = asyncio.get_running_loop().create_task(self._connect(), name=f"connect {self.name}")
            self.attempt.add_done_callback(self._on_attempt_done)
        return self.attempt

    async def _wait_connected(self) -> _OutgoingConnection:
        """Wait briefly for a connection attempt to succeed. Raises CallerError(NO_CONNECTION) otherwise."""
        attempt = self._connect_if_due()
        if attempt is None:
            reason = "the node is stopping" if self._closed else self._reason()
            raise CallerError(Status.NO_CONNECTION, f"no connection to {self.name}: {reason}")
        wait_ms = PEER_RECONNECT_WAIT_MS if self._failed_attempts else PEER_CONNECT_WAIT_MS
        remaining_ms = self._attempt_ms + wait_ms - self._world.clock.monotonic_ms()
        await asyncio.wait([attempt], timeout=max(0.0, remaining_ms) / 1000)
        if not attempt.done() or attempt.cancelled() or attempt.exception() is not None or attempt.result().closed:
            raise CallerError(Status.NO_CONNECTION, f"no connection to {self.name}: {self._reason()}")
        return attempt.result()

    async def _connect(self) -> _OutgoingConnection:
        """Try the host's addresses in turn, until one leads to the intended node."""
        failures: list[OSError | CallerError] = []
        for address in await self._host.addresses():
            try:
                stream = self._stream = await self._establish(address)
                return stream
            except (OSError, CallerError) as error:
                failures.append(error)
        if not failures:
            raise OSError(self._host.problem)
        # A node's refusal says the most, and a closed port shows the peer's exit only if all addresses agree.
        raise min(failures, key=lambda error: (isinstance(error, OSError), isinstance(error, ConnectionRefusedError)))

    async def _establish(self, address: str) -> _OutgoingConnection:
        """Connect to an IP address, and complete the handshake and the check."""
        stream = await self._open(address)
        check = self._check
        identity = self.identity
        introduction = b"" if check is None else check.introduction()

        def hello(proof: Proof) -> asyncio.Future[memoryview]:
            return stream.start(lambda seqid: (hello_message(identity, seqid, proof, introduction),))[1]

        try:
            async with asyncio.timeout(PEER_SILENCE_MS_MAX / 1000):
                await client_handshake(identity, self._security, self._world.random, hello)
                # Anyone can listen on the port of a node that is down. Its socket has an owner once it is accepted.
                if not stream.closed and self._security.refuses_user(self._world.network, stream.transport):
                    raise CallerError(Status.NO_CONNECTION, OWN_USER_ONLY)
                if check is not None:
                    check.confirm(stream.introduction)
        except BaseException:
            stream.transport.abort()
            raise
        if stream.closed:
            raise ConnectionError("closed by the peer after the handshake")
        return stream

    async def _open(self, address: str) -> _OutgoingConnection:
        """Open a connection, with TLS if it is configured. While TLS is optional, fall back to plain TCP."""
        connect, tls = self._world.network.connect, self._security.tls
        timeout_ms = min(self.connect_timeout_ms, PEER_CONNECT_MS_MAX)
        if tls is not None:
            stream = _OutgoingConnection(self.name, self._budget, self._on_stream_closed)
            try:
                await connect(address, self.port, lambda: stream, timeout_ms, tls.client_context, self.host)
                return stream
            except (ssl.SSLError, ConnectionResetError, ConnectionAbortedError) as error:
                if not self._security.optional():
                    raise CallerError(
                        Status.NO_CONNECTION, f"TLS handshake failed (check internal_tls_...): {error}"
                    ) from None
        stream = _OutgoingConnection(self.name, self._budget, self._on_stream_closed)
        await connect(address, self.port, lambda: stream, timeout_ms)
        return stream

    def _on_attempt_done(self, attempt: asyncio.Task[_OutgoingConnection]) -> None:
        """Record the outcome of a connection attempt, and start the keepalive or the backoff."""
        self.attempt = None
        error = None if attempt.cancelled() else attempt.exception()
        if error is None:
            self._failed_attempts = 0
            self._failure = ""
            self.refusal = None
            self._broke = False
            if self._stream is not None:
                self._progress = 0
                self._schedule_keepalive()
            return
        previous_failure, self.refusal = self._failure, None
        if isinstance(error, OSError | CallerError | TimeoutError):
            self._failure = str(error) or type(error).__name__
            if isinstance(error, CallerError) and not isinstance(error, OutcomeUnknown):
                self.refusal = error
                if self._failure != previous_failure and error.code != Status.PARTITION_NOT_READY:
                    _log.warning("no connection to %s: %s", self.name, error.message)
        else:
            self._failure = f"{type(error).__name__}: {error}"
            _log.error("unexpected failure while connecting to %s", self.name, exc_info=error)
        if self._broke and isinstance(error, ConnectionRefusedError):
            self._on_peer_exit()
        self._broke = False
        self._failed_attempts += 1
        pause_ms = _BACKOFF.pause_ms(self._failed_attempts, self._world.random)
        self._retry_at_ms = self._world.clock.monotonic_ms() + pause_ms

    def _on_stream_closed(self, stream: _OutgoingConnection) -> None:
        if self._stream is stream:
            self._stream = None
            self._past_traffic.sent += stream.sent_bytes
            self._past_traffic.received += stream.received_bytes
            self._failure = "the connection was lost"
            self._broke = True
            self._connect_if_due()  # a refusal shows that the process has ended
        if self._keepalive_timer is not None and self._stream is None:
            self._keepalive_timer.cancel()
            self._keepalive_timer = None

    # keepalive

    def _schedule_keepalive(self) -> None:
        """Schedule the next check at a multiple of `PEER_PING_MS`, so that the node wakes once for all connections."""
        late_ms = (self._world.clock.monotonic_ms() + _TIMER_ERROR_MS) % PEER_PING_MS - _TIMER_ERROR_MS
        delay_ms = PEER_PING_MS - late_ms
        self._keepalive_timer = asyncio.get_running_loop().call_later(delay_ms / 1000, self._check_alive)

    def _check_alive(self) -> None:
        """Ping the peer if anything was sent since the last check; close the connection if a ping times out."""
        stream = self._stream
        if stream is None:
            return
        now = self._world.clock.monotonic_ms()
        unsent = stream.transport.get_write_buffer_size()
        progress = stream.received_bytes + (stream.sent_bytes - unsent if unsent else 0)
        if progress > self._progress:  # the pong may be queued behind a long response, or the ping behind our own data
            self._ping_ms = now
        self._progress = progress
        if self._ping is not None and not self._ping.done():
            if now - self._ping_ms > PEER_SILENCE_MS_MAX:
                self._ping.cancel()
                stream.end(f"no response to a ping for {now - self._ping_ms:.0f} ms")
                return
        elif stream.written:
            _, self._ping = stream.start(lambda seqid: (hello_message(self.identity, seqid),))
            self._ping.add_done_callback(_ignore_result)
            self._ping_ms = now
            stream.written = False
        self._schedule_keepalive()


def _expire(response: asyncio.Future[memoryview]) -> None:
    if not response.done():
        response.set_exception(TimeoutError())


def _ignore_result(ping: asyncio.Future[memoryview]) -> None:
    """Mark the exception as retrieved: any response shows that the peer is alive."""
    if not ping.cancelled():
        ping.exception()
