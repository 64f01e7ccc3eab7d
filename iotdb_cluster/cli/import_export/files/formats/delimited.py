"""Reads CSV and other delimited text. This is the fallback for files that no other format recognizes."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

from iotdb_cluster.cli.import_export.files.formats.base import DetectionStage, ImportFormat, InputFile
from iotdb_cluster.cli.import_export.files.input_table import InputPart, InputTable, ProgressCallback
from iotdb_cluster.cli.import_export.files.layout import FileLayout, detect_layout
from iotdb_cluster.cli.import_export.files.options import DataFileError, Options
from iotdb_cluster.cli.import_export.files.records import RECORD_BYTES_MAX, read_blocks
from iotdb_cluster.cli.import_export.files.short_records import ShortRecordFiller
from iotdb_cluster.cli.import_export.files.sources import (
    SAMPLE_BYTES,
    CsvQuoting,
    InputSource,
    TemporaryCopy,
    TextCoding,
    TextReader,
    has_backslash_style,
)
from iotdb_cluster.cli.import_export.files.text_blocks import TITLES, parse_block_tag, write_with_block_tag
from iotdb_cluster.cli.import_export.files.text_lines import TextBody

_SEPARATORS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "bars", " ": "blanks"}
_SAMPLE_LINES_MIN = 3


class BackslashQuotes(Exception):
    r"""A later part of the file writes quotes as \", so it must be opened again with that quoting."""


def _open(file: InputFile) -> InputTable:
    coding = replace(file.coding, quoting=CsvQuoting.BACKSLASH) if file.backslashes else file.coding
    return _text_table(file.source, coding, file.options)


def converted_table(copy: TemporaryCopy, options: Options) -> InputTable:
    """Open the standard UTF-8 CSV to which another format was converted."""
    return _text_table(copy, TextCoding("utf-8"), replace(options, separator=",", quoting="standard"))


def _sample(source: InputSource | TemporaryCopy, coding: TextCoding) -> str:
    """Return the start of the text: at least a few lines, even if they are very long."""
    with closing(TextReader(source.path, coding)) as reader:
        data = reader.read(SAMPLE_BYTES)
        while not reader.at_end and max(map(data.count, b"\r\n")) < _SAMPLE_LINES_MIN and len(data) < RECORD_BYTES_MAX:
            data += reader.read(SAMPLE_BYTES + len(data))
    return data.decode("utf-8", "ignore")


def _text_table(
    source: InputSource | TemporaryCopy, coding: TextCoding, options: Options, titles: re.Pattern[bytes] | None = None
) -> InputTable:
    layout = detect_layout(_sample(source, coding), options)
    separator = layout.dialect.separator
    # A file of rejected rows already has the tag's column.
    if options.block_tag is not None and parse_block_tag(options.block_tag)[0] not in layout.names:
        return _block_table(source, coding, options, layout)
    body = TextBody(layout, titles=titles)
    watch_quotes = coding.quoting is CsvQuoting.STANDARD and options.quoting is None

    def parts(progress: ProgressCallback) -> Iterator[InputPart]:
        filler = ShortRecordFiller(layout, is_requested=options.pad_short_rows, is_undated=options.is_undated)
        with closing(TextReader(source.path, coding)) as reader:
            for block in body.rows(read_blocks(reader, layout.dialect, layout.offset, layout.line)):
                if watch_quotes and has_backslash_style(block.data):
                    raise BackslashQuotes
                progress(reader.raw_bytes)
                yield filler.fill(block)

    format_notes = [f"separated by {_SEPARATORS.get(separator, separator)}"]
    if not coding.encoding.startswith("utf-8"):
        format_notes.append(f"in {coding.encoding}")
    if coding.quoting is CsvQuoting.IOTDB:
        format_notes.append("with the backslash escapes of Apache IoTDB")
    is_standard = separator == "," and len(format_notes) == 1
    return InputTable(layout, parts, tuple(format_notes), is_standard, is_csv=True, lines=lambda: body.tally)


def _block_table(
    source: InputSource | TemporaryCopy, coding: TextCoding, options: Options, layout: FileLayout
) -> InputTable:
    """Open a copy of the text that has the --block-tag as its first column."""
    if not layout.header_number:
        raise DataFileError("--block-tag needs the file's own header: omit --names")
    copy = TemporaryCopy()
    with copy.path.open("wb") as output:
        write_with_block_tag(TextReader(source.path, coding), layout, str(options.block_tag), output)
    options = replace(options, separator=layout.dialect.separator, quoting="standard", block_tag=None)
    return _text_table(copy, TextCoding("utf-8"), options, TITLES)


FORMAT = ImportFormat(DetectionStage.FALLBACK, (".csv", ".tsv", ".tab", ".txt", ".dat"), lambda _: True, _open)
