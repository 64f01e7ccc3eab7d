"""Parses line protocol into the lines of each measurement. An invalid line is rejected without affecting others."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import Array, BoolArray, Int64Array, positions_by_key
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INSERTED_TIME_MS_MAX, INT64_MAX, KIB, TABLE_NAME_CHARS_MAX
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.dialects.write_outcomes import limit_exceeded
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.tables.catalog import TIME_COLUMN, Category
from iotdb_cluster.tables.errors import FineTimestamp, TableStatus, syntax_error, table_error
from iotdb_cluster.tables.line_protocol.lines import UNSIGNED_SUFFIX, LineKey, Lines, Rejections
from iotdb_cluster.tables.line_protocol.tokens import Tokens, tokenize
from iotdb_cluster.tables.line_protocol.values import are_unsigned, distinct, read_booleans, read_floats, read_integers

CHUNK_BYTES = 1_024 * KIB  # bounds the temporary arrays, and how long one operation holds the GIL
TAG_BYTES_MAX = 16 * KIB  # per line; when escaped, the tags still fit in the path of a device

_FLOAT, _INTEGER, _BOOLEAN, _STRING, _TAG, _UNSIGNED = range(6)
_TYPES = (ClientType.DOUBLE, ClientType.INT64, ClientType.BOOLEAN, *[ClientType.STRING] * 3)
_KIND_BY_LAST_BYTE = np.zeros(256, np.int8)
_KIND_BY_LAST_BYTE[list(b"iu")], _KIND_BY_LAST_BYTE[list(b"tTfFeE")] = _INTEGER, _BOOLEAN
_KIND_BY_LAST_BYTE[ord('"')] = _STRING
# The bounds of InfluxDB 3, which give the right unit for times from March 1970 to the year 2128.
_UNITS_NS, _UNIT_BOUNDS = (10**9, 10**6, 10**3, 1), (5 * 10**9, 5 * 10**12, 5 * 10**15)
_EXPECTED = 'a finite number, a 64-bit integer such as 1i, a boolean or a "string"'


class LineTimeRules(NamedTuple):
    """The rules for converting line timestamps from units of `unit_ns` nanoseconds to the cluster's `precision`.

    A line without a timestamp gets `now_ns`, or is rejected if that is None. `exact` forbids truncation.
    If `unit_ns` is 0, the magnitude of each timestamp decides its unit.
    """

    unit_ns: int
    precision: str
    now_ns: int | None
    exact: bool = False

    @property
    def stored_unit_ns(self) -> int:
        return 1_000_000 // PER_MS[self.precision]

    @property
    def time_max(self) -> int:
        return min(INSERTED_TIME_MS_MAX * PER_MS[self.precision], INT64_MAX)

    def convert(self, raw_times: Int64Array) -> tuple[Int64Array, Int64Array, BoolArray]:
        """Return the times in the cluster's precision, the nanoseconds that were cut off, and which are in range."""
        unit_ns = self.unit_ns or np.take(_UNITS_NS, np.searchsorted(_UNIT_BOUNDS, np.abs(raw_times), side="right"))
        factor, divisor = np.maximum(unit_ns // self.stored_unit_ns, 1), np.maximum(self.stored_unit_ns // unit_ns, 1)
        whole, rest = np.divmod(raw_times, divisor)
        limit = self.time_max // factor
        return whole * factor, rest * unit_ns, (whole <= limit) & (whole >= -limit)


def guess_unit_ns(timestamp: int) -> int:
    return _UNITS_NS[bisect_right(_UNIT_BOUNDS, abs(timestamp))]


def parse(
    body: bytes, clock: LineTimeRules, rejections: Rejections, first_line: int = 1, chunk_bytes: int = CHUNK_BYTES
) -> list[Lines]:
    """Parse a body and return its valid lines by measurement. A measurement can have several entries, in line order."""
    parsed: list[Lines] = []
    start = 0
    while start < len(body):
        interruption_point()
        lines, start, line_count = parse_chunk(body, start, clock, rejections, first_line, chunk_bytes)
        parsed += lines
        first_line += line_count
    return parsed


def parse_chunk(
    body: bytes,
    start: int,
    clock: LineTimeRules,
    rejections: Rejections,
    first_line: int,
    chunk_bytes: int = CHUNK_BYTES,
) -> tuple[list[Lines], int, int]:
    """Parse about `chunk_bytes` from `start`. Return the valid lines, the next offset and the number of lines read."""
    tokens = tokenize(body, start, body.find(b"\n", start + chunk_bytes) + 1 or len(body), first_line, rejections)
    lines = list(_Chunk(tokens, first_line, rejections).lines(clock)) if tokens.records.size else []
    return lines, tokens.end, tokens.line_count


class _Chunk:
    """Converts the tokens of one chunk into validated `Lines`. A row here is a line's index in the chunk."""

    def __init__(self, tokens: Tokens, first_line: int, rejections: Rejections) -> None:
        self._tokens = tokens
        self._first_line = first_line
        self._rejections = rejections
        self._accepted = np.zeros(tokens.line_count, np.bool_)
        self._accepted[tokens.records[0]] = True

    def _reject(self, rows: Array, error: CallerError) -> None:
        if len(rows):
            rows = np.unique(rows[self._accepted[rows]])
            self._accepted[rows] = False
            self._rejections.add(rows + self._first_line, error)

    def lines(self, clock: LineTimeRules) -> Iterator[Lines]:
        data, records, pairs = self._tokens.data, self._tokens.records, self._tokens.pairs
        names, name_indexes = distinct(data, pairs[1], pairs[2], period=pairs.shape[1] // records.shape[1])
        kinds, values, valid = self._values()
        if not valid.all():
            invalid = np.flatnonzero(~valid)
            for name, positions in positions_by_key(name_indexes[invalid]):
                text = f"unable to parse: the value of field '{names[name][:100]}' is not {_EXPECTED}"
                self._reject(pairs[0, invalid[positions]], syntax_error(text))
        times, remainders = self._times(clock)
        measurements, measurement_indexes = distinct(data, records[1], records[2])
        self._check_names(measurements, measurement_indexes, records[0])
        self._check_names(names, name_indexes, pairs[0])
        self._check_tags(names, name_indexes)
        if len(replaced := self._repeated_pairs(names, name_indexes)):
            kept = np.delete(np.arange(len(kinds)), replaced)
            pairs, name_indexes, kinds, values = pairs[:, kept], name_indexes[kept], kinds[kept], values[kept]
        has_backslashes = b"\\" in data and b"\\\\" in data

        measurement_of = np.full(len(self._accepted), -1)
        measurement_of[records[0]] = measurement_indexes
        measurement_of[~self._accepted] = -1
        codes, local_rows = name_indexes * len(_TYPES) + kinds, np.zeros(len(self._accepted), np.int32)
        is_uniform = len(measurements) == 1 and self._accepted[records[0]].all()
        pairs_of = {} if is_uniform else dict(positions_by_key(measurement_of.take(pairs[0])))
        for index, rows in positions_by_key(measurement_of):
            if index < 0:
                continue
            selected = slice(None) if is_uniform else pairs_of[index]
            local_rows[rows] = np.arange(len(rows))
            used, columns = _renumber(codes[selected])
            keys = [
                LineKey(
                    names[name] + UNSIGNED_SUFFIX * (kind == _UNSIGNED),
                    Category.TAG if kind == _TAG else Category.FIELD,
                    _TYPES[kind],
                )
                for name, kind in (divmod(code, len(_TYPES)) for code in used.tolist())
            ]
            per_line = rows + self._first_line, times[rows], remainders[rows], np.ones(len(rows), np.bool_)
            per_value = local_rows.take(pairs[0, selected]), columns, values[selected]
            yield Lines(measurements[index], *per_line, keys, *per_value, data, has_backslashes)

    def _values(self) -> tuple[Array, Int64Array, BoolArray]:
        """Return the kind of each value, the values in the form of `Lines.values`, and which are valid."""
        data, (_, _, equals, ends, is_field) = self._tokens.data, self._tokens.pairs
        source, starts = np.frombuffer(data, np.uint8), equals + 1
        kinds = _KIND_BY_LAST_BYTE.take(source.take(ends - 1))
        kinds[is_field == 0] = _TAG
        values, valid = np.empty(len(kinds), np.int64), np.ones(len(kinds), np.bool_)
        for kind, read, suffix in (
            (_FLOAT, read_floats, 0),
            (_INTEGER, read_integers, 1),
            (_BOOLEAN, read_booleans, 0),
        ):
            if len(selected := np.flatnonzero(kinds == kind)):
                first, last = starts.take(selected), ends.take(selected) - suffix
                values[selected], is_valid = read(data, first, last)
                if kind == _INTEGER:
                    is_valid &= (source.take(last) != ord("u")) | (source.take(first) != ord("-"))
                valid[selected[~is_valid]] = False
        selected = np.flatnonzero(kinds >= _STRING)
        quotes = is_field.take(selected)
        first = starts.take(selected) + quotes
        values[selected] = first << 32 | (ends.take(selected) - quotes - first)
        if not valid.all() and len(selected := np.flatnonzero(~valid & (kinds == _INTEGER))):
            selected = selected[are_unsigned(data, starts[selected], ends[selected])]
            kinds[selected], valid[selected], values[selected] = (
                _UNSIGNED,
                True,
                starts[selected] << 32 | (ends[selected] - 1 - starts[selected]),
            )
        return kinds, values, valid

    def _times(self, clock: LineTimeRules) -> tuple[Int64Array, Int64Array]:
        """Return each line's time in the cluster's precision, and the nanoseconds that were cut off."""
        records, stored_ns = self._tokens.records, clock.stored_unit_ns
        now, now_remainder = divmod(clock.now_ns or 0, stored_ns)
        times, remainders = np.full(len(self._accepted), now), np.full(len(self._accepted), now_remainder)
        has_time = records[3] < records[4]
        if clock.now_ns is None:
            self._reject(records[0, ~has_time], syntax_error("the line has no timestamp"))
        if not has_time.any():
            return times, remainders
        rows, _, _, starts, ends = records[:, has_time]
        raw_times, valid = read_integers(self._tokens.data, starts, ends)
        self._reject(rows[~valid], syntax_error("unable to parse: the timestamp is not a 64-bit integer"))
        times[rows], remainders[rows], in_range = clock.convert(raw_times)
        self._reject(rows[~in_range], syntax_error("the timestamp is out of range: check the precision of the request"))
        if clock.exact:
            self._reject(rows[remainders[rows] != 0], FineTimestamp())
        return times, remainders

    def _check_names(self, names: list[str], indexes: Array, rows: Int64Array) -> None:
        is_long = np.array([len(name.lower()) > TABLE_NAME_CHARS_MAX for name in names])
        if is_long.any():
            self._reject(rows[is_long[indexes]], limit_exceeded(f"a name exceeds {TABLE_NAME_CHARS_MAX} characters"))

    def _repeated_pairs(self, names: list[str], name_indexes: Array) -> Array:
        """Reject the lines that repeat a tag, and return the pairs that a later one of the same line replaces."""
        rows, is_field = self._tokens.pairs[0], self._tokens.pairs[4]
        cells = (2 * rows + is_field) * len(names) + name_indexes
        ordered = np.sort(cells) if (cells[1:] < cells[:-1]).any() else cells
        if not len(repeats := np.flatnonzero(ordered[1:] == ordered[:-1])):
            return repeats
        replaced = np.argsort(cells, kind="stable")[repeats]
        tags = replaced[is_field[replaced] == 0]
        for name, positions in positions_by_key(name_indexes[tags]):
            text = f"the line has several tags named '{names[name]}'"
            self._reject(rows[tags[positions]], table_error(TableStatus.ILLEGAL_NAME, text))
        return replaced

    def _check_tags(self, names: list[str], name_indexes: Array) -> None:
        rows, _, equals, ends, is_field = self._tokens.pairs
        tags = np.flatnonzero(is_field == 0)
        if TIME_COLUMN in names:
            error = table_error(TableStatus.ILLEGAL_NAME, "'time' is the time column and cannot be a tag")
            self._reject(rows[tags[name_indexes[tags] == names.index(TIME_COLUMN)]], error)
        too_long = np.flatnonzero(np.bincount(rows[tags], ends[tags] - equals[tags]) > TAG_BYTES_MAX)
        self._reject(too_long, limit_exceeded(f"the tags exceed {TAG_BYTES_MAX} bytes: store long strings in a field"))


def _renumber(codes: Array) -> tuple[Array, Array]:
    """Return the distinct codes, and for each code its index among them."""
    if codes.max() > 8 * len(codes) + 1_024:
        used, indexes = np.unique(codes, return_inverse=True)
        return used, indexes.astype(np.int32)
    is_used = np.bincount(codes) > 0
    return np.flatnonzero(is_used), (is_used.cumsum(dtype=np.int32) - 1).take(codes)
