"""Finds the measurements, keys, values and timestamps in a chunk of line protocol.

Array operations split all regular lines at once. A regular expression reads the others: lines with backslashes, extra
spaces or syntax errors, very long lines, and strings that contain line breaks.
"""

from __future__ import annotations

import re
from collections import defaultdict
from dataclasses import dataclass

import numpy as np

from iotdb_cluster.common.columns import Array, BoolArray, Int64Array
from iotdb_cluster.common.limits import ENTRY_BYTES_MAX, MIB, TABLE_COLUMNS_MAX
from iotdb_cluster.dialects.write_outcomes import limit_exceeded
from iotdb_cluster.tables.errors import syntax_error
from iotdb_cluster.tables.line_protocol.escapes import unescape_name, unescape_string
from iotdb_cluster.tables.line_protocol.lines import Rejections

PAIRS_MAX = TABLE_COLUMNS_MAX - 1  # tags and fields of one line
REGULAR_LINE_BYTES_MAX = MIB  # array operations need about 50 times the memory of their input
LINE_BYTES_MAX = 3 * ENTRY_BYTES_MAX  # the largest row, with escapes and names
_TOO_WIDE = f"the line has more than {PAIRS_MAX} tags and fields: split it into several measurements"
_TOO_LARGE = f"the line is too large: a row may have at most {ENTRY_BYTES_MAX // MIB} MiB"

_NEWLINE, _RETURN, _SPACE, _QUOTE, _HASH, _COMMA, _EQUALS, _BACKSLASH = b'\n\r "#,=\\'
_NAME = rb"(?>[^\\, =\n]++|\\[^\n])++"
_VALUE = rb'"(?>[^"\\]++|\\.)*+"|[^", \r\n]++'
_FIELDS = re.compile(rb" ++(%b=(?:%b)(?>,%b=(?:%b)){0,%d}+)" % (_NAME, _VALUE, _NAME, _VALUE, PAIRS_MAX), re.DOTALL)
_MORE_FIELDS = re.compile(rb"(?>,%b=(?:%b)){1,%d}+" % (_NAME, _VALUE, PAIRS_MAX), re.DOTALL)
_END = re.compile(rb"(?: ++([^ \r\n]++))? *+\r?(?:\n|\Z)")
_FIELD = re.compile(rb",?(%b)=(%b)" % (_NAME, _VALUE), re.DOTALL)
IGNORED = re.compile(rb"[ \t]*+(?:#|\r?(?:\n|\Z))")
_PLAIN_SEPARATORS = re.compile(rb"((?>,=)*+) =(?>,=)*+ ?\n")


class _SeriesSyntax:
    """Patterns for the measurement and tags, given the pattern of an escape sequence."""

    def __init__(self, escape: bytes) -> None:
        part = rb"(?>[^\\, =\n]++|%b)" % escape
        key, value = part + b"++", b"(?>=|%b)%b*+" % (part, part)
        self.tag = re.compile(b",(%b)=(%b)" % (key, value))
        self.series = re.compile(
            rb"[ \t]*+((?>[^\\, \n]++|%b)++)((?>,%b=%b){0,%d}+)" % (escape, key, value, PAIRS_MAX + 1)
        )


# In InfluxDB, no separator follows a backslash. Lines that it cannot read may end a name with a doubled backslash.
_SYNTAXES = _SeriesSyntax(rb"\\++[^\n]"), _SeriesSyntax(rb"\\[^\n]")


@dataclass(slots=True)
class Tokens:
    """The tokens of a chunk, as ranges in `data`: the chunk, followed by the unescaped tokens of irregular lines.

    `records[5, n]`: line index, start and end of the measurement, start and end of the timestamp (empty if missing).
    `pairs[5, m]`: line index, start of the key, position of `=`, end of the value, and 1 for a field or 0 for a tag.
    Both are in the order of `data`. The chunk takes `line_count` lines and ends at the offset `end` of the body.
    """

    data: bytes
    records: Int64Array
    pairs: Int64Array
    line_count: int
    end: int


