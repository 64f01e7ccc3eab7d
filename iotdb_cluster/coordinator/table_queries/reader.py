"""Implements the `TableReader` through which a table query reads the cluster. Importing this module loads Arrow."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pyarrow as pa

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.postgres.queries import PostgresSession
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.coordinator.table_queries.system_tables import SystemTables
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.first_fill import ViewFilling
from iotdb_cluster.coordinator.tables.view_binding import is_filling
from iotdb_cluster.coordinator.tables.view_gaps import gap_warning
from iotdb_cluster.query.requests import FindPartitions, ReadCounters, Steps
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.tables.arrays import array_of
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.errors import no_database_selected, semantic_error, unknown_table
from iotdb_cluster.tables.granted_devices import ALL_DEVICES, GrantedDevices, RestrictedTable
from iotdb_cluster.tables.saved_queries import ExpandedView
from iotdb_cluster.tables.scans.devices import table_devices, view_devices
from iotdb_cluster.tables.scans.fragment_scans import FragmentCursor
from iotdb_cluster.tables.scans.interface import (
    AggregateScan,
    BatchCursor,
    DeviceFilter,
    DeviceList,
    FragmentScan,
    ListForm,
    RowScan,
    TableScan,
)
from iotdb_cluster.tables.scans.row_scans import RowCursor
from iotdb_cluster.tables.scans.state_scans import AggregateCursor, LatestCursor
from iotdb_cluster.tables.scans.view_types import require_readable


class ClusterTableReader:
    """A statement's `TableReader`. Its requests must be served by a `StatementReads` for the same user."""

    reads_unfilled_views = False

    def __init__(self, node: NodeContext, session: Session, now_ms: int) -> None:
        self._node = node
        self._access = TableAccess(node, session)
        self._session = session
        self._database = session.database
        self._now_ms = now_ms
        self._hides_devices = False
        self.partition_interval = node.partition_interval

    def table(self, database: str | None, name: str) -> Table:
        return self._access.readable_table(self._stored_scope(database, name))

    def _stored_scope(self, database: str | None, name: str) -> ObjectName:
        database = database or self._database
        if database is None:
            raise no_database_selected()
        return self._access.stored_scope(ObjectName(database, name))

    def visible_rows(self, table: Table) -> tuple[int, GrantedDevices]:
        """Return the oldest time and the devices of a table that the statement may read. Raises CallerError."""
        if not self.reads_unfilled_views and is_filling(self._node.meta.state, table):
            raise ViewFilling(self._access, table)
        visible_from = max(INT64_MIN, self._node.valid_from(self._now_ms, table.ttl_ms))
        return visible_from, self._granted(table) if isinstance(table, RestrictedTable) else ALL_DEVICES

    def devices(self, table: Table, wanted: DeviceFilter) -> Steps[DeviceList]:
        visible_from, granted = self.visible_rows(table)
        if wanted.short_form is ListForm.MERGED and not self._can_read_unlisted(table):
            wanted = replace(wanted, short_form=ListForm.COMPLETE)
        if table.view is None:
            return table_devices(table, wanted, visible_from, granted)
        return view_devices(table, table.view, wanted.tags, visible_from, granted, with_other_types=True)

    def _granted(self, table: RestrictedTable) -> GrantedDevices:
        granted = table.granted
        if table.follows_session:
            granted &= self._access.require_devices(TablePrivilege.SELECT, table)
        self._hides_devices |= granted is not ALL_DEVICES
        return granted

    def _can_read_unlisted(self, table: Table) -> bool:
        """Return whether all stored rows of a table can be read without listing its devices."""
        state = self._node.meta.state
        if not state.losses:
            return True
        # An accepted loss can remove devices from the schema while their rows survive.
        database = state.table_storage(table.storage_path)
        return database is not None and database.id > state.losses[-1].meta_index

    def partition_span(self, devices: DeviceList, low: int, high: int) -> Steps[tuple[int, int] | None]:
        database_ids = frozenset(members.database_id for members in devices.selection.sets)
        span: tuple[int, int] | None = yield FindPartitions(database_ids, low, high)
        return span

    def scan(self, request: TableScan) -> BatchCursor:
        require_readable(request)
        if isinstance(request, FragmentScan):
            return FragmentCursor(request)
        if isinstance(request, RowScan):
            return RowCursor(request)
        if isinstance(request, AggregateScan):
            return AggregateCursor(request, self.partition_interval)
        return LatestCursor(request)

    def warning_about(self, table: Table, low: int, high: int) -> WarningText | None:
        return None if self.reads_unfilled_views else gap_warning(self._node, self._access, table, low, high)

    def counters(self) -> Steps[Counter[str]]:
        counters: Counter[str] = yield ReadCounters()
        return Counter() if self._hides_devices else counters  # shards and pages also hold the other devices

    def system_rows(self, table: Table) -> Steps[pa.Table]:
        rows = yield from SystemTables(self._node, self._session, self._now_ms).rows(table.name)
        arrays = [array_of([row[index] for row in rows], column.type) for index, column in enumerate(table.columns)]
        return pa.Table.from_arrays(arrays, list(table.by_name))


class PostgresReader(ClusterTableReader):
    """The reader of a PostgreSQL session. It refuses the `waiting_tables`, whose uncommitted rows it would omit."""

    def __init__(self, node: NodeContext, session: Session, now_ms: int, state: PostgresSession) -> None:
        super().__init__(node, session, now_ms)
        self._waiting_tables = state.waiting_tables
        self._is_preparing = state.is_preparing

    def table(self, database: str | None, name: str) -> Table:
        """Return a table. `database` is the name of its schema, if the query has one. `name` may have capitals."""
        scope = postgres_scope(self._access, self._database, database, name)
        if self._is_preparing:  # before a COPY, drivers prepare a SELECT to learn the types, and never run it
            stored = self._node.meta.state.tables.get(*scope)
            if stored is not None and stored.is_base_table and self._access.sees(stored):
                return stored
        table = self._access.readable_table(scope)
        if table.id in self._waiting_tables:
            text = f"cannot read {table.name}, because rows of this transaction wait to be written to it: COMMIT first"
            raise semantic_error(text)
        if isinstance(table, ExpandedView) and not self._waiting_tables.isdisjoint(table.expanded_ids):
            text = f"cannot read {table.name}, because rows of this transaction wait to be written to its source"
            raise semantic_error(f"{text}: COMMIT first")
        return table


def postgres_scope(access: TableAccess, database: str | None, schema: str | None, name: str) -> ObjectName:
    """Return the table that a name denotes in a PostgreSQL session. The tables of its database are in `public`."""
    if schema not in (None, "public"):
        raise unknown_table(schema, name, "the tables of the connected database are in the schema public")
    if database is None:
        raise no_database_selected()
    return access.stored_scope(ObjectName(database, name))
