"""Columns of values: the form in which points travel through every room.

A column is a pair (values, valid). `values` is a numpy array of the type's dtype, or a `TextColumn`; `valid` is
bool[n], or None where every cell holds a value. Cells that are not valid hold anything.

A write is a list of blocks. A block holds rows of one shape, from one device or from many, in the layout that the
client sent: `Tablet` (column by column) or `Rows` (packed row by row). Its arrays may be big-endian views on
the client's bytes. Arrays that leave storage are native and contiguous.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from itertools import pairwise
from operator import itemgetter
from typing import Any, TypeAlias, TypeVar, overload

import numpy as np
import numpy.typing as npt

from iotdb_cluster.common.value_types import ClientType as ClientType
from iotdb_cluster.common.value_types import Compressor as Compressor
from iotdb_cluster.common.value_types import DataType as DataType
from iotdb_cluster.common.value_types import Encoding as Encoding

Array: TypeAlias = npt.NDArray[Any]
Int64Array: TypeAlias = npt.NDArray[np.int64]
Int32Array: TypeAlias = npt.NDArray[np.int32]
Float64Array: TypeAlias = npt.NDArray[np.float64]
BoolArray: TypeAlias = npt.NDArray[np.bool_]
T = TypeVar("T")


NULL = 254  # the type byte of a cell without a value, in clients' records and in packed rows
_PADDED_GATHER_BYTES_MIN = 32_768
LONG_TEXT = 64  # bytes: longer texts are moved one by one, as an index per byte takes eight times their memory


def offsets_of(lengths: Array) -> Int64Array:
    """int64[n + 1]: where cells of these lengths begin that stand one after another, and where the last one ends."""
    offsets = np.zeros(len(lengths) + 1, np.int64)
    lengths.cumsum(out=offsets[1:])
    return offsets


class TextColumn:
    """Texts as one byte string and offsets: cell i is `data[offsets[i]:offsets[i + 1]]` (UTF-8).

    Takes the index forms that the other arrays take, so that code on columns need not tell them apart.
    """

    __slots__ = ("data", "offsets")

    def __init__(self, offsets: Int64Array, data: bytes | bytearray | memoryview) -> None:
        self.offsets = offsets  # int64[n + 1], ascending; need not start at 0
        self.data = data

    @classmethod
    def of(cls, texts: Sequence[bytes]) -> TextColumn:
        return cls(offsets_of(np.fromiter(map(len, texts), np.int64, len(texts))), b"".join(texts))

    @classmethod
    def empty(cls) -> TextColumn:
        return cls(np.zeros(1, np.int64), b"")

    @classmethod
    def full(cls, count: int, text: bytes) -> TextColumn:
        return cls(np.arange(count + 1, dtype=np.int64) * len(text), text * count)

    def __len__(self) -> int:
        return len(self.offsets) - 1

    @property
    def lengths(self) -> Int64Array:
        return self.offsets[1:] - self.offsets[:-1]

    @property
    def nbytes(self) -> int:
        return int(self.offsets[-1] - self.offsets[0]) + self.offsets.nbytes

    @overload
    def __getitem__(self, index: int) -> bytes: ...
    @overload
    def __getitem__(self, index: slice | Array) -> TextColumn: ...
    def __getitem__(self, index: int | slice | Array) -> bytes | TextColumn:
        if isinstance(index, int | np.integer):
            at = int(index) + (len(self) if index < 0 else 0)
            return bytes(self.data[int(self.offsets[at]) : int(self.offsets[at + 1])])
        if isinstance(index, slice):
            start, stop, step = index.indices(len(self))
            if step == 1:
                return TextColumn(self.offsets[start : max(start, stop) + 1], self.data)
            return self._take(np.arange(start, stop, step))
        if index.dtype == np.bool_:
            return self._take(np.flatnonzero(index))
        return self._take(index)

    def _take(self, where: Array) -> TextColumn:
        starts = self.offsets[:-1][where]
        return self.gather(self.data, starts, self.offsets[1:][where] - starts)

    @classmethod
    def gather(cls, data: bytes | bytearray | memoryview, starts: Int64Array, lengths: Int64Array) -> TextColumn:
        """Copy these ranges of a buffer into a new column."""
        offsets = offsets_of(lengths)
        size = int(offsets[-1])
        if size > LONG_TEXT * len(lengths):  # then a piece per cell costs less than an index per byte
            pieces = map(memoryview(data).__getitem__, map(slice, starts.tolist(), (starts + lengths).tolist()))
            return cls(offsets, b"".join(pieces))
        if size >= _PADDED_GATHER_BYTES_MIN and (width := int(lengths.max())) * len(lengths) <= 4 * size:
            if int(starts.max()) + width > len(data) and len(data) <= 8 * size:
                data = b"".join((data, bytes(width)))
            if int(starts.max()) + width <= len(data):  # copy all cells at the greatest width, then drop the excess
                cells = np.ndarray(len(data) - width + 1, f"V{width}", data, strides=1)[starts].view(np.uint8)
                masks = (np.arange(width) < np.arange(width + 1)[:, None]).view(f"V{width}").ravel()
                return cls(offsets, cells[masks[lengths].view(np.bool_)].tobytes())
        sources = (starts - offsets[:-1]).repeat(lengths) + np.arange(size)
        return cls(offsets, np.frombuffer(data, np.uint8).take(sources).tobytes())

    def packed(self) -> bytes:
        """The bytes of all cells, one after another."""
        return bytes(self.data[int(self.offsets[0]) : int(self.offsets[-1])])

    def tolist(self) -> list[bytes]:
        bounds = (self.offsets - self.offsets[0]).tolist()
        data = self.packed()
        return [data[low:high] for low, high in pairwise(bounds)]

    def utf8_fault(self) -> str:
        """Why some cell is no UTF-8, "" where all are: they are together, and none begins within a character."""
        data = self.packed()
        if data.isascii():
            return ""
        try:
            data.decode()
        except UnicodeDecodeError as error:
            return error.reason
        starts = self.offsets[:-1][self.lengths > 0] - self.offsets[0]
        inside = (np.frombuffer(data, np.uint8)[starts] & 0xC0 == 0x80).any()
        return "it begins in the middle of a character" if inside else ""

    def equal_to(self, text: bytes) -> BoolArray:
        """bool[n]: which cells are this text."""
        same: BoolArray = self.lengths == len(text)
        where = np.flatnonzero(same)
        if len(text) > LONG_TEXT:
            data, starts = memoryview(self.data), self.offsets[:-1][where].tolist()
            same[where] = np.array([data[low : low + len(text)] == text for low in starts], np.bool_)
        elif len(text) and len(where):
            at = self.offsets[:-1][where][:, None] + np.arange(len(text))
            cells = np.frombuffer(self.data, np.uint8)[at]
            same[where] = (cells == np.frombuffer(text, np.uint8)).all(axis=1)
        return same


def text_of_bytes(column: TextColumn) -> TextColumn:
    """Cells of any bytes as the texts as which a BLOB is kept: a character for each byte."""
    data = column.packed()
    if data.isascii():
        return column
    return _recoded(column, data, data.decode("latin-1").encode(), np.frombuffer(data, np.uint8) >= 0x80, 1)


def bytes_of_text(column: TextColumn) -> TextColumn:
    """The inverse of `text_of_bytes`; a character that no byte stands for becomes a question mark."""
    data = column.packed()
    if data.isascii():
        return column
    plain = data.decode("utf-8", "replace").encode("latin-1", "replace")
    return _recoded(column, data, plain, np.frombuffer(data, np.uint8) & 0xC0 == 0x80, -1)


def _recoded(column: TextColumn, before: bytes, after: bytes, changing: BoolArray, by: int) -> TextColumn:
    """`after` in the cells of `before`, in which each byte that `changing` marks takes `by` more bytes."""
    shifts = np.zeros(len(before) + 1, np.int64)
    np.cumsum(changing, out=shifts[1:])
    offsets = column.offsets - column.offsets[0]
    return TextColumn(offsets + by * shifts[offsets], after)


Values: TypeAlias = Array | TextColumn


def native(values: Values) -> Values:
    """The same values in the machine's byte order and contiguous."""
    if isinstance(values, TextColumn):
        return values
    return np.ascontiguousarray(values, dtype=values.dtype.newbyteorder("="))


