"""Splits the blocks of one write into log entries: by time partition, then by size, removing duplicate points.

All steps work on whole arrays. The common call (one tablet, one partition, below 4 MB) passes through unchanged.
"""

from __future__ import annotations

import operator
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, chain
from typing import Any

import numpy as np

from iotdb_cluster.common.blocks import (
    NULL,
    Block,
    RowBlock,
    Shape,
    Tablet,
    client_shape,
    device_numbers,
    devices_of,
    span_of,
    times_of,
)
from iotdb_cluster.common.columns import Array, BoolArray, Int64Array, TextColumn, concat_columns, factorize, offsets_of
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import ENTRY_BLOCKS_MAX, ENTRY_BYTES_MAX
from iotdb_cluster.common.sparse_columns import SparseColumn, compact, take_rows_of
from iotdb_cluster.data.blocks import ROW_NUMBER_BYTES, block_overhead, encoded_bytes
from iotdb_cluster.data.entries import HEADER_BYTES

type RowSelection = Int64Array | None
_OVERHEAD = HEADER_BYTES + 6


@dataclass(slots=True, eq=False)
class BlockPiece:
    """Some rows of a write request. `origin` is the index of their block, and `rows` their indexes in it (None: all).

    After `deduplicate`, cells that a later cell of the request overwrites are null, and rows with only nulls are
    removed.
    """

    block: Block
    origin: int
    rows: RowSelection = None

    def rows_in_call(self, rows: RowSelection) -> RowSelection:
        """Convert row numbers within this piece (None: all) to row numbers in the write request's original block."""
        return self.rows if rows is None else rows if self.rows is None else self.rows[rows]

    def take(self, rows: Int64Array | slice) -> BlockPiece:
        """Return a piece with only the selected rows."""
        numbers = np.arange(*rows.indices(len(self.block))) if isinstance(rows, slice) else rows
        return BlockPiece(take_rows(self.block, rows), self.origin, self.rows_in_call(numbers))


type Batch = list[BlockPiece]  # the rows of one write request, in order


def batch_of(blocks: Iterable[Block]) -> Batch:
    """Wrap each block of a write request in a piece that covers all its rows."""
    return [BlockPiece(block, origin) for origin, block in enumerate(blocks)]


def points_in(blocks: Sequence[Block]) -> int:
    """Return how many cells the blocks have, with or without a value."""
    return sum([len(block) * len(block.shape.types) for block in blocks])


def nulls_in(block: Block) -> int:
    """Return how many cells hold no value."""
    if isinstance(block, RowBlock):
        return block.type_codes().tobytes().count(NULL) if block.nullable else 0
    return len(block.times) * len(block.columns) - sum([column.value_count for column in block.columns])


def in_entry_form(piece: BlockPiece) -> BlockPiece:
    """Return a piece whose mostly null columns store only their values."""
    block = piece.block
    if not isinstance(block, Tablet):
        return piece
    columns = list(map(compact, block.columns))
    if all(map(operator.is_, columns, block.columns)):
        return piece
    return BlockPiece(Tablet(block.devices, block.shape, block.times, columns, block.named), piece.origin, piece.rows)


def take_rows(block: Block, rows: slice | Array) -> Block:
    """Return a block with these rows: a view for a contiguous slice, a copy for distinct row numbers."""
    device = block.devices.take(rows)
    shape, named = block.shape, None if block.named is None else block.named[:, rows]
    if isinstance(block, Tablet):
        columns = [column for column in take_rows_of(block.columns, rows) if column is not None]
        return Tablet(device, shape, block.times[rows], columns, named)
    width, strings = shape.row_bytes, _row_strings(block)[rows].packed() if block.strings else b""
    if isinstance(rows, slice):
        packed: bytes | memoryview = memoryview(block.packed)[rows.start * width : rows.stop * width]
    else:
        packed = np.frombuffer(block.packed, f"V{width}").take(rows).tobytes()
    return RowBlock(device, shape, packed, strings, block.nullable, named)


