"""Finds where an accepted connection comes from, using the tables that Linux documents in proc(5).

A peer's address is not enough: a connection through an SSH tunnel comes from 127.0.0.1, like that of a local program.
"""

from __future__ import annotations

import logging
import os
import struct
from collections.abc import Iterator
from enum import Enum, auto
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from pathlib import Path
from typing import NamedTuple

from iotdb_cluster.common.addresses import HostPort, is_loopback, plain_ip

logger = logging.getLogger(__name__)

DESCRIPTORS_MAX = 20_000  # that are read in the search for a socket's process
PROC = Path("/proc")
_LISTEN_STATE = "0A"
_UNNAMED_UNIX_FIELDS = 7  # a socket with a path has one more


class Origin(Enum):
    """What is known about the other end of a connection."""

    LOCAL_CLIENT = auto()  # a program on this machine that connects for itself
    LOCAL_RELAY = auto()  # a program on this machine that may forward the connections of others
    GATEWAY = auto()  # a router of this machine, such as the host of a container
    NEIGHBOR = auto()  # another machine that is reached without a router
    UNKNOWN = auto()


class _TcpSocket(NamedTuple):
    local: str
    remote: str
    state: str


def find_origin(peer: HostPort, local: HostPort, proc: Path = PROC) -> Origin:
    """Classify the connection from `peer` to `local`. This reads files, so call it on a worker thread."""
    is_local = is_loopback(peer[0]) or peer[0] == local[0]
    try:
        if not is_local:
            return _origin_by_routes(ip_address(peer[0].partition("%")[0]), proc)
        return Origin.LOCAL_CLIENT if _connects_for_itself(peer, local, proc) else Origin.LOCAL_RELAY
    except OSError as error:  # another operating system, or the program has ended
        logger.debug("cannot find the origin of the connection from %s: %s", peer[0], error)
        return Origin.LOCAL_RELAY if is_local else Origin.UNKNOWN


def parse_proc_address(text: str) -> HostPort:
    """Parse an address from /proc/net/tcp: hexadecimal words in host byte order, and a hexadecimal port."""
    words, _, port = text.partition(":")
    return plain_ip(str(_parse_words(words))), int(port, 16)


def _parse_words(words: str) -> IPv4Address | IPv6Address:
    return ip_address(b"".join(struct.pack("=I", int(words[at : at + 8], 16)) for at in range(0, len(words), 8)))


def _rows(table: Path, header_lines: int = 1) -> list[list[str]]:
    return [line.split() for line in table.read_text(errors="replace").splitlines()[header_lines:]]


# --- other machines ---------------------------------------------------------------------------------------------------
def _origin_by_routes(peer: IPv4Address | IPv6Address, proc: Path) -> Origin:
    if peer.version == 4:
        routes = [
            (ip_network(f"{_parse_words(row[1])}/{int(row[7], 16).bit_count()}"), _parse_words(row[2]))
            for row in _rows(proc / "net/route")
        ]
    else:
        routes = [
            (ip_network(f"{IPv6Address(int(row[0], 16))}/{int(row[1], 16)}"), IPv6Address(int(row[4], 16)))
            for row in _rows(proc / "net/ipv6_route", header_lines=0)
        ]
    if any(gateway == peer for _, gateway in routes):
        return Origin.GATEWAY

    # The longest prefix applies. A default route says nothing about the peer, even if it has no gateway.
    matches = [(network.prefixlen, not gateway.is_unspecified) for network, gateway in routes if peer in network]
    prefix_length, is_routed = max(matches, default=(0, True))
    return Origin.NEIGHBOR if prefix_length and not is_routed else Origin.UNKNOWN


# --- this machine -----------------------------------------------------------------------------------------------------
def _connects_for_itself(peer: HostPort, local: HostPort, proc: Path) -> bool:
    """Return whether the process at `peer` runs Java, or has no channel whose data it could be forwarding."""
    tables = [table for table in (proc / "net/tcp", proc / "net/tcp6") if table.exists()]
    sockets = {f"socket:[{row[9]}]": _TcpSocket(*row[1:4]) for table in tables for row in _rows(table)}
    peer_sockets = {
        name
        for name, tcp in sockets.items()
        if _port(tcp.local) == peer[1]
        and (parse_proc_address(tcp.local), parse_proc_address(tcp.remote)) == (peer, local)
    }
    if not peer_sockets:
        return False

    for process, descriptors in _processes(proc):
        if not peer_sockets.isdisjoint(descriptors.values()):
            # Applications that use the Java client usually serve connections of their own, as a relay does.
            runs_java = b"/libjvm.so" in (process / "maps").read_bytes()
            return runs_java or not _may_forward(descriptors, sockets, local[1], proc)
    return False


def _port(address: str) -> int:
    return int(address.partition(":")[2], 16)


def _processes(proc: Path) -> Iterator[tuple[Path, dict[str, str]]]:
    """Yield each process that this user may inspect and the targets of its descriptors, from the highest ID down."""
    remaining = DESCRIPTORS_MAX
    for process in sorted(proc.glob("[0-9]*"), key=lambda path: -int(path.name)):
        try:
            links = list((process / "fd").iterdir())
        except OSError:  # it has ended, or belongs to another user
            continue
        remaining -= len(links)
        if remaining < 0:
            return
        yield process, {link.name: _target(link) for link in links}


def _target(link: Path) -> str:
    try:
        return os.fspath(link.readlink())
    except OSError:  # the descriptor was closed meanwhile
        return ""


def _may_forward(descriptors: dict[str, str], sockets: dict[str, _TcpSocket], client_port: int, proc: Path) -> bool:
    """Return whether a process has a channel that may lead to a client elsewhere."""
    if all(descriptors.get(stream, "").startswith(("pipe:", "socket:")) for stream in ("0", "1")):
        return True  # as in `ssh HOST nc 127.0.0.1 55560`

    # Harmless are connections to nodes and to this machine's servers, and the socket pairs that event loops use.
    server_ports = {_port(tcp.local) for tcp in sockets.values() if tcp.state == _LISTEN_STATE}
    unnamed = {f"socket:[{row[6]}]" for row in _rows(proc / "net/unix") if len(row) == _UNNAMED_UNIX_FIELDS}

    def is_harmless(name: str) -> bool:
        if (tcp := sockets.get(name)) is None:
            return name in unnamed
        host, port = parse_proc_address(tcp.remote)
        is_local = is_loopback(host) or host == parse_proc_address(tcp.local)[0]
        leads_to_server = port == client_port or (is_local and port in server_ports)
        return leads_to_server and _port(tcp.local) not in server_ports

    return not all(is_harmless(name) for name in descriptors.values() if name.startswith("socket:"))
