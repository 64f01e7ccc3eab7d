"""Reads the names of devices from a text file, a CSV file or a workbook. It asks instead of guessing the column."""

from __future__ import annotations

import csv
import io
import re
import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from iotdb_cluster.cli.import_export.files.formats.workbooks import is_workbook, sheet_labels, sheet_names
from iotdb_cluster.cli.import_export.files.formulas import unescape_texts
from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.cli.import_export.files.sources import read_text
from iotdb_cluster.common.secrets import is_secret, user_name_problem
from iotdb_cluster.common.warning_text import WarningText

SECRETS_HEADER = ["user", "secret"]
TITLE_ROWS_MAX = 30  # above the header
_DELIMITERS = ",;\t|"
_DELIMITER_LINE = re.compile(r'\A"?sep=.\S*')  # Excel's
_USUAL_HEADER = re.compile(r"(?:device|unit|meter|user|serial|name|id)s?(?:[ _-]?(?:id|name|number))?", re.IGNORECASE)
_TEXT_FORMULA = re.compile(r'="(.*)"')  # keeps a spreadsheet from converting a code to a number
_DAMAGED = re.compile(r"\d(?:[.,]\d+)?[eE]\+\d+|#[A-Z/0]+[!?]|#N/A")  # a rounded number, or the error of a formula


class ListRow(NamedTuple):
    """A row that is not empty, with its cells stripped of white space."""

    line: int
    cells: list[str]

    def cell(self, index: int) -> str:
        return self.cells[index] if index < len(self.cells) else ""

    @property
    def titles(self) -> list[str]:
        """The cells in the form in which headers are compared."""
        return list(map(_title, self.cells))


class DeviceNames(NamedTuple):
    """The distinct names of a list in their order, and what the user should check about it."""

    names: list[str]
    warnings: list[WarningText]


def _title(text: str) -> str:
    return " ".join(text.replace("_", " ").casefold().split())


def _clean(cell: str) -> str:
    cell = cell.strip("\ufeff\u200b\x1a").strip()
    return formula[1] if (formula := _TEXT_FORMULA.fullmatch(cell)) else cell


def _filled_rows(numbered: Iterable[tuple[int, list[str]]]) -> list[ListRow]:
    rows = (ListRow(line, list(map(_clean, cells))) for line, cells in numbered)
    return [row for row in rows if any(row.cells)]


def _split(text: str, delimiter: str) -> list[ListRow]:
    reader = csv.reader(io.StringIO(text, newline=""), delimiter=delimiter, skipinitialspace=True, strict=True)
    return _filled_rows((reader.line_num, cells) for cells in reader)


def read_tables(path: Path, encoding: str | None = None, *, formula_escape: bool = True) -> Iterator[list[ListRow]]:
    """Yield the sheets of a workbook, or a text file as split by each of its delimiters. Raises DataFileError."""
    if is_workbook(path):
        yield from (_filled_rows(enumerate(sheet_labels(path, sheet), 1)) for sheet in sheet_names(path))
        return
    text = _DELIMITER_LINE.sub("", read_text(path, encoding))
    delimiters = sorted(filter(text.__contains__, _DELIMITERS), key=text.count, reverse=True) or [","]
    errors = []
    for delimiter in delimiters:
        try:
            rows = _split(text, delimiter)
        except csv.Error as error:
            errors.append(error)
        else:
            yield [ListRow(line, unescape_texts(cells)) for line, cells in rows] if formula_escape else rows
    if len(errors) == len(delimiters):
        raise DataFileError(f"it is not valid CSV ({errors[0]}): check its quotes")


def read_names(
    path: Path, column: str | None, *, has_no_header: bool, encoding: str | None, formula_escape: bool = True
) -> DeviceNames:
    """Return the names below the header `column`, or those of the only column. Raises DataFileError."""
    tables = [rows for rows in read_tables(path, encoding, formula_escape=formula_escape) if rows]
    if not tables:
        raise DataFileError("it is empty")
    if column is None and any(rows[0].titles == SECRETS_HEADER for rows in tables):
        column = SECRETS_HEADER[0]

    if column is None:
        candidates = [_only_column(rows, has_no_header) for rows in tables]
    else:
        candidates = [cells for rows in tables if (cells := _below_header(rows, column)) is not None]
        if not candidates:
            raise DataFileError(f"it has no column {column!r}; {_beginning(tables[0])}")
    if len(candidates) > 1 and is_workbook(path):
        raise DataFileError("several of its sheets have names: save the one that you mean as CSV")
    return _checked(candidates[0])


