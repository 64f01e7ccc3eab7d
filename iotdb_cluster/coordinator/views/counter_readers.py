"""The readers through which a refresh sees the last readings of a view's counters. Importing this loads Arrow."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace

import numpy as np
import pyarrow as pa

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.coordinator.views.reader import ScopedReader
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.table_sql.views.last_readings import positions_in
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS, GroupScope
from iotdb_cluster.tables.arrays import to_arrow
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.scans.interface import DeviceFilter, DeviceList, ListForm


class CounterSourceReader(ScopedReader):
    """A reader of a view's source. The query reads the last frozen readings as a system table, from `frozen_rows`."""

    def __init__(
        self,
        node: NodeContext,
        session: Session,
        now_ms: int,
        source: Table,
        keys: Mapping[int, TableColumn],
        scope: GroupScope,
        frozen_rows: Callable[[Table], Steps[pa.Table]],
    ) -> None:
        super().__init__(node, session, now_ms, source, keys, scope)
        self._frozen_rows = frozen_rows

    def system_rows(self, table: Table) -> Steps[pa.Table]:
        return self._frozen_rows(table)


class LastReadingsReader(ScopedReader):
    """A reader of a view's last readings, which lists the devices in `scope`. `keys` are columns of the `source`.

    The attributes are those of the source's devices, and null for a device that is gone.
    """

    def __init__(
        self,
        node: NodeContext,
        session: Session,
        now_ms: int,
        table: Table,
        source: Table,
        keys: Mapping[int, TableColumn],
        scope: GroupScope,
    ) -> None:
        own_tags = dict(zip(source.tags, table.tags, strict=True))
        self._needs_attributes = not scope.is_all and any(key.category is not Category.TAG for key in keys.values())
        own_keys = {label: own_tags[key] for label, key in keys.items() if key in own_tags}
        super().__init__(node, session, now_ms, table, own_keys, ALL_GROUPS if self._needs_attributes else scope)
        self._source = source
        self._source_keys = keys
        self._source_scope = scope
        self._own_tags = own_tags

    def devices(self, table: Table, wanted: DeviceFilter) -> Steps[DeviceList]:
        if not self._needs_attributes:
            return (yield from super().devices(table, wanted))
        columns = {*wanted.columns, *(tag.name for tag in table.tags)}
        listed = yield from super().devices(table, replace(wanted, columns=columns, short_form=ListForm.COMPLETE))
        names = {column.name for column in (*self._source.tags, *self._source_keys.values())}
        sources = yield from super().devices(self._source, DeviceFilter({}, names))
        positions = positions_in(sources, listed)
        indexes = to_arrow(Column(DataType.INT64, positions, positions >= 0), ClientType.INT64)
        labels = {
            label: listed.labels[self._own_tags[key].name]
            if key in self._own_tags
            else sources.labels[key.name].take(indexes)
            for label, key in self._source_keys.items()
        }
        return listed.take(np.flatnonzero(self._source_scope.matches(labels, len(listed))))
