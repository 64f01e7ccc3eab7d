"""Compares replayed rows, and rows with truncated timestamps, with the stored rows of the same tags and time.

A row has the remainder of its original timestamp in the series `REMAINDER`. Without a point there, it is
unknown: the time was exact, or a client, an import or a release before 0.7.0 has truncated it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.blocks import Devices, Tablet, device_numbers
from iotdb_cluster.common.columns import BoolArray, Column, Int64Array, pick
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.common.widened_series import earlier_series, newest_values
from iotdb_cluster.query.devices.pages import device_of_rows
from iotdb_cluster.storage import ShardRead
from iotdb_cluster.storage.read.device_scan import scan_devices
from iotdb_cluster.storage.read.stored_cells import matching_rows
from iotdb_cluster.storage.shards.snapshot import SnapshotReader
from iotdb_cluster.tables.layout import ALL_EXACT, BY_STATEMENT, REMAINDER, ROW_MARKER

MIXED = -1  # the remainder of a row whose values have different original timestamps
_NANOSECONDS = BY_STATEMENT - 1  # the bits of a remainder without its flags; all are set in a mixed row
_MIXED_BY_STATEMENTS = BY_STATEMENT | _NANOSECONDS
SPANS_MAX = 8  # time ranges that are read for one tablet


class CollisionCheck(NamedTuple):
    """The result of a collision check: the colliding rows, and the tablet with the timestamp remainders to store."""

    collisions: Int64Array
    tablet: Tablet


def is_new(reader: SnapshotReader, devices: Devices, times: Int64Array) -> bool:
    """Return whether it is certain, without a read, that these rows collide with no stored row or each other."""
    if np.count_nonzero(may_be_stored(reader, devices, times)):
        return False
    return not has_repeated_rows(devices.of_rows(len(times)), times.tolist())


def has_repeated_rows(devices: Sequence[str], times: Iterable[int]) -> bool:
    """Return whether two rows have the same device and time."""
    return len(set(devices)) < len(devices) and len(set(zip(devices, times, strict=True))) < len(devices)


def may_be_stored(reader: SnapshotReader, devices: Devices, times: Int64Array) -> BoolArray:
    """Return a mask of the rows whose device may already have a stored row at the same or a later time."""
    snapshot = reader.snapshot
    newest = np.full(len(devices.names), max([file.info.last_time for file in snapshot.files], default=INT64_MIN))
    for memtable in snapshot.memtables:
        newest = np.maximum(newest, memtable.track_newest().of(memtable.names.find_all(devices.names)))
    return times <= devices.per_row(newest, len(times))


def compare(reader: SnapshotReader, tablet: Tablet, gap: int) -> CollisionCheck:
    """Find the tablet's rows that would overwrite a stored value with a different original timestamp.

    The scan skips the longest periods over `gap` in which the tablet has no row. The result has the same tablet object
    if no remainder changes.
    """
    rows = _StoredRows(reader, tablet, gap)
    exists, overlaps, stored = rows.look_up()
    remainders = np.asarray(tablet.columns[rows.remainder_column].values)
    nanoseconds = remainders & _NANOSECONDS
    stored_nanoseconds = np.asarray(stored.values) & _NANOSECONDS
    is_statement = remainders >= BY_STATEMENT
    is_unknown = ~stored.mask()
    has_line = stored.mask() & (np.asarray(stored.values) < BY_STATEMENT)

    # A correction names a row by the time that queries return. Two lines are different points, as in InfluxDB.
    is_correction = exists & ((remainders >= ALL_EXACT) | ((remainders == 0) & ~has_line))
    # A statement may be sending a row of unknown time again. A line must assume an exact line of an unmarked table.
    differs = exists & (nanoseconds != stored_nanoseconds) & ~is_correction & ~(is_unknown & is_statement)
    is_repetition = rows.have_equal_values(differs & overlaps & (is_unknown | (stored_nanoseconds == _NANOSECONDS)))
    differs &= ~is_repetition
    collides = differs & overlaps

    kept = np.flatnonzero(~collides)
    is_mixed = differs & ~collides
    is_mixed[kept] |= _have_several_remainders(rows.ids[kept], nanoseconds[kept])
    keeps_remainder = (is_correction | is_repetition) & ~is_mixed
    if is_mixed.any() or keeps_remainder.any():
        mixed = np.where(is_statement & ~has_line, _MIXED_BY_STATEMENTS, MIXED)
        written = np.where(is_mixed, mixed, remainders).astype(np.int32)
        columns = list(tablet.columns)
        columns[rows.remainder_column] = Column(DataType.INT32, written, ~keeps_remainder)
        tablet = Tablet(tablet.devices, tablet.shape, tablet.times, columns)
    return CollisionCheck(np.flatnonzero(collides), tablet)


def compare_values(reader: SnapshotReader, tablet: Tablet, gap: int) -> CollisionCheck:
    """Find the rows that would change a stored value and, if the tablet has remainders, those that `compare` finds."""
    changing = np.flatnonzero(_StoredRows(reader, tablet, gap).taken_cells()[1])
    if REMAINDER not in tablet.shape.measurements:
        return CollisionCheck(changing, tablet)
    collisions, marked = compare(reader, tablet, gap)
    return CollisionCheck(np.union1d(changing, collisions), marked)


def only_empty_cells(reader: SnapshotReader, tablet: Tablet, gap: int) -> tuple[Int64Array, BoolArray, Tablet]:
    """Remove the values whose cells already have one from a tablet of a table or of the tree.

    Returns the rows in which such a value differs, a mask of the rows that still add something, and the new tablet.
    """
    is_taken, differs = _StoredRows(reader, tablet, gap).taken_cells()
    columns = [column.dense().masked(~taken) for column, taken in zip(tablet.columns, is_taken, strict=True)]
    is_needed = np.logical_or.reduce([column.mask() for column in columns])
    return np.flatnonzero(differs), is_needed, Tablet(tablet.devices, tablet.shape, tablet.times, columns)


def changes_values(reader: SnapshotReader, tablet: Tablet, gap: int) -> bool:
    """Return whether a tablet of a table or of the tree has another value for a cell that has one."""
    return _StoredRows(reader, tablet, gap).has_other_value()


class _StoredRows:
    """Reads the stored rows at the devices and times of a tablet. Each result has an element for each of its rows."""

    def __init__(self, reader: SnapshotReader, tablet: Tablet, gap: int) -> None:
        for memtable in reader.snapshot.memtables:
            if (newest := memtable.track_newest()).earlier is None:
                newest.earlier = max([run.last_time for run in memtable.runs()], default=INT64_MIN)
        self._reader = reader
        self._tablet = tablet
        self._gap = gap
        self._names, self._devices = device_numbers(tablet)
        self._times, self._ranks = np.unique(tablet.times.astype(np.int64), return_inverse=True)
        self.ids = self._devices * len(self._times) + self._ranks
        measurements = tablet.shape.measurements
        is_table = is_table_path(self._names[0])
        internal = (REMAINDER, ROW_MARKER) if is_table else ()
        self._series = list(zip(measurements, tablet.shape.types, strict=True))
        self._fields = [number for number, name in enumerate(measurements) if name not in internal]
        # Pairs of a column of the tablet and a scanned series whose values it would replace.
        self._replaced = [(number, number) for number in self._fields]
        for number in self._fields if is_table else ():
            for earlier, kind in earlier_series(measurements[number]).items():
                self._replaced.append((number, len(self._series)))
                self._series.append((earlier, kind.stored_type))

    @property
    def remainder_column(self) -> int:
        return self._tablet.shape.measurements.index(REMAINDER)

    def taken_cells(self) -> tuple[BoolArray, BoolArray]:
        """Return for each column which rows have a stored value, and in which rows a field's is not the tablet's."""
        tablet = self._tablet
        is_taken = np.zeros((len(tablet.columns), len(tablet)), np.bool_)
        differs = np.zeros(len(tablet), np.bool_)
        is_old = may_be_stored(self._reader, tablet.devices, tablet.times)
        for rows, columns, stored_rows in self._scan(is_old, decoded=self._fields):
            is_taken[:, rows] = True  # a stored row keeps its marker and its remainder
            is_taken[np.ix_(np.array(self._fields, np.int64), rows)] = False
            for number, scanned in self._replaced:
                is_taken[number, rows] |= columns[scanned].mask()[stored_rows]
            for number in self._fields:
                new = tablet.columns[number][rows]
                old = columns[number][stored_rows]
                differs[rows] |= new.mask() & is_taken[number, rows] & ~(old.mask() & _are_identical(new, old))
        return is_taken, differs

    def has_other_value(self) -> bool:
        """Return whether a query would find another value than the tablet's in some cell. Stop at the first."""
        tablet = self._tablet
        layers: dict[int, list[int]] = {}
        for number, scanned in self._replaced:
            layers.setdefault(number, []).append(scanned)
        is_old = may_be_stored(self._reader, tablet.devices, tablet.times)
        for rows, columns, stored_rows in self._scan(is_old, decoded=[scanned for _, scanned in self._replaced]):
            for number, series in layers.items():
                new = tablet.columns[number][rows].dense()
                old = newest_values([columns[scanned][stored_rows].dense() for scanned in series], new.type)
                if (new.mask() & old.mask() & ~_are_identical(new, old)).any():
                    return True
        return False

    def look_up(self) -> tuple[BoolArray, BoolArray, Column]:
        """Return which rows exist, which would lose a value, and their remainders, which are 0 where they are null."""
        tablet = self._tablet
        exists, overlaps, has_remainder = np.zeros((3, len(tablet)), np.bool_)
        remainders = np.zeros(len(tablet), np.int32)
        is_old = may_be_stored(self._reader, tablet.devices, tablet.times)
        for rows, columns, stored_rows in self._scan(is_old, decoded=[self.remainder_column]):
            stored = columns[self.remainder_column][stored_rows]
            exists[rows] = True
            has_remainder[rows] = stored.mask()
            remainders[rows] = np.where(stored.mask(), np.asarray(stored.values), 0)
            for number, scanned in self._replaced:
                overlaps[rows] |= tablet.columns[number].mask()[rows] & columns[scanned].mask()[stored_rows]
        return exists, overlaps, Column(DataType.INT32, remainders, has_remainder)

    def have_equal_values(self, is_selected: BoolArray) -> BoolArray:
        """Return which of some existing rows already have all the values that the tablet gives them."""
        is_equal = is_selected.copy()
        for rows, columns, stored_rows in self._scan(is_selected, decoded=self._fields):
            for number in self._fields:
                new = self._tablet.columns[number][rows]
                old = columns[number][stored_rows]
                is_equal[rows] &= ~new.mask() | (old.mask() & _are_identical(new, old))
        return is_equal

    def _scan(
        self, is_selected: BoolArray, decoded: Sequence[int]
    ) -> Iterator[tuple[Int64Array, Sequence[Column], Int64Array]]:
        """Yield rows of the tablet, stored columns, and the positions of the rows there, at least for the selected."""
        if not is_selected.any():
            return
        times = self._tablet.times
        undecoded = set(range(len(self._series))).difference(decoded)
        for low, high in _spans(self._times[np.unique(self._ranks[is_selected])], self._gap):
            positions = np.unique(self._devices[is_selected & (times >= low) & (times <= high)])
            names = pick(self._names, positions)
            read = ShardRead([self._reader], names, self._series, low, high, presence_only=undecoded)
            for stored in scan_devices(read):
                rows, stored_rows = matching_rows(
                    self.ids, self._times, positions[device_of_rows(stored)], stored.times
                )
                yield rows, stored.columns, stored_rows


def _are_identical(new: Column, old: Column) -> BoolArray:
    from iotdb_cluster.tables.arrays import are_identical  # loads Arrow, which other writes do not need

    return are_identical(new, old)


def _have_several_remainders(row_ids: Int64Array, remainders: Int64Array) -> BoolArray:
    if np.diff(np.sort(row_ids)).all():  # much cheaper than the stable sort
        return np.zeros(len(row_ids), np.bool_)
    order = np.argsort(row_ids, kind="stable")
    changes = (np.diff(row_ids[order]) == 0) & (np.diff(remainders[order]) != 0)
    return np.isin(row_ids, row_ids[order[1:][changes]])


def _spans(times: Int64Array, gap: int) -> list[tuple[int, int]]:
    """Cover ascending times with inclusive ranges."""
    gaps = np.diff(times).view(np.uint64)
    cuts = np.flatnonzero(gaps > gap)
    cuts = np.sort(cuts[np.argsort(gaps[cuts])[1 - SPANS_MAX :]])
    return list(zip(times[np.append(0, cuts + 1)].tolist(), times[np.append(cuts, -1)].tolist(), strict=True))
