"""Encodes batches as JSON with array operations.

Each column becomes one or more arrays of fixed-width strings, padded with NUL. They are interleaved with the
punctuation, and one pass removes the padding; JSON itself never contains NUL.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import cache
from itertools import islice
from typing import Any

import msgspec
import numpy as np

from iotdb_cluster.common.columns import Array, BoolArray, Column, TextColumn, concat_columns
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.schema.java_columns import printed_floats
from iotdb_cluster.server.http.rest.cells import json_values, write_cells

SLICE_ROWS = 8_192  # encoded at a time, so that the arrays stay in the CPU's cache
ARRAY_ROWS_MIN = 400  # for fewer rows, the fixed cost of the array operations exceeds their gain
SEPARATE_COLUMNS_MAX = tunable(8, tests=(0,))
PADDED_BYTES_MAX, PADDING_FACTOR_MAX = 256, 8  # limits on a padded cell, and on padding per column
_GROUP = 10_000  # numbers are converted four digits at a time
_DECIMAL_MAX = 1e11  # with four decimals that makes 15 digits, which a double always reproduces
_NUL = b"\0"

Fields = list[Array | bytes]  # the parts of each row; bytes are the same in all rows


def encode_column(column: Column, *, blob: bool = False) -> bytes:
    """Encode a column's cells as JSON, each preceded by a comma."""
    pieces = []
    for start in range(0, len(column), SLICE_ROWS):
        part = column if len(column) <= SLICE_ROWS else column[start : start + SLICE_ROWS]
        fields = _number_fields(part) if len(part) >= ARRAY_ROWS_MIN else None
        pieces += [_interleave([b",", *fields], len(part))] if fields else [b",", write_cells(part, blob=blob)]
    return b"".join(pieces)


