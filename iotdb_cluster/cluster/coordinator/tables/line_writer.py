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

from iotdb_cluster.auth.table_privileges import Scope, TablePrivilege
from iotdb_cluster.cluster.coordinator.tables.access import TableAccess, denial
from iotdb_cluster.cluster.coordinator.tables.writer import Creates, TableWriter
from iotdb_cluster.cluster.coordinator.write.parts import Failure
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.columns import Array
from iotdb_cluster.common.errors import CallerError, CreationDenied, Status
from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.common.outcomes import outcome_of
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.changes import RecordLineSource
from iotdb_cluster.tables.errors import TableStatus, semantic_error
from iotdb_cluster.tables.line_protocol.collisions import reject_collisions
from iotdb_cluster.tables.line_protocol.fitting import NEW_TABLE, case_conflict, fit, table_rows
from iotdb_cluster.tables.line_protocol.lines import Lines, Rejections
from iotdb_cluster.tables.rows import TableRows

logger = logging.getLogger(__name__)
T = TypeVar("T")

INLINE_BODY_BYTES_MAX = 16 * KIB  # longer bodies are parsed on a worker thread
INLINE_VALUES_MAX = 20_000  # more values are arranged on a worker thread
SHORT_BODY_BYTES_MAX = 4 * MIB
TABLES_AT_ONCE = 16  # of one request
_PARSER = "iotdb_cluster.tables.line_protocol.parser"
_STALE_COLUMNS = (TableStatus.TYPE_MISMATCH, TableStatus.CATEGORY_MISMATCH)


def _is_final(error: CallerError) -> bool:
    """A sender that is told about a missing privilege does not need to try again."""
    return isinstance(error, CreationDenied) or outcome_of(error).is_final


class LineWriter:
    def __init__(self, node: NodeContext, writer: TableWriter) -> None:
        self._node = node
        self._writer = writer
        self._has_parser = False
        self._parsing = asyncio.Lock()  # parallel parses contend for the GIL, which costs a quarter more CPU

    async def write(self, user: str, database: str, body: bytes, unit_ns: int) -> None:
        """See `ClientHandler.insert_lines`."""
        node, rejections = self._node, Rejections()
        if not self._has_parser:
            await node.world.workers.run(importlib.import_module, _PARSER, pool=Pool.SHORT)
            self._has_parser = True
        now_ns = node.world.clock.wall_ns()
        parse = partial(self._parse, body, unit_ns, now_ns, rejections)
        if len(body) <= INLINE_BODY_BYTES_MAX:
            by_table = parse()
        elif len(body) <= SHORT_BODY_BYTES_MAX:
            async with self._parsing:
                by_table = await node.world.workers.run(parse, pool=Pool.SHORT)
        else:
            by_table = await node.world.workers.run(parse, pool=Pool.LONG)
        await _Request(node, self._writer, user, database, rejections, now_ns).write(by_table)
        if rejections:
            raise await node.world.workers.run(_rejection, rejections, pool=Pool.SHORT)

    def _parse(self, body: bytes, unit_ns: int, now_ns: int, rejections: Rejections) -> list[list[Lines]]:
        """Return the lines of each table."""
        from iotdb_cluster.tables.line_protocol.parser import Clock, parse

        settings = self._node.settings
        clock = Clock(unit_ns, settings.timestamp_precision, now_ns, settings.influx_exact_timestamps)
        parsed = parse(body, clock, rejections)
        if any(lines.remainders.any() for lines in parsed):
            reject_collisions(parsed, rejections)
        by_table: dict[str, list[Lines]] = {}
        for lines in sorted(parsed, key=lambda lines: lines.numbers[0]):
            by_table.setdefault(lines.table, []).append(lines)
        return list(by_table.values())


def _rejection(rejections: Rejections) -> CallerError:
    """Return one error for all rejected lines. A missing privilege takes precedence, then a syntax error."""
    ranks = {Status.NO_PERMISSION: 2, Status.SQL_PARSE_ERROR: 1}
    error = max((error for error, _ in rejections.groups()), key=lambda error: ranks.get(error.code, 0))
    return CallerError(error.code, rejections.summary(), detailed_code=error.detailed_code)


