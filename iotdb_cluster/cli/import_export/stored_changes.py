"""Finds a stored value that an import would change, before anything is written."""

from __future__ import annotations

import tempfile
from collections.abc import Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import numpy as np

from iotdb_cluster.cli.import_export.attribute_changes import InputAttributes
from iotdb_cluster.cli.import_export.files.batch import ImportBatch, take_rows, value_indexes
from iotdb_cluster.cli.import_export.files.cell_records import CellBuckets, cell_records
from iotdb_cluster.cli.import_export.files.conflicts import ChangedValue, explain_change
from iotdb_cluster.cli.import_export.files.extents import TimeSpan, extend_span
from iotdb_cluster.cli.import_export.files.hashes import device_hashes, mix_hashes, value_hashes
from iotdb_cluster.cli.import_export.files.options import DataFileError, Options
from iotdb_cluster.cli.import_export.files.overwrites import OverwriteDetector
from iotdb_cluster.cli.import_export.files.planned_input import ImportReporter, InputScan, PlannedInput
from iotdb_cluster.cli.import_export.import_catalog import ImportCatalog
from iotdb_cluster.cli.import_export.import_session import QueryRefused
from iotdb_cluster.cli.import_export.stored_rows import StoredRows, WriteTarget, write_target
from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.columns import Array, BoolArray, Column, Int64Array, RowBatch, TextColumn, concat_columns

COMPARED_BYTES_MAX = 32 << 20  # of the input's rows, held while the stored ones are read
_COMPARING = "comparing with stored rows"
_ROUNDED_DECIMALS = range(2, 16)  # to which queries may round a series; fewer would hide real changes


class _InputRows(NamedTuple):
    """Rows of an input, each with the number of its batch in the scan, that batch's position, and its row in it."""

    tablet: Tablet
    batch_numbers: Int64Array
    positions: Int64Array
    batch_rows: Int64Array  # -1 if the format has no records


class _Comparison(NamedTuple):
    """The rows for which one column has a value both in the input and on the server."""

    input_rows: _InputRows
    column: int
    rows: Int64Array
    stored: Column
    differs: BoolArray

    def change(self, planned: PlannedInput, index: int) -> ChangedValue:
        """Return the change of `rows[index]`."""
        source, row = self.input_rows, int(self.rows[index])
        return ChangedValue(
            planned,
            int(source.positions[row]),
            int(source.batch_rows[row]),
            take_rows(source.tablet, slice(row, row + 1)),
            self.column,
            self.stored[index : index + 1],
        )


def check_stored_values(
    inputs: Sequence[PlannedInput],
    catalog: ImportCatalog,
    overwrites: OverwriteDetector,
    options: Options,
    screen: ImportReporter,
    *,
    is_resumed: bool,
    compares: bool = True,
) -> bool:
    """Return whether the inputs may change a stored value. Without `compares`, that is assumed.

    Raises `DataFileError` if they would without --replace, or if they change their own attributes. An import that
    `is_resumed` has passed this check before, and may have stored values that it goes on to replace.
    """
    is_resumed = is_resumed and not options.replace
    stored = StoredRows(catalog, skips_hidden=is_resumed)
    attributes = InputAttributes(options)

    def batches(planned: PlannedInput, activity: str) -> Generator[ImportBatch]:
        with screen.track_progress(planned, activity) as progress:
            for batch in planned.batches(InputScan(progress, names_stored_tables=True)):
                yield overwrites.apply(planned, batch)

    for planned in inputs:
        if planned.writes_attributes():
            attributes.add(planned, batches(planned, "checking attributes"))
    if not compares:
        return True

    def find_change() -> ChangedValue | None:
        for planned in inputs:
            search = _ChangeSearch(planned, stored, is_resumed=is_resumed)
            if search.overlap and options.replace and not planned.has_generations:
                with closing(batches(planned, _COMPARING)) as unread:  # a change is expected, so a few rows may show it
                    if change := search.run(islice(unread, 1)):
                        return change
            if search.overlap and (change := search.run(batches(planned, _COMPARING))):
                return change
        return attributes.find_change(stored, is_resumed=is_resumed)

    try:
        change = find_change()
    except QueryRefused as error:
        if options.replace:
            return True
        raise DataFileError(
            f"import cannot check that it keeps the stored values, so nothing was written: {error}. Use an account "
            "that can read them, or use --replace to overwrite any value with the same device and time"
        ) from None
    if change is not None and not options.replace:
        raise DataFileError(explain_change(change, options))
    return change is not None


