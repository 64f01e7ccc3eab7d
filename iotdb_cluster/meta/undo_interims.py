"""Records which tables, columns and databases were created under a dropped name, and checks them before an undo.

Only such an *interim* object is known to have nothing but values that were written after the drop. Since level 12.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Container, Iterator, Mapping

from msgspec import structs

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.meta import undo_order
from iotdb_cluster.meta.records import DatabaseRecord
from iotdb_cluster.meta.tag_grants import known_table_ids
from iotdb_cluster.meta.undo_log import UndoableState
from iotdb_cluster.meta.undo_records import (
    DroppedColumn,
    DroppedDatabases,
    DroppedTables,
    Interim,
    UndoRecord,
    UndoState,
)
from iotdb_cluster.meta.undo_refusals import refusal
from iotdb_cluster.meta.undo_selections import Effect
from iotdb_cluster.tables.catalog import Table, TableColumn

# --- recording --------------------------------------------------------------------------------------------------------


def _add(state: UndoableState, record: UndoRecord, interim: Interim, known_ids: Container[int]) -> None:
    """Add an interim object to a record, and forget those that are gone for good."""
    state.undo.change(record, interims=(*(other for other in record.interims if other.id in known_ids), interim))


def note_table_change(state: UndoableState, before: Table | None, after: Table | None) -> None:
    """Record what a change of the catalog has created or renamed. Both tables are those with the name that it gives."""
    if after is None or not after.is_base_table:
        return
    if before is None:
        for record, dropped in state.undo.with_subject(DroppedTables):
            if dropped.database.name == after.database and any(table.name == after.name for table in dropped.tables):
                _add(state, record, Interim(after.id, after.name), known_table_ids(state.tables))
    elif after.columns != before.columns:
        note_new_columns(state, before, after)
        names = {column.id: column.name for column in after.columns}
        if renamed := [(old.id, old.name) for old in before.columns if names.get(old.id, old.name) != old.name]:
            _note_renames(state, after, dict(renamed))


def note_new_columns(state: UndoableState, before: Table, after: Table) -> None:
    added = {column.name: column for column in after.columns if column.id not in before.column_ids}
    for record, dropped in state.undo.with_subject(DroppedColumn) if added else ():
        if dropped.table_id == after.id and (column := added.get(dropped.column.name)) is not None:
            known_ids = after.column_ids | {other.id for other in state.undo.dropped_columns(after.id)}
            _add(state, record, Interim(column.id, column.name), known_ids)


def _note_renames(state: UndoableState, table: Table, earlier_names: Mapping[int, str]) -> None:
    def with_renames(interim: Interim) -> Interim:
        first_names = {**earlier_names, **dict(interim.first_names)}
        return structs.replace(interim, first_names=tuple(sorted(first_names.items())))

    for record, _ in state.undo.with_subject(DroppedTables):
        if any(interim.id == table.id for interim in record.interims):
            interims = tuple(with_renames(item) if item.id == table.id else item for item in record.interims)
            state.undo.change(record, interims=interims)


def note_new_database(state: UndoableState, database: DatabaseRecord, after: int = 0) -> None:
    """Record a database that was created, or that is back from a drop `after` which others were dropped within it."""
    registry = state.registry
    for record, dropped in state.undo.with_subject(DroppedDatabases):
        paths = (old.path for old in filter(None, map(registry.by_id, dropped.database_ids)))
        if record.id > after and any(f"{path}.".startswith(f"{database.path}.") for path in paths):
            known_ids = {interim.id for interim in record.interims if registry.by_id(interim.id) is not None}
            _add(state, record, Interim(database.id, database.path), known_ids)


def note_ended_statement(state: UndoableState, ended: UndoRecord) -> None:
    """If a record was that of a merging restore that is still in effect, record that its values stay for good."""
    for selection in ended.selections if ended.state is not UndoState.UNDONE else ():
        if selection.effect is Effect.MERGES:
            note_merging_restore(state, ended.id, selection.database_id)


def note_merging_restore(state: UndoableState, index: int, database_id: int) -> None:
    """Record that a database has got values from a backup at a meta index, and that no undo can remove them."""
    database = state.registry.by_id(database_id)
    table_ids = {table.id for table in state.tables.stored_at(database.path)} if database else set()
    for record in (record for record in state.undo.all() if record.interims and record.id < index):
        match record.subject:
            case DroppedTables():
                kept = [interim for interim in record.interims if interim.id not in table_ids]
            case DroppedColumn(table_id=table_id):
                kept = [] if table_id in table_ids else list(record.interims)
            case _:
                kept = [interim for interim in record.interims if interim.id != database_id]
        if len(kept) < len(record.interims):
            state.undo.change(record, interims=tuple(kept))


# --- statements that make room ----------------------------------------------------------------------------------------


def _free_name(name: str, is_taken: Callable[[str], object]) -> str:
    return next(
        free for number in itertools.count(1) if not is_taken(free := f"{name}_new{number if number > 1 else ''}")
    )


def _alter(table: Table) -> str:
    return f"ALTER {table.noun.upper()} {table.sql_name}"


def _force(table: Table) -> str:
    """Return the word without which a rename is refused because of the table's senders."""
    return " FORCE" if table.line_source is not None or table.spelling is not None else ""


def table_rename(state: UndoableState, table: Table) -> str:
    """Return a statement that frees the name of a table or view."""
    name = _free_name(table.name, lambda free: state.tables.get(table.database, free))
    return f"{_alter(table)} RENAME TO {sql_name(name)}{_force(table)}"


