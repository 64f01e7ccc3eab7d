"""Keeps a reference table in memory, for slices and to find what a write has changed. Importing this loads Arrow."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from functools import partial

import pyarrow as pa
from msgspec import structs

from iotdb_cluster.common.columns import BoolArray
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.coordinator.views.changes import ViewChanges
from iotdb_cluster.coordinator.views.job_io import FETCH_ROWS
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.rpc.handler import ResultSet
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.plan.scans import PERIOD_END
from iotdb_cluster.table_sql.views.facts import FactDifferences, fact_differences, filled_facts
from iotdb_cluster.table_sql.views.scopes import EVERYTHING, GroupScope, LabelChoice, ViewLabels
from iotdb_cluster.tables.arrays import (
    ARROW_TYPES,
    array_of,
    boolean_array,
    integer_array,
    single_array,
    to_arrow,
    to_int64,
)
from iotdb_cluster.tables.catalog import Table, TableColumn, TableKind

COPY_BYTES_MAX = tunable(64 * MIB, tiny_views=300)

type DeviceQuery = Callable[[str, Table, GroupScope], Awaitable[ResultSet]]
"""Runs a query at strong consistency, on all times of those devices of a table whose tags are in a scope."""


def _where(rows: pa.Table, flags: BoolArray) -> pa.Table:
    return rows if flags.all() else rows.filter(boolean_array(flags))


class ReferenceCopy:
    """The time, the tags and the columns `value_ids` of a reference table, with the values that apply in each row.

    It is kept in the cache of open windows, so it can be evicted. It is also missing if it exceeds `COPY_BYTES_MAX`.
    """

    def __init__(self, services: RefreshServices, table: Table, value_ids: Collection[int], query: DeviceQuery) -> None:
        self._states = services.states
        self._run = partial(services.node.world.workers.run, pool=Pool.LONG)
        self._query = query
        self._table = table
        named = tuple(structs.replace(column, name=f"c{column.id}", spelling=None) for column in table.columns)
        self._scanned = structs.replace(table, columns=named, kind=TableKind.MEASURED)
        compared = (column for column in (*table.fields, table.time) if column.id in value_ids)
        self._columns = table.time, *table.tags, *compared
        self._labels = ViewLabels.of_devices(table)
        self._is_too_large = False
        self._key = object()  # all views share the cache

    def _rows(self) -> pa.Table | None:
        """Return the columns as `filled_facts` does, and then the last time of each row."""
        rows = self._states.get(self._key)
        return rows if isinstance(rows, pa.Table) else None

    @property
    def is_loaded(self) -> bool:
        return self._rows() is not None

    def close(self) -> None:
        self._states.pop(self._key)

    async def load(self) -> None:
        """Read the whole table, unless it has been found too large."""
        self.close()
        if not self._is_too_large:
            read = await self._read(EVERYTHING)
            self._keep(None if read is None else await self._run(self._filled, read))

    async def update(self, changes: ViewChanges) -> FactDifferences | None:
        """Read the changed keys again, and return how they differ. Return None if there is no copy to compare."""
        if (old := self._rows()) is None:
            return None
        selectors = set[str]().union(*(change.selectors for change in changes.by_device))
        keys = EVERYTHING if changes.common else await self._run(self._labels.devices, selectors)
        if (read := await self._read(keys)) is None:
            self._keep(None)
            return None
        rows, differences = await self._run(self._replaced, old, keys, read)
        self._keep(rows)
        return differences

    async def facts(self, low: int, high: int, tags: Mapping[int, TableColumn], scope: GroupScope) -> pa.Table | None:
        """Return the rows that apply in [low, high], or None without a copy. Columns that it lacks are null.

        Their keys are in a `scope`, for whose labels `tags` has the columns.
        """
        if (rows := self._rows()) is None:
            return None

        def selected() -> pa.Table:
            applies = to_int64(rows[PERIOD_END]) >= low
            if self._table.is_dated:
                applies &= to_int64(rows[0]) <= high
            current = _where(rows, applies)
            if not scope.is_all:
                values = {label: self._column(current, tag) for label, tag in tags.items()}
                current = _where(current, scope.matches(values, len(current)))
            columns = [self._column(current, column) for column in self._table.columns]
            return pa.Table.from_arrays([*columns, current[PERIOD_END]], [*self._table.by_name, PERIOD_END])

        return await self._run(selected)

    def keys_with(self, values: LabelChoice) -> LabelChoice:
        """Return the keys that have ever had chosen values in their string columns. Call this on a worker."""
        if (rows := self._rows()) is None or values.is_all:
            return EVERYTHING
        columns = {column.id: self._column(rows, column) for column in self._columns}
        chosen, tags = _where(rows, values.matches(columns, len(rows))), self._table.tags
        return LabelChoice.of([tag.id for tag in tags], [self._column(chosen, tag) for tag in tags])

    def _column(self, rows: pa.Table, column: TableColumn) -> pa.Array:
        if column not in self._columns:
            return pa.nulls(len(rows), ARROW_TYPES[column.type])
        return single_array(rows[self._columns.index(column)])

    def _filled(self, read: pa.Table) -> pa.Table:
        rows, ends = filled_facts(read, len(self._table.tags), is_dated=self._table.is_dated)
        return rows.append_column(PERIOD_END, integer_array(ends))

    def _replaced(self, old: pa.Table, keys: LabelChoice, read: pa.Table) -> tuple[pa.Table, FactDifferences]:
        tags = self._table.tags
        is_read = keys.matches({tag.id: self._column(old, tag) for tag in tags}, len(old))
        replaced = _where(old, is_read).drop_columns(PERIOD_END)
        differences = fact_differences(replaced, read, len(tags), is_dated=self._table.is_dated)
        return pa.concat_tables([_where(old, ~is_read), self._filled(read)]).combine_chunks(), differences

    def _keep(self, rows: pa.Table | None) -> None:
        self.close()
        if rows is not None and rows.nbytes <= COPY_BYTES_MAX:
            self._states.put(self._key, rows, rows.nbytes)
        self._is_too_large = not self.is_loaded

    async def _read(self, keys: LabelChoice) -> pa.Table | None:
        """Return the rows of some keys, or None if they are too many."""
        names, types = [f"c{column.id}" for column in self._columns], [column.type for column in self._columns]
        parts = [pa.Table.from_arrays([array_of([], kind) for kind in types], names)]
        result = await self._query(f"SELECT {', '.join(names)} FROM facts", self._scanned, GroupScope(keys))
        try:
            while (batch := await result.fetch(FETCH_ROWS)) is not None:
                parts.append(pa.Table.from_arrays(list(map(to_arrow, batch.columns, types)), names))
                if sum(part.nbytes for part in parts) > COPY_BYTES_MAX:
                    return None
        finally:
            await result.close()
        return pa.concat_tables(parts)
