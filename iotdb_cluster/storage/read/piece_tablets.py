"""Converts the pieces of a scan into tablets of bounded size, so that they can be inserted again."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

from iotdb_cluster.common.blocks import Devices, Tablet, shape_of
from iotdb_cluster.common.columns import BoolArray, Column, offsets_of, pick
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.read.device_scan import merge_pieces
from iotdb_cluster.storage.read.sources import ScanPiece
from iotdb_cluster.storage.rows.grouping import SeriesKey

INSERT_BYTES = 3 * MIB  # below the size of a log entry, so that the writer need not sort and split an insert
INSERT_DEVICES_MAX = 10_000  # the writer resolves the devices of a tablet without yielding the event loop
SMALL_PIECE_BYTES = MIB // 8


def combine_small(pieces: Iterator[ScanPiece]) -> Iterator[ScanPiece]:
    """Concatenate the small pieces of a scan."""
    small, size = list[ScanPiece](), 0
    for piece in pieces:
        if piece.rows.nbytes >= SMALL_PIECE_BYTES:
            yield piece
            continue
        small.append(piece)
        if (size := size + piece.rows.nbytes) >= INSERT_BYTES // 2:
            yield merge_pieces(small)
            small, size = [], 0
    if small:
        yield merge_pieces(small)


def written_together(keys: Sequence[SeriesKey], indexes: Sequence[int]) -> list[list[int]]:
    """Group some columns for writing. Each string column is alone, since several may exceed the size of an entry."""
    strings = [[index] for index in indexes if keys[index][1] is DataType.TEXT]
    others = [index for index in indexes if keys[index][1] is not DataType.TEXT]
    return [others, *strings] if others else strings


def select_cells(piece: ScanPiece, devices: BoolArray, indexes: Sequence[int]) -> ScanPiece:
    """Return some devices and columns of a piece, without the rows that have no value in these columns."""
    columns = [column for index in indexes if (column := piece.columns[index]) is not None]
    kept = devices.repeat(piece.counts)
    if all(column.valid is not None for column in columns):
        kept &= np.logical_or.reduce([column.mask() for column in columns])
    return keep_rows(piece, columns, kept)


def keep_rows(piece: ScanPiece, columns: Sequence[Column | None], kept: BoolArray) -> ScanPiece:
    """Return some rows of a piece, with other columns in place of its own."""
    if kept.all():
        return ScanPiece(piece.positions, piece.counts, piece.times, [*columns], 0)
    rows = np.flatnonzero(kept)
    counts = np.diff(rows.searchsorted(offsets_of(piece.counts)))
    columns = [None if column is None else column[rows] for column in columns]
    return ScanPiece(piece.positions[counts > 0], counts[counts > 0], piece.times[rows], columns, 0)


def as_tablets(devices: Sequence[str], keys: Sequence[SeriesKey], piece: ScanPiece) -> Iterator[Tablet]:
    """Yield a piece as tablets of about `INSERT_BYTES` at most."""
    shape = shape_of(tuple(name for name, _ in keys), tuple(kind for _, kind in keys))
    names = pick(devices, piece.positions)
    index = np.arange(len(names), dtype=np.int32).repeat(piece.counts)
    size = piece.rows.nbytes + index.nbytes + sum(map(len, names))
    step = len(index) // (1 + max(size // INSERT_BYTES, len(names) // INSERT_DEVICES_MAX)) + 1
    for begin in range(0, len(index), step):
        rows = slice(begin, begin + step)
        first, last = index[rows][[0, -1]].tolist()
        owners = Devices(names[first : last + 1], index[rows] - first if last > first else None)
        yield Tablet(owners, shape, piece.times[rows], [column[rows] for column in piece.columns if column is not None])
