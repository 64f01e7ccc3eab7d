"""Asks the kernel whether the other end of a TCP connection is on this machine, and which user owns it.

The answers cannot be forged by the client. A machine is a network namespace, so a container's host is another one.
"""

from __future__ import annotations

import os
import socket
import struct
from ipaddress import ip_address
from pathlib import Path

from iotdb_cluster.common.addresses import HostPort, is_loopback, plain_ip

PROC_NET = Path("/proc/net")
ROOT_UID = 0
_ANY_PORT = 9
# The structures and constants of sock_diag(7)
_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST = 4, 20, 1
_ALL = 0xFFFF_FFFF  # as a mask of states, and as a cookie
_HEADER = struct.Struct("=IHHII")  # length, type, flags, sequence number, port id
_REQUEST = struct.Struct("=BBxxI36sIII")  # family, protocol, states, endpoints, interface, cookie
_RESPONSE = struct.Struct("=4x4s56xII")  # both ports, uid, inode
_ENDPOINTS = struct.Struct("!HH16s16s")
_RESPONSE_BYTES_MAX = 4_096


def is_own_address(host: str) -> bool:
    """Return whether the IP address of a client belongs to this machine. Sends no packet and looks up no name."""
    if is_loopback(host):
        return True
    # Only for one of its own addresses does the kernel choose the destination as the source. A test with `bind`
    # would accept every address on a machine with `ip_nonlocal_bind`, which load balancers often set.
    try:
        family, *_, address = socket.getaddrinfo(plain_ip(host), _ANY_PORT, flags=socket.AI_NUMERICHOST)[0]
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(address)
            return bool(probe.getsockname()[0] == address[0])
    except OSError:  # not an IP address, or there is no route to it
        return False


def is_own_user(peer: HostPort, local: HostPort) -> bool:
    """Return whether `peer` is a process of this machine that runs as the same user as this one, or as root."""
    return is_own_address(peer[0]) and socket_owner(peer, local) in (os.geteuid(), ROOT_UID)


def socket_owner(source: HostPort, destination: HostPort) -> int | None:
    """Return the id of the user whose open socket connects `source` to `destination`, or None if there is none."""
    source, destination = ((plain_ip(host).partition("%")[0], port) for host, port in (source, destination))
    try:
        uid, inode = _query_kernel(source, destination)
    except OSError:  # no such socket, or a kernel without sock_diag
        uid, inode = _search_tables(source, destination)
    return uid if inode else None  # a socket that its process has closed has no inode, and may be listed as root's


def _query_kernel(source: HostPort, destination: HostPort) -> tuple[int, int]:
    """Return the uid and inode of a socket, at a cost that does not depend on their number. Raises OSError."""
    if not hasattr(socket, "AF_NETLINK"):
        raise OSError("this system has no netlink")
    family = socket.AF_INET6 if ":" in source[0] else socket.AF_INET
    endpoints = _ENDPOINTS.pack(
        source[1], destination[1], ip_address(source[0]).packed, ip_address(destination[0]).packed
    )
    request = _REQUEST.pack(family, socket.IPPROTO_TCP, _ALL, endpoints, 0, _ALL, _ALL)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(_HEADER.pack(_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST, 0, 0) + request)
        response = kernel.recv(_RESPONSE_BYTES_MAX, socket.MSG_DONTWAIT)  # it is queued before `send` returns
    if _HEADER.unpack_from(response)[1] != _SOCK_DIAG_BY_FAMILY:
        raise OSError("the kernel reported no socket")
    ports, uid, inode = _RESPONSE.unpack_from(response, _HEADER.size)
    if not endpoints.startswith(ports):
        raise OSError("the kernel reported a listener on the same port instead")
    return uid, inode


def _search_tables(source: HostPort, destination: HostPort) -> tuple[int, int]:
    """Return the uid and inode of a socket from the tables of proc(5), or zeros if they do not list it."""
    for name, prefix in (("tcp", ""), ("tcp6", "" if ":" in source[0] else "::ffff:")):
        endpoints = " ".join(f"{_proc_words(prefix + host)}:{port:04X}" for host, port in (source, destination))
        try:
            _, found, rest = (PROC_NET / name).read_text().partition(f" {endpoints} ")
        except OSError:  # IPv6 is disabled, or this is not Linux
            continue
        if found:
            _state, _queues, _timer, _retransmits, uid, _timeout, inode, *_ = rest.split(maxsplit=7)
            return int(uid), int(inode)
    return 0, 0


def _proc_words(host: str) -> str:
    return "".join(f"{word:08X}" for (word,) in struct.iter_unpack("=I", ip_address(host).packed))
