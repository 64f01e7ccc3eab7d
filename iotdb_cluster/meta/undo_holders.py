"""Finds the statements whose undo can hold values of a table or database, for PURGE UNDO ON."""

from __future__ import annotations

from collections.abc import Callable, Collection

from iotdb_cluster.meta.undo_log import UndoableState
from iotdb_cluster.meta.undo_records import ChangedRows, DroppedColumn, DroppedTables, UndoRecord
from iotdb_cluster.tables.catalog import Table


def paths_overlap(left: str, right: str) -> bool:
    """Return whether two paths of the tree are equal, or one is below the other."""
    return f"{left}.".startswith(f"{right}.") or f"{right}.".startswith(f"{left}.")


def known_tables(state: UndoableState) -> list[Table]:
    """Return the live tables and views, and those that an undo can bring back."""
    dropped = (table for _, subject in state.undo.with_subject(DroppedTables) for table in subject.tables)
    return [*state.tables.all_tables(), *dropped]


def _related_ids(state: UndoableState, tables: Collection[Table], named: Callable[[Table], bool]) -> set[int]:
    """Return the ids of the named tables, of those that had or took their names, and of all views of these."""
    follows = [(source_id, table.id) for table in tables for source_id in table.source_ids]
    for record, dropped in state.undo.with_subject(DroppedTables):
        ids = {table.name: table.id for table in dropped.tables}
        for interim in (interim for interim in record.interims if interim.name in ids):
            follows += [(ids[interim.name], interim.id), (interim.id, ids[interim.name])]
    related = {table.id for table in tables if named(table)}
    while added := {follower for table_id, follower in follows if table_id in related} - related:
        related |= added
    return related


def _storage_ids(state: UndoableState, tables: Collection[Table], table_ids: Collection[int]) -> set[int]:
    paths = {table.storage_path for table in tables if table.id in table_ids}
    databases = (*filter(None, map(state.registry.by_path, paths)), *state.registry.all_set_aside())
    return {database.id for database in databases if database.path in paths}


def _holders(
    state: UndoableState, named: Callable[[Table], bool], tree_ids: set[int], is_within: Callable[[str], bool]
) -> list[UndoRecord]:
    """Return the records with values of the named tables, or of the tree's databases with these ids.

    The table of a change is unknown once its drop is final. It then counts if its database's name `is_within`.
    """
    tables = known_tables(state)
    table_ids = _related_ids(state, tables, named)
    database_ids = tree_ids | _storage_ids(state, tables, table_ids)
    known_ids = {table.id for table in tables}

    def is_gone(database_id: int) -> bool:
        return (database := state.registry.by_id(database_id)) is None or database.dropping

    def holds(record: UndoRecord) -> bool:
        subject = record.subject
        merged = (item for merge in (*record.merges, *record.heirs) for item in (merge.source_id, merge.target_id))
        if not database_ids.isdisjoint((*record.set_aside_ids, *merged)):
            return True
        if isinstance(subject, ChangedRows):
            may_be_within = not record.databases or any(map(is_within, record.databases))
            is_orphan = may_be_within and any(map(is_gone, subject.database_ids))
            return is_orphan or not database_ids.isdisjoint(subject.database_ids)
        if isinstance(subject, DroppedColumn):
            return subject.table_id in table_ids or (subject.table_id not in known_ids and is_within(subject.database))
        return isinstance(subject, DroppedTables) and any(table.id in table_ids for table in subject.tables)

    return list(filter(holds, state.undo.all()))


def holders_of_tables(state: UndoableState, database: str, name: str | None) -> list[UndoRecord]:
    """Return the records with values of a table or, without a name, of any table of a database."""
    return _holders(
        state, lambda table: table.database == database and name in (None, table.name), set(), database.__eq__
    )


def holders_of_path(state: UndoableState, path: str) -> list[UndoRecord]:
    """Return the records with values of the tree's databases at, above or below a path."""

    def is_view(table: Table) -> bool:
        return table.view is not None and paths_overlap(table.view.prefix, path)

    return _holders(state, is_view, tree_database_ids(state, path), lambda name: paths_overlap(name, path))


def tree_database_ids(state: UndoableState, path: str) -> set[int]:
    """Return the ids of the live and dropped databases at, above or below a path."""
    databases = (*state.registry.select(None, dropping=False), *state.registry.all_set_aside())
    return {database.id for database in databases if paths_overlap(database.path, path)}
