"""Remembers the rows of a reference table, to find out what a write has really changed. Importing this loads Arrow."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from functools import partial

import numpy as np
import pyarrow as pa
from msgspec import structs

from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.coordinator.views.changes import ViewChanges
from iotdb_cluster.coordinator.views.job_io import FETCH_ROWS
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.rpc.handler import ResultSet
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.facts import FactDifferences, fact_differences
from iotdb_cluster.table_sql.views.scopes import EVERYTHING, GroupScope, LabelChoice, ViewLabels
from iotdb_cluster.tables.arrays import array_of, integer_array, single_array, to_arrow
from iotdb_cluster.tables.catalog import Table, TableKind

COPY_BYTES_MAX = tunable(64 * MIB, tiny_views=300)

type DeviceQuery = Callable[[str, Table, GroupScope], Awaitable[ResultSet]]
"""Runs a query at strong consistency, on all times of those devices of a table whose tags are in a scope."""


class ReferenceCopy:
    """The time, the tags and the columns `value_ids` of a reference table, as `fact_differences` compares them.

    The `rows` are kept in the cache of open windows. They are None if they were evicted, or exceed `COPY_BYTES_MAX`.
    """

    def __init__(self, services: RefreshServices, table: Table, value_ids: Collection[int], query: DeviceQuery) -> None:
        self._services = services
        self._query = query
        self._is_dated = table.is_dated
        named = tuple(structs.replace(column, name=f"c{column.id}", spelling=None) for column in table.columns)
        self._table = table = structs.replace(table, columns=named, kind=TableKind.MEASURED)
        compared = (column for column in (*table.fields, table.time) if column.id in value_ids)
        self._columns = table.time, *table.tags, *compared
        self._labels = ViewLabels.of_devices(table)
        self._is_too_large = False
        self._key = object()  # all views share the cache

    @property
    def rows(self) -> pa.Table | None:
        rows = self._services.states.get(self._key)
        return rows if isinstance(rows, pa.Table) else None

    def close(self) -> None:
        self._services.states.pop(self._key)

    async def load(self) -> None:
        """Read the whole table, unless it has been found too large."""
        self.close()
        if not self._is_too_large:
            self._keep(await self._read(EVERYTHING))

    async def update(self, changes: ViewChanges) -> FactDifferences | None:
        """Read the changed keys again, and return how they differ. Return None if there is no copy to compare."""
        if (old := self.rows) is None:
            return None
        run = partial(self._services.node.world.workers.run, pool=Pool.LONG)
        selectors = set[str]().union(*(change.selectors for change in changes.by_device))
        keys = EVERYTHING if changes.common else await run(self._labels.devices, selectors)
        if (read := await self._read(keys)) is None:
            self.close()
            return None
        rows, differences = await run(self._replaced, old, keys, read)
        self._keep(rows)
        return differences

    def _replaced(self, old: pa.Table, keys: LabelChoice, read: pa.Table) -> tuple[pa.Table, FactDifferences]:
        tags = self._table.tags
        is_read = keys.matches({tag.id: single_array(old[tag.name]) for tag in tags}, len(old))
        replaced, kept = (old.take(integer_array(np.flatnonzero(flags))) for flags in (is_read, ~is_read))
        differences = fact_differences(replaced, read, len(tags), is_dated=self._is_dated)
        return pa.concat_tables([kept, read]).combine_chunks(), differences

    def _keep(self, rows: pa.Table | None) -> None:
        self.close()
        self._is_too_large = rows is None or rows.nbytes > COPY_BYTES_MAX
        if rows is not None and not self._is_too_large:
            self._services.states.put(self._key, rows, rows.nbytes)

    async def _read(self, keys: LabelChoice) -> pa.Table | None:
        """Return the rows of some keys, or None if they are too many."""
        names, types = [column.name for column in self._columns], [column.type for column in self._columns]
        parts = [pa.Table.from_arrays([array_of([], kind) for kind in types], names)]
        result = await self._query(f"SELECT {', '.join(names)} FROM facts", self._table, GroupScope(keys))
        try:
            while (batch := await result.fetch(FETCH_ROWS)) is not None:
                parts.append(pa.Table.from_arrays(list(map(to_arrow, batch.columns, types)), names))
                if sum(part.nbytes for part in parts) > COPY_BYTES_MAX:
                    return None
        finally:
            await result.close()
        return pa.concat_tables(parts)
