"""Checks the attributes of an import. A device has one value of each, so rows of any time overwrite it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from iotdb_cluster.cli.import_export.files.batch import ImportBatch, TableTablet, tag_indexes, take_rows
from iotdb_cluster.cli.import_export.files.conflicts import ChangedValue, explain_attribute_conflict
from iotdb_cluster.cli.import_export.files.hashes import device_hashes, mix_hashes, value_hashes
from iotdb_cluster.cli.import_export.files.options import DataFileError, Options
from iotdb_cluster.cli.import_export.files.planned_input import InputScan, PlannedInput
from iotdb_cluster.cli.import_export.stored_rows import StoredRows, WriteTarget, distinct_tags, write_target
from iotdb_cluster.common.blocks import Tablet
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.tables.catalog import Category


class _AttributeCell(NamedTuple):
    value: bytes
    input: PlannedInput
    position: int
    row: int


@dataclass(slots=True)
class _TableAttributes:
    cells: dict[tuple[str, int], _AttributeCell]  # the last, by the attribute's name and the device's hash
    replaced: set[tuple[str, int, bytes]]  # the earlier values, with --last-wins
    tags: defaultdict[str, set[str]]


def _attribute_indexes(tablet: Tablet) -> list[int]:
    categories = tablet.categories if isinstance(tablet, TableTablet) else ()
    return [index for index, category in enumerate(categories) if category is Category.ATTRIBUTE]


class InputAttributes:
    """The attributes that the inputs give each device. They are held in memory."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self._tables: dict[WriteTarget, _TableAttributes] = {}

    def add(self, planned: PlannedInput, batches: Iterable[ImportBatch]) -> None:
        """Record an input's attributes. Without --last-wins, raise `DataFileError` if one gets two values."""
        for batch in batches:
            for number, tablet in enumerate(batch.tablets):
                if _attribute_indexes(tablet):
                    self._add_tablet(planned, batch, number)

    def _add_tablet(self, planned: PlannedInput, batch: ImportBatch, number: int) -> None:
        tablet = batch.tablets[number]
        table = self._tables.setdefault(write_target(tablet), _TableAttributes({}, set(), defaultdict(set)))
        devices = device_hashes(tablet)
        for index in _attribute_indexes(tablet):
            name, column = tablet.shape.measurements[index], tablet.columns[index]
            rows = np.flatnonzero(column.mask())[::-1]
            pairs = mix_hashes(value_hashes(column)) + devices
            rows = np.sort(rows[np.unique(pairs[rows], return_index=True)[1]])  # the last with each device and value
            for tag in tag_indexes(tablet):
                table.tags[tablet.shape.measurements[tag]] |= distinct_tags(tablet.columns[tag][rows])
            batch_rows = batch.origins[number].rows[rows].tolist()
            for device, value, row in zip(devices[rows].tolist(), column[rows].tolist(), batch_rows, strict=True):
                cell = _AttributeCell(value, planned, batch.position, row)
                earlier = table.cells.get((name, device), cell)
                if earlier.value != value and not self._options.last_wins:
                    change = _change(cell, name, earlier.value)
                    raise DataFileError(explain_attribute_conflict(change, earlier[1:], self._options))
                if earlier.value != value:
                    table.replaced.add((name, device, earlier.value))
                table.cells[name, device] = cell

    def find_change(self, stored: StoredRows, *, is_resumed: bool) -> ChangedValue | None:
        """Return a stored attribute that the inputs would change, or None if there is none."""
        for target, table in self._tables.items():

            def first_change(
                pages: Iterator[Tablet], table: _TableAttributes = table
            ) -> tuple[_AttributeCell, str, bytes] | None:
                for name, device, value in _stored_attributes(pages):
                    cell = table.cells.get((name, device))
                    is_own = is_resumed and (name, device, value) in table.replaced
                    if cell is not None and cell.value != value and not is_own:
                        return cell, name, value
                return None

            # A tablet without one of the tags writes null to it.
            tags = {name: {*values, ""} for name, values in table.tags.items()}
            if found := stored.read_devices(target, tags, first_change):
                return _change(*found)
        return None


def _stored_attributes(pages: Iterator[Tablet]) -> Iterator[tuple[str, int, bytes]]:
    """Yield the name, the device's hash and the value of each attribute that is not null."""
    for page in pages:
        devices = device_hashes(page).tolist()
        for index in _attribute_indexes(page):
            name = page.shape.measurements[index]
            values = zip(devices, page.columns[index].tolist(), strict=True)
            yield from ((name, device, value) for device, value in values if value is not None)


def _change(cell: _AttributeCell, name: str, old_value: bytes) -> ChangedValue:
    """Read the row of a cell again, to describe how it changes an attribute."""
    batch = next(cell.input.batches(InputScan(start=cell.position, names_stored_tables=True)))
    tablet, origin = next(pair for pair in zip(batch.tablets, batch.origins, strict=True) if cell.row in pair[1].rows)
    row = take_rows(tablet, np.flatnonzero(origin.rows == cell.row))
    column = tablet.shape.measurements.index(name)
    return ChangedValue(cell.input, cell.position, cell.row, row, column, Column.of(DataType.TEXT, [old_value]))
