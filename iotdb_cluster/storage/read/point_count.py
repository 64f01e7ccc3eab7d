"""Counts the live points of a shard, from statistics where possible. The result does not depend on its files."""

from __future__ import annotations

import numpy as np

from iotdb_cluster.common.columns import pick
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.storage.read.inventory import Inventory
from iotdb_cluster.storage.read.live_devices import is_empty
from iotdb_cluster.storage.read.request import ShardRead
from iotdb_cluster.storage.read.shard_scan import summarize_shards
from iotdb_cluster.storage.read.summarizer import SummarizedRows, WindowRequest
from iotdb_cluster.storage.shards.snapshot import SnapshotReader
from iotdb_cluster.storage.statistics.states import Needs


def count_points(reader: SnapshotReader) -> int:
    """Return the number of a shard's points that are neither deleted nor overwritten. Raises CorruptData."""
    if is_empty(reader):
        return 0
    inventory = Inventory([reader])
    window = np.array([INT64_MIN]), np.array([INT64_MAX])
    total = 0
    for group in inventory.groups():
        devices = pick(inventory.names, group.positions)
        request = WindowRequest(*window, [Needs.COUNT] * len(group.keys), with_times=False, merges_devices=True)
        for part in summarize_shards(ShardRead([reader], devices, group.keys), request):
            if isinstance(part, SummarizedRows):
                columns = (part.states(number, Needs.COUNT) for number in range(len(group.keys)))
                total += sum(int(states.count.sum()) for states in columns if states is not None)
            else:
                total += sum(len(part) if column.valid is None else int(column.valid.sum()) for column in part.columns)
    return total
