"""Counts the shards of a node and their bytes for `iotdb doctor`, and says when they need much of its memory."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import NamedTuple

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.wording import count_of, format_size

IDLE_SHARD_BYTES = 1_700  # resident memory after a start, from the `memory` part of the benchmark `years`
# No account limits idle shards. They share the quarter of the memory outside the accounts with the interpreter.
MEMORY_SHARE_MAX = 0.1
HEADROOM = 1.25  # of the suggested memory, because shards keep being added


class StoredShards(NamedTuple):
    """The number of shards in all replicas of a node, and the size of their files."""

    shards: int
    file_bytes: int


def measure_shards(node: NodeContext) -> StoredShards:
    stores = [machine.data.store for machine in node.machines.values()]
    return StoredShards(sum(store.shard_count for store in stores), sum(store.file_bytes() for store in stores))


def shard_memory_findings(shards: int, limit_bytes: int) -> Iterator[Finding]:
    """Yield advice if that many idle shards take a large part of a node's memory. A limit of 0 means none."""
    shard_bytes = shards * IDLE_SHARD_BYTES
    if not limit_bytes or shard_bytes <= MEMORY_SHARE_MAX * limit_bytes:
        return
    needed_mib = math.ceil(HEADROOM * shard_bytes / MEMORY_SHARE_MAX / MIB)
    yield Finding.advice(
        f"its {count_of(shards, 'shards')} take about {format_size(shard_bytes)} of its {format_size(limit_bytes)} "
        "of memory, even when idle",
        f"give each process {needed_mib} MiB (node_memory_mb), or set a TTL on tables and views, or drop unused ones; "
        "see docs/sizing.md, Counting shards",
    )
