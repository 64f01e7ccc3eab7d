"""Builds packed rows from single values, which for a few rows costs less than creating arrays.

A cell is a type byte and a big-endian value. The value of a string is its length followed by its bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import chain, repeat
from struct import Struct
from typing import Any

from iotdb_cluster.common.columns import NULL, DataType, Rows, Shape, devices_of

_TEXT_HEAD = Struct(">BI")
_FORMATS = {DataType.BOOLEAN: "?", DataType.INT32: "i", DataType.INT64: "q", DataType.FLOAT: "f", DataType.DOUBLE: "d"}

pack_time = Struct(">q").pack
# Functions that pack one cell, by type. They raise struct.error for an integer that is out of range.
PACKERS: dict[DataType, Callable[[Any], bytes]] = {
    **{kind: partial(Struct(f">B{code}").pack, int(kind)) for kind, code in _FORMATS.items()},
    DataType.TEXT: lambda text: _TEXT_HEAD.pack(DataType.TEXT, len(text)) + text,
}


class RowPacker:
    """Packs columns of Python values, without nulls, into rows of one shape. Strings are given as bytes."""

    def __init__(self, shape: Shape) -> None:
        self.shape = shape
        self._pack = Struct(">q" + "".join(f"B{_FORMATS.get(kind, 'I')}" for kind in shape.types)).pack
        self._fields: list[Iterable[Any]] = [field for kind in shape.types for field in (repeat(int(kind)), ())]
        self._texts = [column for column, kind in enumerate(shape.types) if kind is DataType.TEXT]

    def rows(self, devices: Sequence[str], times: Sequence[int], columns: Sequence[Sequence[Any]]) -> Rows:
        """Pack columns, each with one value per timestamp, into a block of rows.

        Raises struct.error or OverflowError if a value is out of range.
        """
        fields, texts = self._fields.copy(), b""
        fields[1::2] = columns
        if self._texts:
            texts = b"".join(chain.from_iterable(zip(*[columns[column] for column in self._texts], strict=True)))
            for column in self._texts:
                fields[2 * column + 1] = map(len, columns[column])
        return Rows(devices_of(devices), self.shape, b"".join(map(self._pack, times, *fields)), texts)


def null_cell(kind: DataType) -> bytes:
    return bytes([NULL]) + bytes(kind.width or 4)


def packed_rows(devices: Sequence[str], shape: Shape, cells: list[bytes], nullable: bool = False) -> Rows:
    """Join packed cells into a block with one row per device.

    `cells` has each row's time followed by its cells, row after row. The list is modified.
    """
    texts = []
    if shape.has_text:
        columns = [column for column, kind in enumerate(shape.types, 1) if kind is DataType.TEXT]
        for index in [start + column for start in range(0, len(cells), 1 + len(shape)) for column in columns]:
            texts.append(cells[index][_TEXT_HEAD.size :])
            cells[index] = cells[index][: _TEXT_HEAD.size]
    return Rows(devices_of(devices), shape, b"".join(cells), b"".join(texts), nullable)
