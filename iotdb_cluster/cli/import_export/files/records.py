"""Splits delimited text into blocks of complete records, and blocks into columns of strings.

A quoted field gets the prefix `QUOTE_MARK`, so that later stages can distinguish the empty string `""` from a missing
value, and `"NA"` from NA.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.csv

from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.cli.import_export.files.sources import TextReader, count_byte
from iotdb_cluster.cli.import_export.files.zone_offsets import timestamp_strings
from iotdb_cluster.common.columns import Int64Array

BLOCK_BYTES = 4 << 20
RECORD_BYTES_MAX = 256 << 20  # otherwise an unterminated quote would consume the rest of the file
QUOTE_MARK = "\x01"
_NEEDS_QUOTES = re.compile(r'[,"\r\n]')
_QUOTED = rb'"[^"]*+(?>""[^"]*+)*+"'


@dataclass(frozen=True, slots=True)
class CsvDialect:
    """The field separator of delimited text. " " means any number of spaces."""

    separator: str


class _Patterns(NamedTuple):
    records: re.Pattern[bytes]  # matches the longest run of complete records
    record: re.Pattern[bytes]
    quoted: re.Pattern[bytes]
    padding: re.Pattern[bytes]


@lru_cache(maxsize=64)
def _patterns(separator: str) -> _Patterns:
    sep = re.escape(separator.encode())
    blanks = rb"[ ]*+" if separator == "\t" else rb"[ \t]*+"
    cell = rb"(?:" + blanks + _QUOTED + rb"[^" + sep + rb"\r\n]*+|(?!" + blanks + rb"\")[^" + sep + rb"\r\n]*+)"
    record = rb"(?>" + cell + sep + rb")*+" + cell + rb"(?:\r\n|\r(?!\Z)|\n)"
    return _Patterns(
        re.compile(rb"(?>" + record + rb")*+"),
        re.compile(record + rb"|[^\r\n]+\r?\Z"),
        re.compile(rb'(?:(?<=[%b\r\n])|\A)%b"([^"]*+(?>""[^"]*+)*+)"%b(?=[%b\r\n]|\Z)' % (sep, blanks, blanks, sep)),
        re.compile(rb"(?<=[^ \r\n]) +(?=[^ \r\n])"),
    )


@dataclass(frozen=True)
class RecordBlock:
    """A run of complete records of delimited text. `line` is the number of its first line."""

    data: bytes
    line: int
    dialect: CsvDialect

    @cached_property
    def line_end(self) -> bytes:
        return b"\n" if b"\n" in self.data else b"\r"

    def cells(self, width: int) -> PartCells:
        """Split the records into `width` columns of strings. An empty unquoted field is null."""
        return _split_cells(self, width)

    def head(self, size: int = 1 << 16) -> RecordBlock:
        """Return a block of the records within the first `size` bytes, or the whole block if none is that short."""
        end = _end_of_records(self.data[:size], self.dialect.separator) if len(self.data) > size else 0
        return RecordBlock(self.data[:end], self.line, self.dialect) if end else self

    @cached_property
    def spans(self) -> list[tuple[int, int]]:
        """The start and end offsets of the block's non-empty records."""
        return list(self._find_spans())

    def _find_spans(self) -> Iterator[tuple[int, int]]:
        matches = _patterns(self.dialect.separator).record.finditer(self.data)
        return (match.span() for match in matches if match[0].strip(b"\r\n"))

    def first_records(self, count: int) -> Iterator[tuple[int, int, int, str]]:
        """Yield the line, the start and end offsets and the text of up to `count` non-empty records."""
        line, previous = self.line, 0
        for start, end in islice(self._find_spans(), count):
            line += self.data.count(self.line_end, previous, start)
            previous = start
            yield line, start, end, self._text(start, end)

    def _text(self, start: int, end: int) -> str:
        return self.data[start:end].decode("utf-8", "replace").rstrip("\r\n")

    @cached_property
    def _lines(self) -> list[int]:
        line_ends = np.flatnonzero(np.frombuffer(self.data, np.uint8) == self.line_end[0])
        lines: list[int] = (self.line + np.searchsorted(line_ends, [low for low, _ in self.spans])).tolist()
        return lines

    def record(self, row: int) -> tuple[int, str]:
        """Return the line on which a record starts, and its text."""
        return self._lines[row], self._text(*self.spans[row])


