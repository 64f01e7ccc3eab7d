"""The results of statements that describe the catalog, the session and privileges."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from iotdb_cluster.auth.grouped_privileges import PATH_SCOPED
from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.common.columns import Column, RowBatch
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.access.list_statements import list_result
from iotdb_cluster.coordinator.buffered_result import BufferedResult
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.tag_grants import tag_grant_rows
from iotdb_cluster.meta import MetaState
from iotdb_cluster.rpc.handler import ResultHeader, Session
from iotdb_cluster.sql.ast.statements import ListRolePrivileges, ListUserPrivileges
from iotdb_cluster.tables import information_schema as system
from iotdb_cluster.tables import statements as st
from iotdb_cluster.tables.errors import semantic_error

_HIDDEN_CONDITION = (
    "No permissions for this operation: the alert's condition can name devices that your grants do not cover. "
    "Ask an administrator for it"
)
_DATABASES = (
    "Database TTL(ms) SchemaReplicationFactor:INT32 DataReplicationFactor:INT32 TimePartitionInterval:INT64",
    " SchemaRegionGroupNum:INT32 DataRegionGroupNum:INT32",
)


def columns_result(columns: Sequence[tuple[str, ClientType, Column]], rows: int) -> BufferedResult:
    """Build a result set from columns given as (name, type, values)."""
    names, kinds = [name for name, _, _ in columns], [kind for _, kind, _ in columns]
    types, type_names = [kind.stored_type for kind in kinds], [kind.name for kind in kinds]
    header = ResultHeader(names, types, True, "QUERY", type_names=type_names, physical=range(len(names)))
    return BufferedResult(header, RowBatch(np.zeros(rows, np.int64), [values for _, _, values in columns]))


def rows_result(titles: str | Sequence[str], rows: Sequence[system.Row]) -> BufferedResult:
    """Build a result set with a column per title, ignoring extra cells. A title is `name:TYPE`, or `name` for TEXT."""
    columns = []
    for index, title in enumerate(titles.split() if isinstance(titles, str) else titles):
        name, _, type_name = title.partition(":")
        kind = ClientType[type_name or "TEXT"]
        columns.append((name, kind, Column.of(kind.stored_type, [row[index] for row in rows])))
    return columns_result(columns, len(rows))


def catalog_result(
    access: TableAccess, statement: st.ShowDatabases | st.ShowTables | st.Describe | st.ShowCreate, precision: str
) -> BufferedResult:
    if isinstance(statement, st.ShowDatabases):
        return rows_result(_DATABASES[0] + _DATABASES[1] * statement.details, access.database_rows())
    if isinstance(statement, st.ShowTables):
        tables = access.tables(access.database(statement.database).name)
        titles = "TableName TTL(ms)" + " Status Comment TableType" * statement.details
        return rows_result(titles, [system.table_row(table)[1:] for table in tables])
    if isinstance(statement, st.Describe):
        rows = system.column_rows(access.table(statement.table, None))
        titles = "ColumnName DataType Category" + " Status Comment" * statement.details
        return rows_result(titles, [row[2:] for row in rows])
    if not statement.scope.table:
        database = access.database(statement.scope.database)
        text = f"CREATE DATABASE {quote_name(database.name)} {system.ttl_clause(database.ttl_ms)}"
        return rows_result(("Database", "Create Database"), [(database.name, text)])
    table = access.relation(statement.scope, None, statement.kind)
    if table.is_system:
        raise semantic_error(f"'{table.full_name}' is built in")
    if table.alert:
        if not access.sees_condition(table):
            raise CallerError(Status.NO_PERMISSION, _HIDDEN_CONDITION)
        return rows_result(("Alert", "Create Alert"), [(table.name, system.alert_definition(table, precision))])
    kind = "Table" if table.is_base_table else "View"
    return rows_result((kind, f"Create {kind}"), [(table.name, system.definition(table))])


def current_result(session: Session, subject: str, now: int) -> BufferedResult:
    title, value = {
        "CURRENT_DATABASE": ("CurrentDatabase:STRING", session.database),
        "CURRENT_USER": ("CurrentUser:STRING", session.user),
        "CURRENT_SQL_DIALECT": ("CurrentSqlDialect:STRING", "TABLE" if session.tables else "TREE"),
        "CURRENT_TIMESTAMP": ("CurrentTimestamp:TIMESTAMP", now),
    }[subject]
    return rows_result(title, [(value,)])


def privileges_result(state: MetaState, session: Session, statement: st.ListPrivileges) -> BufferedResult:
    """Return the global, table and receiver privileges of a user or role, for LIST PRIVILEGES."""
    auth = state.auth
    name, is_role = statement.name, statement.is_role
    # Run the tree statement for its errors: it has the same access rules and rejects the same unknown names.
    list_result(auth, session.user, ListRolePrivileges(name) if is_role else ListUserPrivileges(name), session.dialect)
    granted = auth.grouped_rows(name, is_role)
    rows = [(role, "", privilege, option) for role, _, privilege, option in granted if privilege not in PATH_SCOPED]
    if name == auth.administrator and not is_role:
        rows += [("", str(ObjectName()), privilege.value, True) for privilege in TablePrivilege]
    for role, grants in auth.table_grants(name, is_role):
        rows += [(role, str(scope), privilege.value, option) for scope, privilege, option in grants.rows()]
    rows += tag_grant_rows(state, name, is_role)
    holders = [(True, name)] if is_role else [(False, name), *((True, role) for role in auth.roles_of(name))]
    for holder in holders:
        role = holder[1] if holder[0] else ""
        rows += [(role, f"RECEIVER {receiver}", "NOTIFY", False) for receiver in state.receivers.granted_to(holder)]
    return rows_result("Role Scope Privileges GrantOption:BOOLEAN", rows)
