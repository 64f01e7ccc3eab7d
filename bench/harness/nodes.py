"""Starts and copies the kept cluster directories, and observes their background work."""

from __future__ import annotations

import os
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from bench.harness.launcher import Server, this_server
from bench.harness.measuring import IDLE_CORES
from bench.harness.processes import Processes
from bench.harness.resources import MIB, cpu_ms, memory_mb
from bench.harness.thrift import RequestFailed
from iotdb_cluster.cli.local_cluster.loopback import LoopbackCluster

NODE_MEMORY_MB = 1_024
POLL_S = 2
QUIET_S_MIN = 70  # compaction waits until a shard has been idle for a minute, plus a second per MiB
SETTLE_S_MAX = 7_200


def _require_stopped(directory: Path) -> None:
    if any(member.pid for member in LoopbackCluster(directory).members):
        raise ValueError(f"a node of {directory} is running: stop it first")


@contextmanager
def started(directory: Path, checkout: Path | None) -> Iterator[Server]:
    """Run the stopped cluster of a directory, or a new node of 1 GiB, until the block ends."""
    _require_stopped(directory)
    with this_server(directory=directory, checkout=checkout, node_memory_mb=NODE_MEMORY_MB) as server:
        yield server


@contextmanager
def copied(directory: Path, scratch: Path) -> Iterator[Path]:
    """Yield a temporary copy of a stopped cluster below `scratch`, for a part that changes the data."""
    _require_stopped(directory)
    with tempfile.TemporaryDirectory(prefix="copy-", dir=scratch) as parent:  # which also has room for backups
        yield shutil.copytree(directory, Path(parent, "cluster"))


def nodetool(cluster: Processes, *arguments: str) -> str:
    """Run a command that may take long, and return its output. Raises RequestFailed."""
    run = cluster.nodetool(*arguments, timeout_s=SETTLE_S_MAX)
    if run.returncode:
        raise RequestFailed(f"nodetool {' '.join(arguments)}: {run.stdout[-400:]}{run.stderr[-400:]}")
    return run.stdout


def replicate(cluster: Processes, nodes: int) -> None:
    """Grow a cluster to this many nodes, and wait until each has all data."""
    while len(cluster.members) < nodes:
        cluster.add(SETTLE_S_MAX)
    nodetool(cluster, "set-replication", str(nodes))
    nodetool(cluster, "migration", "--wait")


def peak_mb(server: Server) -> float:
    return max(memory_mb(pid, peak=True) for pid in server.pids)


def chunk_sizes(server: Server) -> dict[Path, int]:
    """Return the size of each chunk file."""
    sizes = {}
    for directory in server.data:
        for parent, _, names in os.walk(directory):
            for path in (Path(parent, name) for name in names if name.endswith(".chunk")):
                with suppress(FileNotFoundError):  # compaction has replaced it
                    sizes[path] = path.stat().st_size
    return sizes


def evict_page_cache(server: Server) -> None:
    """Remove the chunk files from the operating system's cache."""
    for path in chunk_sizes(server):
        with suppress(FileNotFoundError), path.open("rb") as file:  # compaction can replace it
            os.fsync(file.fileno())  # dirty pages would stay
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def compaction_delay_s(sizes: dict[Path, int]) -> float:
    """Return for how long compaction may wait before it rewrites the largest shard of these files."""
    shard_bytes: Counter[Path] = Counter()
    for path, size in sizes.items():
        shard_bytes[path.parent] += size
    return QUIET_S_MIN + max(shard_bytes.values(), default=0) / MIB


def finish_background_work(server: Server, quiet_s: float | None) -> float:
    """Wait until the nodes have been idle with unchanged files for `quiet_s`, by default compaction's usual delay.

    Return the CPU time in ms that they used meanwhile, less what idle nodes use.
    """
    began = quiet_since = time.monotonic()
    first_ms = quiet_since_ms = used_ms = cpu_ms(*server.pids)
    sizes = chunk_sizes(server)
    while (now := time.monotonic()) < quiet_since + (quiet_s or compaction_delay_s(sizes)):
        if now > began + SETTLE_S_MAX:
            raise TimeoutError(f"the server is still busy after {SETTLE_S_MAX} s")
        earlier_sizes = sizes
        idle_limit_ms = used_ms + 1_000 * POLL_S * IDLE_CORES * len(server.pids)
        time.sleep(POLL_S)
        sizes = chunk_sizes(server)
        used_ms = cpu_ms(*server.pids)
        if sizes != earlier_sizes or used_ms > idle_limit_ms:
            quiet_since = time.monotonic()
            quiet_since_ms = used_ms
    idle_rate = (used_ms - quiet_since_ms) / (now - quiet_since)
    return max(0, quiet_since_ms - first_ms - idle_rate * (quiet_since - began))
