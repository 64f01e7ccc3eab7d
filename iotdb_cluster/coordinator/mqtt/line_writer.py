"""Writes MQTT messages in line protocol, and finds the values that have to wait for a repair."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
from msgspec import structs

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.kept_messages import KeptContent, KeptRow, PayloadFormat, UnstoredValues
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.common.mqtt_counts import UnstoredLines
from iotdb_cluster.common.mqtt_payloads import without_rule
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.coordinator.lines.request import LineRequest
from iotdb_cluster.coordinator.lines.writer import LineWriter, parse_segment, report_rejections
from iotdb_cluster.coordinator.write.service import Errors
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.turns import paced
from iotdb_cluster.tables.line_protocol.lines import Rejections
from iotdb_cluster.tables.mqtt.kept_lines import lines_of_rows, rows_of_lines
from iotdb_cluster.tables.mqtt.repairs import FailedRow, ValueRetry, is_repairable

if TYPE_CHECKING:
    from iotdb_cluster.coordinator.mqtt.withheld_fields import WithheldFields

UNIT_BY_MAGNITUDE = 0  # see `ClientHandler.insert_lines`
SIFTED_BYTES_MAX = 8 * KIB  # a longer message is worth the fixed cost of the general path
SIFTED_SOURCES_MAX = 4_096
SIFTED_MS = 600_000  # after a source's latest kept message
_SOURCE_BYTES_MAX = 64
_VALUE_BYTES = 10  # of a typical line; a request's size decides which thread converts it


@dataclass(eq=False, repr=False)
class LineMessageWriter:
    """Writes lines such that each value succeeds or fails by itself, because a publisher cannot react to an error."""

    _node: NodeContext
    _lines: LineWriter

    def __post_init__(self) -> None:
        # When a message was last kept, by its database and first measurement. Only such sources are sifted.
        self._kept_ms = Cache[tuple[str, bytes], float]("mqtt_line_sources", entries_max=SIFTED_SOURCES_MAX)

    async def write(self, session: Session, database: str, payload: bytes, unstored: UnstoredLines) -> None:
        """Write a message. Raises `UnstoredValues` or another CallerError unless all its values are stored.

        If that error concerns only some lines, they are added to `unstored`.
        """
        clock = self._node.world.clock
        source = database[:_SOURCE_BYTES_MAX], payload[:_SOURCE_BYTES_MAX].partition(b" ")[0].partition(b",")[0]
        kept_ms = self._kept_ms.peek(source)
        is_suspect = kept_ms is not None and clock.monotonic_ms() - kept_ms < SIFTED_MS
        try:
            sifts = is_suspect and len(payload) <= SIFTED_BYTES_MAX
            await self._write(session, database, payload, unstored, sifts=sifts)
        except UnstoredValues as error:
            if error.content.format is PayloadFormat.LINES:
                self._kept_ms.put(source, clock.monotonic_ms())
            raise

    async def _write(
        self, session: Session, database: str, payload: bytes, unstored: UnstoredLines, *, sifts: bool
    ) -> None:
        text, withheld = await self._sift(session, database, payload) if sifts else (payload, [])
        request = await self._lines.attempt(session, f"{database}/", text, UNIT_BY_MAGNITUDE)
        if not request.may_lack_times and not all(part.line.stamp for part in withheld):
            await asyncio.sleep(0.001)  # the sender's next lines without timestamps must get a later time
        if request.rejections:
            for part in withheld:
                if not any(part.line.number in numbers for _, numbers in request.rejections.groups()):
                    request.rejections.add(np.array([part.line.number]), part.error)
            await self._settle(request, database, payload, unstored)
        elif withheld:
            unstored.update((part.line.number, len(part.fields)) for part in withheld)
            rows = [part.line.row(part.fields, self._lines.clock(request)) for part in withheld]
            raise UnstoredValues(withheld[0].error, KeptContent(PayloadFormat.LINES, rows, database))

    async def _sift(self, session: Session, database: str, payload: bytes) -> tuple[bytes, list[WithheldFields]]:
        """Return a message without the fields that certainly have to wait, and those. Lines keep their numbers."""
        from iotdb_cluster.coordinator.mqtt.withheld_fields import withheld_fields
        from iotdb_cluster.tables.mqtt.plain_lines import read_plain_lines

        request = await self._lines.begin(session, f"{database}/", len(payload), UNIT_BY_MAGNITUDE)
        clock = self._lines.clock(request)
        if (lines := read_plain_lines(payload, clock)) is None or not withheld_fields(request, lines, clock):
            return payload, []
        await self._node.meta.barrier(request.deadline())  # a node that lags would keep values whose columns exist
        withheld = withheld_fields(request, lines, clock)
        fields = {part.line.number: part.fields for part in withheld}
        text = "\n".join(line.text_without(fields.get(line.number, [])) for line in lines)
        return text.rstrip("\n").encode(), withheld

    async def _settle(self, request: LineRequest, database: str, payload: bytes, unstored: UnstoredLines) -> None:
        """Write the rejected lines again value by value, and raise the error for those values that still fail."""
        waiting: list[KeptRow] = []
        cause = None
        numbers, rows, errors = await request.parse(self._take_repairable, request, payload)
        failed: dict[int, FailedRow] = {}
        if any(errors):
            failed = await self._retry(request, rows, errors)
            waiting, cause = await request.parse(self._waiting_rows, request, numbers, failed)
        await request.parse(_list_unstored, request, numbers, failed, unstored)
        fault = await report_rejections(request) if request.rejections else None
        if cause is not None:
            raise UnstoredValues(cause, KeptContent(PayloadFormat.LINES, waiting, database), fault)
        if fault is None:
            return
        is_malformed = all(error.code is Status.SQL_PARSE_ERROR for error, _ in request.rejections.groups())
        if is_malformed and not request.has_stored:  # it may be text for a rule
            raise await request.parse(partial(without_rule, has_other_format=True), fault, payload)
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


def _list_unstored(
    request: LineRequest, numbers: list[int], failed: dict[int, FailedRow], unstored: UnstoredLines
) -> None:
    for _, rejected in request.rejections.groups():
        unstored.update(dict.fromkeys(rejected.tolist()))
    unstored.update((numbers[index], len(line.errors)) for index, line in failed.items())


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
