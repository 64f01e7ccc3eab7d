"""Reads times that are written as intervals, such as `2024-03-01 00:00 to 2024-03-01 00:15`, as their start."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.column_roles import (
    CellShape,
    classify_cells,
    classify_columns,
    is_export_header,
    resolve_column,
)
from iotdb_cluster.cli.import_export.files.headers import (
    declared_categories,
    is_time_header,
    is_time_of_day_header,
    parse_header,
)
from iotdb_cluster.cli.import_export.files.input_table import InputPart, InputTable, ProgressCallback
from iotdb_cluster.cli.import_export.files.layout import FileLayout
from iotdb_cluster.cli.import_export.files.options import Options
from iotdb_cluster.cli.import_export.files.records import PartCells

_BLANK = "[ \u00a0]"
_CLOCK = rf"\d{{1,2}}:\d\d(?::\d\d)?(?:{_BLANK}?[AaPp][Mm])?"
# Python and Arrow both read these. The first group is the start, and the second the end.
_SPACED = rf"^(.*?\d.*?){_BLANK}+(?:to|until|bis|à|-|–|—|~){_BLANK}+(.*\d.*)$"
_ISO = r"^(.?\d{4}-\d\d-\d\d[^/]*)/(\d{4}-\d\d-\d\d.*|P\w+)$"
_CLOCKS = rf"^((?:.*[ T]|\x01)?{_CLOCK})[-–~]({_CLOCK})$"
_OFFSETS_MAX = 2  # `10:00-05:00` has a UTC offset, of which a file has one for summer and one for winter


@dataclass(frozen=True)
class _IntervalPart:
    """A part in which one column has only the start of each interval."""

    part: InputPart
    index: int
    pattern: str

    @property
    def line(self) -> int:
        return self.part.line

    def cells(self, width: int) -> PartCells:
        cells = self.part.cells(width)
        columns = list(cells.columns)
        if pa.types.is_string(columns[self.index].type):
            columns[self.index] = pc.replace_substring(
                pc.replace_substring_regex(columns[self.index], self.pattern, r"\1"), "\xa0", " "
            )
        return replace(cells, columns=columns)

    def record(self, row: int) -> tuple[int, str]:
        return self.part.record(row)

    def head(self) -> _IntervalPart:
        return replace(self, part=self.part.head())


def _interval_form(cells: Sequence[str]) -> tuple[str, CellShape] | None:
    """Return the pattern that most cells match and the shape of their starts, if they are intervals."""
    for pattern in (_SPACED, _ISO, _CLOCKS):
        matches = [match for cell in cells if (match := re.match(pattern, cell))]
        if 2 * len(matches) <= len(cells):
            continue
        starts, ends = ([match[group] for match in matches] for group in (1, 2))
        has_times = pattern == _ISO or classify_cells(ends) >= CellShape.TIME_OF_DAY
        is_offset = pattern == _CLOCKS and len(set(ends)) <= _OFFSETS_MAX and not set(ends) & set(starts[1:2])
        if has_times and not is_offset and (shape := classify_cells(starts)) >= CellShape.TIME_OF_DAY:
            return pattern, shape
    return None


def _column_cells(layout: FileLayout, index: int) -> list[str]:
    return [row[index].strip().replace("\xa0", " ") for row in layout.sample if index < len(row) and row[index].strip()]


def _gives_time(layout: FileLayout, index: int, shape: CellShape) -> bool:
    """Return whether a column of intervals is needed for the time of the rows, unlike the hours of a shift."""
    others = {other: kind for other, kind in enumerate(classify_columns(layout)) if other != index}
    dates = [other for other, kind in others.items() if kind is CellShape.DATE]
    if is_time_header(layout.names[index]):
        return True
    if CellShape.DATETIME in others.values() or any(
        is_time_header(layout.names[other]) for other in others.keys() - dates
    ):
        return False
    if shape is not CellShape.TIME_OF_DAY:
        return not dates or (shape is CellShape.DATETIME and CellShape.TIME_OF_DAY not in others.values())
    days = _column_cells(layout, dates[0]) if dates else []
    is_needed = len(set(days)) < len(days) or is_time_of_day_header(layout.names[index])
    return is_needed and CellShape.TIME_OF_DAY not in others.values()


def with_interval_starts(table: InputTable, options: Options) -> InputTable:
    """Return the table with the start of each interval in its time column, if that has intervals."""
    layout = table.layout
    if is_export_header(layout.names) or declared_categories(layout.names) or "%" in (options.time_format or ""):
        return table
    chosen = [resolve_column(text, layout.names, "--time") for text in options.time]
    for index in chosen or range(layout.width):
        has_separator = any(
            re.search(r"\d.*[-–—~/ \xa0].*\d", row[index]) for row in layout.sample[:5] if index < len(row)
        )
        if not has_separator or parse_header(layout.names[index]).declared is not None:
            continue
        form = _interval_form(_column_cells(layout, index))
        if form is not None and (chosen or _gives_time(layout, index, form[1])):
            return _with_starts(table, index, form[0])
    return table


def _with_starts(table: InputTable, index: int, pattern: str) -> InputTable:
    def parts(progress: ProgressCallback) -> Iterator[InputPart]:
        return (_IntervalPart(part, index, pattern) for part in table.parts(progress))

    sample = [
        [
            re.sub(pattern, r"\1", cell.strip().replace("\xa0", " ")) if position == index else cell
            for position, cell in enumerate(row)
        ]
        for row in table.layout.sample
    ]
    notes = (*table.format_notes, "each interval at its start")
    return replace(
        table, layout=replace(table.layout, sample=sample), parts=parts, format_notes=notes, is_standard=False
    )
