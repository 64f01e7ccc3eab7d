"""The addresses that clients are told, depending on where their connections come from."""

import asyncio
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from iotdb_cluster.coordinator.read.announced_addresses import announced_nodes
from iotdb_cluster.meta.records import NodeAddress
from iotdb_cluster.rpc.handler import ClientRoute, Session
from iotdb_cluster.runtime.origins import Origin

PORT = 7_000
LAN = ["10.0.0.1", "10.0.0.2"]
LOOPBACK = ["127.0.0.1", "127.0.0.2"]
NAMES = ["node1", "node2"]
PUBLIC = ["db1.example.com", "db2.example.com"]


def announced_hosts(
    hosts: Sequence[str],
    origin: Origin | None,
    mapped: Sequence[str] = (),
    peer: str = "10.0.0.9",
    local: str = "10.0.0.1",
    listen: str = "",
) -> list[str]:
    """Return what the node at the first of `hosts` announces. Without `origin`, the client follows no addresses."""
    records = [SimpleNamespace(id=number, address=NodeAddress(host, 1, 2, PORT)) for number, host in enumerate(hosts)]
    mapping = {f"{host}:{PORT}": (public, PORT) for host, public in zip(hosts, mapped, strict=False)}
    workers = SimpleNamespace(run=lambda work, *arguments, **_: asyncio.to_thread(work, *arguments))
    node: Any = SimpleNamespace(
        settings=SimpleNamespace(address=records[0].address, client_addresses=mapping, client_listen_host=listen),
        meta=SimpleNamespace(state=SimpleNamespace(nodes=records)),
        world=SimpleNamespace(workers=workers, network=SimpleNamespace(find_origin=lambda *_: origin)),
    )
    route = ClientRoute((peer, 1), (local, PORT)) if origin else None
    session = Session(1, "root", "Z", f"{peer}:1", route=route)
    return [host for host, _ in asyncio.run(announced_nodes(node, session)).values()]


@pytest.mark.parametrize(
    ("hosts", "mapped", "recipients"),
    [
        (LAN, [], {Origin.LOCAL_CLIENT, Origin.NEIGHBOR}),
        (LAN[:1], [], {Origin.LOCAL_CLIENT}),
        (LOOPBACK, [], {Origin.LOCAL_CLIENT}),
        (NAMES, [], set()),
        (NAMES, NAMES, set(Origin)),
        (LAN, PUBLIC, set(Origin)),
        (NAMES, PUBLIC[:1], set()),
        (NAMES, LOOPBACK, {Origin.LOCAL_CLIENT, Origin.LOCAL_RELAY, Origin.GATEWAY}),
    ],
)
def test_addresses_go_only_to_clients_that_can_use_them(
    hosts: list[str], mapped: list[str], recipients: set[Origin]
) -> None:
    for origin in Origin:
        assert announced_hosts(hosts, origin, mapped) == ((mapped or hosts) if origin in recipients else []), origin


def test_a_separate_network_for_clients_gets_no_internal_addresses() -> None:
    assert announced_hosts(LAN, Origin.NEIGHBOR, peer="192.168.0.9", local="192.168.0.1") == []
    assert announced_hosts(LAN, Origin.LOCAL_CLIENT, listen="192.168.0.1") == []


def test_a_connection_from_another_node_may_be_a_tunnel() -> None:
    assert announced_hosts(LAN, Origin.NEIGHBOR, peer=LAN[1]) == []


def test_operators_see_all_addresses_except_the_loopback_of_another_machine() -> None:
    assert announced_hosts(NAMES, None) == NAMES
    assert announced_hosts(LOOPBACK, None, peer="127.0.0.1") == LOOPBACK
    assert announced_hosts(LOOPBACK, None) == []
