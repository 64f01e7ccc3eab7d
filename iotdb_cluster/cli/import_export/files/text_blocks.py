"""Takes a tag from the line above each block of rows in delimited text: `--block-tag`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing
from typing import IO

from iotdb_cluster.cli.import_export.files.layout import FileLayout
from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.cli.import_export.files.records import read_blocks
from iotdb_cluster.cli.import_export.files.sources import TextReader

TITLE_MARK = b"\x02"  # starts a title in the copy, so that it is skipped
TITLES = re.compile(rb"(?m)^" + TITLE_MARK)


def parse_block_tag(text: str) -> tuple[str, re.Pattern[str]]:
    """Return the name and the pattern of a --block-tag."""
    name, _, pattern = text.partition("=")
    if not name or not pattern:
        raise DataFileError(f"--block-tag {text}: expected NAME=REGEX, such as 'inverter=^#(INV\\d+)'")
    try:
        return name, re.compile(pattern)
    except re.error as error:
        raise DataFileError(f"--block-tag {text}: invalid regular expression: {error}") from None


def write_with_block_tag(reader: TextReader, layout: FileLayout, option: str, output: IO[bytes]) -> None:
    """Copy a file line by line, with the tag as a new first column."""
    name, pattern = parse_block_tag(option)
    separator = layout.dialect.separator

    def with_cell(cell: str, record: str) -> str:
        is_plain = not re.search(rf'["\s{re.escape(separator)}]', cell)
        return (cell if is_plain else '"' + cell.replace('"', '""') + '"') + separator + record

    tag, has_rows, next_line = "", False, 1
    for line, record in _records(reader, layout):
        output.write(b"\n" * (line - next_line))
        next_line = line + record.count("\n") + 1
        if record.removeprefix("\ufeff") == layout.header_line:
            tag = "" if has_rows else tag  # each block needs its own title
            record = with_cell(name, layout.header_line.lstrip("#"))
        elif match := pattern.search(record):
            if line >= layout.line and not record.startswith("#") and record.count(separator) >= layout.width - 1:
                raise DataFileError(f"--block-tag {option}: the pattern matches the row in line {line}")
            tag, has_rows = match[min(pattern.groups, 1)] or "", False
            record = record if line < layout.line else TITLE_MARK.decode() + record
        elif line >= layout.line and record not in layout.repeatable_lines and record.strip(f"{separator} \t"):
            if not tag:
                raise DataFileError(f"--block-tag {option}: no line above the block with line {line} matches")
            record, has_rows = with_cell(tag, record), True
        elif layout.header_number < line and record in layout.repeatable_lines and line < layout.line:
            record = separator + record  # the units stay below their names
        elif line >= layout.line and record in layout.repeatable_lines:
            record = TITLE_MARK.decode() + record
        output.write(record.encode() + b"\n")


def _records(reader: TextReader, layout: FileLayout) -> Iterator[tuple[int, str]]:
    with closing(reader):
        for block in read_blocks(reader, layout.dialect, 0, 1):
            yield from map(block.record, range(len(block.spans)))