def tokenize(body: bytes, start: int, end: int, first_line: int, rejections: Rejections) -> Tokens:
    """Tokenize the whole lines in `body[start:end]`. A string with line breaks can extend the chunk."""
    last_line = body.rfind(b"\n", start, end - 1) + 1 or start
    if end - last_line > REGULAR_LINE_BYTES_MAX:
        chunk = body[start:last_line] + b"\\\n"  # an irregular placeholder, so that the line is read from `body`
    else:
        chunk = body[start:end] if body[end - 1] == _NEWLINE else body[start:end] + b"\n"
    data = np.frombuffer(chunk, np.uint8)
    positions = np.flatnonzero((data <= _QUOTE) | (data == _COMMA) | (data == _EQUALS))
    marks = data.take(positions)
    ends = positions[marks == _NEWLINE]
    starts = np.append(0, ends[:-1] + 1)
    is_regular, records, pairs = _split_uniform(positions, marks, starts) or _split(
        data, positions, marks, starts, ends
    )
    is_regular &= (data[starts] != _HASH) & (data[starts] >= _SPACE)
    if b"\\" in chunk:
        is_regular[ends.searchsorted(np.flatnonzero(data == _BACKSLASH))] = False
    if (ends - starts).max() > PAIRS_MAX:
        is_regular &= np.bincount(pairs[0], minlength=len(ends)) <= PAIRS_MAX
    if not _is_utf8(chunk):
        is_regular[ends.searchsorted(np.flatnonzero(data >= 0x80))] = False
    if is_regular.all():
        return Tokens(chunk, records, pairs, len(ends), end)
    reader = _IrregularLines(body, len(chunk))
    line_count, resume = len(ends), 0
    irregular = np.flatnonzero(~is_regular & (starts < ends))
    for index, offset in zip(irregular.tolist(), (starts[irregular] + start).tolist(), strict=True):
        if index >= resume and (stop := reader.read(index, offset)):
            resume = index + 1 + body.count(b"\n", offset, stop - 1)
            is_regular[index:resume] = False
            line_count, end = max(line_count, resume), max(end, stop)
    for reason, indexes in reader.errors.items():
        is_limit = reason in (_TOO_WIDE, _TOO_LARGE)
        error = limit_exceeded(reason) if is_limit else syntax_error(f"unable to parse: {reason}")
        rejections.add(np.array(indexes) + first_line, error)
    return Tokens(
        chunk + reader.data,
        np.hstack([records[:, is_regular], np.array(reader.records, np.int64).reshape(-1, 5).T]),
        np.hstack([pairs[:, is_regular[pairs[0]]], np.array(reader.pairs, np.int64).reshape(-1, 5).T]),
        line_count,
        end,
    )


def record_end(body: bytes, start: int) -> int:
    """Return the offset after the point that begins at `start`, including the line breaks in its strings."""
    return _IrregularLines(body, 0).read(0, start) or _line_end(body, start)


def split_series(line: bytes) -> tuple[bytes, bytes, bytes]:
    """Return the measurement, the series key, and what follows the space after it. Raises ValueError."""
    series = _SYNTAXES[0].series.match(line)
    if series is None or b"\\\\" in series[0] or not line.startswith(b" ", series.end()):
        raise ValueError("the series key is malformed, or depends on the table's rule for backslashes")
    return unescape_name(series[1]), series[0], line[series.end() + 1 :]


def split_tags(key: bytes) -> list[tuple[bytes, bytes]]:
    """Return the unescaped tags of a series key. Raises ValueError."""
    if (series := _SYNTAXES[0].series.fullmatch(key)) is None or not _is_utf8(key):
        raise ValueError("the series key is malformed")
    tags = _SYNTAXES[0].tag.findall(series[2])
    return [(unescape_name(name), unescape_name(value)) for name, value in tags] if _BACKSLASH in key else tags


def split_fields(tail: bytes) -> tuple[list[tuple[bytes, bytes]], bytes]:
    """Return the fields and timestamp after a series key. Only the names are unescaped. Raises ValueError."""
    fields = _FIELDS.match(text := b" " + tail)
    if fields is None or (end := _END.fullmatch(text, fields.end())) is None or not _is_utf8(tail):
        raise ValueError("the fields are malformed, or continue in the next line")
    return [(unescape_name(name), value) for name, value in _FIELD.findall(fields[1])], end[1] or b""


