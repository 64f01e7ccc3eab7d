"""The dependencies that the evaluation of alerts and the delivery of their messages share."""

from __future__ import annotations

import asyncio
import importlib
from collections import Counter
from dataclasses import dataclass, field

from iotdb_cluster.coordinator.alerts.uptime import UptimeWatch
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.runtime.world import Pool

ROUNDS_RUNNING_MAX = 2


@dataclass(frozen=True, slots=True)
class AlertServices:
    """The components of a node that alerts use. They have their own `permits`, so that no view delays them.

    `event_rounds` counts, by alert id, the rounds on this node that have written events.
    """

    refreshing: RefreshServices
    uptime: UptimeWatch
    permits: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(ROUNDS_RUNNING_MAX))
    event_rounds: Counter[int] = field(default_factory=Counter)

    async def load(self, name: str) -> None:
        """Import a module of this package on a worker. Nodes without alerts never load Arrow for them."""
        await self.refreshing.queries.load()
        workers = self.refreshing.node.world.workers
        await workers.run(importlib.import_module, f"{__package__}.{name}", pool=Pool.ENGINE)
