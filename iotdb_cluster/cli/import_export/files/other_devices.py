"""Recognizes that an input is from another device than the stored rows that it would replace.

A *label* is a field that keeps its value while the readings change, such as a meter number that was not made a tag. A
corrected file has the labels of the stored rows, and the file of another device has others. A column's name can only
excuse a difference or make a number a label; no name is needed to recognize one.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple, Protocol, TypeVar

import numpy as np

from iotdb_cluster.cli.import_export.files.batch import (
    ImportBatch,
    tag_indexes,
    take_columns,
    take_rows,
    value_indexes,
)
from iotdb_cluster.cli.import_export.files.hashes import device_hashes, mix_hashes, value_hashes
from iotdb_cluster.cli.import_export.files.headers import mentions_time, normalize_header, parse_header
from iotdb_cluster.cli.import_export.files.rounding import SERIAL_NUMBER_MIN, is_identifier_name
from iotdb_cluster.cli.import_export.files.table_tags import STATES
from iotdb_cluster.cli.import_export.files.tags import is_tag_name, is_value_name
from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.columns import Array, BoolArray, Column, Int64Array, RowBatch, TextColumn, concat_columns
from iotdb_cluster.common.value_types import ClientType

COMPARED_BYTES_MAX = 32 << 20  # of the input's rows, held while the stored ones are read
READINGS_COMPARED_MAX = 3  # columns, besides the possible labels
DIFFERENCES_EXAMINED_MAX = 1_000  # distinct stored values of one column
CONSTANT_ROWS_MIN = 3  # fewer equal readings are often chance
_NEVER_LABELS = (ClientType.BOOLEAN, ClientType.TIMESTAMP, ClientType.DATE, ClientType.BLOB)
# A correction often changes these.
_REMARK_NAME = re.compile(
    r"(?:.*_)?(?:status|quality|flag|comment|note|remark|message|revision)s?"
    r"|(?:.*[_/])?estima(?:ted?|d[ao])(?:[_/].*)?|m[eé]todo(?:_?(?:de_)?obtenci[oó]n)?"
)
_REMARKS = STATES | {
    *("estimated", "estimate", "estimada", "actual", "real", "measured", "substituted", "corrected", "provisional"),
    *("preliminary", "final", "good", "bad", "uncertain", "valid", "invalid", "run", "stop", "auto", "manual"),
}
_TIME = re.compile(
    r"(?:(?:19|20)\d\d[-/.]\d\d?[-/.]\d\d?|\d\d?[-/.]\d\d?[-/.](?:19|20)\d\d)(?:$|[ T])|\d\d?:\d\d(?::\d\d)?$"
)
_Result = TypeVar("_Result")


class StoredRowReader(Protocol):
    """Reads rows from the server."""

    def read(self, tablet: Tablet, consume: Callable[[Iterator[Tablet]], _Result]) -> _Result | None:
        """Pass the stored rows of a tablet's devices and time range, in its columns, to `consume`.

        There may be rows of other devices too. Return None if the server refuses.
        """


class ChangedLabel(NamedTuple):
    """A label that has another value in the input than in the stored row with the same device and time."""

    header: str
    new: str
    stored: str
    time: int


def possible_label_targets(batch: ImportBatch, headers: Sequence[str]) -> set[int]:
    """Return the value columns of an input that may be labels, judging by one batch."""
    return {
        origin.targets[index]
        for tablet, origin in zip(batch.tablets, batch.origins, strict=True)
        for index in _possible_labels(tablet, origin.targets, headers)
    }


def find_changed_label(
    batches: Iterable[ImportBatch], headers: Sequence[str], stored: StoredRowReader
) -> ChangedLabel | None:
    """Compare an input with the rows that it would replace. `headers` has the header of each of its value columns."""
    for tablet, targets in _joined_tablets(batches):
        if not (labels := _possible_labels(tablet, targets, headers)):
            continue
        readings = [index for index in value_indexes(tablet) if index not in labels][:READINGS_COMPARED_MAX]
        indexes = [*labels, *readings, *tag_indexes(tablet)]
        comparison = _Comparison.of(take_columns(tablet, indexes), stored)
        for position, index in enumerate(labels):
            if comparison and (changed := comparison.changed_label(position, headers[targets[index]])):
                return changed
    return None


def _joined_tablets(batches: Iterable[ImportBatch]) -> Iterator[tuple[Tablet, tuple[int, ...]]]:
    """Join the tablets that have the same device or table and columns. Yield each with its source columns."""
    groups: dict[tuple[str, tuple[str, ...], tuple[int, ...]], list[Tablet]] = {}
    size = 0
    for batch in batches:
        if size > COMPARED_BYTES_MAX:
            yield from ((_concat(tablets), key[2]) for key, tablets in groups.items())
            groups.clear()
            size = 0
        for tablet, origin in zip(batch.tablets, batch.origins, strict=True):
            groups.setdefault((tablet.device, tablet.shape.measurements, origin.targets), []).append(tablet)
            size += RowBatch(tablet.times, tablet.columns).nbytes
    yield from ((_concat(tablets), key[2]) for key, tablets in groups.items())


def _concat(tablets: Sequence[Tablet]) -> Tablet:
    columns = [concat_columns(parts) for parts in zip(*(tablet.columns for tablet in tablets), strict=True)]
    return replace(tablets[0], times=np.concatenate([tablet.times for tablet in tablets]), columns=columns)


def _is_whole(column: Column) -> bool:
    numbers = np.asarray(column.present()[1])
    return bool((numbers == np.floor(numbers)).all())


def _holds_names(column: Column, header: str) -> bool:
    """Return whether a column's values are names rather than readings: text, or whole numbers that identify."""
    values = column.present()[1]
    if isinstance(values, TextColumn):
        return True
    name = parse_header(header).text
    is_serial = values.min(initial=SERIAL_NUMBER_MIN) >= SERIAL_NUMBER_MIN and not mentions_time(name)
    return bool(is_serial or is_identifier_name(name) or is_tag_name(name)) and _is_whole(column)


