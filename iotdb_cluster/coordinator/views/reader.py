"""The `TableReader` of a refresh, which sees one table and some of its groups. Importing this module loads Arrow."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import pyarrow as pa
from msgspec import structs

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.coordinator.table_queries.reader import ClusterTableReader
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.table_sql.views.scopes import GroupScope
from iotdb_cluster.table_sql.views.settled_scans import Settlement
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.scans.interface import BatchCursor, DeviceFilter, DeviceList, ListForm, TableScan


class JoinedScope(NamedTuple):
    """The devices of a joined table that a slice needs. `keys` has its tag for each label that the `scope` tests.

    `facts` are the needed rows of a reference table, if they are in memory.
    """

    keys: Mapping[int, TableColumn]
    scope: GroupScope
    facts: pa.Table | None


class ViewJoins(NamedTuple):
    """Resolves the names in a view's query, and has the `scopes` of its joined tables by id."""

    lookup: Callable[[str | None, str], Table]
    scopes: Mapping[int, JoinedScope]


class ScopedReader(ClusterTableReader):
    """A reader of one table, and of any that a view joins. `bind_derived_table` has checked the privileges on them.

    It lists only the devices in `scope`. `keys` has the table's column for each label that is a key of the view.
    If it `ignores_ttls`, it also reads the rows that have expired but are not erased yet.
    """

    reads_unfilled_views = True
    ignores_ttls = False
    joins: ViewJoins | None = None

    def __init__(
        self,
        node: NodeContext,
        session: Session,
        now_ms: int,
        table: Table,
        keys: Mapping[int, TableColumn],
        scope: GroupScope,
        settlement: Settlement | None = None,
    ) -> None:
        super().__init__(node, session, now_ms)
        self._table = table
        self._keys = keys
        self._scope = scope
        self._settlement = settlement

    def table(self, database: str | None, name: str) -> Table:
        if self.joins is not None:
            return self.joins.lookup(database, name)
        return structs.replace(self._table, database=database or self._table.database, name=name.lower())

    def system_rows(self, table: Table) -> Steps[pa.Table]:
        if self.joins is None:
            return (yield from super().system_rows(table))
        return self.joins.scopes[table.id].facts

    def scan(self, request: TableScan) -> BatchCursor:
        cursor = super().scan(request)
        return cursor if self._settlement is None else self._settlement.cursor(request, cursor)

    def devices(self, table: Table, wanted: DeviceFilter) -> Steps[DeviceList]:
        if not self.ignores_ttls:
            return (yield from self._devices_in_scope(table, wanted))
        return (yield from self._devices_in_scope(structs.replace(table, ttl_ms=None), wanted)).revealed()

    def _devices_in_scope(self, table: Table, wanted: DeviceFilter) -> Steps[DeviceList]:
        if self._settlement is not None:  # states are kept by device, and dropped by tags
            columns = {*wanted.columns, *(tag.name for tag in table.tags)}
            wanted = replace(wanted, columns=columns, short_form=ListForm.COMPLETE)
        own = JoinedScope(self._keys, self._scope, None)
        keys, scope, _ = own if self.joins is None else self.joins.scopes.get(table.id, own)
        if scope.is_all:
            return (yield from super().devices(table, wanted))

        tags = dict(wanted.tags)
        for label, column in keys.items():
            if column.category is Category.TAG and (values := scope.chosen.values_of(label)):
                tags[column.name] = values
        columns = {*wanted.columns, *(column.name for column in keys.values())}
        wanted = replace(wanted, tags=tags, columns=columns, short_form=ListForm.COMPLETE)
        listed = yield from super().devices(table, wanted)

        labels = {label: listed.labels[column.name] for label, column in keys.items()}
        is_inside = scope.matches(labels, len(listed))
        return listed if is_inside.all() else listed.take(np.flatnonzero(is_inside))
