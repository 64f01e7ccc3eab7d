"""Reads the fields of regular lines column by column, given the types of their table's columns.

Most senders write numbers and booleans in a fixed order, followed by a timestamp. The field names of such lines only
have to be compared with the expected ones. The input is the text after each line's series key. For any other input,
valid or not, the readers return None.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import repeat

import numpy as np

from iotdb_cluster.common.columns import Array, Column, Int64Array, spread
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.tables.line_protocol.values import BOOLEANS, read_booleans, read_floats, read_integers

SAMPLED_LINES = 4
SPARSENESS_MAX = 2  # cells, including nulls, per value
_COMMA, _PLUS, _SPACE, _NEWLINE, _INTEGER_SUFFIX, _NINE = b",+ \ni9"
_TO_COMMAS = bytes.maketrans(b"= \n", b",,,")
_NON_SEPARATORS = bytes(range(256)).translate(None, b'=, \n\r"')
_BOOLEANS = {word.encode(): value for word, value in BOOLEANS.items()}


def read_lists(
    tails: Sequence[bytes], types: Mapping[bytes, DataType]
) -> tuple[dict[bytes, Sequence[float]], list[bytes]] | None:
    """Return the values by field and the unparsed timestamps of a few lines that all have the same fields."""
    text, width = b"\n".join([*tails, b""]), tails[0].count(b"=")
    if text.translate(None, _NON_SEPARATORS) != (b"=," * (width - 1) + b"= \n") * len(tails):
        return None
    tokens, step = text.translate(_TO_COMMAS).split(b","), 2 * width + 1
    columns = {}
    for position in range(0, step - 1, 2):
        name = tokens[position]
        if tokens[position::step].count(name) < len(tails):
            return None
        try:
            columns[name] = _parse_list(types[name], tokens[position + 1 :: step])
        except KeyError, ValueError:
            return None
    return columns, tokens[step - 1 :: step]


def _parse_list(kind: DataType, tokens: list[bytes]) -> Sequence[float]:
    """Parse the values of one field. Raises KeyError or ValueError unless all have the type's usual notation."""
    if kind is DataType.BOOLEAN:
        return list(map(_BOOLEANS.__getitem__, tokens))
    if kind is DataType.DOUBLE and not b"".join(tokens).translate(None, b"0123456789.-e"):
        if math.isfinite(sum(floats := list(map(float, tokens)))):
            return floats
    elif kind is DataType.INT64 and not (text := b",".join([*tokens, b""])).translate(None, b"0123456789-i,"):
        integers = list(map(int, text.split(b"i,")[:-1]))
        if len(integers) == len(tokens) and max(map(int.bit_length, integers)) < 64:
            return integers
    raise ValueError("a value is out of range or has another notation")


def read_arrays(
    tails: Sequence[bytes], types: Mapping[bytes, DataType]
) -> tuple[dict[bytes, Column], Int64Array] | None:
    """Return the columns by field and the timestamps of many lines, which may lack some fields of the widest line."""
    if b'"' in tails[0] or b" " not in tails[0] or _has_more_fields_than_any_line(tails):
        return None
    if not (text := b"\n".join([*tails, b""])).isascii() or (tokens := _split_tokens(text, len(tails))) is None:
        return None
    starts, ends, stamps = tokens
    cursors = np.append(0, stamps[:-1] + 1)  # the next token of each line
    widest = tails[int((stamps - cursors).argmax())]
    names = dict.fromkeys(pair.partition(b"=")[0] for pair in widest.split(b","))
    if len(names) * len(tails) > SPARSENESS_MAX * len(ends) or not names.keys() <= types.keys():
        return None
    located = []
    for name in names:
        rows = _find_prefix(text, starts.take(cursors), name + b"=")
        located.append((name, rows, cursors[rows].copy()))
        cursors[rows] += 1
        if (cursors > stamps).any():  # a field in place of the timestamp
            return None
    if (cursors < stamps).any():
        return None
    columns = {}
    for name, rows, selected in located:
        values = _parse_array(types[name], text, starts.take(selected) + (len(name) + 1), ends.take(selected))
        if values is None:
            return None
        column = columns[name] = Column(types[name], values)
        if not isinstance(rows, slice):
            column.values, column.valid = spread(values, rows, len(tails)), rows
    times, valid = read_integers(text, starts.take(stamps), ends.take(stamps))
    return (columns, times) if valid.all() else None


def _has_more_fields_than_any_line(tails: Sequence[bytes]) -> bool:
    """Return True if a few of the lines show that none has all fields, as with the messages of a vehicle."""
    sample = [tail.split(b",") for tail in tails[:: len(tails) // SAMPLED_LINES + 1]]
    names = {pair.partition(b"=")[0] for pairs in sample for pair in pairs}
    return len(names) > max(map(len, sample)) and len(names) > 1 + max(map(bytes.count, tails, repeat(b",")))


def _split_tokens(text: bytes, line_count: int) -> tuple[Int64Array, Int64Array, Int64Array] | None:
    """Return the start and end of each field and timestamp, and the indexes of the timestamps among them."""
    data = np.frombuffer(text, np.uint8)
    ends = np.flatnonzero(data <= _COMMA)  # this includes quotes and control characters
    if _PLUS in text:
        ends = ends[data.take(ends) != _PLUS]
    marks = data.take(ends)
    stamps = np.flatnonzero(marks == _NEWLINE)
    if np.count_nonzero(marks != _COMMA) != 2 * line_count or (marks.take(stamps - 1) != _SPACE).any():
        return None
    return np.append(0, ends[:-1] + 1), ends, stamps


def _find_prefix(text: bytes, offsets: Int64Array, prefix: bytes) -> slice | Array:
    """Return a mask of the offsets at which the text has this prefix, or a slice if that is true of all."""
    last = len(text) - len(prefix)  # the window there ends with a line break, so it never matches
    windows = np.ndarray(last + 1, f"V{len(prefix)}", text, strides=1)[np.minimum(offsets, last)]
    return slice(None) if windows.tobytes() == prefix * len(offsets) else windows.view(f"S{len(prefix)}") == prefix


def _parse_array(kind: DataType, text: bytes, starts: Int64Array, ends: Int64Array) -> Array | None:
    """Parse the values of one field. Return None unless all have the type's usual notation."""
    suffixes = np.frombuffer(text, np.uint8).take(ends - 1)
    if kind is DataType.DOUBLE and suffixes.max() <= _NINE:
        bits, valid = read_floats(text, starts, ends)
        values: Array = bits.view(np.float64)
    elif kind is DataType.INT64 and (suffixes == _INTEGER_SUFFIX).all():
        values, valid = read_integers(text, starts, ends - 1)
    elif kind is DataType.BOOLEAN:
        values, valid = read_booleans(text, starts, ends)
    else:
        return None
    return values.astype(kind.dtype) if valid.all() else None
