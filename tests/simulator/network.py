"""An in-memory network of ordered stream connections, which can be delayed, stalled and cut.

As in TCP, packet loss causes a stall or a broken connection, never a hole in the stream. Connections are independent,
so data on one may overtake data on another. A blocked direction stalls its data and prevents new connections. A
connection that stalls for too long breaks.
"""

from __future__ import annotations

import asyncio
import errno
import os
import random
import ssl
from collections.abc import Callable, Iterable
from contextvars import Context, copy_context
from dataclasses import dataclass
from itertools import count
from typing import Any

from iotdb_cluster.common.addresses import HostPort
from iotdb_cluster.common.errors import check
from iotdb_cluster.runtime.origins import Origin
from iotdb_cluster.runtime.tls import Tls
from tests.simulator.loop import RESOLUTION_S, VirtualLoop
from tests.simulator.names import SimulatedNames
from tests.simulator.transport import InFlightData, NetworkFaults, SimulatedTransport

_WILDCARDS = ("", "0.0.0.0", "::")
_LOOPBACK = ("127.0.0.1", "localhost", "::1")


@dataclass(slots=True)
class _Listener:
    node: str
    host: str
    port: int
    factory: Callable[[], asyncio.BaseProtocol]
    context: Context
    network: SimulatedNetwork

    async def close(self) -> None:
        self.network.remove(self)

    def accepts(self, host: str, port: int) -> bool:
        if port != self.port:
            return False
        if host in (self.node, self.host):
            return True
        return host in _LOOPBACK and (self.host in _WILDCARDS or self.host in _LOOPBACK)


