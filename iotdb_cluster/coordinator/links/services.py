"""The dependencies that senders and receivers share."""

from __future__ import annotations

import importlib
from dataclasses import dataclass
from types import ModuleType

from iotdb_cluster.coordinator.histories.writer import HistoryWriter
from iotdb_cluster.coordinator.tables.attributes import AttributeWriter
from iotdb_cluster.coordinator.tables.definitions import DefinitionStatements
from iotdb_cluster.coordinator.tables.writer import TableWriter
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.runtime.world import Pool


@dataclass(frozen=True, slots=True)
class LinkServices:
    """The components of a node through which links read, and sites write."""

    refreshing: RefreshServices
    writer: TableWriter
    attributes: AttributeWriter
    definitions: DefinitionStatements
    histories: HistoryWriter

    async def load(self, name: str) -> ModuleType:
        """Import a module of this package on a worker. Nodes without links and sites never load Arrow for them."""
        await self.refreshing.queries.load()
        workers = self.refreshing.node.world.workers
        return await workers.run(importlib.import_module, f"{__package__}.{name}", pool=Pool.ENGINE)
