"""Columns of values, the form in which all packages exchange points.

A column is a pair (values, valid). `values` is a numpy array of the type's dtype, or a `TextColumn`. `valid` is
bool[n], or None if there are no nulls. The values of null cells are arbitrary.

Arrays that storage returns are native and contiguous.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from operator import itemgetter
from typing import Any, overload

import numpy as np
import numpy.typing as npt

from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import ClientType, DataType

type Array = npt.NDArray[Any]
type Int64Array = npt.NDArray[np.int64]
type Int32Array = npt.NDArray[np.int32]
type Float64Array = npt.NDArray[np.float64]
type BoolArray = npt.NDArray[np.bool_]

_PADDED_GATHER_BYTES_MIN = 32_768
LONG_STRING_BYTES = 64  # bytes; longer strings are copied one by one, as an index per byte takes 8 times their memory
SIZED_CODES_MAX = 4_096  # the size of more short strings from a dictionary is estimated, ...
SIZE_SAMPLE_STEP = 61  # ... from cells at this distance
SHARED_DICTIONARY_BYTES_MAX = 4_096  # pages with the same dictionary of at most this size share one object
SHARED_DICTIONARIES_MAX = 256
# Dictionaries with this many cells for each entry lose their repeats when they are joined, which keeps codes narrow.
MERGED_REPEATS_MIN = tunable(64, tests=(0, 1_000_000))
_LOW_BYTES = np.array([(1 << 8 * size) - 1 for size in range(9)], np.uint64)  # masks, by the bytes that they keep


def offsets_of(lengths: Array) -> Int64Array:
    """Return the start offsets of consecutive items with these lengths, followed by the end of the last."""
    offsets = np.zeros(len(lengths) + 1, np.int64)
    lengths.cumsum(out=offsets[1:])
    return offsets


class TextColumn:
    """A column of UTF-8 strings in one buffer: cell i is `data[offsets[i]:offsets[i + 1]]`.

    It can be indexed like a numpy array, so most code can treat all column types alike.
    """

    __slots__ = ("data", "offsets")

    def __init__(self, offsets: Int64Array, data: bytes | bytearray | memoryview) -> None:
        self.offsets = offsets  # int64[n + 1], ascending; need not start at 0
        self.data = data

    @classmethod
    def of(cls, strings: Sequence[bytes]) -> TextColumn:
        return cls(offsets_of(np.fromiter(map(len, strings), np.int64, len(strings))), b"".join(strings))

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
        return self.offsets.item(-1) - self.offsets.item(0) + self.offsets.nbytes

    @overload
    def __getitem__(self, index: int) -> bytes: ...
    @overload
    def __getitem__(self, index: slice | Array) -> TextColumn: ...
    def __getitem__(self, index: int | slice | Array) -> bytes | TextColumn:
        if isinstance(index, int | np.integer):
            row = int(index) + (len(self) if index < 0 else 0)
            return bytes(self.data[int(self.offsets[row]) : int(self.offsets[row + 1])])
        if isinstance(index, slice):
            start, stop, step = index.indices(len(self))
            if step == 1:
                return TextColumn(self.offsets[start : max(start, stop) + 1], self.data)
            return self._take(np.arange(start, stop, step))
        if index.dtype == np.bool_:
            return self._take(np.flatnonzero(index))
        return self._take(index)

    def _take(self, indexes: Array) -> TextColumn:
        starts = self.offsets[:-1][indexes]
        return self.gather(self.data, starts, self.offsets[1:][indexes] - starts)

    @classmethod
    def gather(cls, data: bytes | bytearray | memoryview, starts: Int64Array, lengths: Int64Array) -> TextColumn:
        """Copy these ranges of a buffer into a new column."""
        offsets = offsets_of(lengths)
        size = int(offsets[-1])
        if size > LONG_STRING_BYTES * len(lengths):  # a slice per cell is then cheaper than an index per byte
            pieces = map(memoryview(data).__getitem__, map(slice, starts.tolist(), (starts + lengths).tolist()))
            return cls(offsets, b"".join(pieces))
        if size >= _PADDED_GATHER_BYTES_MIN and (width := int(lengths.max())) * len(lengths) <= 4 * size:
            if int(starts.max()) + width > len(data) and len(data) <= 8 * size:
                data = b"".join((data, bytes(width)))
            if int(starts.max()) + width <= len(data):  # copy all cells at the greatest width, then drop the excess
                cells = np.ndarray(len(data) - width + 1, f"V{width}", data, strides=1)[starts].view(np.uint8)
                if width * len(lengths) == size:
                    return cls(offsets, cells.tobytes())
                masks = (np.arange(width) < np.arange(width + 1)[:, None]).view(f"V{width}").ravel()
                return cls(offsets, cells[masks[lengths].view(np.bool_)].tobytes())
        sources = (starts - offsets[:-1]).repeat(lengths) + np.arange(size)
        return cls(offsets, np.frombuffer(data, np.uint8).take(sources).tobytes())

    def packed(self) -> bytes:
        """Return the concatenated bytes of all cells."""
        return bytes(self.data[int(self.offsets[0]) : int(self.offsets[-1])])

    def tolist(self) -> list[bytes]:
        bounds = (self.offsets - self.offsets[0]).tolist()
        data = self.packed()
        return [data[low:high] for low, high in pairwise(bounds)]

    def utf8_error(self) -> str:
        """Return why a cell is not valid UTF-8, or "" if all are valid.

        All cells are valid if their concatenation is, and none begins in the middle of a character.
        """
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
        """Return a mask of the cells that equal `text`."""
        same: BoolArray = self.lengths == len(text)
        indexes = np.flatnonzero(same)
        if len(text) > LONG_STRING_BYTES:
            data, starts = memoryview(self.data), self.offsets[:-1][indexes].tolist()
            same[indexes] = np.array([data[low : low + len(text)] == text for low in starts], np.bool_)
        elif len(text) and len(indexes):
            byte_indexes = self.offsets[:-1][indexes][:, None] + np.arange(len(text))
            cells = np.frombuffer(self.data, np.uint8)[byte_indexes]
            same[indexes] = (cells == np.frombuffer(text, np.uint8)).all(axis=1)
        return same


class DictionaryText(TextColumn):
    """A `TextColumn` whose cell i is `dictionary[codes[i]]`. Its bytes are copied only when they are first read.

    Create it with `coded_text`. Selecting and concatenating cells handles only their codes.
    """

    __slots__ = ("_expanded", "_size", "codes", "dictionary")

    def __init__(self, dictionary: TextColumn, codes: Array) -> None:
        self.dictionary = dictionary
        self.codes = codes
        self._expanded: TextColumn | None = None
        self._size: int | None = None

    def _expand(self) -> TextColumn:
        if self._expanded is None:
            self._expanded = self.dictionary[self.codes.astype(np.intp)]
        return self._expanded

    @property
    def offsets(self) -> Int64Array:  # type: ignore[override]
        return self._expand().offsets

    @property
    def data(self) -> bytes | bytearray | memoryview:  # type: ignore[override]
        return self._expand().data

    def __len__(self) -> int:
        return len(self.codes)

    @property
    def lengths(self) -> Int64Array:
        return self.dictionary.lengths.take(self.codes)

    @property
    def nbytes(self) -> int:
        """The memory of the expanded column. It is estimated for many short strings, which are slow to count."""
        if self._expanded is not None:
            return self._expanded.nbytes
        if self._size is None:
            lengths = self.dictionary.lengths
            step = SIZE_SAMPLE_STEP if len(self) > SIZED_CODES_MAX and lengths.max() <= LONG_STRING_BYTES else 1
            self._size = step * int(lengths.take(self.codes[::step]).sum()) + 8 * (len(self) + 1)
        return self._size

    @overload
    def __getitem__(self, index: int) -> bytes: ...
    @overload
    def __getitem__(self, index: slice | Array) -> TextColumn: ...
    def __getitem__(self, index: int | slice | Array) -> bytes | TextColumn:
        if isinstance(index, int | np.integer):
            return self.dictionary[int(self.codes[index])]
        if isinstance(index, slice) and self._expanded is not None:
            return self._expanded[index]
        return coded_text(self.dictionary, self.codes[index])

    def equal_to(self, text: bytes) -> BoolArray:
        return look_up(self.dictionary.equal_to(text), self.codes)


def look_up(table: Array, codes: Array) -> Array:
    """Return `table[codes]` for valid codes. It is fastest if both have single bytes."""
    if not table.any():
        return np.zeros(len(codes), table.dtype)
    if table.itemsize == codes.itemsize == 1:  # numpy would first widen each code to eight bytes
        translation = table[:256].tobytes().ljust(256, b"\0")
        return np.frombuffer(bytearray(codes.data).translate(translation), table.dtype)
    return table.take(codes)


def text_words(strings: TextColumn, width: int) -> Iterator[Array]:
    """Yield the first `width` bytes of each string, eight at a time, as little-endian uint64 padded with zeros."""
    lengths = strings.lengths
    data = strings.packed() + bytes(width + 8)
    if len(lengths) and (length := lengths.item(0)) and (lengths == length).all():  # as codes and identifiers often are
        for start in range(0, width, 8):
            yield np.ndarray(len(lengths), "<u8", data, start, length) & _LOW_BYTES.take(length - start, mode="clip")
        return
    starts = strings.offsets[:-1] - strings.offsets[0]
    at_each_byte = np.ndarray(len(data) - 7, "<u8", data, strides=1)
    for start in range(0, width, 8):
        yield at_each_byte[start:][starts] & _LOW_BYTES.take(lengths - start, mode="clip")


def coded_text(dictionary: TextColumn, codes: Array) -> TextColumn:
    """Return the strings `dictionary[codes]`. They keep the dictionary only if it is small beside them."""
    return DictionaryText(dictionary, codes) if dictionary.nbytes <= 4 * len(codes) else dictionary[codes]


def _with_empty(dictionary: TextColumn) -> TextColumn:
    """Return a dictionary with an empty string at its end, for the cells that are null."""
    return TextColumn(np.append(dictionary.offsets, dictionary.offsets[-1]), dictionary.data)


_shared_with_empty = cached(None, SHARED_DICTIONARIES_MAX)(_with_empty)


def concat_text(parts: Sequence[TextColumn]) -> TextColumn:
    """Concatenate strings, as codes if nearly all have a dictionary. Any other part serves as its own dictionary."""
    if DictionaryText not in map(type, parts) or not any(map(len, parts)):
        return _concat_bytes(parts)
    coded = [part if isinstance(part, DictionaryText) else DictionaryText(part, np.arange(len(part))) for part in parts]
    # Pages with the same strings share one dictionary. The longest part keeps its codes.
    dictionaries = list(dict.fromkeys(part.dictionary for part in (max(coded, key=len), *coded)))
    if len(dictionaries) == 1:
        return coded_text(dictionaries[0], np.concatenate([part.codes for part in coded]))
    firsts = dict(zip(dictionaries, accumulate(map(len, dictionaries), initial=0), strict=False))
    joined = _concat_bytes(dictionaries)
    merged = None
    if len(joined) * MERGED_REPEATS_MIN <= sum(map(len, parts)):
        distinct, merged = factorize(joined.tolist())
        joined = TextColumn.of(distinct)
    code_type = np.min_scalar_type(len(joined))
    codes = []
    for part in filter(len, coded):
        first = firsts[part.dictionary]
        last = first + len(part.dictionary) - 1
        if merged is None or merged[last] == last:  # no repeat precedes the dictionary's end
            codes.append(part.codes.astype(code_type, copy=False) + first)
        else:
            codes.append(look_up(merged[first : last + 1].astype(code_type), part.codes))
    return coded_text(joined, np.concatenate(codes))


def _concat_bytes(parts: Sequence[TextColumn]) -> TextColumn:
    return TextColumn(
        offsets_of(np.concatenate([part.lengths for part in parts])),
        b"".join(memoryview(part.data)[part.offsets.item(0) : part.offsets.item(-1)] for part in parts),
    )


def encode_blobs(column: TextColumn) -> TextColumn:
    """Encode BLOB cells in their stored form: UTF-8 strings with one character per byte."""
    data = column.packed()
    if data.isascii():
        return column
    return _reencode(column, data, data.decode("latin-1").encode(), np.frombuffer(data, np.uint8) >= 0x80, 1)


def decode_blobs(column: TextColumn) -> TextColumn:
    """Decode stored BLOB cells back to raw bytes. A character above U+00FF becomes "?"."""
    data = column.packed()
    if data.isascii():
        return column
    plain = data.decode("utf-8", "replace").encode("latin-1", "replace")
    return _reencode(column, data, plain, np.frombuffer(data, np.uint8) & 0xC0 == 0x80, -1)


def _reencode(column: TextColumn, before: bytes, after: bytes, changing: BoolArray, growth: int) -> TextColumn:
    """Build a column from re-encoded bytes, adjusting the cell offsets.

    `before` are the bytes of `column`. Each byte marked in `changing` takes `growth` more bytes in `after`.
    """
    shifts = np.zeros(len(before) + 1, np.int64)
    np.cumsum(changing, out=shifts[1:])
    offsets = column.offsets - column.offsets[0]
    return TextColumn(offsets + growth * shifts[offsets], after)


type Values = Array | TextColumn


def native(values: Values) -> Values:
    """Return the values as a contiguous array in the machine's byte order."""
    if isinstance(values, TextColumn):
        return values
    return np.ascontiguousarray(values, None if values.dtype.isnative else values.dtype.newbyteorder("="))


