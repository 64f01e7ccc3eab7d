"""Connections to other nodes, one per kind of traffic, and the four ports that this node serves to them."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Protocol

from iotdb_cluster.cluster.config import NodeAddress, Settings
from iotdb_cluster.cluster.multiraft import Channel
from iotdb_cluster.cluster.transport.calls import Calls, Deadline
from iotdb_cluster.cluster.transport.failures import error_response, success_response, unwrap_response
from iotdb_cluster.cluster.transport.introductions import ANY_MEMBER, Introduction
from iotdb_cluster.cluster.transport.messages import OPEN_TO_NON_MEMBERS
from iotdb_cluster.cluster.transport.methods import PeerMethod, encode_body
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.packing import Buffer
from iotdb_cluster.rpc.peers.client import PeerClient, PeerTraffic
from iotdb_cluster.rpc.peers.messages import PeerIdentity
from iotdb_cluster.rpc.peers.pool import PeerPool
from iotdb_cluster.rpc.peers.security import NO_SECURITY, PeerSecurity
from iotdb_cluster.rpc.peers.server import PeerHandler, PeerResponse, PeerServer
from iotdb_cluster.runtime.world import World

SWEEP_MS = 60_000  # between two searches for connections to addresses that are no longer members
BY_ADDRESS_AGE_MS_MAX = 3_000  # then a connection by address is replaced, since another node may have that address
_TIMEOUT = struct.Struct(">I")  # in front of each call's body: the caller's timeout in ms
_PORTS: dict[Channel, Callable[[NodeAddress], int]] = {
    Channel.META: lambda address: address.meta_port,
    Channel.META_HEARTBEAT: lambda address: address.meta_port + 1,
    Channel.DATA: lambda address: address.data_port,
    Channel.DATA_HEARTBEAT: lambda address: address.data_port + 1,
    Channel.SNAPSHOT: lambda address: address.data_port,
    Channel.PING: lambda address: address.data_port,
}
_SERVED = (Channel.META, Channel.META_HEARTBEAT, Channel.DATA, Channel.DATA_HEARTBEAT)


def security_of(settings: Settings) -> PeerSecurity:
    """Return the security options for peer connections. They follow later reloads of the settings."""
    credentials = settings.credentials
    return PeerSecurity(
        credentials.cluster_secret,
        lambda: settings.internal_security_optional,
        credentials.internal_tls,
        own_user_only=not credentials.authenticates_peers,
    )


class PeerGate(Protocol):
    """A check that must succeed for a peer before this node sends it anything else."""

    cleared: set[int]  # the peers for which it has succeeded

    def check(self, node: int, channel: Channel) -> asyncio.Task[str]:
        """Run the check unless it is running. The task returns why it failed, or an empty string."""
        ...


class MemberVerifier(Protocol):
    """What a node knows about its cluster, as far as outgoing connections need it."""

    def introduce(self, target: int) -> Introduction:
        """Return this node's introduction for a connection to `target`."""

    def confirm(self, target: int, called: Introduction) -> None:
        """Raise CallerError unless the node that has responded is `target`."""


@dataclass(frozen=True, slots=True)
class _MemberCheck:
    """The `PeerCheck` for a member."""

    verifier: MemberVerifier
    target: int

    def introduction(self) -> bytes:
        return self.verifier.introduce(self.target).encode()

    def confirm(self, introduction: bytes) -> None:
        if not introduction:
            raise CallerError(
                Status.NO_CONNECTION,
                "the node at this address is older than release 0.7.0: upgrade it, unless it is of another cluster",
            )
        self.verifier.confirm(self.target, Introduction.decode(introduction))


