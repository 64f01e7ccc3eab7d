"""Writes Influx line protocol to tables."""

from __future__ import annotations

import asyncio
import importlib
import logging
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import TypeVar

import numpy as np

from iotdb_cluster.auth.table_privileges import Scope
from iotdb_cluster.cluster.coordinator.access.privileges import Privileges
from iotdb_cluster.cluster.coordinator.tables.definitions import current_definition
from iotdb_cluster.cluster.coordinator.tables.line_catalog import LineCatalog
from iotdb_cluster.cluster.coordinator.tables.writer import TableWriter
from iotdb_cluster.cluster.coordinator.write.parts import Failure
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.columns import Array
from iotdb_cluster.common.errors import CallerError, CreationDenied, Status
from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.common.outcomes import outcome_of
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.catalog import LineSource, Table
from iotdb_cluster.tables.errors import PartialWrite, RejectedLines, TableStatus
from iotdb_cluster.tables.line_protocol.collisions import reject_collisions
from iotdb_cluster.tables.line_protocol.counters import reason_of
from iotdb_cluster.tables.line_protocol.escapes import with_legacy_escapes
from iotdb_cluster.tables.line_protocol.fitting import Fit, fit, table_rows
from iotdb_cluster.tables.line_protocol.lines import UNSIGNED_SUFFIX, Lines, Rejections
from iotdb_cluster.tables.line_protocol.targets import Target
from iotdb_cluster.tables.rows import TableRows

logger = logging.getLogger(__name__)
T = TypeVar("T")

INLINE_BODY_BYTES_MAX = 16 * KIB  # longer bodies are parsed on a worker thread
INLINE_VALUES_MAX = 20_000  # more values are arranged on a worker thread
SEGMENT_BYTES = 4 * MIB  # of a body are parsed and written at a time, which bounds the memory
ATTEMPTS_MAX = 12  # to fit lines to a table that other requests are changing
TABLES_AT_ONCE = 16  # of one request
_STALE_DEFINITION = (TableStatus.TABLE_NOT_EXIST, TableStatus.TYPE_MISMATCH, TableStatus.CATEGORY_MISMATCH)
_PARSER = "iotdb_cluster.tables.line_protocol.parser"


def _is_final(error: CallerError) -> bool:
    """A sender that is told about a missing privilege does not need to try again."""
    return isinstance(error, CreationDenied) or outcome_of(error).is_final


class LineWriter:
    def __init__(self, node: NodeContext, privileges: Privileges, writer: TableWriter) -> None:
        self._node, self._privileges, self._writer = node, privileges, writer
        self._has_parser = False
        self._parsing = asyncio.Lock()  # parallel parses contend for the GIL, which costs a quarter more CPU

    async def write(self, session: Session, bucket: str, body: bytes, unit_ns: int) -> None:
        """See `ClientHandler.insert_lines`."""
        node = self._node
        if not self._has_parser:
            await node.world.workers.run(importlib.import_module, _PARSER, pool=Pool.SHORT)
            self._has_parser = True
        request = _Request(node, LineCatalog(node, self._privileges, session), self._writer, session, bucket)
        offset, line = 0, 1
        while offset < len(body):
            parse = partial(self._parse, request, body, unit_ns, offset, line)
            if len(body) <= INLINE_BODY_BYTES_MAX:
                by_table, offset, line = parse()
            elif len(body) <= SEGMENT_BYTES:
                async with self._parsing:
                    by_table, offset, line = await node.world.workers.run(parse, pool=Pool.SHORT)
            else:
                by_table, offset, line = await node.world.workers.run(parse, pool=Pool.LONG)
            await request.write(by_table)
            by_table.clear()
        if request.rejections:
            error, reasons = await node.world.workers.run(_summarize, request, pool=Pool.SHORT)
            for reason, (count, message) in reasons.items():
                request.count(reason, count, message)
            raise error

    def _parse(
        self, request: _Request, body: bytes, unit_ns: int, offset: int, line: int
    ) -> tuple[list[list[Lines]], int, int]:
        """Parse one segment. Return the lines of each table, and the offset and line number of the next segment."""
        from iotdb_cluster.tables.line_protocol.parser import Clock, parse_chunk

        settings, end = self._node.settings, min(offset + SEGMENT_BYTES, len(body))
        clock = Clock(unit_ns, settings.timestamp_precision, request.now_ns, settings.influx_exact_timestamps)
        parsed: list[Lines] = []
        while offset < end:
            interruption_point()
            chunk, offset, line_count = parse_chunk(body, offset, clock, request.rejections, line)
            parsed += chunk
            line += line_count
        if any(lines.remainders.any() for lines in parsed):
            reject_collisions(parsed, request.rejections)
        by_table: dict[str, list[Lines]] = {}
        for lines in sorted(parsed, key=lambda lines: lines.numbers[0]):
            by_table.setdefault(lines.table, []).append(lines)
        return list(by_table.values()), offset, line


