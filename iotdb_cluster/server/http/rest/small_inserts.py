"""Packs the values of a small insert row by row, which costs less than building an array for each column."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence
from operator import call, contains
from typing import Any, NamedTuple

from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.columns import ClientType, DataType, Rows, Shape, client_shape
from iotdb_cluster.common.packed_cells import PACKERS, pack_time, packed_rows

ROWS_MAX, COLUMNS_MAX, NAME_CHARS_MAX = 8, 64, 2_048
FORMATS_MAX = 512
_JSON_TYPES: dict[DataType, tuple[type, ...]] = {
    DataType.BOOLEAN: (bool,),
    DataType.INT32: (int,),
    DataType.INT64: (int,),
    DataType.FLOAT: (float, int),
    DataType.DOUBLE: (float, int),
    DataType.TEXT: (str,),
}
_PACKERS = {**PACKERS, DataType.TEXT: lambda text: PACKERS[DataType.TEXT](text.encode())}


class _Format(NamedTuple):
    shape: Shape
    json_types: list[tuple[type, ...]]
    packers: list[Callable[[Any], bytes]]


@cached("rest_row_formats", FORMATS_MAX)
def _format(names: tuple[str, ...], type_names: tuple[str, ...]) -> _Format | None:
    """Return None for columns that need a conversion. Raises KeyError for an unknown type."""
    types = tuple([ClientType[name.upper()] for name in type_names])
    if ClientType.BLOB in types or len(set(names)) < len(names):
        return None
    shape = client_shape(names, types)
    return _Format(shape, [_JSON_TYPES[kind] for kind in shape.types], [_PACKERS[kind] for kind in shape.types])


def pack_small(
    devices: Sequence[str],
    names: tuple[str, ...],
    type_names: tuple[str, ...],
    times: Sequence[int],
    rows: Iterable[Sequence[Any]],
) -> Rows | None:
    """Return a few rows of plain values as a block, or None for any other input, including invalid input."""
    is_small = 0 < len(times) <= ROWS_MAX and 0 < len(names) == len(type_names) <= COLUMNS_MAX
    if not is_small or sum(map(len, names)) > NAME_CHARS_MAX:
        return None
    cells: list[bytes] = []
    try:
        if (form := _format(names, type_names)) is None:
            return None
        for time, row in zip(times, rows, strict=True):
            if len(row) != len(names) or not all(map(contains, form.json_types, map(type, row))):
                return None
            cells.append(pack_time(time))
            cells += map(call, form.packers, row)
    except (KeyError, ValueError, OverflowError, struct.error):
        return None
    return packed_rows(devices, form.shape, cells)
