"""Executes SHOW UNDO."""

from __future__ import annotations

from collections import Counter

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport.undo_messages import MEASURE_KEPT
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.coordinator.tables.results import rows_result
from iotdb_cluster.meta.undo_endings import EndedRecord
from iotdb_cluster.meta.undo_records import UndoRecord
from iotdb_cluster.rpc.handler import ResultSet
from iotdb_cluster.sql.names import display_path

MEASURE_MS = 2_000
ENDED = "ENDED"  # the state of a statement that is final
_COLUMNS = "Number:INT64 Time:TIMESTAMP User Statement KeptBytes:INT64 Until:TIMESTAMP State Detail Database Rows:INT64"


def database_names(record: UndoRecord | EndedRecord) -> str:
    return ", ".join(display_path(name) if name.startswith("root.") else name for name in record.databases)


def _row(record: UndoRecord | EndedRecord, kept_bytes: Counter[int], precision: str) -> tuple[object, ...]:
    origin = record.origin
    if isinstance(record, UndoRecord):
        size, until_ms, state, detail = kept_bytes[record.id], origin.end_ms, record.state.value, record.detail
    else:
        size, until_ms, state = 0, min(record.ended_ms or origin.end_ms, origin.end_ms), ENDED
        detail = f"It is final, because {record.reason.text}."
    head = record.number, from_ms(origin.time_ms, precision), origin.user, origin.text, size
    return *head, from_ms(until_ms, precision), state, detail or None, database_names(record) or None, record.rows


async def list_statements(node: NodeContext) -> ResultSet:
    """Return the statements that can be undone, and those that have ended lately, oldest first."""
    log = node.meta.state.undo
    records: list[UndoRecord | EndedRecord] = [*log.all(), *log.endings.records]
    responses = await node.poll(node.registered, MEASURE_KEPT, MEASURE_MS) if len(log) else {}

    def build() -> ResultSet:
        kept_bytes = sum(map(Counter, responses.values()), Counter[int]())
        ordered = sorted(records, key=lambda record: record.number)
        return rows_result(_COLUMNS, [_row(item, kept_bytes, node.settings.timestamp_precision) for item in ordered])

    return await node.world.workers.run(build)
