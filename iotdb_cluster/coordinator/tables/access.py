"""The table catalog as one user sees it, in this node's replica of meta."""

from __future__ import annotations

from iotdb_cluster.auth.table_privileges import GrantScope, TablePrivilege
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.tables.catalog import INFORMATION_SCHEMA, Database, SavedQuery, Table
from iotdb_cluster.tables.errors import semantic_error, unknown_database, unknown_table
from iotdb_cluster.tables.information_schema import SYSTEM_TABLES, Row, database_row
from iotdb_cluster.tables.saved_queries import REPLACE_ADVICE, denied_view, expand_view


def denial_message(privilege: str, scope: GrantScope) -> str:
    """Return the error message for a missing table privilege."""
    return f"No permissions for this operation, please add privilege {privilege} ON {scope}"


class TableAccess:
    """A user's view of the table catalog. Privileges are checked before existence, so names cannot be probed."""

    def __init__(self, node: NodeContext, session: Session) -> None:
        self._node = node
        self._user, self._account = session.user, session.account

    def permits(self, privilege: TablePrivilege, scope: GrantScope) -> bool:
        if self._account.is_dropped:  # dropped while the request waited; its name may have been reused
            return False
        return self._node.meta.state.auth.permits_table(self._user, privilege, scope)

    def acts_as(self, user: str | None) -> bool:
        """Return whether the session belongs to this user or to the administrator."""
        return not self._account.is_dropped and self._user in (user, self._node.meta.state.auth.administrator)

    def require(self, privilege: TablePrivilege, scope: GrantScope) -> None:
        if scope.database == INFORMATION_SCHEMA:
            if privilege is not TablePrivilege.SELECT:
                raise semantic_error(f"the database '{INFORMATION_SCHEMA}' can only be queried")
        elif not self.permits(privilege, scope):
            raise CallerError(Status.NO_PERMISSION, denial_message(privilege, scope))

    def _is_visible(self, scope: GrantScope) -> bool:
        return scope.database == INFORMATION_SCHEMA or self._node.meta.state.auth.sees_table(self._user, scope)

    def sees(self, table: Table) -> bool:
        """Return whether a message to the user may name a table or view, and quote its definition."""
        return self._is_visible(GrantScope(table.database, table.name))

    def _require_any(self, scope: GrantScope) -> None:
        if not self._is_visible(scope):
            raise CallerError(
                Status.NO_PERMISSION, f"No permissions for this operation: you have no privilege on {scope}"
            )

    def database(self, name: str) -> Database:
        """Return a database in which the user has some privilege."""
        self._require_any(GrantScope(name))
        database = Database(name) if name == INFORMATION_SCHEMA else self._node.meta.state.tables.database(name)
        if database is None:
            raise unknown_database(name)
        return database

    def table(self, scope: GrantScope, privilege: TablePrivilege | None) -> Table:
        """Return a table or view on which the user has `privilege`, or any privilege if that is None."""
        if privilege is None:
            self._require_any(scope)
        else:
            self.require(privilege, scope)
        is_system = scope.database == INFORMATION_SCHEMA
        table = SYSTEM_TABLES.get(scope.table) if is_system else self._node.meta.state.tables.get(*scope)
        if table is None:
            raise unknown_table(*scope)
        return table

    def readable_table(self, scope: GrantScope) -> Table:
        """Return a table or view for a query. A saved query is expanded, with the privileges of the views' owners."""
        table = self.table(scope, TablePrivilege.SELECT)
        if table.query is None:
            return table
        return expand_view(table, self._node.meta.state.tables.by_id, self._owner, zone_info)

    def _owner(self, view: Table, query: SavedQuery, source: Table) -> str:
        """Return the owner of a view. Raises CallerError unless the owner may read the source."""
        auth = self._node.meta.state.auth
        owner = query.owner or auth.administrator
        if auth.password_of(owner) is None:
            raise denied_view(view, f"its owner was dropped: {REPLACE_ADVICE}")
        if not auth.permits_table(owner, TablePrivilege.SELECT, GrantScope(source.database, source.name)):
            raise denied_view(view, f"its owner {owner} lacks the SELECT privilege on a source: grant it again")
        return owner

    def stored_table(self, scope: GrantScope, privilege: TablePrivilege) -> Table:
        """Return a table whose rows the user may change with this privilege. Raises for a view."""
        table = self.table(scope, privilege)
        if table.view is not None:
            raise semantic_error(
                f"'{table.full_name}' is a view and can only be queried: change its data through the tree model"
            )
        if table.query is not None:
            raise semantic_error(f"'{table.full_name}' is a view and can only be queried: change its source")
        if table.rollup is not None:
            raise semantic_error(f"'{table.full_name}' is a materialized view and cannot be written: change its source")
        return table

    def databases(self) -> list[Database]:
        databases = [Database(INFORMATION_SCHEMA), *self._node.meta.state.tables.databases()]
        return sorted(
            (item for item in databases if self._is_visible(GrantScope(item.name))), key=lambda item: item.name
        )

    def database_rows(self) -> list[Row]:
        state = self._node.meta.state
        placement = state.replication, state.partition_interval, len(state.groups)
        return [database_row(database, *placement) for database in self.databases()]

    def tables(self, database: str) -> list[Table]:
        if database == INFORMATION_SCHEMA:
            return list(SYSTEM_TABLES.values())
        return [
            item
            for item in self._node.meta.state.tables.tables(database)
            if self._is_visible(GrantScope(database, item.name))
        ]