def _line_end(body: bytes, offset: int) -> int:
    return body.find(b"\n", offset) + 1 or len(body)


def _is_utf8(text: bytes) -> bool:
    try:
        return text.isascii() or bool(text.decode())
    except UnicodeDecodeError:
        return False


def _split_uniform(
    positions: Int64Array, marks: Array, starts: Int64Array
) -> tuple[BoolArray, Int64Array, Int64Array] | None:
    """Tokenize regular lines that all have the same separators as a matrix. Return None for other input."""
    count, separators = len(starts), marks.tobytes()
    first = _PLAIN_SEPARATORS.match(separators)
    if first is None or len(separators) != count * first.end() or separators != first[0] * count:
        return None
    if not positions[0] or (positions[1:] - positions[:-1]).min() == 1:  # an empty token
        return None
    matrix, width, lines = positions.reshape(count, -1), first[0].count(b"="), np.arange(count)
    pairs = np.empty((5, count, width), np.int64)
    pairs[0], pairs[4] = lines[:, None], np.arange(width) >= len(first[1]) // 2
    for offset in range(3):
        pairs[1 + offset] = matrix[:, offset : offset + 2 * width : 2]
    pairs[1] += 1
    time_starts = np.minimum(matrix[:, 2 * width] + 1, matrix[:, -1])
    records = np.array([lines, starts, matrix[:, 0], time_starts, matrix[:, -1]])
    return np.ones(count, np.bool_), records, pairs.reshape(5, -1)


def _split(
    data: Array, positions: Int64Array, marks: Array, starts: Int64Array, ends: Int64Array
) -> tuple[BoolArray, Int64Array, Int64Array]:
    """Tokenize lines with arrays. Return which are regular, and `Tokens.records` and `pairs`, valid only for those."""
    is_separator = (marks > _QUOTE) | (marks == _SPACE) | (marks == _NEWLINE)
    quotes = None
    if (is_quote := marks == _QUOTE).any():
        line_ends = np.flatnonzero(marks == _NEWLINE)
        quotes = np.bincount(line_ends.searchsorted(np.flatnonzero(is_quote)), minlength=len(ends))
        is_quote[line_ends] = quotes & 1  # an unclosed quote ends with its line
        is_separator &= ~np.logical_xor.accumulate(is_quote)
    if not is_separator.all():
        positions, marks = positions[is_separator], marks[is_separator]
    is_space, is_equals, is_newline = marks == _SPACE, marks == _EQUALS, marks == _NEWLINE
    last = np.flatnonzero(is_newline)  # for each line, the numbers of its last and first separators
    first = np.append(0, last[:-1] + 1)
    positions[last] -= (ends > starts) & (data[ends - 1] == _RETURN)
    spaces = np.flatnonzero(is_space)
    space_counts = np.bincount(last.searchsorted(spaces), minlength=len(ends))
    first_space = np.minimum(np.append(spaces, last[-1])[space_counts.cumsum() - space_counts], last)
    has_time = space_counts == 2
    is_regular = ((space_counts == 1) | (has_time & is_space[last - 1])) & (positions[first] > starts)
    starts_key = marks == _COMMA
    starts_key[first_space] = space_counts > 0
    is_wrong = starts_key[:-1] != is_equals[1:]
    is_wrong |= (positions[1:] - positions[:-1] == 1) & ~is_newline[:-1]  # an empty token
    is_regular[last.searchsorted(np.flatnonzero(is_wrong) + 1)] = False
    is_regular[0] &= not is_equals[0]

    equals = np.flatnonzero(is_equals)
    pairs = np.empty((5, len(equals)), np.int64)
    pair_counts = np.diff(equals.searchsorted(last), prepend=0)
    pairs[0] = np.arange(len(ends)).repeat(pair_counts)
    pairs[1], pairs[2], pairs[3] = positions.take(equals - 1) + 1, positions.take(equals), positions.take(equals + 1)
    pairs[4] = equals > first_space.repeat(pair_counts)
    if quotes is not None:  # every quote must open or close the value of a field
        opened = np.flatnonzero(data.take(pairs[2] + 1) == _QUOTE)
        line, _, equal, stop, is_field = pairs[:, opened]
        is_string = (data[stop - 1] == _QUOTE) & (stop - equal > 2) & (is_field > 0)
        is_regular &= quotes == 2 * np.bincount(line[is_string], minlength=len(ends))
    if (returns := np.flatnonzero(data == _RETURN)).size:
        is_regular[ends.searchsorted(returns[data[returns + 1] != _NEWLINE])] = False
    time_starts = np.where(has_time, positions[last - 1] + 1, positions[last])
    return is_regular, np.array([np.arange(len(ends)), starts, positions[first], time_starts, positions[last]]), pairs


