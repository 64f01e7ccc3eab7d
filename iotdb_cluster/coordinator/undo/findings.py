"""Tells `iotdb doctor` about the undos that have stopped before their end."""

from __future__ import annotations

from collections.abc import Iterator

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.meta.undo_records import UndoState


def undo_findings(node: NodeContext) -> Iterator[Finding]:
    """Yield the findings on the leader of the meta group. SHOW UNDO has the details, which can name devices."""
    for record in node.meta.state.undo.all() if node.meta.leads else ():
        if record.state is not UndoState.INCOMPLETE:
            continue
        action = f"remove the cause that SHOW UNDO names, and run UNDO {record.number} again"
        if record.holds_writers:
            yield Finding.problem(f"UNDO {record.number} is incomplete, and its table refuses writes", action)
        elif record.has_newer_rows:
            yield Finding.problem(f"UNDO {record.number} is incomplete, and hides rows that are newer", action)
        else:
            yield Finding.advice(f"UNDO {record.number} is incomplete", f"{action}, or PURGE UNDO {record.number}")
