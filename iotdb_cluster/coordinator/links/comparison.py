"""Compares time ranges of an edge's table with the center's, a slice at a time. Importing this module loads Arrow."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from itertools import takewhile
from typing import NamedTuple

import numpy as np
from msgspec import structs

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.columns import Array, BoolArray
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, KIB, MIB
from iotdb_cluster.common.time_ranges import Intervals, coarsen, intersect, subtract, unite
from iotdb_cluster.coordinator.links.connection import CenterConnection, SliceTooLarge, TableRefused
from iotdb_cluster.coordinator.links.linked_table import DeclaredTable
from iotdb_cluster.coordinator.links.selected_cells import SelectionSet
from iotdb_cluster.coordinator.links.tables import TableRowStore
from iotdb_cluster.data.changed_ranges import RANGES_MAX
from iotdb_cluster.links.checksums import cell_checksums, cells_of
from iotdb_cluster.links.messages import Checksums, Compare, Reason, Repair, Repaired, Scope
from iotdb_cluster.links.rows import LinkRows, TableMapping
from iotdb_cluster.links.slices import CELL_ROWS_MIN, JOINED_RANGES_MAX, Extent, Grid, Slice, divide, grid_for
from iotdb_cluster.runtime.channels import ChannelError, RequestTooLarge
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.errors import semantic_error

SLICE_BYTES_MAX = 12 * MIB  # in memory
SMALL_SLICE_CELLS = 250_000  # after a slice with fewer, the next one spans twice as many partitions
PARTITIONS_MAX = 32
JOINED_RANGE_BYTES = 256 * KIB  # reading this much between short ranges costs about as much as a slice of their own
DIVIDED_PIECES_MAX = 4  # dividing in small steps leaves the later slices large if the line turns out to be faster
FIRST_COMPRESSION = 0.25  # the assumed size on the wire per size in memory
MEASURED_BYTES_MIN = 512  # a smaller page says little about the compression
CHECKSUM_BYTES = 8
ALL_ATTRIBUTES = Slice(0, 0, of_attributes=True)


@dataclass(slots=True)
class SliceQueue:
    """Work to compare, in the center's precision: `slices`, the last one first, and then `ranges`, oldest first.

    The next slice that is cut from the ranges spans this many `partitions`.
    """

    ranges: Intervals = ()
    slices: list[Slice] = field(default_factory=list)
    partitions: int = 1
    absent: set[Slice] = field(default_factory=set)  # slices of which the center had no rows, so checksums save nothing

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
    deleted: SelectionSet | None = None  # only these cells are surplus, if the center supports that
    written: SelectionSet | None = None  # only these values are sent


class Compared(NamedTuple):
    """The result of comparing a slice in which the edge has `rows`. It took requests of `size` bytes."""

    piece: Slice
    rows: int
    repaired: Repaired
    size: int
    was_equal: bool = True


class Comparer:
    """Compares the slices of all tables of one sender, and sizes them for its line."""

    def __init__(self, node: NodeContext, connection: CenterConnection, store: TableRowStore) -> None:
        self._node = node
        self._connection = connection
        self._store = store
        self.read_bytes = 0  # the total memory of the slices so far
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
            outcome = await self._compare(table, mapping, queue.slices[-1], mode, queue.absent)
        except SliceTooLarge as oversized:
            outcome = _smaller_slices(queue.slices[-1], oversized.extent)
        if isinstance(outcome, Compared):
            deletes = () if mode.changing else outcome.repaired.protected_times  # a verification has deleted nothing
            await table.record_kept(deletes=deletes, values=outcome.piece.times if outcome.repaired.kept else ())
        queue.absent.discard(queue.slices.pop())
        if is_new:  # a slice has a fixed cost in queries and round trips, which a small partition does not repay
            cells = outcome.rows * len(mapping.columns) if isinstance(outcome, Compared) else SMALL_SLICE_CELLS
            queue.partitions = min(PARTITIONS_MAX, 2 * queue.partitions) if cells < SMALL_SLICE_CELLS else 1
        if isinstance(outcome, Compared):
            return outcome
        queue.slices.extend(reversed(outcome))
        return None

    async def first_row_time(self, table: DeclaredTable, high: int) -> int | None:
        """Return the time of the edge's first row, or None if it has none up to `high`."""
        return await self._store.first_row_time(await table.declare(), INT64_MIN, high)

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
        if mode.counts_surplus and (first_complete := table.first_unexpired()) <= high:
            starts.append(max(low, first_complete))
        if first_row is not None:
            high = min(high, (first_row // interval + queue.partitions) * interval - 1)
        if starts and min(starts) <= high:
            queue.slices.append(Slice(min(starts), high))
        queue.ranges = subtract(queue.ranges, ((low, high),))

    async def _compare(
        self, table: DeclaredTable, mapping: TableMapping, piece: Slice, mode: Mode, absent: set[Slice]
    ) -> Compared | list[Slice]:
        node = self._node
        current = table.first_current()
        if not mode.overwrites and piece.low < current <= min(piece.high, table.horizon - mapping.time_factor):
            return _split_at(piece, current)
        bytes_max = min(SLICE_BYTES_MAX, JOINED_RANGE_BYTES * len(piece.within) or SLICE_BYTES_MAX)
        rows = await self._store.read(mapping, piece, bytes_max)
        await table.confirm_read()
        if isinstance(rows, Extent):
            raise SliceTooLarge(rows)
        self.read_bytes += rows.nbytes
        if mode.written is not None:
            rows = await node.world.workers.run(mode.written.narrow, mapping, piece, rows, pool=Pool.LONG)
        # This must follow the read, because expiry may have erased rows during it.
        complete_from = INT64_MIN if piece.of_attributes else table.first_unexpired()
        counts_surplus = mode.counts_surplus and complete_from <= piece.high
        if not (len(rows) or counts_surplus):
            return Compared(piece, 0, Repaired(), 0)
        version = self._connection.version
        cells_max = self._connection.sizes.preferred_bytes // CHECKSUM_BYTES
        grid, checksums = await node.world.workers.run(
            _checksums, mapping, piece, rows, cells_max, version, pool=Pool.LONG
        )
        total = checksums.sum(keepdims=True).tobytes()
        question = Compare(self._connection.token, table.key, piece, grid, total)
        response, size = (Checksums(b""), 0) if piece in absent else await self._connection.request(question, Checksums)
        if response.cells is None:
            return Compared(piece, len(rows), Repaired(), size)
        if len(response.cells) not in (0, checksums.nbytes):
            raise ChannelError("the center has responded with the checksums of other cells", is_lasting=True)
        times = piece.times
        if mode.changing and not piece.of_attributes and (changing := await mode.changing(times)):
            return [Slice(low, high, piece.part, piece.parts) for low, high in subtract(times, changing)]
        differs = np.not_equal(checksums, np.frombuffer(response.cells or bytes(checksums.nbytes), "<u8"))
        cells = np.packbits(differs).tobytes()
        scope = await self._scope(table, mapping, piece, mode) if counts_surplus else None
        bounds = (
            mode.overwrites or current <= piece.low,
            complete_from if counts_surplus else None,
            mode.announced,
            scope,
        )
        request = Repair(self._connection.token, table.key, piece, grid, cells, None, *bounds)
        outcome = await self._repair(table, mapping, request, rows, differs)
        if isinstance(outcome, Compared):
            return outcome._replace(size=outcome.size + size)
        if not (response.cells or mode.counts_surplus):  # surplus rows could appear in cells that are not sent
            absent.update(outcome)
        return outcome

    async def _scope(self, table: DeclaredTable, mapping: TableMapping, piece: Slice, mode: Mode) -> Scope | None:
        if mode.deleted is None:
            return None
        bytes_max = self._connection.sizes.preferred_bytes
        scope = await self._node.world.workers.run(mode.deleted.scope, mapping, piece, bytes_max, pool=Pool.LONG)
        return scope if piece.of_attributes else table.limited(mapping, scope)

    async def _repair(
        self, table: DeclaredTable, mapping: TableMapping, request: Repair, rows: LinkRows, differs: BoolArray
    ) -> Compared | list[Slice]:
        """Send the rows of the cells that differ, or return smaller slices if that would take too long."""
        workers = self._node.world.workers
        piece = request.piece
        sent = await workers.run(_rows_in_cells, mapping, rows, request.grid, differs, pool=Pool.LONG)
        sizes = self._connection.sizes
        size = int(sent.nbytes * self._compression.get(table.table.id, FIRST_COMPRESSION))
        if size > sizes.preferred_bytes and (smaller := self._divide_for_line(request, rows, size)):
            return smaller
        encoded = await workers.run(table.encoder.encode, mapping, sent, pool=Pool.LONG) if len(sent) else None
        size = len(encoded or b"")
        if size >= MEASURED_BYTES_MIN:
            self._compression[table.table.id] = size / max(1, sent.nbytes)
        # Discarding a page costs the encoder its dictionary, so a moderate excess is tolerated.
        is_too_large = size > min(2 * sizes.preferred_bytes, sizes.limit_bytes)
        if is_too_large and (smaller := self._divide_for_line(request, rows, size)):
            table.encoder.reset()
            return smaller
        try:
            response, size = await self._connection.request(structs.replace(request, rows=encoded), Repaired)
        except TableRefused as refused:
            if refused.reason is not Reason.BUSY:
                table.encoder.reset()
            raise
        except RequestTooLarge as error:
            table.encoder.reset()
            if smaller := self._divide_for_line(request, rows, size):
                return smaller
            text = f"cannot send a row of {size} bytes at time {request.grid.first}: {error}"
            raise (
                semantic_error(text) if error.is_lasting else CallerError(Status.STORAGE_GROUP_NOT_READY, text)
            ) from None
        return Compared(piece, len(rows), response, size, was_equal=False)

    def _divide_for_line(self, request: Repair, rows: LinkRows, size: int) -> list[Slice]:
        """Divide the slice of a request whose `size` is too large. Return an empty list if it has only one row."""
        piece = request.piece
        if len(piece.within) > 1:
            halves = piece.within[: len(piece.within) // 2], piece.within[len(piece.within) // 2 :]
            return [structs.replace(piece, low=half[0][0], high=half[-1][1], within=half) for half in halves]
        pieces = min(DIVIDED_PIECES_MAX, math.ceil(size / self._connection.sizes.preferred_bytes))
        first, last = request.grid.first, request.grid.last
        extent = Extent(pieces, len(rows), rows.device_count, first, last, float(last - first))
        return divide(structs.replace(piece, within=()), extent)


def _split_at(piece: Slice, time: int) -> list[Slice]:
    """Return the parts of a slice before a time, and from it on."""
    halves = (intersect([piece.times, (bounds,)]) for bounds in ((INT64_MIN, time - 1), (time, INT64_MAX)))
    return [structs.replace(piece, low=half[0][0], high=half[-1][1], within=piece.within and half) for half in halves]


def _smaller_slices(piece: Slice, extent: Extent) -> list[Slice]:
    if not (smaller := divide(piece, extent)):
        text = f"a row at time {extent.first} takes more than {SLICE_BYTES_MAX // MIB} MiB"
        raise semantic_error(f"{text}: delete it, or link a materialized view without its large columns")
    return smaller


def _checksums(mapping: TableMapping, piece: Slice, rows: LinkRows, cells_max: int, version: int) -> tuple[Grid, Array]:
    first, last = (int(rows.times.min()), int(rows.times.max())) if len(rows) else (piece.low, piece.low)
    grid = grid_for(min(len(rows), cells_max * CELL_ROWS_MIN), rows.device_count, first, last)
    return grid, cell_checksums(mapping, rows, grid, version).astype("<u8")


def _rows_in_cells(mapping: TableMapping, rows: LinkRows, grid: Grid, is_sent: BoolArray) -> LinkRows:
    return rows if is_sent.all() else rows.take(is_sent[cells_of(mapping, rows, grid)])
