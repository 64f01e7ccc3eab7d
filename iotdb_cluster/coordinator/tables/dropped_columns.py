"""Deletes the values of dropped columns, at the leader of each table's schema slot.

Column ids are never reused, so the catalog shows which ones were dropped, and the schema shows which of them still have
values. No progress is stored, and values that a late write or a restore brings back are deleted too. A column keeps
its values for as long as its drop can be undone.
"""

from __future__ import annotations

import logging

from iotdb_cluster.cluster.replicas import NodeContext, barrier_at_leader
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import PURGE_COLUMNS, PurgeColumns
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.coordinator.schema.changes import SchemaChanges
from iotdb_cluster.coordinator.tables.attributes import AttributeValues, AttributeWriter
from iotdb_cluster.coordinator.tables.steps import delete_steps
from iotdb_cluster.data.entries import IntentKind
from iotdb_cluster.runtime.job_activity import note_failure
from iotdb_cluster.runtime.maintenance import MaintenanceJob
from iotdb_cluster.runtime.turns import next_turn
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.schema import SchemaView
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.layout import ROW_MARKER, field_id, history_mark_key
from iotdb_cluster.tables.writes.deletes import field_patterns

logger = logging.getLogger(__name__)

SWEEP_INTERVAL_S = 30
DEVICES_PER_BATCH = 2_000  # their attributes are divided into entries in one turn of the event loop


def _leftovers(table: Table, hidden_ids: frozenset[int], schema: SchemaView) -> tuple[list[str], dict[str, list[str]]]:
    """Return the measurements of dropped fields, and by key the devices that have a dropped attribute."""
    # Higher ids belong to columns that are newer than this definition.
    dropped = set(range(table.next_column_id)) - table.column_ids - hidden_ids
    measurements = sorted(name for name in schema.measurement_names() if field_id(name) in dropped)
    return measurements, schema.devices_with_attributes(
        ROW_MARKER, {*map(str, dropped), *map(history_mark_key, dropped)}
    )


class DroppedColumnPurger:
    """Serves `PURGE_COLUMNS`, and periodically checks the tables whose schema slot this node leads."""

    def __init__(
        self, node: NodeContext, catalog: SchemaCatalog, changes: SchemaChanges, attributes: AttributeWriter
    ) -> None:
        self._node = node
        self._catalog = catalog
        self._changes = changes
        self._attributes = attributes
        self._checked: dict[int, tuple[object, ...]] = {}  # by table id: the version that was purged last
        job = MaintenanceJob("dropped_columns", self._sweep, 1000 * SWEEP_INTERVAL_S, share=0.1)
        self._activity = node.runner.add(job)
        node.calls.serve(PURGE_COLUMNS, self._serve)

    async def purge(self, table: Table, deadline: Deadline) -> None:
        """Free the space of a table's dropped columns now. A failure only delays that until the next sweep."""
        try:
            await self._request(table, deadline)
        except CallerError as error:
            logger.info("the dropped columns of %s will be deleted later: %s", table.full_name, error.message)

    async def purge_all(self, deadline: Deadline) -> None:
        """Delete the values of all dropped columns that no undo needs. Raises CallerError."""
        for table in self._tables_with_dropped_columns():
            await self._request(table, deadline)

    async def _request(self, table: Table, deadline: Deadline) -> None:
        owner = self._catalog.schema_location(self._catalog.table_storage(table.storage_path)).group
        await self._node.send_to_leader(owner, PURGE_COLUMNS, PurgeColumns(owner, table.database, table.id), deadline)

    def _tables_with_dropped_columns(self) -> list[Table]:
        state = self._node.meta.state
        tables = () if state.restoring else state.tables.all_tables()
        return [table for table in tables if table.has_storage and table.next_column_id > len(table.columns)]

    async def _serve(self, request: PurgeColumns, deadline: Deadline) -> None:
        await barrier_at_leader(self._node.driver, request.group, "strong", deadline)
        await self._node.meta.barrier(deadline)
        if (table := self._node.meta.state.tables.by_id(request.database, request.table)) is not None:
            await self._purge_if_leader(table, deadline)

    async def _sweep(self) -> None:
        node = self._node
        tables = {table.id: table for table in self._tables_with_dropped_columns()}
        self._checked = {table_id: version for table_id, version in self._checked.items() if table_id in tables}
        for table in tables.values():
            await next_turn()
            # A restore can reuse the id of a table that was dropped during this sweep.
            if node.meta.state.tables.get(table.database, table.name) is table:
                with self._activity.attempt(table.storage_path, CallerError):
                    await self._purge_if_leader(table, node.write_deadline())

    async def _purge_if_leader(self, table: Table, deadline: Deadline) -> None:
        node, storage = self._node, self._catalog.table_storage(table.storage_path)
        location = self._catalog.schema_location(storage)
        group = node.driver.groups.get(location.group)
        if group is None or not group.leads:
            return
        data = node.machines[group.id].data
        if (schema := data.schema(storage.id, location.slot, location.epoch)) is None:
            return
        # Both are of one meta state: an undo moves a column from the hidden ones to the table.
        table = node.meta.state.tables.current(table)
        hidden_ids = node.meta.state.undo.hidden_column_ids(
            table.history_source.table_id if table.history_source else table.id
        )
        version = data.instance_id, location.epoch, schema.changed, table.next_column_id, table.column_ids, hidden_ids
        if self._checked.get(table.id) == version:
            return
        if schema.retiring:  # an open delete may be an earlier attempt
            note_failure("an earlier delete has not ended")
            return
        fields, attributes = await node.world.workers.run(
            _leftovers, table, hidden_ids, schema.tree.snapshot(), pool=Pool.LONG
        )
        for key, devices in attributes.items():
            for start in range(0, len(devices), DEVICES_PER_BATCH):
                values: AttributeValues = {key: dict.fromkeys(devices[start : start + DEVICES_PER_BATCH])}
                await self._attributes.store(storage, values, deadline)
        patterns = (pattern for name in fields for pattern in field_patterns(table, name))
        for intent in delete_steps(IntentKind.TIMESERIES, patterns):
            await self._changes.delete_in(storage, intent, deadline)
        self._checked[table.id] = version
