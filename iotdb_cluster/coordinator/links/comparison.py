"""Compares time ranges of an edge's table with the center's, a slice at a time. Importing this module loads Arrow."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from itertools import takewhile
from typing import NamedTuple

import numpy as np
from msgspec import structs

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.columns import Array, BoolArray
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, KIB, MIB
from iotdb_cluster.common.time_ranges import Intervals, coarsen, intersect, subtract, unite
from iotdb_cluster.coordinator.links.connection import CenterConnection, SliceTooLarge, TableRefused
from iotdb_cluster.coordinator.links.linked_table import DeclaredTable
from iotdb_cluster.coordinator.links.tables import TableRowStore
from iotdb_cluster.data.changed_ranges import RANGES_MAX
from iotdb_cluster.links.checksums import cell_checksums, cells_of
from iotdb_cluster.links.messages import Checksums, Compare, Reason, Repair, Repaired
from iotdb_cluster.links.rows import LinkRows, TableMapping
from iotdb_cluster.links.slices import JOINED_RANGES_MAX, Extent, Grid, Slice, divide, grid_for
from iotdb_cluster.runtime.channels import ChannelError
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.errors import semantic_error

SLICE_BYTES_MAX = 12 * MIB  # in memory
SMALL_SLICE_CELLS = 250_000  # after a slice with fewer, the next one spans twice as many partitions
PARTITIONS_MAX = 32
JOINED_RANGE_BYTES = 256 * KIB  # reading this much between short ranges costs about as much as a slice of their own
REQUEST_MS = 1_000  # the target for sending the rows of a slice, during which new rows wait
REQUEST_BYTES_MIN = 16 * KIB
REQUEST_BYTES_FIRST = 256 * KIB
REQUEST_GROWTH = 4
ALL_ATTRIBUTES = Slice(0, 0, of_attributes=True)


@dataclass(slots=True)
class SliceQueue:
    """Work to compare, in the center's precision: `slices`, the last one first, and then `ranges`, oldest first.

    The next slice that is cut from the ranges spans this many `partitions`.
    """

    ranges: Intervals = ()
    slices: list[Slice] = field(default_factory=list)
    partitions: int = 1

    def __bool__(self) -> bool:
        return bool(self.ranges or self.slices)

    def add(self, ranges: Intervals) -> None:
        self.ranges = coarsen(unite([self.ranges, ranges]), RANGES_MAX)

    def outstanding(self) -> Intervals:
        return unite([self.ranges, *(piece.times for piece in self.slices)])


class Mode(NamedTuple):
    """What a comparison may do; see `messages.Repair`. Times that `changing` returns are left out if they differ."""

    overwrites: bool
    counts_surplus: bool = False
    announced: int | None = None
    changing: Callable[[Intervals], Awaitable[Intervals]] | None = None


class Compared(NamedTuple):
    """The result of comparing a slice in which the edge has `rows`. It took requests of `size` bytes."""

    piece: Slice
    rows: int
    repaired: Repaired
    size: int
    was_equal: bool = True


class Comparer:
    """Compares the slices of all tables of one connection, and sizes them for its speed."""

    def __init__(self, node: NodeContext, connection: CenterConnection, store: TableRowStore) -> None:
        self._node = node
        self._connection = connection
        self._store = store
        self._request_bytes = float(min(REQUEST_BYTES_FIRST, connection.link().options.max_rate or INT64_MAX))
        self._compression: dict[int, float] = {}  # by table id: the latest size on the wire per size in memory

    async def step(self, table: DeclaredTable, queue: SliceQueue, mode: Mode) -> Compared | None:
        """Compare the next slice of a queue, or divide it and return None. After an error, it stays in the queue.

        New rows must not be sent during a step: it would overwrite them with the values that it has read.
        """
        mapping = await table.declare()
        is_new = not queue.slices
        if is_new:
            await self._cut_slice(table, mapping, queue, mode)
        if not queue.slices:
            return None
        try:
            outcome = await self._compare(table, mapping, queue.slices[-1], mode)
        except SliceTooLarge as oversized:
            outcome = _smaller_slices(queue.slices[-1], oversized.extent)
        queue.slices.pop()
        if is_new:  # a slice has a fixed cost in queries and round trips, which a small partition does not repay
            cells = outcome.rows * len(mapping.columns) if isinstance(outcome, Compared) else SMALL_SLICE_CELLS
            queue.partitions = min(PARTITIONS_MAX, 2 * queue.partitions) if cells < SMALL_SLICE_CELLS else 1
        if isinstance(outcome, Compared):
            return outcome
        queue.slices.extend(reversed(outcome))
        return None

    async def _cut_slice(self, table: DeclaredTable, mapping: TableMapping, queue: SliceQueue, mode: Mode) -> None:
        """Make a slice of the oldest range, through the queue's `partitions` from the first one that has rows."""
        queue.ranges = intersect([queue.ranges, ((table.first_wanted(), INT64_MAX),)])
        if not queue.ranges:
            return
        interval = self._node.partition_interval * mapping.time_factor
        short = tuple(takewhile(lambda times: times[1] - times[0] < interval, queue.ranges[:JOINED_RANGES_MAX]))
        if len(short) > 1:  # scattered late rows would otherwise cost two requests each
            queue.slices.append(Slice(short[0][0], short[-1][1], within=short))
            queue.ranges = queue.ranges[len(short) :]
            return
        low, high = queue.ranges[0]
        first_row = await self._store.first_row_time(mapping, low, high)
        await table.confirm_read()
        # Time in which the edge has no rows matters only where the center must have none either.
        starts = [] if first_row is None else [first_row]
        if mode.counts_surplus and (first_complete := table.first_complete()) <= high:
            starts.append(max(low, first_complete))
        if first_row is not None:
            high = min(high, (first_row // interval + queue.partitions) * interval - 1)
        if starts and min(starts) <= high:
            queue.slices.append(Slice(min(starts), high))
        queue.ranges = subtract(queue.ranges, ((low, high),))

    async def _compare(
        self, table: DeclaredTable, mapping: TableMapping, piece: Slice, mode: Mode
    ) -> Compared | list[Slice]:
        node = self._node
        bytes_max = min(SLICE_BYTES_MAX, JOINED_RANGE_BYTES * len(piece.within) or SLICE_BYTES_MAX)
        rows = await self._store.read(mapping, piece, bytes_max)
        await table.confirm_read()
        if isinstance(rows, Extent):
            raise SliceTooLarge(rows)
        # This must follow the read, because expiry may have erased rows during it.
        complete_from = INT64_MIN if piece.of_attributes else table.first_complete()
        counts_surplus = mode.counts_surplus and complete_from <= piece.high
        if not (len(rows) or counts_surplus):
            return Compared(piece, 0, Repaired(), 0)
        version = self._connection.version
        grid, checksums = await node.world.workers.run(_checksums, mapping, piece, rows, version, pool=Pool.LONG)
        total = checksums.sum(keepdims=True).tobytes()
        question = Compare(self._connection.token, table.key, piece, grid, total)
        response, size = await self._connection.request(question, Checksums)
        if response.cells is None:
            return Compared(piece, len(rows), Repaired(), size)
        if len(response.cells) not in (0, checksums.nbytes):
            raise ChannelError("the center has responded with the checksums of other cells", is_lasting=True)
        times = piece.times
        if mode.changing and not piece.of_attributes and (changing := await mode.changing(times)):
            return [Slice(low, high, piece.part, piece.parts) for low, high in subtract(times, changing)]
        differs = np.not_equal(checksums, np.frombuffer(response.cells or bytes(checksums.nbytes), "<u8"))
        cells = np.packbits(differs).tobytes()
        bounds = mode.overwrites, complete_from if counts_surplus else None, mode.announced
        request = Repair(self._connection.token, table.key, piece, grid, cells, None, *bounds)
        outcome = await self._repair(table, mapping, request, rows, differs)
        return outcome._replace(size=outcome.size + size) if isinstance(outcome, Compared) else outcome

    async def _repair(
        self, table: DeclaredTable, mapping: TableMapping, request: Repair, rows: LinkRows, differs: BoolArray
    ) -> Compared | list[Slice]:
        """Send the rows of the cells that differ, or return smaller slices if that would take too long."""
        workers = self._node.world.workers
        piece = request.piece
        sent = await workers.run(_rows_in_cells, mapping, rows, request.grid, differs, pool=Pool.LONG)
        pieces = sent.nbytes * self._compression.get(table.table.id, 1 / REQUEST_GROWTH) / self._request_bytes
        if pieces > REQUEST_GROWTH:
            first, last = request.grid.first, request.grid.last
            # Dividing in small steps leaves the later slices large if the link turns out to be faster.
            extent = Extent(REQUEST_GROWTH, len(rows), rows.device_count, first, last, float(last - first))
            if smaller := divide(piece, extent):
                return smaller
        encoded = await workers.run(table.encoder.encode, mapping, sent, pool=Pool.LONG) if len(sent) else None
        timer = self._node.deadline(REQUEST_MS)
        try:
            response, size = await self._connection.request(structs.replace(request, rows=encoded), Repaired)
        except TableRefused as refused:
            if refused.reason is not Reason.BUSY:
                table.encoder.reset()
            raise
        if encoded is not None and len(encoded) > self._request_bytes / REQUEST_GROWTH:
            self._compression[table.table.id] = len(encoded) / max(1, sent.nbytes)
            measured = len(encoded) * min(REQUEST_GROWTH, REQUEST_MS / max(1.0, timer.elapsed_ms))
            is_slow = timer.passed
            self._request_bytes = max(REQUEST_BYTES_MIN, measured if is_slow else max(measured, self._request_bytes))
        return Compared(piece, len(rows), response, size, was_equal=False)


def _smaller_slices(piece: Slice, extent: Extent) -> list[Slice]:
    if not (smaller := divide(piece, extent)):
        text = f"a row at time {extent.first} takes more than {SLICE_BYTES_MAX // MIB} MiB"
        raise semantic_error(f"{text}: delete it, or link a materialized view without its large columns")
    return smaller


def _checksums(mapping: TableMapping, piece: Slice, rows: LinkRows, version: int) -> tuple[Grid, Array]:
    first, last = (int(rows.times.min()), int(rows.times.max())) if len(rows) else (piece.low, piece.low)
    grid = grid_for(len(rows), rows.device_count, first, last)
    return grid, cell_checksums(mapping, rows, grid, version).astype("<u8")


def _rows_in_cells(mapping: TableMapping, rows: LinkRows, grid: Grid, is_sent: BoolArray) -> LinkRows:
    return rows if is_sent.all() else rows.take(is_sent[cells_of(mapping, rows, grid)])
