"""Changes the table catalog and the privileges on tables, by commands of the meta group."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from msgspec import structs

from iotdb_cluster.auth.grouped_privileges import EVERYWHERE, detailed_code
from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.auth.tag_grants import ROW_PRIVILEGES
from iotdb_cluster.cluster.maintenance import freeze_before_drop, freeze_erased_windows, without_erased_windows
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.coordinator.access.accounts import grouped_command
from iotdb_cluster.coordinator.access.grant_limits import check_grant, check_new_view
from iotdb_cluster.coordinator.access.grant_warnings import completion_with, grant_warning
from iotdb_cluster.coordinator.access.undoable import UndoableStatement
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.read.statement_reads import ReadServices, read_schema
from iotdb_cluster.coordinator.schema.ttl_notice import PendingTtlNotice
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.dated_attributes import dated_attribute_ids
from iotdb_cluster.coordinator.tables.dropped_columns import DroppedColumnPurger
from iotdb_cluster.coordinator.tables.rename_checks import check_names
from iotdb_cluster.coordinator.tables.statement_handlers import StatementHandlers
from iotdb_cluster.coordinator.tables.tag_grants import (
    check_condition,
    check_size,
    may_grant,
    table_command,
)
from iotdb_cluster.coordinator.tables.widenings import AnnouncedWidenings
from iotdb_cluster.meta import MetaState, commands
from iotdb_cluster.meta.column_types import with_column_type
from iotdb_cluster.meta.grant_changes import GrantChange
from iotdb_cluster.meta.histories import history_name
from iotdb_cluster.rpc.handler import Completion, Session
from iotdb_cluster.sql.ast import statements as tree
from iotdb_cluster.tables import changes
from iotdb_cluster.tables import statements as st
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.errors import (
    TableStatus,
    semantic_error,
    table_error,
    unknown_alert,
    unknown_database,
    unknown_table,
)
from iotdb_cluster.tables.views import view_columns

_NO_PERMISSION_TO_GRANT = 817
_AFFECTS_READERS = (changes.DropTable, changes.DropColumn, changes.SetColumnType, changes.CreateTable)


@dataclass(eq=False, repr=False)
class DefinitionStatements:
    """Executes the CREATE, ALTER, DROP, GRANT and REVOKE statements of table sessions.

    `before_change` prepares the materialized views of a table for its change, and returns any warning.
    `view_field_types` returns the fields of those views that are widened together with a field of the table.
    `rounding_warning` returns any warning about the values that such a widening would round.
    `review_readers` updates the saved queries over a table after its change, and returns any warning.
    `count_rows` counts the rows of a table that is about to be dropped, unless that takes long.
    `check_view_tags` refuses a grant whose tag names mean other tags in a materialized view.
    """

    _services: ReadServices
    _widenings: AnnouncedWidenings
    _dropped_columns: DroppedColumnPurger
    _before_change: Callable[[StatementCall, Table, changes.AnyChange], Awaitable[WarningText | None]]
    _view_field_types: Callable[[TableAccess, Table], Awaitable[tuple[changes.ViewFieldType, ...]]]
    _rounding_warning: Callable[[StatementCall, Table, changes.SetColumnType], Awaitable[WarningText | None]]
    _review_readers: Callable[[Table], Awaitable[WarningText | None]]
    _update_tree: Callable[[Session, tree.ChangePrivileges], Awaitable[object]]
    _count_rows: Callable[[StatementCall, Table], Awaitable[int | None]]
    _check_view_tags: Callable[[TableAccess, st.Grant], Awaitable[None]]

    def __post_init__(self) -> None:
        self._node = self._services.node
        self._granting = asyncio.Lock()  # concurrent grants must not pass the check of their size together

    def add_handlers(self, handlers: StatementHandlers) -> None:
        handlers.add(st.Define, self.define)
        handlers.add(st.Grant, self._grant)

    async def define(self, call: StatementCall, statement: st.Define) -> Completion | None:
        """Check and propose a CREATE, ALTER or DROP, and wait until all nodes have applied it."""
        if not isinstance(statement.change, changes.DropDatabase | changes.DropTable | changes.DropColumn):
            return await self._define(call, statement, None)
        undo = UndoableStatement(self._node, call.session, call.text)
        return await undo.complete(self._define(call, statement, undo))

    async def _define(
        self, call: StatementCall, statement: st.Define, undo: UndoableStatement | None
    ) -> Completion | None:
        node = self._node
        change = statement.change
        access = TableAccess(node, call.session)
        named = node.meta.state.tables.get(change.database, getattr(change, "table", ""))
        has_history = named is not None and node.meta.state.tables.history_of(named) is not None
        for privilege, scope in _needed_privileges(change, access, has_history=has_history):
            access.require(privilege, scope)
        if statement.partition_interval not in (None, node.partition_interval):
            raise semantic_error(f"TIME_PARTITION_INTERVAL is {node.partition_interval} in this cluster: omit it")
        warnings: list[WarningText | None] = []
        if isinstance(change, changes.CreateTable | changes.AddColumns):
            columns, warning = await self._columns(call, change, statement)
            warnings.append(warning)
            change = structs.replace(change, columns=columns)
        before = node.meta.state.tables.get(change.database, getattr(change, "table", ""))
        if before is None and statement.kind is st.RelationKind.ALERT and not getattr(change, "if_exists", False):
            raise unknown_alert(change.database, getattr(change, "table", ""))
        if before is not None:
            st.check_kind(before, statement.kind)
            if isinstance(change, changes.AddColumns) and not statement.columns:
                return None
            if before.derivation is not None and not before.alert and isinstance(change, changes.AddColumns):
                advice = "add the column to its query with CREATE OR REPLACE MATERIALIZED VIEW"
                raise semantic_error(f"'{before.full_name}' is a materialized view: {advice}")
            if isinstance(change, changes.DropTable):
                _check_unused_history(access, node.meta.state, before)
            if not statement.is_forced:
                await check_names(node, call.session, before, change)
            warnings.append(await self._before_change(call, before, change))
        if isinstance(change, changes.SetColumnType) and before is not None:
            widened = with_column_type(before, change.column, change.new_type)
            change = structs.replace(change, view_fields=await self._view_field_types(access, widened))
            warnings.append(await self._rounding_warning(call, before, change))
        if undo is not None and isinstance(change, changes.DropTable) and before is not None and before.is_base_table:
            undo.count_rows(await self._count_rows(call, before))
        deadline = node.write_deadline()
        starts = []
        if isinstance(change, changes.SetColumnType) and before is not None:
            starts = await self._widenings.announce(change, deadline)
        notice = PendingTtlNotice(node)
        await change_catalog(node, change, deadline, starts, undo)
        await node.meta.settle(deadline)  # writes use their node's catalog without a barrier
        if isinstance(change, changes.DropColumn) and before and not before.view and not (undo and undo.is_recorded):
            await self._dropped_columns.purge(before, deadline)
        if before is not None and isinstance(change, _AFFECTS_READERS):
            warnings.append(await self._review_readers(before))
        return notice.completion(*warnings)

    async def _columns(
        self, call: StatementCall, change: changes.CreateTable | changes.AddColumns, statement: st.Define
    ) -> tuple[tuple[TableColumn, ...], WarningText | None]:
        """Return the columns to create, and any warning."""
        specs = statement.columns
        tags = sum(spec.category is Category.TAG for spec in specs)
        if isinstance(change, changes.CreateTable):
            source, all_fields = change.view, all(spec.category is not Category.FIELD for spec in specs)
        elif (table := self._node.meta.state.tables.get(change.database, change.table)) is None:
            if change.if_exists:
                return (), None
            if self._node.meta.state.tables.database(change.database) is None:
                raise unknown_database(change.database)
            raise unknown_table(change.database, change.table)
        else:
            source, all_fields, tags = table.view, False, tags + len(table.tags)
        if source is None:
            return tuple(spec.column() for spec in specs), None
        steps = view_columns(source, tags, specs, all_fields=all_fields)
        return await read_schema(self._services, call.session, call.timeout_ms, steps)

    async def _grant(self, call: StatementCall, grant: st.Grant) -> Completion | None:
        """Grant or revoke privileges. Global privileges are those of the tree model."""
        meta = self._node.meta
        session = call.session
        deadline = self._node.write_deadline()
        if not may_grant(meta.state, session.user, grant):
            scope = grant.scope.sql_name
            text = f"No permissions for this operation: you need these privileges ON {scope} WITH GRANT OPTION"
            raise CallerError(Status.NO_PERMISSION, text, detailed_code=_NO_PERMISSION_TO_GRANT)
        if grant.condition:
            check_condition(meta.state, grant)
        if grant.grant and not grant.is_forced:
            await check_grant(meta.state, grant)
            await self._check_view_tags(TableAccess(self._node, session), grant)
        if grant.global_names and grant.option and not grant.grant:
            raise semantic_error("to remove the grant option of a global privilege, revoke it and grant it again")
        names = grant.global_names
        if not grant.grant and len(names) > 1:  # a group such as SYSTEM: revoke those of its members that are granted
            rows = meta.state.auth.grouped_rows(grant.name, grant.is_role)
            granted = {privilege for role, _, privilege, _ in rows if grant.is_role or not role}
            names = tuple(name for name in names if name in granted)
        if names:
            fields = grant.grant, grant.is_role, grant.name, names, (EVERYWHERE,), grant.option
            change = tree.ChangePrivileges(*fields, grant.behavior)
            if grant.privileges:  # ALL takes two commands, and the refusal of the second must not leave the first
                parts = (
                    grouped_command(meta.state, session.user, change),
                    table_command(meta.state, session.user, grant),
                )
                with _with_detailed_code():
                    GrantChange(meta.state, *parts)
            await self._update_tree(session, change)
        if grant.privileges:
            await self._change_grants(session.user, grant, deadline)
        return completion_with(await grant_warning(meta.state, grant))

    async def _change_grants(self, user: str, grant: st.Grant, deadline: Deadline) -> None:
        meta = self._node.meta
        async with self._granting:
            with _with_detailed_code():
                check_size(meta.state, user, grant)
                await meta.propose(table_command(meta.state, user, grant), deadline)
        await meta.settle(deadline)


@contextmanager
def _with_detailed_code() -> Iterator[None]:
    """Give an error of the meta state about grants the status code of current clients."""
    try:
        yield
    except CallerError as error:
        is_denied = error.code is Status.NO_PERMISSION
        error.detailed_code = error.detailed_code or (
            _NO_PERMISSION_TO_GRANT if is_denied else detailed_code(error.message)
        )
        raise


async def change_catalog(
    node: NodeContext,
    change: changes.AnyChange,
    deadline: Deadline,
    starts: Sequence[tuple[int, int]] = (),
    undo: UndoableStatement | None = None,
) -> None:
    """Propose a change of the table catalog. The caller checks privileges. Raises CallerError if it is refused.

    For `starts`, see `commands.ChangeTables`. A drop is final unless it belongs to `undo`.
    """
    if (
        isinstance(change, changes.CreateTable)
        and change.is_reference
        and not node.meta.state.features.reference_tables
    ):
        raise semantic_error("reference tables need this release on all nodes: finish the upgrade first")
    if isinstance(change, changes.LimitPrivateTags) and not node.meta.state.features.joined_views:
        raise semantic_error("the copy of a joined view needs this release on all nodes: finish the upgrade first")
    if isinstance(change, changes.DefineView | changes.DefineDerivedTable):
        await check_new_view(node.meta.state, change)
    await freeze_before_drop(node, _dropped_tables(node, change), deadline)
    binds_source = _binds_source(node, change)
    if binds_source and isinstance(change, changes.DefineDerivedTable):
        change = structs.replace(change, derivation=without_erased_windows(node, change.derivation))
    propose = node.meta.propose if undo is None else undo.drop
    value = await propose(commands.ChangeTables.of(change, starts), deadline)
    if "refused" in value:
        code, message = value["refused"]
        raise table_error(TableStatus(code), message)
    if (
        binds_source
        and isinstance(change, changes.DefineDerivedTable)
        and (view := node.meta.state.tables.get(change.database, change.table))
    ):
        await freeze_erased_windows(node, view, deadline)


def _check_unused_history(access: TableAccess, state: MetaState, table: Table) -> None:
    """Raise CallerError if a table is a history that an alert reads. Without it, past episodes would change."""
    for alert in state.tables.alerts() if table.history_source else ():
        source = state.tables.source_of(alert)
        if source is not None and state.tables.history_of(source) is table and dated_attribute_ids(state, alert):
            name = f"the alert '{alert.full_name}'" if access.sees(alert) else "an alert"
            advice = "drop the alert first, or remove entries with DELETE"
            raise semantic_error(f"{name} reads the earlier limits in '{table.full_name}': {advice}")


def _binds_source(node: NodeContext, change: changes.AnyChange) -> bool:
    """Return whether a change creates a materialized view, or lets one read other tables or older rows."""
    if not isinstance(change, changes.DefineDerivedTable):
        return False
    old = node.meta.state.tables.get(change.database, change.table)
    if old is None or old.derivation is None:
        return old is None
    before, after = (
        {(link.table_id, link.reach) for link in each.sources} for each in (old.derivation, change.derivation)
    )
    return before != after


def _dropped_tables(node: NodeContext, change: changes.AnyChange) -> list[Table]:
    catalog = node.meta.state.tables
    if isinstance(change, changes.DropDatabase):
        return catalog.tables(change.database)
    if not isinstance(change, changes.DropTable | changes.CreateTable):
        return []
    if (table := catalog.get(change.database, change.table)) is None:
        return []
    is_tree_view = table.view is not None
    if isinstance(change, changes.DropTable):
        return [table] if is_tree_view or not change.only_view else []
    return [table] if is_tree_view and change.replace else []


def current_definition(node: NodeContext, table: Table) -> Table:
    """Return the newest version of a table on this node, under any name. Raises CallerError if it was dropped."""
    return node.meta.state.tables.current(table)


def _needed_privileges(
    change: changes.AnyChange, access: TableAccess, *, has_history: bool
) -> list[tuple[TablePrivilege, ObjectName]]:
    """Return the privileges that a catalog change requires, each with its scope."""
    scope = ObjectName(change.database, getattr(change, "table", ""))
    match change:
        case changes.CreateTable(replace=True):
            return [(TablePrivilege.CREATE, scope), (TablePrivilege.DROP, scope)]
        case changes.CreateDatabase() | changes.CreateTable():
            return [(TablePrivilege.CREATE, scope)]
        case changes.DropDatabase() | changes.DropTable():
            return [(TablePrivilege.DROP, scope)]
        case changes.RenameTable(new_name=name):  # grants belong to names, so a new name must not add privileges
            new = ObjectName(change.database, name)
            held = [item for item in TablePrivilege if item is not TablePrivilege.CREATE and access.permits(item, new)]
            needed = [*held, *access.limited_privileges(new)]
            history = ObjectName(change.database, history_name(name))  # the table's history follows it
            needed += (item for item in ROW_PRIVILEGES if has_history and access.permits(item, history))
            needed += access.limited_privileges(history) if has_history else ()
            return [(TablePrivilege.DROP, scope), (TablePrivilege.CREATE, new), *((item, scope) for item in needed)]
        case changes.RenameColumn():  # a new name could bring other devices under the user's own conditions
            return [(item, scope) for item in (TablePrivilege.ALTER, *access.limited_privileges(scope))]
    return [(TablePrivilege.ALTER, scope)]
