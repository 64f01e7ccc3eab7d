"""Brings back dropped tables and columns. If a name has been taken since, its interim holder is merged into them."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from msgspec import structs

from iotdb_cluster.auth import AuthState
from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.mqtt_records import account_of
from iotdb_cluster.meta.records import NO_OWNER
from iotdb_cluster.meta.table_catalog import TableCatalog, with_columns, with_owner
from iotdb_cluster.meta.undo_log import UndoableState
from iotdb_cluster.meta.undo_records import DroppedColumn, DroppedTables, Grantee, TableMerge, UndoRecord
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.changes import DropTable
from iotdb_cluster.tables.errors import semantic_error

LATER_READERS_MAX = 100  # for one record


def spare_suffix(number: int) -> str:
    return f"_undo{number}"


def spare_name(name: str, suffix: str) -> str:
    """Return the name of the column or series for the values that cannot be put into the one with this name."""
    return f'{name[:-1]}{suffix}"' if name.endswith('"') else name + suffix


# --- grants -----------------------------------------------------------------------------------------------------------


def _has_own_select(auth: AuthState, grantee: Grantee, scope: ObjectName, *, by_tag: bool) -> bool:
    is_role, name = grantee
    own = [grants for role, grants in auth.table_grants(name, is_role) if is_role or not role]
    if any(grants.allows(TablePrivilege.SELECT, scope) for grants in own):
        return True
    limited = auth.own_tag_grants().get(grantee) if by_tag else None
    return any(grant[:2] == (scope, TablePrivilege.SELECT) for grant in (limited.options if limited else ()))


def note_later_reader(state: UndoableState, grant: commands.ChangeTablePrivileges | commands.ChangeTagGrants) -> None:
    """Before a grant is applied, record whether it is meant for a successor of a dropped table or database."""
    for record, dropped in state.undo.with_subject(DroppedTables):
        scope, grantee = grant.scope, (grant.is_role, grant.name)
        names = {table.name for table in dropped.tables} | ({""} if dropped.is_whole else set())
        if not grant.grant or TablePrivilege.SELECT not in grant.privileges or scope.database != dropped.database.name:
            continue
        if isinstance(grant, commands.ChangeTagGrants):
            earlier = state.auth.own_tag_grants().get(grantee)
            if earlier and any(old[:3] == (scope, TablePrivilege.SELECT, grant.condition) for old in earlier.options):
                continue
        if scope.table in names and not _has_own_select(state.auth, grantee, scope, by_tag=False):
            readers = tuple(dict.fromkeys([*dropped.later_readers, (grantee, scope.table)]))
            state.undo.change(record, subject=structs.replace(dropped, later_readers=readers[:LATER_READERS_MAX]))


def _check_readers(auth: AuthState, dropped: DroppedTables) -> None:
    for grantee, table in dropped.later_readers:
        if _has_own_select(auth, grantee, scope := ObjectName(dropped.database.name, table), by_tag=True):
            holder = f"the {'role' if grantee[0] else 'user'} {grantee[1]}"
            advice = "revoke that, and grant it again after the undo if it is meant for the dropped rows too"
            raise semantic_error(f"{holder} was granted SELECT on {scope} after the drop: {advice}")


# --- tables -----------------------------------------------------------------------------------------------------------


class _Absorption(NamedTuple):
    """A dropped table with a column for each one of its interim successor, and the pairs of their ids."""

    table: Table
    interim: Table
    column_ids: tuple[tuple[int, int], ...]


def counterpart(table: Table, column: TableColumn) -> TableColumn | None:
    """Return the column of a table to which the sender of another table's column would have written."""
    spelled = table.by_spelling.get(column.spelling, []) if column.spelling else []
    written = column.spelling or column.name
    candidates = [*spelled, table.by_written_name.get(column.name), table.renamed_labels.get(written)]
    matching = [other for other in candidates if other is not None and other.category is column.category]
    return next((other for other in matching if other.type is column.type), matching[0] if matching else None)


def _absorb(table: Table, interim: Table, number: int) -> _Absorption:
    column_ids: dict[int, int] = {}
    for column in interim.columns:
        if column.category is Category.TIME:
            continue
        target = counterpart(table, column)
        if target is None or target.id in column_ids.values():
            added = structs.replace(column, earlier_types=())
            if column.name in table.by_name:
                added = structs.replace(added, name=spare_name(column.name, spare_suffix(number)), spelling=None)
            table = with_columns(table, [added])
            target = table.columns[-1]
        column_ids[column.id] = target.id
    table = structs.replace(table, has_truncated_times=table.has_truncated_times or interim.has_truncated_times)
    return _Absorption(table, interim, tuple(column_ids.items()))


def _check_mergeable(state: UndoableState, table: Table, interim: Table) -> None:
    advice = "rename or drop it, and run UNDO again"
    if not (table.is_base_table and interim.is_base_table and interim.id > table.id):
        raise semantic_error(f"the name '{interim.full_name}' has been taken since: {advice}")
    for view in state.tables.all_tables():
        if interim.id in view.source_ids:
            raise semantic_error(f"the view '{view.full_name}' reads the new table '{interim.full_name}': {advice}")
    _check_not_merging(state, interim)