class _IrregularLines:
    """Reads lines one by one, and collects their unescaped tokens in `data`, which begins at `offset`."""

    def __init__(self, body: bytes, offset: int) -> None:
        self._body = body
        self._offset = offset
        self.data = bytearray()
        self.records: list[tuple[int, ...]] = []
        self.pairs: list[tuple[int, ...]] = []
        self.errors: defaultdict[str, list[int]] = defaultdict(list)

    def read(self, index: int, start: int) -> int:
        """Tokenize one record and return its end offset, or 0 for a comment, a blank line or a syntax error."""
        if IGNORED.match(self._body, start):
            return 0
        for syntax in _SYNTAXES:
            end, reason = self._read_with(syntax, index, start)
            if end:
                break
        if reason:
            self.errors[reason].append(index)
        return end

    def _read_with(self, syntax: _SeriesSyntax, index: int, start: int) -> tuple[int, str]:
        """Tokenize a record with one escape syntax. Return its end (0 for a syntax error) and any rejection reason."""
        body = self._body
        if (series := syntax.series.match(body, start)) is None:
            return 0, "the measurement is missing"
        if len(tags := syntax.tag.findall(series[2])) > PAIRS_MAX:
            return _line_end(body, start), _TOO_WIDE
        if (fields := _FIELDS.match(body, series.end())) is None:
            is_tag = body[series.end() : series.end() + 1] in (b",", b"=")
            return 0, "a tag is not key=value" if is_tag else 'expected a field such as key=1.5 or key="text"'
        if fields.end() - start > LINE_BYTES_MAX:
            return self._skip_fields(fields.end()), _TOO_LARGE
        if len(tags) + len(pairs := _FIELD.findall(fields[1])) > PAIRS_MAX:
            return self._skip_fields(fields.end()), _TOO_WIDE
        if (end := _END.match(body, fields.end())) is None:
            return 0, "expected another key=value or one timestamp after a field"
        if not _is_utf8(body[start : end.end()]):
            return end.end(), "the line is not valid UTF-8"
        values = [unescape_string(value) for _, value in pairs]
        if sum(map(len, values)) > ENTRY_BYTES_MAX:
            return end.end(), _TOO_LARGE
        measurement = self._append(unescape_name(series[1]))
        for key, value in tags:
            self._append_pair(index, key, unescape_name(value), 0)
        for (key, _), value in zip(pairs, values, strict=True):
            self._append_pair(index, key, value, 1)
        self.records.append((index, *measurement, *self._append(end[1] or b"")))
        return end.end(), ""

    def _skip_fields(self, offset: int) -> int:
        """Return the end of a rejected record, so that the lines within its strings are not read as points."""
        body = self._body
        if body.find(b'"', offset, _line_end(body, offset)) >= 0:
            while more := _MORE_FIELDS.match(body, offset):
                offset = more.end()
        return _line_end(body, offset)

    def _append(self, token: bytes) -> tuple[int, int]:
        start = self._offset + len(self.data)
        self.data += token + b" "
        return start, start + len(token)

    def _append_pair(self, index: int, key: bytes, value: bytes, is_field: int) -> None:
        self.pairs.append((index, *self._append(unescape_name(key)), self._append(value)[1], is_field))
