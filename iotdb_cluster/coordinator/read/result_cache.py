"""Caches small results until something that they depend on changes.

Dashboards repeat their queries, mostly over time ranges that no longer receive writes.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass

import numpy as np

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import Column, RowBatch, TextColumn
from iotdb_cluster.common.limits import CACHED_RESULT_BYTES_MAX, RESULT_CACHE_BYTES
from iotdb_cluster.coordinator.read.dependencies import Dependencies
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
    """A cache of small query results. The caller must validate a result's dependencies, and evict it if stale."""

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