class _DeviceRows:
    """Counts rows and values for each device of a tablet."""

    def __init__(self, tablet: Tablet) -> None:
        distinct, self.codes = np.unique(device_hashes(tablet), return_inverse=True)
        self._count = len(distinct)

    def count(self, rows: Array) -> Int64Array:
        return np.bincount(self.codes[rows], minlength=self._count)

    def pair_hashes(self, column: Column) -> Array:
        """Return a hash of each row's device and value."""
        return mix_hashes(mix_hashes(value_hashes(column)) + self.codes.astype(np.uint64))

    def count_distinct(self, column: Column) -> Int64Array:
        rows = np.flatnonzero(column.mask())
        return self.count(rows[np.unique(self.pair_hashes(column)[rows], return_index=True)[1]])


def _label_devices(devices: _DeviceRows, column: Column, header: str) -> BoolArray:
    """Find the devices for which a column may be a label: its names recur, or its number is constant."""
    rows = devices.count(column.mask())
    distinct = devices.count_distinct(column)
    if _holds_names(column, header):
        return np.asarray((distinct == 1) | (2 * distinct <= rows))
    return np.asarray((distinct == 1) & (rows > 1))


def _possible_labels(tablet: Tablet, targets: Sequence[int], headers: Sequence[str]) -> list[int]:
    indexes = [
        index
        for index in value_indexes(tablet)
        if tablet.shape.client_types[index] not in _NEVER_LABELS and not is_value_name(headers[targets[index]])
    ]
    if len(headers) < 2 or not indexes:
        return []
    devices = _DeviceRows(tablet)
    return [index for index in indexes if _label_devices(devices, tablet.columns[index], headers[targets[index]]).any()]


def _row_hashes(tablet: Tablet) -> Array:
    return mix_hashes(mix_hashes(tablet.times.astype(np.uint64)) + device_hashes(tablet))