def concat_values(parts: Sequence[Values]) -> Values:
    """The parts, all of one type, one after another (at least one part)."""
    if isinstance(parts[0], TextColumn):
        texts = [part for part in parts if isinstance(part, TextColumn)]
        offsets = offsets_of(np.concatenate([part.lengths for part in texts]))
        return TextColumn(offsets, b"".join(part.packed() for part in texts))
    return np.concatenate(list(parts))


@overload
def spread(values: Array, places: Array, count: int) -> Array: ...
@overload
def spread(values: Values, places: Array, count: int) -> Values: ...
def spread(values: Values, places: Array, count: int) -> Values:
    """`count` cells with the values at these places, ascending; what the others hold does not matter."""
    if isinstance(values, TextColumn):
        lengths = np.zeros(count, np.int64)
        lengths[places] = values.lengths
        return TextColumn(offsets_of(lengths), values.packed())
    cells = np.zeros(count, values.dtype)
    cells[places] = values
    return cells


@dataclass(slots=True)
class Column:
    """`values[n]` and `valid: bool[n]` (None: every cell holds a value) of one type."""

    type: DataType
    values: Values
    valid: BoolArray | None = None

    def __len__(self) -> int:
        return len(self.values)

    def __getitem__(self, index: slice | Array) -> Column:
        return Column(self.type, self.values[index], None if self.valid is None else self.valid[index])

    @classmethod
    def nulls(cls, kind: DataType, count: int) -> Column:
        values: Values = TextColumn.full(count, b"") if kind is DataType.TEXT else np.zeros(count, kind.dtype)
        return cls(kind, values, np.zeros(count, np.bool_))

    @classmethod
    def of(cls, kind: DataType, cells: Sequence[Any]) -> Column:
        """From Python values, None for null; texts as bytes or str. For small columns and tests."""
        valid = np.fromiter((cell is not None for cell in cells), np.bool_, len(cells))
        if kind is DataType.TEXT:
            texts = [cell.encode() if isinstance(cell, str) else cell or b"" for cell in cells]
            return cls(kind, TextColumn.of(texts), None if valid.all() else valid)
        values = np.array([0 if cell is None else cell for cell in cells], kind.dtype)
        return cls(kind, values, None if valid.all() else valid)

    def mask(self) -> BoolArray:
        """bool[n]: which cells hold a value."""
        return np.ones(len(self), np.bool_) if self.valid is None else self.valid

    def tolist(self) -> list[Any]:
        """Python values, None for null, texts as bytes. For small columns and tests."""
        cells = self.values.tolist()
        if self.valid is None:
            return list(cells)
        return [cell if there else None for cell, there in zip(cells, self.valid.tolist(), strict=True)]