class SimulatedNetwork:
    """The network between all nodes. A node is reached at its name, at the host it listens on, and at loopback."""

    def __init__(self, loop: VirtualLoop, rng: random.Random, trace: Callable[..., None]) -> None:
        self.loop = loop
        self.random = rng
        self.trace = trace
        self.faults = NetworkFaults()
        self.names = SimulatedNames(trace)
        self.servers: set[str] = set()  # the nodes that are not clients
        # For access checks, all nodes count as one user of one machine, except for these:
        self.other_machines: set[str] = set()
        self.other_users: set[str] = set()
        self.round_trip_ms = 0.0  # added between any two servers
        self._listeners: list[_Listener] = []
        self._blocked: dict[tuple[str, str], dict[frozenset[int], int]] = {}  # link -> ports (empty: all) -> count
        self._slow: dict[tuple[str, str], tuple[float, float]] = {}
        self._transports: dict[SimulatedTransport, None] = {}  # open endpoints, in order of creation
        self._ports = count(50_000)
        self._connections = 0

    def for_node(self, node: str) -> NodeNetwork:
        return NodeNetwork(self, node)

    # --- faults -------------------------------------------------------------------------------------------------------
    def block(self, source: str, target: str, ports: Iterable[int] = ()) -> None:
        """Block traffic from `source` to `target`; the other direction stays open.

        With `ports`, only connections to these ports are affected, whichever end opened them. Blocks nest.
        """
        self.trace("network", "block", source, target, *ports)
        port_set = frozenset(ports)
        blocks = self._blocked.setdefault((source, target), {})
        blocks[port_set] = blocks.get(port_set, 0) + 1

    def unblock(self, source: str, target: str, ports: Iterable[int] = ()) -> None:
        """Undo one call of `block` with the same arguments, if there was one."""
        self.trace("network", "unblock", source, target, *ports)
        port_set = frozenset(ports)
        blocks = self._blocked.get((source, target), {})
        remaining = blocks.pop(port_set, 0) - 1
        if remaining > 0:
            blocks[port_set] = remaining
        self._wake()

    def partition(self, *groups: Iterable[str]) -> None:
        """Block both directions between all nodes that are in different groups."""
        sides = [list(group) for group in groups]
        for side in sides:
            for other in sides:
                if side is not other:
                    for source in side:
                        for target in other:
                            self.block(source, target)

    def heal(self) -> None:
        """Remove all blocks and all extra link delays."""
        self.trace("network", "heal")
        self._blocked.clear()
        self._slow.clear()
        self._wake()

    def is_blocked(self, source: str, target: str, port: int) -> bool:
        blocks = self._blocked.get((source, target))
        return blocks is not None and any(not ports or port in ports for ports in blocks)

    def has_blocks(self, source: str, target: str) -> bool:
        """Return whether traffic from `source` to `target` is blocked on any port."""
        return bool(self._blocked.get((source, target)))

    def slow_link(self, source: str, target: str, delay_ms: tuple[float, float] | None) -> None:
        """Add a random delay in this range to traffic from `source` to `target`; None removes it."""
        self.trace("network", "slow link", source, target, delay_ms)
        if delay_ms is None:
            self._slow.pop((source, target), None)
        else:
            self._slow[source, target] = delay_ms

    def drop_connections(self, node: str) -> None:
        """Reset every connection of a node. Each endpoint is notified in the context of its own node."""
        self.trace("network", "drop", node)
        for transport in list(self._transports):
            if transport.node == node or transport.peer_node == node:
                reset = ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET))
                self.loop.call_soon(transport.break_now, reset, context=transport.context)

    def kill(self, node: str) -> None:
        """Remove a crashed node's listeners and endpoints silently. Its peers see a reset after a random delay."""
        self.trace("network", "kill", node)
        self._listeners = [listener for listener in self._listeners if listener.node != node]
        late_ms = self.random.choice((5.0, 3_000.0))
        for transport in list(self._transports):
            if transport.node == node:
                transport.close_silently()
            elif transport.peer_node == node:
                delay = self.random.uniform(0.0, late_ms) / 1000 + self.link_delay_ms(node, transport.node)[1] / 1000
                reset = ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET))
                self.loop.call_later(delay, transport.break_now, reset, context=transport.context)

    def _wake(self) -> None:
        for transport in list(self._transports):
            transport.retry_delivery()

    # --- connections --------------------------------------------------------------------------------------------------
    def remove(self, listener: _Listener) -> None:
        if listener in self._listeners:
            self._listeners.remove(listener)

    def forget(self, transport: SimulatedTransport) -> None:
        self._transports.pop(transport, None)

    def endpoint_count(self, node: str) -> int:
        """Return the number of connection endpoints that a node has open."""
        return sum(transport.node == node for transport in self._transports)

    @property
    def open_endpoints(self) -> int:
        """The number of open connection endpoints in the whole network."""
        return len(self._transports)

    def listen(self, node: str, host: str, port: int, factory: Callable[[], asyncio.BaseProtocol]) -> _Listener:
        if port == 0:
            port = next(self._ports)
        for other in self._listeners:
            if other.port == port and (other.node == node or (host == other.host and host not in _WILDCARDS)):
                raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE), f"{host}:{port}")
        listener = _Listener(node, host, port, factory, copy_context(), self)
        self._listeners.append(listener)
        self.trace("network", "listen", node, host, port)
        return listener

    def link_delay_ms(self, source: str, target: str) -> tuple[float, float]:
        """Return the range of the delay that one direction of a link adds to that of the whole network."""
        low, high = self._slow.get((source, target), (0.0, 0.0))
        if source != target and source in self.servers and target in self.servers:
            return low + self.round_trip_ms / 2, high + self.round_trip_ms / 2
        return low, high

    def delay_s(self, source: str = "", target: str = "") -> float:
        low, high = self.faults.delay_ms
        delay = low + (high - low) * self.random.random()
        if (self._slow or self.round_trip_ms) and any(extra_ms := self.link_delay_ms(source, target)):
            delay += self.random.uniform(*extra_ms)
        return delay / 1000

    async def connect(
        self, node: str, host: str, port: int, factory: Callable[[], asyncio.BaseProtocol], timeout_ms: float
    ) -> tuple[asyncio.BaseTransport, asyncio.BaseProtocol]:
        host = self.names.host_at(host)
        deadline = self.loop.time() + timeout_ms / 1000
        await asyncio.sleep(self.delay_s(node, host))
        while True:
            listener = self._listener(node, host, port)
            if listener is None or not (
                self.is_blocked(node, listener.node, port) or self.is_blocked(listener.node, node, port)
            ):
                break
            remaining = deadline - self.loop.time()
            if remaining <= RESOLUTION_S:  # a shorter sleep may not advance the clock
                self.trace("network", "connect", node, host, port, "times out")
                raise OSError(errno.ETIMEDOUT, f"no response from {host}:{port} within {timeout_ms:.0f} ms")
            await asyncio.sleep(min(remaining, 0.2))
        if listener is None:
            self.trace("network", "connect", node, host, port, "refused")
            raise ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED), f"{host}:{port}")
        client_end = self._create_connection(node, host, port, factory, listener)
        try:
            await asyncio.sleep(self.delay_s(listener.node, node))
        except asyncio.CancelledError:
            client_end.abort()  # as asyncio does: the caller never gets this connection
            raise
        if client_end.is_closing() and client_end.broken:
            raise ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET))
        return client_end, client_end.get_protocol()

    def _listener(self, node: str, host: str, port: int) -> _Listener | None:
        listeners = [listener for listener in self._listeners if listener.accepts(host, port)]
        # Several nodes may listen on the same loopback port; a node then connects to itself.
        listeners.sort(key=lambda listener: listener.node != node)
        return listeners[0] if listeners else None

    def _create_connection(
        self, node: str, host: str, port: int, factory: Callable[[], asyncio.BaseProtocol], listener: _Listener
    ) -> SimulatedTransport:
        self._connections += 1
        client_address, server_address = (node, next(self._ports)), (host, port)
        to_server, to_client = InFlightData(), InFlightData()
        client_end = SimulatedTransport(
            self, node, listener.node, copy_context(), to_server, to_client, client_address, server_address
        )
        server_end = SimulatedTransport(
            self, listener.node, node, listener.context.copy(), to_client, to_server, server_address, client_address
        )
        client_end.number = server_end.number = self._connections
        client_end.port = server_end.port = port
        client_end.peer, server_end.peer = server_end, client_end
        self._transports[client_end] = None
        self._transports[server_end] = None
        self.trace("network", "connected", node, listener.node, port)
        client_end.begin(factory)
        self.loop.call_soon(server_end.begin, listener.factory, context=server_end.context)
        return client_end