def encode_rows(columns: Sequence[Column], blobs: Collection[int] = ()) -> bytes:
    """Encode each row as a JSON array preceded by a comma. `blobs` has the indexes of the BLOB columns."""
    pieces = []
    total = len(columns[0]) if columns else 0
    for start in range(0, total, SLICE_ROWS):
        sliced = columns if total <= SLICE_ROWS else [column[start : start + SLICE_ROWS] for column in columns]
        parts = [(column, index in blobs) for index, column in enumerate(sliced)]
        count = min(total - start, SLICE_ROWS)
        if count >= ARRAY_ROWS_MIN and (fields := _row_fields(parts)):
            pieces.append(_interleave(fields, count))
            continue
        cells = _cells(parts, count)
        rows = zip(*cells, strict=True)
        while some_rows := list(islice(rows, 1 + SLICE_ROWS // len(cells))):  # other threads wait during each call
            pieces += [b",", msgspec.json.encode(some_rows)[1:-1]]
    return b"".join(pieces)


def _cells(columns: Sequence[tuple[Column, bool]], count: int) -> list[list[Any]]:
    """Return the `json_values` of each column. Those of a wide result are converted together, by type."""
    if len(columns) <= SEPARATE_COLUMNS_MAX:
        return [json_values(column, blob=blob) for column, blob in columns]
    by_type: dict[tuple[DataType, bool], list[int]] = {}
    for index, (column, blob) in enumerate(columns):
        by_type.setdefault((column.type, blob), []).append(index)
    cells: list[list[Any]] = [[]] * len(columns)
    step = SLICE_ROWS // count
    for (_, blob), indexes in by_type.items():
        for first in range(0, len(indexes), step):
            chosen = indexes[first : first + step]
            values = json_values(concat_columns([columns[index][0] for index in chosen]), blob=blob)
            for index, begin in zip(chosen, range(0, len(values), count), strict=True):
                cells[index] = values[begin : begin + count]
    return cells


def _row_fields(columns: Sequence[tuple[Column, bool]]) -> Fields | None:
    fields: Fields = []
    for column, blob in columns:
        cells = _number_fields(column) or _padded(write_cells(column, blob=blob, separator=_NUL))
        if cells is None:
            return None
        fields += [b"," if fields else b",[", *cells]
    return [*fields, b"]"]


def _interleave(fields: Fields, count: int) -> bytes:
    template = [field if isinstance(field, bytes) else bytes(field.itemsize) for field in fields]
    rows, offset = bytearray().join(template) * count, 0
    for field, blank in zip(fields, template, strict=True):
        if not isinstance(field, bytes):
            np.ndarray(count, field.dtype, rows, offset, len(rows) // count)[:] = field
        offset += len(blank)
    return bytes(rows).translate(None, _NUL)


def _padded(cells: bytes) -> Fields | None:
    """Pad NUL-separated cells to one width. Return None if that would take too much memory."""
    data = cells + bytes(PADDED_BYTES_MAX)
    ends = np.flatnonzero(np.frombuffer(data, np.uint8, len(cells) + 1) == 0)
    starts = np.concatenate(([0], ends[:-1] + 1))
    lengths = ends - starts
    width = int(lengths.max())
    if width > PADDED_BYTES_MAX or width * len(ends) > PADDING_FACTOR_MAX * len(cells):
        return None
    padded = np.ndarray(len(cells), f"V{width}", data, strides=1)[starts].view(np.uint8)
    padded *= np.tri(width + 1, width, -1, np.uint8).take(lengths, axis=0).ravel()
    return [padded.view(f"V{width}")]


def _number_fields(column: Column) -> Fields | None:
    """Format a column of integers, or of floats with up to four decimals. Return None for other columns."""
    values, valid = column.values, column.valid
    if isinstance(values, TextColumn) or column.type is DataType.BOOLEAN:
        return None
    if valid is not None:
        values = np.where(valid, values, 0)
    if column.type in (DataType.INT32, DataType.INT64):
        fields = _integer_fields(np.abs(values, dtype=np.int64).view(np.uint64), values < 0)
    else:
        magnitudes = np.abs(printed_floats(values) if column.type is DataType.FLOAT else values)
        if not (magnitudes < _DECIMAL_MAX).all():
            return None
        scaled = np.rint(magnitudes * _GROUP)
        if (scaled / _GROUP != magnitudes).any():
            return None
        units = scaled.astype(np.int64)
        whole = units // _GROUP
        fields = _integer_fields(whole, np.signbit(values))
        fields += [np.full(len(values), ord("."), np.uint8), _digit_tables()[2].take(units - whole * _GROUP)]
    if valid is not None:
        fields = [field * valid for field in fields]
        fields[-1][~valid] = np.frombuffer(b"null", np.uint32)
    return [*fields]


def _integer_fields(magnitudes: Array, negative: BoolArray) -> list[Array]:
    """Format integers as an array of signs, if any is negative, and an array for each group of four digits."""
    table, upper_table, _ = _digit_tables()
    groups = []
    for _ in range((len(str(magnitudes.max())) - 1) // 4):
        higher = magnitudes // _GROUP
        groups.append(table.take(np.minimum(magnitudes, magnitudes - higher * _GROUP + _GROUP).view(np.int64)))
        magnitudes, table = higher, upper_table
    groups.append(table.take(magnitudes.view(np.int64)))
    if negative.any():
        groups.append(negative * np.uint8(ord("-")))
    return groups[::-1]


@cache
def _digit_tables() -> tuple[Array, Array, Array]:
    """Return the four-character lookup tables for an integer's last digit group, its other groups, and a fraction.

    In the first two tables, entry n has no leading zeros, and entry `_GROUP` + n has them.
    """
    numbers, powers = np.arange(_GROUP)[:, None], np.array([1_000, 100, 10, 1])
    digits = (numbers // powers % 10 + ord("0")).astype(np.uint8)
    last = np.concatenate((digits * (np.maximum(numbers, 1) >= powers), digits))
    upper = np.concatenate((digits * (numbers >= powers), digits))
    fraction = digits * ((numbers % (10 * powers) > 0) | (powers == powers[0]))
    return last.view(np.uint32).ravel(), upper.view(np.uint32).ravel(), fraction.view(np.uint32).ravel()
