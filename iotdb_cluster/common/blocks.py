"""Blocks, the form in which written rows travel from a client to a memtable.

A write is a list of blocks. A block holds rows of one shape, from one device or from many, in the layout that the
client sent: `Tablet` (column by column) or `RowBlock` (packed row by row). Its arrays may be big-endian views of the
client's bytes.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

import numpy as np

from iotdb_cluster.common.cache import Memo, cached
from iotdb_cluster.common.columns import (
    Array,
    Column,
    Int32Array,
    Int64Array,
    TextColumn,
    factorize,
    offsets_of,
    pick,
)
from iotdb_cluster.common.value_types import ClientType as ClientType
from iotdb_cluster.common.value_types import Compressor as Compressor
from iotdb_cluster.common.value_types import DataType as DataType
from iotdb_cluster.common.value_types import Encoding as Encoding

NULL = 254  # the type byte of a cell without a value, in clients' records and in packed rows
FEW_ROWS = 24
SHAPES_MAX = 65_536
_TIME = struct.Struct(">q")  # the timestamp at the start of a packed row
_CELL_BYTES = np.array([1 + (data_type.width or 4) for data_type in DataType])  # in a packed row, by type


@dataclass(frozen=True)
class Shape:
    """The ordered measurement names and types of a write. Use `shape_of`, which interns the instances.

    `declared` has the types that the client specified, or is empty if they equal `types`. It is not logged.
    """

    measurements: tuple[str, ...]
    types: tuple[DataType, ...]
    declared: tuple[ClientType, ...] = ()

    def __len__(self) -> int:
        return len(self.measurements)

    def __hash__(self) -> int:
        return self._hash

    @cached_property
    def _hash(self) -> int:
        return hash((self.measurements, self.types))

    @cached_property
    def client_types(self) -> tuple[ClientType, ...]:
        return self.declared or tuple(map(Memo(ClientType).__getitem__, self.types))

    @cached_property
    def column_indexes(self) -> dict[tuple[str, DataType], int]:
        """The column index of each (measurement, type) pair."""
        return {key: index for index, key in enumerate(zip(self.measurements, self.types, strict=True))}

    @cached_property
    def entry_bytes(self) -> int:
        """An upper bound on the bytes that the names, types and column headers take in a log entry."""
        return sum([4 * len(name) + 5 for name in self.measurements]) + 2

    @cached_property
    def has_text(self) -> bool:
        return DataType.TEXT in self.types

    @cached_property
    def row_bytes(self) -> int:
        """The size of a packed row in bytes."""
        return self.row_dtype.itemsize

    @cached_property
    def row_dtype(self) -> np.dtype[Any]:
        """The dtype of a packed row: a big-endian time, then a type byte and a value (field `c<i>`) per column.

        That is the client's own layout of a typed record after its time. The value of a TEXT cell is its length.
        """
        formats = [">i8", *(data_type.wire_dtype if data_type.width else ">u4" for data_type in self.types)]
        names = ["time", *(f"c{i}" for i in range(len(self.types)))]
        return np.dtype({"names": names, "formats": formats, "offsets": [0, *(self.type_offsets + 1).tolist()]})

    @cached_property
    def type_offsets(self) -> Int64Array:
        """The offset of each type byte in a packed row."""
        return 8 + offsets_of(_CELL_BYTES[np.frombuffer(bytes(self.types), np.uint8)])[:-1]

    @cached_property
    def text_fields(self) -> list[str]:
        return [f"c{i}" for i, data_type in enumerate(self.types) if data_type is DataType.TEXT]


@cached(None, SHAPES_MAX)
def shape_of(
    measurements: tuple[str, ...], types: tuple[DataType, ...], declared: tuple[ClientType, ...] = ()
) -> Shape:
    """Return the interned `Shape` with these columns."""
    return Shape(measurements, types, declared)


def client_shape(measurements: tuple[str, ...], declared: tuple[ClientType, ...]) -> Shape:
    """Return the `Shape` of columns whose types are given as client types."""
    types = tuple([data_type.stored_type for data_type in declared])
    return shape_of(measurements, types, declared if max(declared, default=0) > DataType.TEXT else ())


@dataclass(slots=True)
class Devices:
    """The device of each row of a block. A name may occur several times, and every name has at least one row.

    Row i belongs to `names[index[i]]`. Without an index, there is one name for all rows or one for each.
    """

    names: Sequence[str]
    index: Int32Array | None = None
    _joined: bytes | None = field(default=None, init=False, compare=False, repr=False)

    @property
    def joined(self) -> bytes:
        """The device names in UTF-8, separated by zero bytes."""
        if self._joined is None:
            self._joined = "\0".join(self.names).encode()
        return self._joined

    def take(self, rows: slice | Array) -> Devices:
        """Return the devices of these rows (a slice or row numbers)."""
        if len(self.names) == 1:
            return Devices(self.names)
        if self.index is None:
            return Devices(self.names[rows] if isinstance(rows, slice) else pick(self.names, rows))
        selected = self.index[rows]
        if len(selected) >= len(self.names):  # marking the names is cheaper than sorting the rows
            is_used = np.bincount(selected) > 0
            return Devices(
                pick(self.names, np.flatnonzero(is_used)), (is_used.cumsum(dtype=np.int32) - 1).take(selected)
            )
        used, index = np.unique(selected, return_inverse=True)
        return Devices(pick(self.names, used), index.astype(np.int32))

    def per_row(self, values: Array, count: int) -> Array:
        """Expand an array with one value per device name into one with a value for each of the `count` rows."""
        if self.index is not None:
            return values[self.index]
        return values.repeat(count) if len(values) == 1 else values

    def of_rows(self, count: int) -> Sequence[str]:
        """Return the device name of each of the `count` rows."""
        if self.index is not None:
            return pick(self.names, self.index)
        return self.names if len(self.names) == count else [self.names[0]] * count


def devices_of(names: Sequence[str]) -> Devices:
    """Return the devices of a block that has one row for each of these names."""
    return Devices(names[:1] if names[0] == names[-1] and names.count(names[0]) == len(names) else names)


@dataclass(slots=True)
class _Block:
    """The fields that `Tablet` and `RowBlock` share. Their constructors also accept a single device name."""

    devices: Devices
    shape: Shape

    @property
    def device(self) -> str:
        """The device of a block that is known to have just one."""
        (name,) = self.devices.names
        return name


@dataclass(slots=True, init=False)
class Tablet(_Block):
    """A block of rows stored column by column. Of two rows with the same device and time, the later one wins.

    The rows may be in any order. `times` and the values may be big-endian views of received bytes.

    `named: int16[columns, n]` is set if the rows were sent with different measurement lists: the position of each
    column in the row's own list, or -1 if the row did not name it. Such a cell is null and creates no series. Only the
    coordinator uses it; it is not logged.
    """

    times: Int64Array
    columns: list[Column]
    named: Array | None = None

    def __init__(
        self, devices: Devices | str, shape: Shape, times: Int64Array, columns: list[Column], named: Array | None = None
    ) -> None:
        self.devices = Devices([devices]) if isinstance(devices, str) else devices
        self.shape, self.times, self.columns, self.named = shape, times, columns, named

    def __len__(self) -> int:
        return len(self.times)


@dataclass(slots=True, init=False)
class RowBlock(_Block):
    """A block of rows packed one after another.

    `packed` is n rows of `shape.row_dtype`, and `strings` has the bytes of their TEXT cells, row after row.

    If `nullable`, a cell may have the type byte `NULL` and a value of zero. For `named`, see `Tablet`.
    """

    packed: bytes | bytearray | memoryview
    strings: bytes | bytearray | memoryview
    nullable: bool
    named: Array | None

    def __init__(
        self,
        devices: Devices | str,
        shape: Shape,
        packed: bytes | bytearray | memoryview,
        strings: bytes | bytearray | memoryview = b"",
        nullable: bool = False,
        named: Array | None = None,
    ) -> None:
        self.devices = Devices([devices]) if isinstance(devices, str) else devices
        self.shape, self.packed, self.strings, self.nullable, self.named = shape, packed, strings, nullable, named

    def __len__(self) -> int:
        return len(self.packed) // self.shape.row_bytes

    def type_codes(self) -> Array:
        """Return the type byte of every cell, as uint8[rows, columns]."""
        return (
            np.frombuffer(self.packed, np.uint8).reshape(-1, self.shape.row_bytes).take(self.shape.type_offsets, axis=1)
        )

    def all_strings(self) -> TextColumn:
        """Return the cells of all TEXT columns, row after row. The shape must have one."""
        records = np.frombuffer(self.packed, self.shape.row_dtype)
        lengths = np.array([records[name] for name in self.shape.text_fields], np.int64)
        return TextColumn(offsets_of(lengths.T.ravel()), self.strings)

    def to_tablet(self, strings: TextColumn | None = None) -> Tablet:
        """Return a `Tablet`, with numbers as strided, big-endian views. `strings` replaces `all_strings`."""
        shape, records = self.shape, np.frombuffer(self.packed, self.shape.row_dtype)
        columns = [Column(data_type, records[f"c{i}"]) for i, data_type in enumerate(shape.types)]
        if shape.has_text:
            strings = self.all_strings() if strings is None else strings
            for first, column in enumerate([column for column in columns if column.type is DataType.TEXT]):
                column.values = strings[first :: len(shape.text_fields)]
        if self.nullable:
            masks = np.not_equal(self.type_codes().T, NULL, order="C")
            for column, mask, is_full in zip(columns, masks, np.logical_and.reduce(masks, axis=1), strict=True):
                column.valid = None if is_full else mask
        return Tablet(self.devices, shape, records["time"], columns, self.named)


type Block = Tablet | RowBlock


def device_numbers(block: Block) -> tuple[list[str], Int64Array]:
    """Return the distinct devices of a block, and for each row the index of its device among them."""
    names, numbers = factorize(block.devices.names)
    return names, block.devices.per_row(numbers, len(block))


def times_of(block: Block) -> Int64Array:
    """Return a view of the block's timestamps, in their stored byte order."""
    if isinstance(block, RowBlock):
        return np.frombuffer(block.packed, block.shape.row_dtype)["time"]
    return block.times


def span_of(block: Block) -> tuple[int, int]:
    """Return the minimum and maximum timestamp of a non-empty block."""
    if isinstance(block, RowBlock):
        width, packed = block.shape.row_bytes, block.packed
        size = len(packed)
        if size == width:
            (time,) = _TIME.unpack_from(packed)
            return time, time
        if size <= FEW_ROWS * width:  # numpy's calls would cost more than the rows
            times = sorted(struct.iter_unpack(f">q{width - 8}x", packed))
            return times[0][0], times[-1][0]
    native_times = times_of(block).astype(np.int64)  # reductions over big-endian numbers are slow
    return native_times.item(native_times.argmin()), native_times.item(native_times.argmax())
