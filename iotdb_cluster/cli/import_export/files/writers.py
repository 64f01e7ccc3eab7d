"""Writes columns as CSV, JSON lines or Parquet, in forms that import reads back as the same values."""

from __future__ import annotations

import bz2
import gzip
import json
import lzma
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, tzinfo
from typing import IO, Any, Protocol, cast

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet
import zstandard

from iotdb_cluster.cli.import_export.files.formulas import escape_formulas
from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.cli.import_export.files.parquet_keys import CATEGORY_KEY, TYPE_KEY
from iotdb_cluster.cli.import_export.files.records import csv_field
from iotdb_cluster.cli.import_export.files.zone_offsets import offsets_at
from iotdb_cluster.common.columns import BoolArray, Column, Int64Array, TextColumn, offsets_of
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.time_units import DAY_S
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.tables.catalog import Category

COMPRESSED_SUFFIXES = (".gz", ".zst", ".bz2", ".xz")
_FLOATING_TYPES = (ClientType.FLOAT, ClientType.DOUBLE)
_ESCAPES = (("\\", "\\\\"), ('"', '\\"'), ("\n", "\\n"), ("\r", "\\r"), ("\t", "\\t"))
DICTIONARY_BYTES_MAX = 64 << 10  # of a Parquet column; with more distinct values, plain ones are smaller and cheaper
ROW_GROUP_BYTES = 24 << 20  # each row group builds its own dictionaries, so small ones cost time and space
ROW_GROUP_PAGES_MAX = 16
ENCODED_ROWS = 8_192  # that Arrow encodes in one step
PLAIN_PAGES = 15  # follow a page whose values were mostly distinct
_PLAIN_DIGITS_MAX = 1e9  # Arrow writes no exponent for a whole number below this
_END = (1 << 31) - 1  # a position beyond every string
_YEARS = (-62_135_596_800, 253_402_300_800)  # Unix seconds of the years 1 to 9999, the range of ISO 8601


@dataclass(frozen=True, slots=True)
class ExportField:
    """The name and type of an exported column. `is_time` marks the Time column. A BLOB holds raw bytes."""

    name: str
    type: ClientType
    is_time: bool = False
    category: Category = Category.FIELD

    @property
    def holds_times(self) -> bool:
        return self.is_time or self.type is ClientType.TIMESTAMP

    @property
    def holds_strings(self) -> bool:
        return self.type in (ClientType.TEXT, ClientType.STRING)

    def header(self, style: ExportStyle) -> str:
        suffix = (
            f"({self.type.name})" if self.category is Category.FIELD else f"({self.type.name} {self.category.name})"
        )
        return self.name.removesuffix(suffix) + suffix if style.types and not self.is_time else self.name


@dataclass(frozen=True, slots=True)
class ExportStyle:
    """The options that control how an export writes times, headers and formulas."""

    precision: str = "ms"
    zone: tzinfo = UTC
    numbers: bool = False  # times as numbers
    types: bool = False  # add types to the headers: `speed(DOUBLE)`
    formula_escape: bool = True  # applies only to CSV


class ExportWriter(Protocol):
    """Writes pages of a result in one file format. A page has one column for each field."""

    escaped: int  # strings that were escaped because a spreadsheet would run them

    def write(self, columns: Sequence[Column]) -> None: ...

    def close(self) -> None: ...


def create_writer(file_format: str, file: IO[bytes], fields: Sequence[ExportField], style: ExportStyle) -> ExportWriter:
    writers: dict[str, type[_CsvWriter | _JsonLinesWriter | _ParquetWriter]] = {
        "csv": _CsvWriter,
        "jsonl": _JsonLinesWriter,
        "parquet": _ParquetWriter,
    }
    return writers[file_format](file, fields, style)


def wrap_compressor(file: IO[bytes], name: str) -> IO[bytes]:
    """Wrap a file in the compressor that the extension of `name` asks for. Closing it leaves the file open."""
    name = name.lower()
    if name.endswith(".gz"):
        return cast(IO[bytes], gzip.GzipFile(fileobj=file, mode="wb", compresslevel=6, mtime=0))
    if name.endswith(".zst"):
        return cast(IO[bytes], zstandard.ZstdCompressor().stream_writer(file, closefd=False))
    if name.endswith(".bz2"):
        return bz2.BZ2File(file, "wb")
    return lzma.LZMAFile(file, "wb") if name.endswith(".xz") else file


def _string_scalar(text: str) -> Any:
    """Return a large-string scalar, because Arrow joins only arguments of the same type."""
    return pa.scalar(text, pa.large_string())


