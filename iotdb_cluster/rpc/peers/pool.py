"""The set of a node's outgoing connections to its peers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Sequence
from dataclasses import replace
from functools import partial

from iotdb_cluster.common.limits import (
    CONNECT_TIMEOUT_MS,
    PEER_CONNECT_WAIT_MS,
)
from iotdb_cluster.rpc.codec.idl import node
from iotdb_cluster.rpc.peers.client import PeerCheck, PeerClient, PeerTraffic
from iotdb_cluster.rpc.peers.hosts import PeerHost
from iotdb_cluster.rpc.peers.messages import (
    PeerIdentity,
)
from iotdb_cluster.rpc.peers.security import NO_SECURITY, PeerSecurity
from iotdb_cluster.runtime.world import World


class PeerPool:
    """The connections of a node to its peers: one for each (host, port, purpose, intended node)."""

    def __init__(
        self,
        world: World,
        identity: PeerIdentity,
        connect_timeout_ms: float = CONNECT_TIMEOUT_MS,
        on_peer_exit: Callable[[str, int], None] = lambda *_: None,
        security: PeerSecurity = NO_SECURITY,
    ) -> None:
        """Create an empty pool. `on_peer_exit(host, port)` is called when a peer's process is found to have ended."""
        self._connect_timeout_ms = connect_timeout_ms
        self._on_peer_exit = on_peer_exit
        self._security = security
        node()  # reads its IDL file now, not at the first connection
        self._world = world
        self._identity = identity
        self._peers: dict[tuple[str, int, str, int], PeerClient] = {}  # the node is 0 without a check
        self._hosts: dict[str, PeerHost] = {}

    def set_connect_timeout(self, timeout_ms: float) -> None:
        """Set the timeout of future connection attempts."""
        self._connect_timeout_ms = timeout_ms
        for client in self._peers.values():
            client.connect_timeout_ms = timeout_ms

    def set_identity(self, identity: PeerIdentity) -> None:
        """Announce this identity on future connections, once the node has an id; open ones keep the former."""
        self._identity = identity
        for (_, _, purpose, _), client in self._peers.items():
            client.identity = replace(identity, purpose=purpose)

    def peer(self, host: str, port: int, purpose: str, check: PeerCheck | None = None) -> PeerClient:
        """Return the client for this address, purpose and intended node, creating it on first use."""
        key = (host, port, purpose, 0 if check is None else check.target)
        client = self._peers.get(key)
        if client is None:
            identity = replace(self._identity, purpose=purpose)
            client = self._peers[key] = PeerClient(
                self._world,
                self._hosts.setdefault(host, PeerHost(self._world, host)),
                port,
                identity,
                self._connect_timeout_ms,
                partial(self._on_peer_exit, host, port),
                self._security,
                check,
            )
        return client

    async def wait_for_lookups(self, timeout_ms: float) -> bool:
        """Wait until the running lookups have ended, or for `timeout_ms`. Return False if there is none."""
        lookups = [host.lookup for host in self._hosts.values() if host.lookup is not None]
        if lookups:
            await asyncio.wait(lookups, timeout=timeout_ms / 1000)
            if attempts := [client.attempt for client in self._peers.values() if client.attempt is not None]:
                await asyncio.wait(attempts, timeout=PEER_CONNECT_WAIT_MS / 1000)
        return bool(lookups)

    def traffic(self, addresses: Container[tuple[str, int]]) -> PeerTraffic:
        """Return the total traffic to these addresses. The caller must set `connected`."""
        total = PeerTraffic()
        for (host, port, _, _), client in self._peers.items():
            if (host, port) in addresses:
                client.add_traffic(total)
        return total

    def unused(self) -> set[tuple[str, int]]:
        """Return each (host, port) in the pool that has no pending call or connection attempt."""
        used = {key[:2] for key, client in self._peers.items() if not client.unused}
        return {key[:2] for key in self._peers} - used

    async def forget(self, host: str, port: int) -> None:
        """Close and drop the connections to an address."""
        await self._drop([key for key in self._peers if key[:2] == (host, port)])

    async def forget_nodes(self, is_gone: Callable[[int], bool]) -> None:
        """Drop the unconnected clients of former members, whose address another member may still have."""
        idle = [key for key, client in self._peers.items() if client.unused and not client.connected]
        await self._drop([key for key in idle if key[3] > 0 and is_gone(key[3])])

    async def _drop(self, keys: Sequence[tuple[str, int, str, int]]) -> None:
        for client in [self._peers.pop(key) for key in keys]:
            await client.close()
        for host in [self._hosts.pop(name) for name in sorted(self._hosts.keys() - {key[0] for key in self._peers})]:
            await host.close()

    async def close(self) -> None:
        while self._peers:
            await self._drop(list(self._peers))
