"""Framing of a stream: a 4 byte big-endian length, then that many bytes.

A complete frame is passed on as one object including its length, so that the message begins at offset 4. If a read
returned exactly one frame, it is passed on without a copy.
"""

from __future__ import annotations

import asyncio
import struct
from typing import cast

from iotdb_cluster.common.limits import KIB, RECEIVE_BYTES_MAX
from iotdb_cluster.rpc.codec.wire import Buffer
from iotdb_cluster.runtime.tasks import shielded

HEAD_BYTES = 4
HELD_BYTES_MAX = 64 * KIB  # total size of the frames that wait for the next loop turn to share a write
_LENGTH = struct.Struct(">I")
_unpack = _LENGTH.unpack_from


def make_frame(*parts: bytes | bytearray | memoryview) -> bytes:
    """Join the parts into one length-prefixed frame."""
    return b"".join((_LENGTH.pack(sum(map(len, parts))), *parts))


class ReceiveBudget:
    """A limit on the total size of incomplete frames, shared by several connections."""

    def __init__(self, bytes_max: int = RECEIVE_BYTES_MAX) -> None:
        self.bytes_max = bytes_max
        self.used = 0


class FramedConnection(asyncio.Protocol):
    """A connection that carries length-prefixed frames. Subclasses implement `frame_received` and the `on_` hooks.

    A frame longer than `frame_bytes_max`, which a subclass may change at any time, ends the connection.
    """

    frame_bytes_max: int
    transport: asyncio.Transport

    def __init__(self, frame_bytes_max: int, output_bytes_max: int, budget: ReceiveBudget) -> None:
        self.frame_bytes_max = frame_bytes_max
        self.closed = False
        self.sent_bytes = 0  # passed to the transport
        self.received_bytes = 0
        self._output_bytes_max = output_bytes_max
        self._budget = budget
        self._partial = bytearray()
        self._held = bytearray()
        self._reading = True
        self._writable: asyncio.Future[None] | None = None

    # implemented by subclasses

    def on_open(self) -> None:
        """Handle the establishment of the connection."""

    def frame_received(self, frame: Buffer) -> None:
        """Handle a complete frame; its message begins at offset HEAD_BYTES."""
        raise NotImplementedError

    def on_close(self, error: Exception | None) -> None:
        """Handle the end of the connection."""

    def on_violation(self, reason: str) -> None:
        """Handle a protocol violation by the other side, just before the connection is aborted."""

    def on_partial_frame(self) -> None:
        """Enforce the receive budget after an incomplete frame has grown or been completed."""
        if self._partial and self._budget.used > self._budget.bytes_max:
            self.end(f"the incomplete frames of all connections exceed {self._budget.bytes_max} bytes")

    # called by subclasses

    def send(self, *parts: bytes | bytearray | memoryview) -> None:
        """Write a frame; does nothing if the connection is closed."""
        if self._held:
            self._write_held()
        if not self.closed:
            frame = make_frame(*parts)
            self.sent_bytes += len(frame)
            self.transport.write(frame)

    def send_soon(self, *parts: bytes | bytearray | memoryview) -> None:
        """Send a frame, combining small frames of one loop turn into one write. The order of all frames is kept."""
        if len(self._held) + sum(map(len, parts)) > HELD_BYTES_MAX:
            self.send(*parts)
            return
        if not self._held:
            asyncio.get_running_loop().call_soon(self._write_held)
        self._held += make_frame(*parts)

    def _write_held(self) -> None:
        held, self._held = self._held, bytearray()
        if held and not self.closed:
            self.sent_bytes += len(held)
            self.transport.write(held)

    @property
    def stalled(self) -> bool:
        """Whether more than `output_bytes_max` bytes wait to be sent."""
        return self._writable is not None

    async def drain(self) -> None:
        """Wait until at most `output_bytes_max` bytes are unsent, or the connection is closed."""
        if self._writable is not None:
            await shielded(self._writable)

    def pause(self) -> None:
        """Stop reading from the socket until `resume`."""
        if self._reading and not self.closed:
            self._reading = False
            self.transport.pause_reading()

    def resume(self) -> None:
        if not self._reading and not self.closed:
            self._reading = True
            self.transport.resume_reading()

    def end(self, reason: str) -> None:
        """Abort the connection because the other side has violated the protocol."""
        if not self.closed:
            self.closed = True
            self.on_violation(reason)
            self.transport.abort()

    # called by the transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.transport.set_write_buffer_limits(high=self._output_bytes_max)
        self.on_open()

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed = True
        self._budget.used -= len(self._partial)
        self._partial = bytearray()
        self.resume_writing()
        self.on_close(exc)

    def pause_writing(self) -> None:
        if self._writable is None:
            self._writable = asyncio.get_running_loop().create_future()

    def resume_writing(self) -> None:
        if self._writable is not None:
            self._writable.set_result(None)
            self._writable = None

    def data_received(self, data: bytes) -> None:
        self.received_bytes += len(data)
        offset = 0
        if not self._partial:
            if 0 <= len(data) - HEAD_BYTES == int.from_bytes(data[:HEAD_BYTES]) <= self.frame_bytes_max:
                self.frame_received(data)
                return
            offset = self._deliver_complete(data)
            if offset == len(data) or self.closed:
                return
        self._buffer_rest(data, offset)
        self.on_partial_frame()

    def _deliver_complete(self, data: bytes) -> int:
        """Deliver the complete frames at the start of `data`, and return the offset after them."""
        offset, end = 0, len(data)
        while end - offset >= HEAD_BYTES:
            stop = offset + HEAD_BYTES + _unpack(data, offset)[0]
            if stop - offset - HEAD_BYTES > self.frame_bytes_max:
                self._reject_length(stop - offset - HEAD_BYTES)
                return end
            if stop > end:
                break
            self.frame_received(data[offset:stop])
            if self.closed:
                return end
            offset = stop
        return offset

    def _buffer_rest(self, data: bytes, offset: int) -> None:
        """Append `data[offset:]` to the incomplete frame, and deliver each frame that becomes complete."""
        while offset < len(data) and not self.closed:
            partial = self._partial
            need = HEAD_BYTES if len(partial) < HEAD_BYTES else HEAD_BYTES + _unpack(partial)[0]
            stop = min(len(data), offset + need - len(partial))
            partial += memoryview(data)[offset:stop]
            self._budget.used += stop - offset
            offset = stop
            if len(partial) < HEAD_BYTES:
                return
            (length,) = _unpack(partial)
            if length > self.frame_bytes_max:
                self._reject_length(length)
            elif len(partial) == HEAD_BYTES + length:
                self._budget.used -= len(partial)
                self._partial = bytearray()
                self.frame_received(partial)
                if not self.closed and offset < len(data):
                    data = data[offset:]
                    offset = self._deliver_complete(data)

    def _reject_length(self, length: int) -> None:
        signed = length - (1 << 32) if length >= 1 << 31 else length
        self.end(f"a frame of {signed} bytes exceeds the limit of {self.frame_bytes_max}")
