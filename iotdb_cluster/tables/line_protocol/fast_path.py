"""The fast path for lines that need no change to their table: converts them directly to storage blocks.

Nothing is rejected or declared here. Any unusual input raises ValueError, and `parser` and `fitting` then handle all
lines of that table. A few lines are packed into rows, because array operations have a fixed cost. For either size,
regular lines are read column by column with `field_columns`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.common.blocks import Block, Devices, Tablet
from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.columns import Column, Int64Array, factorize
from iotdb_cluster.common.limits import INT64_MAX, KIB
from iotdb_cluster.common.packed_cells import PACKERS, RowPacker, null_cell, pack_time, packed_rows
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.line_protocol.escapes import unescape_string
from iotdb_cluster.tables.line_protocol.field_columns import read_arrays, read_lists
from iotdb_cluster.tables.line_protocol.field_types import fitting_values, has_type, narrows
from iotdb_cluster.tables.line_protocol.fitting import table_rows
from iotdb_cluster.tables.line_protocol.lines import LineKey, Rejections
from iotdb_cluster.tables.line_protocol.parser import LineTimeRules, guess_unit_ns, parse
from iotdb_cluster.tables.line_protocol.series_keys import plain_columns, tag_layout
from iotdb_cluster.tables.line_protocol.stored_rows import has_repeated_rows
from iotdb_cluster.tables.line_protocol.tokens import split_fields
from iotdb_cluster.tables.line_protocol.values import BOOLEANS, read_float, read_integer
from iotdb_cluster.tables.rows import compared_shape, stored_shape, with_remainders

PACKED_BYTES_MAX = 8 * KIB  # total size of fields and timestamps; the parser is faster for more
PACKED_CELLS_MAX = 10_000  # including nulls
LIST_LINES_MIN, ARRAY_LINES_MIN = 6, 300  # with fewer lines, reading by column costs more than it saves
LIST_BYTES_MAX = 64 * KIB
CHUNK_BYTES = 512 * KIB
COLUMN_CHUNK_BYTES = 512  # each column costs Python time in every chunk, so a wide table gets longer ones
FORMATS_MAX = 4_096
_PLAIN_CHARS_MAX = 300  # a decimal number of this length without an exponent is always finite
_QUOTE, _BACKSLASH, _RETURN = b'"\\\r'
_pack_double, _pack_integer, _pack_remainder = (
    PACKERS[kind] for kind in (DataType.DOUBLE, DataType.INT64, DataType.INT32)
)
_BOOLEAN_CELLS = {word.encode(): PACKERS[DataType.BOOLEAN](value) for word, value in BOOLEANS.items()}
_MARKER_CELL = _BOOLEAN_CELLS[b"true"]


def _integer(digits: bytes) -> int:
    value = int(digits) if digits.isdigit() else read_integer(digits.decode())
    if value is None or abs(value) > INT64_MAX:
        raise ValueError("not a 64-bit integer")
    return value


def _suffixed_integer(token: bytes) -> int:
    if token.endswith(b"i") or (token.endswith(b"u") and not token.startswith(b"-")):
        return _integer(token[:-1])
    raise ValueError("not an integer")


def _integer_cell(token: bytes) -> bytes:
    return _pack_integer(_suffixed_integer(token))


def _double_cell(token: bytes) -> bytes:
    if len(token) <= _PLAIN_CHARS_MAX and not token.strip(b"0123456789.-"):
        return _pack_double(float(token))
    value = read_float(token.decode())
    if value is None or not math.isfinite(value):
        value = _suffixed_integer(token)
        if float(value) != value:
            raise ValueError("the integer would be rounded")
    return _pack_double(value)


def _string_cell(token: bytes) -> bytes:
    if not token.startswith(b'"'):
        raise ValueError("not a string")
    return PACKERS[DataType.TEXT](unescape_string(token)[1:-1])


_CELLS: dict[ClientType, Callable[[bytes], bytes]] = {
    ClientType.DOUBLE: _double_cell,
    ClientType.INT64: _integer_cell,
    ClientType.TIMESTAMP: _integer_cell,
    ClientType.BOOLEAN: _BOOLEAN_CELLS.__getitem__,
    ClientType.STRING: _string_cell,
    ClientType.TEXT: _string_cell,
}


class ConvertedLines(NamedTuple):
    """Lines converted to blocks, in order. If `is_compared`, they have timestamp remainders for collision checks."""

    blocks: Sequence[Block]
    is_compared: bool
    may_lack_times: bool


class _ParsedRows(NamedTuple):
    """The columns of consecutive lines, with the nanoseconds that were cut off their times."""

    columns: dict[TableColumn, Column]
    times: Int64Array
    remainders: Int64Array


class LineConverter:
    """Converts lines to blocks for one version of a table that line protocol has claimed."""

    def __init__(self, table: Table) -> None:
        self.table, self.scope, self.layout = table, ObjectName(table.database, table.name), tag_layout(table)
        self.fields = {
            spelling: column
            for spelling, column in plain_columns(table).items()
            if column.category is Category.FIELD and column.type in _CELLS
        }
        self._types = {spelling: column.type.stored_type for spelling, column in self.fields.items()}
        self._cells = {spelling: _CELLS[column.type] for spelling, column in self.fields.items()}

    def convert(self, devices: list[str], tails: list[bytes], clock: LineTimeRules, oldest: int) -> ConvertedLines:
        """Convert lines to blocks, given each one's device and its text after the series key.

        `oldest` is the earliest time that the TTL admits. Raises ValueError if the lines need the general path.
        """
        size = sum(map(len, tails))
        suits_lists = LIST_LINES_MIN <= len(tails) < ARRAY_LINES_MIN and size <= LIST_BYTES_MAX
        if suits_lists and (regular := read_lists(tails, self._types)):
            columns, stamps = regular
            times, remainders, is_compared = self._times(devices, stamps, clock, oldest)
            packer, names, _ = _row_format(self, frozenset(columns), is_compared)
            values = [*map(columns.__getitem__, names), [True] * len(times), *([remainders] if is_compared else [])]
            return ConvertedLines([packer.rows(devices, times, values)], is_compared, not all(stamps))
        if size > PACKED_BYTES_MAX:
            return self._parse(devices, tails, clock, oldest)
        try:
            rows, stamps = self._read(tails)
        except KeyError:
            raise ValueError("an unknown field, or not a boolean") from None
        times, remainders, is_compared = self._times(devices, stamps, clock, oldest)
        packer, names, nulls = _row_format(self, frozenset(rows[0]).union(*rows[1:]), is_compared)
        if len(rows) * len(names) > PACKED_CELLS_MAX:
            return self._parse(devices, tails, clock, oldest)
        cells: list[bytes] = []
        for time, row, remainder in zip(times, rows, remainders, strict=True):
            cells.append(pack_time(time))
            cells += map(row.get, names, nulls)
            cells.append(_MARKER_CELL)
            if is_compared:
                cells.append(_pack_remainder(remainder))
        return ConvertedLines(
            [packed_rows(devices, packer.shape, cells, min(map(len, rows)) < len(names))], is_compared, not all(stamps)
        )

    def _read(self, tails: list[bytes]) -> tuple[list[dict[bytes, bytes]], list[bytes]]:
        """Return the cells of each line by field, and the timestamps. Of a repeated field, the last value wins."""
        rows, stamps, cell_of = [], [], self._cells
        for tail in tails:
            fields, _, stamp = tail.partition(b" ")
            if not fields or _QUOTE in tail or _BACKSLASH in tail or _RETURN in tail:
                pairs, stamp = split_fields(tail)
                row = {name: cell_of[name](value) for name, value in pairs}
            else:
                row = {}
                for pair in fields.split(b","):
                    name, _, value = pair.partition(b"=")
                    row[name] = cell_of[name](value)
            rows.append(row)
            stamps.append(stamp)
        return rows, stamps

    def _times(
        self, devices: list[str], stamps: list[bytes], clock: LineTimeRules, oldest: int
    ) -> tuple[list[int], list[int], bool]:
        """Return the times in the cluster's precision, the nanoseconds cut off, and `ConvertedLines.is_compared`."""
        times, remainders, previous = [], [], None
        stored_ns, time_max = clock.stored_unit_ns, clock.time_max
        may_truncate = self.table.has_truncated_times and not clock.exact
        for stamp in stamps:
            if stamp != previous:
                previous, time_ns = stamp, clock.now_ns
                if stamp or time_ns is None:
                    raw_time = _integer(stamp)
                    time_ns = raw_time * (clock.unit_ns or guess_unit_ns(raw_time))
                time, remainder = divmod(time_ns, stored_ns)
                if time < oldest or abs(time) > time_max or (remainder and stamp and not may_truncate):
                    raise ValueError("the timestamp is rejected, or marks the table")
            times.append(time)
            remainders.append(remainder)
        is_compared = self.table.has_truncated_times or any(remainders)
        if (is_compared or not all(stamps)) and has_repeated_rows(devices, times):
            raise ValueError("lines may collide with each other")
        return times, remainders, is_compared

    def _parse(self, devices: list[str], tails: list[bytes], clock: LineTimeRules, oldest: int) -> ConvertedLines:
        """Convert many lines to blocks with array operations."""
        is_marked = self.table.has_truncated_times
        clock = clock._replace(exact=clock.exact or not is_marked)
        parsed = self._parse_regular(tails, clock) or self._parse_irregular(tails, clock)
        times = np.concatenate([rows.times for rows in parsed])
        is_compared = is_marked or any(rows.remainders.any() for rows in parsed)
        may_lack_times = bool((times == (clock.now_ns or 0) // clock.stored_unit_ns).any())
        if times.min() < oldest or ((is_compared or may_lack_times) and has_repeated_rows(devices, times.tolist())):
            raise ValueError("a line has expired, or may collide with another")
        blocks, first = [], 0
        for columns, times, remainders in parsed:
            names, numbers = factorize(devices[first : first + len(times)])
            fields = sorted(columns, key=lambda field: field.id)  # the same shape, whichever line comes first
            tablet = Tablet(
                Devices(names, numbers.astype(np.int32) if 1 < len(names) < len(numbers) else None),
                stored_shape(fields),
                times,
                [*map(columns.__getitem__, fields), Column(DataType.BOOLEAN, np.ones(len(times), np.bool_))],
            )
            blocks.append(with_remainders(tablet, remainders) if is_compared else tablet)
            first += len(times)
        return ConvertedLines(blocks, is_compared, may_lack_times)

    def _parse_regular(self, tails: list[bytes], clock: LineTimeRules) -> list[_ParsedRows] | None:
        if len(tails) < ARRAY_LINES_MIN or (regular := read_arrays(tails, self._types)) is None:
            return None
        columns, raw_times = regular
        times, remainders, in_range = clock.convert(raw_times)
        if not in_range.all() or (clock.exact and remainders.any()):
            raise ValueError("a timestamp is rejected, or marks the table")
        return [_ParsedRows({self.fields[name]: column for name, column in columns.items()}, times, remainders)]

    def _parse_irregular(self, tails: list[bytes], clock: LineTimeRules) -> list[_ParsedRows]:
        chunk_bytes = max(CHUNK_BYTES, COLUMN_CHUNK_BYTES * len(self.fields))
        chunks = parse(b"m %b\n" % b"\nm ".join(tails), clock, Rejections(), 0, chunk_bytes)
        if sum(len(lines.numbers) for lines in chunks) < len(tails):
            raise ValueError("a line is invalid, or continues in the next one")
        parsed = []
        for lines in chunks:
            by_key = {key: self._column(key) for key in lines.keys}
            narrowed = np.array([narrows(by_key[key], key) for key in lines.keys])
            if narrowed.any():
                integers = lines.values[narrowed.take(lines.columns)]
                if not fitting_values(integers, ClientType.INT64, ClientType.DOUBLE).all():
                    raise ValueError("an integer would be rounded")
            for indexes, rows in table_rows(lines, self.scope, by_key):
                fields = map(self.table.by_name.__getitem__, rows.shape.measurements)
                columns = dict(zip(fields, rows.columns, strict=True))
                parsed.append(_ParsedRows(columns, rows.times, lines.remainders[indexes]))
        return parsed

    def _column(self, key: LineKey) -> TableColumn:
        column = self.fields.get(key.name.encode())
        if column is None or not has_type(column, key):
            raise ValueError("the field has no column of its type")
        return column


@cached("line_formats", FORMATS_MAX)
def _row_format(
    table: LineConverter, spellings: frozenset[bytes], is_compared: bool
) -> tuple[RowPacker, list[bytes], list[bytes]]:
    """Return the packer of rows with these fields, the fields in its order, and their null cells."""
    names = sorted(spellings, key=lambda name: table.fields[name].id)
    fields = [table.fields[name] for name in names]
    shape = stored_shape(fields)
    return (
        RowPacker(compared_shape(shape) if is_compared else shape),
        names,
        [null_cell(field.type.stored_type) for field in fields],
    )
