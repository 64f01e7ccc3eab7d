"""Writes MQTT messages in line protocol, and finds the values that have to wait for a repair."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from msgspec import structs

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.kept_messages import KeptContent, KeptRow, PayloadFormat, UnstoredValues
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.coordinator.lines.request import LineRequest
from iotdb_cluster.coordinator.lines.writer import LineWriter, parse_segment, report_rejections
from iotdb_cluster.coordinator.write.service import Errors
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.turns import paced
from iotdb_cluster.tables.line_protocol.lines import Rejections
from iotdb_cluster.tables.mqtt.kept_lines import lines_of_rows, rows_of_lines
from iotdb_cluster.tables.mqtt.repairs import FailedRow, ValueRetry, is_repairable

UNIT_BY_MAGNITUDE = 0  # see `ClientHandler.insert_lines`
_VALUE_BYTES = 10  # of a typical line; a request's size decides which thread converts it


@dataclass(eq=False, repr=False)
class LineMessageWriter:
    """Writes lines such that each value succeeds or fails by itself, because a publisher cannot react to an error."""

    _node: NodeContext
    _lines: LineWriter

    async def write(self, session: Session, database: str, payload: bytes) -> None:
        """Write a message. Raises `UnstoredValues` or another CallerError unless all its values are stored."""
        request = await self._lines.attempt(session, f"{database}/", payload, UNIT_BY_MAGNITUDE)
        if not request.rejections:
            return
        waiting: list[KeptRow] = []
        cause = None
        numbers, rows, errors = await request.parse(self._take_repairable, request, payload)
        if any(errors):
            failed = await self._retry(request, rows, errors)
            waiting, cause = await request.parse(self._waiting_rows, request, numbers, failed)
        fault = await report_rejections(request) if request.rejections else None
        if cause is not None:
            raise UnstoredValues(cause, KeptContent(PayloadFormat.LINES, waiting, database), fault)
        if fault is not None:
            raise fault

    async def replay(self, session: Session, database: str, rows: Sequence[KeptRow]) -> dict[int, FailedRow]:
        """Write kept lines, and return those that are not stored in full, by their indexes. Raises CallerError."""
        size = _VALUE_BYTES * sum(len(row.values) for row in rows)
        request = await self._lines.begin(session, f"{database}/", size, UNIT_BY_MAGNITUDE)
        return await self._retry(request, rows, await _write_rows(request, rows))

    def _take_repairable(self, request: LineRequest, payload: bytes) -> tuple[list[int], list[KeptRow], Errors]:
        """Return the numbers, rows and errors of the stored and the repairable lines. The others remain rejected."""
        groups = request.rejections.groups()
        if not any(is_repairable(error) for error, _ in groups):
            return [], [], []
        rows: dict[int, KeptRow] = {}
        offset, line = 0, 1
        while offset < len(payload):
            by_table, offset, line = parse_segment(Rejections(), self._lines.clock(request), payload, offset, line)
            rows |= rows_of_lines(lines for parts in by_table for lines in parts)

        errors: dict[int, CallerError] = {}
        request.rejections = Rejections()
        for error, numbers in groups:
            if is_repairable(error) and int(numbers[0]) in rows:  # what the parser rejects is malformed
                errors |= dict.fromkeys(numbers.tolist(), error)
            else:
                request.rejections.add(numbers, error)
                for number in numbers.tolist():
                    rows.pop(number, None)
        return list(rows), list(rows.values()), list(map(errors.get, rows))

    async def _retry(self, request: LineRequest, rows: Sequence[KeptRow], errors: Errors) -> dict[int, FailedRow]:
        measurements = {row.source for row, error in zip(rows, errors, strict=True) if error is not None}
        hopeless = {name async for name in paced(sorted(measurements)) if not _has_table(request, name)}
        retry = await request.parse(ValueRetry, rows, errors, hopeless)
        return await request.parse(retry.failed_rows, await _write_rows(request, retry.rows))

    def _waiting_rows(
        self, request: LineRequest, numbers: list[int], failed: dict[int, FailedRow]
    ) -> tuple[list[KeptRow], CallerError | None]:
        """Return the repairable values and their first error, and add the other failures to the rejections."""
        arrival = divmod(request.now_ns, 1_000_000 // PER_MS[self._node.settings.timestamp_precision])
        rows = []
        cause = None
        for index, line in failed.items():
            if (fault := line.only(repairable=False).error) is not None:
                request.rejections.add(np.array([numbers[index]]), fault)
            if (waiting := line.only(repairable=True)).errors:
                cause = cause or waiting.error
                row = waiting.rest()
                # A replay must not take a time of arrival for a truncated timestamp, which would mark the table.
                rows.append(structs.replace(row, remainder=0) if (row.time, row.remainder) == arrival else row)
        return rows, cause


def _has_table(request: LineRequest, measurement: str) -> bool:
    """Return whether a measurement has a table to which the sender may write."""
    try:
        return request.find(measurement)[1] is not None
    except CallerError:  # its lines already have this error
        return False


async def _write_rows(request: LineRequest, rows: Sequence[KeptRow]) -> Errors:
    """Write rows as part of a request, but return their errors instead of adding them to its rejections."""
    earlier = request.rejections
    request.rejections = Rejections()
    await request.write(await request.parse(lines_of_rows, rows))
    if request.unconfirmed is not None:
        raise request.unconfirmed
    errors = np.full(len(rows), None)
    for error, numbers in request.rejections.groups():
        errors[numbers] = error
    request.rejections = earlier
    return list(errors)
