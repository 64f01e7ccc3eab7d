"""The socket of a PostgreSQL client: framing, flow control and the switch to TLS."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import cast

from iotdb_cluster.common.addresses import format_host_ports
from iotdb_cluster.common.limits import CLIENT_STALL_MS_MAX, KIB, MIB
from iotdb_cluster.rpc.port_limits import PROGRESS_BYTES
from iotdb_cluster.rpc.transfer_buffers import TransferBuffers
from iotdb_cluster.runtime.tasks import completes_within
from iotdb_cluster.runtime.tls import is_encrypted
from iotdb_cluster.runtime.turns import next_turn
from iotdb_cluster.server.postgres.errors import FatalError, SqlState

BUFFER_BYTES = 64 * KIB  # input that is read ahead, and output that is collected for one write
WRITE_AHEAD_BYTES = 16 * MIB  # unsent rows that keep a fast client busy while its query reads more
POLL_MS = 1_000  # interval at which a stalled transfer reports its progress
COPY_MESSAGES_PER_TURN = 2_000  # a client may send a message for each row
LINGER_MS = 1_000  # how long a half-closed connection stays open

_COPY_DATA = ord("d")


class ClientChannel(asyncio.Protocol):
    """A client's connection, which one task reads and writes. It raises ConnectionError once the client has left."""

    def __init__(self, buffers: TransferBuffers, on_open: Callable[[ClientChannel], None]) -> None:
        self._buffers = buffers
        self._on_open = on_open
        self.on_lost: Callable[[], None] = lambda: None
        self.address = ""
        self.received_bytes = 0
        self._input, self._output = bytearray(), bytearray()
        self._needed_bytes = 0
        self._copy_bytes_left = 0  # of the CopyData message that is being read
        self._reported_bytes = 0
        self._changed = asyncio.Event()
        self._is_paused = self._at_eof = self._is_lost = self._is_closing = False

    @property
    def is_encrypted(self) -> bool:
        return is_encrypted(self._transport)

    @property
    def cipher(self) -> tuple[str, str, int] | None:
        """The name, protocol version and key size of the TLS cipher."""
        return cast("tuple[str, str, int] | None", self._transport.get_extra_info("cipher"))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self.address = format_host_ports(*(transport.get_extra_info("peername") or ("", 0))[:2])
        self._on_open(self)

    def data_received(self, data: bytes) -> None:
        if self._is_closing:
            return
        self._input += data
        self.received_bytes += len(data)
        if len(self._input) >= self._needed_bytes:
            self._changed.set()
        if len(self._input) >= BUFFER_BYTES:
            self._report_buffers()
            is_complete = len(self._input) >= self._needed_bytes
            self._set_paused(is_complete or self._buffers.must_pause(self, self._needed_bytes, self._resume_reading))

    def _resume_reading(self) -> None:
        if len(self._input) < self._needed_bytes:
            self._set_paused(False)

    def eof_received(self) -> bool:
        """Keep the connection open briefly, because a client that has only stopped sending may read the responses."""
        self._at_eof = True
        self._changed.set()
        asyncio.get_running_loop().call_later(LINGER_MS / 1000, self.evict)
        return not self.is_encrypted

    def connection_lost(self, _: Exception | None) -> None:
        self._at_eof = self._is_lost = True
        self._changed.set()
        self._buffers.forget(self)
        self.on_lost()

    def resume_writing(self) -> None:
        self._changed.set()

    def evict(self) -> None:
        """Close the connection without waiting for the client."""
        if not self._is_lost:
            self._transport.abort()
            self.connection_lost(None)  # a transport does not report this during a TLS handshake

    def _set_paused(self, is_paused: bool) -> None:
        if is_paused != self._is_paused and not self._transport.is_closing():
            self._is_paused = is_paused
            (self._transport.pause_reading if is_paused else self._transport.resume_reading)()

    def _unsent_bytes(self) -> int:
        return 0 if self._is_lost or self._transport.is_closing() else self._transport.get_write_buffer_size()

    def _report_buffers(self) -> None:
        size = 0 if self._is_lost else len(self._input) + self._unsent_bytes()
        if size or self._reported_bytes:
            self._reported_bytes = size
            self._buffers.update(self, size, self.address)

    async def _wait(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    async def _fill(self, size: int) -> None:
        self._needed_bytes = size
        while len(self._input) < size:
            self.flush()
            if self._at_eof:
                raise ConnectionResetError
            self._set_paused(False)
            await self._wait()
        self._needed_bytes = 0

    async def _read(self, size: int) -> bytes:
        if len(self._input) < size and not await completes_within(self._fill(size), CLIENT_STALL_MS_MAX):
            raise FatalError(SqlState.PROTOCOL_VIOLATION, "a message was not completed in time")
        data = bytes(self._input[:size])
        del self._input[:size]
        return data

    async def read_body(self, bytes_max: int) -> bytes:
        """Read a length and the bytes that it announces."""
        size = int.from_bytes(await self._read(4), signed=True) - 4
        if not 0 <= size <= bytes_max:
            reason = f"invalid message length {size + 4}: the limit is {bytes_max} bytes"
            raise FatalError(SqlState.PROTOCOL_VIOLATION, reason)
        body = await self._read(size)
        self._set_paused(len(self._input) >= BUFFER_BYTES)  # only reading detects that the client has left
        self._report_buffers()
        if size >= BUFFER_BYTES:
            self._buffers.end_upload(self)
        return body

    def has_input(self) -> bool:
        """Return whether bytes have arrived that have not been read."""
        return bool(self._input)

    def peek(self) -> bytes:
        """Return the input that has not been read, without consuming it."""
        return bytes(self._input)

    def skip(self, size: int) -> None:
        """Consume whole messages that `peek` has returned."""
        del self._input[:size]
        self._set_paused(len(self._input) >= BUFFER_BYTES)
        self._report_buffers()

    async def await_more(self, pause_ms: int) -> bool:
        """Let input collect in the socket for a moment, unless the buffer is full. Return whether any has arrived."""
        size = len(self._input)
        if size < BUFFER_BYTES and not self._at_eof:
            self._set_paused(True)
            await asyncio.sleep(pause_ms / 1000)
            self._set_paused(False)
            await completes_within(self._wait(), pause_ms)
        return len(self._input) > size

    def next_kind(self) -> bytes:
        """Return the type of the next message, or nothing if it has not begun to arrive."""
        return bytes(self._input[:1])

    async def read_message(self, kinds: bytes, bytes_max: int) -> tuple[bytes, bytes]:
        """Return the type and the body of the next message, whose type must be one of `kinds`.

        If those include CopyData, such messages are skipped: they are the rest of a COPY that has failed.
        """
        await self._fill(1)
        if _COPY_DATA in kinds and (self._copy_bytes_left or self._input[0] == _COPY_DATA):
            while await self.read_copy_data(bytearray(), BUFFER_BYTES):
                await next_turn()
        kind = await self._read(1)
        if kind not in kinds:
            raise FatalError(SqlState.PROTOCOL_VIOLATION, f"unexpected message type {kind[0]}")
        return kind, await self.read_body(bytes_max)

    async def read_copy_data(self, piece: bytearray, size: int) -> bool:
        """Append the bodies of CopyData messages to `piece` until it has `size` bytes, and return True.

        Returns False earlier if another message comes next. CopyData may have any length, and is never held whole.
        """
        while len(piece) < size:
            await self._fill(1)
            if not self._copy_bytes_left:
                if self._input[0] != _COPY_DATA:
                    return False
                await self._fill(5)
            messages = self._take_copy_data(piece, size)
            self._report_buffers()
            self._buffers.end_upload(self)
            self._set_paused(len(self._input) >= BUFFER_BYTES)
            if messages == COPY_MESSAGES_PER_TURN:
                await next_turn()
        return True

    def _take_copy_data(self, piece: bytearray, size: int) -> int:
        """Move the bodies that have arrived to `piece`, and return the number of messages that were begun."""
        data = self._input
        position = messages = 0
        while position < len(data) and len(piece) < size and messages < COPY_MESSAGES_PER_TURN:
            if not self._copy_bytes_left:
                if data[position] != _COPY_DATA or position + 5 > len(data):
                    break
                length = int.from_bytes(data[position + 1 : position + 5], signed=True)
                if length < 4:
                    raise FatalError(SqlState.PROTOCOL_VIOLATION, f"invalid message length {length}")
                self._copy_bytes_left = length - 4
                position += 5
                messages += 1
            count = min(self._copy_bytes_left, len(data) - position, size - len(piece))
            piece += data[position : position + count]
            position += count
            self._copy_bytes_left -= count
        del data[:position]
        return messages

    def send(self, data: bytes | memoryview) -> None:
        """Queue whole messages. They are written at the latest when the task waits for input."""
        if len(self._output) + len(data) < BUFFER_BYTES:
            self._output += data
        else:
            self.flush()
            self._write(data)

    def flush(self) -> None:
        if self._output:
            self._write(bytes(self._output))
            self._output.clear()

    def _write(self, data: bytes | memoryview) -> None:
        if not (self._is_lost or self._transport.is_closing()):
            self._transport.write(data)

    @property
    def is_drained(self) -> bool:
        """Whether the connection is open, and `drain` would have nothing to wait for or to release."""
        transport = self._transport
        is_busy = self._is_lost or transport.is_closing() or self._reported_bytes >= PROGRESS_BYTES
        return not (is_busy or transport.get_write_buffer_size())

    async def drain(self, *, writes_ahead: bool = False) -> None:
        """Wait until the client has read most of the output. A port that lacks memory does not write ahead."""
        if self.is_drained:
            return
        unsent_max = WRITE_AHEAD_BYTES if writes_ahead and self._buffers.has_spare else BUFFER_BYTES // 2
        silent_ms = 0
        if not self._transport.is_closing():
            self._transport.set_write_buffer_limits(unsent_max, unsent_max - 1)
        while not self._is_lost and (unsent := self._unsent_bytes()) > unsent_max:
            self._report_buffers()
            if not self._is_lost and not await completes_within(self._wait(), POLL_MS):
                silent_ms = silent_ms + POLL_MS if self._unsent_bytes() == unsent else 0
            if silent_ms >= CLIENT_STALL_MS_MAX:
                self.evict()
        self._report_buffers()
        if self._is_lost or self._transport.is_closing():
            raise ConnectionResetError

    async def start_tls(self, context: ssl.SSLContext) -> None:
        """Accept an SSLRequest and complete the handshake. Raises OSError."""
        if self._input:  # a third party could have inserted it
            raise FatalError(SqlState.PROTOCOL_VIOLATION, "unencrypted data followed the TLS request")
        if self._at_eof:
            raise ConnectionResetError
        self._write(b"S")
        try:
            transport = await asyncio.get_running_loop().start_tls(self._transport, self, context, server_side=True)
            if transport is None:
                raise ConnectionResetError
        except BaseException:
            self.evict()
            raise
        self._transport, self._is_paused = transport, False

    async def close(self) -> None:
        """Send the remaining output and close the connection.

        Input is discarded for a moment first: unread input would reset the connection and destroy the last error.
        """
        self.flush()
        self._is_closing = True
        self._input.clear()
        self._set_paused(False)
        try:
            with suppress(OSError):  # the client has left, or the time is over
                async with asyncio.timeout(LINGER_MS / 1000):
                    if not self._transport.is_closing() and self._transport.can_write_eof():
                        self._transport.write_eof()
                        while not self._at_eof:
                            await self._wait()
                    self._transport.close()
                    while not self._is_lost:
                        await self._wait()
        finally:
            self.evict()
