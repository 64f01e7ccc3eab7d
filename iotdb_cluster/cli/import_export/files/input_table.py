"""The table that every input format provides: a layout, and the records in parts of bounded size."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Protocol

import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.layout import SAMPLE_ROWS, FileLayout
from iotdb_cluster.cli.import_export.files.records import (
    QUOTE_MARK,
    CsvDialect,
    MalformedRecord,
    PartCells,
    contiguous,
    csv_field,
    plain_strings,
)
from iotdb_cluster.cli.import_export.files.text_lines import LineTally
from iotdb_cluster.schema.inference import ValueClass

_HEAD_ROWS = 100
type ProgressCallback = Callable[[int], None]  # receives the number of bytes read from the file


class InputPart(Protocol):
    """Consecutive records of a file."""

    @property
    def line(self) -> int:
        """The number of the part's first line. It identifies the part, because a file is always split the same way."""

    def cells(self, width: int, /) -> PartCells: ...

    def record(self, row: int) -> tuple[int, str]:
        """Return the line number of a record, and the record as CSV."""

    def head(self) -> InputPart:
        """Return a small part with only the first records, for a preview."""


@dataclass(frozen=True, slots=True)
class InputTable:
    """An opened input file: its layout, a function that reads its parts, and the properties of its format."""

    layout: FileLayout
    parts: Callable[[ProgressCallback], Iterator[InputPart]]
    format_notes: tuple[str, ...]  # describes the format to the user
    is_standard: bool = False  # the format needed no guessing
    is_typed: bool = False  # a string is a string, even if it looks like a number
    is_csv: bool = False  # delimited text that is read as it is
    has_escapes: bool = False  # a leading apostrophe may be the escape of `formulas`
    has_quotes: bool = True  # in the text of a record, quotes enclose fields
    nan_is_value: bool = False  # the format has another way to write null
    decimal: str | None = None  # if the format defines it
    tags: tuple[str, ...] = ()  # columns that the format defines as identifying the device
    schema_classes: tuple[ValueClass, ...] = ()  # if the format has a schema; types the columns without values
    clock_column: int | None = None  # if the time of day comes from the headers; see `day_rows`
    lines: Callable[[], LineTally | None] = lambda: None  # of a text format, once all its parts have been read


@dataclass(frozen=True)
class TypedPart:
    """A part of a file in a typed format such as Parquet or JSON, with columns from `typed_column`.

    `lines` has the line of each record if they are not consecutive. `invalid` has the records that could not be read.
    """

    columns: Sequence[Any]
    line: int
    lines: Sequence[int] | None = None
    invalid: Sequence[tuple[int, str, str]] = ()  # line, text, reason
    encoded: Mapping[int, Any] = field(default_factory=dict)  # see `PartCells`

    def cells(self, width: int) -> PartCells:
        count = len(self.columns[0])
        malformed = [MalformedRecord(count + index, 0, reason) for index, (_, _, reason) in enumerate(self.invalid)]
        return PartCells(list(self.columns[:width]), malformed, None, self.encoded)

    @cached_property
    def _fields(self) -> list[list[str | None]]:
        return [
            (column if pa.types.is_string(column.type) else plain_strings(column)).to_pylist()
            for column in self.columns
        ]

    def record(self, row: int) -> tuple[int, str]:
        if row >= len(self.columns[0]):
            return self.invalid[row - len(self.columns[0])][:2]
        cells = [column[row] or "" for column in self._fields]
        text = ",".join(csv_field(cell.removeprefix(QUOTE_MARK), quote=cell.startswith(QUOTE_MARK)) for cell in cells)
        return self.line + row if self.lines is None else self.lines[row], text

    def head(self) -> TypedPart:
        return TypedPart([column[:_HEAD_ROWS] for column in self.columns], self.line, self.lines)


def typed_part(columns: Sequence[Any], line: int) -> TypedPart:
    """Return a part with these Arrow columns. Small dictionaries of strings are kept, which speeds up tags."""
    encoded = {
        index: pa.DictionaryArray.from_arrays(column.indices, typed_column(column.dictionary), safe=False)
        for index, column in enumerate(map(contiguous, columns))
        if pa.types.is_dictionary(column.type)
        and pa.types.is_string(column.type.value_type)
        and len(column.dictionary) < len(column)
    }
    typed = [
        encoded[index].dictionary_decode() if index in encoded else typed_column(column)
        for index, column in enumerate(columns)
    ]
    return TypedPart(typed, line, encoded=encoded)


def typed_layout(names: list[str], first: TypedPart) -> FileLayout:
    """Return the layout of a typed format, with the first rows as its sample."""
    columns = [plain_strings(column[:SAMPLE_ROWS]).to_pylist() for column in first.columns]
    sample = [[cell or "" for cell in row] for row in zip(*columns, strict=True)]
    return FileLayout(CsvDialect(","), names, ",".join(map(csv_field, names)), 0, 1, sample, [])


def flatten_structs(table: Any) -> Any:
    """Replace the struct columns of an Arrow table with their fields, named `parent.child`."""
    while any(pa.types.is_struct(kind) for kind in table.schema.types):
        table = table.flatten()
    return table


def typed_column(column: Any) -> Any:
    """Reduce an Arrow column to the few types that the import handles. Strings are marked as quoted."""
    column = contiguous(column)
    if pa.types.is_dictionary(column.type):
        column = column.dictionary_decode()
    arrow_type = column.type
    if pa.types.is_string(arrow_type) or pa.types.is_large_string(arrow_type) or pa.types.is_string_view(arrow_type):
        return pc.binary_replace_slice(pc.cast(column, pa.string()), 0, 0, QUOTE_MARK)
    if is_bytes(arrow_type):
        return pc.cast(column, pa.binary())
    if (pa.types.is_integer(arrow_type) and arrow_type not in (pa.int32(), pa.uint64())) or pa.types.is_duration(
        arrow_type
    ):
        return pc.cast(column, pa.int64())
    if arrow_type == pa.float16():
        return pc.cast(column, pa.float64())
    if arrow_type in (pa.bool_(), pa.int32(), pa.float32(), pa.float64()) or pa.types.is_timestamp(arrow_type):
        return column
    return pc.cast(column, pa.string())  # dates, times of day, decimals and uint64 keep all their digits


def is_bytes(arrow_type: Any) -> bool:
    """Return whether an Arrow type holds byte strings."""
    checks = pa.types.is_binary, pa.types.is_large_binary, pa.types.is_fixed_size_binary, pa.types.is_binary_view
    return any(check(arrow_type) for check in checks)
