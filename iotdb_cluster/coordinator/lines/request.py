"""Writes one line protocol request: changes the catalog until its parsed lines fit, and collects the outcome."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from typing import Protocol

import numpy as np

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.columns import Array
from iotdb_cluster.common.errors import CallerError, CreationDenied, Status
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.coordinator.lines.catalog import LineCatalog
from iotdb_cluster.coordinator.tables.definitions import current_definition
from iotdb_cluster.coordinator.tables.writer import TableWriter
from iotdb_cluster.coordinator.write.parts import WriteFailure
from iotdb_cluster.dialects.write_outcomes import outcome_of
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.runtime.held_writes import held_ns
from iotdb_cluster.runtime.offload import INLINE_CONVERTED_MAX, run_by_cost
from iotdb_cluster.runtime.turns import next_turn
from iotdb_cluster.tables.catalog import LineSource, Table
from iotdb_cluster.tables.errors import TableStatus
from iotdb_cluster.tables.line_protocol.escapes import with_legacy_escapes
from iotdb_cluster.tables.line_protocol.fitting import ColumnMapping, fit, table_rows
from iotdb_cluster.tables.line_protocol.forbidden import reject_forbidden
from iotdb_cluster.tables.line_protocol.lines import UNSIGNED_SUFFIX, Lines, Rejections
from iotdb_cluster.tables.line_protocol.targets import LineTarget
from iotdb_cluster.tables.rows import TableRows
from iotdb_cluster.tables.senders import ANY_SENDER

logger = logging.getLogger(__name__)

ATTEMPTS_MAX = 12  # to fit lines to a table that other requests are changing
CONCURRENT_TABLES_MAX = 16  # tables of one request that are written concurrently
_STALE_DEFINITION = (TableStatus.TABLE_NOT_EXIST, TableStatus.TYPE_MISMATCH, TableStatus.CATEGORY_MISMATCH)


def _is_final(error: CallerError) -> bool:
    """Return whether the sender should not retry after this error, which includes a missing privilege."""
    return isinstance(error, CreationDenied) or outcome_of(error).is_final


class ParseRunner(Protocol):
    """Runs a step of parsing on the thread that suits the size of the request."""

    async def __call__[T](self, step: Callable[..., T], /, *arguments: object) -> T: ...


class LineRequest:
    """Writes the lines of one request. A line's `accepted` flag is cleared once it is stored or rejected.

    `unconfirmed` is the first error after which the sender must repeat the request; it stops all writing.
    """

    def __init__(
        self,
        node: NodeContext,
        catalog: LineCatalog,
        writer: TableWriter,
        session: Session,
        bucket: str,
        unit_ns: int,
        parse: ParseRunner,
    ) -> None:
        self._node, self.catalog, self._writer, self._session = node, catalog, writer, session
        self.bucket, self.unit_ns, self.parse = bucket, unit_ns, parse
        self._database, _, self._policy = bucket.partition("/")
        self.rejections = Rejections()
        self.now_ns = node.world.clock.wall_ns() - held_ns()
        self.has_stored = self.may_lack_times = False
        self.unconfirmed: CallerError | None = None

    @property
    def user(self) -> str:
        return self._session.user

    def deadline(self) -> Deadline:
        return self._node.write_deadline()

    def count(self, reason: str, lines: int, message: str) -> None:
        example = f"user {self._session.user}, database {self._database}: {message}"
        self._node.line_counters.add(reason, lines, example, self._node.world.clock.monotonic_ms())

    def find(self, measurement: str) -> tuple[LineTarget, Table | None]:
        return self.catalog.find(self._database.lower(), LineSource(self._database, self._policy, measurement))

    def record(self, numbers: Array, failures: Iterable[WriteFailure]) -> Array:
        """Record the outcome of a block whose rows have these line numbers. Return which rows are stored."""
        stored = np.ones(len(numbers), np.bool_)
        for failure in failures:
            rows = slice(None) if failure.rows is None else failure.rows
            if _is_final(failure.error):
                self.rejections.add(numbers[rows][stored[rows]], failure.error)
            else:
                self.unconfirmed = self.unconfirmed or failure.error
            stored[rows] = False
        self.has_stored |= bool(stored.any())
        return stored

    async def write(self, by_table: list[list[Lines]]) -> None:
        pending, self.may_lack_times = iter(by_table), True
        if len(by_table) == 1:
            await self._write_tables(pending)
        else:
            await asyncio.gather(*(self._write_tables(pending) for _ in by_table[:CONCURRENT_TABLES_MAX]))

    async def _write_tables(self, pending: Iterator[list[Lines]]) -> None:
        for parts in pending:
            for lines in parts:
                if self.unconfirmed is not None:
                    return
                try:
                    await self._write(lines)
                except CallerError as error:
                    self.record(lines.numbers[lines.accepted], [WriteFailure(0, None, error)])
            await next_turn()  # a refused table never yields to the event loop by itself

    def _compute[T](self, lines: Lines, compute: Callable[[], T]) -> Awaitable[T]:
        return run_by_cost(self._node.world.workers, len(lines.values) / INLINE_CONVERTED_MAX, compute)

    def _is_truncated(self, lines: Lines, indexes: Array) -> bool:
        """Return whether any of these lines has an explicit timestamp that was truncated.

        Lines without a timestamp do not count: they are compared with stored rows, but must not slow down other lines.
        """
        remainders = lines.remainders[indexes]
        if not remainders.any():
            return False
        now, now_remainder = divmod(self.now_ns, 1_000_000 // PER_MS[self._node.settings.timestamp_precision])
        return bool(remainders[(remainders != now_remainder) | (lines.times[indexes] != now)].any())

    async def _write(self, original: Lines) -> None:
        """Change the catalog until the table has the columns that the lines need, then store the lines."""
        find = partial(self.find, original.measurement)
        target, table = find()
        if table is None or not target.is_claimed or any(key.name not in table.spellings for key in original.keys):
            await self._node.meta.barrier(self.deadline())
            target, table = find()
        for _ in range(ATTEMPTS_MAX):
            # Misfits are final only once the catalog has the columns that they were compared with.
            lines, misfits = replace(original, accepted=original.accepted.copy()), Rejections()
            if table is not None and table.is_undated:
                lines = replace(lines, times=np.zeros_like(lines.times), remainders=np.zeros_like(lines.remainders))
            unescaped = original.numbers[:0]
            if lines.has_backslashes and not target.keeps_backslashes:
                lines, unescaped = await self._compute(lines, partial(with_legacy_escapes, lines))
            if target.sender != ANY_SENDER:
                await self._compute(lines, partial(reject_forbidden, lines, target, misfits))
            cannot_add = self.catalog.creation_error(target)
            fitted = await self._compute(lines, partial(fit, lines, target, misfits, cannot_add))
            marks_truncated = (table is None or not table.has_truncated_times) and self._is_truncated(
                lines, lines.accepted
            )
            if lines.accepted.any() and (fitted.declared or marks_truncated or not target.is_claimed):
                await self.catalog.declare(target, fitted.declared, marks_truncated, self.deadline())
                if marks_truncated:
                    logger.warning("line protocol timestamps for %s are truncated: see docs/influx.md", target.scope)
            else:
                self.rejections.extend(misfits)
                original.accepted = lines.accepted
                if table is not None and (stored := await self._store(table, lines, fitted)).any():
                    self._count_adjustments(target, lines, fitted, stored, unescaped)
                if self.unconfirmed is not None or not lines.accepted.any():
                    return
            target, table = find()
        raise CallerError(Status.STORAGE_GROUP_NOT_READY, f"'{original.table}' keeps changing: try again")

    async def _store(self, table: Table, lines: Lines, fitted: ColumnMapping) -> Array:
        """Write the accepted lines, and return a mask of the stored ones.

        Lines whose table or column was replaced meanwhile remain accepted, for another attempt.
        """
        batches = table_rows(lines, ObjectName(table.database, table.name), fitted.columns)
        stored, remaining = np.zeros_like(lines.accepted), int(np.count_nonzero(lines.accepted))
        while remaining and self.unconfirmed is None:
            indexes, rows = await self._compute(lines, partial(next, batches))
            remaining -= len(indexes)
            try:
                failures = await self._store_rows(table, rows, lines.remainders[indexes])
            except CallerError as error:
                failures = [WriteFailure(0, None, error)]
            if any(failure.error.detailed_code in _STALE_DEFINITION for failure in failures):
                break
            stored[indexes] = self.record(lines.numbers[indexes], failures)
            lines.accepted[indexes] = False
        return stored

    async def _store_rows(self, table: Table, rows: TableRows, remainders: Array) -> list[WriteFailure]:
        write = partial(self._writer.write_to, self._session, table)
        if not table.has_truncated_times and not remainders.any():
            failures = await write(rows, self.deadline())
            if not current_definition(self._node, table).has_truncated_times:
                return failures
            # The table's first truncated timestamp arrived meanwhile. Writing again reports collisions with it.
        return await write(replace(rows, remainders=remainders), self.deadline())

    def _count_adjustments(
        self, target: LineTarget, lines: Lines, fitted: ColumnMapping, stored: Array, unescaped: Array
    ) -> None:
        scope, source = target.scope, target.source
        if scope.table != source.measurement.lower():
            self.count("table", int(stored.sum()), f"'{source.measurement}' of policy '{source.policy}' is in {scope}")
        if len(unescaped):
            self.count("backslashes", int(stored[unescaped].sum()), f"table {scope}")
        renamed = {
            key: column.name
            for key, column in fitted.columns.items()
            if column.name != key.name.lower() or key.name.endswith(UNSIGNED_SUFFIX)
            if column not in target.renamed_labels.values()
        }
        if renamed:
            has_key = np.zeros_like(stored)
            has_key[lines.rows[np.array([key in renamed for key in lines.keys])[lines.columns]]] = True
            self.count("column", int((has_key & stored).sum()), f"{', '.join(renamed.values())} in {scope}")
