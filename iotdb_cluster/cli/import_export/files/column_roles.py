"""Finds the columns that make up the time, and resolves the column names in options."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from enum import IntEnum

from iotdb_cluster.cli.import_export.files.headers import (
    allows_numeric_times,
    allows_packed_dates,
    date_parts,
    declared_categories,
    is_complete_date,
    is_date_header,
    is_time_header,
    is_time_of_day_header,
    mentions_time,
    packed_clock_digits,
    parse_header,
    time_rank,
)
from iotdb_cluster.cli.import_export.files.layout import FileLayout
from iotdb_cluster.cli.import_export.files.options import DataFileError, Options
from iotdb_cluster.cli.import_export.files.packed_dates import packed_form
from iotdb_cluster.cli.import_export.files.paths import is_series_path
from iotdb_cluster.cli.import_export.files.times import NEXT_DAY
from iotdb_cluster.cli.import_export.files.zones import ZONE_ABBREVIATIONS
from iotdb_cluster.tables.catalog import Category

_CLOCK = r"\d{1,2}(?:[:.h]\d{2}|\s?(?:[AaPp]\.?[Mm]|Uhr))(?:[:.]\d{2}(?:[.,]\d+)?)?(?:\s?[AaPp]\.?[Mm]\.?)?"
_DAY = r"(?:19|20)\d\d(?:0[1-9]|1[0-2])(?:0[1-9]|[12]\d|3[01])"
_DATE = (
    r"(?:\d{4}[-/年]\s?\d{1,2}(?:[-/月]\s?\d{1,2}日?)?月?|\d{4}\.\d{1,2}\.\d{1,2}"
    r"|\d{4}[- ]?Q[1-4]|\d{4}-?W\d{2}(?:-?[1-7])?|\d{4}-[0-3]\d\d|\d{4}[- ][^\W\d]{3,12}"
    r"|\d{1,2}[-/.]\d{1,2}[-/.](?:\d{4}|\d{2})"
    r"|(?:[^\W\d]{2,9}\.?,? )?\d{1,2}\.?[-/ ]?[^\W\d]{3,12}\.?[-/, ]+\d{2,4}"
    r"|[^\W\d]{3,12}\.?[- ]\d{1,2}(?:, ?| |-)\d{4}"
    rf"|{_DAY})"
)
_DAY_AND_HOUR = rf"{_DAY}(?:[01]\d|2[0-3])"
_IS_DATE = re.compile(_DATE)
_IS_CLOCK = re.compile(rf"{_CLOCK}(?:{re.escape(NEXT_DAY)})?")
_IS_DATETIME = re.compile(rf"{_DATE}(?:[T ,_]+{_CLOCK}|T\d{{1,2}}).*|{_DAY}[T_ -]?\d{{4}}(?:\d\d)?Z?|{_DAY_AND_HOUR}")
_IS_CLOCK_WITH_WORDS = re.compile(
    r"(?:[^\W\d]\D{0,7})?\d{1,2}:\d\d(?::\d\d(?:[.,]\d+)?)?\s?(?:[^\W\d]\D{0,7})?(?:\+[\d:]+)?"
)
_IS_NUMBER = re.compile(r"-?\d+(?:\.\d*)?(?:[eE][+-]?\d+)?")
_UNIX_TIME_MIN = 1e8  # 1973 in seconds
_CLOCK_NUMBER_MAX = 240_000  # hhmmss


class CellShape(IntEnum):
    """The apparent content of a column: numbers, times of day, dates, dates with times, or something else."""

    OTHER = 0
    NUMBER = 1
    TIME_OF_DAY = 2
    DATE = 3
    DATETIME = 4


def classify_cells(cells: Sequence[str]) -> CellShape:
    """Classify a column by the shape that most of its non-empty cells have."""
    filled = Counter(cell.strip() for cell in cells if cell.strip())
    for shape, pattern in (
        (CellShape.DATETIME, _IS_DATETIME),
        (CellShape.DATE, _IS_DATE),
        (CellShape.TIME_OF_DAY, _IS_CLOCK),
        (CellShape.NUMBER, _IS_NUMBER),
    ):
        if filled and sum(count for cell, count in filled.items() if pattern.fullmatch(cell)) * 2 > filled.total():
            return shape
    times = _IS_DATETIME, _IS_DATE, _IS_NUMBER
    if sum(count for cell, count in filled.items() if any(form.fullmatch(cell) for form in times)) * 2 > filled.total():
        return CellShape.NUMBER  # dates and numbers mixed
    return CellShape.OTHER


def resolve_column(text: str, names: Sequence[str], option: str) -> int:
    """Return the index of the column that an option gives by name or by number, counted from 1."""
    plain = [parse_header(name).text for name in names]
    for spellings in (names, plain, [name.lower() for name in plain]):
        search_name = text.lower() if spellings is not names and spellings is not plain else text
        if search_name in spellings:
            return list(spellings).index(search_name)
    if text.isdecimal() and 0 < int(text) <= len(names):
        return int(text) - 1
    raise DataFileError(f"{option} {text}: the columns are {', '.join(name or '(no name)' for name in names)}")


def classify_columns(layout: FileLayout) -> list[CellShape]:
    return [_classify_column(name, sample_cells(layout, index)) for index, name in enumerate(layout.names)]


def _classify_column(name: str, cells: Sequence[str]) -> CellShape:
    """Classify a column by its cells, and by its name if they leave a doubt."""
    shape = classify_cells(cells)
    if shape is CellShape.NUMBER and allows_packed_dates(name) and packed_form(cells, has_clock=False):
        return CellShape.DATE
    may_be_clock = shape is CellShape.OTHER and is_time_of_day_header(name)
    if may_be_clock and 2 * sum(bool(_IS_CLOCK_WITH_WORDS.fullmatch(cell)) for cell in cells) > len(cells):
        return CellShape.TIME_OF_DAY
    return shape


def find_time_columns(layout: FileLayout, shapes: Sequence[CellShape], options: Options) -> tuple[int, ...]:
    """Return the columns that make up the time, in order. A column's name counts for more than its values."""
    if options.time:
        return tuple(resolve_column(text, layout.names, "--time") for text in options.time)
    if is_export_header(layout.names):
        return (0,)
    for index, category in declared_categories(layout.names).items():
        if category is Category.TIME:
            return (index,)
    names = [parse_header(name).text for name in layout.names]
    ranks = {index: rank for index, name in enumerate(names) if (rank := time_rank(name)) is not None}
    ranked = sorted(ranks, key=ranks.__getitem__)
    complete = [
        index
        for index in ranked
        if shapes[index] is CellShape.DATETIME
        or (allows_numeric_times(names[index]) and _is_unix_time(layout, shapes, index))
    ]
    date = _date_and_clock(layout, shapes, [index for index in ranked if shapes[index] is CellShape.DATE])
    if complete and (is_time_header(names[complete[0]]) or len(date) < 2):
        return (complete[0],)
    if len(date) > 1 or (date and is_time_header(names[date[0]])):
        return date
    guessed = _guess_time_columns(layout, shapes, date)
    named_time = next((index for index in ranked if is_time_header(names[index]) and sample_cells(layout, index)), None)
    if named_time is not None and named_time not in guessed and shapes[named_time] is not CellShape.TIME_OF_DAY:
        if guessed and not date and not (len(guessed) > 2 and shapes[named_time] is CellShape.OTHER):
            raise DataFileError(
                f"both {names[named_time]} and {names[guessed[0]]} may be the time of the row: "
                f"use --time '{names[named_time]}' or --time '{','.join(names[index] for index in guessed)}'"
            )
        return guessed or (named_time,)
    numbers = [index for index in ranked if shapes[index] is CellShape.NUMBER and allows_numeric_times(names[index])]
    unreadable = [
        index
        for index in ranked
        if allows_numeric_times(names[index]) and re.search(r"\d", "".join(sample_cells(layout, index)))
    ]
    indexes = guessed or tuple(numbers[:1]) or tuple(date_parts(names)) or tuple(unreadable[:1])
    if not indexes:
        raise DataFileError(f"no time column was found among {', '.join(names)}: use --time NAME")
    return indexes


