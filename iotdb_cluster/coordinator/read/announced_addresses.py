"""Decides which addresses of nodes a client is told, in lists of nodes and in redirects.

Client libraries connect to these addresses instead of those that they were given. A wrong one makes them fail, or write
to another server, so each needs evidence that the client can use it. A client that is told none keeps its own.
With TLS, a client can use an address only if that node's certificate lists it.
"""

from __future__ import annotations

from collections.abc import Mapping

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline, messages
from iotdb_cluster.common.addresses import HostPort, format_host_ports, is_ip_address, is_loopback
from iotdb_cluster.meta.records import NodeAddress
from iotdb_cluster.rpc.handler import ClientRoute, Session
from iotdb_cluster.runtime.origins import Origin
from iotdb_cluster.runtime.world import Pool

CERTIFICATES_MS = 1_000  # how long a client waits for the other nodes to check their certificates
CERTIFIED_AGE_MS_MAX = 30_000  # certificates are renewed, and silent nodes return


def client_address(settings: Settings, address: NodeAddress) -> HostPort:
    """Return a node's address for clients: its entry in `client_addresses`, or else its own host and client port."""
    return _configured_address(settings, address) or (address.host, address.client_port)


async def announced_address(node: NodeContext, session: Session, address: NodeAddress) -> HostPort | None:
    """Return a node's address for the session's client, or None without evidence that the client can use it."""
    settings = node.settings
    candidate = client_address(settings, address)
    host = candidate[0]
    if session.route is None:  # the client only displays the address
        is_usable = not is_loopback(host) or is_loopback(session.client.rpartition(":")[0])
    elif _configured_address(settings, address) is None:
        is_usable = await _reaches_directly(node, session.route, host)
        if is_usable and session.route.is_encrypted:
            record = node.meta.state.cluster.node_at(address)
            is_usable = record is not None and (await _certified(node, session.route)).get(record.id, False)
    else:  # a configured loopback address is meant for this machine, or for the host of this container
        is_usable = not is_loopback(host) or await _origin(node, session.route) not in (Origin.NEIGHBOR, Origin.UNKNOWN)
    return candidate if is_usable else None


async def announced_nodes(node: NodeContext, session: Session) -> Mapping[int, HostPort]:
    """Return the addresses of all nodes by id, or none, because a partial list would replace the client's full one."""
    route = session.route
    addresses = {}
    for record in node.meta.state.nodes:
        if (address := await announced_address(node, session, record.address)) is not None:
            addresses[record.id] = address
        elif route is None or route.certified is None or record.id in route.certified:
            return {}
        # Otherwise the node could not be asked about its certificate. Lists omit a node that is down anyway.

    # A neighbor may be a proxy. That risk is worth taking only if the client learns of a node to fail over to.
    if route is not None and route.origin is Origin.NEIGHBOR and set(addresses.values()) == {route.local}:
        return {}
    return addresses


def serve_certificate_checks(node: NodeContext) -> None:
    """Tell other nodes whether this node's certificate for clients lists its host."""

    async def is_certified(_: None, __: Deadline) -> bool:
        tls = node.settings.credentials.client_tls
        return tls is not None and tls.files[0].certificates[0].lists_host(node.settings.address.host)

    node.calls.serve(messages.HOST_IS_CERTIFIED, is_certified)


async def _certified(node: NodeContext, route: ClientRoute) -> Mapping[int, bool]:
    """Return whether each node's certificate is known to list its host, omitting the nodes that do not respond."""
    now_ms = node.world.clock.monotonic_ms()
    if route.certified is None or now_ms - route.certified_ms > CERTIFIED_AGE_MS_MAX:
        route.certified = await node.poll(node.registered, messages.HOST_IS_CERTIFIED, CERTIFICATES_MS)
        route.certified_ms = node.world.clock.monotonic_ms()
    return route.certified


def _configured_address(settings: Settings, address: NodeAddress) -> HostPort | None:
    return settings.client_addresses.get(format_host_ports(address.host, address.client_port))


async def _reaches_directly(node: NodeContext, route: ClientRoute, host: str) -> bool:
    """Return whether the client is on the network on which the nodes reach each other, where `host` means the same."""
    if not is_ip_address(host) and not is_loopback(host):
        return False  # only the nodes may be able to resolve this name
    own_host = node.settings.address.host
    match await _origin(node, route):
        case Origin.LOCAL_CLIENT:
            listen_host = node.settings.client_listen_host
            return listen_host in ("", own_host) or {listen_host, own_host} == {"localhost", "127.0.0.1"}
        case Origin.NEIGHBOR:
            return route.local[0] == own_host and not is_loopback(host)
    return False


async def _origin(node: NodeContext, route: ClientRoute) -> Origin:
    """Return where a connection comes from. It is looked up once, when it is first needed."""
    if route.origin is None:
        origin = await node.world.workers.run(node.world.network.find_origin, route.peer, route.local, pool=Pool.SYNC)
        # Tunnels often end on one node's machine and lead to the others, which cannot inspect the process there.
        is_from_member = any(record.address.host == route.peer[0] for record in node.meta.state.nodes)
        route.origin = Origin.UNKNOWN if origin is Origin.NEIGHBOR and is_from_member else origin
    return route.origin