def read_blocks(reader: TextReader, dialect: CsvDialect, offset: int, line: int) -> Iterator[RecordBlock]:
    """Yield blocks of records from byte `offset` of the text, which is on `line`. The boundaries are reproducible."""
    rest = b""
    while True:
        piece = reader.read(BLOCK_BYTES)
        data = rest + piece[offset:]
        offset = max(0, offset - len(piece))
        end = len(data) if reader.at_end else _end_of_records(data, dialect.separator)
        if end:
            block = RecordBlock(data[:end], line, dialect)
            yield block
            line += count_byte(block.data, block.line_end)
        rest = data[end:]
        if reader.at_end:
            return
        if len(rest) > RECORD_BYTES_MAX:
            raise DataFileError(f"line {line}: unterminated quote; correct or remove the line")


def _end_of_records(data: bytes, separator: str) -> int:
    if b'"' not in data:
        end = data.rfind(b"\n") + 1
        return end or data.rfind(b"\r", 0, -1) + 1  # a final CR may be the first half of a CRLF
    match = _patterns(separator).records.match(data)
    return match.end() if match else 0


def without_quote_padding(record: str, separator: str) -> str:
    """Remove the blanks around the quoted fields of a record."""
    return _patterns(separator).quoted.sub(rb'"\1"', record.encode()).decode() if '"' in record else record


def outside_quotes(data: bytes, separator: str, offsets: Int64Array) -> Int64Array:
    """Return those of the offsets that are not within a quoted field."""
    if b'"' not in data:
        return offsets
    text = np.frombuffer(data, np.uint8)
    quotes = np.flatnonzero(text == ord('"'))
    if _opening_quotes(text, quotes, separator) is None:
        quotes = np.array([match.span(1) for match in _patterns(separator).quoted.finditer(data)], np.int64).ravel()
    return offsets.compress(np.searchsorted(quotes, offsets, side="right") % 2 == 0)


def _opening_quotes(text: Any, quotes: Int64Array, separator: str) -> Int64Array | None:
    """Return the quotes that start a field. Return None if one is inside an unquoted field, or next to padding."""
    opening = quotes[::2]
    opening = opening[np.concatenate(([True], opening[1:] != quotes[1:-1:2] + 1))]  # not the second half of a `""`
    before = text[opening[opening > 0] - 1]
    closing = quotes[1::2]
    neighbors = np.concatenate((before, text[closing[closing < len(text) - 1] + 1]))
    if len(quotes) % 2 or not np.isin(neighbors, np.frombuffer(separator.encode() + b'"\r\n', np.uint8)).all():
        return None
    return opening


def _mark_quoted_fields(data: bytes, separator: str) -> bytes:
    """Return the records with `QUOTE_MARK` inserted at the start of each quoted field."""
    text = np.frombuffer(data, np.uint8)
    opening = _opening_quotes(text, np.flatnonzero(text == ord('"')), separator)
    if opening is None:  # much slower
        return _patterns(separator).quoted.sub(b'"' + QUOTE_MARK.encode() + rb'\1"', data)
    marked = np.full(len(text) + len(opening), ord(QUOTE_MARK), np.uint8)
    is_original = np.ones(len(marked), np.bool_)
    is_original[opening + 1 + np.arange(len(opening))] = False
    marked[is_original] = text
    return marked.tobytes()


class MalformedRecord(NamedTuple):
    """A record that cannot be split into the columns; `row` counts the non-empty records of its block."""

    row: int
    fields: int
    reason: str


