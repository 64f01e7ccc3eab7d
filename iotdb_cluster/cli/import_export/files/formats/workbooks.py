"""Reads .xlsx workbooks. A sheet is streamed once into a CSV file, which is much faster to read again."""

from __future__ import annotations

import csv
import re
import tempfile
import warnings
import zipfile
import zlib
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from datetime import date, datetime, time, timedelta
from itertools import repeat
from pathlib import Path
from typing import IO, Any, NamedTuple

from iotdb_cluster.cli.import_export.files.codes import is_code_name
from iotdb_cluster.cli.import_export.files.formats.base import DetectionStage, ImportFormat, InputFile
from iotdb_cluster.cli.import_export.files.formats.delimited import converted_table
from iotdb_cluster.cli.import_export.files.input_table import InputTable
from iotdb_cluster.cli.import_export.files.options import DataFileError, NoRecords
from iotdb_cluster.cli.import_export.files.records import csv_field
from iotdb_cluster.cli.import_export.files.sources import TemporaryCopy
from iotdb_cluster.cli.import_export.files.tags import is_value_name
from iotdb_cluster.cli.import_export.files.values import NO_VALUE

SPELLINGS_MAX = 1_000  # distinct decimals that are compared per column
_VALUE = re.compile(r"[+-]?\d[\d\s.,:/TZ+-]*(?:[AP]M)?")
_NUMBER = re.compile(r"[+-]?\d+(?:\.\d+)?(?:[eE][+-]?\d+)?")
_SHORTEST_NUMBER = re.compile(r"-?(?:0|[1-9]\d*)(?:\.\d*[1-9])?")
_FRACTION = re.compile(r"\d+\.\d*[1-9]0*")
_CODE = re.compile(r"\d+[eE]\d+|\+\d{9,}")  # programs write a reading as 1.2E4 or 1E+04

_CHUNK_BYTES = 1 << 20
_FORMULA_ELEMENT = re.compile(rb"<(?:\w+:)?f[ >/]")
_MERGE_ELEMENT = re.compile(rb"""<(?:\w+:)?mergeCell\s+ref=["']([A-Z]{1,3})(\d+):[A-Z]+(\d+)["']""")
_ELEMENT_BYTES_MAX = 256
# openpyxl has no exception class for a corrupt file. XML parse errors are SyntaxErrors.
_CORRUPT = (zipfile.BadZipFile, zlib.error, EOFError, KeyError, IndexError, SyntaxError, TypeError, ValueError)


class MergedRange(NamedTuple):
    """The first column of a merged range. Rows and columns count from 0."""

    top: int
    bottom: int
    column: int


def fill_merged(rows: Iterable[list[str]], ranges: Iterable[MergedRange]) -> Iterator[list[str]]:
    """Repeat the value of each merged range in its other rows. Titles, headers and empty rows are unchanged."""
    pending = sorted(ranges, reverse=True)
    active: dict[MergedRange, str] = {}
    in_data = False
    for index, row in enumerate(rows):
        while pending and pending[-1].top <= index:
            merged = pending.pop()
            active[merged] = row[merged.column] if merged.column < len(row) else ""
        if active:
            in_data = in_data or any(map(_VALUE.fullmatch, row))
            if in_data and any(row):
                for merged, value in active.items():
                    row += [""] * (merged.column + 1 - len(row))
                    row[merged.column] = row[merged.column] or value
            active = {merged: value for merged, value in active.items() if merged.bottom > index}
        yield row


