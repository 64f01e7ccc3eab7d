"""Reads this process's resource usage and the machine's limits."""

from __future__ import annotations

import os
import resource
import time
from collections.abc import Iterable
from pathlib import Path

from iotdb_cluster.common.limits import KIB

PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
_KERNEL = Path("/proc/sys/net")


def process_usage() -> dict[str, float]:
    """Return this process's CPU seconds and resident memory, and the machine's available memory.

    Memory is 0 if the system does not report it.
    """
    memory = Path("/proc/self/statm")
    pages = int(memory.read_text().split()[1]) if memory.exists() else 0
    return {
        "cpu_seconds_total": round(time.process_time(), 3),
        "memory_bytes": pages * PAGE_BYTES,
        "machine_memory_free_bytes": _machine_memory().get("memory_free_bytes", 0),
    }


def _machine_memory() -> dict[str, float]:
    stats: dict[str, float] = {}
    memory = Path("/proc/meminfo")
    for line in memory.read_text().splitlines() if memory.exists() else ():
        name, _, value = line.partition(":")
        if name in ("MemTotal", "MemAvailable"):
            stats[{"MemTotal": "memory_bytes", "MemAvailable": "memory_free_bytes"}[name]] = int(value.split()[0]) * KIB
    return stats


def machine_stats(ports: Iterable[int] = ()) -> dict[str, float]:
    """Return the machine's limits and memory, omitting values that the system does not report.

    `ports_at_risk` counts the given ports that the system may assign to any program's outgoing connections.
    """
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    stats = {"open_files_max": -1 if soft == resource.RLIM_INFINITY else soft, **_machine_memory()}
    backlog = _KERNEL / "core/somaxconn"
    if backlog.exists():
        stats["backlog_max"] = int(backlog.read_text())
    ephemeral_range = _KERNEL / "ipv4/ip_local_port_range"
    if ephemeral_range.exists():
        low, high = map(int, ephemeral_range.read_text().split())
        reserved = _parse_ports((_KERNEL / "ipv4/ip_local_reserved_ports").read_text())
        stats["ports_at_risk"] = sum(low <= port <= high and port not in reserved for port in ports)
    return stats


def _parse_ports(text: str) -> set[int]:
    """Parse a list of ports and port ranges, such as "8080,9000-9010"."""
    ports: set[int] = set()
    for part in filter(None, text.strip().split(",")):
        first, _, last = part.partition("-")
        ports |= set(range(int(first), int(last or first) + 1))
    return ports
