"""Detects the format of a file by its content and opens it as a table."""

from __future__ import annotations

import csv
import re
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace

from iotdb_cluster.files.formats.influx import is_influx_csv, write_plain_table
from iotdb_cluster.files.formats.json_tables import json_table
from iotdb_cluster.files.formats.parquet import parquet_table
from iotdb_cluster.files.formats.workbooks import is_workbook, sheet_names, write_sheet
from iotdb_cluster.files.layout import layout_of
from iotdb_cluster.files.options import NoRecords, Options, Unclear
from iotdb_cluster.files.records import RECORD_BYTES_MAX, Block, blocks
from iotdb_cluster.files.sources import (
    SAMPLE_BYTES,
    Coding,
    Quoting,
    Source,
    TemporaryCopy,
    TextReader,
    coding_of,
    has_backslash_style,
)
from iotdb_cluster.files.tables import Part, Progress, Table

_SEPARATORS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "bars", " ": "blanks"}
_JSON = re.compile(r'\s*(?:\[\s*)*\{\s*["}]')
_SAMPLE_LINES_MIN = 3
_UTF8 = Coding("utf-8")


class BackslashQuotes(Exception):
    r"""A later part of the file writes quotes as \", so it must be opened again with that quoting."""


def table_of(source: Source, options: Options, *, backslashes: bool = False) -> Table:
    """Open a file. Raise Unclear if it contains no table."""
    csv.field_size_limit(sys.maxsize)
    if source.is_parquet():
        return parquet_table(source.path)
    if is_workbook(source.path):
        return _sheet_table(source, options)
    coding = coding_of(source.path, options)
    with closing(TextReader(source.path, Coding(coding.encoding))) as reader:
        sample = reader.read(SAMPLE_BYTES).decode("utf-8", "ignore")
    if _JSON.match(sample):
        return json_table(source.path, coding.encoding, sample)
    if is_influx_csv(sample):
        return _influx_table(source, coding.encoding, options)
    return _text_table(source, replace(coding, quoting=Quoting.BACKSLASH) if backslashes else coding, options)


def _sample(source: Source | TemporaryCopy, coding: Coding) -> str:
    """Return the start of the text: at least a few lines, even if they are very long."""
    with closing(TextReader(source.path, coding)) as reader:
        data = reader.read(SAMPLE_BYTES)
        while not reader.at_end and max(map(data.count, b"\r\n")) < _SAMPLE_LINES_MIN and len(data) < RECORD_BYTES_MAX:
            data += reader.read(SAMPLE_BYTES + len(data))
    return data.decode("utf-8", "ignore")


def _text_table(source: Source | TemporaryCopy, coding: Coding, options: Options) -> Table:
    layout = layout_of(_sample(source, coding), options)
    separator, header = layout.dialect.separator, layout.head.encode()
    repeated_header = re.compile(rb"(?m)^(?:\xef\xbb\xbf)?" + re.escape(header) + rb"(?=\r?$)")
    watch_quotes = coding.quoting is Quoting.STANDARD and options.quoting is None

    def parts(progress: Progress) -> Iterator[Part]:
        with closing(TextReader(source.path, coding)) as reader:
            for block in blocks(reader, layout.dialect, layout.offset, layout.line):
                if watch_quotes and has_backslash_style(block.data):
                    raise BackslashQuotes
                progress(reader.raw_bytes)
                if header and header in block.data:  # concatenated files
                    block = Block(repeated_header.sub(b"", block.data), block.line, block.dialect)
                yield block

    how = [f"separated by {_SEPARATORS.get(separator, separator)}"]
    if not coding.encoding.startswith("utf-8"):
        how.append(f"in {coding.encoding}")
    if coding.quoting is Quoting.IOTDB:
        how.append("with the backslash escapes of Apache IoTDB")
    return Table(layout, parts, tuple(how), is_standard=separator == "," and len(how) == 1, is_csv=True)


def _sheet_table(source: Source, options: Options) -> Table:
    sheet = source.sheet or next(iter(sheet_names(source.path)), None)
    if sheet is None:
        raise NoRecords("Empty file!")
    copy, decimal = TemporaryCopy(), options.decimal or "."
    with copy.path.open("w", encoding="utf-8", newline="") as output:
        has_decimals = write_sheet(source.path, sheet, decimal, output)
    table = _text_table(copy, _UTF8, replace(options, separator=",", quoting="standard"))
    return replace(table, how=("workbook",), is_standard=False, is_csv=False, decimal=decimal if has_decimals else None)


def _influx_table(source: Source, encoding: str, options: Options) -> Table:
    copy = TemporaryCopy()
    with copy.path.open("w", encoding="utf-8", newline="") as output:
        try:
            tags = write_plain_table(source.path, encoding, output)
        except csv.Error as error:
            raise Unclear(f"the annotated CSV is invalid: {error}") from None
    table = _text_table(copy, _UTF8, replace(options, separator=",", quoting="standard", skip_rows=0, names=()))
    return replace(table, how=("InfluxDB annotated CSV",), is_standard=False, decimal=".", tags=tags)
