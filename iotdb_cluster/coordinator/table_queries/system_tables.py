"""Builds the rows of information_schema that one user may see."""

from __future__ import annotations

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport.messages import ClientConnection, StatementTotals
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import QUERY_IDS_PER_NODE
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.coordinator.access.privileges import global_denial
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.view_listing import alert_rows, rollup_rows
from iotdb_cluster.query import requests
from iotdb_cluster.query.metadata.show import member_rows
from iotdb_cluster.query.requests import ClusterInfo, RunningQuery, Steps
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.table_sql.bind.table_dialect import TABLE_DIALECT
from iotdb_cluster.table_sql.functions.reference import function_kind
from iotdb_cluster.table_sql.parse.parser import WINDOW_TABLES
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.information_schema import Row, rows_about, table_type


class SystemTables:
    """The tables of information_schema during one statement of a session."""

    def __init__(self, node: NodeContext, session: Session, now_ms: int) -> None:
        self._node = node
        self._session = session
        self._access = TableAccess(node, session)
        self._now_ms = now_ms

    def rows(self, name: str) -> Steps[list[Row]]:
        """Return the rows of a table. Raises CallerError."""
        match name:
            case "queries":
                return list(map(self._query_row, (yield requests.ListQueries())))
            case "statements":
                return [self._statement_row(*item) for item in (yield requests.ListStatements())]
            case "connections":
                request = requests.ListConnections(None if self._sees_nodes() else self._session.user)
                return [self._connection_row(*item) for item in (yield request)]
            case "materialized_views":
                return (yield from rollup_rows(self._node, self._access))
            case "alerts":
                return (yield from alert_rows(self._node, self._access))
            case "databases":
                return self._access.database_rows()
            case "functions":
                return _function_rows()
            case "nodes":
                return list(member_rows((yield from self._cluster()), self._session.dialect))
            case "data_nodes":
                return _data_node_rows((yield from self._cluster()))
            case "table_disk_usage":
                return (yield from self._disk_usage_rows())
        return rows_about(name, self._visible_tables())

    def _visible_tables(self) -> list[Table]:
        return [table for database in self._access.databases() for table in self._access.tables(database.name)]

    def _sees_nodes(self) -> bool:
        self._session.require_open()
        return self._node.meta.state.auth.permits(self._session.user, "SHOW_NODES")

    def _cluster(self) -> Steps[ClusterInfo]:
        if not self._sees_nodes():
            if self._node.meta.state.auth.tag_grants(self._session.user):
                raise global_denial()
            raise CallerError(Status.NO_PERMISSION, "No permissions for this operation, please add privilege SYSTEM")
        cluster: ClusterInfo = yield requests.DescribeCluster()
        return cluster

    def _disk_usage_rows(self) -> Steps[list[Row]]:
        """Return the sizes of the tables that the user may read in full, since they show when rows were written."""
        names = {
            storage.id: (*scope, table_type(table))
            for table in self._visible_tables()
            if not table.is_system
            and self._access.permits(TablePrivilege.SELECT, scope := ObjectName(table.database, table.name))
            and (storage := self._node.meta.state.table_storage(table.storage_path)) is not None
        }
        sizes = yield requests.ListPartitionSizes(list(names))
        return sorted((*names[size.database_id], node, size.group, size.partition, size.bytes) for node, size in sizes)

    def _timestamp(self, wall_ms: int) -> int:
        return from_ms(wall_ms, self._node.settings.timestamp_precision)

    def _statement_row(self, node_id: int, totals: StatementTotals) -> Row:
        costs = totals.calls, totals.total_ms, totals.max_ms, totals.rows_read, totals.rows_returned
        return totals.user, totals.database, totals.shape, node_id, *costs, self._timestamp(totals.last_call_ms)

    def _query_row(self, query: RunningQuery) -> Row:
        seconds = max(0, self._now_ms - query.start_ms) / 1000
        return str(query.id), self._timestamp(query.start_ms), query.id // QUERY_IDS_PER_NODE, seconds, query.statement

    def _connection_row(self, node_id: int, connection: ClientConnection) -> Row:
        active = self._timestamp(connection.active_ms)
        host = connection.address.rpartition(":")[0].strip("[]")
        return str(node_id), None, connection.session, connection.user, active, host


def _function_rows() -> list[Row]:
    kinds = {name.upper(): function_kind(function) for name, function in TABLE_DIALECT.functions.items()}
    kinds |= dict.fromkeys(WINDOW_TABLES, "table")
    return [(name, f"built-in {kind} function", None, "AVAILABLE", name) for name, kind in sorted(kinds.items())]


def _data_node_rows(cluster: ClusterInfo) -> list[Row]:
    """Return a row per node. Each data group holds both data and schema, and one port carries all their traffic."""
    rows: list[Row] = []
    for node in cluster.members:
        groups = sum(node.id in group.members for group in cluster.groups)
        rows.append((node.id, groups, groups, node.client_host, node.client_port, *[node.data_port] * 3))
    return rows
