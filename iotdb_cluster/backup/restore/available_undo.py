"""Stops a restore whose target an undo can bring back. Unlike a backup, that has the newest rows too."""

from __future__ import annotations

from collections.abc import Callable, Collection

from iotdb_cluster.backup.restore.selective import RestoreSelection
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.meta import MetaState
from iotdb_cluster.meta.undo_records import (
    ChangedRows,
    DroppedAccount,
    DroppedColumn,
    DroppedDatabases,
    DroppedTables,
    UndoRecord,
    UndoState,
)
from iotdb_cluster.meta.undo_selections import Effect
from iotdb_cluster.tables.catalog import Table


def _refuse(state: MetaState, concerns: Callable[[UndoRecord], bool]) -> None:
    records = [record for record in state.undo.all() if record.state is not UndoState.UNDONE and concerns(record)]
    if records:
        newest, others = records[-1], f" SHOW UNDO lists {len(records) - 1} more." * (len(records) > 1)
        raise CallerError(
            Status.QUERY_PROCESS_ERROR,
            f"nothing was restored, because UNDO {newest.number} can still revert a statement on the same data "
            f"({newest.origin.text}), and loses no rows that are newer than the backup.{others} "
            "To restore all the same, add --ignore-undo",
        )


def _drops(state: MetaState, record: UndoRecord, database: str, tables: Collection[str]) -> bool:
    """Return whether a statement has dropped one of these tables or, without any, a part of the database."""
    subject = record.subject
    if isinstance(subject, DroppedTables):
        is_named = not tables or any(table.name in tables for table in subject.tables)
        return subject.database.name == database.lower() and is_named
    dropped = subject.database_ids if isinstance(subject, DroppedDatabases) else ()
    paths = [f"{item.path}." for item in filter(None, map(state.database, dropped))]
    return any(path.startswith(f"{database}.") or f"{database}.".startswith(path) for path in paths)


def check_restore(state: MetaState, backup: MetaState, selection: RestoreSelection) -> None:
    """Raise CallerError if a restore without `--merge` would take the place of something that was dropped."""
    if not selection.database:  # a restore of the cluster ends all records
        _refuse(state, lambda record: bool(record.set_aside_ids) or isinstance(record.subject, DroppedAccount))
    elif selection.new_database.lower() in ("", selection.database.lower()):
        tables = [selection.table_in(backup)] if selection.table else []
        _refuse(state, lambda record: _drops(state, record, selection.database, tables))


def check_merge(state: MetaState, database: str, tables: Collection[Table], database_ids: Collection[int]) -> None:
    """Raise CallerError if a statement on these live tables, or on this database of the tree, can be undone."""

    def concerns(record: UndoRecord) -> bool:
        subject = record.subject
        if isinstance(subject, ChangedRows):
            is_merge = any(selection.effect is Effect.MERGES for selection in record.selections)
            return record.rows != 0 and not is_merge and not set(subject.database_ids).isdisjoint(database_ids)
        if isinstance(subject, DroppedColumn):
            return any(table.id == subject.table_id for table in tables)
        return _drops(state, record, database, [table.name for table in tables])

    _refuse(state, concerns)
