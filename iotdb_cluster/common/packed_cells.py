"""Builds packed rows from single values, which for a few rows costs less than creating arrays.

A cell is a type byte and a big-endian value. That of a string has its length, and then its bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from struct import Struct
from typing import Any

from iotdb_cluster.common.columns import NULL, DataType, Rows, Shape, devices_of

_TEXT_HEAD = Struct(">BI")
_FORMATS = {DataType.BOOLEAN: "?", DataType.INT32: "i", DataType.INT64: "q", DataType.FLOAT: "f", DataType.DOUBLE: "d"}

pack_time = Struct(">q").pack
# They raise struct.error for an integer that is out of range.
PACKERS: dict[DataType, Callable[[Any], bytes]] = {
    **{kind: partial(Struct(f">B{code}").pack, int(kind)) for kind, code in _FORMATS.items()},
    DataType.TEXT: lambda text: _TEXT_HEAD.pack(DataType.TEXT, len(text)) + text,
}


def null_cell(kind: DataType) -> bytes:
    return bytes([NULL]) + bytes(kind.width or 4)


def packed_rows(devices: Sequence[str], shape: Shape, cells: list[bytes], nullable: bool = False) -> Rows:
    """Return a row for each device. `cells`, which is consumed, has the time and the cells of one row after another."""
    texts = []
    if shape.has_text:
        columns = [column for column, kind in enumerate(shape.types, 1) if kind is DataType.TEXT]
        for index in [start + column for start in range(0, len(cells), 1 + len(shape)) for column in columns]:
            texts.append(cells[index][_TEXT_HEAD.size :])
            cells[index] = cells[index][: _TEXT_HEAD.size]
    return Rows(devices_of(devices), shape, b"".join(cells), b"".join(texts), nullable)
