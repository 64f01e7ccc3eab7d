r"""Reads the text format of PostgreSQL's COPY, alone or as a block of a dump.

Fields are separated by tabs, `\N` is null, and a backslash escapes tabs, line breaks and itself. Quotes are ordinary
characters. They are replaced with NUL, which PostgreSQL's text cannot contain, while the fields are split.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from typing import IO, Any

import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files import records
from iotdb_cluster.cli.import_export.files.formats.base import DetectionStage, ImportFormat, InputFile
from iotdb_cluster.cli.import_export.files.formats.unsupported import COPY_COMMAND
from iotdb_cluster.cli.import_export.files.input_table import InputPart, InputTable, ProgressCallback
from iotdb_cluster.cli.import_export.files.layout import FileLayout, detect_layout
from iotdb_cluster.cli.import_export.files.options import DataFileError, NoRecords, Options
from iotdb_cluster.cli.import_export.files.records import QUOTE_MARK, PartCells, RecordBlock
from iotdb_cluster.cli.import_export.files.sources import (
    SAMPLE_BYTES,
    InputSource,
    TemporaryCopy,
    TextCoding,
    TextReader,
    count_byte,
    line_chunks,
)
from iotdb_cluster.cli.import_export.files.text_lines import LineTally, TextBody
from iotdb_cluster.cli.import_export.files.values import NO_VALUE, replace_with_null, try_cast
from iotdb_cluster.common.postgres.copy_escapes import unescape_texts

TABLES_LISTED_MAX = 20
_PROBED_LINES = 50
_NULL = "\\N"
# A null, or a quote that begins a cell, which has a backslash in a file of rejected rows.
_ESCAPED_START = rb'(?<![^\t\n])(?:\\N(?![^\t\r\n])| *\\")'
_WRITTEN_ESCAPE = re.compile(rb"\\[\\bfnrtv]|" + _ESCAPED_START)  # PostgreSQL writes no others
# Two backslashes that start a word can also be a Windows path, such as \\nas\reports.
_CERTAIN_ESCAPE = re.compile(rb"(?<=[^\s\"'(=])\\\\|\\\\x[0-9a-f]*(?![^\t\r\n])|" + _ESCAPED_START)
_ZONED_TIME = re.compile(r"(?m)(?:^|\t)\d{4}-\d\d-\d\d \d\d:\d\d:\d\d(?:\.\d+)?[+-]\d\d(?:\t|\r?$)")
_QUOTED_FIELD = re.compile(r'(?m)(?:^|\t)"[^\t\n]*"(?:\t|\r?$)')
_DUMP = re.compile(r"--\r?\n-- PostgreSQL database (?:cluster )?dump|COPY [^\n]+ FROM stdin;")
_NAME = r'(?:"(?:[^"]|"")*"|[^\s".,()]+)'
_BLOCK_EDGE = re.compile(rf"(?m)^(?:COPY ({_NAME}(?:\.{_NAME})?) \((.*)\) FROM stdin;|\\\.)\r?(?:\n|\Z)".encode())
# Unless they are marked as quoted, these strings would be trimmed or taken for null.
_VERBATIM = rf"^$|^\s|\s$|\\|^(?:{'|'.join(map(re.escape, NO_VALUE))})$"


def _unescape(cells: Iterable[str]) -> list[str]:
    return unescape_texts([cell.replace("\0", '"') for cell in cells])


def _decode(column: Any) -> Any:
    """Return the cells of a column as they are in the database."""
    filled = replace_with_null(column, (_NULL,))
    if filled.null_count < len(filled) and try_cast(filled, pa.float64()) is not None:
        return filled
    column = replace_with_null(pc.fill_null(column, ""), (_NULL,))
    is_special = pc.fill_null(pc.match_substring_regex(column, rf"{_VERBATIM}|\x00"), False)
    if not pc.any(is_special).as_py():
        return column
    special = pc.dictionary_encode(column.filter(is_special))
    decoded = pa.array([QUOTE_MARK + text for text in _unescape(special.dictionary.to_pylist())], pa.string())
    return pc.replace_with_mask(column, is_special, decoded.take(special.indices))


@dataclass(frozen=True)
class _CopyPart:
    """Lines of COPY text, with NUL for each quote."""

    block: RecordBlock

    @property
    def line(self) -> int:
        return self.block.line

    def cells(self, width: int) -> PartCells:
        cells = self.block.cells(width)
        return replace(cells, columns=list(map(_decode, cells.columns)))

    def record(self, row: int) -> tuple[int, str]:
        line, text = self.block.record(row)
        return line, text.replace("\0", '"')

    def head(self) -> _CopyPart:
        return _CopyPart(self.block.head())


def _copy_table(source: InputSource | TemporaryCopy, encoding: str, options: Options, lines_above: int) -> InputTable:
    with closing(TextReader(source.path, TextCoding(encoding))) as reader:
        text = reader.read(SAMPLE_BYTES).decode("utf-8", "ignore")
    layout = _decoded(detect_layout(text.replace('"', "\0"), replace(options, separator=options.separator or "\t")))

    body = TextBody(layout, lines_above + 1)

    def blocks(progress: ProgressCallback) -> Iterator[RecordBlock]:
        line, offset = lines_above + layout.line, layout.offset
        with closing(TextReader(source.path, TextCoding(encoding))) as reader:
            while not reader.at_end:
                lines = reader.read_lines(records.BLOCK_BYTES)
                data = lines[offset:].replace(b'"', b"\0")
                offset = max(0, offset - len(lines))
                progress(reader.raw_bytes)
                if data:
                    yield RecordBlock(data, line, layout.dialect)
                    line += count_byte(data, b"\n")

    def parts(progress: ProgressCallback) -> Iterator[InputPart]:
        return map(_CopyPart, body.rows(blocks(progress)))

    notes = ("PostgreSQL's COPY text",)
    return InputTable(layout, parts, notes, nan_is_value=True, has_quotes=False, lines=lambda: body.tally)


def _decoded(layout: FileLayout) -> FileLayout:
    return replace(
        layout,
        names=_unescape(layout.names),
        header_line=layout.header_line.replace("\0", '"'),
        sample=[_unescape("" if cell == _NULL else cell for cell in row) for row in layout.sample],
    )


def _is_copy_text(file: InputFile) -> bool:
    """Return whether a file with tabs is COPY text. Raise `DataFileError` if its backslashes allow both readings."""
    first_lines = file.sample.split("\n", _PROBED_LINES)[:_PROBED_LINES]
    with_tabs = [line for line in first_lines if "\t" in line]
    if (
        file.options.separator not in (None, "tab", "\t", "\\t")
        or 2 * len(with_tabs) < len(list(filter(None, first_lines)))
        or not with_tabs
    ):
        return False
    has_zoned_time = _ZONED_TIME.search(file.sample) is not None
    if _QUOTED_FIELD.search(with_tabs[:2][-1]) and (not has_zoned_time or _NULL not in file.sample):
        return False
    is_certain, example = has_zoned_time, b""
    for chunk in line_chunks(file.source.path, file.coding.encoding):
        if b"\\" in chunk:
            if b"\\" in _WRITTEN_ESCAPE.sub(b"", chunk):
                return False
            is_certain = is_certain or _CERTAIN_ESCAPE.search(chunk) is not None
            example = example or chunk[chunk.index(b"\\") :][:2]
    if example and not is_certain:
        raise DataFileError(
            f"{example.decode()} may be an escape of PostgreSQL's COPY, or part of the text: use --quoting postgres "
            "or --quoting standard"
        )
    return bool(example)


def _names(identifiers: str) -> list[str]:
    return [name[1:-1].replace('""', '"') if name[0] == '"' else name for name in re.findall(_NAME, identifiers)]


def _extract_block(file: InputFile, output: IO[bytes]) -> tuple[list[str], int, int]:
    """Write the header and rows of the chosen table.

    Return all such tables that have rows, the header's line, and the number of lines in the dump.
    """
    tables: dict[str, None] = {}
    table, header = "", b""  # of the open block, if it is chosen
    line = header_line = 1
    for chunk in line_chunks(file.source.path, file.coding.encoding):
        start = 0
        for edge in (*_BLOCK_EDGE.finditer(chunk), None):
            if table and (rows := chunk[start : edge.start() if edge else None]):
                if not tables:
                    output.write(header)
                tables[table] = None
                if len(tables) == 1:
                    output.write(rows)
            if edge is None:
                break
            start = edge.end()
            names = _names(edge[1].decode(errors="replace")) if edge[1] else []
            table = ".".join(names) if names and file.options.sheet in (None, names[-1], ".".join(names)) else ""
            if table and not tables:
                header = "\t".join(_names(edge[2].decode(errors="replace"))).replace("\\", "\\\\").encode() + b"\n"
                header_line = line + chunk.count(b"\n", 0, edge.start())
        line += count_byte(chunk, b"\n") + (not chunk.endswith(b"\n") and bool(chunk))
    if table:
        raise DataFileError(f"the dump ends within the rows of {table}, so it is incomplete")
    return list(tables), header_line, line - 1


def _open_dump(file: InputFile) -> InputTable:
    copy = TemporaryCopy()
    with copy.path.open("wb") as output:
        tables, header_line, line_count = _extract_block(file, output)
    if not tables:
        of_table = f" of {file.options.sheet}" if file.options.sheet else ""
        raise NoRecords(f"this PostgreSQL dump has no COPY block with rows{of_table}: use {COPY_COMMAND}")
    if len(tables) > 1:
        raise DataFileError(
            f"this PostgreSQL dump has the rows of {len(tables)} tables ({', '.join(tables[:TABLES_LISTED_MAX])}): "
            f"select one with --sheet NAME. For a hypertable or a partitioned table, use {COPY_COMMAND}"
        )
    table = _copy_table(copy, "utf-8", replace(file.options, skip_rows=0, names=(), separator=None), header_line - 1)

    def lines() -> LineTally | None:
        if (tally := table.lines()) is None:
            return None
        others = line_count - tally.read
        shown = [f"{others:,} lines of the dump outside the rows of {tables[0]}", *tally.shown]
        return replace(
            tally, read=line_count, skipped=tally.skipped + others, shown=shown, shown_lines=tally.shown_lines + others
        )

    return replace(table, format_notes=(f"table {tables[0]} of a PostgreSQL dump",), decimal=".", lines=lines)


def _detect(file: InputFile) -> bool:
    if _DUMP.match(file.sample):
        return True
    return _is_copy_text(file) if file.options.quoting is None else file.options.quoting == "postgres"


def _open(file: InputFile) -> InputTable:
    if _DUMP.match(file.sample):
        return _open_dump(file)
    return _copy_table(file.source, file.coding.encoding, file.options, 0)


FORMAT = ImportFormat(DetectionStage.CSV_VARIANT, (), _detect, _open)
