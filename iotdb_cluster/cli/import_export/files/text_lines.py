"""Accounts for the lines of a text file that are not rows: titles, headers, units and empty lines."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import numpy as np

from iotdb_cluster.cli.import_export.files.headers import time_rank
from iotdb_cluster.cli.import_export.files.layout import FileLayout, header_names, is_header_like
from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.cli.import_export.files.records import RecordBlock, outside_quotes

SHOWN_LINES_MAX = 8
BLOCK_STARTS_MAX = 100_000
_SHOWN_CHARS_MAX = 80
_BOM = b"\xef\xbb\xbf"  # joined files have one in front of each first line
_BLANKS = " \t\u00a0\u2007\u202f\u3000"
_BLANK = f"(?:{'|'.join(_BLANKS)})"


@dataclass(slots=True)
class LineTally:
    """The numbers of a file's lines, and of those that are not rows."""

    read: int = 0
    empty: int = 0
    skipped: int = 0  # including the header
    header: int = 0  # the number of its line, if there is one
    shown: list[str] = field(default_factory=list)  # the first skipped lines, other than the header
    shown_lines: int = 0  # the lines that `shown` stands for
    block_starts: list[int] = field(default_factory=list)  # the lines of repeated headers and comments among the rows

    def skip(self, line: int, reason: str, text: str) -> None:
        self.skipped += 1
        if len(self.shown) < SHOWN_LINES_MAX:
            self.shown.append(f"line {line}, {reason}: {text[:_SHOWN_CHARS_MAX]}")
            self.shown_lines += 1

    def describe(self) -> list[str]:
        """Return the plan's lines about the header and the skipped lines."""
        lines = [f"  header: line {self.header}"] if self.header else []
        lines += [f"  skipped: {text}" for text in self.shown]
        if len(self.shown) >= SHOWN_LINES_MAX and (more := self.skipped - self.shown_lines - bool(self.header)):
            lines.append(f"  skipped: {more:,} more")
        return lines

    def summary(self, rejected: int, noun: str = "lines") -> str:
        """Return the outcome of each line of an input whose rows were all stored or rejected."""
        stored = self.read - self.empty - self.skipped - rejected
        return (
            f"{self.read:,} {noun} read = {stored:,} stored + {self.empty:,} empty + {rejected:,} rejected"
            f" + {self.skipped:,} skipped"
        )


