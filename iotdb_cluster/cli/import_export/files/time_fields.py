"""Reads the times that a row has besides its own, such as the end of an event, by the rule of the time column."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.codes import is_code_name
from iotdb_cluster.cli.import_export.files.column_roles import CellShape, classify_cells, sample_cells
from iotdb_cluster.cli.import_export.files.date_orders import choose_order
from iotdb_cluster.cli.import_export.files.day_ends import have_offsets
from iotdb_cluster.cli.import_export.files.headers import parse_header, stated_time_units
from iotdb_cluster.cli.import_export.files.layout import FileLayout
from iotdb_cluster.cli.import_export.files.options import DataFileError, DateOrder
from iotdb_cluster.cli.import_export.files.packed_dates import packed_form
from iotdb_cluster.cli.import_export.files.records import PartCells
from iotdb_cluster.cli.import_export.files.repeated_hour import repeat_shifts
from iotdb_cluster.cli.import_export.files.stated_orders import orders_in_headers
from iotdb_cluster.cli.import_export.files.time_reader import ParsedTimes, TimeColumns, TimeReader
from iotdb_cluster.cli.import_export.files.times import (
    DateUse,
    TimeEvidence,
    TimeRule,
    add_time_evidence,
    parse_times,
    recent_unit,
)
from iotdb_cluster.cli.import_export.files.values import CellFormat, clean_numeric_cells, to_mask
from iotdb_cluster.cli.import_export.files.zones import header_zone, may_mean
from iotdb_cluster.common.columns import BoolArray, Column, Int64Array
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.value_types import DataType

_PATTERN_ORDERS = {
    "d": DateOrder.DAY,
    "e": DateOrder.DAY,
    "y": DateOrder.YEAR,
    "Y": DateOrder.YEAR,
    "F": DateOrder.YEAR,
}


class FieldTimes(NamedTuple):
    """The times of one column in a part. `shifts` has the distance to the second occurrence of a repeated hour."""

    parsed: ParsedTimes
    is_filled: BoolArray
    shifts: Int64Array


@dataclass(frozen=True, slots=True)
class TimeField:
    """Reads one column of times. In a repeated hour, they follow the time of their row, unless `precedes` is set."""

    reader: TimeReader
    precedes: bool = False

    def parse(self, cells: PartCells, cell_format: CellFormat) -> FieldTimes:
        (index,), columns = self.reader.columns.indexes, list(cells.columns)
        if not pa.types.is_timestamp(columns[index].type):
            columns[index] = clean_numeric_cells(columns[index], cell_format)
        parsed = self.reader.parse(replace(cells, columns=columns))
        rule, per_second = self.reader.rule, PER_SECOND[self.reader.rule.precision]
        shifts = np.zeros(len(parsed.times), np.int64)
        for zone, is_in_zone in parsed.zones:
            if zone.utcoffset(None) is None:
                shifts[is_in_zone] = repeat_shifts(parsed.times[is_in_zone] // per_second, zone) * per_second
        if len(rows := np.flatnonzero(shifts)):
            shifts[rows[have_offsets(parsed.strings.take(rows), rule)]] = 0
        return FieldTimes(parsed, to_mask(pc.is_valid(columns[index])), shifts)

    def resolve(self, field: FieldTimes, row_times: Int64Array) -> Int64Array:
        """Return the times, each with the occurrence that is next to the row's time on the side of the column."""
        first, second = field.parsed.times, field.parsed.times + field.shifts
        return np.where(second <= row_times if self.precedes else first < row_times, second, first)

    def convert(self, cells: PartCells, cell_format: CellFormat, row_times: Int64Array) -> tuple[Column, BoolArray]:
        """Return the column to store, and a mask of the invalid cells."""
        field = self.parse(cells, cell_format)
        valid = field.parsed.valid
        return Column(DataType.INT64, self.resolve(field, row_times), valid), field.is_filled & ~valid


