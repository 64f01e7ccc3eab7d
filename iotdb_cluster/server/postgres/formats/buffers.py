"""Converts between Arrow and numpy through buffers. Arrow's own conversions import pandas if it is installed."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import DTypeLike, NDArray

from iotdb_cluster.common.cache import cached

SCALARS_CACHED_MAX = 256
SCALAR_CACHED_CHARS_MAX = 16
STRING = pa.large_string()  # also holds binary values: joining does not validate UTF-8


def numbers_of(array: pa.Array, dtype: DTypeLike) -> NDArray[Any]:
    """Return the values of a fixed-width array, with zero for null."""
    values = np.frombuffer(array.buffers()[1] or b"", dtype, array.offset + len(array))[array.offset :]
    if array.null_count:
        values = values.copy()
        values[flags_of(array.is_null())] = 0
    return values


def interval_fields(array: pa.Array) -> list[NDArray[np.int64]]:
    """Return the months, days and microseconds of an array of intervals, which are structs, with zeros for null."""
    return [numbers_of(field, np.int64) for field in array.flatten()]


def flags_of(array: pa.Array) -> NDArray[np.bool_]:
    """Return the values of a Boolean array, with False for null."""
    return numbers_of(array.cast(pa.uint8()), np.bool_)


def offsets_of(array: pa.Array) -> NDArray[np.int64]:
    """Return the offsets of an array of large strings or large lists."""
    return np.frombuffer(array.buffers()[1], np.int64, len(array) + 1, 8 * array.offset)


def bytes_of(array: pa.Array) -> memoryview:
    """Return the concatenated values of a string array without copying them."""
    offsets = offsets_of(array)
    return memoryview(array.buffers()[2] or b"").cast("B")[offsets[0] : offsets[-1]]


def cells_of(array: pa.Array) -> list[Any]:
    """Return the bytes of each value of a string array, or None for null."""
    return list(array.view(pa.large_binary()).to_pylist())


def arrow_array(values: NDArray[Any], kind: pa.DataType | None = None) -> pa.Array:
    """Wrap values as an array of their own type, or of another `kind` with the same width."""
    data = np.packbits(values, bitorder="little") if values.dtype == bool else np.ascontiguousarray(values)
    kind = pa.from_numpy_dtype(values.dtype) if kind is None else kind
    return pa.Array.from_buffers(kind, len(values), [None, pa.py_buffer(data)])


def split_bytes(data: bytes | NDArray[Any], sizes: NDArray[Any]) -> pa.Array:
    """Cut contiguous bytes into strings of the given sizes."""
    offsets = np.zeros(len(sizes) + 1, np.int64)
    sizes.cumsum(out=offsets[1:])
    return pa.Array.from_buffers(STRING, len(sizes), [None, pa.py_buffer(offsets), pa.py_buffer(data)])


def string_array(values: Sequence[str]) -> pa.Array:
    encoded = [value.encode() for value in values]
    return split_bytes(b"".join(encoded), np.array([len(value) for value in encoded], np.int64))


@cached("postgres_separators", SCALARS_CACHED_MAX)
def _short_scalar(text: str) -> pa.Scalar:
    return string_array([text])[0]


def operand(value: str | pa.Array) -> pa.Scalar | pa.Array:
    if not isinstance(value, str):
        return value
    return _short_scalar(value) if len(value) <= SCALAR_CACHED_CHARS_MAX else string_array([value])[0]


def concatenate(*parts: str | pa.Array, separator: str = "") -> pa.Array:
    """Join strings row by row. The result is null if a part is."""
    return pc.binary_join_element_wise(*map(operand, parts), operand(separator))


def choose(condition: NDArray[np.bool_], if_true: str | pa.Array, if_false: str | pa.Array) -> pa.Array:
    return pc.if_else(arrow_array(condition), operand(if_true), operand(if_false))


def list_elements(lists: pa.Array) -> pa.Array:
    """Return the elements within the offsets of an array of lists."""
    offsets = offsets_of(lists)
    return lists.values[int(offsets[0]) : int(offsets[-1])]


def join_elements(lists: pa.Array, strings: pa.Array, separator: str) -> pa.Array:
    """Join the strings of each list, given one string for each of its `list_elements`."""
    offsets = offsets_of(lists)
    return pc.binary_join(pa.LargeListArray.from_arrays(arrow_array(offsets - offsets[0]), strings), operand(separator))
