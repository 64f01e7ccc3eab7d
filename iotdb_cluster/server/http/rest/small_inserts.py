"""Packs the values of a small insert row by row, which costs less than building an array for each column."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from iotdb_cluster.common.blocks import RowBlock, client_shape
from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.packed_cells import RowPacker
from iotdb_cluster.common.value_types import ClientType, DataType

DEVICE_ROWS_MAX, CELLS_MAX, COLUMNS_MAX, NAME_CHARS_MAX = 8, 4_096, 64, 2_048
FORMATS_MAX = 512
_JSON_TYPES: dict[DataType, tuple[type, ...]] = {
    DataType.BOOLEAN: (bool,),
    DataType.INT32: (int,),
    DataType.INT64: (int,),
    DataType.FLOAT: (float, int),
    DataType.DOUBLE: (float, int),
    DataType.TEXT: (str,),
}


class _Format(NamedTuple):
    packer: RowPacker
    json_types: list[frozenset[type]]


@cached("rest_row_formats", FORMATS_MAX)
def _format(names: tuple[str, ...], type_names: tuple[str, ...]) -> _Format | None:
    """Return the row format for these columns, or None if they need conversion. Raises KeyError for unknown types."""
    types = tuple([ClientType[name.upper()] for name in type_names])
    if ClientType.BLOB in types or len(set(names)) < len(names):
        return None
    shape = client_shape(names, types)
    return _Format(RowPacker(shape), [frozenset(_JSON_TYPES[kind]) for kind in shape.types])


def pack_small(
    devices: Sequence[str],
    names: tuple[str, ...],
    type_names: tuple[str, ...],
    times: Sequence[int],
    columns: Iterable[Sequence[Any]],
) -> RowBlock | None:
    """Return a few rows of plain values as a block, or None for any other input, including invalid input."""
    is_small = 0 < len(times) <= DEVICE_ROWS_MAX * len(devices) and 0 < len(names) == len(type_names) <= COLUMNS_MAX
    if not is_small or len(times) * len(names) > CELLS_MAX or sum(map(len, names)) > NAME_CHARS_MAX:
        return None
    values: list[Sequence[Any]] = []
    try:
        if (row_format := _format(names, type_names)) is None:
            return None
        for column, allowed in zip(columns, row_format.json_types, strict=True):
            if len(column) != len(times) or not allowed.issuperset(map(type, column)):
                return None
            values.append(list(map(str.encode, column)) if str in allowed else column)
        return row_format.packer.rows(devices, times, values)
    except (KeyError, ValueError, OverflowError, struct.error):
        return None