class _Request:
    """`unconfirmed` is the first error after which the sender must repeat the request; it stops all writing."""

    def __init__(
        self, node: NodeContext, writer: TableWriter, user: str, database: str, rejections: Rejections, now_ns: int
    ) -> None:
        self._node, self._writer, self._user, self._database = node, writer, user, database
        self._access = TableAccess(node, user)
        self._rejections, self._now_ns = rejections, now_ns
        self.unconfirmed: CallerError | None = None

    def _deadline(self) -> Deadline:
        return self._node.deadline(self._node.settings.write_timeout_ms)

    async def write(self, by_table: list[list[Lines]]) -> None:
        pending = iter(by_table)
        if len(by_table) == 1:
            await self._write_tables(pending)
        else:
            await asyncio.gather(*(self._write_tables(pending) for _ in by_table[:TABLES_AT_ONCE]))
        if self.unconfirmed is not None:
            raise self.unconfirmed
        if self._node.world.clock.wall_ns() // 1_000_000 == self._now_ns // 1_000_000:
            await asyncio.sleep(0.001)  # the sender's next lines without timestamps must get a later time

    async def _write_tables(self, pending: Iterator[list[Lines]]) -> None:
        for parts in pending:
            for lines in parts:
                if self.unconfirmed is not None:
                    return
                try:
                    if not await self._write(lines, may_refit=True) and not await self._write(lines, may_refit=False):
                        raise CallerError(Status.STORAGE_GROUP_NOT_READY, f"'{lines.table}' keeps changing: try again")
                except CallerError as error:
                    self._fail(lines, np.flatnonzero(lines.accepted), error)
            await asyncio.sleep(0)  # tables that are refused never wait

    def _fail(self, lines: Lines, rows: np.ndarray, error: CallerError) -> None:
        if _is_final(error):
            lines.reject(rows, error, self._rejections)
        else:
            self.unconfirmed = self.unconfirmed or error

    async def _computed(self, lines: Lines, compute: Callable[[], T]) -> T:
        if len(lines.values) <= INLINE_VALUES_MAX:
            return compute()
        return await self._node.world.workers.run(compute, pool=Pool.SHORT)

    async def _table(self, lines: Lines, scope: Scope) -> Table | None:
        """Return the table, from the newest catalog if this node's lacks some of the columns."""
        meta = self._node.meta
        table = meta.state.tables.get(*scope)
        if table is None or any(key.name.lower() not in table.by_name for key in lines.keys):
            await meta.barrier(self._deadline())
        return meta.state.tables.get(*scope)

    def _cannot_add_columns(self, scope: Scope) -> CallerError | None:
        if not self._node.settings.auto_create_schema:
            return semantic_error(f"the line has a column that {scope} lacks, and enable_auto_create_schema is false")
        if self._access.permits(TablePrivilege.ALTER, scope) or self._access.permits(TablePrivilege.CREATE, scope):
            return None
        return CreationDenied(f"the line has a new column. {denial(TablePrivilege.ALTER, scope)}")

    def _is_truncated(self, lines: Lines, indexes: Array) -> bool:
        """Lines without a timestamp do not count: they are compared themselves, but do not slow down other lines."""
        remainders = lines.remainders[indexes]
        if not remainders.any():
            return False
        now, now_remainder = divmod(self._now_ns, 1_000_000 // PER_MS[self._node.settings.timestamp_precision])
        return bool(remainders[(remainders != now_remainder) | (lines.times[indexes] != now)].any())

    async def _recorded(self, lines: Lines, indexes: Array, rows: TableRows, keys: tuple[str, ...]) -> Table | None:
        """Return the table once the catalog has the lines' spellings and truncation; None if it has other spellings."""
        is_truncated = self._is_truncated(lines, indexes)

        def matching() -> Table | None:
            table = self._node.meta.state.tables.get(*rows.table)
            if table is None or table.spelling != lines.measurement or is_truncated > table.has_truncated_times:
                return None
            return table if table.spellings.issuperset(keys) else None

        if (table := matching()) is not None:
            return table
        source = RecordLineSource(
            self._database,
            table=lines.table,
            if_exists=True,
            measurement=lines.measurement,
            keys=keys,
            has_truncated_times=is_truncated,
        )
        earlier = self._node.meta.state.tables.get(*rows.table)
        await self._writer.record_source(self._user, rows, source, self._deadline())
        if is_truncated and (earlier is None or not earlier.has_truncated_times):
            logger.warning("line protocol timestamps for %s are truncated: see docs/influx.md", rows.table)
        return matching()

    async def _store(self, table: Table, rows: TableRows, remainders: Array) -> list[Failure]:
        write = partial(self._writer.write, self._user)
        if not table.has_truncated_times and not remainders.any():
            failures = await write(rows, Creates.DATABASE, self._deadline())
            current = self._node.meta.state.tables.get(*rows.table)
            if current is None or not current.has_truncated_times:
                return failures
            # The table's first truncated timestamp arrived meanwhile. Writing again reports collisions with it.
        return await write(replace(rows, remainders=remainders), Creates.DATABASE, self._deadline())

    async def _write(self, lines: Lines, *, may_refit: bool) -> bool:
        """Return False if another request has meanwhile created or spelled the table or a column differently."""
        scope = Scope(self._database, lines.table)
        self._access.require(TablePrivilege.INSERT, scope)
        table = await self._table(lines, scope)
        if table is not None and table.spelling is not None and table.spelling != lines.measurement:
            raise semantic_error(case_conflict(lines.measurement, table.spelling))
        existing, cannot_add = (NEW_TABLE, None) if table is None else (table.by_name, self._cannot_add_columns(scope))
        misfits = Rejections()  # the request's own are not thread-safe
        columns = await self._computed(lines, partial(fit, lines, existing, cannot_add, misfits))
        for error, numbers in misfits.groups():
            self._rejections.add(numbers, error)
        batches = table_rows(lines, self._database, columns)
        remaining = np.count_nonzero(lines.accepted)
        while remaining and self.unconfirmed is None:
            indexes, rows = await self._computed(lines, partial(next, batches))
            remaining -= len(indexes)
            try:
                keys = tuple([columns[name].spelling or name for name in rows.shape.measurements])
                if (table := await self._recorded(lines, indexes, rows, keys)) is None:
                    return False
                failures = await self._store(table, rows, lines.remainders[indexes])
                errors = [(indexes if each.rows is None else indexes[each.rows], each.error) for each in failures]
            except CallerError as error:
                errors = [(indexes, error)]
            if may_refit and any(error.detailed_code in _STALE_COLUMNS for _, error in errors):
                return False
            for failed, failure in errors:
                self._fail(lines, failed, failure)
        return True
