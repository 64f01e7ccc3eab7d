"""Writes the stored rows of another table, or of an earlier version, to a live table."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial

import numpy as np

from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.columns import Column
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.coordinator.undo.progress import Progress
from iotdb_cluster.coordinator.undo.rows import RowRestorer
from iotdb_cluster.data.splitting import as_tablet, take_rows
from iotdb_cluster.meta.undo_tables import spare_name
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.changes import AddColumns
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.writes.table_mapping import MergeMapping, table_tablet


@dataclass(frozen=True, slots=True)
class TableRowWriter:
    """Writes rows of `source` to the table in the database `target`. `column_ids` maps their columns."""

    _progress: Progress
    _source: Table
    _target: DatabaseRef
    _column_ids: Mapping[int, int]
    _undo: int = 0  # as in `WriteOptions`

    def mapping(self) -> MergeMapping:
        """Return the mapping to the table's present columns. Raises CallerError if it has been dropped."""
        services = self._progress.services
        if (table := services.table_at(self._target.path)) is None:
            raise semantic_error(f"the table '{self._source.full_name}' has been dropped: undo that first")
        by_id = services.restorable_columns(table)
        columns = {source: by_id[target] for source, target in self._column_ids.items() if target in by_id}
        return MergeMapping(self._source, table, columns)

    async def write(self, tablet: Tablet, store: Callable[[Tablet], Awaitable[None]] | None = None) -> None:
        """Convert rows, and pass them to `store`. By default, they are written into the cells that have no value."""
        store = store or RowRestorer(self._progress, self._target, self._undo).write
        rows, misfits = await self._progress.services.node.world.workers.run(self.mapping().rows, tablet)
        await store(rows)
        for field, values in misfits:
            await store(await self._in_spare_column(rows, field, values))

    async def _in_spare_column(self, rows: Tablet, field: TableColumn, values: Column) -> Tablet:
        name = spare_name(field.name, self._progress.spare_suffix)
        if name not in self.mapping().target.by_name:
            await self._progress.patiently(partial(self._add_column, TableColumn(name, field.type, Category.FIELD)))
        table = self.mapping().target
        spare = table.by_name.get(name)
        if spare is None or spare.type is not field.type or spare.category is not Category.FIELD:
            raise semantic_error(f"'{table.full_name}' needs a {field.type.name} field '{name}': rename that column")
        self._progress.notes.add(f"Values that do not fit the type of '{field.name}' are in the column '{name}'.")
        tablet = table_tablet(rows.devices, rows, [(spare, values)])
        return as_tablet(take_rows(tablet, np.flatnonzero(values.mask())))

    async def _add_column(self, column: TableColumn, deadline: Deadline) -> None:
        node, table = self._progress.services.node, self.mapping().target
        change = AddColumns(table.database, table=table.name, columns=(column,), if_column_not_exists=True)
        await change_catalog(node, change, deadline)
        await node.meta.barrier(deadline)