def _summarize(request: _Request) -> tuple[CallerError, dict[str, tuple[int, str]]]:
    """Return one error for all rejected lines, and for each reason their number and first message."""
    groups = request.rejections.groups()
    reasons: dict[str, tuple[int, str]] = {}
    for error, numbers in groups:
        count, message = reasons.get(reason := reason_of(error), (0, error.message))
        reasons[reason] = count + len(numbers), message
    ranks = {Status.NO_PERMISSION: 2, Status.SQL_PARSE_ERROR: 1}
    error = max((error for error, _ in groups), key=lambda error: ranks.get(error.code, 0))
    kind = PartialWrite if request.has_stored else RejectedLines
    return kind(error, request.rejections.summary(), request.rejections.first_lines()), reasons


class _Request:
    """Writes the lines of one request. A line's `accepted` flag is cleared once it is stored or rejected.

    `unconfirmed` is the first error after which the sender must repeat the request; it stops all writing.
    """

    def __init__(
        self, node: NodeContext, catalog: LineCatalog, writer: TableWriter, session: Session, bucket: str
    ) -> None:
        self._node, self._catalog, self._writer, self._session = node, catalog, writer, session
        self._database, _, self._policy = bucket.partition("/")
        self.rejections, self.now_ns = Rejections(), node.world.clock.wall_ns()
        self.has_stored = False
        self.unconfirmed: CallerError | None = None

    def _deadline(self) -> Deadline:
        return self._node.deadline(self._node.settings.write_timeout_ms)

    def count(self, reason: str, lines: int, message: str) -> None:
        example = f"user {self._session.user}, database {self._database}: {message}"
        self._node.line_counters.add(reason, lines, example, self._node.world.clock.monotonic_ms())

    async def write(self, by_table: list[list[Lines]]) -> None:
        pending = iter(by_table)
        if len(by_table) == 1:
            await self._write_tables(pending)
        else:
            await asyncio.gather(*(self._write_tables(pending) for _ in by_table[:TABLES_AT_ONCE]))
        if self.unconfirmed is not None:
            raise self.unconfirmed
        if self._node.world.clock.wall_ns() // 1_000_000 == self.now_ns // 1_000_000:
            await asyncio.sleep(0.001)  # the sender's next lines without timestamps must get a later time

    async def _write_tables(self, pending: Iterator[list[Lines]]) -> None:
        for parts in pending:
            for lines in parts:
                if self.unconfirmed is not None:
                    return
                try:
                    await self._write(lines)
                except CallerError as error:
                    self._fail(lines, np.flatnonzero(lines.accepted), error)
            await asyncio.sleep(0)  # tables that are refused never wait

    def _fail(self, lines: Lines, rows: np.ndarray, error: CallerError) -> None:
        if _is_final(error):
            lines.reject(rows, error, self.rejections)
        else:
            self.unconfirmed = self.unconfirmed or error

    async def _computed(self, lines: Lines, compute: Callable[[], T]) -> T:
        if len(lines.values) <= INLINE_VALUES_MAX:
            return compute()
        return await self._node.world.workers.run(compute, pool=Pool.SHORT)

    def _is_truncated(self, lines: Lines, indexes: Array) -> bool:
        """Lines without a timestamp do not count: they are compared themselves, but do not slow down other lines."""
        remainders = lines.remainders[indexes]
        if not remainders.any():
            return False
        now, now_remainder = divmod(self.now_ns, 1_000_000 // PER_MS[self._node.settings.timestamp_precision])
        return bool(remainders[(remainders != now_remainder) | (lines.times[indexes] != now)].any())

    async def _write(self, original: Lines) -> None:
        """Fit the lines and change the catalog until it has their columns; then store them."""
        source = LineSource(self._database, self._policy, original.measurement)
        find = partial(self._catalog.find, self._database.lower(), source)
        target, table = find()
        if table is None or not target.is_claimed or any(key.name not in table.spellings for key in original.keys):
            await self._node.meta.barrier(self._deadline())
            target, table = find()
        for _ in range(ATTEMPTS_MAX):
            # Misfits are final only once the catalog has the columns that they were compared with.
            lines, misfits = replace(original, accepted=original.accepted.copy()), Rejections()
            unescaped = original.numbers[:0]
            if lines.has_backslashes and not target.keeps_backslashes:
                lines, unescaped = await self._computed(lines, partial(with_legacy_escapes, lines))
            cannot_add = self._catalog.cannot_add_columns(target)
            fitted = await self._computed(lines, partial(fit, lines, target, misfits, cannot_add))
            marks = (table is None or not table.has_truncated_times) and self._is_truncated(lines, lines.accepted)
            if lines.accepted.any() and (fitted.declared or marks or not target.is_claimed):
                await self._catalog.declare(target, fitted.declared, marks, self._deadline())
                if marks:
                    logger.warning("line protocol timestamps for %s are truncated: see docs/influx.md", target.scope)
            else:
                self.rejections.extend(misfits)
                original.accepted = lines.accepted
                if table is not None and (stored := await self._store(table, lines, fitted)).any():
                    self.has_stored = True
                    self._count_adjustments(target, lines, fitted, stored, unescaped)
                if self.unconfirmed is not None or not lines.accepted.any():
                    return
            target, table = find()
        raise CallerError(Status.STORAGE_GROUP_NOT_READY, f"'{original.table}' keeps changing: try again")

    async def _store(self, table: Table, lines: Lines, fitted: Fit) -> Array:
        """Return which lines are stored. Those whose table or column was replaced meanwhile remain accepted."""
        batches = table_rows(lines, Scope(table.database, table.name), fitted.columns)
        stored, remaining = np.zeros_like(lines.accepted), int(np.count_nonzero(lines.accepted))
        while remaining and self.unconfirmed is None:
            indexes, rows = await self._computed(lines, partial(next, batches))
            remaining -= len(indexes)
            try:
                failures = await self._store_rows(table, rows, lines.remainders[indexes])
            except CallerError as error:
                failures = [Failure(0, None, error)]
            if any(failure.error.detailed_code in _STALE_DEFINITION for failure in failures):
                break
            stored[indexes] = True
            for failure in failures:
                failed = indexes if failure.rows is None else indexes[failure.rows]
                stored[failed] = False
                self._fail(lines, failed, failure.error)
            lines.accepted[indexes] = False
        return stored

    async def _store_rows(self, table: Table, rows: TableRows, remainders: Array) -> list[Failure]:
        write = partial(self._writer.write_to, self._session, table)
        if not table.has_truncated_times and not remainders.any():
            failures = await write(rows, self._deadline())
            if not current_definition(self._node, table).has_truncated_times:
                return failures
            # The table's first truncated timestamp arrived meanwhile. Writing again reports collisions with it.
        return await write(replace(rows, remainders=remainders), self._deadline())

    def _count_adjustments(self, target: Target, lines: Lines, fitted: Fit, stored: Array, unescaped: Array) -> None:
        scope, source = target.scope, target.source
        if scope.table != source.measurement.lower():
            self.count("table", int(stored.sum()), f"'{source.measurement}' of policy '{source.policy}' is in {scope}")
        if len(unescaped):
            self.count("backslashes", int(stored[unescaped].sum()), f"table {scope}")
        renamed = {
            key: column.name
            for key, column in fitted.columns.items()
            if column.name != key.name.lower() or key.name.endswith(UNSIGNED_SUFFIX)
        }
        if renamed:
            has_key = np.zeros_like(stored)
            has_key[lines.rows[np.array([key in renamed for key in lines.keys])[lines.columns]]] = True
            self.count("column", int((has_key & stored).sum()), f"{', '.join(renamed.values())} in {scope}")
