"""Finds the materialized views that a drop has stopped or emptied, and the databases that its undo brings back."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.meta.undo_log import UndoableState
from iotdb_cluster.meta.undo_records import (
    DroppedAccount,
    DroppedColumn,
    DroppedDatabases,
    DroppedTables,
    Reverted,
    UndoRecord,
    UndoSubject,
)
from iotdb_cluster.meta.undo_selections import Selection
from iotdb_cluster.schema import Glob, join_path
from iotdb_cluster.tables.catalog import Table


def restorable_tables(state: UndoableState) -> dict[int, Table]:
    """Return, by id, the tables and views of the catalog, and the dropped ones that an undo could bring back."""
    dropped = {table.id: table for _, subject in state.undo.with_subject(DroppedTables) for table in subject.tables}
    return dropped | {table.id: table for table in state.tables.all_tables()}


def interrupted_views(state: UndoableState, subject: UndoSubject, tables: dict[int, Table]) -> Iterator[int]:
    """Yield the ids of the views among `tables` that a drop concerns directly, and not through another view."""
    if isinstance(subject, Reverted):
        yield from subject.view_ids
        return
    dropped_ids = {table.id for table in subject.tables} if isinstance(subject, DroppedTables) else set()
    database_ids = subject.database_ids if isinstance(subject, DroppedDatabases) else ()
    paths = [f"{database.path}." for database in filter(None, map(state.registry.by_id, database_ids))]
    for view in tables.values():
        if (derivation := view.derivation) is None or view.alert:
            continue
        is_interrupted = view.id in dropped_ids or not dropped_ids.isdisjoint(derivation.source_ids)
        if isinstance(subject, DroppedColumn):
            is_interrupted = derivation.reads_column(subject.table_id, subject.column.id)
        elif isinstance(subject, DroppedAccount):
            is_interrupted = view.id in subject.view_ids
        elif paths and (source := tables.get(derivation.source_id)) is not None and source.view is not None:
            prefix = f"{source.view.prefix}."
            is_interrupted = any(path.startswith(prefix) or prefix.startswith(path) for path in paths)
        if is_interrupted:
            yield view.id


def reverted_subject(state: UndoableState, record: UndoRecord) -> Reverted:
    """Describe what remains to be checked when the definitions of a drop are back. Call this before they are."""
    subject, registry = record.subject, state.registry
    if not state.features.exact_undo:
        return Reverted()
    database_ids: list[int] = []
    if isinstance(subject, DroppedTables):
        database_ids = [subject.storage_ids[table.name] for table in subject.tables if _expires(table, subject)]
    elif isinstance(subject, DroppedColumn):
        table = state.tables.by_id(subject.database, subject.table_id)
        if table is not None and table.ttl_ms is not None and (storage := registry.by_path(table.storage_path)):
            database_ids = [storage.id]
    elif isinstance(subject, DroppedDatabases):
        databases = filter(None, map(registry.by_id, subject.database_ids))
        database_ids = [(registry.successor_of(database.path) or database).id for database in databases]
    view_ids = tuple(sorted(interrupted_views(state, subject, restorable_tables(state))))
    return Reverted(view_ids, tuple(dict.fromkeys(database_ids)), isinstance(subject, DroppedDatabases))


def returning_rows(record: UndoRecord) -> Sequence[Selection]:
    """Select the rows that a running undo brings back, unless their absence has only stopped the views."""
    if isinstance(record.subject, Reverted):
        return list(map(Selection, record.subject.database_ids)) if record.subject.is_tree else ()
    return record.restored


def device_selectors(selection: Selection) -> list[str]:
    """Return paths with wildcards at or below which all selected devices are, like those of a view's tracker."""
    selectors = []
    for text in selection.globs:
        glob = Glob.parse(text)
        if is_table_path(text) and f"{text}.**" in selection.globs:  # it ends in a tag, which is no measurement
            continue
        nodes = glob.enclosing_pattern.nodes
        selectors.append(join_path(nodes if len(nodes) < len(glob.nodes) else nodes[:-1]))
    return selectors or ["root"]


def _expires(table: Table, dropped: DroppedTables) -> bool:
    return table.ttl_ms is not None and not table.is_internal and table.name in dropped.storage_ids
