"""Compares what an undo would write with the stored rows, so that later writes stay."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.blocks import Block, Tablet, shape_of
from iotdb_cluster.common.columns import BoolArray, Column
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.common.widened_series import earlier_series
from iotdb_cluster.storage.read.stored_cells import occupied_cells, rows_with_other_series, stored_fields
from iotdb_cluster.storage.shards.snapshot import SnapshotReader
from iotdb_cluster.tables.layout import ROW_MARKER

_MARKER_KEY = (ROW_MARKER, DataType.BOOLEAN)


def without_occupied_cells(reader: SnapshotReader, tablet: Tablet, *, keeps_equal: bool = False) -> Tablet:
    """Return the values of a tablet whose series have none at their times. That may be the same object.

    With `keeps_equal`, so are those that are stored already. A row of a table keeps its marker with any of its values,
    because only a write of the marker protects a row from the undo of the load that has added it.
    """
    is_occupied = occupied_cells(reader, tablet)
    if not is_occupied.any():
        return tablet
    if keeps_equal:
        stored = stored_fields(reader, tablet, list(tablet.shape.column_indexes))
        is_occupied &= ~np.array([are_same(old, new.dense()) for old, new in zip(stored, tablet.columns, strict=True)])
    if is_table_path(tablet.devices.names[0]) and (marker := tablet.shape.column_indexes.get(_MARKER_KEY)) is not None:
        has_value = np.array([column.mask() for column in tablet.columns])
        has_value[marker] = False
        is_occupied[marker] |= (has_value & is_occupied).any(axis=0) & keeps_equal
        is_occupied[marker] &= ~(has_value & ~is_occupied).any(axis=0)
    columns = [column.dense().masked(~taken) for column, taken in zip(tablet.columns, is_occupied, strict=True)]
    rows = np.flatnonzero(np.logical_or.reduce([column.mask() for column in columns]))
    return Tablet(tablet.devices.take(rows), tablet.shape, tablet.times[rows], [column[rows] for column in columns])


class Reversion(NamedTuple):
    """The blocks whose values and nulls an undo writes, and the rows of a table that it removes."""

    changed: list[Block]
    removed: Tablet | None


def reverted_cells(
    reader: SnapshotReader, written: Tablet, earlier: Tablet, is_rewritten: BoolArray | None, *, is_exact: bool
) -> Reversion:
    """Return the change that gives back their `earlier` values to the cells that a statement has `written`.

    It leaves out the cells that have another value now or are marked in `is_rewritten`, and the rows that were deleted.
    A row that the statement has added is removed, unless someone else has written to it. If the marks are not exact,
    its remaining values decide that. Without marks, no row is removed.
    """
    stored = stored_fields(reader, written, list(written.shape.column_indexes))
    is_due = np.array(
        [
            are_same(current, new) & ~are_same(current, old)
            for current, new, old in zip(stored, written.columns, earlier.columns, strict=True)
        ]
    )
    if is_rewritten is not None:
        is_due &= ~is_rewritten
    if not is_table_path(written.devices.names[0]):
        return Reversion(blocks_of_cells(earlier, is_due), None)

    marker = written.shape.column_indexes[_MARKER_KEY]
    is_due &= stored[marker].mask()
    is_added = is_due[marker] & (is_rewritten is not None)
    if not is_exact and is_added.any():
        is_added &= ~(np.array([column.mask() for column in stored]) & ~is_due).any(axis=0)
        own = {series for name in written.shape.measurements for series in (name, *earlier_series(name))}
        is_added &= ~rows_with_other_series(reader, written, own)
    is_due &= ~is_added
    is_due[marker] = False
    # A row that stays needs its marker: an earlier null in its place would remove the row.
    columns = [stored[marker] if number == marker else old for number, old in enumerate(earlier.columns)]
    changed = blocks_of_cells(Tablet(earlier.devices, earlier.shape, earlier.times, columns), is_due, marker)
    return Reversion(changed, _cells(written, [marker], is_added) if is_added.any() else None)


def blocks_of_cells(tablet: Tablet, is_selected: BoolArray, marker: int | None = None) -> list[Block]:
    """Return blocks with exactly the selected rows of each column, because a null in a change removes a value.

    Each block also gets the column `marker`.
    """
    by_rows: dict[bytes, set[int]] = {}
    for number in np.flatnonzero(is_selected.any(axis=1)).tolist():
        by_rows.setdefault(is_selected[number].tobytes(), set() if marker is None else {marker}).add(number)
    return [_cells(tablet, sorted(numbers), np.frombuffer(mask, np.bool_)) for mask, numbers in by_rows.items()]


def _cells(tablet: Tablet, numbers: Sequence[int], is_selected: BoolArray) -> Tablet:
    rows, shape = np.flatnonzero(is_selected), tablet.shape
    names, types = zip(*((shape.measurements[number], shape.types[number]) for number in numbers), strict=True)
    columns = [tablet.columns[number].dense()[rows] for number in numbers]
    return Tablet(tablet.devices.take(rows), shape_of(names, types), tablet.times[rows], columns)


def are_same(left: Column, right: Column) -> BoolArray:
    """Return the rows in which two columns have identical values, or are both null."""
    from iotdb_cluster.tables.arrays import are_identical  # loads Arrow, which other writes do not need

    return np.where(left.mask() & right.mask(), are_identical(left, right), left.mask() == right.mask())
