"""Keeps earlier deletes undoable when their database of the tree is merged into its successor. Since level 12."""

from __future__ import annotations

from msgspec import structs

from iotdb_cluster.meta.undo_log import UndoLog
from iotdb_cluster.meta.undo_records import ChangedRows, TreeMerge, UndoRecord, UndoState
from iotdb_cluster.meta.undo_selections import Selection


def redirect_records(log: UndoLog, merged: UndoRecord) -> None:
    """Point the records of each database that an undo has merged at the one that has its rows now."""
    for merge in merged.merges:
        if not isinstance(merge, TreeMerge):
            continue
        for record, rows in log.with_subject(ChangedRows):
            if merge.source_id in rows.database_ids and _only_fills(record):
                database_ids = dict.fromkeys(_moved(merge, database_id) for database_id in rows.database_ids)
                sources = [
                    merge.source_id,
                    *(old.source_id for old in record.heirs if old.target_id == merge.source_id),
                ]
                heirs = [old for old in record.heirs if old.source_id not in sources]
                log.change(
                    record,
                    subject=ChangedRows(tuple(database_ids)),
                    selections=tuple(_redirected(merge, selection) for selection in record.selections),
                    heirs=(*heirs, *(TreeMerge(source_id, merge.target_id) for source_id in sources)),
                )
        log.endings.selections = [
            structs.replace(final, selection=_redirected(merge, final.selection)) for final in log.endings.selections
        ]


def _only_fills(record: UndoRecord) -> bool:
    """Return whether an undo is still possible that needs nothing of its database but the ledger."""
    return record.state is not UndoState.UNDONE and not any(item.effect.writes_rows for item in record.selections)


def _moved(merge: TreeMerge, database_id: int) -> int:
    return merge.target_id if database_id == merge.source_id else database_id


def _redirected(merge: TreeMerge, selection: Selection) -> Selection:
    return structs.replace(selection, database_id=_moved(merge, selection.database_id))
