"""Writes the attributes of replayed messages, which must not replace newer ones."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.limits import TABLE_ATTRIBUTE_BYTES_MAX
from iotdb_cluster.coordinator.corrections.statement_queue import StatementQueue
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.coordinator.schema.changes import SchemaChanges
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.tables.attributes import (
    ENTRY_BYTES,
    AttributeValues,
    AttributeWriter,
    attribute_pieces,
    attributes_too_large,
)
from iotdb_cluster.data.statement_steps import AttributeChanges, StatementStep
from iotdb_cluster.tables.layout import ROW_MARKER


class EmptyAttributeWriter(AttributeWriter):
    """Sets only the attributes that have no value, by the conditional steps that UPDATE uses."""

    replaces_values = False

    def __init__(self, node: NodeContext, catalog: SchemaCatalog, changes: SchemaChanges) -> None:
        super().__init__(catalog, changes)
        self._queue = StatementQueue(node, catalog, changes)
        self._storing = asyncio.Lock()  # a table's queue of statements is short

    async def store(self, storage: DatabaseRef, values: AttributeValues, _deadline: Deadline) -> None:
        if any(len(text or "") > TABLE_ATTRIBUTE_BYTES_MAX for texts in values.values() for text in texts.values()):
            raise attributes_too_large()

        async def plan() -> AsyncIterator[Iterable[StatementStep]]:
            yield map(_step, attribute_pieces(values, ENTRY_BYTES))

        async with self._storing:
            await self._queue.execute(storage, plan)


def _step(values: AttributeValues) -> AttributeChanges:
    step = AttributeChanges(ROW_MARKER, {})
    for key, by_device in values.items():
        for device, value in by_device.items():
            step.devices.setdefault(device, {})[key] = None, value
    return step
