"""Turns a table with a row per day and a column per interval into one with a row per interval."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.column_roles import (
    CellShape,
    classify_cells,
    is_export_header,
)
from iotdb_cluster.cli.import_export.files.headers import date_parts, declared_categories, is_complete_date
from iotdb_cluster.cli.import_export.files.input_table import InputPart, InputTable, ProgressCallback
from iotdb_cluster.cli.import_export.files.layout import SAMPLE_ROWS, FileLayout
from iotdb_cluster.cli.import_export.files.options import DataFileError, NoRecords, Options
from iotdb_cluster.cli.import_export.files.records import PartCells, plain_strings
from iotdb_cluster.cli.import_export.files.rounding import SERIAL_NUMBER_MIN, is_identifier_name
from iotdb_cluster.cli.import_export.files.tags import is_tag_name
from iotdb_cluster.cli.import_export.files.times import NEXT_DAY
from iotdb_cluster.cli.import_export.files.values import CellFormat, clean_numeric_cells, to_mask
from iotdb_cluster.common.time_units import DAY_MINUTES

CLOCK_COLUMN, VALUE_COLUMN = "clock", "value"
CLOCK_HEADERS_MIN = 3
_REPEATED_MINUTES_MAX = 60  # when daylight saving time ends
_CLOCK = r"(\d{1,2})[:h](\d\d)(?::00)?(?:\s?([AaPp])\.?[Mm]\.?)?"
_CLOCK_HEADER = re.compile(rf"(\D*?){_CLOCK}(?:\s*(?:to|bis|[-–~])\s*{_CLOCK})?(\D*)")
_PACKED_HEADER = re.compile(r"(\D*)([0-2]\d)(00|15|30|45)(\D*)")
_NUMBERED_HEADER = re.compile(r"(\D*)(\d{1,3})(\D*)")
# With any other word, such as `sensor`, numbered columns are different series.
_INTERVAL_WORD = re.compile(r"(?i)|h|he|hh|hr|hour|hour ending|hora|heure|ora|stunde|period|periodo|interval|sp|qh")
_ENERGY_WORD = re.compile(r"(?i)[kmg]?(?:wh?|varh?)")
_STEP_MINUTES = {count + extra * count // 24: DAY_MINUTES // count for count in (24, 48, 96) for extra in (0, 1)}
_MIDNIGHT = r"[ T]0?0:00(?::00(?:\.0+)?)? *$"
_DAILY_NAME = re.compile(
    r"(?i)total|(?<![a-z])(?:summ?[ae]?|(?:min|max)(?:imum)?|peak|mean|av(?:g|erage)|count)(?![a-z])"
)
_RECURRING_DAYS_MIN = 3  # the last day of a sample may be incomplete


class _Header(NamedTuple):
    """A header that names an interval. `word` is the text around its number or time."""

    column: int
    word: str
    number: int  # minutes since midnight, or the number of the interval


class _Intervals(NamedTuple):
    """The time of day of each interval, and the columns that hold them, by the name of their series."""

    clocks: list[str]
    series: dict[str, list[int]]


def _word(before: str, after: str) -> str:
    return " ".join(re.findall(r"[^\W_]+", f"{before} {after}"))


def _clock_header(index: int, name: str) -> _Header | None:
    if match := _CLOCK_HEADER.fullmatch(name):
        hour = int(match[2]) if not match[4] else int(match[2]) % 12 + 12 * (match[4] in "Pp")
        return _Header(index, _word(match[1], match[8]), hour * 60 + int(match[3]))
    return None


def _by_word(headers: Sequence[_Header | None]) -> dict[str, list[_Header]]:
    groups: dict[str, list[_Header]] = {}
    for header in filter(None, headers):
        groups.setdefault(header.word, []).append(header)
    return groups


def _divides_day(clocks: Sequence[_Header]) -> bool:
    """Return whether there are enough times of day. Ratios such as 1:10, 1:20 and 1:50 would all be in one hour."""
    return len(clocks) >= CLOCK_HEADERS_MIN and len({header.number // 60 for header in clocks}) > 1


def _minutes_by_word(names: Sequence[str]) -> dict[str, list[_Header]]:
    """Return the groups of headers that divide a day, with the time of each in minutes."""
    clocks = _by_word([_clock_header(index, name) for index, name in enumerate(names)])
    if groups := {word: group for word, group in clocks.items() if _divides_day(group)}:
        return groups
    packed = [
        match and _Header(index, _word(match[1], match[4]), int(match[2]) * 60 + int(match[3]))
        for index, match in enumerate(map(_PACKED_HEADER.fullmatch, names))
    ]
    if groups := {word: group for word, group in _by_word(packed).items() if len(group) in _STEP_MINUTES}:
        return groups
    numbered = [
        match and _Header(index, _word(match[1], match[3]), int(match[2]))
        for index, match in enumerate(map(_NUMBERED_HEADER.fullmatch, names))
    ]
    return {
        word: [header._replace(number=header.number * _STEP_MINUTES[len(group)]) for header in group]
        for word, group in _by_word(numbered).items()
        if len(group) in _STEP_MINUTES
        and (_INTERVAL_WORD.fullmatch(word) or _ENERGY_WORD.fullmatch(word))
        and sorted(header.number for header in group) in (list(range(first, len(group) + first)) for first in (0, 1))
    }


def _clock(minute: int) -> str:
    return f"{minute // 60:02}:{minute % 60:02}"


def _clocks(minutes: list[int]) -> list[str]:
    """Return the time of day of each interval. Those of a day that continues past midnight get `NEXT_DAY`."""
    if minutes[-1] == 0 and 0 < minutes[0] < minutes[-2]:  # the last interval ends at midnight
        minutes = [*minutes[:-1], DAY_MINUTES]
    clocks = list(map(_clock, minutes))
    steps = [later - earlier for earlier, later in pairwise(minutes)]
    restarts = [index for index, step in enumerate(steps, 1) if step < -_REPEATED_MINUTES_MAX]
    if len(restarts) != 1 or minutes[-1] > minutes[0]:
        return clocks
    restart = restarts[0]
    # A day that starts in the evening is often named after its end. After a long gap, the clock may have 12 hours.
    if minutes[0] > DAY_MINUTES // 2 or steps[restart - 1] + DAY_MINUTES > max(steps):
        raise DataFileError(
            f"the column for {clocks[restart]} follows that for {clocks[restart - 1]}, so it is unclear to which day "
            "each belongs: if all are on the row's date, sort them by a 24-hour clock; otherwise use --wide to store "
            "each column as a series with one value per day"
        )
    return [*clocks[:restart], *(clock + NEXT_DAY for clock in clocks[restart:])]


def _intervals(groups: dict[str, list[_Header]]) -> _Intervals:
    minutes, *others = ([header.number for header in group] for group in groups.values())
    if any(other != minutes for other in others):
        raise DataFileError(
            f"the columns for {' and '.join(map(repr, groups))} divide the day differently: split the file, or use "
            "--wide to store each column as a series with one value per day"
        )
    series = {
        VALUE_COLUMN if _INTERVAL_WORD.fullmatch(word) else word: [header.column for header in group]
        for word, group in groups.items()
    }
    return _Intervals(_clocks(minutes), series)


@dataclass(frozen=True)
class _DayLayout:
    """How the columns of a day's row become rows. The other columns come first, then the clock and the series."""

    width: int
    intervals: _Intervals
    others: Sequence[int]
    dates: Collection[int]
    daily: Collection[int]  # other columns that measure the whole day, and so go only into its first row
    nulls: tuple[str, ...]

    def unpivot(self, cells: PartCells) -> tuple[list[Any], list[int]]:
        """Return the columns with a row for each interval that has a value, and the record of each row."""
        days, count = len(cells.columns[0]), len(self.intervals.clocks)
        series = [_stack([cells.columns[index] for index in group]) for group in self.intervals.series.values()]
        filled = [to_mask(pc.is_valid(clean_numeric_cells(column, CellFormat(nulls=self.nulls)))) for column in series]
        is_kept = np.any(filled, axis=0).reshape(count, days).T
        is_kept[~is_kept.any(axis=1), 0] = True  # its other columns may have values
        day, interval = np.nonzero(is_kept)
        first_rows = pa.array(day, mask=np.diff(day, prepend=-1) == 0)
        columns = [
            self._other_column(index, cells.columns[index]).take(first_rows if index in self.daily else day)
            for index in self.others
        ]
        columns.append(pa.array(self.intervals.clocks, pa.string()).take(interval))
        columns += [column.take(interval * days + day) for column in series]
        records = day if cells.rows is None else np.array(cells.rows, np.int64)[day]
        return columns, records.tolist()

    def _other_column(self, index: int, column: Any) -> Any:
        if index not in self.dates:
            return column
        strings = column if pa.types.is_string(column.type) else plain_strings(column)
        return pc.replace_substring_regex(strings, _MIDNIGHT, "")