def _guess_time_columns(
    layout: FileLayout, shapes: Sequence[CellShape], named_date: tuple[int, ...]
) -> tuple[int, ...]:
    """Guess the time columns of a table that has none with a well-known name."""
    names = layout.names
    full = [
        index
        for index, shape in enumerate(shapes)
        if shape is CellShape.DATETIME or (mentions_time(names[index]) and _is_unix_time(layout, shapes, index))
    ]
    if len(full) > 1:
        choice = ", ".join(names[index] for index in full)
        raise DataFileError(f"{choice} all contain times: select the time column, such as --time '{names[full[0]]}'")
    parts = tuple(date_parts(names))
    if is_complete_date([names[index] for index in parts]):
        clocks = [index for index, name in enumerate(names) if is_time_of_day_header(name)]
        clocks += _clocks_named_by_zone(layout, parts)
        parts += tuple(
            index for index in clocks if shapes[index] is CellShape.TIME_OF_DAY or is_packed_clock(layout, index)
        )[:1]
    if full or named_date or len(parts) > 2:
        return tuple(full) or named_date or parts
    dates = [index for index, shape in enumerate(shapes) if shape is CellShape.DATE]
    return _date_and_clock(layout, shapes, dates) or (parts if len(parts) > 1 else ())


def _date_and_clock(layout: FileLayout, shapes: Sequence[CellShape], dates: Sequence[int]) -> tuple[int, ...]:
    """Return the first of these date columns, and the column with its time of day if there is one."""
    if not dates:
        return ()
    date = next((index for index in dates if is_date_header(layout.names[index])), dates[0])
    date = next((index for index in dates if is_time_header(layout.names[index])), date)
    clocks = [
        index
        for index, name in enumerate(layout.names)
        if is_time_of_day_header(name)
        and (
            shapes[index] is CellShape.TIME_OF_DAY
            or (shapes[index] is CellShape.NUMBER and _median(layout, index) <= _CLOCK_NUMBER_MAX)
        )
    ]
    clocks += [
        index
        for index, shape in enumerate(shapes)
        if shape is CellShape.TIME_OF_DAY and ":" in sample_cells(layout, index)[0]
    ]
    clocks += [index for index in _clocks_named_by_zone(layout, [date]) if is_packed_clock(layout, index)]
    return (date, clocks[0]) if clocks else (date,)


