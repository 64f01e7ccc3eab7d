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
import time
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from iotdb_cluster.common.addresses import format_host_ports
from iotdb_cluster.runtime import names
from iotdb_cluster.runtime.origins import parse_proc_address
from iotdb_cluster.runtime.tasks import cancel_and_wait
from iotdb_cluster.runtime.world import resolve_listen_address

logger = logging.getLogger(__name__)

WAIT_S = 60  # Linux keeps the port of a closed connection for this long
OPEN_CONNECTION_WAIT_S = 5  # a connection that stays open for this long may never close
PAUSE_S = 0.25
_LISTEN_STATE = "0A"  # the LISTEN state in /proc/net/tcp
_OPEN_STATES = ("01", "08")  # ESTABLISHED and CLOSE_WAIT, which last until the program closes the connection


class _Connection(NamedTuple):
    """A connection that uses a local port. One that is not open releases the port within `WAIT_S`."""

    remote: str
    is_open: bool


class HeldPorts:
    """Reserves ports with bound sockets that do not listen, so that outgoing connections cannot take them."""

    def __init__(self, addresses: Iterable[tuple[str, int]], brief: Collection[int] = ()) -> None:
        """Prepare to reserve each (host, port). An empty host means all interfaces.

        For the ports in `brief`, a connection that stays open is waited for only `OPEN_CONNECTION_WAIT_S`.
        """
        self._missing = list(addresses)
        self._brief = brief
        self._sockets: list[socket.socket] = []

    def wait(self) -> Iterator[list[str]]:
        """Try for up to a minute to reserve the ports. After each attempt, yield a message per port still in use.

        The caller must sleep for PAUSE_S between attempts. A port on which a program listens is not waited for.
        """
        began_s = time.monotonic()
        while (lines := self._hold(time.monotonic() - began_s)) and time.monotonic() < began_s + WAIT_S:
            yield lines

    async def wait_until_free(self, stop: asyncio.Future[str]) -> None:
        """Run `wait` and log what it reports; return early when `stop` is done."""
        await self._resolve_hosts(stop)
        if stop.done():
            return
        logged: list[str] = []
        for lines in self.wait():
            if lines != logged:
                logger.warning("waiting up to %d s: %s", WAIT_S, "; ".join(lines))
                logged = lines
            await asyncio.wait([stop], timeout=PAUSE_S)
            if stop.done():
                return

    async def _resolve_hosts(self, stop: asyncio.Future[str]) -> None:
        """Look up the hosts without blocking the loop. One that fails is reported when the node tries to listen."""
        lookups = {host: asyncio.create_task(names.resolve(host)) for host in dict(self._missing) if host}
        try:
            for host, lookup in lookups.items():
                awaited: list[asyncio.Future[Any]] = [lookup, stop]
                await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)
                if lookup.done() and lookup.exception() is not None:
                    self._missing = [address for address in self._missing if address[0] != host]
        finally:
            await cancel_and_wait(*lookups.values())

    def close(self) -> None:
        while self._sockets:
            self._sockets.pop().close()

    def _hold(self, waited_s: float) -> list[str]:
        lines, missing = [], []
        for host, port in self._missing:
            try:
                self._sockets.append(_bind(host, port))
            except OSError as error:  # other errors are reported when the node tries to listen
                holder = _holder_of(port) if error.errno == errno.EADDRINUSE else None
                if holder is None or (holder.is_open and port in self._brief and waited_s >= OPEN_CONNECTION_WAIT_S):
                    continue
                missing.append((host, port))
                lines.append(f"port {port} is held by a connection to {holder.remote}")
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
    holder = _holder_of(port)
    return "" if holder is None else holder.remote


def _holder_of(port: int) -> _Connection | None:
    """Return a connection that uses this local port, preferably an open one. Return None if it has a listener."""
    holder = None
    for name in ("/proc/net/tcp", "/proc/net/tcp6"):
        table = Path(name)
        for line in itertools.islice(table.read_text().splitlines(), 1, None) if table.exists() else ():
            _, local, remote, state, *_ = line.split()
            if int(local.rpartition(":")[2], 16) != port:
                continue
            if state == _LISTEN_STATE:
                return None
            if holder is None or not holder.is_open:
                holder = _Connection(format_host_ports(*parse_proc_address(remote)), state in _OPEN_STATES)
    return holder
