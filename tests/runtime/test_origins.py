"""Telling local clients from relays, and neighbors from machines behind routers."""

import socket
import subprocess
import sys
from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest

from iotdb_cluster.runtime.origins import Origin, find_origin

ACCEPT = "s.listen(); a = socket(s.family); a.connect(s.getsockname()); b = s.accept(); s.close()"


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lists the sockets of processes")
@pytest.mark.parametrize(
    ("setup", "streams", "expected"),
    [
        ("pair = socketpair()", subprocess.DEVNULL, Origin.LOCAL_CLIENT),
        ("pass", subprocess.PIPE, Origin.LOCAL_RELAY),
        (f"s = socket(); s.bind(('127.0.0.1', 0)); {ACCEPT}", subprocess.DEVNULL, Origin.LOCAL_RELAY),
        (f"s = socket(AF_UNIX); s.bind(''); {ACCEPT}", subprocess.DEVNULL, Origin.LOCAL_RELAY),
    ],
    ids=["client", "standard streams", "TCP", "Unix socket"],
)
def test_a_local_process_with_another_channel_may_be_a_relay(setup: str, streams: int, expected: Origin) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(60)
        program = f"from socket import *; {setup}; create_connection({server.getsockname()}).recv(1)"
        with subprocess.Popen([sys.executable, "-S", "-c", program], stdin=streams, stdout=streams, stderr=streams):
            connection, peer = server.accept()
            with connection:
                assert find_origin(peer, connection.getsockname()) is expected


def write_routes(proc: Path, routes: dict[str, str]) -> None:
    """Write the kernel's routing tables with these gateways by network."""
    ipv4 = ["Iface Destination Gateway Flags RefCnt Use Metric Mask"]
    ipv6 = []
    for network, gateway in zip(map(ip_network, routes), map(ip_address, routes.values()), strict=True):
        if network.version == 4:
            words = (int.from_bytes(part.packed, sys.byteorder) for part in (network[0], gateway, network.netmask))
            ipv4.append("eth0 {:08X} {:08X} 0001 0 0 0 {:08X}".format(*words))
        else:
            ipv6.append(f"{network[0].packed.hex()} {network.prefixlen:02x} {0:032} 00 {gateway.packed.hex()}")
    (proc / "net").mkdir()
    (proc / "net/route").write_text("\n".join(ipv4))
    (proc / "net/ipv6_route").write_text("\n".join(ipv6))


def test_other_machines_are_classified_by_their_routes(tmp_path: Path) -> None:
    ipv4 = {"0.0.0.0/0": "10.0.0.1", "10.0.0.0/16": "0.0.0.0", "10.0.5.0/24": "10.0.0.1"}
    write_routes(tmp_path, ipv4 | {"fd00::/64": "::", "fd01::/64": "fd00::1", "::/0": "::"})
    peers = {
        Origin.NEIGHBOR: ["10.0.0.9", "10.0.6.9", "fd00::9"],
        Origin.GATEWAY: ["10.0.0.1", "fd00::1"],
        Origin.UNKNOWN: ["10.0.5.9", "10.1.0.9", "fd01::9", "fd02::9"],
    }
    for expected, hosts in peers.items():
        assert {find_origin((host, 1), ("10.0.0.2", 2), tmp_path) for host in hosts} == {expected}


def test_without_the_tables_of_linux_no_client_counts_as_direct(tmp_path: Path) -> None:
    assert find_origin(("10.0.0.9", 1), ("10.0.0.2", 2), tmp_path) is Origin.UNKNOWN
    assert find_origin(("127.0.0.1", 1), ("127.0.0.1", 2), tmp_path) is Origin.LOCAL_RELAY
