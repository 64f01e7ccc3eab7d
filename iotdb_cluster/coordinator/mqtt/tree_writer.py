"""Writes the JSON messages of Apache IoTDB to the tree, and finds the values that have to wait for a repair."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.kept_messages import KeptContent, KeptRow, PayloadFormat, UnstoredValues
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.coordinator.write.service import Errors, WriteService
from iotdb_cluster.rpc.handler import Session, TextRow
from iotdb_cluster.tables.mqtt.repairs import FailedRow, ValueRetry, is_settled


@dataclass(eq=False, repr=False)
class TreeMessageWriter:
    """Writes rows of the tree such that each value succeeds or fails by itself."""

    _node: NodeContext
    _writes: WriteService

    async def write(self, session: Session, rows: Sequence[TextRow]) -> Errors:
        """Write published rows. Return for each None, `UnstoredValues` or another error."""
        errors = await self._writes.write_published(session, rows, self._node.write_deadline())
        if not any(errors):
            return errors
        written = [
            KeptRow(row.time, row.device, values=dict(zip(row.measurements, row.values, strict=True))) for row in rows
        ]
        failed = await self._retry(session, written, errors)
        return [_error_of(failed[number]) if number in failed else None for number in range(len(rows))]

    async def replay(self, session: Session, rows: Sequence[KeptRow]) -> dict[int, FailedRow]:
        """Write kept rows, and return those that are not stored in full, by their indexes."""
        return await self._retry(session, rows, await self._write_rows(session, rows))

    async def _retry(self, session: Session, rows: Sequence[KeptRow], errors: Errors) -> dict[int, FailedRow]:
        retry = ValueRetry(rows, errors)
        return retry.failed_rows(await self._write_rows(session, retry.rows))

    async def _write_rows(self, session: Session, rows: Sequence[KeptRow]) -> Errors:
        texts = [TextRow(row.source, tuple(row.values), list(map(str, row.values.values())), row.time) for row in rows]
        return await self._writes.write_published(session, texts, self._node.write_deadline())


def _error_of(failed: FailedRow) -> CallerError | None:
    if not INT64_MIN <= failed.row.time <= INT64_MAX:  # a missing privilege is reported before an invalid time
        return failed.error
    waiting = failed.only(repairable=True)
    if (cause := waiting.error) is None or not is_settled(failed.error):
        return failed.error
    return UnstoredValues(cause, KeptContent(PayloadFormat.TREE, [waiting.rest()]), failed.only(repairable=False).error)
