"""Parses and formats hosts with ports, such as `db1:9003`, `10.0.0.1:9003:40010:55560` or `[::1]:9003`."""

from __future__ import annotations

import ipaddress

type HostPort = tuple[str, int]


def normalize_host(text: str) -> str:
    """Return a host without brackets, and an IPv6 address in its canonical form, so that hosts can be compared."""
    host = text.strip()
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    try:
        return str(ipaddress.IPv6Address(host)) if ":" in host else host
    except ValueError:
        return host


def plain_ip(host: str) -> str:
    """Return an IPv4 address that an IPv6 socket reports as `::ffff:10.0.0.1` as `10.0.0.1`, and others unchanged."""
    return str(ipaddress.IPv6Address(host).ipv4_mapped or host) if host.startswith("::ffff:") else host


def is_ip_address(host: str) -> bool:
    """Return whether a host is an IP address, which needs no lookup."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


def is_loopback(host: str) -> bool:
    """Return whether a listen address is reachable only from this machine. "" means all addresses."""
    try:
        address = ipaddress.ip_address(normalize_host(host))
        return (getattr(address, "ipv4_mapped", None) or address).is_loopback
    except ValueError:
        return host == "localhost"


def format_host_ports(host: str, *ports: int) -> str:
    """Format an address as `host:port:...`, with brackets around an IPv6 host."""
    return ":".join((f"[{host}]" if ":" in host else host, *map(str, ports)))


def parse_host_ports(text: str) -> tuple[str, tuple[int, ...]]:
    """Parse `host:port:...` into the normalized host and its ports. Raises ValueError with the reason."""
    text = text.strip()
    head, bracket, tail = text.rpartition("]")
    host, colon, rest = tail.partition(":")
    if bracket and (host or not head.startswith("[") or ":" not in head):
        raise ValueError("brackets are for IPv6 addresses: [::1]:9003")
    host = normalize_host(head + bracket) if bracket else host
    ports = rest.split(":") if colon else []
    if not host or not all(port.isascii() and port.isdigit() and 0 < int(port) < 65_536 for port in ports):
        hint = (
            "an IPv6 address must be enclosed in brackets: [::1]:9003; " if text.count(":") > 1 and not bracket else ""
        )
        raise ValueError(f"{hint}expected a host and ports from 1 to 65535")
    return host, tuple(map(int, ports))


def client_host(address: str) -> str:
    """Return what identifies the client at "host:port": an IPv4 address, or the /64 network of an IPv6 address."""
    host = address.rpartition(":")[0].strip("[]")
    if ":" not in host:
        return host
    try:
        parsed = ipaddress.IPv6Address(host.partition("%")[0])
    except ValueError:
        return host
    return str(parsed.ipv4_mapped or ipaddress.IPv6Network((parsed, 64), strict=False))
