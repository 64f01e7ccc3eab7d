"""Finds the memory and CPU limits of this process, its resource usage, and the resources of the machine."""

from __future__ import annotations

import os
import resource
import time
from collections.abc import Iterable, Iterator
from pathlib import Path, PurePosixPath

from iotdb_cluster.common.limits import KIB

PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
_KERNEL = Path("/proc/sys/net")

CGROUPS = "sys/fs/cgroup"
LIMITS = ("memory.max", "memory.high")  # cgroup v2; above memory.high a process is throttled heavily
LIMIT_V1 = "memory.limit_in_bytes"
QUOTA, QUOTA_V1 = ("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")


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


def usable_bytes(root: Path = Path("/")) -> int:
    """Return the machine's memory, or the limit of this process's container or service if that is lower."""
    limit = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    for path in _limit_files(root):
        text = path.read_text().strip() if path.exists() else ""
        if text.isdigit():
            limit = min(limit, int(text))
    return limit


def usable_cores(root: Path = Path("/")) -> int:
    """Return the number of cores that this process may run on, within the CPU quota of its container or service."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    for group, is_v1 in _control_groups(root, "cpu"):
        paths = [group / name for name in (QUOTA_V1 if is_v1 else QUOTA)]
        words = [word for path in paths if path.exists() for word in path.read_text().split()]
        if len(words) == 2 and all(map(str.isdigit, words)):  # microseconds per period, and the period
            cores = min(cores, max(1, int(words[0]) // int(words[1])))
    return cores


def _limit_files(root: Path) -> Iterator[Path]:
    """Yield the cgroup files that may contain a memory limit."""
    for group, is_v1 in _control_groups(root, "memory"):
        yield from (group / name for name in ((LIMIT_V1,) if is_v1 else LIMITS))


def _control_groups(root: Path, controller: str) -> Iterator[tuple[Path, bool]]:
    """Yield (directory, whether it is of version 1) for this process's control group and all that contain it.

    `/proc/self/cgroup` has a line for each hierarchy, `number:controllers:path`; that of version 2 names no controller.
    In a namespace the path begins at the container's group, which is the root of what is mounted there.
    """
    cgroup_file = root / "proc/self/cgroup"
    lines = cgroup_file.read_text().splitlines() if cgroup_file.exists() else []
    for line in ["0::/", f"0:{controller}:/", *lines]:
        _, controllers, path = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        mount = root / CGROUPS / (controller if controllers else "")
        relative = PurePosixPath(path.lstrip("/"))
        for group in (relative, *relative.parents) if ".." not in relative.parts else ():
            yield mount / group, bool(controllers)