def _clocks_named_by_zone(layout: FileLayout, date: Sequence[int]) -> list[int]:
    """Return the column after the date, if it has a name such as MST and tells rows of one day apart."""
    index = max(date) + 1
    if index >= layout.width or layout.names[index] not in ZONE_ABBREVIATIONS:
        return []
    times = [tuple(row[column] for column in (*date, index)) for row in layout.sample if index < len(row)]
    return [index] if len({time[:-1] for time in times}) < len(set(times)) == len(times) else []


def is_packed_clock(layout: FileLayout, index: int) -> bool:
    """Return whether a column has times of day without separators, such as 930 for 09:30, instead of hours."""
    cells = sample_cells(layout, index)
    numbers = [cell.partition(".")[0] for cell in cells if re.fullmatch(r"[0-9]{1,6}(?:\.0)?|[0-9]{5,6}\.\d+", cell)]
    if 2 * len(numbers) <= len(cells):
        return False
    if packed_clock_digits(layout.names[index]):
        return True
    return sum(len(number) > 2 for number in numbers) * 10 > len(numbers) and all(
        int(number) % 100 < 60 for number in numbers
    )


def sample_cells(layout: FileLayout, index: int) -> list[str]:
    return [row[index].strip() for row in layout.sample if index < len(row) and row[index].strip()]


def _median(layout: FileLayout, index: int) -> float:
    numbers = sorted(abs(float(cell)) for cell in sample_cells(layout, index) if _IS_NUMBER.fullmatch(cell))
    return numbers[len(numbers) // 2] if numbers else float("inf")


def _is_unix_time(layout: FileLayout, shapes: Sequence[CellShape], index: int) -> bool:
    return shapes[index] is CellShape.NUMBER and _median(layout, index) >= _UNIX_TIME_MIN


def is_export_header(names: Sequence[str]) -> bool:
    """Return whether this is the header of an export. Then quoted cells are strings, and NaN is a value."""
    plain = [parse_header(name).text for name in names]
    if len(plain) < 2 or plain[0] != "Time":
        return False
    return plain[1] == "Device" or all(map(is_series_path, plain[1:]))
