"""Writes lines that need no change of the catalog: a series costs one lookup, and all tables share one write.

This module loads Arrow, so `line_writer` imports it on a worker thread.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import repeat
from typing import NamedTuple

import numpy as np

from iotdb_cluster.cluster.coordinator.tables.definitions import current_definition
from iotdb_cluster.cluster.coordinator.tables.line_request import LineRequest
from iotdb_cluster.cluster.coordinator.tables.writer import with_recreated_columns
from iotdb_cluster.cluster.coordinator.write.parts import Failure
from iotdb_cluster.cluster.coordinator.write.service import WriteService
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.rpc.caches import ComputedCache
from iotdb_cluster.tables.catalog import Database, Table
from iotdb_cluster.tables.line_protocol.known_tables import Converted, KnownTable
from iotdb_cluster.tables.line_protocol.parser import Clock
from iotdb_cluster.tables.line_protocol.series_keys import (
    SplitLines,
    cached_bytes,
    check_complete,
    device_of,
    split_lines,
    text_of,
)

SERIES_KEYS_BYTES_MAX = 64 * MIB  # about 200,000 keys of 50 bytes; the cache is emptied when it is full, ...
SERIES_KEYS_MS_MAX = 600_000  # ... and after this time, to release the keys of removed devices and tables
TABLES_BYTES_MAX = 16 * MIB
MEASUREMENTS_MAX = 256  # of one text; they are looked up on the event loop
_TABLE_BYTES, _COLUMN_BYTES = 1_000, 200


class _TableLines(NamedTuple):
    known: KnownTable
    lines: SplitLines
    rows: Converted


class KnownLines:
    """Caches tables and devices, but checks the catalog and the user's privileges for every request."""

    def __init__(self, node: NodeContext, writes: WriteService) -> None:
        self._node, self._writes = node, writes
        self._tables = Cache[tuple[str, bytes, bool], tuple[KnownTable, Database | None]](
            "line_tables", bytes_max=TABLES_BYTES_MAX
        )
        self._devices = ComputedCache(device_of, cached_bytes, SERIES_KEYS_BYTES_MAX, "series_keys")
        self._emptied_ms = node.world.clock.monotonic_ms()

    def clock(self, request: LineRequest) -> Clock:
        settings = self._node.settings
        return Clock(request.unit_ns, settings.timestamp_precision, request.now_ns, settings.influx_exact_timestamps)

    async def write(self, request: LineRequest, text: bytes, first_line: int) -> bytes | None:
        """Write the measurements whose lines all fit their tables, and return a text with the other lines.

        Returns None, with nothing written, if no line fits or if only the parser can tell where the lines end.
        """
        if (now_ms := self._node.world.clock.monotonic_ms()) - self._emptied_ms > SERIES_KEYS_MS_MAX:
            self._emptied_ms = now_ms
            self._devices.clear()
        try:
            groups = await request.parse(split_lines, text, MEASUREMENTS_MAX)
            tables = [self._table(request, measurement) for measurement in groups]
            if not any(tables):
                return None
            fitting, others = await request.parse(self._convert, request, tables, groups)
        except ValueError:
            return None
        if not fitting:
            return None
        for compared in False, True:
            if request.unconfirmed is None and (
                alike := [item for item in fitting if item.rows.is_compared is compared]
            ):
                others += await self._store(request, alike, first_line, compared)
        return await request.parse(text_of, text, others) if others else b""

    def _table(self, request: LineRequest, measurement: bytes) -> KnownTable | None:
        """Return the table of a measurement if it has that name, and the sender may write to it."""
        state = self._node.meta.state
        key = request.bucket, measurement, state.features.line_sources
        if (entry := self._tables.get(key)) is not None:
            known, database = entry
            if (
                state.tables.get(*known.scope) is known.table
                and state.tables.database(known.table.database) is database
            ):
                return known if request.catalog.may_insert(known.scope) else None
        try:
            target, table = request.find(name := measurement.decode())
        except (CallerError, UnicodeDecodeError):
            return None  # reported with line numbers when the lines are parsed and fitted
        if table is None or not target.is_claimed or table.name != name.lower():
            return None
        entry = KnownTable(table), state.tables.database(table.database)
        self._tables.put(key, entry, _TABLE_BYTES + _COLUMN_BYTES * len(table.columns))
        return entry[0]

    def _convert(
        self, request: LineRequest, tables: Sequence[KnownTable | None], groups: Mapping[bytes, SplitLines]
    ) -> tuple[list[_TableLines], list[SplitLines]]:
        """Return the measurements that fit their tables, and the others. May run on a worker. Raises ValueError."""
        fitting, others, clock = [], [], self.clock(request)
        for known, lines in zip(tables, groups.values(), strict=True):
            if known is None:
                others.append(lines)
                continue
            oldest = self._node.valid_from(request.now_ns // 1_000_000, known.table.ttl_ms)
            try:
                devices = list(map(self._devices.__getitem__, zip(repeat(known.layout), lines.keys)))
                fitting.append(_TableLines(known, lines, known.convert(devices, lines.tails, clock, oldest)))
            except ValueError:
                others.append(lines)
        for lines in others if fitting else ():
            check_complete(lines)
        return fitting, others

    async def _store(
        self, request: LineRequest, tables: Sequence[_TableLines], first_line: int, compared: bool
    ) -> list[SplitLines]:
        """Write the rows of several tables. Return the lines that must be written again, as their table has changed."""
        blocks = [block for table in tables for block in table.rows.blocks]
        failures: dict[int, list[Failure]] = {}
        for failure in await self._writes.write_table_rows(blocks, request.deadline(), compared=compared):
            failures.setdefault(failure.origin, []).append(failure)
        outdated, origin = [], 0
        for known, lines, rows in tables:
            if self._is_outdated(known.table, compared):
                outdated.append(lines)
            elif failures:
                numbers = np.array(lines.indexes) + first_line
                for index, block in enumerate(rows.blocks, origin):
                    request.record(numbers[: len(block)], failures.get(index, ()))
                    numbers = numbers[len(block) :]
            else:
                request.has_stored = True
            request.may_lack_times |= rows.may_lack_times
            origin += len(rows.blocks)
        return outdated

    def _is_outdated(self, table: Table, compared: bool) -> bool:
        """Return whether the table was dropped or marked during a write, or had a column recreated."""
        try:
            current = current_definition(self._node, table)
        except CallerError:
            return True
        if current is table or current.name != table.name:  # after a rename, the lines would go to a second table
            return False
        if current.has_truncated_times and not compared:
            return True
        return with_recreated_columns(table, current, table.by_name) is not None
