"""Finds the statements that came after the one to be undone, and may depend on it. See docs/design/undo.md."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.meta.undo_log import UndoableState, UndoLog
from iotdb_cluster.meta.undo_records import (
    ChangedRows,
    DroppedColumn,
    DroppedDatabases,
    DroppedTables,
    UndoRecord,
    UndoState,
)
from iotdb_cluster.meta.undo_refusals import refusal_text
from iotdb_cluster.meta.undo_selections import Effect, Selection
from iotdb_cluster.tables.catalog import Category, Table


class LaterStatement(NamedTuple):
    """A statement that is still in effect. A drop has no `selections`."""

    undo: int
    number: int
    is_final: bool
    selections: Sequence[Selection] = ()


def selections_of(record: UndoRecord) -> Sequence[Selection]:
    """Return what a statement has selected. Before level 12, only its databases were recorded."""
    if not isinstance(record.subject, ChangedRows):
        return ()
    return record.selections or list(map(Selection, record.subject.database_ids))


def later_changes(log: UndoLog, after: int, scope: Sequence[Selection]) -> Iterator[LaterStatement]:
    """Yield the statements with higher ids that are in effect, each with its selections that may meet `scope`."""
    available = (
        LaterStatement(record.id, record.number, False, selections_of(record))
        for record in log.all()
        if record.id > after and record.state is not UndoState.UNDONE
    )
    final = (
        LaterStatement(item.undo, item.number, True, [item.selection])
        for item in log.endings.selections
        if item.undo > after
    )
    for later in (*available, *final):
        if meeting := [item for item in later.selections if any(map(item.may_meet, scope))]:
            yield later._replace(selections=meeting)


def final_deletes(log: UndoLog, record: UndoRecord) -> list[Selection]:
    """Return what has been deleted for good since a statement, and so must not come back with its undo."""
    later = (item.selection for item in log.endings.selections if item.undo > record.id)
    return [selection for selection in later if selection.effect.deletes_all]


# --- drops ------------------------------------------------------------------------------------------------------------


def _successors(state: UndoableState, dropped: DroppedTables) -> list[Table]:
    return list(filter(None, (state.tables.get(table.database, table.name) for table in dropped.tables)))


def _table_with_successor(state: UndoableState, dropped: DroppedColumn) -> list[Table]:
    table = state.tables.by_id(dropped.database, dropped.table_id)
    return [table] if table is not None and dropped.column.name in table.by_name else []


def successor_scope(state: UndoableState, record: UndoRecord) -> list[Selection]:
    """Select the tables, columns and databases that have taken the names of what a statement has dropped."""
    registry, subject = state.registry, record.subject
    if isinstance(subject, DroppedDatabases):
        paths = [database.path for database in filter(None, map(registry.by_id, subject.database_ids))]
        return [Selection(database.id) for database in filter(None, map(registry.at_or_above, paths))]
    if isinstance(subject, DroppedTables):
        tables = _successors(state, subject)
    else:
        tables = _table_with_successor(state, subject) if isinstance(subject, DroppedColumn) else []
    return [Selection(stored.id) for stored in filter(None, (registry.by_path(table.storage_path) for table in tables))]


def _drops_from_successors(state: UndoableState, record: UndoRecord, later: UndoRecord) -> bool:
    match record.subject, later.subject:
        case DroppedTables() as tables, DroppedColumn(table_id=table_id):
            return any(table.id == table_id for table in _successors(state, tables))
        case DroppedColumn() as first, DroppedColumn() as second:
            return (first.table_id, first.column.name) == (second.table_id, second.column.name)
        case DroppedDatabases() as outer, DroppedDatabases() as inner:
            # Before level 12, a record had neither the names of its databases nor its interims.
            merged_ids = {interim.id for interim in record.interims} if record.databases else set(inner.database_ids)
            dropped, again = (
                [f"{database.path}." for database in filter(None, map(state.registry.by_id, database_ids))]
                for database_ids in (outer.database_ids, merged_ids.intersection(inner.database_ids))
            )
            return any(path.startswith(tuple(again)) for path in dropped)
    return False


def changes_of_successors(state: UndoableState, record: UndoRecord) -> Iterator[LaterStatement]:
    """Yield the later statements on whatever has taken a dropped name. Without the drop, they would do otherwise."""
    log, subject = state.undo, record.subject
    for later in log.all():
        if later.id > record.id and _drops_from_successors(state, record, later):
            yield LaterStatement(later.id, later.number, False)
    for change in later_changes(log, record.id, successor_scope(state, record)):
        if any(_concerns_successor(state, subject, change, selection) for selection in change.selections):
            yield change


def _concerns_successor(state: UndoableState, subject: object, later: LaterStatement, selection: Selection) -> bool:
    if later.is_final and selection.effect is Effect.LOADS:  # its rows are like those of any sender
        return False
    if not isinstance(subject, DroppedColumn):
        return True
    (table,) = _table_with_successor(state, subject)
    if selection.effect.deletes_all:  # it has removed the dropped values too, but its copies have the successor's
        return not later.is_final
    column = table.by_name[subject.column.name]
    is_named = selection.columns is None or column.id in selection.columns
    has_rows = selection.effect is Effect.OTHER or column.category is Category.TAG  # these move to other devices
    return is_named or (has_rows and not later.is_final)


# --- statements during an undo ----------------------------------------------------------------------------------------


def check_no_running_undo(log: UndoLog, selections: Sequence[Selection]) -> None:
    """Raise a retryable CallerError if a statement could miss rows that an undo is about to bring back."""
    for record in log.unfinished:
        merged = [Selection(merge.target_id) for merge in record.merges]
        restored = record.restored if record.state is UndoState.RUNNING else ()
        for selection in selections:
            # A load stores newer values than those that are being merged, so their order does not matter.
            if any(map(selection.may_meet, (*restored, *([] if selection.effect is Effect.LOADS else merged)))):
                text = f"UNDO {record.number} is still bringing back rows that this may concern"
                advice = "Try again when SHOW UNDO lists it as UNDONE"
                raise CallerError(Status.WRITE_PROCESS_REJECT, refusal_text(text, advice))