def check_newest_drop(state: UndoableState, record: UndoRecord, dropped: DroppedTables) -> None:
    """Raise CallerError if a successor of a table was dropped too. Its rows could not be merged after this undo."""
    names = {table.full_name for table in dropped.tables if table.is_base_table}
    for later, subject in reversed(list(state.undo.with_subject(DroppedTables))):
        taken = [table.full_name for table in subject.tables if table.is_base_table and table.full_name in names]
        if later.id > record.id and taken:
            advice = f"first run UNDO {later.number}, or PURGE UNDO {later.number} FORCE if you do not want its rows"
            raise semantic_error(f"a later table '{taken[0]}' was dropped too: {advice}")


def _check_not_merging(state: UndoableState, table: Table) -> None:
    for record in state.undo.unfinished:
        if any(merge.table_id == table.id for merge in record.table_merges):
            raise semantic_error(f"UNDO {record.number} is still changing '{table.full_name}': finish it first")


def _with_present_owner(auth: AuthState, table: Table, dropped: DroppedTables) -> Table:
    owner = table.owner
    is_same = owner is None or account_of(auth, owner) == dropped.owners.get(owner)
    return table if is_same else with_owner(table, NO_OWNER)


def revive_tables(state: UndoableState, index: int, number: int, dropped: DroppedTables) -> tuple[TableMerge, ...]:
    """Return dropped tables to the catalog, and set their interim successors aside. Raises CallerError."""
    catalog, registry, database = state.tables, state.registry, dropped.database
    if not dropped.is_whole and catalog.database(database.name) is None:
        raise semantic_error(f"the database '{database.name}' has been dropped too: undo that first, or create it")
    _check_readers(state.auth, dropped)
    tables = {table.name: _with_present_owner(state.auth, table, dropped) for table in dropped.tables}
    absorptions = []
    for name, table in tables.items():
        if (interim := catalog.get(database.name, name)) is not None:
            _check_mergeable(state, table, interim)
            absorptions.append(_absorb(table, interim, number))
    taken = {absorption.table.name for absorption in absorptions}
    catalog.check_restorable(database.name, [table for name, table in tables.items() if name not in taken])

    # Nothing can fail from here on.
    merges = []
    for table, interim, column_ids in absorptions:
        catalog.apply(DropTable(database.name, table=interim.name))
        source_id = registry.set_aside(interim.storage_path, index)
        merges.append(TableMerge(source_id, dropped.storage_ids[table.name], interim, table.id, column_ids))
        tables[table.name] = table
    catalog.add_restored(database, list(tables.values()))
    for name, receivers in dropped.receivers_needing_grant.items():
        granted = state.receivers.granted_for(state.auth, tables[name])
        for receiver in receivers:
            if receiver not in granted:
                catalog.set_notified(tables[name], receiver, is_notified=False)
    if dropped.is_whole:
        catalog.restore_defaults(database)
    for database_id in dropped.storage_ids.values():
        registry.revive(database_id, index)
    return tuple(merges)


# --- columns ----------------------------------------------------------------------------------------------------------


def _column_readers(catalog: TableCatalog, table: Table, column_id: int) -> Collection[Table]:
    def reads(view: Table) -> bool:
        if view.rollup is not None:
            return column_id in dict(view.rollup.source_columns).values()
        sources = view.query.sources if view.query else ()
        return any(source.table_id == table.id and column_id in source.used_ids for source in sources)

    return [view for view in catalog.all_tables() if table.id in view.source_ids and reads(view)]


def revive_column(state: UndoableState, dropped: DroppedColumn) -> tuple[TableMerge, ...]:
    """Return a dropped column to its table, in place of an interim field of its name. Raises CallerError."""
    column = dropped.column
    if (table := state.tables.by_id(dropped.database, dropped.table_id)) is None:
        raise semantic_error(f"the table of the column '{column.name}' has been dropped: undo that first")
    merges: tuple[TableMerge, ...] = ()
    if (interim := table.by_name.get(column.name)) is not None:
        storage = state.registry.by_path(table.storage_path)
        is_newer_field = interim.category is column.category is Category.FIELD and interim.id > column.id
        if storage is None or not is_newer_field or _column_readers(state.tables, table, interim.id):
            text = f"'{table.full_name}' has another column '{column.name}' now: rename or drop it, and run UNDO again"
            raise semantic_error(text)
        _check_not_merging(state, table)
        source = structs.replace(table, columns=(table.time, *table.tags, interim), earlier_labels=())
        column_ids = (*((tag.id, tag.id) for tag in table.tags), (interim.id, column.id))
        merges = (TableMerge(storage.id, storage.id, source, table.id, column_ids),)
    columns = [other for other in table.columns if other is not interim]
    columns.insert(dropped.position, column)
    state.tables.replace_columns(table, columns)
    return merges