class SheetColumn:
    """Decides whether the text cells of a column are codes, or readings that were saved as text."""

    def __init__(self) -> None:
        self._is_label = False
        self._is_shared = False  # the value column of a narrow table, in which each tag has its own type
        self._in_data = False
        self._has_number_cells = False
        self._has_codes = False
        self._spellings: dict[str, str] = {}
        self._has_collision = False  # such as 1.1 and 1.10

    def add(self, value: object) -> None:
        """Examine the next cell of the column."""
        if isinstance(value, int | float):
            self._in_data = self._has_number_cells = True
        elif isinstance(value, str) and _NUMBER.fullmatch(value):
            self._in_data = True
            if _CODE.fullmatch(value) or (self._is_label and not _SHORTEST_NUMBER.fullmatch(value)):
                self._has_codes = True
            elif len(self._spellings) < SPELLINGS_MAX and _FRACTION.fullmatch(value):
                self._has_collision |= self._spellings.setdefault(value.rstrip("0"), value) != value
        elif isinstance(value, str) and not self._in_data:
            self._is_label |= is_code_name(value)
            self._is_shared |= is_value_name(value, state=True)

    def field(self, text: str) -> str:
        """Return a cell as a CSV field. Codes are quoted, so that the import infers a string type."""
        if self._is_shared:
            return csv_field(text, quote=self._has_codes and _CODE.fullmatch(text) is not None)
        is_code = self._has_codes or (self._has_collision and not self._has_number_cells)
        return (
            csv_field(text.strip(), quote=True) if is_code and text.strip() not in ("", *NO_VALUE) else csv_field(text)
        )


def is_workbook(path: Path) -> bool:
    """Return whether the file is an .xlsx workbook, whatever its name."""
    with path.open("rb") as file:
        if file.read(4) != b"PK\x03\x04" or not zipfile.is_zipfile(file):
            return False
        with zipfile.ZipFile(file) as archive:
            return "xl/workbook.xml" in archive.namelist()


@contextmanager
def _open_workbook(path: Path, *, formulas: bool = False) -> Iterator[Any]:
    import openpyxl  # slow to load, and most imports do not need it

    with path.open("rb") as file, warnings.catch_warnings():
        warnings.filterwarnings("ignore", module="openpyxl")  # about styles and extensions, which hold no values
        try:
            with closing(openpyxl.load_workbook(file, read_only=True, data_only=not formulas)) as workbook:
                for sheet in workbook.worksheets:
                    sheet.reset_dimensions()  # some programs declare a range that is too small
                yield workbook
        except _CORRUPT as error:
            raise DataFileError(f"{path.name} is not a valid .xlsx workbook: {error}") from None


def sheet_names(path: Path) -> list[str]:
    """Return the names of the sheets that are not empty."""
    with _open_workbook(path, formulas=True) as workbook:
        return [
            sheet.title
            for sheet in workbook.worksheets
            if any(cell is not None for row in sheet.iter_rows(values_only=True) for cell in row)
        ]


def sheet_labels(path: Path, sheet: str) -> Iterator[list[str]]:
    """Yield the rows of a sheet as text. An integer keeps the leading zeros that its format shows."""
    for row in _rows(path, sheet):
        yield [
            str(cell.value).zfill(len(cell.number_format))
            if isinstance(cell.value, int) and set(cell.number_format) == {"0"}
            else _format_cell(cell, ".")
            for cell in row
        ]


def _write_sheet(path: Path, sheet: str, decimal: str, output: IO[str]) -> bool:
    """Write a sheet as CSV with one record per row, all of the same width. Return whether it has decimal numbers."""
    has_decimals = False
    columns: list[SheetColumn] = []
    with tempfile.TemporaryFile("w+", encoding="utf-8", newline="") as ragged:
        width, writer = 0, csv.writer(ragged)
        for row in _rows(path, sheet):
            fields = [_format_cell(cell, decimal) for cell in row]
            has_decimals = has_decimals or any(isinstance(cell.value, float) for cell in row)
            columns += [SheetColumn() for _ in range(len(row) - len(columns))]
            for column, cell in zip(columns, row, strict=False):
                column.add(cell.value)
            while fields and not fields[-1]:
                fields.pop()
            width = max(width, len(fields))
            writer.writerow(fields)
        if width < 2:
            raise NoRecords("the sheet has only one column")
        ragged.seek(0)
        ranges = [merged for merged in _merged_ranges(path, sheet) if merged.column < width]
        for fields in fill_merged(csv.reader(ragged), ranges):
            padding = "," * (width - len(fields)) if fields else ""
            output.write(",".join(map(SheetColumn.field, columns, fields)) + padding + "\r\n")
    return has_decimals


