"""Runs all checks that can refuse an undo before it changes anything; see docs/design/undo.md."""

from __future__ import annotations

from msgspec import structs

from iotdb_cluster.coordinator.undo.expired_rows import check_no_rows_expire
from iotdb_cluster.coordinator.undo.interim_columns import column_targets
from iotdb_cluster.coordinator.undo.later_statements import check_order
from iotdb_cluster.coordinator.undo.new_readers import check_no_new_readers
from iotdb_cluster.coordinator.undo.progress import UndoServices
from iotdb_cluster.coordinator.undo.replaced_values import check_no_hidden_points
from iotdb_cluster.coordinator.undo.views import UndoneViews
from iotdb_cluster.meta import commands, undo_interims
from iotdb_cluster.meta.undo_records import UndoRecord


async def check_undo(services: UndoServices, record: UndoRecord, *, is_forced: bool) -> commands.UndoCheck:
    """Return what `BeginUndo` needs. Raises CallerError with what to do first. FORCE never admits a new reader."""
    meta = services.node.meta
    if not meta.state.features.exact_undo:
        return await check_order(services, record, is_forced=is_forced)
    await meta.barrier(services.node.write_deadline())  # another node may just have granted something
    undo_interims.check_name_holders(meta.state, record, is_forced=is_forced)
    check = await check_order(services, record, is_forced=is_forced)
    if not is_forced:
        undo_interims.check_no_renames(meta.state, record)
        await check_no_hidden_points(services, record)
    await check_no_new_readers(services, record)
    await check_no_rows_expire(services, record)
    await UndoneViews(services, record, check.restored).check(is_forced=is_forced)
    return structs.replace(check, targets=tuple(column_targets(services.node, record)))