def as_type(column: Column, written: ClientType, series: ClientType) -> Column:
    """Values of one type as those of a series of another that takes them."""
    values = column.values
    if isinstance(values, TextColumn):
        return (
            Column(column.type, text_of_bytes(values), column.valid) if written < series is ClientType.BLOB else column
        )
    if column.type is series.kept:
        return column
    return Column(series.kept, values.astype(series.kept.dtype), column.valid)


def concat_columns(parts: Sequence[Column]) -> Column:
    """The parts, all of one type, one after another (at least one part)."""
    valid = None
    if any(part.valid is not None for part in parts):
        valid = np.concatenate([part.mask() for part in parts])
    return Column(parts[0].type, concat_values([part.values for part in parts]), valid)


@dataclass(frozen=True)
class Shape:
    """The measurements of a write, in its order, and their types. Get one from `shape_of`, which shares them.

    `declared`: the types as the client named them, () where those are `types`. Logs do not have it.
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
        return self.declared or tuple(map(ClientType, self.types))

    @cached_property
    def places(self) -> dict[tuple[str, DataType], int]:
        """Where each series stands."""
        return {key: place for place, key in enumerate(zip(self.measurements, self.types, strict=True))}

    @cached_property
    def entry_bytes(self) -> int:
        """What its names and types, and what a block says of its columns, take in a log entry, at most."""
        return sum([4 * len(name) + 5 for name in self.measurements]) + 2

    @cached_property
    def has_text(self) -> bool:
        return DataType.TEXT in self.types

    @cached_property
    def row_bytes(self) -> int:
        """The size of a packed row."""
        return self.row_dtype.itemsize

    @cached_property
    def row_dtype(self) -> np.dtype[Any]:
        """A packed row: time '>i8', then for each column i its type byte and value, field f'c{i}' (big-endian).

        That is the client's own layout of a typed record after its time. The value of a TEXT cell is its length.
        """
        formats = [">i8", *(kind.wire_dtype if kind.width else ">u4" for kind in self.types)]
        names = ["time", *(f"c{i}" for i in range(len(self.types)))]
        return np.dtype({"names": names, "formats": formats, "offsets": [0, *(self.heads + 1).tolist()]})

    @cached_property
    def heads(self) -> Int64Array:
        """The offset of each type byte in a packed row."""
        return 8 + offsets_of(np.array([1 + (kind.width or 4) for kind in self.types]))[:-1]

    @cached_property
    def text_fields(self) -> list[str]:
        return [f"c{i}" for i, kind in enumerate(self.types) if kind is DataType.TEXT]


@lru_cache(maxsize=65_536)
def shape_of(
    measurements: tuple[str, ...], types: tuple[DataType, ...], declared: tuple[ClientType, ...] = ()
) -> Shape:
    """The one shared `Shape` of these columns."""
    return Shape(measurements, types, declared)


def client_shape(measurements: tuple[str, ...], declared: tuple[ClientType, ...]) -> Shape:
    """The shape of columns of these types."""
    types = tuple([kind.kept for kind in declared])
    return shape_of(measurements, types, declared if any(kind > DataType.TEXT for kind in declared) else ())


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
        """The names in UTF-8, separated by zero bytes."""
        if self._joined is None:
            self._joined = "\0".join(self.names).encode()
        return self._joined

    def take(self, rows: slice | Array) -> Devices:
        """Return the devices of these rows (a slice or row numbers)."""
        if len(self.names) == 1:
            return Devices(self.names)
        if self.index is None:
            return Devices(self.names[rows] if isinstance(rows, slice) else pick(self.names, rows))
        used, index = np.unique(self.index[rows], return_inverse=True)
        return Devices(pick(self.names, used), index.astype(np.int32))

    def per_row(self, values: Array, count: int) -> Array:
        """Given a value for each name, return one for each of the `count` rows."""
        if self.index is not None:
            return values[self.index]
        return values.repeat(count) if len(values) == 1 else values

    def of_rows(self, count: int) -> Sequence[str]:
        """Return the name of each of the `count` rows."""
        if self.index is not None:
            return pick(self.names, self.index)
        return self.names if len(self.names) == count else [self.names[0]] * count


def devices_of(names: Sequence[str]) -> Devices:
    """Return the devices of a block that has one row for each of these names."""
    return Devices(names[:1] if names[0] == names[-1] and names.count(names[0]) == len(names) else names)


def pick(items: Sequence[T], indexes: Array) -> Sequence[T]:
    """Return the items at these indexes."""
    return itemgetter(*indexes.tolist())(items) if len(indexes) > 1 else [items[index] for index in indexes.tolist()]


def factorize(keys: Sequence[T]) -> tuple[list[T], Int64Array]:
    """Return the distinct keys in order of first occurrence, and for each key its index among them."""
    distinct = list(dict.fromkeys(keys))
    if len(distinct) == len(keys):
        return distinct, np.arange(len(keys))
    numbers = dict(zip(distinct, range(len(distinct)), strict=True))
    return distinct, np.fromiter(map(numbers.__getitem__, keys), np.int64, len(keys))


@dataclass(slots=True)
class _Block:
    """The fields of both layouts. Their constructors also take the name of a single device."""

    devices: Devices
    shape: Shape

    @property
    def device(self) -> str:
        """The device of a block that is known to have just one."""
        (name,) = self.devices.names
        return name


@dataclass(slots=True, init=False)
class Tablet(_Block):
    """Rows column by column, in any order; of two rows with the same device and time the later one wins.

    `times: int64[n]` and `columns[i].values[n]` may be big-endian views on received bytes.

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
class Rows(_Block):
    """Packed rows: `packed` is n rows of `shape.row_dtype`, and `texts` has their TEXT cells, row after row.

    If `nullable`, a cell may have the type byte `NULL` and a value of zero. For `named`, see `Tablet`.
    """

    packed: bytes | bytearray | memoryview
    texts: bytes | bytearray | memoryview
    nullable: bool
    named: Array | None

    def __init__(
        self,
        devices: Devices | str,
        shape: Shape,
        packed: bytes | bytearray | memoryview,
        texts: bytes | bytearray | memoryview = b"",
        nullable: bool = False,
        named: Array | None = None,
    ) -> None:
        self.devices = Devices([devices]) if isinstance(devices, str) else devices
        self.shape, self.packed, self.texts, self.nullable, self.named = shape, packed, texts, nullable, named

    def __len__(self) -> int:
        return len(self.packed) // self.shape.row_bytes

    def codes(self) -> Array:
        """Return the type bytes as uint8[n, columns]."""
        return np.frombuffer(self.packed, np.uint8).reshape(-1, self.shape.row_bytes).take(self.shape.heads, axis=1)

    def all_texts(self) -> TextColumn:
        """Return the cells of all TEXT columns, row after row. The shape must have one."""
        table = np.frombuffer(self.packed, self.shape.row_dtype)
        lengths = np.array([table[name] for name in self.shape.text_fields], np.int64)
        return TextColumn(offsets_of(lengths.T.ravel()), self.texts)

    def to_tablet(self) -> Tablet:
        """The same rows column by column. Numbers are strided, big-endian views."""
        shape, table = self.shape, np.frombuffer(self.packed, self.shape.row_dtype)
        columns = [Column(kind, table[f"c{i}"]) for i, kind in enumerate(shape.types)]
        if shape.has_text:
            texts = self.all_texts()
            for first, column in enumerate([column for column in columns if column.type is DataType.TEXT]):
                column.values = texts[first :: len(shape.text_fields)]
        if self.nullable:
            masks = np.not_equal(self.codes().T, NULL, order="C")
            for column, mask, is_full in zip(columns, masks, np.logical_and.reduce(masks, axis=1), strict=True):
                column.valid = None if is_full else mask
        return Tablet(self.devices, shape, table["time"], columns, self.named)


Block: TypeAlias = Tablet | Rows


def device_numbers(block: Block) -> tuple[list[str], Int64Array]:
    """Return the distinct devices of a block, and for each row the index of its device among them."""
    names, numbers = factorize(block.devices.names)
    return names, block.devices.per_row(numbers, len(block))


@dataclass(slots=True)
class RowBatch:
    """Rows of a result: `times: int64[n]` and columns of n cells each."""

    times: Int64Array
    columns: list[Column]

    def __len__(self) -> int:
        return len(self.times)

    def __getitem__(self, index: slice | Array) -> RowBatch:
        return RowBatch(self.times[index], [column[index] for column in self.columns])

    @property
    def nbytes(self) -> int:
        """Bytes of the times and values, roughly: views of longer columns count what they show."""
        return 8 * len(self.times) + sum([column.values.nbytes for column in self.columns])


def concat_rows(parts: Sequence[RowBatch]) -> RowBatch:
    """Return the rows of the parts (at least one), one after another."""
    if len(parts) == 1:
        return parts[0]
    columns = [concat_columns(cells) for cells in zip(*(part.columns for part in parts), strict=True)]
    return RowBatch(np.concatenate([part.times for part in parts]), columns)
