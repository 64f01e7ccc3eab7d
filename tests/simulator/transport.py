"""One end of a simulated connection."""

from __future__ import annotations

import asyncio
import errno
import os
import random
from collections import deque
from collections.abc import Callable
from contextvars import Context
from dataclasses import dataclass
from typing import Any, Protocol

from iotdb_cluster.common.errors import check
from tests.simulator.loop import VirtualLoop

_HIGH_WATER = 64 * 1024


@dataclass(slots=True)
class NetworkFaults:
    """The fault rates of the network, as probabilities per write. Durations are uniform ranges in virtual ms."""

    delay_ms: tuple[float, float] = (0.1, 2.0)
    stall_rate: float = 0.0  # a lost packet that is sent again
    stall_ms: tuple[float, float] = (200.0, 1000.0)
    break_rate: float = 0.0  # the connection is reset, at a different time for each end
    split_rate: float = 0.1  # the data arrives in two parts
    stalled_break_ms: float = 30_000.0  # a connection that stalls for this long breaks


class TransportNetwork(Protocol):
    """The interface that a simulated transport needs from its network."""

    loop: VirtualLoop
    random: random.Random
    faults: NetworkFaults
    trace: Callable[..., None]

    def delay_s(self, source: str = "", target: str = "") -> float: ...
    def is_blocked(self, source: str, target: str, port: int) -> bool: ...
    def forget(self, transport: SimulatedTransport) -> None: ...


class InFlightData:
    """The data in flight in one direction of a connection, as (arrival time, bytes); None marks the end."""

    __slots__ = ("bytes_held", "last_arrival", "pieces", "stalled_since")

    def __init__(self) -> None:
        self.pieces: deque[tuple[float, bytes | None]] = deque()
        self.bytes_held = 0
        self.last_arrival = 0.0
        self.stalled_since: float | None = None