@dataclass(frozen=True, slots=True)
class PartCells:
    """The columns of one part of a file. If records were skipped, `rows[i]` is the record index of row i."""

    columns: list[Any]
    malformed: list[MalformedRecord]
    rows: list[int] | None
    encoded: Mapping[int, Any] = field(default_factory=dict)  # some columns again, as dictionary arrays
    times: Int64Array | None = None  # if they are already parsed; see `parsed_parts`

    def record_of(self, row: int) -> int:
        return row if self.rows is None else self.rows[row]


def _split_cells(block: RecordBlock, width: int) -> PartCells:
    data, separator = block.data, block.dialect.separator
    if has_quotes := b'"' in data:
        data = _mark_quoted_fields(data, separator)
    if separator == " ":
        data = _patterns(separator).padding.sub(b" ", re.sub(rb"(?m)^ +| +$", b"", data))
    names = [str(index) for index in range(width)]
    malformed: list[MalformedRecord] = []
    blank: list[int] = []

    def on_invalid_row(row: Any) -> str:
        if row.text is not None and not row.text.replace(separator, "").strip():
            blank.append(row.number - 1)
        else:
            fields = row.actual_columns
            malformed.append(MalformedRecord(row.number - 1, fields, f"{fields} fields where the header has {width}"))
        return "skip"

    try:
        table = pyarrow.csv.read_csv(
            pa.BufferReader(data),
            read_options=pyarrow.csv.ReadOptions(use_threads=False, block_size=len(data) + 1, column_names=names),
            parse_options=pyarrow.csv.ParseOptions(
                delimiter=separator,
                quote_char=has_quotes and '"',
                newlines_in_values=has_quotes,
                invalid_row_handler=on_invalid_row,
            ),
            convert_options=pyarrow.csv.ConvertOptions(
                column_types=dict.fromkeys(names, pa.string()),
                check_utf8=not data.isascii(),
                null_values=[""],
                strings_can_be_null=True,
                quoted_strings_can_be_null=False,
            ),
        )
    except pa.ArrowInvalid as error:
        if "Empty CSV" in str(error):
            return PartCells([pa.array([], pa.string())] * width, malformed, None)
        raise DataFileError(f"cannot split the text into fields from line {block.line} onward: {error}") from None
    skipped = {*blank, *(record.row for record in malformed)}
    rows = [row for row in range(table.num_rows + len(skipped)) if row not in skipped] if skipped else None
    return PartCells([contiguous(column) for column in table.columns], malformed, rows)


def contiguous(column: Any) -> Any:
    """Return a chunked column as one array."""
    if not isinstance(column, pa.ChunkedArray):
        return column
    if column.num_chunks == 1:
        return column.chunk(0)
    return pa.concat_arrays(column.chunks) if column.num_chunks else pa.array([], column.type)


def quoted_mask(column: Any) -> Any:
    """Return a mask of the cells that were quoted in the file, or None if there are none."""
    data = contiguous(column).buffers()[2]
    if data is None or np.frombuffer(data, np.uint8).min(initial=255) > ord(QUOTE_MARK):  # much faster than matching
        return None
    marked = pc.fill_null(pc.starts_with(column, QUOTE_MARK), False)
    return marked if pc.any(marked).as_py() else None


def plain_strings(column: Any) -> Any:
    """Return the cells as plain strings. Bytes that are not UTF-8 are written in hexadecimal."""
    if pa.types.is_string(column.type):
        in_quotes = quoted_mask(column)
        return column if in_quotes is None else pc.if_else(in_quotes, pc.utf8_replace_slice(column, 0, 1, ""), column)
    if pa.types.is_timestamp(column.type) and column.type.tz is not None:
        return timestamp_strings(contiguous(column))
    try:
        return pc.cast(column, pa.string())
    except pa.ArrowInvalid:
        if not pa.types.is_binary(column.type):
            raise
        return pa.array([None if cell is None else f"0x{cell.hex()}" for cell in column.to_pylist()], pa.string())


def csv_field(text: str, *, quote: bool = False) -> str:
    """Return the text as a field of standard CSV."""
    return '"' + text.replace('"', '""') + '"' if quote or _NEEDS_QUOTES.search(text) else text
