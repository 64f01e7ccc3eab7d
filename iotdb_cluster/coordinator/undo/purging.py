"""Makes statements final before their time, and removes what was kept for them from the disks."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.undo_messages import SETTLE_COPIES
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.coordinator.tables.dropped_columns import DroppedColumnPurger
from iotdb_cluster.coordinator.undo.listing import database_names
from iotdb_cluster.meta import MetaState, commands, undo_holders
from iotdb_cluster.meta.undo_endings import EndReason
from iotdb_cluster.meta.undo_records import DroppedAccount, DroppedColumn, Reverted, UndoRecord, UndoState
from iotdb_cluster.rpc.handler import Completion
from iotdb_cluster.runtime.tasks import completes_within
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.undo_statements import PurgeUndoOn

NAMED_STATEMENTS_MAX = 10


def records_to_purge(state: MetaState, statement: PurgeUndoOn) -> list[UndoRecord]:
    """Return the records that can hold values of a statement's target. Raises CallerError for an unknown name."""
    database, name = statement.database, statement.table
    if statement.path:
        records = undo_holders.holders_of_path(state, statement.path)
        target, exists = f"database {statement.path}", bool(undo_holders.tree_database_ids(state, statement.path))
    else:
        records = undo_holders.holders_of_tables(state, database, name)
        tables = [table for table in undo_holders.known_tables(state) if table.database == database]
        named = [table for table in tables if table.name == name]
        if any(not table.has_storage for table in named) and not any(table.has_storage for table in named):
            raise semantic_error(f"{named[0].sql_name} stores no rows: name its table, or its database of the tree")
        target = f"database {database}" if name is None else f"table {database}.{name}"
        exists = bool(tables or state.tables.database(database)) if name is None else bool(named)
    if not exists:
        raise semantic_error(f"there is no {target}, and no undo can bring one back: SHOW UNDO lists the statements")
    return records


def _describe_kept(records: Sequence[UndoRecord]) -> str:
    """Return sentences that name the statements whose undo keeps values, or ""."""
    if not records:
        return ""
    named = [
        f"{record.number} ({names})" if (names := database_names(record)) else str(record.number)
        for record in records[-NAMED_STATEMENTS_MAX:]
    ]
    more = f" and {len(records) - len(named)} earlier ones" if len(records) > len(named) else ""
    return (
        f"This does not erase the values that are kept for UNDO {', '.join(named)}{more}; see SHOW UNDO. To erase "
        "those of a table, run PURGE UNDO ON with its name, and FULL MERGE again."
    )


@dataclass(frozen=True, slots=True)
class UndoPurger:
    """Ends records, and waits a limited time for the removal of their state, which continues in the background."""

    _node: NodeContext
    _dropped_columns: DroppedColumnPurger

    async def prepare_erasure(self, deadline: Deadline) -> Completion | None:
        """Delete the dropped columns that no undo needs. The result says what a FULL MERGE will leave, if anything."""
        meta = self._node.meta
        await meta.barrier(deadline)
        await self._dropped_columns.purge_all(deadline)
        records = [
            record
            for record in meta.state.undo.all()
            if not isinstance(record.subject, DroppedAccount | Reverted) or record.merges
        ]
        sentences = [_describe_kept(records)]
        if not meta.state.features.complete_erasure:
            sentences.append("Deleted values stay in the write-ahead log: repeat this once all nodes are upgraded.")
        return Completion(" ".join(filter(None, sentences))) if any(sentences) else None

    async def purge_endable(self, records: Sequence[UndoRecord], deadline: Deadline) -> Completion:
        """End some records, except those whose undo must be completed. The result says how many, and what stays."""
        meta = self._node.meta
        count = sum(record.may_end and record.state is not UndoState.UNDONE for record in records)
        warnings = await self.purge(records, deadline, is_forced=False)
        warnings += [
            WarningText(f"the undo of statement {record.number} is not complete, so its values stay: see SHOW UNDO")
            for record in records
            if meta.state.undo.by_id(record.id) is not None
        ]
        return Completion(f"{count_of(count, 'statements')} can no longer be undone.", warnings=tuple(warnings))

    async def purge(self, records: Sequence[UndoRecord], deadline: Deadline, *, is_forced: bool) -> list[WarningText]:
        """End some records. Return warnings about the nodes that may still have their values."""
        node = self._node
        if records:
            command = commands.EndUndo([record.id for record in records], is_forced)
            if node.meta.state.features.exact_undo:
                command.reason, command.time_ms = EndReason.PURGE, node.clock.wall_ms()
            await node.meta.propose(command, deadline)
            await node.meta.barrier(deadline)
        limit = deadline.within(deadline.left_ms / 2)
        ended = [record for record in records if node.meta.state.undo.by_id(record.id) is None]
        columns = [record.subject for record in ended if isinstance(record.subject, DroppedColumn)]
        for database, table_id in dict.fromkeys((column.database, column.table_id) for column in columns):
            if (table := node.meta.state.tables.by_id(database, table_id)) is not None:
                await self._dropped_columns.purge(table, limit)
        responses = await node.calls.collect_responses(node.registered, SETTLE_COPIES, None, limit)
        warnings = [
            WarningText(f"node {member} has not confirmed the removal of its copies, and removes them when it is back")
            for member in node.registered
            if member not in responses
        ]
        while any(database.dropping for database in node.meta.state.registry.all_set_aside()):
            if not await completes_within(node.meta.wait_for_change(), limit.left_ms):
                return [*warnings, WarningText("the files of dropped tables or databases are still being removed")]
        return warnings
