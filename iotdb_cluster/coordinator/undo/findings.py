"""Tells `iotdb doctor` about the undos that have stopped before their end, or are no longer possible."""

from __future__ import annotations

from collections.abc import Iterator

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.findings import PROBLEM_MS, Finding
from iotdb_cluster.meta.undo_endings import EndReason
from iotdb_cluster.meta.undo_records import UndoState

_REMEDIES = {
    EndReason.SPACE: ". Free some disk space",
    EndReason.COUNT: ". Let frequent jobs correct many rows with one statement, or use INSERT",
    EndReason.LOSS: "",
}


def _early_ends(node: NodeContext) -> Iterator[Finding]:
    """Yield a finding for each unplanned cause that has ended statements whose time is not over."""
    now_ms = node.clock.wall_ms()
    for reason, remedy in _REMEDIES.items():
        records = node.meta.state.undo.endings.records
        if ended := [record for record in records if record.reason is reason and now_ms < record.origin.end_ms]:
            others = " and others" * (len(ended) > 1)
            what = f"statement {ended[-1].number}{others} can no longer be undone, because {reason.text}"
            is_problem = reason is EndReason.SPACE and now_ms < ended[-1].ended_ms + PROBLEM_MS
            yield Finding(is_problem, what, f"if SHOW UNDO lists a mistake as ENDED, restore a backup{remedy}")


def undo_findings(node: NodeContext) -> Iterator[Finding]:
    """Yield the findings on the leader of the meta group. SHOW UNDO has the details, which can name devices."""
    if not node.meta.leads:
        return
    yield from _early_ends(node)
    for record in node.meta.state.undo.all():
        if record.state is not UndoState.INCOMPLETE:
            continue
        action = f"remove the cause that SHOW UNDO names, and run UNDO {record.number} again"
        if record.holds_writers:
            yield Finding.problem(f"UNDO {record.number} is incomplete, and its table refuses writes", action)
        elif record.has_newer_rows:
            yield Finding.problem(f"UNDO {record.number} is incomplete, and hides rows that are newer", action)
        else:
            yield Finding.advice(f"UNDO {record.number} is incomplete", f"{action}, or PURGE UNDO {record.number}")
