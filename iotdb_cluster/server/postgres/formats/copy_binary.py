"""Splits the data of COPY FROM in binary format into a typed array for each column.

A row's length follows only from the lengths of its values. To avoid a loop over rows, every place where the number of
columns occurs is read as if a row started there. The true rows are those that can be reached from the first.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.postgres.types import PostgresType
from iotdb_cluster.common.time_units import DAY_US
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.server.postgres.errors import PostgresError, SqlState
from iotdb_cluster.server.postgres.formats.binary import COPY_SIGNATURE, COPY_TRAILER, EPOCH_DAYS
from iotdb_cluster.server.postgres.formats.buffers import arrow_array
from iotdb_cluster.server.postgres.formats.copy_input import (
    CopyReader,
    CopyRows,
    cut_cells,
    take_cells,
    utf8_strings,
    with_nulls,
)

HEADER_BYTES = len(COPY_SIGNATURE) + 8  # then follow the flags, and the length of an extension
_NULL_LENGTH = -1
_ORDINARY_FLOATS = 1e-9, 1e15
_WHOLE_FLOATS_MAX = 1e13  # above this, too many random bits read as a whole number
_SAMPLE_VALUES = 100
_CLEARLY_DIFFERENT_MIN = 4
_LONE_DIGITS_MAX = 7  # one in 40 billion random integers reads as an ordinary float with at most so many digits
PADDING = bytes(8)  # so that a number can be read at any position of the data
_LAYOUTS = {
    "bool": "u1",
    "date": ">i4",
    "float4": ">f4",
    "float8": ">f8",
    "int4": ">i4",
    "int8": ">i8",
    "timestamptz": ">i8",
}


class BinaryReader(CopyReader):
    """Reads the binary format, in which each value must have exactly the type of its column."""

    def __init__(self, names: list[str], types: list[PostgresType]) -> None:
        super().__init__(names, [kind.name for kind in types])
        self._types = types
        self._awaits_header = True
        self._plausible: set[str] = set()  # the columns whose first values were checked

    def _split(self, data: bytes, is_last: bool) -> tuple[CopyRows, int]:
        start = self._header_size(data) if self._awaits_header else 0
        if start > len(data):
            if is_last:
                raise PostgresError(SqlState.BAD_COPY_FORMAT, "the header of the binary COPY data is incomplete")
            return CopyRows([]), 0
        self._awaits_header = False
        padded = data + PADDING
        starts, end = _find_rows(padded, start, len(self.names))
        arrays = self._columns(padded, starts) if len(starts) else []
        if data.startswith(COPY_TRAILER, end):
            self.has_ended = True
            return CopyRows(arrays), end + len(COPY_TRAILER)
        self._check_incomplete(data[end:], len(starts), is_last)
        return CopyRows(arrays), end

    def _header_size(self, data: bytes) -> int:
        if not COPY_SIGNATURE.startswith(data[: len(COPY_SIGNATURE)]):
            raise PostgresError(SqlState.BAD_COPY_FORMAT, "COPY file signature not recognized")
        if any(data[len(COPY_SIGNATURE) : len(COPY_SIGNATURE) + 2]):
            raise PostgresError(SqlState.BAD_COPY_FORMAT, "unrecognized critical flags in COPY file header")
        return HEADER_BYTES + int.from_bytes(data[HEADER_BYTES - 4 : HEADER_BYTES])

    def _check_incomplete(self, rest: bytes, row: int, is_last: bool) -> None:
        """Raise unless the bytes after the last complete row can be the start of another."""
        if len(rest) >= 2 and (count := int.from_bytes(rest[:2], signed=True)) != len(self.names):
            raise self._malformed(f"row field count is {count}, expected {len(self.names)}", row)
        position = 2
        while position + 4 <= len(rest):
            length = int.from_bytes(rest[position : position + 4], signed=True)
            if length < _NULL_LENGTH:
                raise self._malformed("invalid field size", row)
            position += 4 + max(length, 0)
        if rest and is_last:
            raise self._malformed("unexpected EOF in COPY data", row)

    def _columns(self, padded: bytes, rows: Int64Array) -> list[pa.Array]:
        arrays = []
        positions = rows + 2
        numbers = np.arange(len(rows))
        for name, kind in zip(self.names, self._types, strict=True):
            interruption_point()
            lengths = at_each_byte(padded, ">i4")[positions].astype(np.int64)
            is_null = lengths == _NULL_LENGTH
            starts = positions + 4
            positions = starts + lengths + is_null
            if kind.size < 0:
                cells = cut_cells(np.frombuffer(padded, np.uint8), starts, positions)
                is_text = kind.name == "text"
                arrays.append(
                    utf8_strings(cells, numbers, is_null, self.next_row)
                    if is_text
                    else take_cells(cells, numbers, is_null)
                )
                continue
            if (is_wrong := (lengths != kind.size) & ~is_null).any():
                row = int(is_wrong.argmax())
                reason = f"incorrect binary data format: {lengths[row]} bytes are not of type {kind.sql_name}"
                raise PostgresError(SqlState.INVALID_BINARY, f'{reason} (row {self.next_row + row}, column "{name}")')
            values = at_each_byte(padded, _LAYOUTS[kind.name])[starts]
            values = values.astype(values.dtype.newbyteorder("="))
            if name not in self._plausible:
                self._check_plausible(name, kind, values[~is_null])
            arrays.append(with_nulls(typed_array(values, kind), is_null))
        return arrays

    def _check_plausible(self, name: str, kind: PostgresType, values: NDArray[Any]) -> None:
        """Raise if a column's first values are numbers of another type with the same size, which the format hides."""
        values = values[values != 0]
        if _are_special(values) or _is_lone_id(values):
            return
        if sent := _mistaken_type(values, kind):
            reason = f'column "{name}" is of type {kind.sql_name}, but its binary values look like {sent}'
            raise PostgresError(SqlState.INVALID_BINARY, f"{reason}: convert them before sending, or use FORMAT text")
        self._plausible.add(name)