class SimulatedTransport(asyncio.Transport):
    """One endpoint of a simulated connection. Written data counts as buffered until the receiver has taken it."""

    def __init__(
        self,
        network: TransportNetwork,
        node: str,
        peer_node: str,
        context: Context,
        outgoing: InFlightData,
        incoming: InFlightData,
        local_address: tuple[str, int],
        peer_address: tuple[str, int],
    ) -> None:
        super().__init__({"peername": peer_address, "sockname": local_address})
        self._network = network
        self._loop = network.loop
        self.node = node
        self.peer_node = peer_node
        self.context = context
        self.peer: SimulatedTransport | None = None
        self.number = 0
        self.port = 0  # the listener's port
        self.broken = False
        self.writes = 0
        self._out = outgoing
        self._in = incoming
        self._protocol: asyncio.BaseProtocol | None = None
        self._low, self._high = _HIGH_WATER // 4, _HIGH_WATER
        self._paused_writing = False
        self._reading = True
        self._closing = False
        self._lost = False
        self._ended = False  # nothing more may be written
        self._delivery: asyncio.TimerHandle | None = None

    def begin(self, factory: Callable[[], asyncio.BaseProtocol]) -> None:
        """Create the protocol and start delivering data. This must be called in the owning node's context."""
        if self._lost:
            return
        self._protocol = factory()
        self._guard(self._protocol.connection_made, self)
        self._deliver_next()

    # --- asyncio's interface ------------------------------------------------------------------------------------------
    def get_protocol(self) -> asyncio.BaseProtocol:
        check(self._protocol is not None, "connection %d has no protocol yet", self.number)
        return self._protocol  # type: ignore[return-value]

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self._protocol = protocol

    def is_closing(self) -> bool:
        return self._closing

    def is_reading(self) -> bool:
        return self._reading and not self._closing

    def pause_reading(self) -> None:
        self._reading = False

    def resume_reading(self) -> None:
        if not self._reading:
            self._reading = True
            self._deliver_next()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        if high is None:
            high = _HIGH_WATER if low is None else 4 * low
        if low is None:
            low = high // 4
        if not high >= low >= 0:
            raise ValueError(f"high ({high}) must be >= low ({low}) must be >= 0")
        self._low, self._high = low, high
        self._update_flow_control()

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return self._low, self._high

    def get_write_buffer_size(self) -> int:
        return self._out.bytes_held

    def can_write_eof(self) -> bool:
        return True

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self._ended:
            if not self._closing:
                raise RuntimeError("Cannot call write() after write_eof()")
            return
        if not len(data):
            return
        self.writes += 1
        faults = self._network.faults
        rng = self._network.random
        arrival = self._loop.time() + self._network.delay_s(self.node, self.peer_node)
        if faults.stall_rate and rng.random() < faults.stall_rate:
            arrival += rng.uniform(*faults.stall_ms) / 1000
        if faults.break_rate and rng.random() < faults.break_rate:
            reset = ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET))
            for end in (self, self.peer):
                if end is not None:
                    self._loop.call_later(self._network.delay_s() * 10, end.break_now, reset, context=end.context)
        self._send(arrival, bytes(data))
        self._update_flow_control()

    def writelines(self, list_of_data: Any) -> None:
        self.write(b"".join(list_of_data))

    def write_eof(self) -> None:
        if not self._ended:
            self._ended = True
            self._send(self._loop.time() + self._network.delay_s(), None)

    def close(self) -> None:
        if self._closing:
            return
        self._closing = True
        self.write_eof()
        if not self._out.bytes_held:
            self._loop.call_soon(self._lose, None, context=self.context)

    def abort(self) -> None:
        self._abort(None)

    # --- sending ------------------------------------------------------------------------------------------------------
    def _send(self, arrival: float, data: bytes | None) -> None:
        out = self._out
        out.last_arrival = max(out.last_arrival, arrival)
        out.pieces.append((out.last_arrival, data))
        if data is not None:
            out.bytes_held += len(data)
        if self.peer is not None:
            self.peer._deliver_next()

    def _update_flow_control(self) -> None:
        if self._protocol is None or self._lost:
            return
        if not self._paused_writing and self._out.bytes_held > self._high:
            self._paused_writing = True
            self._guard(self._protocol.pause_writing)
        elif self._paused_writing and self._out.bytes_held <= self._low:
            self._paused_writing = False
            self._guard(self._protocol.resume_writing)

    def _on_consumed(self) -> None:
        """Resume writing or finish closing, after the peer has consumed some of the sent data."""
        if self._lost:
            return
        self._update_flow_control()
        if self._closing and not self._out.bytes_held:
            self._lose(None)

    # --- receiving ----------------------------------------------------------------------------------------------------
    def retry_delivery(self) -> None:
        """Retry a stalled delivery, after some link of the network has been unblocked."""
        if self._in.stalled_since is not None and self._delivery is not None:
            self._delivery.cancel()
            self._delivery = self._loop.call_later(self._network.delay_s(), self._deliver, context=self.context)

    def _deliver_next(self) -> None:
        """Schedule the delivery of the next incoming data for its arrival time, unless one is scheduled."""
        if (
            self._delivery is not None
            or self._lost
            or self._protocol is None
            or not self._in.pieces
            or not self._reading
        ):
            return
        arrival = max(self._in.pieces[0][0], self._loop.time())
        self._delivery = self._loop.call_at(arrival, self._deliver, context=self.context)

    def _deliver(self) -> None:
        self._delivery = None
        incoming = self._in
        if self._lost or not self._reading or not incoming.pieces:
            return
        if self._network.is_blocked(self.peer_node, self.node, self.port):
            self._stall()
            return
        incoming.stalled_since = None
        _, data = incoming.pieces.popleft()
        if data is None:
            self._end_of_stream()
            return
        rng = self._network.random
        if len(data) > 1 and rng.random() < self._network.faults.split_rate:
            cut = rng.randrange(1, len(data))
            incoming.pieces.appendleft((0.0, data[cut:]))
            data = data[:cut]
        incoming.bytes_held -= len(data)
        self._network.trace("network", self.number, self.node, len(data))
        if not self._closing:
            self._receive(data)
        peer = self.peer
        if peer is not None and (peer._paused_writing or peer._closing):
            self._loop.call_soon(peer._on_consumed, context=peer.context)
        self._deliver_next()

    def _receive(self, data: bytes) -> None:
        protocol = self._protocol
        if isinstance(protocol, asyncio.BufferedProtocol):
            view = memoryview(data)
            while len(view) and not self._closing:
                buffer = memoryview(protocol.get_buffer(len(view)))
                length = min(len(buffer), len(view))
                buffer[:length] = view[:length]
                self._guard(protocol.buffer_updated, length)
                view = view[length:]
        elif isinstance(protocol, asyncio.Protocol):
            self._guard(protocol.data_received, data)

    def _stall(self) -> None:
        incoming = self._in
        now = self._loop.time()
        if incoming.stalled_since is None:
            incoming.stalled_since = now
        limit = self._network.faults.stalled_break_ms / 1000
        if now + 1e-6 >= incoming.stalled_since + limit:  # a timer may be early by the clock's resolution
            timed_out = TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))
            peer = self.peer
            self.break_now(timed_out)
            if peer is not None:
                self._loop.call_soon(peer.break_now, timed_out, context=peer.context)
            return
        self._delivery = self._loop.call_at(incoming.stalled_since + limit, self._deliver, context=self.context)

    def _end_of_stream(self) -> None:
        protocol = self._protocol
        keep_open = False
        if not self._closing and isinstance(protocol, asyncio.Protocol | asyncio.BufferedProtocol):
            keep_open = bool(self._guard(protocol.eof_received))
        if not keep_open:
            self.close()

    # --- closing ------------------------------------------------------------------------------------------------------
    def break_now(self, error: BaseException) -> None:
        """Break this endpoint immediately, and report the error to its protocol."""
        if not self._lost:
            self.broken = True
            self._closing = self._ended = True
            self._lose(error)

    def close_silently(self) -> None:
        """Close this endpoint without notifying its protocol, because its node has crashed."""
        self._lost = self._closing = self._ended = True
        if self._delivery is not None:
            self._delivery.cancel()
        self._network.forget(self)

    def _abort(self, error: BaseException | None) -> None:
        if self._lost:
            return
        self._closing = self._ended = True
        self._out.pieces.clear()
        self._out.bytes_held = 0
        self._loop.call_soon(self._lose, error, context=self.context)
        peer = self.peer
        if peer is not None:
            reset = ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET))
            self._loop.call_later(self._network.delay_s(), peer.break_now, reset, context=peer.context)

    def _lose(self, error: BaseException | None) -> None:
        if self._lost:
            return
        self._lost = True
        if self._delivery is not None:
            self._delivery.cancel()
        self._network.forget(self)
        self._network.trace("network", self.number, self.node, "lost", type(error).__name__)
        if self._protocol is not None:
            self._guard(self._protocol.connection_lost, error)

    def _guard(self, call: Callable[..., Any], *args: Any) -> Any:
        """Call a protocol method. An exception is reported to the loop and aborts the connection."""
        try:
            return call(*args)
        except Exception as exception:
            self._loop.call_exception_handler(
                {"message": f"{call!r} failed", "exception": exception, "transport": self, "protocol": self._protocol}
            )
            self._abort(exception)
            return None