def field_reader(layout: FileLayout, row_reader: TimeReader, index: int) -> TimeReader:
    """Return the reader of the row's time, applied to another column. Only a zone in its header overrides that."""
    time, rule, options = row_reader.columns, row_reader.rule, row_reader.options
    columns = TimeColumns((index,), (layout.names[index],), time.zone, time.zone_header, words=time.words)
    if time.packed and time.packed == packed_form(sample_cells(layout, index), has_clock=time.packed.clock_digits > 0):
        columns = replace(columns, packed=time.packed)
    stated = header_zone(layout, (index,), options)
    is_own_zone = stated is not None and stated != header_zone(layout, time.indexes, options)
    if stated is not None and is_own_zone and not (options.zone_given and may_mean(stated, options.zone)):
        columns, rule = replace(columns, zone=None), replace(rule, zone=stated)
    if first_part := re.search("%([deyYFmbBD])", rule.pattern):
        rule = replace(rule, order=_PATTERN_ORDERS.get(first_part[1], DateOrder.MONTH))
    return replace(row_reader, columns=columns, rule=rule, counted_days={})


def _shares_order(reader: TimeReader, dates: Mapping[str, DateUse]) -> bool:
    """Return whether dates such as 3/4/2021 are written like those of the time column."""
    choice = reader.order_choice
    if reader.options.date_order or reader.options.time_pattern or reader.columns.packed:
        return True
    return choice is not None and re.sub(r"\w+", "0", choice.example) == re.sub(r"\w+", "0", next(iter(dates)))


def fitted_rule(layout: FileLayout, reader: TimeReader, evidence: TimeEvidence) -> TimeRule:
    """Complete the rule of a `field_reader` where the time column says nothing about a column's cells.

    Raise `DataFileError` if the order of its dates is doubtful.
    """
    rule, (index,), name = reader.rule, reader.columns.indexes, reader.columns.names[0]
    is_arbitrary = reader.order_choice is not None and reader.order_choice.is_arbitrary
    if evidence.dates and (is_arbitrary or not _shares_order(reader, evidence.dates)):
        choice = choose_order(evidence.dates, name, orders_in_headers(layout, (index,)), (), is_packed=False)
        rule = replace(rule, order=choice.order)
    if evidence.numbers and parse_header(name).declared is None:
        units = (recent_unit(evidence), *stated_time_units(layout.headers_of((index,))), rule.number_unit)
        rule = replace(rule, number_unit=next(filter(None, units), ""), compact=evidence.compact == evidence.numbers)
    return rule


def reader_of_times(
    layout: FileLayout, row_reader: TimeReader, index: int, cells: Collection[str], *, has_local_rows: bool
) -> TimeReader | None:
    """Return the reader for a column with these distinct cells, if they are times that the file's rule explains."""
    shaped = _count_times(layout, row_reader.columns.indexes, index, cells)
    if not cells or (2 * shaped < len(cells) and not row_reader.rule.pattern):
        return None
    try:
        reader = field_reader(layout, row_reader, index)
        strings = reader.columns.join([pa.array(list(cells), pa.string())])
        has_header_zone = header_zone(layout, (index,), reader.options) is not None
    except DataFileError:  # its zone is ambiguous, so only its text is certain
        return None

    if not (reader.rule.pattern and _are_mostly_times(strings, reader.rule)):
        reader = replace(reader, rule=replace(reader.rule, pattern=""))
        if 2 * shaped < len(cells) or not any(
            _are_mostly_times(strings, replace(reader.rule, order=order)) for order in DateOrder
        ):
            return None
    add_time_evidence(strings, evidence := TimeEvidence())
    if evidence.dates and not _shares_order(reader, evidence.dates):
        return None
    is_other_clock = "local" in layout.names[index].lower() and not reader.options.zone_given
    has_zone = not evidence.without_zone or has_header_zone or reader.options.zone_given
    return reader if has_zone or (has_local_rows and not is_other_clock) else None


def _count_times(layout: FileLayout, time: Sequence[int], index: int, cells: Collection[str]) -> int:
    """Count the cells that have a date and a time of day, or only a date in a form that the time column has."""
    forms = set()
    if len(time) == 1 and not is_code_name(layout.names[index]):  # the firmware 1.2.10 looks like a date
        forms = {re.sub(r"\w", "0", cell) for cell in sample_cells(layout, time[0])}
    shapes = {cell: classify_cells([cell]) for cell in cells}
    return sum(
        shape is CellShape.DATETIME or (shape is CellShape.DATE and re.sub(r"\w", "0", cell) in forms)
        for cell, shape in shapes.items()
    )


def _are_mostly_times(strings: Any, rule: TimeRule) -> bool:
    return 2 * int(parse_times(strings, rule)[1].sum()) >= len(strings)