class NodePeers:
    """The outgoing connections to other nodes, by node id. Addresses come from meta, or at first from the seed list."""

    def __init__(
        self,
        world: World,
        identity: PeerIdentity,
        address_of: Callable[[int], NodeAddress | None],
        connect_timeout_ms: float,
        security: PeerSecurity = NO_SECURITY,
        verifier: MemberVerifier | None = None,
    ) -> None:
        """Create no connection yet. A tool has no `verifier`, and accepts any node at an address."""
        self._verifier = verifier
        self._pool = PeerPool(world, identity, connect_timeout_ms, self._on_port_closed, security)
        self._address_of = address_of
        self._unknown_node = "first start"  # the purpose of connections to nodes whose id is not known
        # (host, port) -> the node that was last sent Raft batches there
        self._node_by_endpoint: dict[tuple[str, int], int] = {}
        self._clients: dict[tuple[int, Channel], tuple[NodeAddress, PeerClient]] = {}  # cache, by node
        self.blocked: set[int] = set()  # nodes with which no Raft messages are exchanged, and that are not called
        self.gate: PeerGate | None = None
        # called with the id of a node whose process has ended
        self.on_node_down: Callable[[int], None] = lambda _: None

    def _on_port_closed(self, host: str, port: int) -> None:
        node = self._node_by_endpoint.pop((host, port), 0)
        if node:
            self.on_node_down(node)

    def identify(self, identity: PeerIdentity) -> None:
        self._pool.set_identity(identity)
        self._unknown_node = "by address"

    def set_connect_timeout(self, timeout_ms: float) -> None:
        """Set the timeout of future connection attempts."""
        self._pool.set_connect_timeout(timeout_ms)

    def _peer(self, node: int, channel: Channel) -> PeerClient | None:
        """Return the connection to a node's present address; None if that is unknown or the node is blocked."""
        address = self._address_of(node)
        if address is None or node in self.blocked:
            return None
        cached = self._clients.get((node, channel))
        if cached is None or cached[0] is not address:
            client = self._pool.peer(address.host, _PORTS[channel](address), channel.value, self._check(node))
            cached = self._clients[node, channel] = address, client
        return cached[1]

    def _check(self, target: int) -> _MemberCheck | None:
        return None if self._verifier is None else _MemberCheck(self._verifier, target)

    def problem(self, node: int) -> Finding | None:
        """Return why there is no connection to a node, if the cause is DNS or the node that responds at its address."""
        peer = self._peer(node, Channel.META)
        return None if peer is None else peer.problem()

    async def wait_for_lookups(self, timeout_ms: float) -> bool:
        """Wait for the connections whose host is being looked up. Return False if there is none."""
        return await self._pool.wait_for_lookups(timeout_ms)

    def send_raft(self, node: int, channel: Channel, batch: bytes) -> bool:
        """Send a batch of Raft messages. Return False if it was dropped, which Raft tolerates."""
        peer = self._peer(node, channel)
        if peer is None:
            return False
        if self.gate is not None and node not in self.gate.cleared:
            self.gate.check(node, channel)
            return False
        self._node_by_endpoint[peer.host, peer.port] = node
        return peer.send(batch)

    async def call(self, node: int, channel: Channel, method: str, body: Buffer, timeout_ms: float) -> memoryview:
        """Call a method on another node and return the response's bytes. See `Peers.call` for the errors."""
        if self.gate is not None and node not in self.gate.cleared:
            timeout_ms -= await _pass_gate(self.gate, node, channel, timeout_ms)
        return await self.call_unchecked(node, channel, method, body, timeout_ms)

    async def call_unchecked(
        self, node: int, channel: Channel, method: str, body: Buffer, timeout_ms: float
    ) -> memoryview:
        """Call a method like `call`, even if the `gate` has not cleared the node."""
        peer = self._peer(node, channel)
        if peer is None:
            if node in self.blocked:
                raise CallerError(Status.NO_CONNECTION, f"node {node} is down or runs an older release")
            raise CallerError(Status.NO_CONNECTION, f"the address of node {node} is not known")
        return await _call(peer, method, body, timeout_ms)

    def traffic(self, node: int) -> PeerTraffic:
        """Return the traffic counters for a node's current address.

        The node counts as connected if the meta channel is, which carries continuous gossip.
        """
        address = self._address_of(node)
        if address is None:
            return PeerTraffic()
        counters = self._pool.traffic({(address.host, port(address)) for port in _PORTS.values()})
        peer = self._peer(node, Channel.META)
        counters.connected = peer is not None and peer.connected
        return counters

    async def call_address[RequestT, ResponseT](
        self, address: NodeAddress, method: PeerMethod[RequestT, ResponseT], request: RequestT, timeout_ms: float
    ) -> ResponseT:
        """Call the node at an address whose node id is not known yet.

        It uses a separate connection, because a connection keeps the identity that was announced when it was opened.
        Only members are called, except with the methods in `OPEN_TO_NON_MEMBERS`, whose callers check the response.
        """
        check = None if method.name in OPEN_TO_NON_MEMBERS else self._check(ANY_MEMBER)
        peer = self._pool.peer(address.host, address.meta_port, self._unknown_node, check)
        try:
            return method.decode_response(await _call(peer, method.name, encode_body(request), timeout_ms))
        except CallerError as error:
            refusal = peer.refusal
            if error.code != Status.NO_CONNECTION or refusal is None or refusal.code != Status.START_UP_ERROR:
                raise
            raise refusal from None  # a retry would be refused as well
        finally:
            if self._verifier is not None:
                peer.renew(BY_ADDRESS_AGE_MS_MAX)

    async def sweep_forever(self, members: Callable[[], Iterable[NodeAddress]]) -> None:
        """Periodically close idle connections to addresses that no member has had for two sweeps.

        One sweep is not enough: the last message, such as the notice that the node was removed, may still be in flight.
        """
        candidates: set[tuple[str, int]] = set()
        while True:
            await asyncio.sleep(SWEEP_MS / 1000)
            current = {(address.host, port(address)) for address in members() for port in _PORTS.values()}
            before, candidates = candidates, self._pool.unused() - current
            for host, port_number in sorted(candidates & before):
                self._node_by_endpoint.pop((host, port_number), None)
                self._clients.clear()
                await self._pool.forget(host, port_number)
            self._clients.clear()
            await self._pool.forget_nodes(lambda node: self._address_of(node) is None)

    async def close(self) -> None:
        await self._pool.close()
        self._clients.clear()


