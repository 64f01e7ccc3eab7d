"""From the blocks of an insert to the parts that its entries are made of: rows of one unit each."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import TypeAlias

import numpy as np

from iotdb_cluster.cluster.coordinator.known import Resolved, StorageGroupRef
from iotdb_cluster.columns import Block, Int64Array, Rows, Tablet, as_type, shape_of
from iotdb_cluster.data import cut, span_of, split_by_partition, times_of
from iotdb_cluster.data.blocks import encoded_bytes
from iotdb_cluster.errors import CallerError, Status
from iotdb_cluster.limits import ENTRY_BLOCKS_MAX, ENTRY_POINTS_BYTES_MAX, INT64_MIN, MIB

WAVE_BYTES = 8 * MIB  # a huge call is proposed in waves of this size, to leave room for others in the group's window
RowsOf: TypeAlias = Int64Array | None


@dataclass(frozen=True, slots=True)
class Failure:
    """Rows that were not written: `rows` (int64[n], None: all) of the call's block number `origin`, and the error."""

    origin: int
    rows: RowsOf
    error: CallerError


@dataclass(slots=True)
class Batch:
    """Rows of a call: `blocks[i]` has the `rows[i]` (None: all) of the call's block number `origins[i]`."""

    origins: list[int] = field(default_factory=list)
    blocks: list[Block] = field(default_factory=list)
    rows: list[RowsOf] = field(default_factory=list)

    @classmethod
    def whole(cls, blocks: Sequence[Block]) -> Batch:
        return cls(list(range(len(blocks))), list(blocks), [None] * len(blocks))

    def add(self, origin: int, block: Block, rows: RowsOf) -> None:
        self.origins.append(origin)
        self.blocks.append(block)
        self.rows.append(rows)

    def extend(self, other: Batch) -> None:
        self.origins += other.origins
        self.blocks += other.blocks
        self.rows += other.rows

    def failures(self, error: CallerError) -> list[Failure]:
        """All of it has failed."""
        return [Failure(origin, rows, error) for origin, rows in zip(self.origins, self.rows, strict=True)]


@dataclass(frozen=True, slots=True)
class Part:
    """Rows of one time partition of a storage group, resolved at a schema epoch; `bytes` at most, in an entry."""

    group: StorageGroupRef
    partition: int
    epoch: int
    batch: Batch
    bytes: int


@dataclass(slots=True)
class Members:
    """Rows of one storage group; the series of block i were resolved under schema epoch `epochs[i]`.

    `visible_from`: the oldest time that its TTL leaves to a device.
    """

    group: StorageGroupRef
    visible_from: Callable[[str], int]
    batch: Batch = field(default_factory=Batch)
    epochs: list[int] = field(default_factory=list)
    row_count: int = 0

    def add(self, origin: int, block: Block, rows: RowsOf, resolved: Resolved) -> Failure | None:
        """Take the rows that the TTL leaves, with the columns that exist; the failure of the others."""
        failure = None
        if resolved.kept is not None:
            kept = _keep(block, resolved)
            if kept is None:
                return None
            block = kept
        oldest = self.visible_from(block.device)
        if oldest != INT64_MIN:
            left, rows, failure = _split_expired(origin, block, rows, oldest)
            if left is None:
                return failure
            block = left
        count = len(block)
        if count:
            self.batch.add(origin, block, rows)
            self.epochs.append(resolved.epoch)
            self.row_count += count
        return failure

    def cut(self, interval: int) -> list[Part]:
        """The parts, each small enough for an entry. It only uses its arguments, because it may run on a worker."""
        blocks = self.batch.blocks
        if blocks and len(blocks) <= ENTRY_BLOCKS_MAX:
            spans = list(map(span_of, blocks))
            partition = min(spans)[0] // interval
            if max([high for _, high in spans]) // interval == partition:
                size = sum(map(encoded_bytes, blocks))
                if size <= ENTRY_POINTS_BYTES_MAX:
                    return [Part(self.group, partition, min(self.epochs), self.batch, size)]
        return self._cut_finely(interval)

    def _cut_finely(self, interval: int) -> list[Part]:
        """As `cut`, for rows of several partitions, or more than fit into one entry."""
        origins, rows, epochs = self.batch.origins, self.batch.rows, self.epochs
        parts = []
        for partition, pieces in split_by_partition(self.batch.blocks, interval).items():
            for entry in cut(pieces):
                batch = Batch(
                    [origins[piece.origin] for piece in entry],
                    [piece.block for piece in entry],
                    [_within(rows[piece.origin], piece.rows) for piece in entry],
                )
                epoch = min([epochs[piece.origin] for piece in entry])
                parts.append(Part(self.group, partition, epoch, batch, sum(map(encoded_bytes, batch.blocks))))
        return parts


def waves(parts: Sequence[Part]) -> Iterator[list[Part]]:
    """Split the parts into waves of up to `WAVE_BYTES`, with at least one part each."""
    wave: list[Part] = []
    room = WAVE_BYTES
    for part in parts:
        if wave and part.bytes > room:
            yield wave
            wave, room = [], WAVE_BYTES
        wave.append(part)
        room -= part.bytes
    if wave:
        yield wave


def _within(rows: RowsOf, some: RowsOf) -> RowsOf:
    """Row numbers of a block that has these rows of the call's, as those of the call's block."""
    return rows if some is None else some if rows is None else rows[some]


def _keep(block: Block, resolved: Resolved) -> Block | None:
    """The block with its valid columns only; None if there are none."""
    if not resolved.kept:
        return None
    tablet = block.to_tablet() if isinstance(block, Rows) else block
    columns = [tablet.columns[i] for i in resolved.kept]
    if resolved.casts is not None:
        written = [block.shape.client_types[i] for i in resolved.kept]
        columns = [as_type(*one) for one in zip(columns, written, resolved.casts, strict=True)]
    names = resolved.names or tuple(block.shape.measurements[i] for i in resolved.kept)
    shape = shape_of(names, tuple(column.type for column in columns))
    return Tablet(block.device, shape, tablet.times, columns)


def out_of_ttl(time: int, oldest: int) -> CallerError:
    """Return the error for a row that is older than its TTL allows."""
    return CallerError(Status.OUT_OF_TTL, f"time {time} in current line is out of TTL: {oldest}")


def _split_expired(origin: int, block: Block, rows: RowsOf, oldest: int) -> tuple[Block | None, RowsOf, Failure | None]:
    """(the rows from `oldest` on, which the TTL leaves, or None; their numbers; the failure of the others)."""
    times = times_of(block)
    expired = np.flatnonzero(times < oldest).astype(np.int64)
    if not len(expired):
        return block, rows, None
    error = out_of_ttl(int(times[expired[0]]), oldest)
    if len(expired) == len(times):
        return None, rows, Failure(origin, rows, error)
    keep = np.flatnonzero(times >= oldest).astype(np.int64)
    tablet = block.to_tablet() if isinstance(block, Rows) else block
    kept = Tablet(block.device, block.shape, tablet.times[keep], [column[keep] for column in tablet.columns])
    return kept, _within(rows, keep), Failure(origin, _within(rows, expired), error)
