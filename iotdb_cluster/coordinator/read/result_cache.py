"""Keeps the small results of tree queries for as long as what they were computed from is unchanged."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass

import numpy as np

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import Column, RowBatch, TextColumn
from iotdb_cluster.common.errors import CallerError, CorruptData
from iotdb_cluster.common.limits import CACHED_RESULT_BYTES_MAX, RESULT_CACHE_BYTES
from iotdb_cluster.coordinator.buffered_result import BufferedResult
from iotdb_cluster.coordinator.read.dependencies import Dependencies
from iotdb_cluster.coordinator.read.read_indexes import ReadIndexes
from iotdb_cluster.meta import META_GROUP
from iotdb_cluster.query import QueryContext
from iotdb_cluster.rpc.handler import ResultHeader
from iotdb_cluster.sql.ast.statements import Statement

OVERHEAD_BYTES = 2_000  # estimated size of a result without its values
COLUMN_BYTES = 600  # estimated overhead per column
SHARD_BYTES = 300  # estimated overhead per shard read


@dataclass(frozen=True, slots=True)
class CachedResult:
    """A cached query result. Lookups must also compare `statement`, since a text with now() changes its meaning."""

    statement: Statement
    dependencies: Dependencies
    header: ResultHeader
    rows: RowBatch


def _is_view(column: Column) -> bool:
    """Return whether a column is a view that keeps a larger buffer in memory."""
    values = column.values
    return len(values.data) > values.nbytes if isinstance(values, TextColumn) else values.base is not None


class ResultCache(Cache[Hashable, CachedResult]):
    """A cache of small query results, by `result_key`.

    Dashboards repeat their queries, mostly over time ranges that no longer receive writes.
    """

    def __init__(self, bytes_max: int = RESULT_CACHE_BYTES) -> None:
        super().__init__("query_results", bytes_max=bytes_max, grows=True)

    def add(
        self, key: Hashable, statement: Statement, dependencies: Dependencies, header: ResultHeader, rows: RowBatch
    ) -> None:
        """Cache the result unless it exceeds the size limit for one entry."""
        if rows.nbytes > CACHED_RESULT_BYTES_MAX:
            self.pop(key)
            return
        size = OVERHEAD_BYTES + rows.nbytes + COLUMN_BYTES * len(rows.columns) + SHARD_BYTES * len(dependencies.shards)
        if any(map(_is_view, rows.columns)):
            rows = rows[np.arange(len(rows))]  # a copy
        self.put(key, CachedResult(statement, dependencies, header, rows), size)

    async def find(
        self, node: NodeContext, key: Hashable, statement: Statement, indexes: ReadIndexes
    ) -> BufferedResult | None:
        """Return a statement's cached result, if running it now would give the same."""
        cached = self.get(key)
        if cached is None or not (cached.statement is statement or cached.statement == statement):
            return None
        try:
            if await _are_valid(node, cached.dependencies, indexes):
                return BufferedResult(cached.header, cached.rows)
        except CallerError, CorruptData:
            return None  # the query's own reads are retried, or report the error
        self.pop(key)
        return None


def result_key(text: str, context: QueryContext, rows: int) -> Hashable:
    """Return everything that a result depends on, except the data and the current time."""
    return text, rows, context.user, context.dialect, context.zone, context.series_max


async def _are_valid(node: NodeContext, dependencies: Dependencies, indexes: ReadIndexes) -> bool:
    """Return whether replicas that are up to date have these versions. Raises CallerError or CorruptData."""
    if not dependencies.are_valid_at(node):
        return False
    if not (unconfirmed := indexes.unconfirmed((META_GROUP, *dependencies.groups))):
        return True
    await indexes.wait_until_current(unconfirmed)
    return dependencies.are_valid_at(node)
