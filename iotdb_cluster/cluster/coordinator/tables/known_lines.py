"""The fast path for line protocol that needs no catalog change: one lookup per series, one write for all tables.

Concurrent small requests for the same tables are converted together, after each has been split into lines and
authorized. If that does not succeed completely, nothing is written and each request continues on its own.

This module loads Arrow, so `line_writer` imports it on a worker thread.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from itertools import chain, repeat
from typing import NamedTuple

import numpy as np

from iotdb_cluster.cluster.coordinator.tables.definitions import current_definition
from iotdb_cluster.cluster.coordinator.tables.line_request import LineRequest
from iotdb_cluster.cluster.coordinator.tables.writer import with_recreated_columns
from iotdb_cluster.cluster.coordinator.write.joined_calls import rows_by_member
from iotdb_cluster.cluster.coordinator.write.lanes import Lanes, Load
from iotdb_cluster.cluster.coordinator.write.parts import Failure
from iotdb_cluster.cluster.coordinator.write.service import WriteService
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import offsets_of
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.data.cutting import span_of
from iotdb_cluster.rpc.caches import ComputedCache
from iotdb_cluster.tables.catalog import Database, Table
from iotdb_cluster.tables.line_protocol.known_tables import Converted, KnownTable
from iotdb_cluster.tables.line_protocol.parser import Clock
from iotdb_cluster.tables.line_protocol.series_keys import (
    SplitLines,
    are_complete,
    cached_bytes,
    device_of,
    split_lines,
    text_of,
)

SERIES_KEYS_BYTES_MAX = 64 * MIB  # about 200,000 keys of 50 bytes; the cache is emptied when it is full, ...
SERIES_KEYS_MS_MAX = 600_000  # ... and after this time, to release the keys of removed devices and tables
TABLES_BYTES_MAX = 16 * MIB
MEASUREMENTS_MAX = 256  # per segment; they are looked up on the event loop
SHARED_TEXT_BYTES_MAX = 16 * KIB  # largest request that is converted with others, on the event loop
SHARED_LOAD_MAX = Load(160 * KIB, 1_000)  # limit for a combined write; each table of a request is one block
_TABLE_BYTES, _COLUMN_BYTES = 1_000, 200


class _Text(NamedTuple):
    """A segment of a request, split into the lines of each cached table and `others` for the general parser."""

    request: LineRequest
    first_line: int
    tables: dict[KnownTable, SplitLines]
    others: list[SplitLines]


class KnownLines:
    """Writes lines that fit existing tables.

    Tables and devices are cached, but the catalog and the user's privileges are checked for every request.
    """

    def __init__(self, node: NodeContext, writes: WriteService) -> None:
        self._node, self._writes = node, writes
        self._tables = Cache[tuple[str, bytes, bool], tuple[KnownTable, Database | None]](
            "line_tables", bytes_max=TABLES_BYTES_MAX
        )
        self._devices = ComputedCache(device_of, cached_bytes, SERIES_KEYS_BYTES_MAX, "series_keys")
        self._lanes = Lanes(node, self._write_together, SHARED_LOAD_MAX, lambda _: "the lines of several requests")
        self._emptied_ms = node.world.clock.monotonic_ms()

    def clock(self, request: LineRequest) -> Clock:
        settings = self._node.settings
        return Clock(request.unit_ns, settings.timestamp_precision, request.now_ns, settings.influx_exact_timestamps)

    async def write(self, request: LineRequest, segment: bytes, first_line: int) -> bytes | None:
        """Write the measurements whose lines all fit their tables, and return a text with the other lines.

        Returns None, with nothing written, if no line fits or if only the parser can tell where the lines end.
        """
        if (now_ms := self._node.world.clock.monotonic_ms()) - self._emptied_ms > SERIES_KEYS_MS_MAX:
            self._emptied_ms = now_ms
            self._devices.clear()
        try:
            groups = await request.parse(split_lines, segment, MEASUREMENTS_MAX)
        except ValueError:
            return None
        text, deadline, is_written = _Text(request, first_line, {}, []), request.deadline(), False
        for measurement, lines in groups.items():
            if (known := self._table(request, measurement)) is None:
                text.others.append(lines)
            else:
                text.tables[known] = lines
        if text.tables and not text.others and len(segment) <= SHARED_TEXT_BYTES_MAX:
            lane, load = (request.unit_ns, frozenset(text.tables)), Load(len(segment), len(text.tables))
            (is_written,) = await self._lanes.submit([(lane, text, load)], deadline)
        if not (is_written or await self._write_alone(text)):
            return None
        return await request.parse(text_of, segment, text.others) if text.others else b""

    def _table(self, request: LineRequest, measurement: bytes) -> KnownTable | None:
        """Return the table named after a measurement, or None unless it exists and the sender may write to it."""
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

    async def _write_together(self, _: Hashable, texts: Sequence[_Text], deadline: Deadline) -> list[bool]:
        """Write all lines of requests for the same tables, or none. Return for each whether it was written."""
        clock, converted = self.clock(texts[-1].request), {}
        try:
            for known in texts[0].tables:
                converted[known] = self._convert(known, [text.tables[known] for text in texts], clock)
        except ValueError:
            return [False] * len(texts)
        for text in texts:
            text.request.now_ns = texts[-1].request.now_ns
        await self._store(texts, converted, deadline)
        return [True] * len(texts)

    async def _write_alone(self, text: _Text) -> bool:
        """Write one request's lines to each table that they all fit. Return False if nothing was written."""
        clock, converted = self.clock(text.request), dict[KnownTable, Converted]()

        def convert() -> None:
            for known, lines in text.tables.items():
                try:
                    converted[known] = self._convert(known, [lines], clock)
                except ValueError:
                    text.others.append(lines)
            if converted and not all(map(are_complete, text.others)):
                converted.clear()

        await text.request.parse(convert)
        await self._store([text], converted, text.request.deadline())
        return bool(converted)

    def _convert(self, known: KnownTable, groups: Sequence[SplitLines], clock: Clock) -> Converted:
        """Convert the lines of some requests to one table. For one request, may run on a worker. Raises ValueError."""
        keys = chain.from_iterable([lines.keys for lines in groups])
        devices = list(map(self._devices.__getitem__, zip(repeat(known.layout), keys)))
        # A request must not wait for a shard, or for the creation of a series, that only another one needs.
        if len(groups) > 1 and not self._writes.destinations.are_alike(devices):
            raise ValueError("the devices are new, or in several shards")
        tails = list(chain.from_iterable([lines.tails for lines in groups]))
        oldest = self._node.valid_from((clock.now_ns or 0) // 1_000_000, known.table.ttl_ms)
        rows, interval = known.convert(devices, tails, clock, oldest), self._node.partition_interval
        if len(groups) > 1:
            bounds = {time for block in rows.blocks for time in span_of(block)}
            if min(bounds) // interval != max(bounds) // interval:
                raise ValueError("the lines are in several time partitions")
            if rows.is_compared and not known.table.has_truncated_times and len(bounds) > 1:
                raise ValueError("only the requests without timestamps may be compared")
        return rows

    async def _store(
        self, texts: Sequence[_Text], converted: Mapping[KnownTable, Converted], deadline: Deadline
    ) -> None:
        """Write the rows and record their outcomes. Lines whose table has changed meanwhile go to `others`."""
        for compared in False, True:
            tables = {known: rows for known, rows in converted.items() if rows.is_compared is compared}
            if not (blocks := [block for rows in tables.values() for block in rows.blocks]):
                continue
            failures: list[list[Failure]] = [[] for _ in blocks]
            for failure in await self._writes.write_table_rows(blocks, deadline, compared=compared):
                failures[failure.origin].append(failure)
            for known, rows in tables.items():
                own, failures = failures[: len(rows.blocks)], failures[len(rows.blocks) :]
                is_outdated = self._is_outdated(known.table, compared)
                by_text = _failures_by_text([text.tables[known] for text in texts], rows, own) if any(own) else {}
                for number, (request, first_line, lines, others) in enumerate(texts):
                    request.may_lack_times |= rows.may_lack_times
                    if is_outdated:
                        others.append(lines[known])
                    elif number in by_text:
                        request.record(np.array(lines[known].indexes) + first_line, by_text[number])
                    else:
                        request.has_stored = True

    def _is_outdated(self, table: Table, compared: bool) -> bool:
        """Return whether, during a write, the table was dropped, got truncated times or had a column recreated."""
        try:
            current = current_definition(self._node, table)
        except CallerError:
            return True
        if current is table or current.name != table.name:  # after a rename, the lines would go to a second table
            return False
        if current.has_truncated_times and not compared:
            return True
        return with_recreated_columns(table, current, table.by_name) is not None


def _failures_by_text(
    groups: Sequence[SplitLines], rows: Converted, by_block: Sequence[Sequence[Failure]]
) -> dict[int, list[Failure]]:
    """Map the failures of a table's blocks back to the requests whose lines formed the blocks, by request index."""
    by_text: dict[int, list[Failure]] = {}
    starts, first = offsets_of(np.array([len(lines.indexes) for lines in groups])), 0
    for block, failures in zip(rows.blocks, by_block, strict=True):
        for failure in failures:
            failed = first + (np.arange(len(block)) if failure.rows is None else failure.rows)
            for number, own in rows_by_member(failed, starts):
                by_text.setdefault(number, []).append(Failure(0, own, failure.error))
        first += len(block)
    return by_text