def _stack(columns: Sequence[Any]) -> Any:
    if len({column.type for column in columns}) > 1:
        columns = [column if pa.types.is_string(column.type) else plain_strings(column) for column in columns]
    return pa.concat_arrays(columns)


@dataclass(frozen=True)
class _DayPart:
    """A part with a row per interval. The record of a row is that of its whole day."""

    part: InputPart
    layout: _DayLayout

    @property
    def line(self) -> int:
        return self.part.line

    def cells(self, _width: int, /) -> PartCells:
        cells = self.part.cells(self.layout.width)
        columns, records = self.layout.unpivot(cells)
        return PartCells(columns, cells.malformed, records)

    def record(self, row: int) -> tuple[int, str]:
        return self.part.record(row)

    def head(self) -> _DayPart:
        return replace(self, part=self.part.head())


@dataclass(frozen=True)
class _Sample:
    """The first rows of a table with a row per day."""

    layout: FileLayout

    @cached_property
    def columns(self) -> list[list[str]]:
        rows = [row for row in self.layout.sample if len(row) == self.layout.width]
        return [[row[index].strip() for row in rows] for index in range(self.layout.width)]

    def date_columns(self, others: Sequence[int]) -> list[int]:
        """Return the columns with dates; none if a row has a time of day."""
        shapes = {
            index: classify_cells([re.sub(_MIDNIGHT, "", cell) for cell in self.columns[index]]) for index in others
        }
        dates = [index for index, shape in shapes.items() if shape is CellShape.DATE]
        parts = list(date_parts(self.layout.names))
        return dates or (parts if is_complete_date([self.layout.names[index] for index in parts]) else [])

    def measures_day(self, index: int, dates: Sequence[int]) -> bool:
        """Return whether a column has a reading for the whole day, rather than a label of its intervals."""
        name = self.layout.names[index]
        cells = [cell for cell in self.columns[index] if cell]
        if is_identifier_name(name) or is_tag_name(name) or not all(re.fullmatch(r"[+-]?[\d.,]+", c) for c in cells):
            return False
        if not all(cell.isdigit() for cell in cells) or _DAILY_NAME.search(re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name)):
            return True
        if any(int(cell) >= SERIAL_NUMBER_MIN for cell in cells):
            return False
        # A label is constant if the file has one device, and recurs on each day if it has several.
        days = list(zip(*(self.columns[date] for date in dates), strict=True))
        if len(set(days)) == len(days):
            return len(set(cells)) > 1
        return len(set(days)) >= _RECURRING_DAYS_MIN and 2 * len(set(cells)) > len(cells)