def _row_strings(block: RowBlock) -> TextColumn:
    """Return a column with one cell per row, holding the concatenation of that row's strings."""
    return TextColumn(block.all_strings().offsets[:: len(block.shape.text_fields)], block.strings)


def coalesce_row_blocks(blocks: Sequence[Block]) -> list[Block]:
    """Concatenate consecutive row blocks of the same shape, except for blocks with several rows per device."""
    runs: list[list[Any]] = []
    previous = None
    for block in blocks:
        shape = block.shape if isinstance(block, RowBlock) and len(block) == len(block.devices.names) else None
        if shape is None or shape is not previous:
            runs.append([])
        runs[-1].append(block)
        previous = shape
    return [run[0] if len(run) == 1 else concat_blocks(run) for run in runs]


def concat_blocks(blocks: Sequence[Block]) -> Block:
    """Concatenate blocks that have the same columns, into a `RowBlock` if all are one, otherwise a `Tablet`.

    The `named` field is not carried over.
    """
    names: list[str] = []
    for block in blocks:
        names += block.devices.of_rows(len(block))
    devices, shape = devices_of(names), blocks[0].shape
    if len(rows := [block for block in blocks if isinstance(block, RowBlock)]) == len(blocks):
        packed, strings = b"".join([block.packed for block in rows]), b"".join([block.strings for block in rows])
        return RowBlock(devices, shape, packed, strings, any(block.nullable for block in rows))
    tablets = list(map(as_tablet, blocks))
    columns = map(concat_columns, zip(*[tablet.columns for tablet in tablets], strict=True))
    return Tablet(devices, shape, np.concatenate([tablet.times for tablet in tablets]), list(columns))


def as_tablet(block: Block) -> Tablet:
    return block.to_tablet() if isinstance(block, RowBlock) else block


def take_columns(block: Block, columns: Sequence[int]) -> Tablet:
    """Return a tablet with these columns of a block."""
    tablet = as_tablet(block)
    named = None if tablet.named is None else tablet.named[list(columns)]
    values = [tablet.columns[index] for index in columns]
    return Tablet(tablet.devices, shape_with(tablet.shape, columns), tablet.times, values, named)


def shape_with(shape: Shape, columns: Sequence[int]) -> Shape:
    """Return the shape of these columns of a shape."""
    names, types = shape.measurements, shape.client_types
    return client_shape(tuple([names[index] for index in columns]), tuple([types[index] for index in columns]))


# --- by time partition ------------------------------------------------------------------------------------------------


def split_by_partition(batch: Batch, interval: int) -> dict[int, list[BlockPiece]]:
    """Group rows by time partition, floor(time / `interval`), keeping their order.

    `interval` is in the server's time units. Partitions are in the order of their first rows.
    """
    by_partition: dict[int, list[BlockPiece]] = {}
    for piece in batch:
        if not len(block := piece.block):
            continue
        low, high = span_of(block)
        first = low // interval
        if first == high // interval:
            by_partition.setdefault(first, []).append(piece)
            continue
        times = times_of(block)
        partitions = np.floor_divide(times.astype(np.int64), interval)
        order = np.argsort(partitions, kind="stable")
        numbers, starts = np.unique(partitions[order], return_index=True)
        bounds = [*starts.tolist(), len(order)]
        for index in np.argsort(order[starts], kind="stable").tolist():
            rows = order[bounds[index] : bounds[index + 1]]
            by_partition.setdefault(int(numbers[index]), []).append(piece.take(rows.astype(np.int64)))
    return by_partition


# --- duplicate points -------------------------------------------------------------------------------------------------