def _are_special(values: NDArray[Any]) -> bool:
    """Return whether nonzero values prove nothing about their type, because programs send them as markers or limits.

    These are any number of NaNs with all bits set or of 2^62, and a few of the smallest float or of round integers.
    """
    bits = values.view(f"i{values.itemsize}")
    is_few = len(values) < _CLEARLY_DIFFERENT_MIN
    if values.dtype.kind == "f":
        return bool(((bits == -1) | ((bits == 1) & is_few)).all())
    return all(number.bit_count() <= 2 for number in bits.tolist()) if is_few else bool((abs(bits) == 2**62).all())


def _is_lone_id(values: NDArray[Any]) -> bool:
    """Return whether the values are all one bigint, which read as a float is too long to rule out a coincidence."""
    if values.dtype != np.int64 or (values != values[0]).any():
        return False
    number = float(values.view(np.float64)[0])
    return float(f"{number:.{_LONE_DIGITS_MAX}g}") != number


def _mistaken_type(values: NDArray[Any], kind: PostgresType) -> str:
    """Return what all of these nonzero values seem to be instead of their declared type, or an empty string."""
    if kind.name in ("float4", "float8"):  # a small integer reads as a subnormal number, or as an unusual NaN
        integers = values.view(f"i{values.itemsize}")
        limit = 1 << (np.finfo(values.dtype).nmant - 1)
        return "integers" if ((-limit < integers) & (integers < limit)).all() else ""
    return "floating-point numbers" if kind.name == "int8" and _are_ordinary_floats(values.view(np.float64)) else ""


def _are_ordinary_floats(values: NDArray[np.float64]) -> bool:
    """Tell measured floats from the bits of large integers, such as hashes and ids.

    One in 25 random integers has the magnitude of an ordinary float, and so have the ids that follow it. The values
    must therefore also be short decimal numbers, or be several that differ clearly.
    """
    magnitudes = np.abs(values)
    if not ((magnitudes > _ORDINARY_FLOATS[0]) & (magnitudes < _ORDINARY_FLOATS[1])).all():
        return False
    sample = magnitudes[:_SAMPLE_VALUES].tolist()
    is_short = all(
        float(f"{value:.12g}") == value or (value.is_integer() and value < _WHOLE_FLOATS_MAX) for value in sample
    )
    return is_short or len({f"{value:.3g}" for value in sample}) >= _CLEARLY_DIFFERENT_MIN


def at_each_byte(padded: bytes, layout: str) -> NDArray[Any]:
    """Return a view with the number that starts at each position of the data, and at its end."""
    return np.ndarray(len(padded) - len(PADDING) + 1, layout, padded, strides=1)


def _find_rows(padded: bytes, start: int, width: int) -> tuple[Int64Array, int]:
    """Return the positions of the complete rows from `start` on, and the end of the last."""
    size = len(padded) - len(PADDING)
    octets = np.frombuffer(padded, np.uint8)
    high, low = width.to_bytes(2)
    starts = start + np.flatnonzero((octets[start:size] == high) & (octets[start + 1 : size + 1] == low))
    starts = starts[starts + 2 <= size]
    ends = starts + 2
    for _ in range(width):
        interruption_point()
        lengths = at_each_byte(padded, ">i4")[ends].astype(np.int64)
        ends = ends + 4 + np.maximum(lengths, 0)
        if not (is_possible := (lengths >= _NULL_LENGTH) & (ends <= size)).all():
            starts, ends = starts[is_possible], ends[is_possible]
    if not len(starts) or starts[0] != start:
        return starts[:0], start
    if (starts[1:] == ends[:-1]).all():
        return starts, int(ends[-1])
    # Each round doubles both the rows that are known and the distance of a jump. A jump beyond the rows stays there.
    following = starts.searchsorted(ends)
    jumps = np.append(np.where(starts.take(following, mode="clip") == ends, following, len(starts)), len(starts))
    reached = np.zeros(1, np.int64)
    while reached[-1] < len(starts):
        reached = np.concatenate([reached, jumps[reached]])
        jumps = jumps[jumps]
    reached = reached[reached < len(starts)]
    return starts[reached], int(ends[reached[-1]])


def typed_array(values: NDArray[Any], kind: PostgresType) -> pa.Array:
    if kind.name == "bool":
        return arrow_array(values != 0)
    if kind.name not in ("date", "timestamp", "timestamptz"):
        return arrow_array(values)
    epoch = EPOCH_DAYS if kind.name == "date" else EPOCH_DAYS * DAY_US
    since_1970 = np.minimum(values, np.iinfo(values.dtype).max - epoch) + epoch  # infinity stays out of range
    zone = "UTC" if kind.name == "timestamptz" else None
    return arrow_array(since_1970).view(pa.date32() if kind.name == "date" else pa.timestamp("us", zone))
