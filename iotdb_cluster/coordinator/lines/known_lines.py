"""The fast path for line protocol that needs no catalog change: one lookup per series, one write for all tables.

Concurrent small requests for the same tables are converted together, after each has been split into lines and
authorized. If that does not succeed completely, nothing is written and each request continues on its own.

This module loads Arrow, so `writer` imports it on a worker thread.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping, Sequence
from itertools import chain, repeat
from typing import NamedTuple

import numpy as np

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.blocks import span_of
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import offsets_of
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.coordinator.access.account_limits import latest_time_ms
from iotdb_cluster.coordinator.lines.request import LineRequest
from iotdb_cluster.coordinator.tables.writer import is_write_outdated
from iotdb_cluster.coordinator.write.batcher import WriteBatcher, WriteSize
from iotdb_cluster.coordinator.write.joined_calls import rows_by_member
from iotdb_cluster.coordinator.write.parts import WriteFailure
from iotdb_cluster.coordinator.write.service import WriteService
from iotdb_cluster.coordinator.write.ttl import oldest_accepted
from iotdb_cluster.rpc.ingest.caches import ComputedCache
from iotdb_cluster.runtime.held_writes import held_ns
from iotdb_cluster.runtime.turns import next_turn, paced_batches
from iotdb_cluster.tables.catalog import Database
from iotdb_cluster.tables.granted_devices import ALL_DEVICES, GrantedDevices
from iotdb_cluster.tables.line_protocol.fast_path import ConvertedLines, LineConverter
from iotdb_cluster.tables.line_protocol.parser import LineTimeRules
from iotdb_cluster.tables.line_protocol.series_keys import (
    SplitLines,
    are_complete,
    cached_bytes,
    device_of,
    split_lines,
    text_of,
)
from iotdb_cluster.tables.line_protocol.targets import has_other_case

SERIES_KEYS_BYTES_MAX = 64 * MIB  # about 200,000 keys of 50 bytes; the cache is emptied when it is full, ...
SERIES_KEYS_MS_MAX = 600_000  # ... and after this time, to release the keys of removed devices and tables
TABLES_BYTES_MAX = 16 * MIB
MEASUREMENTS_MAX = 16_384  # per segment
TABLES_PER_STEP = 256  # tables that are looked up, converted or written without yielding to the event loop
PARTITIONS_PER_WRITE = 1_024  # summed over tables; opening their shards must fit into one write timeout
SHARED_TEXT_BYTES_MAX = 16 * KIB  # largest request that is converted with others, on the event loop
SHARED_LOAD_MAX = WriteSize(160 * KIB, 1_000)  # limit for a combined write; each table of a request is one block
_TABLE_BYTES, _COLUMN_BYTES = 1_000, 200


class _Segment(NamedTuple):
    """A segment of a request, split into the lines of each cached table and `others` for the general parser."""

    request: LineRequest
    first_line: int
    tables: dict[LineConverter, SplitLines]
    others: list[SplitLines]
    limits: dict[LineConverter, GrantedDevices]  # for the tables in which the sender may write only some devices


class KnownLines:
    """Writes lines that fit existing tables.

    Tables and devices are cached, but the catalog and the user's privileges are checked for every request.
    """

    def __init__(self, node: NodeContext, writes: WriteService) -> None:
        self._node, self._writes = node, writes
        self._tables = Cache[tuple[str, bytes], tuple[LineConverter, Database | None]](
            "line_tables", bytes_max=TABLES_BYTES_MAX
        )
        self._devices = ComputedCache(device_of, cached_bytes, SERIES_KEYS_BYTES_MAX, "series_keys")
        self._batcher = WriteBatcher(
            node, self._write_together, SHARED_LOAD_MAX, lambda _: "the lines of several requests"
        )
        self._emptied_ms = node.world.clock.monotonic_ms()

    def clock(self, request: LineRequest) -> LineTimeRules:
        settings = self._node.settings
        return LineTimeRules(
            request.unit_ns, settings.timestamp_precision, request.now_ns, settings.influx_exact_timestamps
        )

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
        split, deadline, is_written = _Segment(request, first_line, {}, [], {}), request.deadline(), False
        for count, (measurement, lines) in enumerate(groups.items(), 1):
            if count % TABLES_PER_STEP == 0:
                await next_turn()
            cached_table = self._table(request, measurement)
            if cached_table is None or not (granted := request.catalog.granted_devices(cached_table.table)):
                split.others.append(lines)
            else:
                split.tables[cached_table] = lines
                if granted is not ALL_DEVICES:
                    split.limits[cached_table] = granted
        if 0 < len(split.tables) <= TABLES_PER_STEP and not split.others and len(segment) <= SHARED_TEXT_BYTES_MAX:
            # Requests that are converted together get one time of arrival, but held ones have arrived far apart.
            arrival_ns = request.now_ns if held_ns() and not all(map(_have_times, groups.values())) else None
            key = request.unit_ns, frozenset(split.tables), arrival_ns
            load = WriteSize(len(segment), len(split.tables))
            (is_written,) = await self._batcher.submit([(key, split, load)], deadline)
        if not (is_written or await self._write_separately(split)):
            return None
        return await request.parse(text_of, segment, split.others) if split.others else b""

    def _table(self, request: LineRequest, measurement: bytes) -> LineConverter | None:
        """Return the table named after a measurement, or None. The caller checks the sender's privilege."""
        state = self._node.meta.state
        key = request.bucket, measurement
        if (entry := self._tables.get(key)) is not None:
            cached_table, database = entry
            if (
                state.tables.get(*cached_table.scope) is cached_table.table
                and state.tables.database(cached_table.table.database) is database
            ):
                return cached_table
        try:
            target, table = request.find(name := measurement.decode())
        except CallerError, UnicodeDecodeError:
            return None  # reported with line numbers when the lines are parsed and fitted
        if table is None or table.is_undated or not target.is_claimed or table.name != name.lower():
            return None
        if has_other_case(table, request.bucket.partition("/")[0], name):  # the cache serves all senders
            return None
        entry = LineConverter(table), state.tables.database(table.database)
        self._tables.put(key, entry, _TABLE_BYTES + _COLUMN_BYTES * len(table.columns))
        return entry[0]

    async def _write_together(self, _: Hashable, segments: Sequence[_Segment], deadline: Deadline) -> list[bool]:
        """Write all lines of requests for the same tables, or none. Return for each whether it was written."""
        clock, converted = self.clock(segments[-1].request), {}
        try:
            for cached_table in segments[0].tables:
                converted[cached_table] = self._convert(cached_table, segments, clock)
        except ValueError:
            return [False] * len(segments)
        for segment in segments:
            segment.request.now_ns = segments[-1].request.now_ns
        await self._store(segments, converted, deadline)
        return [True] * len(segments)

    async def _write_separately(self, segment: _Segment) -> bool:
        """Write one request's lines to each table that they all fit. Return False if nothing was written."""
        clock, converted = self.clock(segment.request), dict[LineConverter, ConvertedLines]()

        def convert(tables: list[LineConverter]) -> None:
            for cached_table in tables:
                try:
                    converted[cached_table] = self._convert(cached_table, [segment], clock)
                except ValueError:
                    segment.others.append(segment.tables[cached_table])

        request = segment.request
        async for tables in paced_batches(segment.tables, TABLES_PER_STEP):
            await request.parse(convert, tables)
        if converted and segment.others and not await request.parse(all, map(are_complete, segment.others)):
            return False
        for batch in _write_batches(converted, self._node.partition_interval):
            if request.unconfirmed is None:
                await self._store([segment], batch, request.deadline())
        return bool(converted)

    def _convert(
        self, cached_table: LineConverter, segments: Sequence[_Segment], clock: LineTimeRules
    ) -> ConvertedLines:
        """Convert the lines of some requests to one table. For one request, may run on a worker. Raises ValueError."""
        groups = [segment.tables[cached_table] for segment in segments]
        keys = chain.from_iterable([lines.keys for lines in groups])
        devices = list(map(self._devices.__getitem__, zip(repeat(cached_table.layout), keys)))
        end = 0
        for segment, lines in zip(segments, groups, strict=True):
            end += len(lines.keys)
            granted = segment.limits.get(cached_table)
            if granted is not None and not granted.has_all(devices[end - len(lines.keys) : end]):
                raise ValueError("a device is outside the sender's grants")
        # A request must not wait for a shard, or for the creation of a series, that only another one needs.
        if len(groups) > 1 and not self._writes.destinations.share_shards(devices):
            raise ValueError("the devices are new, or in several shards")
        tails = list(chain.from_iterable([lines.tails for lines in groups]))
        table = cached_table.table
        oldest = oldest_accepted(self._node, (clock.now_ns or 0) // 1_000_000, table, table.ttl_ms)
        rows, interval = cached_table.convert(devices, tails, clock, oldest), self._node.partition_interval
        if len(groups) > 1:
            bounds = {time for block in rows.blocks for time in span_of(block)}
            if min(bounds) // interval != max(bounds) // interval:
                raise ValueError("the lines are in several time partitions")
            if self._is_too_late(max(bounds), segments):
                raise ValueError("a time may be beyond its sender's limit")
            if rows.is_compared and not cached_table.table.has_truncated_times and len(bounds) > 1:
                raise ValueError("only the requests without timestamps may be compared")
        return rows

    def _is_too_late(self, time: int, segments: Sequence[_Segment]) -> bool:
        node = self._node
        if not node.settings.account_future_ms_max:
            return False
        limits = (latest_time_ms(node, segment.request.user) for segment in segments)
        return any(time > from_ms(limit, node.settings.timestamp_precision) for limit in filter(None, limits))

    async def _store(
        self, segments: Sequence[_Segment], converted: Mapping[LineConverter, ConvertedLines], deadline: Deadline
    ) -> None:
        """Write the rows and record their outcomes. Lines whose table has changed meanwhile go to `others`."""
        for compared in False, True:
            tables = {cached_table: rows for cached_table, rows in converted.items() if rows.is_compared is compared}
            if not (blocks := [block for rows in tables.values() for block in rows.blocks]):
                continue
            failures: list[list[WriteFailure]] = [[] for _ in blocks]
            sender = segments[0].request.user if len(segments) == 1 else None  # shared writes have no new devices
            for failure in await self._writes.write_table_rows(blocks, deadline, compared=compared, sender=sender):
                failures[failure.origin].append(failure)
            for cached_table, rows in tables.items():
                table_failures, failures = failures[: len(rows.blocks)], failures[len(rows.blocks) :]
                is_outdated = is_write_outdated(self._node, cached_table.table, needs_exact_times=not compared)
                by_segment = (
                    _failures_by_segment([segment.tables[cached_table] for segment in segments], rows, table_failures)
                    if any(table_failures)
                    else {}
                )
                for number, (request, first_line, lines, others, _) in enumerate(segments):
                    request.may_lack_times |= rows.may_lack_times
                    if is_outdated:
                        others.append(lines[cached_table])
                    elif number in by_segment:
                        request.record(np.array(lines[cached_table].indexes) + first_line, by_segment[number])
                    else:
                        request.has_stored = True


def _have_times(lines: SplitLines) -> bool:
    """Return whether each line certainly ends with a timestamp."""
    return all(tail.rpartition(b" ")[2].isdigit() for tail in lines.tails)


def _write_batches(
    converted: Mapping[LineConverter, ConvertedLines], interval: int
) -> Iterator[dict[LineConverter, ConvertedLines]]:
    """Divide tables into writes with a bounded number of tables and, unless there is one, of time partitions."""
    batch: dict[LineConverter, ConvertedLines] = {}
    batch_partitions = 0
    for table, rows in converted.items():
        partitions = 0
        for block in rows.blocks if len(converted) > 1 else ():
            first, last = span_of(block)
            partitions += min(len(block), last // interval - first // interval + 1)
        if batch and (len(batch) == TABLES_PER_STEP or batch_partitions + partitions > PARTITIONS_PER_WRITE):
            yield batch
            batch = {}
            batch_partitions = 0
        batch[table] = rows
        batch_partitions += partitions
    if batch:
        yield batch


def _failures_by_segment(
    groups: Sequence[SplitLines], rows: ConvertedLines, by_block: Sequence[Sequence[WriteFailure]]
) -> dict[int, list[WriteFailure]]:
    """Map the failures of a table's blocks back to the requests whose lines formed the blocks, by request index."""
    by_segment: dict[int, list[WriteFailure]] = {}
    starts, first = offsets_of(np.array([len(lines.indexes) for lines in groups])), 0
    for block, failures in zip(rows.blocks, by_block, strict=True):
        for failure in failures:
            failed = first + (np.arange(len(block)) if failure.rows is None else failure.rows)
            for number, segment_rows in rows_by_member(failed, starts):
                by_segment.setdefault(number, []).append(WriteFailure(0, segment_rows, failure.error))
        first += len(block)
    return by_segment
