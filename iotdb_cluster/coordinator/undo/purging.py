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
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.undo_endings import EndReason
from iotdb_cluster.meta.undo_records import DroppedColumn, UndoRecord, UndoState
from iotdb_cluster.rpc.handler import Completion
from iotdb_cluster.runtime.tasks import completes_within


@dataclass(frozen=True, slots=True)
class UndoPurger:
    """Ends records, and waits a limited time for the removal of their state, which continues in the background."""

    _node: NodeContext
    _dropped_columns: DroppedColumnPurger

    async def purge_all(self, deadline: Deadline) -> Completion:
        """End all records but those whose undo must be completed. The result says how many, and what stays."""
        meta = self._node.meta
        await meta.barrier(deadline)
        records = meta.state.undo.all()
        count = sum(record.may_end and record.state is not UndoState.UNDONE for record in records)
        warnings = await self.purge(records, deadline, is_forced=False)
        warnings += [
            WarningText(f"the undo of statement {record.number} is not complete, so its values stay: see SHOW UNDO")
            for record in meta.state.undo.unfinished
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
