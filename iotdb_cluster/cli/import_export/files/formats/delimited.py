"""Reads CSV and other delimited text. This is the fallback for files that no other format recognizes."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

from iotdb_cluster.cli.import_export.files.formats.base import DetectionStage, ImportFormat, InputFile
from iotdb_cluster.cli.import_export.files.input_table import InputPart, InputTable, ProgressCallback
from iotdb_cluster.cli.import_export.files.layout import detect_layout
from iotdb_cluster.cli.import_export.files.options import Options
from iotdb_cluster.cli.import_export.files.records import RECORD_BYTES_MAX, RecordBlock, read_blocks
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


def _contains(data: bytes, text: bytes) -> bool:
    """Return whether the data contains a text. Single bytes are found much faster, and usually one is missing."""
    return all(byte in data for byte in set(text)) and text in data


def _text_table(source: InputSource | TemporaryCopy, coding: TextCoding, options: Options) -> InputTable:
    layout = detect_layout(_sample(source, coding), options)
    separator, header = layout.dialect.separator, layout.header_line.encode()
    repeated_header = re.compile(rb"(?m)^(?:\xef\xbb\xbf)?" + re.escape(header) + rb"(?=\r?$)")
    watch_quotes = coding.quoting is CsvQuoting.STANDARD and options.quoting is None

    def parts(progress: ProgressCallback) -> Iterator[InputPart]:
        filler = ShortRecordFiller(layout)
        with closing(TextReader(source.path, coding)) as reader:
            for block in read_blocks(reader, layout.dialect, layout.offset, layout.line):
                if watch_quotes and has_backslash_style(block.data):
                    raise BackslashQuotes
                progress(reader.raw_bytes)
                if header and _contains(block.data, header):  # concatenated files
                    block = RecordBlock(repeated_header.sub(b"", block.data), block.line, block.dialect)
                yield filler.fill(block)

    format_notes = [f"separated by {_SEPARATORS.get(separator, separator)}"]
    if not coding.encoding.startswith("utf-8"):
        format_notes.append(f"in {coding.encoding}")
    if coding.quoting is CsvQuoting.IOTDB:
        format_notes.append("with the backslash escapes of Apache IoTDB")
    return InputTable(
        layout, parts, tuple(format_notes), is_standard=separator == "," and len(format_notes) == 1, is_csv=True
    )


FORMAT = ImportFormat(DetectionStage.FALLBACK, (".csv", ".tsv", ".tab", ".txt", ".dat"), lambda _: True, _open)