def concat_values(parts: Sequence[Values]) -> Values:
    """Concatenate one or more value arrays of the same type."""
    if isinstance(parts[0], TextColumn):
        return concat_text([part for part in parts if isinstance(part, TextColumn)])
    return np.concatenate(list(parts))


@overload
def spread(values: Array, indexes: Array, count: int) -> Array: ...
@overload
def spread(values: Values, indexes: Array, count: int) -> Values: ...
def spread(values: Values, indexes: Array, count: int) -> Values:
    """Return `count` cells with `values` at the ascending `indexes`. The other cells are arbitrary."""
    if isinstance(values, DictionaryText):
        size = len(values.dictionary)
        codes = np.full(count, size, np.promote_types(values.codes.dtype, np.min_scalar_type(size)))
        codes[indexes] = values.codes
        is_shared = max(size, len(values.dictionary.data)) <= SHARED_DICTIONARY_BYTES_MAX
        return coded_text((_shared_with_empty if is_shared else _with_empty)(values.dictionary), codes)
    if isinstance(values, TextColumn):
        lengths = np.zeros(count, np.int64)
        lengths[indexes] = values.lengths
        return TextColumn(offsets_of(lengths), values.packed())
    cells = np.zeros(count, values.dtype)
    cells[indexes] = values
    return cells


