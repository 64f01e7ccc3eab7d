"""Finds out what the rows of a spool would overwrite, before any is stored; see docs/design/bulk-writes.md."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import AbstractAsyncContextManager

import numpy as np

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.coordinator.read.stored_values import StoredValues
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog
from iotdb_cluster.coordinator.table_queries.spool import INLINE_BYTES, RowSpool, SpooledBatch, time_span
from iotdb_cluster.coordinator.tables.attributes import AttributeWriter
from iotdb_cluster.data.splitting import as_tablet, take_rows
from iotdb_cluster.runtime.offload import run_by_cost
from iotdb_cluster.tables.catalog import Category, Table
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.layout import BY_STATEMENT
from iotdb_cluster.tables.rows import with_remainders, write_plan
from iotdb_cluster.tables.writes.batches import TableBatch
from iotdb_cluster.tables.writes.repeated_rows import key_text

SENT_ROWS_MAX = tunable(5_000, tests=(1,))  # for a larger batch, the stored devices in its time range are listed first


class OverwriteSearch:
    """Compares the rows that a spool has for one table with the stored ones.

    If it `finds_collisions`, it refuses a row that would overwrite a value with another original time. If it
    `finds_changes`, it also looks for any value that would change. `loaded` holds a batch in memory.
    """

    def __init__(
        self,
        node: NodeContext,
        catalog: SchemaCatalog,
        attributes: AttributeWriter,
        loaded: Callable[[SpooledBatch], AbstractAsyncContextManager[TableBatch]],
        *,
        finds_collisions: bool,
        finds_changes: bool,
    ) -> None:
        self._node = node
        self._catalog = catalog
        self._attributes = attributes
        self._loaded = loaded
        self._finds_collisions = finds_collisions
        self._finds_changes = finds_changes

    async def run(self, spool: RowSpool, table: Table) -> bool:
        """Return whether it has found a value that would change. Raises CallerError."""
        stored = await StoredValues.open(self._node, self._catalog, self._catalog.table_storage(table.storage_path))
        has_change = False
        for batch in spool.batches:
            if batch.table.id != table.id or not (self._finds_collisions or self._finds_changes):
                continue
            if await self._changes_fields(stored, batch) or await self._changes_attributes(stored, batch):
                has_change = True
                self._finds_changes = False
        return has_change

    async def _changes_fields(self, stored: StoredValues, spooled: SpooledBatch) -> bool:
        span = time_span(spooled)
        if not stored.has_shards(*span):
            return False
        devices = await stored.devices_between(*span) if len(spooled) > SENT_ROWS_MAX else None
        if devices is not None and not devices:
            return False
        async with self._loaded(spooled) as batch:
            arguments = batch, devices, self._finds_collisions
            tablet, rows = await run_by_cost(self._node.world.workers, batch.size / INLINE_BYTES, _rows_of, *arguments)
            if not len(rows):
                return False
            overwrites = await stored.compare(tablet, finds_changes=self._finds_changes)
            if overwrites.colliding_row is not None:
                row = batch.take(rows[[overwrites.colliding_row]])
                raise _collision_error(row, self._node.settings.timestamp_precision)
        return overwrites.changes_values

    async def _changes_attributes(self, stored: StoredValues, spooled: SpooledBatch) -> bool:
        columns = spooled.values if isinstance(spooled, TableBatch) else spooled.columns
        if not self._finds_changes or all(column.category is not Category.ATTRIBUTE for column in columns):
            return False
        async with self._loaded(spooled) as batch:
            values = await run_by_cost(self._node.world.workers, batch.size / INLINE_BYTES, _attributes_of, batch)
        return await self._attributes.would_replace(stored.database, values, self._node.write_deadline())


def _rows_of(batch: TableBatch, devices: Collection[str] | None, has_remainders: bool) -> tuple[Tablet, Int64Array]:
    """Return the rows of some devices (None: all) as they would be stored, and their positions in the batch."""
    rows = batch.rows()
    tablet = write_plan(batch.table, rows.shape, rows.categories, False).tablet(rows)
    if has_remainders:
        tablet = with_remainders(tablet, batch.all_remainders() | BY_STATEMENT)
    names = tablet.devices.names
    if devices is None or (is_stored := np.fromiter(map(devices.__contains__, names), np.bool_, len(names))).all():
        return tablet, np.arange(len(tablet))
    positions = np.flatnonzero(tablet.devices.per_row(is_stored, len(tablet)))
    return as_tablet(take_rows(tablet, positions)) if len(positions) else tablet, positions


def _attributes_of(batch: TableBatch) -> dict[str, dict[str, bytes]]:
    rows = batch.rows()
    plan = write_plan(batch.table, rows.shape, rows.categories, False)
    return plan.carried(rows, plan.tablet(rows)).last_values()


def _collision_error(row: TableBatch, precision: str) -> CallerError:
    return semantic_error(
        f"the row for {row.table.name} with {key_text(row, precision)} would overwrite a stored value whose time "
        "differs only below the cluster's timestamp_precision. No row was stored. Add a tag that tells them apart, or "
        "round the times to overwrite",
        "22008",
    )
