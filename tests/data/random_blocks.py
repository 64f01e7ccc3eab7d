"""Draws blocks in every form that an entry can have, together with their rows as plain values."""

import struct
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

from iotdb_cluster.common.blocks import NULL, Block, Devices, RowBlock, Tablet, shape_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.sparse_columns import SparseColumn
from iotdb_cluster.common.value_types import DataType
from tests.meta.generated_logs import Draws

DEVICES = "root.db.s.d1", "root.db.s.d2", "root.db.other.device"
TYPES = {"a": DataType.INT64, "b": DataType.INT64, "f": DataType.BOOLEAN, "s": DataType.TEXT, "t": DataType.TEXT}
VALUES = {DataType.INT64: range(1_000), DataType.BOOLEAN: (False, True), DataType.TEXT: (b"", "é".encode(), b"x" * 30)}
FORMATS = {DataType.INT64: ">Bq", DataType.BOOLEAN: ">B?", DataType.TEXT: ">BI"}
Row = tuple[str, int, dict[str, Any]]  # the device, the time, and the value or None of each measurement


def _pack(rows: list[Row]) -> tuple[bytes, bytes]:
    packed = strings = b""
    for _, time, values in rows:
        packed += struct.pack(">q", time)
        for name, value in values.items():
            text = value if isinstance(value, bytes) else b""
            packed += struct.pack(FORMATS[TYPES[name]], NULL if value is None else TYPES[name], len(text) or value or 0)
            strings += text
    return packed, strings


def _column(draws: Draws, kind: DataType, values: list[Any]) -> Column:
    column = Column.of(kind, values)
    if kind is not DataType.TEXT and draws.flag():
        column.values = column.values.astype(kind.wire_dtype)
    if None in values and draws.flag():
        present = np.flatnonzero(column.valid)
        return SparseColumn(kind, len(values), present, column.values[present])
    return column


def draw_block(draws: Draws, measurements: str = "abfst", sizes: Sequence[int] = (1, 2, 3)) -> tuple[Block, list[Row]]:
    names = draws.some(measurements) or (measurements[0],)
    shape, null_share = shape_of(names, tuple(TYPES[name] for name in names)), draws.one(0, 0.4)
    senders = draws.choices(draws.sample(DEVICES, draws.one(1, 3)), k=draws.choice(sizes))
    rows = []
    for device in senders:
        values = {name: None if draws.flag(null_share) else draws.choice(VALUES[TYPES[name]]) for name in names}
        rows.append((device, draws.one(-1, 0, 1, 9, 10, 11, 19, 20, 35), values))

    distinct = sorted(set(senders))
    indexed = Devices(distinct, np.array(list(map(distinct.index, senders)), np.int32))
    devices = Devices(distinct) if len(distinct) == 1 else draws.one(Devices(senders), indexed)
    if draws.flag(0.4):
        return RowBlock(devices, shape, *_pack(rows), bool(null_share)), rows
    columns = [_column(draws, TYPES[name], [values[name] for _, _, values in rows]) for name in names]
    return Tablet(devices, shape, np.array([time for _, time, _ in rows], draws.one("<i8", ">i8")), columns), rows


def rows_in(blocks: Iterable[Block]) -> list[Row]:
    rows = []
    for block in blocks:
        tablet = block.to_tablet() if isinstance(block, RowBlock) else block
        columns = [column.tolist() for column in tablet.columns]
        for device, time, *values in zip(
            block.devices.of_rows(len(block)), tablet.times.tolist(), *columns, strict=True
        ):
            rows.append((device, time, dict(zip(block.shape.measurements, values, strict=True))))
    return rows


def cells_in(rows: Iterable[Row]) -> list[tuple[tuple[str, str, int], Any]]:
    """Return the (device, measurement, time) and the value of each cell that has one."""
    cells = (((device, name, time), value) for device, time, values in rows for name, value in values.items())
    return [(key, value) for key, value in cells if value is not None]