@dataclass(slots=True)
class Column:
    """A typed array of nullable values. `valid` marks the non-null cells, and is None if there are no nulls."""

    type: DataType
    values: Values
    valid: BoolArray | None = None

    def __len__(self) -> int:
        return len(self.values)

    def __getitem__(self, index: slice | Array) -> Column:
        return Column(self.type, self.values[index], None if self.valid is None else self.valid[index])

    @classmethod
    def nulls(cls, data_type: DataType, count: int) -> Column:
        values: Values = TextColumn.full(count, b"") if data_type is DataType.TEXT else np.zeros(count, data_type.dtype)
        return cls(data_type, values, np.zeros(count, np.bool_))

    @classmethod
    def of(cls, data_type: DataType, cells: Sequence[Any]) -> Column:
        """Build a column from Python values, with None for null. Meant for small columns and tests.

        Strings may be bytes or str.
        """
        valid = np.fromiter((cell is not None for cell in cells), np.bool_, len(cells))
        if data_type is DataType.TEXT:
            strings = [cell.encode() if isinstance(cell, str) else cell or b"" for cell in cells]
            return cls(data_type, TextColumn.of(strings), None if valid.all() else valid)
        values = np.array([0 if cell is None else cell for cell in cells], data_type.dtype)
        return cls(data_type, values, None if valid.all() else valid)

    def mask(self) -> BoolArray:
        """Return a mask of the non-null cells."""
        return np.ones(len(self), np.bool_) if self.valid is None else self.valid

    @property
    def nbytes(self) -> int:
        """The memory of the values, without the mask."""
        return self.values.nbytes

    @property
    def value_count(self) -> int:
        """The number of non-null cells."""
        return len(self.values) if self.valid is None else int(np.count_nonzero(self.valid))

    def present(self) -> tuple[Array | None, Values]:
        """Return the rows that are not null, or None for all rows, and their values."""
        if self.valid is None:
            return None, self.values
        (rows,) = self.valid.nonzero()
        return (None, self.values) if len(rows) == len(self.valid) else (rows, self.values[rows])

    def masked(self, keep: BoolArray) -> Column:
        """Return the column with nulls in the rows where `keep` is false."""
        return Column(self.type, self.values, keep if self.valid is None else self.valid & keep)

    def dense(self) -> Column:
        """Return the column with a cell for every row; see `sparse_columns`."""
        return self

    def tolist(self) -> list[Any]:
        """Return the cells as Python values, with None for null and bytes for strings. Meant for small columns."""
        cells = self.values.tolist()
        if self.valid is None:
            return list(cells)
        return [cell if is_valid else None for cell, is_valid in zip(cells, self.valid.tolist(), strict=True)]