def _to_arrow(column: Column, *, binary: bool = False) -> Any:
    """Convert a column to an Arrow array."""
    values = column.values
    if not isinstance(values, TextColumn):
        return pa.array(np.ascontiguousarray(values), mask=None if column.valid is None else ~column.valid)
    bits = None if column.valid is None else pa.py_buffer(np.packbits(column.valid, bitorder="little").tobytes())
    offsets = pa.py_buffer((values.offsets - values.offsets[0]).astype(np.int64).tobytes())
    arrow_type = pa.large_binary() if binary else pa.large_string()
    return pa.Array.from_buffers(arrow_type, len(values), [bits, offsets, pa.py_buffer(values.packed())])


def _format_times(column: Column, style: ExportStyle) -> Any:
    """Format timestamps as ISO 8601 with their UTC offset, or as numbers if requested or out of range."""
    numbers = _to_arrow(column)
    if style.numbers:
        return pc.cast(numbers, pa.large_string())
    times: Int64Array = np.asarray(column.values, np.int64)
    ticks_per_second = PER_SECOND[style.precision]
    seconds = times // ticks_per_second
    low, high = max(_YEARS[0], INT64_MIN // ticks_per_second), min(_YEARS[1], INT64_MAX // ticks_per_second)
    in_range = (seconds >= low + DAY_S) & (seconds < high - DAY_S) & column.mask()
    offsets = offsets_at(np.where(in_range, seconds, 0), style.zone) // 60 * 60  # ISO 8601 offsets have no seconds
    local = np.where(in_range, times + offsets * ticks_per_second, 0)
    strings = _iso_times(local, style.precision)
    if offsets.min(initial=INT64_MAX) == offsets.max(initial=INT64_MIN):
        zones = _string_scalar(_offset_text(offsets.item(0)))
    else:
        distinct, indexes = np.unique(offsets, return_inverse=True)
        zones = pa.array(map(_offset_text, distinct.tolist()), pa.large_string()).take(indexes)
    strings = pc.binary_join_element_wise(strings, zones, _string_scalar(""))
    return strings if in_range.all() else pc.if_else(pa.array(in_range), strings, pc.cast(numbers, pa.large_string()))


def _iso_times(local: Int64Array, precision: str) -> Any:
    """Format local times of the years 1 to 9999 as ISO 8601 without an offset."""
    strings = pc.cast(pa.array(local).view(pa.timestamp(precision)), pa.large_string())
    _, offsets, data = strings.buffers()
    np.frombuffer(data, np.uint8)[np.frombuffer(offsets, np.int64, len(local)) + len("yyyy-mm-dd")] = ord("T")
    return strings


def _offset_text(seconds: int) -> str:
    if not seconds:
        return "Z"
    minutes = abs(seconds) // 60
    return f"{'-' if seconds < 0 else '+'}{minutes // 60:02}:{minutes % 60:02}"


def _format_numbers(column: Column) -> Any:
    """Format numbers with the fewest digits that read back exactly. Whole floats get a trailing `.0`."""
    strings = pc.cast(_to_arrow(column), pa.large_string())
    if column.type not in (DataType.FLOAT, DataType.DOUBLE):
        return strings
    values = np.asarray(column.values)
    with np.errstate(invalid="ignore"):
        is_whole = (values == np.trunc(values)) & column.mask()
        is_unusual = ~(np.abs(values) < _PLAIN_DIGITS_MAX) & column.mask()
    if is_unusual.any():
        unusual = pc.replace_substring_regex(strings.filter(is_unusual), r"^(-?\d+)$", r"\1.0")
        for arrow_spelling, exported_spelling in (("nan", "NaN"), ("inf", "Infinity")):
            unusual = pc.replace_substring(unusual, arrow_spelling, exported_spelling)
        strings = pc.replace_with_mask(strings, pa.array(is_unusual), unusual)
    return _append(strings, is_whole & ~is_unusual, b".0")


def _append(strings: Any, rows: BoolArray, suffix: bytes) -> Any:
    """Append a suffix to the large strings in these rows. The array must not be a slice."""
    if not rows.any():
        return strings
    valid, offsets, data = strings.buffers()
    bounds = np.frombuffer(offsets, np.int64, len(strings) + 1)
    positions = bounds[1:][rows].repeat(len(suffix))
    text = np.insert(np.frombuffer(data, np.uint8, bounds[-1]), positions, np.resize(bytearray(suffix), len(positions)))
    buffers = [valid, pa.py_buffer(bounds + len(suffix) * offsets_of(rows)), pa.py_buffer(text)]
    return pa.Array.from_buffers(strings.type, len(strings), buffers)


def _format_dates(column: Column) -> Any:
    """Write the number yyyymmdd as yyyy-mm-dd."""
    return pc.replace_substring_regex(_format_numbers(column), r"^(\d{4})(\d\d)(\d\d)$", r"\1-\2-\3")


def _format_blobs(column: Column) -> Any:
    values = column.values
    if isinstance(values, TextColumn):
        values = TextColumn((values.offsets - values.offsets[0]) * 2, values.packed().hex().encode())
    return pc.binary_join_element_wise(
        _string_scalar("0x"), _to_arrow(Column(column.type, values, column.valid)), _string_scalar("")
    )


def _format_cells(field: ExportField, column: Column, style: ExportStyle) -> Any:
    """Return the cells of any field as text."""
    if field.holds_times:
        return _format_times(column, style)
    if field.type is ClientType.BLOB:
        return _format_blobs(column)
    if field.type is ClientType.DATE:
        return _format_dates(column)
    return _to_arrow(column) if field.holds_strings else _format_numbers(column)


class CellFormatter:
    """Formats the pages of one field as text. Times and readings recur, so each distinct one is formatted only once."""

    def __init__(self, field: ExportField, style: ExportStyle) -> None:
        self._field = field
        self._style = style
        self._may_recur = field.holds_times or field.type in (*_FLOATING_TYPES, ClientType.DATE)
        self._plain_pages = 0  # to format without looking for distinct values

    def format(self, column: Column) -> Any:
        if not self._may_recur or self._plain_pages:
            self._plain_pages = max(0, self._plain_pages - 1)
            return _format_cells(self._field, column, self._style)
        values = np.asarray(column.values)
        bits = Column(column.type, values.view(f"i{values.itemsize}"), column.valid)  # -0.0 is not 0.0
        encoded = pc.dictionary_encode(_to_arrow(bits))
        if 2 * len(encoded.dictionary) > len(column):
            self._plain_pages = PLAIN_PAGES
        distinct = Column(column.type, np.asarray(encoded.dictionary).view(values.dtype))
        return _format_cells(self._field, distinct, self._style).take(encoded.indices)


def _quote(strings: Any) -> Any:
    return pc.binary_replace_slice(pc.binary_replace_slice(strings, _END, _END, '"'), 0, 0, '"')


def _join_rows(columns: Sequence[Any]) -> Any:
    """Join the cells of each row with commas, and return a buffer of the newline-terminated rows. Null is empty."""
    # The last comma of each row becomes its newline, which is cheaper than a second join.
    rows = pc.binary_join_element_wise(*columns, _string_scalar(""), _string_scalar(","), null_handling="replace")
    _, offsets, data = rows.buffers()
    bounds = np.frombuffer(offsets, np.int64, len(rows) + 1)
    np.frombuffer(data, np.uint8)[bounds[1:] - 1] = ord("\n")
    return data[: bounds[-1]]


def _contains(column: Column, character: bytes) -> bool:
    """Return whether any string of the column may have this character."""
    return isinstance(column.values, TextColumn) and character in column.values.packed()


class _CsvWriter:
    """Writes CSV. Strings are always quoted and null is an empty field, so an empty string differs from null."""

    def __init__(self, file: IO[bytes], fields: Sequence[ExportField], style: ExportStyle) -> None:
        self._file, self._fields, self._style = file, fields, style
        self.escaped = 0
        self._formatters = [CellFormatter(field, style) for field in fields]
        names = self._escape(pa.array([field.header(style) for field in fields], pa.string())).to_pylist()
        file.write((",".join(csv_field(name, quote="\\" in name) for name in names) + "\n").encode())
        self._marks_rows = bool(fields) and fields[0].is_time
        self._header_has_backslash = any("\\" in name for name in names)

    def _escape(self, strings: Any) -> Any:
        if not self._style.formula_escape:
            return strings
        strings, count = escape_formulas(strings)
        self.escaped += count
        return strings

    def write(self, columns: Sequence[Column]) -> None:
        cells = []
        has_backslash = pa.repeat(self._header_has_backslash, len(columns[0]))
        for field, formatter, column in zip(self._fields, self._formatters, columns, strict=True):
            strings = formatter.format(column)
            if field.holds_strings:
                if _contains(column, b"\\"):
                    has_backslash = pc.or_(has_backslash, pc.fill_null(pc.match_substring(strings, "\\"), False))
                strings = self._escape(strings)
                strings = _quote(pc.replace_substring(strings, '"', '""') if _contains(column, b'"') else strings)
            elif not self._marks_rows and field.type in _FLOATING_TYPES and np.isnan(np.asarray(column.values)).any():
                strings = pc.replace_substring(strings, "NaN", '"NaN"')  # in a table, import reads a bare NaN as null
            cells.append(strings)
        if self._marks_rows and pc.any(has_backslash).as_py():  # marks the row as standard CSV; see `is_iotdb_csv`
            cells[0] = pc.if_else(has_backslash, _quote(pc.fill_null(cells[0], "")), cells[0])
        self._file.write(_join_rows(cells))

    def close(self) -> None:
        self._file.flush()


class _JsonLinesWriter:
    """Writes JSON lines: one object per row, each with every field."""

    def __init__(self, file: IO[bytes], fields: Sequence[ExportField], style: ExportStyle) -> None:
        self._file, self._fields, self._style = file, fields, style
        self.escaped = 0
        self._formatters = [CellFormatter(field, style) for field in fields]
        self._names = [json.dumps(field.header(style), ensure_ascii=False) + ":" for field in fields]

    def write(self, columns: Sequence[Column]) -> None:
        empty = _string_scalar("")
        cells = []
        for index, (field, column) in enumerate(zip(self._fields, columns, strict=True)):
            begin = ("{" if index == 0 else "") + self._names[index]
            end = _string_scalar("}" if index == len(columns) - 1 else "")
            value = pc.fill_null(self._value(field, self._formatters[index].format(column)), _string_scalar("null"))
            cells.append(pc.binary_join_element_wise(_string_scalar(begin), value, end, empty))
        self._file.write(_join_rows(cells))

    def _value(self, field: ExportField, text: Any) -> Any:
        if field.holds_times and self._style.numbers:
            return text
        if not field.holds_times and field.type < ClientType.TEXT:
            return pc.replace_substring_regex(text, r"^(NaN|-?Infinity)$", r'"\1"')
        for character, escape in _ESCAPES:
            text = pc.replace_substring(text, character, escape)
        if pc.any(pc.match_substring_regex(text, r"[\x00-\x1f]")).as_py():
            for code in range(0x20):
                text = pc.replace_substring(text, chr(code), f"\\u{code:04x}")
        return _quote(text)

    def close(self) -> None:
        self._file.flush()


_PARQUET_TYPES = {
    ClientType.BOOLEAN: pa.bool_(),
    ClientType.INT32: pa.int32(),
    ClientType.INT64: pa.int64(),
    ClientType.FLOAT: pa.float32(),
    ClientType.DOUBLE: pa.float64(),
    ClientType.TEXT: pa.string(),
    ClientType.STRING: pa.string(),
    ClientType.BLOB: pa.binary(),
    ClientType.DATE: pa.date32(),
}


def _parquet_metadata(field: ExportField) -> dict[bytes, str] | None:
    if field.category is not Category.FIELD:
        return {TYPE_KEY: field.type.name, CATEGORY_KEY: field.category.name}
    return {TYPE_KEY: field.type.name} if field.type > ClientType.TEXT else None


class _ParquetWriter:
    """Writes Parquet with its native types. DATE, TIMESTAMP, BLOB and STRING are also named in the field metadata."""

    def __init__(self, file: IO[bytes], fields: Sequence[ExportField], style: ExportStyle) -> None:
        self._fields = fields
        self.escaped = 0
        self._pages: list[Any] = []
        self._buffered_bytes = 0
        time = pa.int64() if style.numbers else pa.timestamp(style.precision, "UTC")
        self._schema = pa.schema(
            pa.field(
                field.name,
                time if field.holds_times else _PARQUET_TYPES[field.type],
                metadata=_parquet_metadata(field),
            )
            for field in fields
        )
        self._writer = pyarrow.parquet.ParquetWriter(
            file,
            self._schema,
            compression="zstd",
            dictionary_pagesize_limit=DICTIONARY_BYTES_MAX,
            write_batch_size=ENCODED_ROWS,
        )

    def write(self, columns: Sequence[Column]) -> None:
        arrays = []
        for field, column, arrow_type in zip(self._fields, columns, self._schema.types, strict=True):
            is_date, is_blob = field.type is ClientType.DATE, field.type is ClientType.BLOB
            try:
                arrays.append(
                    pc.cast(_format_dates(column) if is_date else _to_arrow(column, binary=is_blob), arrow_type)
                )
            except pa.ArrowInvalid as error:  # typed clients can store a DATE that is not in the calendar
                raise DataFileError(f"{field.name} cannot be written as Parquet; use CSV: {error}") from None
        self._pages.append(page := pa.Table.from_arrays(arrays, schema=self._schema))
        self._buffered_bytes += page.get_total_buffer_size()
        if self._buffered_bytes >= ROW_GROUP_BYTES or len(self._pages) >= ROW_GROUP_PAGES_MAX:
            self._write_row_group()

    def _write_row_group(self) -> None:
        pages, self._pages = self._pages, []
        self._buffered_bytes = 0
        if pages:
            self._writer.write_table(pa.concat_tables(pages))

    def close(self) -> None:
        self._write_row_group()
        self._writer.close()
