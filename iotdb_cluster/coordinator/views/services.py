"""The dependencies that the refreshes of all materialized views share."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.cache import Cache, keep_longer, mark_essential
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.coordinator.jobs.scheduler import JobScheduler
from iotdb_cluster.coordinator.jobs.time_shares import SharedClock
from iotdb_cluster.coordinator.read.queries import QueryExecutor
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.coordinator.schema.changes import SchemaChanges
from iotdb_cluster.coordinator.table_queries.execution import TableQueries
from iotdb_cluster.coordinator.write.service import WriteService

if TYPE_CHECKING:
    from iotdb_cluster.coordinator.views.open_windows import WindowCache

SLICES_RUNNING_MAX = 2
STATES_BYTES_MAX = tunable(112 * MIB, tests=(0,), tiny_views=4_000)  # of all open windows, per GiB of the node
STATES_CACHE = "view_states"
mark_essential(STATES_CACHE)
keep_longer(STATES_CACHE, 16)  # an entry saves reading a whole window


class RefreshSuperseded(Exception):
    """Raised if the leader or a view's definition changes during a refresh. The next refresh repeats its work."""


class SliceLock(asyncio.Lock):
    """The lock under which this node writes to a view. `turns` tells a writer whether another one has held it."""

    turns = 0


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
    work_clock: SharedClock = field(default_factory=SharedClock)
    states: WindowCache = field(default_factory=lambda: Cache(STATES_CACHE, bytes_max=STATES_BYTES_MAX, grows=True))
    _locks: WeakValueDictionary[int, SliceLock] = field(default_factory=WeakValueDictionary)

    def slice_lock(self, view_id: int) -> SliceLock:
        """Return the lock that keeps a statement on this node from overwriting a newer result of the leader's job."""
        return self._locks.setdefault(view_id, SliceLock())