def as_type(column: Column, written: ClientType, series: ClientType) -> Column:
    """Convert a column from the type that the client wrote to the compatible type of its series."""
    if column.type is series.stored_type and not written < series is ClientType.BLOB:
        return column
    values = column.values
    if isinstance(values, TextColumn):
        return Column(column.type, encode_blobs(values), column.valid)
    return Column(series.stored_type, values.astype(series.stored_type.dtype), column.valid)


def concat_columns(parts: Sequence[Column]) -> Column:
    """Concatenate one or more columns of the same type."""
    valid = None
    if any(part.valid is not None for part in parts):
        valid = np.concatenate([part.mask() for part in parts])
    return Column(parts[0].type, concat_values([part.values for part in parts]), valid)


def pick[T](items: Sequence[T], indexes: Array) -> Sequence[T]:
    """Return the items at these indexes."""
    return itemgetter(*indexes.tolist())(items) if len(indexes) > 1 else [items[index] for index in indexes.tolist()]


def factorize[T](keys: Sequence[T]) -> tuple[list[T], Int64Array]:
    """Return the distinct keys in order of first occurrence, and for each key its index among them."""
    distinct = list(dict.fromkeys(keys))
    if len(distinct) == len(keys):
        return distinct, np.arange(len(keys))
    numbers = dict(zip(distinct, range(len(distinct)), strict=True))
    return distinct, np.fromiter(map(numbers.__getitem__, keys), np.int64, len(keys))