def with_row_per_interval(
    table: InputTable, options: Options, stored_columns: Collection[str], tags: Collection[int]
) -> InputTable:
    """Return the table with a row per interval, if it has a row per day and a column per interval.

    It stays as it is with --wide, and if `stored_columns`, those of the target table, include the intervals. `tags`
    are columns of the result that every row needs, even if they look like readings of the whole day.
    """
    names = table.layout.names
    if options.wide or table.tags or is_export_header(names) or declared_categories(names):
        return table
    if not (groups := _minutes_by_word(names)):
        return table
    in_series = {header.column for group in groups.values() for header in group}
    others = [index for index in range(len(names)) if index not in in_series]
    sample = _Sample(table.layout)
    dates = sample.date_columns(others)
    if not dates or any(names[index].lower() in stored_columns for index in in_series):
        return table
    intervals = _intervals(groups)
    new_names = [*(names[index] for index in others), CLOCK_COLUMN, *intervals.series]
    daily = {
        index
        for position, index in enumerate(others)
        if index not in dates and position not in tags and sample.measures_day(index, dates)
    }
    layout = _DayLayout(len(names), intervals, others, dates, daily, options.nulls)

    def parts(progress: ProgressCallback) -> Iterator[InputPart]:
        return (_DayPart(part, layout) for part in table.parts(progress))

    if not sample.columns[0]:
        raise NoRecords("No records!")
    columns, _ = layout.unpivot(PartCells([pa.array(cells, pa.string()) for cells in sample.columns], [], None))
    rows = [[cell or "" for cell in row] for row in zip(*(c[:SAMPLE_ROWS].to_pylist() for c in columns), strict=True)]
    note = f"with a column per interval, from {intervals.clocks[0]} to {intervals.clocks[-1]}"
    return replace(
        table,
        layout=replace(table.layout, names=new_names, sample=rows, units=()),
        parts=parts,
        format_notes=(*table.format_notes, note),
        is_standard=False,
        schema_classes=(),
        clock_column=len(others),
    )
