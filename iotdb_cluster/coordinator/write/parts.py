"""Cuts the blocks of an insert into parts: rows of one shard that fit in a log entry."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import (
    ENTRY_BLOCKS_MAX,
    ENTRY_BYTES_MAX,
    ENTRY_POINTS_BYTES_MAX,
    MIB,
)
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef
from iotdb_cluster.data.blocks import encoded_bytes
from iotdb_cluster.data.splitting import (
    Batch,
    BlockPiece,
    RowSelection,
    in_entry_form,
    oversized_rows,
    split_by_partition,
    split_into_entries,
)
from iotdb_cluster.dialects.write_outcomes import limit_exceeded

WAVE_BYTES = 8 * MIB  # a huge call is proposed in waves of this size, so that it cannot fill the group's window


@dataclass(frozen=True, slots=True)
class WriteFailure:
    """The error of some rows of an insert. `origin` is the index of their block; `rows` is None for all its rows."""

    origin: int
    rows: RowSelection
    error: CallerError


def failures_of(batch: Batch, error: CallerError) -> list[WriteFailure]:
    """Return failures that assign this error to all rows of the batch."""
    return [WriteFailure(piece.origin, piece.rows, error) for piece in batch]


@dataclass(slots=True, eq=False)
class WritePart:
    """Rows of one time partition of a database, resolved at schema `epoch`, that take at most `bytes` in an entry.

    Once a part has been split by bucket, `partition` is the key of its shard.
    """

    database: DatabaseRef
    partition: int
    epoch: int
    batch: Batch
    bytes: int
    generation: int = 0  # generation of the partition whose layout was used for the split

    def with_rows(self, batch: Batch, partition: int) -> WritePart:
        """Return a copy of this part that has the given rows and partition, or shard key."""
        return WritePart(self.database, partition, self.epoch, batch, _bytes_of(batch), self.generation)


def _bytes_of(batch: Batch) -> int:
    return sum([encoded_bytes(piece.block) for piece in batch])


def cut_parts(
    database: DatabaseRef,
    epoch: int,
    batch: Batch,
    span: tuple[int, int],
    interval: int,
    failures: list[WriteFailure],
) -> list[WritePart]:
    """Cut the rows of one database, whose times are within `span`, into parts that each fit in an entry.

    Rows that are too large for an entry are added to `failures`. May run on a worker.
    """
    batch = [in_entry_form(piece) for piece in batch]
    first, last = span[0] // interval, span[1] // interval
    if first == last and len(batch) <= ENTRY_BLOCKS_MAX and (size := _bytes_of(batch)) <= ENTRY_POINTS_BYTES_MAX:
        return [WritePart(database, first, epoch, batch, size)]
    return [
        WritePart(database, partition, epoch, entry, _bytes_of(entry))
        for partition, pieces in split_by_partition(_without_oversized_rows(batch, failures), interval).items()
        for entry in split_into_entries(pieces)
    ]


def without_rows(
    piece: BlockPiece, failed: Sequence[tuple[Int64Array, CallerError]], failures: list[WriteFailure]
) -> BlockPiece | None:
    """Move the `failed` rows of a piece to `failures`, and return the others if there are any."""
    count = len(piece.block)
    for rows, error in failed:
        failures.append(WriteFailure(piece.origin, piece.rows_in_call(None if len(rows) == count else rows), error))
    kept = np.delete(np.arange(count), np.concatenate([rows for rows, _ in failed]))
    return piece.take(kept) if len(kept) else None


def _without_oversized_rows(batch: Batch, failures: list[WriteFailure]) -> Batch:
    kept: Batch = []
    for piece in batch:
        if not (oversized := oversized_rows(block := piece.block)):
            kept.append(piece)
            continue
        devices = block.devices.of_rows(len(block))
        for row, size in oversized:
            owner = "the table" if is_table_path(devices[row]) else devices[row]
            error = limit_exceeded(
                f"a row of {owner} has {size} bytes; the limit is about {ENTRY_BYTES_MAX // MIB} MiB"
            )
            failed = None if len(oversized) == len(block) else np.array([row])
            failures.append(WriteFailure(piece.origin, piece.rows_in_call(failed), error))
        if len(rows := np.delete(np.arange(len(block)), [row for row, _ in oversized])):
            kept.append(piece.take(rows))
    return kept


def split_into_waves(parts: Sequence[WritePart]) -> Iterator[list[WritePart]]:
    """Split the parts into waves of up to `WAVE_BYTES`, with at least one part each."""
    wave: list[WritePart] = []
    remaining_bytes = WAVE_BYTES
    for part in parts:
        if wave and part.bytes > remaining_bytes:
            yield wave
            wave, remaining_bytes = [], WAVE_BYTES
        wave.append(part)
        remaining_bytes -= part.bytes
    if wave:
        yield wave


PartOutcomes = list[tuple[WritePart, CallerError | None]]  # each part with its error or None