def positions_by_key(keys: Array) -> Iterator[tuple[int, Int64Array]]:
    """Yield each distinct key with its positions, both in ascending order. Keys are small integers from -1 on."""
    counts = np.bincount(keys + 1)
    order = np.argsort(keys.astype(np.int16) if len(counts) < 2**15 else keys, kind="stable")
    bounds = offsets_of(counts)
    for index in np.flatnonzero(counts).tolist():
        yield index - 1, order[bounds[index] : bounds[index + 1]]


@dataclass(slots=True)
class RowBatch:
    """A batch of result rows: n timestamps, and columns of n cells each."""

    times: Int64Array
    columns: list[Column]

    def __len__(self) -> int:
        return len(self.times)

    def __getitem__(self, index: slice | Array) -> RowBatch:
        return RowBatch(self.times[index], [column[index] for column in self.columns])

    @property
    def nbytes(self) -> int:
        """The approximate size of the times and values. A view counts only the cells that it covers."""
        return 8 * len(self.times) + sum([column.nbytes for column in self.columns])


def concat_rows(parts: Sequence[RowBatch]) -> RowBatch:
    """Concatenate one or more row batches."""
    if len(parts) == 1:
        return parts[0]
    columns = [concat_columns(cells) for cells in zip(*(part.columns for part in parts), strict=True)]
    return RowBatch(np.concatenate([part.times for part in parts]), columns)
