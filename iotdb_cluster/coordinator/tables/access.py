"""The table catalog as one user sees it, in this node's replica of meta."""

from __future__ import annotations

from msgspec import structs

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.auth.tag_grants import ROW_PRIVILEGES, TagGrants
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.coordinator.access.account_limits import latest_time_ms
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.tables.alert_statements import definition_of
from iotdb_cluster.tables.catalog import INFORMATION_SCHEMA, KEPT_DATABASE, Database, Derivation, SavedQuery, Table
from iotdb_cluster.tables.column_quota import without_sender
from iotdb_cluster.tables.errors import TableStatus, semantic_error, unknown_alert, unknown_database, unknown_table
from iotdb_cluster.tables.grant_coverage import covering_conditions, names_scope, resolve_grants
from iotdb_cluster.tables.granted_devices import ALL_DEVICES, NO_DEVICES, GrantedDevices, restricted
from iotdb_cluster.tables.information_schema import SYSTEM_TABLES, Row, database_row
from iotdb_cluster.tables.saved_queries import REPLACE_ADVICE, SESSION_USER, denied_view, expand_view
from iotdb_cluster.tables.senders import Sender
from iotdb_cluster.tables.statements import RelationKind, check_kind

_ONLY_ADMINISTRATOR = "No permissions for this operation: only the administrator may query or delete these messages"
_NOT_GRANTED = "you lack this privilege. It needs a grant with WHERE, like your others, to limit it to your devices"
_NOT_COVERED = (
    "your grants by tag do not cover it. It needs a grant with WHERE on tags that it has, or for a view with a query "
    "on its database and sources; one without WHERE would cover all its devices. A materialized view with the values "
    "of neighbors or of joined tables may need a grant that names it"
)
_ALL_DEVICES_NEEDED = "this concerns all devices, and your grants are limited by tag. Ask an administrator to run it"


def denial_message(privilege: str, scope: ObjectName) -> str:
    """Return the error message for a missing table privilege."""
    return f"No permissions for this operation, please add privilege {privilege} ON {scope.sql_name}"


