"""Compares the rows that an edge has sent with those that the center has stored."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace

import numpy as np

from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.columns import Array, BoolArray, Column, Int64Array, TextColumn, Values, factorize
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.links.checksums import value_bits
from iotdb_cluster.links.rows import LinkRows, TableMapping, field_of, row_order, values_of
from iotdb_cluster.tables.arrays import equal_strings
from iotdb_cluster.tables.rows import stored_shape


class CellMask:
    """A subset of the cells of some rows: the whole `rows`, and single values."""

    def __init__(self, source: LinkRows, *, is_full: bool = False) -> None:
        self._source = source
        self.rows = np.full(len(source), is_full)
        self._values: dict[str, BoolArray] = {}  # one item per value, so that the nulls of a wide table cost nothing

    def add(self, columns: Iterable[str] | None, rows: Array) -> None:
        """Add some columns of the rows at these positions, or with None the whole rows."""
        if columns is None:
            self.rows[rows] = True
        for name in self._source.fields.keys() & (columns or ()):
            column = self._source.fields[name]
            if name not in self._values:
                self._values[name] = np.zeros(column.value_count, np.bool_)
            positions = _positions(column, rows)
            self._values[name][positions[positions >= 0]] = True

    def of_values(self, name: str) -> BoolArray:
        """Return for each value of a column whether it is in the subset."""
        mask: BoolArray = self.rows[values_of(self._source.fields[name])[0]]
        return mask | self._values[name] if name in self._values else mask

    def values(self) -> LinkRows:
        """Return the rows that have values in the subset, with only those."""
        has_value = np.zeros(len(self._source), np.bool_)
        fields = {}
        for name, column in self._source.fields.items():
            rows, cells = values_of(column)
            mask = self.of_values(name)
            has_value[rows[mask]] = True
            fields[name] = field_of(column.type, len(has_value), rows[mask], cells[mask])
        return _with_values(self._source, fields).take(has_value)


@dataclass(frozen=True, slots=True)
class Differences:
    """The changes that make the center's rows equal to the edge's, as far as they are allowed.

    `written` has the values to write, and `cleared` those to remove. `removed` are the rows to remove entirely.
    `kept_rows` counts the rows with a different value that may not be overwritten.
    """

    written: LinkRows
    cleared: LinkRows
    removed: LinkRows
    kept_rows: int

    @property
    def written_rows(self) -> int:
        return len(self.written)

    @property
    def surplus_rows(self) -> int:
        return len(self.cleared) + len(self.removed)

    @property
    def newest_surplus(self) -> int:
        """The time of the last surplus row, or the earliest possible time if there is none."""
        return max(int(rows.times.max(initial=INT64_MIN)) for rows in (self.cleared, self.removed))

    @property
    def removal_counts(self) -> tuple[int, int]:
        """The numbers of rows and of single values to remove."""
        return len(self.removed), sum(column.value_count for column in self.cleared.fields.values())

    def removing_from(self, time: int) -> Differences:
        """Return the same changes, without the removals before a time."""
        cleared, removed = (rows.take(rows.times >= time) for rows in (self.cleared, self.removed))
        return replace(self, cleared=cleared, removed=removed)

    def clearing_tablets(self, mapping: TableMapping) -> Iterator[Tablet]:
        """Yield for each field a tablet that has nulls in the place of its `cleared` values."""
        keys = replace(self.cleared, fields={})
        for name, column in self.cleared.fields.items():
            rows = keys.take(column.mask()).tablet(mapping)
            columns = [Column.nulls(column.type, len(rows)), *rows.columns]
            yield Tablet(rows.devices, stored_shape([mapping.fields[name]]), rows.times, columns)


def compare(
    mapping: TableMapping,
    wanted: LinkRows | None,
    stored: LinkRows,
    overwrites_from: int,
    removes_from: int,
    selected: CellMask | None = None,
) -> Differences:
    """Compare two sets of rows. Values are overwritten, and rows or values removed, only from the given times on.

    If some of the stored cells are `selected`, no others are removed.

    Attributes, whose time is 0, are compared only for the devices that both ends have: the center cannot store those
    of other devices, and keeps those of devices that the edge has lost.
    """
    wanted = LinkRows(of_attributes=stored.of_attributes) if wanted is None else wanted
    stored_row, wanted_row = _partners(wanted, stored)
    selected = selected or CellMask(stored, is_full=True)
    is_written = stored_row < 0
    is_kept = np.zeros(len(wanted), np.bool_)
    is_cleared = np.zeros(len(stored), np.bool_)
    written = {}
    cleared = {}

    for name in mapping.attributes if stored.of_attributes else mapping.fields:
        new, old = wanted.fields.get(name), stored.fields.get(name)
        # A value that the center lacks is written at any time, because that destroys nothing. A different one may be
        # newer than the edge's, and is kept before `overwrites_from`.
        if new is not None:
            rows, cells = values_of(new)
            positions = _positions(old, stored_row[rows])
            is_due = positions < 0
            if old is not None:
                (shared,) = (~is_due).nonzero()
                differing = shared[~_are_equal(cells[shared], old.present()[1][positions[shared]])]
                is_due[differing] = wanted.times[rows[differing]] >= overwrites_from
                is_kept[rows[differing]] |= ~is_due[differing]
            is_written[rows[is_due]] = True
            written[name] = field_of(new.type, len(wanted), rows[is_due], cells[is_due])

        # A selected value that the edge lacks is cleared, unless its whole row is left to the removal below, or it is
        # an attribute of a device that the edge has lost.
        if old is not None:
            rows, cells = values_of(old)
            partners = wanted_row[rows]
            is_due = (_positions(new, partners) < 0) & (stored.times[rows] >= removes_from) & selected.of_values(name)
            is_due &= (partners >= 0) | ~(selected.rows[rows] | stored.of_attributes)
            is_cleared[rows[is_due]] = True
            cleared[name] = field_of(old.type, len(stored), rows[is_due], cells[is_due])

    # A row is removed only if it is selected as a whole. A selection of columns must leave its other values.
    is_removed = (wanted_row < 0) & (stored.times >= removes_from) & selected.rows
    if stored.of_attributes:
        is_written &= stored_row >= 0
        is_removed[:] = False

    return Differences(
        _with_values(wanted, written).take(is_written),
        _with_values(stored, cleared).take(is_cleared),
        _with_values(stored, {}).take(is_removed),
        int(np.count_nonzero(is_kept)),
    )


def _with_values(rows: LinkRows, fields: Mapping[str, Column]) -> LinkRows:
    return replace(rows, fields={name: column for name, column in fields.items() if column.value_count})


def has_partner(rows: LinkRows, others: LinkRows) -> BoolArray:
    """Return a mask of the rows for which one of the `others` has the same device and time."""
    return _partners(rows, others)[0] >= 0


def _partners(left: LinkRows, right: LinkRows) -> tuple[Int64Array, Int64Array]:
    """Return for each row on either side the row on the other with the same device and time, or -1."""
    of_left = np.full(len(left), -1)
    of_right = np.full(len(right), -1)
    if len(left) and len(right):
        _, numbers = factorize([*left.names, *right.names])
        devices = numbers.repeat(np.concatenate([left.counts, right.counts]))
        times = np.concatenate([left.times, right.times])
        order = row_order(devices, times)  # a row of the right side directly follows its partner
        (pairs,) = ((np.diff(devices[order]) == 0) & (np.diff(times[order]) == 0)).nonzero()
        of_left[order[pairs]] = order[pairs + 1] - len(left)
        of_right[order[pairs + 1] - len(left)] = order[pairs]
    return of_left, of_right


def _positions(column: Column | None, rows: Array) -> Array:
    """Return the position of each row's value among the values of a column, or -1 if it is null or the row is -1."""
    if column is None:
        return np.full(len(rows), -1)
    if (present := column.present()[0]) is None:
        return rows
    nearest = present.searchsorted(rows)
    return np.where(present.take(nearest, mode="clip") == rows, nearest, -1)


def _are_equal(left: Values, right: Values) -> BoolArray:
    if isinstance(left, TextColumn) and isinstance(right, TextColumn):
        return equal_strings(left, right)
    return np.asarray(value_bits(left) == value_bits(right))