class _ChangeSearch:
    """Compares one input with the stored rows that have the same device and time."""

    def __init__(self, planned: PlannedInput, stored: StoredRows, *, is_resumed: bool) -> None:
        self._input = planned
        self._stored = stored
        self._is_resumed = is_resumed
        self.overlap: dict[WriteTarget, TimeSpan] = {}
        for extent in planned.extents():
            for target, span in stored.overlap(extent).items():
                extend_span(self.overlap, target, span)

    def run(self, batches: Iterable[ImportBatch]) -> ChangedValue | None:
        """Return a stored value that the input would change, or None if there is none."""
        if self._input.has_generations:
            return self._find_final_change(batches)
        for input_rows in _joined_rows(batches, self.overlap):
            changes = [
                comparison.change(self._input, index)
                for comparison in self._compare(input_rows)
                for index in np.flatnonzero(comparison.differs)[:1].tolist()
            ]
            if changes:
                return min(changes, key=lambda change: (change.position, change.row, change.column))
        return None

    def _find_final_change(self, batches: Iterable[ImportBatch]) -> ChangedValue | None:
        """Return a change by the last of the input's values for a series and time."""
        if (cell := self._find_changed_cell(batches)) is None:
            return None
        series, time = cell
        overlap = dict.fromkeys(self.overlap, TimeSpan(time, time))
        changes = {}
        for input_rows in _joined_rows(self._input.batches(InputScan()), overlap):
            for comparison in self._compare(input_rows):
                records = _compared_records(comparison)
                for index in np.flatnonzero(comparison.differs & (records["series"] == series)).tolist():
                    changes[records["part"][index]] = comparison.change(self._input, index)
        return changes[max(changes)] if changes else None

    def _find_changed_cell(self, batches: Iterable[ImportBatch]) -> tuple[np.uint64, int] | None:
        with tempfile.TemporaryDirectory(prefix="iotdb-import-") as directory:
            buckets = CellBuckets(Path(directory), "compared")
            needs_equal = self._is_resumed  # an equal value matters only if it can excuse a different one
            for group in _row_groups(batches, self.overlap):
                comparisons = [comparison for input_rows in group for comparison in self._compare(input_rows)]
                needs_equal = needs_equal or any(comparison.differs.any() for comparison in comparisons)
                for comparison in comparisons if needs_equal else ():
                    buckets.add_by_hash(_compared_records(comparison), self._input.device_rows)
            for records, has_next in buckets.sorted_runs():
                is_first = ~np.roll(has_next, 1)
                records = records[np.lexsort((records["part"], np.cumsum(is_first)))]
                differs = records["hash"] != 0
                if self._is_resumed:
                    is_changed = np.logical_and.reduceat(differs, np.flatnonzero(is_first))
                else:
                    is_changed = differs[~has_next]
                if is_changed.any():
                    record = records[is_first][is_changed][0]
                    return record["series"], int(record["time"])
        return None

    def _compare(self, input_rows: _InputRows) -> list[_Comparison]:
        tablet = input_rows.tablet
        indexes = {tablet.shape.measurements[index]: index for index in value_indexes(tablet)}

        def compare_pages(pages: Iterator[Tablet]) -> list[_Comparison]:
            comparisons = []
            row_index = None
            for page in pages:
                row_index = row_index or _RowIndex(tablet)
                rows, page_rows = row_index.join(page)
                for page_column in value_indexes(page) if len(rows) else ():
                    column = indexes[page.shape.measurements[page_column]]
                    has_both = tablet.columns[column].mask()[rows] & page.columns[page_column].mask()[page_rows]
                    stored = page.columns[page_column][page_rows[has_both]]
                    differs = _differences(tablet.columns[column][rows[has_both]], stored)
                    comparisons.append(_Comparison(input_rows, column, rows[has_both], stored, differs))
            return comparisons

        return [self._without_rounding(comparison) for comparison in self._stored.read(tablet, compare_pages)]

    def _without_rounding(self, comparison: _Comparison) -> _Comparison:
        """Ignore the differences of a series that queries round, if rounding explains all of them."""
        tablet, stored = comparison.input_rows.tablet, comparison.stored.values
        if not comparison.differs.any() or isinstance(stored, TextColumn) or stored.dtype.kind != "f":
            return comparison
        new = tablet.columns[comparison.column][comparison.rows].values
        if isinstance(new, TextColumn) or not _is_rounding(new[comparison.differs], stored[comparison.differs]):
            return comparison
        if not self._stored.is_rounded(tablet, comparison.column):
            return comparison
        return comparison._replace(differs=np.zeros_like(comparison.differs))


