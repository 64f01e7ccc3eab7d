"""The dependencies that the refreshes of all materialized views share."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.coordinator.jobs.scheduler import JobScheduler
from iotdb_cluster.coordinator.read.queries import QueryExecutor
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.coordinator.schema.changes import SchemaChanges
from iotdb_cluster.coordinator.table_queries.execution import TableQueries
from iotdb_cluster.coordinator.write.service import WriteService

SLICES_RUNNING_MAX = 2


class RefreshSuperseded(Exception):
    """Raised if the leader or a view's definition changes during a refresh. The next refresh repeats its work."""


@dataclass(frozen=True, slots=True)
class RefreshServices:
    """The components of a node through which refreshes read and write. Each slice needs one of the `permits`."""

    node: NodeContext
    scheduler: JobScheduler
    executor: QueryExecutor
    queries: TableQueries
    catalog: SchemaCatalog
    schema: SchemaChanges
    writes: WriteService
    next_query_id: Callable[[], int]
    permits: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(SLICES_RUNNING_MAX))
    _locks: WeakValueDictionary[int, asyncio.Lock] = field(default_factory=WeakValueDictionary)

    def slice_lock(self, view_id: int) -> asyncio.Lock:
        """Return the lock that keeps a statement on this node from overwriting a newer result of the leader's job."""
        return self._locks.setdefault(view_id, asyncio.Lock())
