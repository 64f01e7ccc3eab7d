"""Converts single untyped rows to the cached types of their series, without a schema lookup.

Only values that all dialects read alike are converted here. `untyped_rows` handles the others and reports errors.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.columns import DataType, Shape, shape_of
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.packed_cells import PACKERS
from iotdb_cluster.schema import Cell
from iotdb_cluster.schema.inference import convert

FORMATS_MAX = 1_024
_PLAIN_CHARS_MAX = 300  # of a decimal number without an exponent, which is then finite
_pack_double = PACKERS[DataType.DOUBLE]


class RowFormat(NamedTuple):
    """A shape, and for each column a function that packs its one cell or raises ValueError."""

    shape: Shape
    packers: list[Callable[[Sequence[Cell]], bytes]]


@cached("untyped_row_formats", FORMATS_MAX)
def row_format(names: tuple[str, ...], codes: tuple[int | None, ...]) -> RowFormat | None:
    """Return the format of rows for series with these type codes (None: unknown), if they can be converted here."""
    types = tuple([DataType(code) for code in codes if code is not None and code <= DataType.TEXT])
    if not len(names) == len(set(names)) == len(types):
        return None
    return RowFormat(
        shape_of(names, types, ()), [_double if kind is DataType.DOUBLE else partial(_cell, kind) for kind in types]
    )


def _double(cells: Sequence[Cell]) -> bytes:
    (text,) = cells
    if isinstance(text, str) and len(text) <= _PLAIN_CHARS_MAX and not text.strip("0123456789.-"):
        return _pack_double(float(text))
    return _cell(DataType.DOUBLE, cells)


def _cell(kind: DataType, cells: Sequence[Cell]) -> bytes:
    (text,) = cells
    if not isinstance(text, str):
        raise ValueError("a null or a date")
    try:
        value = convert(text, kind)
    except CallerError as error:
        raise ValueError(error.message) from None
    if isinstance(value, float) and math.isinf(value):
        raise ValueError("only some dialects store infinity")
    return PACKERS[kind](value)