def deduplicate(pieces: Sequence[BlockPiece]) -> list[BlockPiece]:
    """Keep only the last of several points with equal series and time.

    `pieces`, and the rows in each, must be in the call's order.
    """
    if not pieces:
        return []
    times = np.concatenate([times_of(piece.block) for piece in pieces], dtype=np.int64)
    if (times[1:] > times[:-1]).all():
        return list(pieces)
    devices = _device_ids([piece.block for piece in pieces])
    order = np.lexsort((times, devices))
    times, devices = times[order], devices[order]
    repeats = (times[1:] == times[:-1]) & (devices[1:] == devices[:-1])
    if not repeats.any():
        return list(pieces)
    keys, repeated = np.empty(len(order), np.int64), np.zeros(len(order), np.bool_)
    keys[order] = offsets_of(~repeats)
    repeated[order[1:][repeats]] = repeated[order[:-1][repeats]] = True
    starts = np.cumsum([0, *(len(piece.block) for piece in pieces)])
    affected = np.unique(starts.searchsorted(np.flatnonzero(repeated), side="right") - 1).tolist()
    piece_keys = [keys[starts[index] : starts[index + 1]] for index in affected]
    result: list[BlockPiece | None] = list(pieces)
    for index, piece in zip(
        affected, _drop_overwritten_cells([pieces[index] for index in affected], piece_keys), strict=True
    ):
        result[index] = piece
    return [piece for piece in result if piece is not None]


def _device_ids(blocks: Sequence[Block]) -> Int64Array:
    """Number the devices of all blocks together; return the number of each row."""
    numbered = list(map(device_numbers, blocks))
    _, ids = factorize(list(chain.from_iterable(names for names, _ in numbered)))
    starts = accumulate([len(names) for names, _ in numbered], initial=0)
    return np.concatenate([ids[start + numbers] for start, (_, numbers) in zip(starts, numbered, strict=False)])


def _drop_overwritten_cells(pieces: list[BlockPiece], keys: list[Int64Array]) -> list[BlockPiece | None]:
    """Drop the cells that a later one replaces. Rows with the same device and time have the same key."""
    tablets = [as_tablet(piece.block) for piece in pieces]
    columns_by_name: dict[str, list[tuple[int, int]]] = {}
    for index, tablet in enumerate(tablets):
        for column, name in enumerate(tablet.shape.measurements):
            columns_by_name.setdefault(name, []).append((index, column))
    masks: list[list[BoolArray]] = [[column.mask() for column in tablet.columns] for tablet in tablets]
    for columns in columns_by_name.values():
        valid = np.concatenate([masks[index][column] for index, column in columns])
        cell_keys = np.concatenate([keys[index] for index, _ in columns])
        filled = np.flatnonzero(valid)
        order = filled[np.argsort(cell_keys[filled], kind="stable")]
        ordered = cell_keys[order]
        valid[order[:-1][ordered[1:] == ordered[:-1]]] = False
        start = 0
        for index, column in columns:
            masks[index][column] = valid[start : start + len(keys[index])]
            start += len(keys[index])
    return [_apply_masks(piece, tablet, mask) for piece, tablet, mask in zip(pieces, tablets, masks, strict=True)]


def _apply_masks(piece: BlockPiece, tablet: Tablet, masks: list[BoolArray]) -> BlockPiece | None:
    """Apply a validity mask to each column and drop the rows that become empty. Return None if all do."""
    table = np.stack(masks)
    if bool(table.all()):
        return piece
    columns = []
    for column, mask in zip(tablet.columns, masks, strict=True):
        columns.append(column if mask.all() else column.masked(mask))
    masked = BlockPiece(replace(tablet, columns=columns), piece.origin, piece.rows)
    has_value = table.any(axis=0)
    if bool(has_value.all()):
        return masked
    kept_rows = np.flatnonzero(has_value).astype(np.int64)
    return masked.take(kept_rows) if len(kept_rows) else None


# --- by size ----------------------------------------------------------------------------------------------------------


def oversized_rows(block: Block) -> list[tuple[int, int]]:
    """Return the index and size of each row that does not fit in an entry."""
    bytes_max = ENTRY_BYTES_MAX - _OVERHEAD - len(block.shape)  # removing duplicates can add a mask to each column
    if encoded_bytes(block) <= bytes_max // 2:
        return []
    sizes = _row_bytes(block) + _name_bytes(block) + _fixed_bytes(block)
    return [(row, int(sizes[row])) for row in np.flatnonzero(sizes > bytes_max).tolist()]