async def _pass_gate(gate: PeerGate, node: int, channel: Channel, timeout_ms: float) -> float:
    """Wait until the gate has cleared a node, and return the milliseconds that this took. Raises CallerError 706."""
    loop, check = asyncio.get_running_loop(), gate.check(node, channel)
    began_s = loop.time()
    await asyncio.wait([check], timeout=timeout_ms / 1000)
    if node not in gate.cleared:
        reason = check.result() if check.done() and not check.cancelled() and not check.exception() else ""
        raise CallerError(Status.NO_CONNECTION, reason or f"node {node} has not responded since this node started")
    return (loop.time() - began_s) * 1000


async def _call(peer: PeerClient, method: str, body: Buffer, timeout_ms: float) -> memoryview:
    prefix = _TIMEOUT.pack(min(max(1, int(timeout_ms)), 0xFFFFFFFF))
    return unwrap_response(await peer.call(method, [prefix, body], max(1.0, timeout_ms)))


class PeerPorts:
    """The four listening ports: calls are served on the meta and data ports, Raft batches on all four."""

    def __init__(
        self,
        world: World,
        calls: Calls,
        on_raft: Callable[[PeerIdentity, memoryview], None],
        admit: Callable[[PeerIdentity], bytes],
        fault: Callable[[BaseException], None],
        security: PeerSecurity = NO_SECURITY,
        is_member: Callable[[PeerIdentity], bool] = lambda _: True,
    ) -> None:
        """Create the servers. A peer that fails `is_member` may only call the methods in `OPEN_TO_NON_MEMBERS`."""
        self._world = world
        self._is_member = is_member
        methods = {name: self._make_handler(name, calls) for name in PeerMethod.names}
        self._servers = {
            channel: PeerServer(
                world,
                methods if "heartbeat" not in channel.value else {},
                on_raft,
                admit,
                fault,
                PeerMethod.reads,
                security,
            )
            for channel in _SERVED
        }

    def _make_handler(self, name: str, calls: Calls) -> PeerHandler:
        is_read = name in PeerMethod.reads

        async def serve(identity: PeerIdentity, body: memoryview) -> PeerResponse:
            (timeout_ms,) = _TIMEOUT.unpack_from(body)
            try:
                if name not in OPEN_TO_NON_MEMBERS and not self._is_member(identity):
                    raise CallerError(
                        Status.START_UP_ERROR,
                        f"only members of this cluster may request {name!r}: cluster_name must be the same on all "
                        "nodes, and a node whose directories were emptied must be replaced (iotdb add --replace)",
                    )
                deadline = Deadline(self._world, timeout_ms)
                if not is_read:
                    return success_response(await calls.dispatch(name, body[_TIMEOUT.size :], deadline))
                async with asyncio.timeout(timeout_ms / 1000):
                    return success_response(await calls.dispatch(name, body[_TIMEOUT.size :], deadline))
            except CallerError as error:
                return error_response(error)
            except TimeoutError:
                return error_response(CallerError(Status.TIME_OUT, f"timed out during {name!r}"))

        return serve

    async def start(self, host: str, address: NodeAddress) -> None:
        """Listen on all four ports; raises OSError naming a port that is in use."""
        for channel, server in self._servers.items():
            await server.start(host, _PORTS[channel](address))

    def demand_security(self) -> None:
        """Close the connections on all four ports that lack the secret or TLS, if these are no longer optional."""
        for server in self._servers.values():
            server.enforce_security()

    async def close(self) -> None:
        for server in self._servers.values():
            await server.close()
