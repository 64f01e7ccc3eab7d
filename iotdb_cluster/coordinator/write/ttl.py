"""Finds the rows of a block that are older than their TTL allows."""

from __future__ import annotations

from itertools import repeat
from operator import itemgetter

import numpy as np

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.blocks import Block, device_numbers, times_of
from iotdb_cluster.common.columns import Int64Array, factorize
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.rpc.ingest.row_order import group_rows
from iotdb_cluster.tables.catalog import Table


class OutOfTtl(CallerError):
    """The error for a row that is older than its TTL allows."""

    def __init__(self, time: int, oldest: int) -> None:
        super().__init__(Status.OUT_OF_TTL, f"time {time} in current line is out of TTL: {oldest}")
        self.oldest = oldest


def oldest_accepted(node: NodeContext, now_ms: int, table: Table | None, ttl_ms: int | None) -> int:
    """Return the oldest time that a table with this TTL accepts. `table` is None if it is about to be created."""
    if ttl_ms is None:
        return INT64_MIN
    storage = None if table is None else node.meta.state.table_storage(table.storage_path)
    return node.valid_from(node.write_time_ms(now_ms, None if storage is None else storage.id), ttl_ms)


def expired_rows(
    node: NodeContext, now_ms: int, database: DatabaseRef, block: Block, earliest: int
) -> list[tuple[Int64Array, CallerError]]:
    """Return the expired rows of each device or tablet, with their error. No time is less than `earliest`."""
    state = node.meta.state
    if not state.ttl_rules and earliest >= node.valid_from(now_ms, state.effective_ttl(database.ttl_ms)):
        return []
    now_ms = node.write_time_ms(now_ms, database.id)
    if len(block.devices.names) == 1:
        limits = np.array([max(INT64_MIN, node.valid_from_by_device(now_ms, database)(block.device))], np.int64)
        if earliest >= limits[0]:
            return []
        numbers = np.zeros(len(block), np.int64)
    else:
        ttls = [state.effective_ttl(database.ttl_ms), *(ttl for _, ttl in state.ttl_rules)]
        if earliest >= node.valid_from(now_ms, min((ttl for ttl in ttls if ttl is not None), default=None)):
            return []
        names, numbers = device_numbers(block)
        limits = _oldest_times(node, now_ms, database, names)
    times = times_of(block)
    rows = np.flatnonzero(times < limits[numbers])
    if not len(rows):
        return []
    tablets = block.devices.index
    order, bounds = group_rows((numbers if tablets is None else tablets)[rows].astype(np.int64))
    groups = [rows[order[start:stop]] for start, stop in bounds]
    return [(indexes, OutOfTtl(int(times[indexes[0]]), int(limits[numbers[indexes[0]]]))) for indexes in groups]


def _oldest_times(node: NodeContext, now_ms: int, database: DatabaseRef, devices: list[str]) -> Int64Array:
    """Return the oldest valid time of each device. Siblings share a TTL unless a rule names one of them."""
    oldest_of = node.valid_from_by_device(now_ms, database)
    named = {path: (path,) for path in (database.path, *(path for path, _ in node.meta.state.ttl_rules))}
    parents = map(itemgetter(0), map(str.rpartition, devices, repeat(".")))
    keys = list(map(named.get, devices, parents))
    examples = dict(zip(keys, devices, strict=True)).values()
    return np.array([max(INT64_MIN, oldest_of(device)) for device in examples], np.int64)[factorize(keys)[1]]
