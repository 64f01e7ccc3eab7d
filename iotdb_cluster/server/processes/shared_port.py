"""The supervisor's side of a shared port: it accepts connections and passes their file descriptors to the processes.

A client's traffic never passes through the supervisor. Compared with SO_REUSEPORT or an inherited listener, this
spreads even a few long-lived connections evenly, skips processes that are starting or hung, and keeps other servers
from binding the port.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import zlib
from collections import deque
from collections.abc import Collection
from contextlib import suppress

from iotdb_cluster.runtime.world import listening_socket

logger = logging.getLogger(__name__)

PICKUP_S_MAX = 1.0  # a connection that its process has not picked up by then goes to the next one
RETRY_S = 0.05  # while every channel is full
ACCEPT_PAUSE_S = 1.0  # after accept() has failed, usually for lack of file descriptors


def preference(accepting: Collection[int], serving: Collection[int], first: int) -> list[int]:
    """Order the processes for a connection: cyclically from number `first`, but those that serve before the rest."""
    return sorted(accepting, key=lambda number: (number not in serving, number < first, number))


class _Channel:
    """Carries connections to one process. The supervisor keeps both ends, so it can take queued connections back."""

    def __init__(self) -> None:
        self.sender, self.receiver = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.sender.setblocking(False)
        self.receiver.setblocking(False)
        self.deadline: asyncio.TimerHandle | None = None

    def is_empty(self) -> bool:
        try:
            self.receiver.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return True
        return False

    def drain(self) -> list[socket.socket]:
        self.cancel_deadline()
        connections: list[socket.socket] = []
        with suppress(BlockingIOError):
            while True:
                connections += [
                    socket.socket(fileno=descriptor) for descriptor in socket.recv_fds(self.receiver, 1, 1)[1]
                ]
        return connections

    def cancel_deadline(self) -> None:
        if self.deadline is not None:
            self.deadline.cancel()
            self.deadline = None


class SharedPort:
    """A port whose connections the supervisor distributes among its processes.

    It listens only while a process accepts connections, so that clients of a dead machine fail over at once.

    `serving` is the supervisor's live collection of the processes that serve. With `sticky`, connections from one IP
    address go to the same process; otherwise the processes take turns.
    """

    def __init__(self, address: tuple[str, int], count: int, serving: Collection[int], *, sticky: bool = False) -> None:
        self._address = address
        self._serving = serving
        self._sticky = sticky
        self._loop = asyncio.get_running_loop()
        self._channels = {number: _Channel() for number in range(1, count + 1)}
        self._accepting: set[int] = set()
        self._listener: socket.socket | None = None
        self._last = 0
        # Connections with their preferred process (0: the next in turn). Nothing is accepted while any wait here.
        self._waiting: deque[tuple[socket.socket, int]] = deque()
        self._pause: asyncio.TimerHandle | None = None

    def channel_of(self, number: int) -> int:
        """Return the file descriptor from which a process receives its connections."""
        return self._channels[number].receiver.fileno()

    def add(self, number: int) -> None:
        """Start sending connections to a process. Raises OSError if the port is taken."""
        if self._listener is None:
            self._listener = listening_socket(*self._address)
            self._loop.add_reader(self._listener, self._accept)
        self._accepting.add(number)

    def remove(self, number: int) -> None:
        """Stop sending connections to a process, and redistribute those that it has not picked up."""
        self._accepting.discard(number)
        if not self._accepting and self._listener is not None:
            self._loop.remove_reader(self._listener)
            self._listener.close()
            self._listener = None
        self._take_back(number)

    def close(self) -> None:
        self._accepting.clear()
        for number, channel in self._channels.items():
            self.remove(number)
            channel.sender.close()
            channel.receiver.close()
        if self._pause is not None:
            self._pause.cancel()

    def _accept(self) -> None:
        if self._listener is None:
            return
        try:
            connection, peer = self._listener.accept()
        except BlockingIOError, ConnectionAbortedError:
            return
        except OSError as error:
            logger.error("port %d is not accepting connections for %.0f s: %s", self._address[1], ACCEPT_PAUSE_S, error)
            self._pause_for(ACCEPT_PAUSE_S)
            return
        first = zlib.crc32(peer[0].encode()) % len(self._channels) + 1 if self._sticky else 0
        self._waiting.append((connection, first))
        self._dispatch()

    def _take_back(self, number: int) -> None:
        self._waiting.extend((connection, number + 1) for connection in self._channels[number].drain())
        self._dispatch()

    def _dispatch(self) -> None:
        while self._waiting:
            connection, first = self._waiting[0]
            order = preference(self._accepting, self._serving, first or self._last + 1)
            receiver = next((number for number in order if self._send(number, connection)), None)
            if receiver is None and order:
                self._pause_for(RETRY_S)
                return
            if receiver is not None and not first:
                self._last = receiver
            self._waiting.popleft()
            connection.close()

    def _send(self, number: int, connection: socket.socket) -> bool:
        channel = self._channels[number]
        if channel.is_empty():
            channel.cancel_deadline()
        try:
            socket.send_fds(channel.sender, [b"c"], [connection.fileno()])
        except OSError:  # the channel is full, or too many descriptors are in flight
            return False
        if channel.deadline is None:
            channel.deadline = self._loop.call_later(PICKUP_S_MAX, self._take_back, number)
        return True

    def _pause_for(self, seconds: float) -> None:
        if self._listener is not None:
            self._loop.remove_reader(self._listener)
        if self._pause is None:
            self._pause = self._loop.call_later(seconds, self._resume)

    def _resume(self) -> None:
        self._pause = None
        if self._listener is not None:
            self._loop.add_reader(self._listener, self._accept)
        self._dispatch()
