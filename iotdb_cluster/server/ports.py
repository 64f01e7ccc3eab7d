"""Reserves a node's ports before it listens on them.

The default ports lie in the ephemeral range that the system uses for outgoing connections. A port cannot be bound while
another program's connection uses it, or for a minute afterwards.
"""

from __future__ import annotations

import asyncio
import errno
import itertools
import logging
import socket
import struct
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

from iotdb_cluster.common.addresses import format_host_ports
from iotdb_cluster.runtime.world import resolve_listen_address

logger = logging.getLogger(__name__)

WAIT_S = 60  # Linux keeps the port of a closed connection for this long
PAUSE_S = 0.25
_LISTEN_STATE = "0A"  # the LISTEN state in /proc/net/tcp


class HeldPorts:
    """Reserves ports with bound sockets that do not listen, so that outgoing connections cannot take them."""

    def __init__(self, addresses: Iterable[tuple[str, int]]) -> None:
        """Prepare to reserve each (host, port). An empty host means all interfaces."""
        self._missing = list(addresses)
        self._sockets: list[socket.socket] = []

    def wait(self) -> Iterator[list[str]]:
        """Try for up to a minute to reserve the ports. After each attempt, yield a message per port still in use.

        The caller must sleep for PAUSE_S between attempts. A port on which a program listens is not waited for.
        """
        end = time.monotonic() + WAIT_S
        while (lines := self._hold()) and time.monotonic() < end:
            yield lines

    async def wait_until_free(self, stop: asyncio.Future[str]) -> None:
        """Run `wait` and log what it reports; return early when `stop` is done."""
        logged: list[str] = []
        for lines in self.wait():
            if lines != logged:
                logger.warning("waiting up to %d s: %s", WAIT_S, "; ".join(lines))
                logged = lines
            await asyncio.wait([stop], timeout=PAUSE_S)
            if stop.done():
                return

    def close(self) -> None:
        while self._sockets:
            self._sockets.pop().close()

    def _hold(self) -> list[str]:
        lines, missing = [], []
        for host, port in self._missing:
            try:
                self._sockets.append(_bind(host, port))
            except OSError as error:  # other errors are reported when the node tries to listen
                other_end = connection_on(port) if error.errno == errno.EADDRINUSE else ""
                if other_end:
                    missing.append((host, port))
                    lines.append(f"port {port} is held by a connection to {other_end}")
        self._missing = missing
        return lines


def _bind(host: str, port: int) -> socket.socket:
    family, address = resolve_listen_address(host, port)
    bound = socket.socket(family)
    try:
        bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        bound.bind(address)
    except BaseException:
        bound.close()
        raise
    return bound


def port_taken(port: int) -> bool:
    """Return whether this port cannot be bound on the loopback interface."""
    try:
        _bind("127.0.0.1", port).close()
    except OSError:
        return True
    return False


def connection_on(port: int) -> str:
    """Return the remote address of a connection that uses this local port, or "" if none does or it has a listener."""
    peer = ""
    for name in ("/proc/net/tcp", "/proc/net/tcp6"):
        table = Path(name)
        for line in itertools.islice(table.read_text().splitlines(), 1, None) if table.exists() else ():
            _, local, remote, state, *_ = line.split()
            if int(local.rpartition(":")[2], 16) != port:
                continue
            if state == _LISTEN_STATE:
                return ""
            peer = _parse_address(remote)
    return peer


def _parse_address(text: str) -> str:
    """Parse an address from /proc/net/tcp: hexadecimal words in host byte order, and a hexadecimal port."""
    words, _, port = text.partition(":")
    packed = b"".join(struct.pack("=I", int(words[offset : offset + 8], 16)) for offset in range(0, len(words), 8))
    host = socket.inet_ntop(socket.AF_INET if len(packed) == 4 else socket.AF_INET6, packed)
    return format_host_ports(host, int(port, 16))
