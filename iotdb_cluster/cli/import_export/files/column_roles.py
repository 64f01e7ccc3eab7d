"""Classifies the columns of a file by their first cells, and resolves the column names in options."""

from __future__ import annotations

import re
import shlex
from collections import Counter
from collections.abc import Sequence
from enum import IntEnum

from iotdb_cluster.cli.import_export.files.decisions import is_majority
from iotdb_cluster.cli.import_export.files.headers import (
    allows_packed_dates,
    is_time_of_day_header,
    mentions_time,
    packed_clock_digits,
    parse_header,
)
from iotdb_cluster.cli.import_export.files.layout import FileLayout
from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.cli.import_export.files.packed_dates import packed_form
from iotdb_cluster.cli.import_export.files.paths import is_series_path
from iotdb_cluster.cli.import_export.files.times import NEXT_DAY
from iotdb_cluster.tables.catalog import HIDDEN_TIME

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
    listed = ", ".join(name or "(no name)" for name in names if name != HIDDEN_TIME)
    raise DataFileError(f"{option} {text}: the columns are {listed}")


def column_reference(layout: FileLayout, index: int) -> str:
    """Return the name of a column for an option, or its number if the name would not select it."""
    name = layout.names[index]
    is_usable = layout.names.count(name) == 1 and re.fullmatch(r"[^-,='][^,=']*", name)
    return name if is_usable else str(index + 1)


def time_option(layout: FileLayout, indexes: Sequence[int]) -> str:
    """Return the option that makes these columns the time."""
    return f"--time {shlex.quote(','.join(column_reference(layout, index) for index in indexes))}"


def classify_columns(layout: FileLayout) -> list[CellShape]:
    return [_classify_column(name, sample_cells(layout, index)) for index, name in enumerate(layout.names)]


def _classify_column(name: str, cells: Sequence[str]) -> CellShape:
    """Classify a column by its cells, and by its name if they leave a doubt."""
    shape = classify_cells(cells)
    if shape is CellShape.NUMBER and allows_packed_dates(name) and packed_form(cells, has_clock=False):
        return CellShape.DATE
    may_be_clock = shape is CellShape.OTHER and is_time_of_day_header(name)
    if may_be_clock and is_majority(map(_IS_CLOCK_WITH_WORDS.fullmatch, cells)):
        return CellShape.TIME_OF_DAY
    return shape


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


def median_magnitude(layout: FileLayout, index: int) -> float:
    numbers = sorted(abs(float(cell)) for cell in sample_cells(layout, index) if _IS_NUMBER.fullmatch(cell))
    return numbers[len(numbers) // 2] if numbers else float("inf")


def is_unix_time(layout: FileLayout, shapes: Sequence[CellShape], index: int) -> bool:
    return shapes[index] is CellShape.NUMBER and median_magnitude(layout, index) >= _UNIX_TIME_MIN


def has_full_times(layout: FileLayout, shapes: Sequence[CellShape], index: int) -> bool:
    """Return whether a column has dates with times of day, or Unix times under a name that mentions time."""
    is_named = mentions_time(layout.names[index].rstrip("0123456789"))
    return shapes[index] is CellShape.DATETIME or (is_named and is_unix_time(layout, shapes, index))


def is_export_header(names: Sequence[str]) -> bool:
    """Return whether this is the header of an export. Then quoted cells are strings, and NaN is a value."""
    plain = [parse_header(name).text for name in names]
    if len(plain) < 2 or plain[0] != "Time":
        return False
    return plain[1] == "Device" or all(map(is_series_path, plain[1:]))
