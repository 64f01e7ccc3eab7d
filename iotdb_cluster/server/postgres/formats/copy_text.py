"""Splits the data of COPY FROM in text or CSV format into an array of strings for each column."""

from __future__ import annotations

import re
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.postgres.copy_escapes import BACKSLASH, Bytes, active_escapes, unescape
from iotdb_cluster.server.postgres.copy_options import CopyOptions
from iotdb_cluster.server.postgres.errors import PostgresError, SqlState
from iotdb_cluster.server.postgres.formats.copy_input import CopyReader, CopyRows, cut_cells, utf8_strings

_NEWLINE, _RETURN, _DOT = b"\n\r."
_END_MARKER = re.compile(rb"\\\.\r?\n")  # only at the start of a line
_NO_POSITIONS = np.zeros(0, np.int64)


class _Syntax(NamedTuple):
    """The positions of the bytes that have a meaning, in ascending order.

    `separators` are the delimiters, line feeds and carriage returns that are neither quoted nor escaped. `marks` are
    the backslashes that begin an escape, or in CSV the quotes and escapes that are not part of a value.
    """

    separators: Int64Array
    marks: Int64Array


class TextReader(CopyReader):
    """Reads text and CSV. `never_null` and `also_null` mark the columns of FORCE_NOT_NULL and FORCE_NULL."""

    def __init__(self, names: list[str], options: CopyOptions, never_null: list[bool], also_null: list[bool]) -> None:
        super().__init__(names, ["unknown"] * len(names))
        self._options = options
        self._never_null = never_null
        self._also_null = also_null
        self._awaits_header = options.header
        self._has_returns: bool | None = None

    def _split(self, data: bytes, is_last: bool) -> tuple[CopyRows, int]:
        received = len(data)
        if is_last and data and not data.endswith(b"\n"):
            data += b"\n"
        octets = np.frombuffer(data, np.uint8)
        separators, marks = (self._csv_syntax if self._options.format == "csv" else self._text_syntax)(octets)
        line_ends = separators[octets[separators] == _NEWLINE]
        size = consumed = int(line_ends[-1]) + 1 if len(line_ends) else 0
        for marker in _END_MARKER.finditer(data, 0, size):
            if not marker.start() or line_ends[line_ends.searchsorted(marker.start() - 1)] == marker.start() - 1:
                size, consumed = marker.span()
                self.has_ended = True
                break
        if is_last and not self.has_ended and size < len(data):
            problem = "unterminated CSV quoted field" if self._options.format == "csv" else "a backslash ends the data"
            raise self._malformed(problem, len(line_ends) - self._awaits_header)
        separators = separators[: separators.searchsorted(size)]
        marks = marks[: marks.searchsorted(size)]
        starts, ends, is_line_end = self._cells(octets, separators, received)
        header = None
        if self._awaits_header and len(starts):
            width = int(is_line_end.argmax()) + 1
            if self._options.matches_header:
                if width != len(self.names):
                    reason = f"the header has {width} columns, but COPY expects {len(self.names)}"
                    raise PostgresError(SqlState.BAD_COPY_FORMAT, reason)
                own_marks = marks[: marks.searchsorted(ends[width - 1])]
                cells = self._strings(octets, starts[:width], ends[:width], own_marks)
                header = [array[0].as_py() or "" for array in cells]
            marks = marks[marks.searchsorted(ends[width - 1]) :]
            starts, ends, is_line_end = starts[width:], ends[width:], is_line_end[width:]
            self._awaits_header = False
        self._check_widths(is_line_end)
        arrays = self._strings(octets, starts, ends, marks) if len(starts) else []
        return CopyRows(arrays, header), consumed

    def _is_separator(self, octets: Bytes) -> BoolArray:
        is_separator: BoolArray = (octets == ord(self._options.delimiter)) | (octets == _NEWLINE) | (octets == _RETURN)
        return is_separator

    def _text_syntax(self, octets: Bytes) -> _Syntax:
        escapes = active_escapes(np.flatnonzero(octets == BACKSLASH))
        is_separator = self._is_separator(octets)
        is_separator[escapes[escapes < len(octets) - 1] + 1] = False
        return _Syntax(np.flatnonzero(is_separator), escapes)

    def _csv_syntax(self, octets: Bytes) -> _Syntax:
        quote, escape = ord(self._options.quote), ord(self._options.escape)
        separators = np.flatnonzero(self._is_separator(octets))
        quotes = np.flatnonzero(octets == quote)
        if not len(quotes):
            return _Syntax(separators, _NO_POSITIONS)
        numbers = np.arange(len(quotes))
        if escape == quote:
            is_open = np.append(False, numbers % 2 == 0)  # before the first quote, and after each
            is_doubled = np.append(False, np.diff(quotes) == 1) & is_open[1:]
            marks = quotes[~is_doubled]
        else:
            # After an escape, a quote is either data or the start of a quoted part. Any other quote starts or ends one.
            escapes = active_escapes(np.flatnonzero(octets[:-1] == escape))
            follows_escape = np.isin(quotes - 1, escapes)
            last_certain = np.maximum.accumulate(np.where(follows_escape, numbers, 0))
            is_open = np.append(False, (numbers - last_certain) % 2 == 0)
            escapes = escapes[is_open[quotes.searchsorted(escapes)] & np.isin(octets[escapes + 1], (quote, escape))]
            marks = np.sort(np.concatenate([quotes[~(follows_escape & is_open[:-1])], escapes]))
        return _Syntax(separators[~is_open[quotes.searchsorted(separators)]], marks)

    def _cells(self, octets: Bytes, separators: Int64Array, received: int) -> tuple[Int64Array, Int64Array, BoolArray]:
        """Return the start and end of each cell, and whether it is the last of its line.

        All lines must end alike, except for one whose line feed was added after the `received` bytes.
        """
        kinds = octets[separators]
        is_line_end = kinds == _NEWLINE
        is_return = kinds == _RETURN
        if self._has_returns is None and len(kinds):
            self._has_returns = bool(is_return[: is_line_end.argmax()].any())
        follows_return = np.zeros(len(kinds), np.bool_)
        is_wrong = is_return
        if self._has_returns and len(kinds):
            follows_return[1:] = is_line_end[1:] & is_return[:-1] & (np.diff(separators) == 1)
            is_wrong = (is_return & ~np.roll(follows_return, -1)) | (
                is_line_end & ~follows_return & (separators < received)
            )
        if is_wrong.any():
            row = int(is_line_end[: is_wrong.argmax()].sum()) - self._awaits_header
            problem = "all lines must end with LF, or all with CR LF; quote or escape a line break within a value"
            raise self._malformed(problem, row)
        ends = separators
        if self._has_returns:
            ends = (separators - follows_return)[~is_return]
            separators = separators[~is_return]
            is_line_end = is_line_end[~is_return]
        return np.append(0, separators + 1)[:-1], ends, is_line_end

    def _check_widths(self, is_line_end: BoolArray) -> None:
        width = len(self.names)
        widths = np.diff(np.flatnonzero(is_line_end), prepend=-1)
        if (widths != width).any():
            row = int((widths != width).argmax())
            if widths[row] > width:
                raise self._malformed("extra data after last expected column", row)
            raise self._malformed(f'missing data for column "{self.names[widths[row]]}"', row)

    def _strings(self, octets: Bytes, starts: Int64Array, ends: Int64Array, marks: Int64Array) -> list[pa.Array]:
        """Return the values of cells without their quotes and escapes, by column."""
        width = len(self.names)
        null = self._options.null.encode()
        is_null = _equal_cells(octets, starts, ends, null)
        if self._options.format == "text" and len(marks):
            cell_of_mark = ends.searchsorted(marks, "right")
            is_data = ~is_null[cell_of_mark]
            marks, cell_of_mark = marks[is_data], cell_of_mark[is_data]
            if (is_marker := octets[marks + 1] == _DOT).any():
                raise self._malformed("end-of-copy marker corrupt", int(cell_of_mark[is_marker.argmax()]) // width)
            octets, marks = unescape(octets, marks, ends[cell_of_mark])
        if len(marks):
            octets = np.delete(octets, marks)
            starts, ends = starts - marks.searchsorted(starts), ends - marks.searchsorted(ends)
        if any(self._never_null) or any(self._also_null):
            is_quoted_null = _equal_cells(octets, starts, ends, null) & ~is_null
            is_null &= ~np.resize(self._never_null, len(starts))
            is_null |= is_quoted_null & np.resize(self._also_null, len(starts))
        cells = cut_cells(octets, starts, ends)
        return [
            utf8_strings(cells, np.arange(column, len(starts), width), is_null[column::width], self.next_row)
            for column in range(width)
        ]


def _equal_cells(octets: Bytes, starts: Int64Array, ends: Int64Array, text: bytes) -> BoolArray:
    is_equal: BoolArray = ends - starts == len(text)
    cells = np.flatnonzero(is_equal)
    for index, byte in enumerate(text):
        is_equal[cells] &= octets[starts[cells] + index] == byte
    return is_equal