class TextBody:
    """The lines below a header. `tally` is None until a pass has read them all.

    `first_line` is the number in the user's file of the text's first line. Lines that match `titles` are skipped.
    """

    def __init__(self, layout: FileLayout, first_line: int = 1, titles: re.Pattern[bytes] | None = None) -> None:
        self._layout = layout
        self._lines_above = first_line - 1
        self._titles = titles
        self._names = header_names(self._split(layout.header_line))
        # Any other header is found by the name of its time column.
        key = next((name for name in self._names if time_rank(name) is not None), next(filter(None, self._names), ""))
        separator = re.escape(layout.dialect.separator)
        self._key = key.encode()
        self._key_cell = re.compile(rf'{re.escape(key)}(?=[" ]*(?:{separator}|[\r\n]|\Z))'.encode())
        self._blank = f'(?>{_BLANK}|{separator}|"{_BLANK}*"(?!"))*+'.encode()
        self._starts_blank = np.isin(np.arange(256), list(f'{_BLANKS}{layout.dialect.separator}"\r\n'.encode()))
        self.tally: LineTally | None = None

    def rows(self, blocks: Iterator[RecordBlock]) -> Iterator[RecordBlock]:
        """Yield the blocks with repeated headers as empty lines. Raise `DataFileError` at a different header."""
        tally = self._head_tally()
        for block in blocks:
            removed = self._repeated_lines(block)
            if self.tally is None:
                self._count(block, removed, tally)
            if removed:
                bounds = [0, *(offset for start, end, _ in removed for offset in (start, end)), len(block.data)]
                data = b"".join(block.data[start:end] for start, end in zip(bounds[::2], bounds[1::2], strict=True))
                block = RecordBlock(data, block.line, block.dialect)
            yield block
        self.tally = self.tally or tally

    def _split(self, line: str) -> list[str]:
        separator = self._layout.dialect.separator
        return line.split() if separator == " " else next(csv.reader([line], delimiter=separator), [])

    def _head_tally(self) -> LineTally:
        layout = self._layout
        tally = LineTally(read=len(layout.head))
        for number, text in enumerate(layout.head, 1):
            if 0 <= number - layout.header_number <= layout.header_line.count("\n") and layout.header_number:
                tally.header = layout.header_number + self._lines_above
                tally.skipped += 1
            elif re.fullmatch(self._blank, text.encode()):
                tally.empty += 1
            else:
                reason = "below the header" if 0 < layout.header_number < number else "above the table"
                tally.skip(number + self._lines_above, reason, text)
        return tally

    def _repeated_lines(self, block: RecordBlock) -> list[tuple[int, int, str]]:
        """Return the offsets of the lines that repeat the header or its titles, each with a reason, in order."""
        data = block.data
        found: dict[tuple[int, int], str] = {}
        # Single bytes are found much faster, and usually one is missing.
        if self._key and all(byte in data for byte in set(self._key)):
            for start, end in _lines_at(block, [match.start() for match in self._key_cell.finditer(data)]):
                if self._is_repeated_header(block, start, end):
                    found[start, end] = "repeats the header"
        if found:
            head = {text.encode() for text in self._layout.repeatable_lines}
            offsets = [match.start() for text in head for match in re.finditer(re.escape(text), data)]
            spans = (span for span in _lines_at(block, offsets) if data[slice(*span)].removeprefix(_BOM) in head)
            found = dict.fromkeys(spans, "repeats a line around the header") | found
        if self._titles is not None:
            titles = _lines_at(block, [match.start() for match in self._titles.finditer(data)])
            found |= dict.fromkeys(titles, "starts a block")
        return [(*span, reason) for span, reason in sorted(found.items())]

    def _is_repeated_header(self, block: RecordBlock, start: int, end: int) -> bool:
        text = block.data[start:end].removeprefix(_BOM).decode(errors="replace")
        names = header_names(self._split(text))
        if names == self._names:
            return True
        is_header = self._key.decode() in names and (is_header_like(names) or sorted(names) == sorted(self._names))
        # The rows below a narrower header are rejected; see `short_records`. The others could fit the wrong names.
        if is_header and len(names) > 1 and (len(names) >= len(self._names) or text.startswith("#")):
            line = block.line + block.data.count(block.line_end, 0, start)
            raise DataFileError(
                f"line {line} is the header of another table ({text[:_SHOWN_CHARS_MAX]}), with other columns than line "
                f"{self._layout.header_number + self._lines_above}: split the file there, and import the parts"
            )
        return False

    def _count(self, block: RecordBlock, removed: Sequence[tuple[int, int, str]], tally: LineTally) -> None:
        data, line_end = block.data, block.line_end
        # The same offsets now find the line break in front of each line.
        text = line_end + (data if data.endswith(line_end) else data + line_end)
        codes = np.frombuffer(text, np.uint8)
        starts = np.flatnonzero(codes[:-1] == line_end[0]) + 1
        tally.read += len(starts)
        # The pattern is slow, and the first bytes of the lines usually show that none is empty.
        first_bytes = codes.take(starts + (codes.take(starts) == ord('"')))
        if self._starts_blank.take(first_bytes).any():
            blank = re.compile(line_end + self._blank + (rb"\r?(?=\n)" if line_end == b"\n" else rb"(?=\r)"))
            tally.empty += len(_lines_at(block, [match.start() for match in blank.finditer(text)]))
        comments = [match.start() for match in re.finditer(line_end + b"#", text)] if b"#" in data else []
        reasons = {start: (end, reason) for start, end, reason in removed}
        line, previous = block.line, 0
        for start in sorted({*reasons, *comments}):
            line += data.count(line_end, previous, start)
            previous = start
            if len(tally.block_starts) < BLOCK_STARTS_MAX:
                tally.block_starts.append(line)
            if start in reasons:
                end, reason = reasons[start]
                tally.skip(line, reason, data[start:end].decode(errors="replace").lstrip("\ufeff\x02"))


def _lines_at(block: RecordBlock, offsets: Sequence[int]) -> list[tuple[int, int]]:
    """Return the start and end of each line with one of these offsets, unless it starts within a quoted field."""
    data, line_end = block.data, block.line_end
    if not offsets:
        return []
    starts = np.unique([data.rfind(line_end, 0, offset) for offset in offsets])
    spans = []
    for start in (outside_quotes(data, block.dialect.separator, starts) + 1).tolist():
        end = data.find(line_end, start)
        end = len(data) if end < 0 else end
        spans.append((start, end - (end > start and data[end - 1] == ord("\r"))))
    return spans
