"""How much memory this process may use, and what follows from it for a node's configuration."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

from iotdb_cluster.common.limits import MIB

CGROUPS = "sys/fs/cgroup"
LIMITS = ("memory.max", "memory.high")  # of control groups of version 2: above the latter a process hardly runs
LIMIT_V1 = "memory.limit_in_bytes"
MEMTABLE_PART = 4  # the memtables get this part of it
MEMTABLE_MB_MIN = 64


def usable_bytes(root: Path = Path("/")) -> int:
    """The machine's memory, or what the container or the service that this process runs in may use of it."""
    found = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    for path in _limits(root):
        text = path.read_text().strip() if path.exists() else ""
        if text.isdigit():
            found = min(found, int(text))
    return found


def _limits(root: Path) -> Iterator[Path]:
    """Files that may have a limit: of this process's control group and of all around it, which count as well.

    `/proc/self/cgroup` has a line for each hierarchy, `number:controllers:path`; that of version 2 names no controller.
    In a namespace the path begins at the container's group, which is the root of what is mounted there.
    """
    listed = root / "proc/self/cgroup"
    lines = listed.read_text().splitlines() if listed.exists() else []
    for line in ["0::/", "0:memory:/", *lines]:
        _, controllers, path = line.split(":", 2)
        if controllers and "memory" not in controllers.split(","):
            continue
        top = root / CGROUPS / ("memory" if controllers else "")
        below = PurePosixPath(path.lstrip("/"))
        for group in (below, *below.parents) if ".." not in below.parts else ():
            yield from (top / group / name for name in ((LIMIT_V1,) if controllers else LIMITS))


def default_memtable_mb(nodes: int = 1) -> int:
    """`memtable_memory_mb` of each of so many nodes that share this machine."""
    return max(MEMTABLE_MB_MIN, usable_bytes() // MEMTABLE_PART // nodes // MIB)
