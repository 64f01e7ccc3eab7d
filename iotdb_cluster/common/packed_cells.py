"""Builds packed rows from single values, which for a few rows costs less than creating arrays.

A cell is a type byte and a big-endian value. The value of a string is its length followed by its bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import chain, repeat
from struct import Struct
from typing import Any

from iotdb_cluster.common.blocks import NULL, RowBlock, Shape, devices_of
from iotdb_cluster.common.value_types import DataType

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
        self._pack = Struct(">q" + "".join(f"B{_FORMATS.get(data_type, 'I')}" for data_type in shape.types)).pack
        self._fields: list[Iterable[Any]] = [
            field for data_type in shape.types for field in (repeat(int(data_type)), ())
        ]
        self._row_fields: list[object] = [field for data_type in shape.types for field in (int(data_type), None)]
        self._string_columns = [column for column, data_type in enumerate(shape.types) if data_type is DataType.TEXT]

    def row(self, device: str, time: int, cells: Sequence[Any]) -> RowBlock:
        """Pack a single row, faster than `rows`."""
        fields = self._row_fields.copy()
        fields[1::2] = cells
        strings = b""
        if self._string_columns:
            strings = b"".join([cells[column] for column in self._string_columns])
            for column in self._string_columns:
                fields[2 * column + 1] = len(cells[column])
        return RowBlock(device, self.shape, self._pack(time, *fields), strings)

    def rows(self, devices: Sequence[str], times: Sequence[int], columns: Sequence[Sequence[Any]]) -> RowBlock:
        """Pack columns, each with one value per timestamp, into a block of rows.

        Raises struct.error or OverflowError if a value is out of range.
        """
        fields, strings = self._fields.copy(), b""
        fields[1::2] = columns
        if self._string_columns:
            strings = b"".join(
                chain.from_iterable(zip(*[columns[column] for column in self._string_columns], strict=True))
            )
            for column in self._string_columns:
                fields[2 * column + 1] = map(len, columns[column])
        return RowBlock(devices_of(devices), self.shape, b"".join(map(self._pack, times, *fields)), strings)


def null_cell(data_type: DataType) -> bytes:
    return bytes([NULL]) + bytes(data_type.width or 4)


def packed_rows(devices: Sequence[str], shape: Shape, cells: list[bytes], nullable: bool = False) -> RowBlock:
    """Join packed cells into a block with one row per device.

    `cells` has each row's time followed by its cells, row after row. The list is modified.
    """
    strings = []
    if shape.has_text:
        columns = [column for column, data_type in enumerate(shape.types, 1) if data_type is DataType.TEXT]
        for index in [start + column for start in range(0, len(cells), 1 + len(shape)) for column in columns]:
            strings.append(cells[index][_TEXT_HEAD.size :])
            cells[index] = cells[index][: _TEXT_HEAD.size]
    return RowBlock(devices_of(devices), shape, b"".join(cells), b"".join(strings), nullable)
