"""From the blocks of an insert to the parts that its entries are made of: rows of one unit each."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import numpy as np

from iotdb_cluster.cluster.coordinator.write.resolved_series import StorageGroupRef
from iotdb_cluster.common.columns import Block, device_numbers
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import (
    ENTRY_BLOCKS_MAX,
    ENTRY_BYTES_MAX,
    ENTRY_POINTS_BYTES_MAX,
    INT64_MAX,
    INT64_MIN,
    MIB,
)
from iotdb_cluster.common.outcomes import limit_exceeded
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.data.blocks import encoded_bytes
from iotdb_cluster.data.cutting import (
    RowsOf,
    cut,
    oversized_rows,
    split_by_partition,
    take_rows,
)

WAVE_BYTES = 8 * MIB  # a huge call is proposed in waves of this size, to leave room for others in the group's window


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


@dataclass(slots=True, eq=False)
class Part:
    """Rows of one time partition of a storage group, resolved at a schema epoch; `bytes` at most, in an entry.

    Once a part has been split by bucket, `partition` is the key of its shard.
    """

    group: StorageGroupRef
    partition: int
    epoch: int
    batch: Batch
    bytes: int
    generation: int = 0  # of the partition whose layout was used for the split


class Members:
    """Rows of one database; the series of block i were resolved under schema epoch `epochs[i]`."""

    __slots__ = ("batch", "epochs", "group", "high", "low")

    def __init__(self, group: StorageGroupRef) -> None:
        self.group = group
        self.batch = Batch()
        self.epochs: list[int] = []
        self.low, self.high = INT64_MAX, INT64_MIN  # bounds of the times, not necessarily tight

    def add(self, origin: int, block: Block, rows: RowsOf, epoch: int, span: tuple[int, int]) -> None:
        """Add a block whose times are within `span`."""
        self.batch.add(origin, block, rows)
        self.epochs.append(epoch)
        self.low, self.high = min(self.low, span[0]), max(self.high, span[1])

    def cut(self, interval: int, failures: list[Failure]) -> list[Part]:
        """Return the parts, each small enough for an entry, and add larger rows to `failures`. May run on a worker."""
        blocks, partition = self.batch.blocks, self.low // interval
        if self.high // interval == partition and len(blocks) <= ENTRY_BLOCKS_MAX:
            size = sum(map(encoded_bytes, blocks))
            if size <= ENTRY_POINTS_BYTES_MAX:
                return [Part(self.group, partition, min(self.epochs), self.batch, size)]
        return self._without_oversized_rows(failures)._cut_finely(interval)

    def _without_oversized_rows(self, failures: list[Failure]) -> Members:
        members, batch, span = Members(self.group), self.batch, (self.low, self.high)
        for origin, block, rows, epoch in zip(batch.origins, batch.blocks, batch.rows, self.epochs, strict=True):
            if not (oversized := oversized_rows(block)):
                members.add(origin, block, rows, epoch, span)
                continue
            devices, numbers = device_numbers(block)
            for row, size in oversized:
                device = devices[numbers[row]]
                owner = "the table" if is_table_path(device) else device
                error = limit_exceeded(
                    f"a row of {owner} has {size} bytes; the limit is about {ENTRY_BYTES_MAX // MIB} MiB"
                )
                failed = rows if len(oversized) == len(block) else within(rows, np.array([row]))
                failures.append(Failure(origin, failed, error))
            if len(kept := np.delete(np.arange(len(block)), [row for row, _ in oversized])):
                members.add(origin, take_rows(block, kept), within(rows, kept), epoch, span)
        return members

    def _cut_finely(self, interval: int) -> list[Part]:
        """As `cut`, for rows of several partitions, or more than fit into one entry."""
        origins, rows, epochs = self.batch.origins, self.batch.rows, self.epochs
        parts = []
        for partition, pieces in split_by_partition(self.batch.blocks, interval).items():
            for entry in cut(pieces):
                batch = Batch(
                    [origins[piece.origin] for piece in entry],
                    [piece.block for piece in entry],
                    [within(rows[piece.origin], piece.rows) for piece in entry],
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


def within(rows: RowsOf, some: RowsOf) -> RowsOf:
    """Return `some` rows of a block that has these `rows` of a call's block, as row numbers of the latter."""
    return rows if some is None else some if rows is None else rows[some]
