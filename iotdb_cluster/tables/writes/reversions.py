"""Compares what an undo would write with the stored rows, so that later writes stay."""

from __future__ import annotations

import numpy as np

from iotdb_cluster.common.blocks import Block, Tablet, shape_of
from iotdb_cluster.common.columns import BoolArray, Column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.read.stored_cells import occupied_cells, stored_fields
from iotdb_cluster.storage.shards.snapshot import SnapshotReader
from iotdb_cluster.tables.layout import ROW_MARKER

_MARKER_KEY = (ROW_MARKER, DataType.BOOLEAN)


def without_occupied_cells(reader: SnapshotReader, tablet: Tablet) -> Tablet:
    """Return the values of a tablet whose series have none at their times. That may be the same object."""
    is_occupied = occupied_cells(reader, tablet)
    if not is_occupied.any():
        return tablet
    columns = [column.dense().masked(~taken) for column, taken in zip(tablet.columns, is_occupied, strict=True)]
    rows = np.flatnonzero(np.logical_or.reduce([column.mask() for column in columns]))
    return Tablet(tablet.devices.take(rows), tablet.shape, tablet.times[rows], [column[rows] for column in columns])


def reverted_cells(reader: SnapshotReader, written: Tablet, earlier: Tablet) -> list[Block]:
    """Return the blocks of a change that gives back their earlier values to the cells that an UPDATE has written.

    It leaves out the cells that have changed again, and the rows that were deleted.
    """
    keys = list(written.shape.column_indexes)
    fields = [number for number, key in enumerate(keys) if key != _MARKER_KEY]
    markers, *stored = stored_fields(reader, written, [_MARKER_KEY, *(keys[number] for number in fields)])
    by_rows: dict[bytes, list[int]] = {}
    for number, current in zip(fields, stored, strict=True):
        is_due = markers.mask() & are_same(current, written.columns[number])
        is_due &= ~are_same(current, earlier.columns[number])
        if is_due.any():
            by_rows.setdefault(is_due.tobytes(), []).append(number)
    blocks: list[Block] = []
    for mask, numbers in by_rows.items():
        rows = np.flatnonzero(np.frombuffer(mask, np.bool_))
        names, types = zip(*(keys[number] for number in numbers), _MARKER_KEY, strict=True)
        columns = [*(earlier.columns[number][rows] for number in numbers), markers[rows]]
        blocks.append(Tablet(earlier.devices.take(rows), shape_of(names, types), earlier.times[rows], columns))
    return blocks


def are_same(left: Column, right: Column) -> BoolArray:
    """Return the rows in which two columns have identical values, or are both null."""
    from iotdb_cluster.tables.arrays import are_identical  # loads Arrow, which other writes do not need

    return np.where(left.mask() & right.mask(), are_identical(left, right), left.mask() == right.mask())