def _is_rounding(new: Array, stored: Array) -> bool:
    with np.errstate(over="ignore", invalid="ignore"):
        error = np.spacing(np.abs(stored)).astype(np.float64)
        shown = stored.astype(np.float64)
        distance = np.abs(new.astype(stored.dtype).astype(np.float64) - shown)
        return any(
            (np.abs(shown.round(decimals) - shown) <= error).all() and (distance <= 0.5 / 10**decimals + error).all()
            for decimals in _ROUNDED_DECIMALS
        )


def _differences(new: Column, stored: Column) -> BoolArray:
    """Return a mask of the values that would change if they were written. Neither column has nulls."""
    if isinstance(new.values, TextColumn) or isinstance(stored.values, TextColumn):
        if new.type is not stored.type:
            return np.ones(len(new), np.bool_)
        return np.asarray(value_hashes(new) != value_hashes(stored))
    if stored.values.dtype.kind != "f":
        return np.asarray(new.values != stored.values)
    with np.errstate(over="ignore"):
        converted = new.values.astype(stored.values.dtype)
    return np.asarray((converted != stored.values) & ~(np.isnan(converted) & np.isnan(stored.values)))


def _compared_records(comparison: _Comparison) -> Array:
    """Return a record of each compared value, whose `hash` says whether it differs."""
    records = cell_records(take_rows(comparison.input_rows.tablet, comparison.rows), comparison.column)
    records["part"] = comparison.input_rows.batch_numbers[comparison.rows]
    records["hash"] = comparison.differs
    return records


class _RowIndex:
    """Finds the rows of a tablet by device and time. Several rows can have the same ones."""

    def __init__(self, tablet: Tablet) -> None:
        keys = _row_hashes(tablet)
        self._order = np.argsort(keys)
        self._keys = keys[self._order]

    def join(self, other: Tablet) -> tuple[Int64Array, Int64Array]:
        """Return the pairs of rows, here and in `other`, with the same device and time, in the order of the former."""
        keys = _row_hashes(other)
        other_order = np.argsort(keys)  # sorted keys are found several times faster
        keys = keys[other_order]
        first = self._keys.searchsorted(keys)
        found = np.flatnonzero(self._keys.take(first, mode="clip") == keys)
        counts = self._keys.searchsorted(keys[found], "right") - first[found]
        starts = np.cumsum(counts) - counts
        rows = self._order[np.repeat(first[found] - starts, counts) + np.arange(counts.sum())]
        order = np.argsort(rows)
        return rows[order], np.repeat(other_order[found], counts)[order]


def _row_hashes(tablet: Tablet) -> Array:
    return mix_hashes(mix_hashes(tablet.times.astype(np.uint64)) + device_hashes(tablet))


def _joined_rows(batches: Iterable[ImportBatch], overlap: Mapping[WriteTarget, TimeSpan]) -> Iterator[_InputRows]:
    return (input_rows for group in _row_groups(batches, overlap) for input_rows in group)


def _row_groups(batches: Iterable[ImportBatch], overlap: Mapping[WriteTarget, TimeSpan]) -> Iterator[list[_InputRows]]:
    """Yield the rows within `overlap` for runs of batches. Tablets with the same target and columns are joined."""
    pieces: dict[tuple[object, ...], list[_InputRows]] = {}
    size = 0
    for number, batch in enumerate(batches):
        for index, tablet in enumerate(batch.tablets):
            span = overlap.get(write_target(tablet))
            if span is None or not (is_within := (tablet.times >= span.low) & (tablet.times <= span.high)).any():
                continue
            rows = np.flatnonzero(is_within)
            piece = _InputRows(
                tablet if is_within.all() else take_rows(tablet, rows),
                np.full(len(rows), number),
                np.full(len(rows), batch.position),
                batch.origins[index].rows[rows] if batch.origins else np.full(len(rows), -1),
            )
            key = write_target(tablet), tablet.shape.measurements, tablet.shape.client_types
            pieces.setdefault(key, []).append(piece)
            size += RowBatch(piece.tablet.times, piece.tablet.columns).nbytes
        if size > COMPARED_BYTES_MAX:
            yield list(map(_concat, pieces.values()))
            pieces.clear()
            size = 0
    yield list(map(_concat, pieces.values()))


def _concat(pieces: Sequence[_InputRows]) -> _InputRows:
    tablets, *arrays = zip(*pieces, strict=True)
    columns = [concat_columns(parts) for parts in zip(*(tablet.columns for tablet in tablets), strict=True)]
    joined = replace(tablets[0], times=np.concatenate([tablet.times for tablet in tablets]), columns=columns)
    return _InputRows(joined, *map(np.concatenate, arrays))
