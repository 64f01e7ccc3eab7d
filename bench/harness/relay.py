"""A TCP relay on loopback that stands for the network between two sites."""

from __future__ import annotations

import math
import socket
import threading
import time
from collections.abc import Sequence
from contextlib import suppress

from iotdb_cluster.runtime.sockets import connect

PIECE_BYTES = 16_384
CONNECT_S_MAX = 5
SEGMENT_BYTES = 1_448  # the payload of a TCP packet on Ethernet
PACKET_HEADER_BYTES = 52  # IPv4, and TCP with timestamps


class Relay:
    """Forwards each connection to the first of `targets` that accepts it, at up to `bytes_per_s` in each direction.

    The two sides must take turns. `delay_s` is added whenever the direction changes.
    """

    def __init__(self, targets: Sequence[int], bytes_per_s: float = float("inf")) -> None:
        self.targets = list(targets)
        self.bytes_per_s = bytes_per_s
        self.is_cut = False  # new connections are closed at once
        self.drops_responses = False  # requests take effect, but their connections end instead of a response
        self.connections = 0
        self.connection_s = math.inf  # after this, a connection is cut
        self.delay_s = 0.0
        self.requests = 0
        self.forwarded_bytes = 0
        self._packets = 0
        self._speakers: dict[frozenset[socket.socket], bool] = {}  # whether the last piece was part of a response
        self._sockets: set[socket.socket] = set()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, PIECE_BYTES)
        self.port: int = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    @property
    def wire_bytes(self) -> int:
        """The forwarded bytes, with the headers of their packets and of an acknowledgment for every second one."""
        return self.forwarded_bytes + PACKET_HEADER_BYTES * self._packets

    def cut(self) -> None:
        """End all connections, and refuse new ones until `is_cut` is cleared."""
        self.is_cut = True
        _shut_down(*self._sockets.copy())

    def close(self) -> None:
        self.cut()
        _shut_down(self._listener)
        self._listener.close()

    def _accept(self) -> None:
        with suppress(OSError):  # closed
            while True:
                threading.Thread(target=self._serve, args=self._listener.accept()[:1], daemon=True).start()

    def _connect(self) -> socket.socket | None:
        for port in self.targets:
            with suppress(OSError):  # that node is down
                return connect("127.0.0.1", port, CONNECT_S_MAX)
        return None

    def _serve(self, client: socket.socket) -> None:
        with client:
            if self.is_cut or (server := self._connect()) is None:
                return
            with server:
                server.settimeout(None)
                self.connections += 1
                self._sockets.update((client, server))
                responses = threading.Thread(target=self._forward, args=(server, client, True), daemon=True)
                responses.start()
                cut = threading.Timer(self.connection_s, _shut_down, (client, server))
                if math.isfinite(self.connection_s):
                    cut.start()
                self._forward(client, server, False)
                cut.cancel()
                responses.join()
                self._sockets.difference_update((client, server))
                self._speakers.pop(frozenset((client, server)), None)

    def _forward(self, source: socket.socket, target: socket.socket, is_response: bool) -> None:
        connection = frozenset((source, target))
        with suppress(OSError):  # either end is gone
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while (piece := source.recv(PIECE_BYTES)) and not (self.is_cut or (is_response and self.drops_responses)):
                if self._speakers.get(connection) is not is_response:
                    self._speakers[connection] = is_response
                    self.requests += not is_response
                    time.sleep(self.delay_s)
                time.sleep(len(piece) / self.bytes_per_s)
                segments = math.ceil(len(piece) / SEGMENT_BYTES)
                self._packets += segments + math.ceil(segments / 2)
                self.forwarded_bytes += len(piece)
                target.sendall(piece)
        _shut_down(source, target)


def _shut_down(*sockets: socket.socket) -> None:
    for item in sockets:
        with suppress(OSError):  # already closed
            item.shutdown(socket.SHUT_RDWR)
