"""The dependencies that the evaluation of alerts and the delivery of their messages share."""

from __future__ import annotations

import asyncio
import importlib
from collections import Counter
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.coordinator.alerts.shared_searches import SharedSearches
from iotdb_cluster.coordinator.alerts.uptime import UptimeWatch
from iotdb_cluster.coordinator.views.jobs import DerivedTableJobs
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.runtime.world import Pool

if TYPE_CHECKING:
    from iotdb_cluster.tables.histories.timelines import History

PRESENT_RUNNING_MAX = 2
HISTORIES_BYTES_MAX = 48 * MIB  # of the copies that alerts keep, per GiB of the node


@dataclass(frozen=True, slots=True)
class AlertServices:
    """The components of a node that alerts use.

    They have their own permits, so that no view delays them. Only the present takes those of `present`, so no backlog
    delays it. Rows that have just arrived late take `late_rows`, and all other work on the past takes `fills`.
    `event_rounds` counts, by alert id, the rounds on this node that have written events.
    """

    refreshing: RefreshServices
    jobs: DerivedTableJobs
    uptime: UptimeWatch
    started_ms: int  # the Unix time at which this node started
    present: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(PRESENT_RUNNING_MAX))
    late_rows: asyncio.Semaphore = field(default_factory=asyncio.Semaphore)
    fills: asyncio.Semaphore = field(default_factory=asyncio.Semaphore)
    searches: SharedSearches = field(default_factory=SharedSearches)
    histories: Cache[object, History] = field(
        default_factory=lambda: Cache("alert_histories", bytes_max=HISTORIES_BYTES_MAX, grows=True)
    )
    event_rounds: Counter[int] = field(default_factory=Counter)

    async def load(self, name: str) -> None:
        """Import a module of this package on a worker. Nodes without alerts never load Arrow for them."""
        await self.refreshing.queries.load()
        workers = self.refreshing.node.world.workers
        await workers.run(importlib.import_module, f"{__package__}.{name}", pool=Pool.ENGINE)
