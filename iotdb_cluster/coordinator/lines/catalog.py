"""Finds and creates the tables of line protocol, for HTTP writes and for `iotdb import`."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from functools import partial

from msgspec import structs

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CallerError, CreationDenied
from iotdb_cluster.common.limits import TABLE_NAME_CHARS_MAX
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.coordinator.access.privileges import PrivilegeChecker
from iotdb_cluster.coordinator.lines.widening import FieldWidener
from iotdb_cluster.coordinator.tables.access import TableAccess, denial_message
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.coordinator.write.ttl import oldest_accepted
from iotdb_cluster.dialects.write_outcomes import limit_exceeded
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import Database, LineSource, Table, TableColumn
from iotdb_cluster.tables.column_quota import ColumnQuota, added_by
from iotdb_cluster.tables.errors import TableStatus, semantic_error, unknown_database, unknown_table
from iotdb_cluster.tables.granted_devices import GrantedDevices
from iotdb_cluster.tables.line_protocol.field_types import may_widen
from iotdb_cluster.tables.line_protocol.targets import (
    NEW_TABLE,
    LineTarget,
    add_suffix,
    case_conflict,
    has_other_case,
    resolve_measurement,
    shared_table,
    table_name,
)

logger = logging.getLogger(__name__)


def check_lengths(*names: str) -> None:
    if max(map(len, names)) > TABLE_NAME_CHARS_MAX:
        raise limit_exceeded(f"a name exceeds {TABLE_NAME_CHARS_MAX} characters")


def creation_error(
    node: NodeContext, access: TableAccess, scope: ObjectName, has_table: bool, subject: str
) -> CallerError | None:
    """Return the error for a `subject`, such as a line, that needs a new column or table; None if it may add them."""
    creates = node.settings.auto_create_schema
    if has_table:
        if not creates:
            return semantic_error(
                f"the {subject} has a column that {scope} lacks, and enable_auto_create_schema is false"
            )
        if access.permits(TablePrivilege.ALTER, scope) or access.permits(TablePrivilege.CREATE, scope):
            return None
        # With ALTER, a limited sender could drop the columns of all devices.
        advised = TablePrivilege.CREATE if access.limited_privileges(scope) else TablePrivilege.ALTER
        return CreationDenied(
            f"the {subject} has a new column. {denial_message(advised, scope)}, or add it with ALTER TABLE"
        )
    has_database = node.meta.state.tables.database(scope.database) is not None
    if not creates:
        return unknown_table(*scope) if has_database else unknown_database(scope.database)
    scope = scope if has_database else ObjectName(scope.database)
    if access.permits(TablePrivilege.CREATE, scope):
        return None
    return CreationDenied(f"{denial_message(TablePrivilege.CREATE, scope)}, or create the table, which does not exist")


class LineCatalog:
    """Finds and creates tables for one sender of line protocol. The methods check privileges and raise CallerError."""

    def __init__(
        self, node: NodeContext, privileges: PrivilegeChecker, widener: FieldWidener, session: Session
    ) -> None:
        self._node, self._privileges, self._widener = node, privileges, widener
        self._access = TableAccess(node, session)

    def find(self, database_name: str, source: LineSource) -> tuple[LineTarget, Table | None]:
        """Return the write target for a measurement, and its table if that exists in this node's catalog.

        An empty retention policy in `source` means the default one.
        """
        check_lengths(source.database, source.policy, source.measurement)
        node, state = self._node, self._node.meta.state
        database = state.tables.database(database_name) or Database(database_name)
        table_named = partial(state.tables.get, database_name)
        allows_legacy, measurement = node.settings.influx_legacy_backslashes, source.measurement
        if allows_legacy:
            measurement = resolve_measurement(measurement, table_named)
        default_policy = database.default_policy(source.database)
        source = LineSource(source.database, source.policy or default_policy, measurement)
        scope, source, shares_claim = self._choose_table(database_name, source, default_policy)
        if table_named(scope.table) is None:
            self._access.require(TablePrivilege.INSERT, scope, by_tag=True)
            table = None
            # A table that someone else creates or restores can have any TTL, so no line has expired for it yet.
            ttl_ms = database.ttl_of_policy(source.database, source.policy) if self._may_create(scope) else None
        else:
            table = self._access.stored_table(scope, TablePrivilege.INSERT, by_tag=True)
            ttl_ms = table.ttl_ms
            if table.spelling is not None and table.spelling != measurement:
                raise case_conflict(measurement, table.spelling)
        target = LineTarget(
            scope,
            source,
            NEW_TABLE if table is None else table.by_name,
            node.settings.timestamp_precision,
            table_id=0 if table is None else table.id,
            is_claimed=table is not None and table.line_source is not None,
            keeps_backslashes=not allows_legacy or table is None or table.keeps_backslashes,
            oldest=oldest_accepted(node, node.world.clock.wall_ms(), table, ttl_ms),
            imported_from="" if table is None else table.imported_from,
            shares_claim=shares_claim,
            renamed_labels={} if table is None else table.renamed_labels,
            sender=self._access.sender(scope),
            may_widen=table is not None and creation_error(node, self._access, scope, True, "line") is None,
            unwidened={} if table is None else self._widener.refusals(table.id),
        )
        return target, table

    def _choose_table(
        self, database: str, source: LineSource, default_policy: str
    ) -> tuple[ObjectName, LineSource, bool]:
        """Return the table for a source, the source that has or gets the claim on it, and whether that is shared."""
        state = self._node.meta.state
        table_named = partial(state.tables.get, database)
        scope = ObjectName(database, table_name(source, table_named))
        table = table_named(scope.table)
        if table is None and (shared := shared_table(source, default_policy, table_named)) is not None:
            is_apart = has_other_case(shared, source.database, source.measurement) and self._may_create(scope)
            table = None if is_apart else shared
        if table is not None and table.line_source is not None:
            return ObjectName(database, table.name), table.line_source, table.shares_claim
        if self._access.permits(TablePrivilege.INSERT, scope):
            return scope, source, False

        # A sender that can have a table for each policy relies on their rows being kept apart.
        separate = ObjectName(database, add_suffix(source.measurement.lower(), default_policy))
        if (table is None or source.policy != default_policy) and self._may_create(separate):
            return scope, source, False
        return scope, source, True

    def _may_create(self, scope: ObjectName) -> bool:
        access = self._access
        is_limited = TablePrivilege.INSERT in access.limited_privileges(scope)
        may_write = is_limited or access.permits(TablePrivilege.INSERT, scope)
        return may_write and creation_error(self._node, access, scope, False, "line") is None

    def granted_devices(self, table: Table) -> GrantedDevices:
        return self._access.granted_devices(TablePrivilege.INSERT, table)

    def creation_error(self, target: LineTarget) -> CallerError | None:
        """Return the error for a line that needs a new column or table; None if the sender may create them."""
        return creation_error(self._node, self._access, target.scope, bool(target.table_id), "line")

    async def widen(self, target: LineTarget, columns: Iterable[TableColumn], *, is_trial: bool = False) -> bool:
        """Widen the target's fields that are DOUBLE in `columns`, and return whether there are any.

        Call `find` again for the outcome. A trial changes nothing.
        """
        names = [
            column.name
            for column in columns
            if (old := target.columns.get(column.name)) and column.type is ClientType.DOUBLE and may_widen(target, old)
        ]
        if names:
            await self._widener.widen(target.scope.database, target.table_id, names, is_trial=is_trial)
        return bool(names)

    async def declare(
        self,
        target: LineTarget,
        columns: tuple[TableColumn, ...],
        is_truncated: bool,
        deadline: Deadline,
        imported_from: str = "",
    ) -> None:
        """Create the target's table and columns, and record the measurement that the table belongs to.

        A concurrent change can prevent that, so call `find` again afterwards.
        """
        self._privileges.require_writable()
        if await self.widen(target, columns):
            return  # the other columns depend on which lines are accepted now
        node, scope = self._node, target.scope
        account = target.sender.limited_account
        columns = tuple(column if column.name in target.columns else added_by(account, column) for column in columns)
        added = [column for column in columns if column.name not in target.columns]
        adds = not target.table_id or bool(added)
        quota = ColumnQuota(account, target.columns.values(), is_new_table=not target.table_id)
        if adds and (error := self.creation_error(target) or quota.take(added)) is not None:
            raise error

        change = changes.DeclareLines(
            *scope, target.table_id, target.source, columns, adds, is_truncated, imported_from
        )
        if account:
            change = structs.replace(change, limited_account=account, shares_claim=target.shares_claim)
        steps: list[changes.AnyChange] = []
        if not target.table_id and node.meta.state.tables.database(scope.database) is None:
            steps.append(changes.CreateLineDatabase(scope.database))
        steps.append(change)
        try:
            for step in steps:
                await change_catalog(node, step, deadline)
        except CallerError as refusal:
            if refusal.detailed_code not in (TableStatus.DATABASE_NOT_EXIST, TableStatus.TABLE_NOT_EXIST):
                raise
        await node.meta.barrier(deadline)
        if not target.is_claimed and scope.table != target.source.measurement.lower():
            logger.warning("%r is stored in the separate table %r: see docs/influx.md", target.source, str(scope))