class TableAccess:
    """A user's view of the table catalog. Privileges are checked before existence, so names cannot be probed.

    A grant by tag counts only where the caller passes `by_tag`, and thereby promises to apply `granted_devices`.
    """

    def __init__(self, node: NodeContext, session: Session) -> None:
        self._node = node
        self._user, self._account = session.user, session.account

    @property
    def user(self) -> str:
        return self._user

    def permits(self, privilege: TablePrivilege, scope: ObjectName) -> bool:
        if self._account.is_dropped:  # dropped while the request waited; its name may have been reused
            return False
        if scope.database == KEPT_DATABASE:  # no grant covers it, not even one ON ANY
            return self.acts_as(None) and privilege in (TablePrivilege.SELECT, TablePrivilege.DELETE)
        return self._node.meta.state.auth.permits_table(self._user, privilege, scope)

    def acts_as(self, user: str | None) -> bool:
        """Return whether the session belongs to this user or to the administrator."""
        return not self._account.is_dropped and self._user in (user, self._node.meta.state.auth.administrator)

    def require(self, privilege: TablePrivilege, scope: ObjectName, *, by_tag: bool = False) -> bool:
        """Raise CallerError unless the user has a privilege. Return whether it is limited to some devices."""
        if privilege is TablePrivilege.INSERT:  # a denial would be final, but a restore may yet add the grant or table
            self._node.meta.state.check_admits_writers()
        if scope.database == INFORMATION_SCHEMA:
            if privilege is not TablePrivilege.SELECT:
                raise semantic_error(f"the database '{INFORMATION_SCHEMA}' can only be queried")
        elif not self.permits(privilege, scope):
            if scope.database == KEPT_DATABASE:
                raise CallerError(Status.NO_PERMISSION, _ONLY_ADMINISTRATOR)
            if not (by_tag and names_scope(self._tag_grants(), privilege, scope)):
                raise self.denial(privilege, scope, by_tag=by_tag)
            return True
        return False

    def denial(self, privilege: str, scope: ObjectName, *, by_tag: bool = True) -> CallerError:
        """Return the error for a missing privilege. It advises no grant that would reach other customers' rows.

        `by_tag` says whether a grant with a condition could permit the operation.
        """
        text = denial_message(privilege, scope)
        if (held := self._tag_grants()) and privilege != TablePrivilege.CREATE:
            wanted = privilege.split()  # it may name alternatives
            if not by_tag:
                reason = _ALL_DEVICES_NEEDED
            elif any(grant.privilege in wanted for grants in held for grant in grants.options):
                reason = _NOT_COVERED
            else:
                reason = _NOT_GRANTED
            text = f"No permissions for this operation ({privilege} ON {scope.sql_name}): {reason}"
        elif by_tag and self._node.meta.state.auth.has_tag_grants:  # a new customer has no grant yet
            text += ", with WHERE unless the user is meant to have all its devices"
        return CallerError(Status.NO_PERMISSION, text)

    def _tag_grants(self) -> list[TagGrants]:
        return [] if self._account.is_dropped else list(self._node.meta.state.auth.tag_grants(self._user).values())

    def limited_privileges(self, scope: ObjectName) -> list[TablePrivilege]:
        """Return the privileges that the user has only by tag on a table of this name."""
        held = self._tag_grants()
        return [item for item in ROW_PRIVILEGES if names_scope(held, item, scope) and not self.permits(item, scope)]

    def granted_devices(self, privilege: TablePrivilege, table: Table) -> GrantedDevices:
        """Return the devices of a table on which the user has a privilege now. There may be none.

        Grants have the current names of tags, so the catalog's definition counts.
        """
        if self.permits(privilege, ObjectName(table.database, table.name)):
            return ALL_DEVICES
        if table.database == KEPT_DATABASE or not (held := self._tag_grants()):
            return NO_DEVICES
        return resolve_grants(held, self._user, privilege, self._node.meta.state.tables.current(table))

    def sender(self, scope: ObjectName) -> Sender:
        """Return the user's restrictions for writes to a table, which need not exist."""
        latest_ms = latest_time_ms(self._node, self._user)
        if self.permits(TablePrivilege.INSERT, scope):
            return Sender(latest_ms=latest_ms)
        table = self._node.meta.state.tables.get(*scope)
        grants = (grant for held in self._tag_grants() for grant in held.on(TablePrivilege.INSERT, scope))
        conditions = (grant.condition if table is None else grant.condition_in(table.id) for grant in grants)
        return Sender(self._user, tuple(conditions), latest_ms)

    def require_devices(self, privilege: TablePrivilege, table: Table) -> GrantedDevices:
        """Return `granted_devices`, or raise CallerError if there are none."""
        if not (granted := self.granted_devices(privilege, table)):
            raise self.denial(privilege, ObjectName(table.database, table.name))
        return granted

    def _is_visible(self, scope: ObjectName) -> bool:
        state = self._node.meta.state
        if scope.database == KEPT_DATABASE:
            return self.acts_as(None)
        if scope.database == INFORMATION_SCHEMA or state.auth.sees_table(self._user, scope):
            return True
        if not (held := self._tag_grants()):
            return False
        if not scope.table:
            return any(grants.touches(scope.database) for grants in held)
        if (table := state.tables.get(*scope)) is None:
            return any(names_scope(held, privilege, scope) for privilege in ROW_PRIVILEGES)
        if table.query is not None:
            return names_scope(held, TablePrivilege.SELECT, scope) and self._covered_view(table) is not None
        return any(any(covering_conditions(held, privilege, table)) for privilege in ROW_PRIVILEGES)

    def described(self, table: Table) -> Table:
        """Return a definition for display. A limited user must not learn which devices have added its columns."""
        if not self._node.meta.state.auth.has_tag_grants:
            return table
        scope = ObjectName(table.database, table.name)
        if self.permits(TablePrivilege.SELECT, scope) or not self.limited_privileges(scope):
            return table
        return structs.replace(table, columns=tuple(map(without_sender, table.columns)))

    def sees_all_devices(self, alert: Table) -> bool:
        scope = ObjectName(alert.database, alert.name)
        return self.permits(TablePrivilege.SELECT, scope) or self.permits(TablePrivilege.ALTER, scope)

    def sees_source_rows(self, derivation: Derivation) -> bool:
        """Return whether a message about a view or an alert may quote rows of its sources to the user."""
        if self.acts_as(None):
            return True
        sources = (self._node.meta.state.tables.by_id(link.database, link.table_id) for link in derivation.sources)
        return self.acts_as(derivation.owner) and all(
            source is not None and self.permits(TablePrivilege.SELECT, ObjectName(source.database, source.name))
            for source in sources
        )

    def sees_condition(self, alert: Table) -> bool:
        """Return whether the user may read an alert's condition. One with a text or a tag can name other customers."""
        if alert.derivation is None or self.sees_all_devices(alert):
            return True
        source = self._node.meta.state.tables.source_of(alert)
        _, when, _, until = definition_of(alert)
        used = {column_id for _, column_id in alert.derivation.source_columns}
        return source is not None and "'" not in when + until and used.isdisjoint(tag.id for tag in source.tags)

    def sees(self, table: Table) -> bool:
        """Return whether a message to the user may name a table or view, and quote its definition."""
        return self._is_visible(ObjectName(table.database, table.name))

    def _require_any(self, scope: ObjectName) -> None:
        if not self._is_visible(scope):
            self._node.meta.state.check_admits_writers()  # a writer selects its database first
            raise CallerError(
                Status.NO_PERMISSION, f"No permissions for this operation: you have no privilege on {scope}"
            )

    def database(self, name: str) -> Database:
        """Return a database in which the user has some privilege."""
        self._require_any(ObjectName(name))
        database = Database(name) if name == INFORMATION_SCHEMA else self._node.meta.state.tables.database(name)
        if database is None:
            self._node.meta.state.check_admits_writers()
            raise unknown_database(name)
        return database

    def table(self, scope: ObjectName, privilege: TablePrivilege | None, *, by_tag: bool = False) -> Table:
        """Return a table or view on which the user has `privilege`, or any privilege if that is None."""
        if privilege is None:
            self._require_any(scope)
            return self.described(self._existing(scope))
        is_limited = self.require(privilege, scope, by_tag=by_tag)
        table = self._existing(scope)
        if is_limited:
            self.require_devices(privilege, table)
        return table

    def relation(self, scope: ObjectName, privilege: TablePrivilege | None, kind: RelationKind | None) -> Table:
        """Return the result of `table`, which must be of the kind that the statement names."""
        try:
            table = self.table(scope, privilege)
        except CallerError as error:
            if kind is RelationKind.ALERT and error.detailed_code == TableStatus.TABLE_NOT_EXIST:
                raise unknown_alert(*scope) from None
            raise
        check_kind(table, kind)
        return table

    def stored_scope(self, written: ObjectName) -> ObjectName:
        """Return the table that a name denotes, which may have capitals. The table need not exist."""
        if written.table == written.table.lower():
            return written
        name = self._node.meta.state.tables.stored_name(written.database, written.table, self.sees)
        return ObjectName(written.database, name)

    def spelled_table(self, written: ObjectName) -> Table | None:
        """Return the table for `stored_scope`, or None unless it exists and the user sees it."""
        table = self._node.meta.state.tables.get(*self.stored_scope(written))
        return table if table is not None and self.sees(table) else None

    def _existing(self, scope: ObjectName) -> Table:
        is_system = scope.database == INFORMATION_SCHEMA
        table = SYSTEM_TABLES.get(scope.table) if is_system else self._node.meta.state.tables.get(*scope)
        if table is None:
            raise unknown_table(*scope)
        return table

    def readable_table(self, scope: ObjectName) -> Table:
        """Return a table or view for a query. A saved query is expanded, with the privileges of the views' owners."""
        is_limited = self.require(TablePrivilege.SELECT, scope, by_tag=True)
        table = self._existing(scope)
        if not is_limited:
            return table if table.query is None else self._expand(table)
        if table.query is None:
            self.require_devices(TablePrivilege.SELECT, table)
            return restricted(table, follows_session=True)
        if (view := self._covered_view(table)) is None:
            raise self.denial(TablePrivilege.SELECT, scope)
        return view

    def _expand(self, view: Table) -> Table:
        return expand_view(view, self._node.meta.state.tables.by_id, self._owner, zone_info, self._readable_devices)

    def _covered_view(self, view: Table) -> Table | None:
        """Expand a saved query for a limited user, or return None: the reason could name what the user may not see."""
        try:
            return self._expand(view)
        except CallerError:
            return None

    def _readable_devices(self, user: str, table: Table) -> GrantedDevices:
        if user == SESSION_USER:
            return self.granted_devices(TablePrivilege.SELECT, table)
        auth = self._node.meta.state.auth
        if auth.permits_table(user, TablePrivilege.SELECT, ObjectName(table.database, table.name)):
            return ALL_DEVICES
        return resolve_grants(list(auth.tag_grants(user).values()), user, TablePrivilege.SELECT, table)

    def _owner(self, view: Table, query: SavedQuery, source: Table) -> str:
        """Return the owner of a view. Raises CallerError unless the owner has a grant to read the source."""
        auth = self._node.meta.state.auth
        owner = query.owner or auth.administrator
        if auth.password_of(owner) is None:
            raise denied_view(view, f"its owner was dropped: {REPLACE_ADVICE}")
        needed = TablePrivilege.SELECT, ObjectName(source.database, source.name)
        if not auth.permits_table(owner, *needed) and not names_scope(list(auth.tag_grants(owner).values()), *needed):
            raise denied_view(
                view, f"its owner {owner} lacks the SELECT privilege on a source: grant it again as before"
            )
        return owner

    def stored_table(self, scope: ObjectName, privilege: TablePrivilege, *, by_tag: bool = False) -> Table:
        """Return a table whose rows the user may change with this privilege. Raises for a view."""
        table = self.table(scope, privilege, by_tag=by_tag)
        if table.view is not None:
            raise semantic_error(
                f"'{table.full_name}' is a view and can only be queried: change its data through the tree model"
            )
        if table.query is not None:
            raise semantic_error(f"'{table.full_name}' is a view and can only be queried: change its source")
        if table.alert:
            raise semantic_error(f"'{table.full_name}' is an alert and cannot be written: change its source")
        if table.derivation is not None:
            raise semantic_error(f"'{table.full_name}' is a materialized view and cannot be written: change its source")
        return table

    def insert_target(self, scope: ObjectName) -> tuple[Table, GrantedDevices]:
        """Return `stored_table` for INSERT, with the devices to which the caller must limit the rows."""
        table = self._node.meta.state.tables.get(*scope)
        if table is None or not table.is_base_table:
            table = self.stored_table(scope, TablePrivilege.INSERT, by_tag=True)
        return table, self.require_devices(TablePrivilege.INSERT, table)

    def databases(self) -> list[Database]:
        databases = [Database(INFORMATION_SCHEMA), *self._node.meta.state.tables.databases()]
        return sorted(
            (item for item in databases if self._is_visible(ObjectName(item.name))), key=lambda item: item.name
        )

    def database_rows(self) -> list[Row]:
        state = self._node.meta.state
        placement = state.replication, state.partition_interval, len(state.groups)
        return [database_row(database, *placement) for database in self.databases()]

    def tables(self, database: str) -> list[Table]:
        if database == INFORMATION_SCHEMA:
            return list(SYSTEM_TABLES.values())
        return [
            self.described(item)
            for item in self._node.meta.state.tables.tables(database)
            if self._is_visible(ObjectName(database, item.name))
        ]