class _Comparison:
    """Rows of an input, and for each the stored row with the same device and time, or nulls."""

    def __init__(self, new: Tablet, stored: Sequence[Column]) -> None:
        self._new = new
        self._stored = stored
        self._devices = _DeviceRows(new)

    @classmethod
    def of(cls, new: Tablet, reader: StoredRowReader) -> _Comparison | None:
        """Read the stored rows. Return None if the input replaces none."""
        keys = _row_hashes(new)
        sorted_keys = np.sort(keys)

        def replaced(pages: Iterator[Tablet]) -> list[Tablet]:
            matches = ((page, np.flatnonzero(_find(sorted_keys, _row_hashes(page))[1])) for page in pages)
            return [take_rows(page, rows) for page, rows in matches if len(rows)]

        if not (pages := reader.read(new, replaced)):
            return None
        stored = _concat(pages)
        stored_keys = _row_hashes(stored)
        order = np.argsort(stored_keys)
        positions, is_stored = _find(stored_keys[order], keys)
        return cls(new, [column[order[positions]].masked(is_stored) for column in stored.columns])

    def changed_label(self, index: int, header: str) -> ChangedLabel | None:
        """Return an example if a column shows that the stored rows are those of another device."""
        devices, new, stored = self._devices, self._new.columns[index], self._stored[index]
        is_compared = new.mask() & stored.mask()
        is_foreign = is_compared & ~np.isin(devices.pair_hashes(stored), devices.pair_hashes(new)[new.mask()])
        if not is_foreign.any():
            return None
        is_label = _label_devices(devices, new, header)
        differs_throughout = is_label & (devices.count(is_foreign) == devices.count(is_compared))
        if not _holds_names(new, header):
            is_other = differs_throughout & (devices.count_distinct(stored) == 1) & self._has_other_readings(index)
            return self._example(index, header, is_foreign & is_other[devices.codes], needs_digit=False)
        # Part of the rows may be another device's too, but `E` among many `A` only marks estimates.
        is_constant = devices.count_distinct(new) == 1
        return self._example(
            index, header, is_foreign & differs_throughout[devices.codes], needs_digit=False
        ) or self._example(index, header, is_foreign & is_constant[devices.codes], needs_digit=True)

    def _has_other_readings(self, index: int) -> BoolArray:
        """Find the devices whose other columns suggest that a constant number is not a reading itself."""
        devices, constant = self._devices, self._new.columns[index]
        has_many_rows = devices.count(constant.mask()) >= CONSTANT_ROWS_MIN
        varies = np.zeros(len(has_many_rows), np.bool_)
        differs = varies.copy()
        for other in set(value_indexes(self._new)) - {index}:
            new, stored = self._new.columns[other], self._stored[other]
            is_compared = new.mask() & stored.mask()
            is_changed = is_compared & (value_hashes(new) != value_hashes(stored))
            varies |= devices.count_distinct(new) > 1
            differs |= 2 * devices.count(is_changed) > devices.count(is_compared)
        signs = np.sum([has_many_rows, varies, differs], axis=0)
        return np.asarray(signs >= (2 if _is_whole(constant) else 3))

    def _example(self, index: int, header: str, is_chosen: BoolArray, *, needs_digit: bool) -> ChangedLabel | None:
        rows = np.flatnonzero(is_chosen)
        first = np.unique(value_hashes(self._stored[index][rows]), return_index=True)[1]
        rows = rows[np.sort(first)[:DIFFERENCES_EXAMINED_MAX]]
        cells = (map(_cell_text, column[rows].tolist()) for column in (self._new.columns[index], self._stored[index]))
        for new, stored, time in zip(*cells, self._new.times[rows].tolist(), strict=True):
            if not _is_correction(header, new, stored) and (not needs_digit or re.search(r"\d", stored)):
                return ChangedLabel(header, new, stored, time)
        return None


def _find(sorted_keys: Array, keys: Array) -> tuple[Array, BoolArray]:
    """Return the position of each key among the sorted ones, and whether it is there."""
    positions = np.minimum(np.searchsorted(sorted_keys, keys), len(sorted_keys) - 1)
    return positions, sorted_keys[positions] == keys


def _cell_text(cell: object) -> str:
    return cell.decode(errors="replace") if isinstance(cell, bytes) else str(cell).removesuffix(".0")


def _is_correction(header: str, new: str, stored: str) -> bool:
    """Return whether two values describe a reading or the time of an export, and so name no devices."""
    if {new.lower(), stored.lower()} <= _REMARKS or not new or not stored:
        return True
    if _REMARK_NAME.fullmatch(normalize_header(parse_header(header).text)):
        return not all(re.fullmatch(r"\S*\d{4}\S*", text) for text in (new, stored))
    return all(map(_TIME.match, (new, stored)))
