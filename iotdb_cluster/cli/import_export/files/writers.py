"""Writes columns as CSV, JSON lines or Parquet, in forms that import reads back as the same values."""

from __future__ import annotations

import gzip
import json
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, tzinfo
from typing import IO, Any, Protocol, cast

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet
import zstandard

from iotdb_cluster.cli.import_export.files.formats.parquet import CATEGORY_KEY, TYPE_KEY
from iotdb_cluster.cli.import_export.files.formulas import escape_formulas
from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.cli.import_export.files.records import csv_field
from iotdb_cluster.cli.import_export.files.zone_offsets import offsets_at
from iotdb_cluster.common.columns import Column, Int64Array, TextColumn
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.tables.catalog import Category

_ESCAPES = (("\\", "\\\\"), ('"', '\\"'), ("\n", "\\n"), ("\r", "\\r"), ("\t", "\\t"))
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
    """Wrap a file in a compressor if `name` ends in .gz or .zst. Closing the compressor leaves the file open."""
    if name.endswith(".gz"):
        return cast(IO[bytes], gzip.GzipFile(fileobj=file, mode="wb", compresslevel=6, mtime=0))
    if name.endswith(".zst"):
        return cast(IO[bytes], zstandard.ZstdCompressor().stream_writer(file, closefd=False))
    return file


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
    in_range = (seconds >= low + 86_400) & (seconds < high - 86_400) & column.mask()
    offsets = offsets_at(np.where(in_range, seconds, 0), style.zone) // 60 * 60  # ISO 8601 offsets have no seconds
    local = np.where(in_range, times + offsets * ticks_per_second, 0)
    strings = pc.cast(pc.cast(pa.array(local), pa.timestamp(style.precision)), pa.large_string())
    distinct_offsets, indexes = np.unique(offsets, return_inverse=True)
    zones = pa.array([_offset_text(offset) for offset in distinct_offsets.tolist()], pa.large_string()).take(
        pa.array(indexes)
    )
    strings = pc.binary_join_element_wise(pc.replace_substring(strings, " ", "T"), zones, _string_scalar(""))
    return pc.if_else(pa.array(in_range), strings, pc.cast(numbers, pa.large_string()))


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
    strings = pc.replace_substring_regex(strings, r"^(-?\d+)$", r"\1.0")
    for arrow_spelling, exported_spelling in (("nan", "NaN"), ("inf", "Infinity")):
        strings = pc.replace_substring(strings, arrow_spelling, exported_spelling)
    return strings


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


def _quote(strings: Any) -> Any:
    return pc.binary_join_element_wise(_string_scalar('"'), strings, _string_scalar('"'), _string_scalar(""))


def _join_rows(columns: Sequence[Any], separator: str) -> bytes:
    """Join the cells of each row with `separator`, and return the newline-terminated rows."""
    ends = _string_scalar("\n")
    rows = pc.binary_join_element_wise(*columns, _string_scalar(separator))
    data = pc.binary_join_element_wise(rows, ends, _string_scalar("")).buffers()[2]
    return b"" if data is None else bytes(data)


class _CsvWriter:
    """Writes CSV. Strings are always quoted and null is an empty field, so an empty string differs from null."""

    def __init__(self, file: IO[bytes], fields: Sequence[ExportField], style: ExportStyle) -> None:
        self._file, self._fields, self._style = file, fields, style
        self.escaped = 0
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
        for field, column in zip(self._fields, columns, strict=True):
            strings = _format_cells(field, column, self._style)
            if field.holds_strings:
                has_backslash = pc.or_(has_backslash, pc.fill_null(pc.match_substring(strings, "\\"), False))
                strings = _quote(pc.replace_substring(self._escape(strings), '"', '""'))
            elif not self._marks_rows and field.type in (ClientType.FLOAT, ClientType.DOUBLE):
                strings = pc.replace_substring(strings, "NaN", '"NaN"')  # in a table, import reads a bare NaN as null
            cells.append(pc.fill_null(strings, _string_scalar("")))
        if self._marks_rows and pc.any(has_backslash).as_py():  # marks the row as standard CSV; see `is_iotdb_csv`
            cells[0] = pc.if_else(has_backslash, _quote(cells[0]), cells[0])
        self._file.write(_join_rows(cells, ","))

    def close(self) -> None:
        self._file.flush()


class _JsonLinesWriter:
    """Writes JSON lines: one object per row, each with every field."""

    def __init__(self, file: IO[bytes], fields: Sequence[ExportField], style: ExportStyle) -> None:
        self._file, self._fields, self._style = file, fields, style
        self.escaped = 0
        self._names = [json.dumps(field.header(style), ensure_ascii=False) + ":" for field in fields]

    def write(self, columns: Sequence[Column]) -> None:
        empty = _string_scalar("")
        cells = []
        for index, (field, column) in enumerate(zip(self._fields, columns, strict=True)):
            begin = ("{" if index == 0 else "") + self._names[index]
            end = _string_scalar("}" if index == len(columns) - 1 else "")
            value = pc.fill_null(self._value(field, column), _string_scalar("null"))
            cells.append(pc.binary_join_element_wise(_string_scalar(begin), value, end, empty))
        self._file.write(_join_rows(cells, ","))

    def _value(self, field: ExportField, column: Column) -> Any:
        text = _format_cells(field, column, self._style)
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
        time = pa.int64() if style.numbers else pa.timestamp(style.precision, "UTC")
        self._schema = pa.schema(
            pa.field(
                field.name,
                time if field.holds_times else _PARQUET_TYPES[field.type],
                metadata=_parquet_metadata(field),
            )
            for field in fields
        )
        self._writer = pyarrow.parquet.ParquetWriter(file, self._schema, compression="zstd")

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
        self._writer.write_table(pa.Table.from_arrays(arrays, schema=self._schema))

    def close(self) -> None:
        self._writer.close()
