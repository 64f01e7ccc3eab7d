"""Changes the table catalog, by commands of the meta group."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from msgspec import structs

from iotdb_cluster.auth.table_privileges import GrantScope, TablePrivilege
from iotdb_cluster.cluster.maintenance import freeze_before_drop, freeze_erased_windows, without_erased_windows
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.meta import commands
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.errors import TableStatus, table_error


async def change_catalog(
    node: NodeContext, change: changes.AnyChange, deadline: Deadline, starts: Sequence[tuple[int, int]] = ()
) -> None:
    """Propose a change of the table catalog. The caller checks privileges. Raises CallerError if it is refused.

    For `starts`, see `commands.change_tables`.
    """
    await freeze_before_drop(node, _dropped_tables(node, change), deadline)
    binds_source = _binds_source(node, change)
    if binds_source and isinstance(change, changes.DefineRollup):
        change = structs.replace(change, rollup=without_erased_windows(node, change.rollup))
    value = await node.meta.propose(partial(commands.change_tables, change=change, starts=starts), deadline)
    if "refused" in value:
        code, message = value["refused"]
        raise table_error(TableStatus(code), message)
    if (
        binds_source
        and isinstance(change, changes.DefineRollup)
        and (view := node.meta.state.tables.get(change.database, change.table))
    ):
        await freeze_erased_windows(node, view, deadline)


def _binds_source(node: NodeContext, change: changes.AnyChange) -> bool:
    """Return whether a change creates a materialized view, or gives one another source."""
    if not isinstance(change, changes.DefineRollup):
        return False
    old = node.meta.state.tables.get(change.database, change.table)
    return old is None or (old.rollup is not None and old.rollup.source_id != change.rollup.source_id)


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
    current = node.meta.state.tables.get(table.database, table.name)
    if current is None or current.id != table.id:
        current = node.meta.state.tables.by_id(table.database, table.id)
    if current is None:
        raise table_error(TableStatus.TABLE_NOT_EXIST, f"table '{table.full_name}' was dropped during the statement")
    return current


def needed_privileges(change: changes.AnyChange, access: TableAccess) -> list[tuple[TablePrivilege, GrantScope]]:
    """Return the privileges that a catalog change requires, each with its scope."""
    scope = GrantScope(change.database, getattr(change, "table", ""))
    match change:
        case changes.CreateTable(replace=True):
            return [(TablePrivilege.CREATE, scope), (TablePrivilege.DROP, scope)]
        case changes.CreateDatabase() | changes.CreateTable():
            return [(TablePrivilege.CREATE, scope)]
        case changes.DropDatabase() | changes.DropTable():
            return [(TablePrivilege.DROP, scope)]
        case changes.RenameTable(new_name=name):  # grants belong to names, so a new name must not add privileges
            new = GrantScope(change.database, name)
            held = [item for item in TablePrivilege if item is not TablePrivilege.CREATE and access.permits(item, new)]
            return [(TablePrivilege.DROP, scope), (TablePrivilege.CREATE, new), *((item, scope) for item in held)]
    return [(TablePrivilege.ALTER, scope)]