def _merged_ranges(path: Path, sheet: str) -> set[MergedRange]:
    """Return the merged ranges that span several rows. The streaming reader of openpyxl does not provide them."""
    from openpyxl.reader.workbook import WorkbookParser
    from openpyxl.utils import column_index_from_string

    with zipfile.ZipFile(path) as archive:
        parser = WorkbookParser(archive, "xl/workbook.xml", keep_links=False)
        parser.parse()
        member = next(relation.target for entry, relation in parser.find_sheets() if entry.name == sheet)
        return {
            MergedRange(int(top) - 1, int(bottom) - 1, column_index_from_string(column.decode()) - 1)
            for chunk in _overlapping_chunks(archive, member)
            for column, top, bottom in _MERGE_ELEMENT.findall(chunk)
            if top != bottom
        }


def _rows(path: Path, sheet: str) -> Iterator[tuple[Any, ...]]:
    """Yield the cells of each row. A formula without a saved result would look empty, so it is an error."""
    with ExitStack() as stack:
        values = stack.enter_context(_open_workbook(path))[sheet].iter_rows()
        sources: Iterator[Any] = repeat(())
        if _has_formulas(path):
            sources = stack.enter_context(_open_workbook(path, formulas=True))[sheet].iter_rows()
        for row, source_row in zip(values, sources, strict=False):
            for cell, source in zip(row, source_row, strict=False):
                if source.data_type == "f" and cell.value is None and cell.data_type == "n":
                    raise DataFileError(
                        f"the formula in cell {source.coordinate} has no saved result: "
                        "open the workbook in a spreadsheet program and save it"
                    )
            yield row


def _has_formulas(path: Path) -> bool:
    with zipfile.ZipFile(path) as archive:
        sheets = [name for name in archive.namelist() if name.startswith("xl/worksheets/")]
        return any(_FORMULA_ELEMENT.search(chunk) for name in sheets for chunk in _overlapping_chunks(archive, name))


def _overlapping_chunks(archive: zipfile.ZipFile, member: str) -> Iterator[bytes]:
    with archive.open(member) as xml:
        tail = b""
        while chunk := xml.read(_CHUNK_BYTES):
            yield tail + chunk
            tail = chunk[-_ELEMENT_BYTES_MAX:]


def _format_cell(cell: Any, decimal: str) -> str:
    value = cell.value
    match value:
        case None:
            return ""
        case bool():
            return str(value).lower()
        case float():
            return repr(value).replace(".", decimal)
        case datetime() if value.time() == time() and "h" not in cell.number_format.lower():
            return value.date().isoformat()
        case date() | time():
            return value.isoformat()
        case timedelta() if value >= timedelta():
            minutes, rest = divmod(value, timedelta(minutes=1))
            return f"{minutes // 60:02}:{minutes % 60:02}:{(datetime.min + rest).time().isoformat()[6:]}"
    return str(value)


def _open(file: InputFile) -> InputTable:
    sheet = file.source.sheet or next(iter(sheet_names(file.source.path)), None)
    if sheet is None:
        raise NoRecords("Empty file!")
    copy, decimal = TemporaryCopy(), file.options.decimal or "."
    with copy.path.open("w", encoding="utf-8", newline="") as output:
        has_decimals = _write_sheet(file.source.path, sheet, decimal, output)
    table = converted_table(copy, file.options)
    return replace(
        table, format_notes=("workbook",), is_standard=False, is_csv=False, decimal=decimal if has_decimals else None
    )


FORMAT = ImportFormat(DetectionStage.BINARY, (".xlsx",), lambda file: is_workbook(file.source.path), _open)