class NodeNetwork:
    """The network as one node sees it; implements `world.Network`."""

    def __init__(self, network: SimulatedNetwork, node: str) -> None:
        self._network = network
        self._node = node

    def uses_reserved_descriptor(self, _: asyncio.BaseTransport) -> bool:
        """Return False: a simulated node never runs out of file descriptors."""
        return False

    def find_origin(self, peer: HostPort, local: HostPort) -> Origin:
        """Classify a connection. The simulated network has no routers or relays."""
        return Origin.LOCAL_CLIENT if peer[0] in (self._node, local[0]) else Origin.NEIGHBOR

    def is_own_address(self, host: str) -> bool:
        return host == self._node or self._network.other_machines.isdisjoint((host, self._node))

    def is_own_user(self, transport: asyncio.BaseTransport) -> bool:
        host = transport.get_extra_info("peername")[0]
        return self.is_own_address(host) and host not in self._network.other_users

    def has_unacknowledged_data(self, transport: asyncio.WriteTransport) -> bool:
        return transport.get_write_buffer_size() > 0

    async def listen(
        self, host: str, port: int, factory: Callable[[], asyncio.BaseProtocol], tls: Tls | None = None
    ) -> Any:
        check(tls is None, "there is no TLS in the simulation")
        return self._network.listen(self._node, host, port, factory)

    async def resolve(self, host: str) -> list[str]:
        return await self._network.names.resolve(host)

    async def connect(
        self,
        host: str,
        port: int,
        factory: Callable[[], asyncio.BaseProtocol],
        timeout_ms: float,
        tls: ssl.SSLContext | None = None,
        server_name: str | None = None,
    ) -> tuple[asyncio.BaseTransport, asyncio.BaseProtocol]:
        check(tls is None and server_name is None, "there is no TLS in the simulation")
        check(timeout_ms >= 0, "invalid timeout of %s ms", timeout_ms)
        return await self._network.connect(self._node, host, port, factory, timeout_ms)
