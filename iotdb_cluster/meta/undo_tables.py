"""Brings back dropped tables and columns. If a name has been taken since, its interim holder is merged into them."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

from msgspec import structs

from iotdb_cluster.auth import AuthState
from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.meta import commands, private_tags, undo_interims
from iotdb_cluster.meta.grant_changes import end_unsupported_sharing
from iotdb_cluster.meta.links import Links, linked_tables
from iotdb_cluster.meta.mqtt_records import account_of
from iotdb_cluster.meta.records import NO_OWNER
from iotdb_cluster.meta.table_catalog import TableCatalog, with_owner
from iotdb_cluster.meta.table_columns import with_columns
from iotdb_cluster.meta.undo_log import UndoableState
from iotdb_cluster.meta.undo_records import ColumnTarget, DroppedColumn, DroppedTables, Grantee, TableMerge, UndoRecord
from iotdb_cluster.meta.undo_refusals import refusal
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.changes import DropTable
from iotdb_cluster.tables.errors import semantic_error

LATER_READERS_MAX = 100  # for one record


def spare_suffix(number: int) -> str:
    return f"_undo{number}"


def spare_name(name: str, suffix: str) -> str:
    """Return the name of the column or series for the values that cannot be put into the one with this name."""
    return f'{name[:-1]}{suffix}"' if name.endswith('"') else name + suffix


# --- grants before level 12 -------------------------------------------------------------------------------------------


def _has_own_select(auth: AuthState, grantee: Grantee, scope: ObjectName, *, by_tag: bool) -> bool:
    is_role, name = grantee
    own = [grants for role, grants in auth.table_grants(name, is_role) if is_role or not role]
    if any(grants.allows(TablePrivilege.SELECT, scope) for grants in own):
        return True
    limited = auth.own_tag_grants().get(grantee) if by_tag else None
    return any(grant[:2] == (scope, TablePrivilege.SELECT) for grant in (limited.options if limited else ()))


def note_later_reader(state: UndoableState, grant: commands.ChangeTablePrivileges | commands.ChangeTagGrants) -> None:
    """Before a grant is applied, record whether it is meant for a successor of a dropped table or database.

    Only older logs are replayed with this. From level 12 on, `access_history` has all changes of access.
    """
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


def fits_category(column: TableColumn, target: TableColumn) -> bool:
    """Return whether the values of an interim column can move to another column. An attribute takes any text."""
    is_text = column.type in (ClientType.STRING, ClientType.TEXT)
    return column.category is target.category or (target.category is Category.ATTRIBUTE and is_text)


def _interim_columns(state: UndoableState, record: UndoRecord) -> set[tuple[int, int]]:
    """Return the ids of the table and the column for each column that an undo would merge."""
    subject, catalog = record.subject, state.tables
    if isinstance(subject, DroppedColumn):
        table = catalog.by_id(subject.database, subject.table_id)
        column = table and table.by_name.get(subject.column.name)
        return {(subject.table_id, column.id)} if column else set()
    tables = subject.tables if isinstance(subject, DroppedTables) else ()
    interims = filter(None, (catalog.get(table.database, table.name) for table in tables))
    return {(table.id, column.id) for table in interims for column in table.columns if column is not table.time}


def has_all_targets(state: UndoableState, record: UndoRecord, targets: Collection[ColumnTarget]) -> bool:
    """Return whether targets were chosen for the interim columns that exist now."""
    return _interim_columns(state, record) == {(target.table_id, target.column_id) for target in targets}


def _absorb(table: Table, interim: Table, number: int, names: Mapping[tuple[int, int], str]) -> _Absorption:
    column_ids: dict[int, int] = {}
    for column in (column for column in interim.columns if column.category is not Category.TIME):
        if (name := names[interim.id, column.id]) not in table.by_name:
            spelling = None if name.endswith(spare_suffix(number)) else column.spelling
            table = with_columns(table, [structs.replace(column, name=name, spelling=spelling, earlier_types=())])
        if not fits_category(column, table.by_name[name]):
            raise semantic_error(f"'{interim.full_name}' needs a column '{name}' of another category: rename that one")
        column_ids[column.id] = table.by_name[name].id
    if (private := interim.private_tag_names) is not None:
        table = private_tags.limited_copy(table, {names[interim.id, interim.by_name[name].id] for name in private})
    table = structs.replace(table, has_truncated_times=table.has_truncated_times or interim.has_truncated_times)
    return _Absorption(table, interim, tuple(column_ids.items()))


def _absorb_before_level_12(table: Table, interim: Table, number: int) -> _Absorption:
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


def _advice_for_reader(view: Table) -> str:
    """Return how to get a view out of the way of an undo. A new one would lack the rows that its source has lost."""
    kind = view.noun.upper()
    if view.derivation is None:
        return f"First run DROP {kind} {view.sql_name}, and create it again after the undo"
    return (
        f"First run DROP {kind} {view.sql_name}, and then this UNDO again. To keep the rows of the {view.noun}, "
        f"undo its drop afterwards, and run CREATE OR REPLACE {kind}"
    )


def _check_unread(state: UndoableState, interim: Table) -> None:
    for view in state.tables.all_tables():
        if interim.id in view.source_ids:
            raise refusal(
                f"the {view.noun} '{view.full_name}' reads the new table '{interim.full_name}'",
                _advice_for_reader(view),
            )


def _check_mergeable_before_level_12(state: UndoableState, table: Table, interim: Table) -> None:
    advice = "rename or drop it, and run UNDO again"
    if not (table.is_base_table and interim.is_base_table and interim.id > table.id):
        raise semantic_error(f"the name '{interim.full_name}' has been taken since: {advice}")
    for view in state.tables.all_tables():
        if interim.id in view.source_ids:
            raise semantic_error(f"the view '{view.full_name}' reads the new table '{interim.full_name}': {advice}")


def check_newest_drop(state: UndoableState, record: UndoRecord, dropped: DroppedTables) -> None:
    """Raise CallerError if a successor of a table was dropped too. Its rows could not be merged after this undo."""
    names = {table.full_name for table in dropped.tables if table.is_base_table}
    for later, subject in reversed(list(state.undo.with_subject(DroppedTables))):
        taken = [table.full_name for table in subject.tables if table.is_base_table and table.full_name in names]
        if later.id > record.id and taken:
            advice = f"first run UNDO {later.number}, or PURGE UNDO {later.number} FORCE if you do not want its rows"
            raise semantic_error(f"a later table '{taken[0]}' was dropped too: {advice}")


def _undos_of(state: UndoableState, matches: Callable[[DroppedTables], bool]) -> list[str]:
    """Return the statements that would revert some drops, oldest first."""
    return [f"UNDO {record.number}" for record, dropped in state.undo.with_subject(DroppedTables) if matches(dropped)]


def _check_not_merging(state: UndoableState, table: Table) -> None:
    for record in state.undo.unfinished:
        if any(merge.table_id == table.id for merge in record.table_merges):
            raise semantic_error(f"UNDO {record.number} is still changing '{table.full_name}': finish it first")


def _with_present_owner(auth: AuthState, table: Table, dropped: DroppedTables) -> Table:
    owner = table.owner
    is_same = owner is None or account_of(auth, owner) == dropped.owners.get(owner)
    return table if is_same else with_owner(table, NO_OWNER)


def revive_tables(
    state: UndoableState, index: int, number: int, dropped: DroppedTables, targets: Collection[ColumnTarget]
) -> tuple[TableMerge, ...]:
    """Return dropped tables to the catalog, and set their interim successors aside. Raises CallerError."""
    catalog, registry, database = state.tables, state.registry, dropped.database
    if not dropped.is_whole and catalog.database(database.name) is None:
        drops = _undos_of(state, lambda other: other.is_whole and other.database.name == database.name)
        advice = f"first run {drops[-1]}, or create it" if drops else "create it first"
        raise refusal(f"the database '{database.name}' has been dropped too, so {advice}")
    _check_readers(state.auth, dropped)
    tables = {table.name: _with_present_owner(state.auth, table, dropped) for table in dropped.tables}
    absorptions, names = [], {(target.table_id, target.column_id): target.name for target in targets}
    for name, table in tables.items():
        if (interim := catalog.get(database.name, name)) is None:
            continue
        if state.features.exact_undo:
            _check_unread(state, interim)
            _check_not_merging(state, interim)
            absorptions.append(_absorb(table, interim, number, names))
        else:
            _check_mergeable_before_level_12(state, table, interim)
            _check_not_merging(state, interim)
            absorptions.append(_absorb_before_level_12(table, interim, number))
    taken = {absorption.table.name for absorption in absorptions}
    catalog.check_restorable(database.name, [table for name, table in tables.items() if name not in taken])

    # Nothing can fail from here on.
    merges = []
    for table, interim, column_ids in absorptions:
        catalog.detach_history(interim)
        catalog.apply(DropTable(database.name, table=interim.name))
        source_id = registry.set_aside(interim.storage_path, index)
        merges.append(TableMerge(source_id, dropped.storage_ids[table.name], interim, table.id, column_ids))
        if state.features.exact_undo:
            undo_interims.note_new_columns(state, tables[table.name], table)
        tables[table.name] = table
    catalog.add_restored(database, list(tables.values()))
    end_unsupported_sharing(state.auth, catalog)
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
    return [view for view in catalog.all_tables() if view.reads_column(table.id, column_id)]


def _is_linked(state: UndoableState, links: Links, table: Table) -> bool:
    return any(other.id == table.id for link in links.all() for other in linked_tables(state.tables, link))


def _check_mergeable_column(
    state: UndoableState, links: Links, record: UndoRecord, table: Table, interim: TableColumn
) -> None:
    subject = f"the new column '{interim.name}' of '{table.full_name}'"
    for view in _column_readers(state.tables, table, interim.id):
        raise refusal(f"the {view.noun} '{view.full_name}' reads {subject}", _advice_for_reader(view))
    if interim.category is Category.TAG and _is_linked(state, links, table):
        reason = f"{subject} is a tag, by which the center of a link tells its devices apart"
        raise undo_interims.cannot_merge(record, reason, undo_interims.column_rename(table, interim))


def _column_merge(state: UndoableState, table: Table, storage_id: int, interim: TableColumn, target: int) -> TableMerge:
    """Describe the move of an interim column. With a tag, whole rows move to the devices without it."""
    if interim.category is Category.TAG:
        hidden = (column for column in state.undo.dropped_columns(table.id) if column.id != target)
        columns = (*table.columns, *hidden)
    else:
        columns = (table.time, *table.tags, interim)
    source = structs.replace(table, columns=columns, earlier_labels=())
    column_ids = ((own.id, target if own is interim else own.id) for own in columns if own is not table.time)
    return TableMerge(storage_id, storage_id, source, table.id, tuple(column_ids))


def revive_column(
    state: UndoableState, links: Links, record: UndoRecord, dropped: DroppedColumn
) -> tuple[TableMerge, ...]:
    """Return a dropped column to its table, in place of an interim one of its name. Raises CallerError.

    An interim tag keeps its position under a spare name, until `remove_interim_tags`.
    """
    column = dropped.column
    if (table := state.tables.by_id(dropped.database, dropped.table_id)) is None:
        drops = _undos_of(state, lambda other: any(table.id == dropped.table_id for table in other.tables))
        advice = f"first run {drops[-1]}" if drops else "restore a backup instead"
        raise refusal(f"the table of '{column.name}' has been dropped, so {advice}")
    merges: tuple[TableMerge, ...] = ()
    columns = list(table.columns)
    if (interim := table.by_name.get(column.name)) is not None:
        storage = state.registry.by_path(table.storage_path)
        if state.features.exact_undo:
            _check_mergeable_column(state, links, record, table, interim)
            is_mergeable = fits_category(interim, column)
        else:
            is_newer_field = interim.category is column.category is Category.FIELD and interim.id > column.id
            is_mergeable = is_newer_field and not _column_readers(state.tables, table, interim.id)
        if storage is None or not is_mergeable:
            text = f"'{table.full_name}' has another column '{column.name}' now: rename or drop it, and run UNDO again"
            raise semantic_error(text)
        _check_not_merging(state, table)
        merges = (_column_merge(state, table, storage.id, interim, column.id),)
        if interim.category is not Category.TAG:
            columns.remove(interim)
        elif (name := spare_name(interim.name, spare_suffix(record.number))) in table.by_name:
            raise semantic_error(f"the undo needs the name of the column '{name}' of '{table.full_name}': rename it")
        else:
            columns[columns.index(interim)] = structs.replace(interim, name=name, spelling=None)
    columns.insert(dropped.position, column)
    state.tables.replace_columns(table, columns)
    return merges


def remove_interim_tags(state: UndoableState, links: Links, record: UndoRecord) -> str:
    """Remove the tags whose rows an undo has moved. Return a sentence about one whose position is still needed."""
    catalog = state.tables
    for merge in record.table_merges:
        table = catalog.by_id(merge.source.database, merge.table_id)
        if table is None or (position := merge.interim_tag) is None:
            continue
        tag = table.tags[position]
        # Alerts and views of counters store their own rows by the tags of their source.
        has_copies = any(
            table.id in view.source_ids and catalog.internal_table_of(view) for view in catalog.all_tables()
        )
        is_used = has_copies or _is_linked(state, links, table) or _column_readers(catalog, table, tag.id)
        if is_used or tag is not table.tags[-1]:
            return (
                f"The tag '{tag.name}' is empty now, but stays because a later tag, a view or an alert depends on it."
            )
        catalog.replace_columns(table, [column for column in table.columns if column is not tag])
    return ""