def column_rename(table: Table, column: TableColumn, name: str = "") -> str:
    """Return a statement that gives a column a name, by default a free one."""
    name = name or _free_name(column.name, table.by_written_name.get)
    return f"{_alter(table)} RENAME COLUMN {sql_name(column.name)} TO {sql_name(name)}{_force(table)}"


def cannot_merge(record: UndoRecord, reason: str, rename: str) -> CallerError:
    """Return the error for an interim table or column whose values cannot be merged."""
    return refusal(reason, f"To keep the two apart, first run {rename}, and then UNDO {record.number} FORCE")


# --- checking ---------------------------------------------------------------------------------------------------------

_UNKNOWN_AGE = "was not created under that name after the drop, or has values from a backup"
_LEFT_BEHIND = "What devices have written to it stays under the new name, so copy that before you drop it"


def check_name_holders(state: UndoableState, record: UndoRecord, *, is_forced: bool) -> None:
    """Raise CallerError if a dropped name is held by something whose values may be older than the dropped ones.

    The tree has no rename, and its undo replaces no point. So it goes on if it `is_forced`.
    """
    subject, interim_ids = record.subject, {interim.id for interim in record.interims}
    again = f"and then UNDO {record.number} again"
    scope = [] if is_forced and isinstance(subject, DroppedDatabases) else undo_order.successor_scope(state, record)
    for later in reversed(list(undo_order.later_changes(state.undo, record.id, scope)) if scope else []):
        if not later.is_final and any(selection.effect is Effect.MERGES for selection in later.selections):
            reason = (
                f"what has the dropped name now has values from a backup, which statement {later.number} has merged"
            )
            raise refusal(reason, f"First run UNDO {later.number}, {again}")
    if isinstance(subject, DroppedTables):
        for table in subject.tables:
            holder = None if table.is_internal else state.tables.get(table.database, table.name)
            if holder is not None and any(item.history_source or not item.is_base_table for item in (table, holder)):
                reason = f"the name '{holder.full_name}' has been taken since"
                raise refusal(reason, f"First run {table_rename(state, holder)}, {again}")
            if holder is not None and holder.id not in interim_ids:
                reason = f"the present table '{holder.full_name}' {_UNKNOWN_AGE}, so it cannot be merged"
                raise refusal(reason, f"First run {table_rename(state, holder)}, {again}. {_LEFT_BEHIND}")
    elif isinstance(subject, DroppedColumn):
        owner = state.tables.by_id(subject.database, subject.table_id)
        column = None if owner is None else owner.by_name.get(subject.column.name)
        if owner is not None and column is not None and column.id not in interim_ids:
            reason = f"the present column '{column.name}' of '{owner.full_name}' {_UNKNOWN_AGE}, so it cannot be merged"
            raise refusal(reason, f"First run {column_rename(owner, column)}, {again}. {_LEFT_BEHIND}")
    elif isinstance(subject, DroppedDatabases) and not is_forced:
        for dropped in filter(None, map(state.registry.by_id, subject.database_ids)):
            if (successor := state.registry.successor_of(dropped.path)) and successor.id not in interim_ids:
                path = successor.path
                raise refusal(
                    f"the present database {path} was not created after the drop, or has points from a backup",
                    f"First run DELETE DATABASE {path}, which can be undone, {again}. UNDO {record.number} FORCE "
                    "instead keeps all its points, and discards the dropped ones at the same times",
                )


def _renamed_tables(state: UndoableState, record: UndoRecord, dropped: DroppedTables) -> Iterator[tuple[str, str]]:
    catalog, by_name = state.tables, {table.name: table for table in dropped.tables if table.is_base_table}
    for interim in record.interims:
        table, old = catalog.by_id(dropped.database.name, interim.id), by_name.get(interim.name)
        if table is None or old is None:
            continue
        if table.name != interim.name:
            back = f"{_alter(table)} RENAME TO {sql_name(interim.name)}{_force(table)}"
            yield (
                f"rows that were written to '{old.full_name}' since the drop are in '{table.full_name}'",
                "" if catalog.get(table.database, interim.name) else back,
            )
            continue
        for column in table.columns:
            first = dict(interim.first_names).get(column.id, column.name)
            meant = old.by_written_name.get(first)
            if meant is not None and meant is not old.by_written_name.get(column.name):
                yield _renamed_column(table, column, first)


def _renamed_column(table: Table, column: TableColumn, first: str) -> tuple[str, str]:
    place = f"values that were written to '{first}' of '{table.full_name}' since the drop are in '{column.name}'"
    return place, "" if first in table.by_name else column_rename(table, column, first)


def renamed_interims(state: UndoableState, record: UndoRecord) -> list[tuple[str, str]]:
    """Return where values are that a rename keeps from being merged, each with any statement that reverses it."""
    subject = record.subject
    if isinstance(subject, DroppedTables):
        return list(_renamed_tables(state, record, subject))
    if isinstance(subject, DroppedColumn) and (table := state.tables.by_id(subject.database, subject.table_id)):
        names = {interim.id: interim.name for interim in record.interims}
        renamed = [column for column in table.columns if names.get(column.id, column.name) != column.name]
        return [_renamed_column(table, column, names[column.id]) for column in renamed]
    return []


def check_no_renames(state: UndoableState, record: UndoRecord) -> None:
    """Raise CallerError if an interim table or column was renamed, as the old one would have been without the drop."""
    for place, reversal in renamed_interims(state, record)[:1]:
        merging = f"To merge them, first run {reversal}. " if reversal else ""
        raise refusal(f"{place} now", f"{merging}UNDO {record.number} FORCE leaves them there")