def split_into_entries(pieces: Sequence[BlockPiece], bytes_max: int = ENTRY_BYTES_MAX) -> list[list[BlockPiece]]:
    """Distribute the pieces of one shard over entries of at most `bytes_max`, splitting them between rows.

    If everything fits in one entry, duplicate points can stay, because the later row wins. Otherwise duplicates are
    removed first, because several entries may be logged in any order. Raises CallerError 413 if a single row is too
    large.
    """
    if len(pieces) <= ENTRY_BLOCKS_MAX and sum(encoded_bytes(piece.block) for piece in pieces) + _OVERHEAD <= bytes_max:
        return [list(pieces)] if pieces else []
    entries: list[list[BlockPiece]] = []
    current: list[BlockPiece] = []
    free_bytes = bytes_max - _OVERHEAD
    for piece in _split_oversized(deduplicate(pieces), bytes_max - _OVERHEAD):
        size = encoded_bytes(piece.block)
        if current and (size > free_bytes or len(current) >= ENTRY_BLOCKS_MAX):
            entries.append(current)
            current = []
            free_bytes = bytes_max - _OVERHEAD
        current.append(piece)
        free_bytes -= size
    if current:
        entries.append(current)
    return entries


def _split_oversized(pieces: Iterable[BlockPiece], bytes_max: int) -> Iterable[BlockPiece]:
    """Yield the pieces, splitting those larger than `bytes_max` between rows."""
    for piece in pieces:
        if encoded_bytes(piece.block) <= bytes_max:
            yield piece
            continue
        fixed = _fixed_bytes(piece.block)
        ends = np.cumsum(_row_bytes(piece.block) + _name_bytes(piece.block))
        start = 0
        while start < len(ends):
            before = int(ends[start - 1]) if start else 0
            stop = int(np.searchsorted(ends, before + bytes_max - fixed, side="right"))
            if stop == start:
                (device,), _ = device_numbers(take_rows(piece.block, slice(start, start + 1)))
                raise CallerError(
                    Status.WRITE_PROCESS_REJECT,
                    f"a row of {device} has {int(ends[start]) - before} bytes; the limit is {bytes_max}",
                )
            yield piece.take(slice(start, stop))
            start = stop


def _fixed_bytes(block: Block) -> int:
    """Return the bytes that any part of a block takes in an entry besides its rows."""
    sparse_columns = (
        sum(isinstance(column, SparseColumn) for column in block.columns) if isinstance(block, Tablet) else 0
    )
    return block_overhead(block) + ROW_NUMBER_BYTES * sparse_columns


def _name_bytes(block: Block) -> Int64Array | int:
    """Return an upper bound of the bytes that each row needs to name its device."""
    if len(block.devices.names) == 1:
        return 0
    separators = np.flatnonzero(np.frombuffer(block.devices.joined + b"\0", np.uint8) == 0)
    sizes = np.diff(separators, prepend=-1)
    return sizes if block.devices.index is None else sizes[block.devices.index] + 4


def _row_bytes(block: Block) -> Int64Array:
    """Return an upper bound of each row's size in an entry."""
    rows = len(block)
    if isinstance(block, RowBlock):
        return block.shape.row_bytes + (_row_strings(block).lengths if block.strings else np.zeros(rows, np.int64))
    fixed = 8
    sizes = np.zeros(rows, np.int64)
    for column in block.columns:
        if isinstance(column, SparseColumn):
            cells = column.cells
            value_bytes = 4 + cells.lengths if isinstance(cells, TextColumn) else column.type.width
            sizes[column.rows] += ROW_NUMBER_BYTES + value_bytes
            continue
        if isinstance(column.values, TextColumn):
            fixed += 4
            sizes += column.values.lengths
        else:
            fixed += column.type.width
        if column.valid is not None:
            fixed += 1
    return sizes + fixed
