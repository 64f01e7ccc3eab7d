"""Starts clusters of this server on loopback, from this checkout or from another one."""

from __future__ import annotations

import http.client
import io
import subprocess
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from bench.harness.processes import ROOT, Processes, free_offset, hold
from bench.harness.thrift import RequestFailed
from iotdb_cluster.cli.local_cluster.loopback import LoopbackCluster

FAILURES = (RequestFailed, OSError, http.client.HTTPException)
# Tests use smaller log segments.
SHIPPED_SETTINGS: dict[str, Any] = {"max_raft_log_persist_data_size_per_file": 1 << 26}


@dataclass
class Server:
    """A running database. `data` has the directories with its points and schema, without write-ahead logs."""

    ports: list[int]
    pids: list[int]
    data: list[Path]
    cluster: Processes | None = None  # only for this product

    @property
    def processes(self) -> Processes:
        """The cluster of a server that is known to be this product."""
        assert self.cluster is not None
        return self.cluster

    def stored_bytes(self) -> int:
        """Return the size of the data files, without preallocated holes."""
        sizes = [path.stat() for directory in self.data for path in directory.rglob("*") if path.is_file()]
        return sum(min(size.st_size, 512 * size.st_blocks) for size in sizes)


@contextmanager
def this_server(
    nodes: int = 1, directory: Path | None = None, checkout: Path | None = None, **settings: Any
) -> Iterator[Server]:
    """Run a cluster with the code of `checkout` (default: this one) until the block ends.

    The data is temporary unless a directory is given. A cluster that already exists there is restarted.
    """
    with nullcontext(directory) if directory else tempfile.TemporaryDirectory(prefix="iotdb-bench-") as home:
        stored = LoopbackCluster(Path(home))
        if stored.nodes and not hold(stored.offset):
            stored.move_ports(free_offset())
        with Processes(Path(home), nodes, checkout=checkout, **SHIPPED_SETTINGS, **settings) as cluster:
            one_copy = cluster.members if cluster.loopback.replication == 1 else cluster.members[:1]
            data = [member.directory / "data" / "data" for member in one_copy]
            yield Server(cluster.ports, cluster.pids, data, cluster)


def export(commit: str, directory: str) -> Path:
    """Export the source tree of a commit into a subdirectory, and return its path."""
    tree = Path(directory, commit)
    packed = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=True).stdout
    with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
        archive.extractall(tree)
    return tree
