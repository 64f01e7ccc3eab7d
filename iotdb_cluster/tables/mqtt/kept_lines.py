"""Converts parsed lines to rows that can be kept, and back."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Sequence

import numpy as np

from iotdb_cluster.common.kept_messages import KeptRow, KeptValue
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.line_protocol.lines import LineKey, Lines

TYPES = {bool: ClientType.BOOLEAN, int: ClientType.INT64, float: ClientType.DOUBLE, str: ClientType.STRING}
_BITS = struct.Struct("q")
_DOUBLE = struct.Struct("d")


def rows_of_lines(parsed: Iterable[Lines]) -> dict[int, KeptRow]:
    """Return the accepted lines by their numbers, in ascending order."""
    by_number: dict[int, KeptRow] = {}
    for lines in parsed:
        times = zip(lines.times.tolist(), lines.remainders.tolist(), strict=True)
        rows = [KeptRow(time, lines.measurement, remainder=remainder) for time, remainder in times]
        for row, column, cell in zip(lines.rows.tolist(), lines.columns.tolist(), lines.values.tolist(), strict=True):
            key = lines.keys[column]
            value = _value_of(cell, key.type, lines.data)
            if key.category is Category.TAG:
                rows[row].labels[key.name] = str(value)
            else:
                rows[row].values[key.name] = value
        by_number |= {int(lines.numbers[row]): rows[row] for row in np.flatnonzero(lines.accepted).tolist()}
    return dict(sorted(by_number.items()))


def _value_of(cell: int, kind: ClientType, data: bytes) -> KeptValue:
    if kind is ClientType.STRING:
        start, length = divmod(cell, 1 << 32)
        return data[start : start + length].decode()
    if kind is ClientType.DOUBLE:
        return float(_DOUBLE.unpack(_BITS.pack(cell))[0])
    return bool(cell) if kind is ClientType.BOOLEAN else cell


def lines_of_rows(rows: Sequence[KeptRow]) -> list[list[Lines]]:
    """Return the lines of each table. The number of a line is the index of its row."""
    numbers: dict[str, list[int]] = {}
    for number, row in enumerate(rows):
        numbers.setdefault(row.source, []).append(number)
    by_table: dict[str, list[Lines]] = {}
    for measurement, own in numbers.items():
        by_table.setdefault(measurement.lower(), []).append(_lines(own, [rows[number] for number in own]))
    return list(by_table.values())


def _lines(numbers: list[int], rows: list[KeptRow]) -> Lines:
    keys: dict[LineKey, int] = {}
    data = bytearray()
    cells = []
    for position, row in enumerate(rows):
        for category, values in (Category.TAG, row.labels), (Category.FIELD, row.values):
            for name, value in values.items():
                column = keys.setdefault(LineKey(name, category, TYPES[type(value)]), len(keys))
                cells.append((position, column, _cell_of(value, data)))
    positions, columns, encoded = np.array(cells, np.int64).T
    return Lines(
        rows[0].source,
        np.array(numbers, np.int64),
        np.array([row.time for row in rows], np.int64),
        np.array([row.remainder for row in rows], np.int64),
        np.ones(len(rows), np.bool_),
        list(keys),
        positions.astype(np.int32),
        columns.astype(np.int32),
        encoded.copy(),
        bytes(data),
    )


def _cell_of(value: KeptValue, data: bytearray) -> int:
    """Encode a value as in `Lines.values`. A string is appended to `data`."""
    if isinstance(value, str):
        start = len(data)
        data += value.encode()
        return start << 32 | len(data) - start
    return int(_BITS.unpack(_DOUBLE.pack(value))[0] if isinstance(value, float) else value)