def _beginning(rows: Sequence[ListRow]) -> str:
    widest = max(rows[:TITLE_ROWS_MAX], key=lambda row: sum(map(bool, row.cells)))
    return f"line {widest.line} has {', '.join(repr(cell) for cell in widest.cells if cell and not is_secret(cell))}"


def _below_header(rows: Sequence[ListRow], column: str) -> dict[int, str] | None:
    """Return the cells of a column by line, or None if no header has that name."""
    title = _title(column)
    for position, header in enumerate(rows[:TITLE_ROWS_MAX]):
        if title in header.titles:
            if header.titles.count(title) > 1:
                raise DataFileError(f"line {header.line} has several columns named {column!r}: rename the others")
            index = header.titles.index(title)
            body = [row for row in rows[position + 1 :] if row.cells != header.cells]
            if shifted := next((row for row in body if any(row.cells[len(header.cells) :])), None):
                raise DataFileError(f"line {shifted.line} has more cells than the header: check its quotes")
            return {row.line: row.cell(index) for row in body}
    return None


def _only_column(rows: Sequence[ListRow], has_no_header: bool) -> dict[int, str]:
    indexes = {index for row in rows for index, cell in enumerate(row.cells) if cell}
    if len(indexes) > 1:
        raise DataFileError(f"it has several columns, so name the header of one with --column; {_beginning(rows)}")
    (index,) = indexes
    cells = {row.line: row.cell(index) for row in rows}
    if has_no_header:
        return cells

    first, *others = cells.values()
    if _USUAL_HEADER.fullmatch(first):
        return {line: name for line, name in cells.items() if name != first}
    if _stands_out(first, others) or any(map(_USUAL_HEADER.fullmatch, others[:TITLE_ROWS_MAX])):
        raise DataFileError(
            f"line {rows[0].line}, {first!r}, may be a header or a title: "
            "name the header with --column, or add --no-header if every line is a device"
        )
    return cells


def _stands_out(name: str, others: Sequence[str]) -> bool:
    """Return whether a name has a space or lacks a digit, unlike most others, as headers, notes and totals do."""
    if " " in name and 2 * sum(" " in other for other in others) < len(others):
        return True
    return not _has_digit(name) and 2 * sum(map(_has_digit, others)) > len(others)


def _has_digit(name: str) -> bool:
    return any(map(str.isdigit, name))


def _checked(cells: dict[int, str]) -> DeviceNames:
    lines: dict[str, int] = {}
    warnings = []
    for line, name in cells.items():
        if not name:
            warnings.append(WarningText(f"line {line} has no name, and is skipped"))
        elif name.startswith("# "):
            warnings.append(WarningText(f"line {line} is a comment, and is skipped"))
        elif is_secret(name):
            raise DataFileError(f"line {line} has a secret instead of a name: choose another --column")
        elif _DAMAGED.fullmatch(name):
            raise DataFileError(f"line {line}: a spreadsheet has replaced the name with {name}: enter it again as text")
        elif (problem := user_name_problem(name)) is not None:
            raise DataFileError(f"line {line}: the name {name!r} {problem}")
        elif lines.setdefault(name, line) != line:
            warnings.append(
                WarningText(f"line {line} repeats {name!r} of line {lines[name]}: both get the same account")
            )
        elif not unicodedata.is_normalized("NFC", name):
            warnings.append(
                WarningText(f"line {line}, {name!a}, has a separate accent: the device must spell it the same way")
            )
    names = list(lines)
    if not names:
        raise DataFileError("it has no names")
    unusual = [name for name in dict.fromkeys((names[0], names[-1])) if _stands_out(name, names)]
    warnings += [
        WarningText(f"line {lines[name]}, {name!r}, is unlike the others: check that it is a device")
        for name in unusual
    ]
    return DeviceNames(names, warnings)
