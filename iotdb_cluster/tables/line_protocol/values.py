"""Converts the tokens of line protocol to names, numbers and booleans, with Arrow."""

from __future__ import annotations

import re

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.common.columns import Array, BoolArray, Int32Array, Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.tables.arrays import integers

_CHECKED_SINGLY_MAX = 32  # Arrow does not say which token is invalid, so longer arrays are bisected
_INTEGER = re.compile(r"(-?)0*([0-9]{1,19})")
_FLOAT = re.compile(r"-?(?:[0-9]++\.?[0-9]*+|\.[0-9]++)(?:[eE][-+]?[0-9]++)?")
_BOOLEANS = dict.fromkeys(("t", "T", "true", "True", "TRUE"), 1) | dict.fromkeys(
    ("f", "F", "false", "False", "FALSE"), 0
)


def _cut(data: bytes, starts: Int64Array, ends: Int64Array) -> pa.Array:
    """Return these ascending ranges as strings."""
    offsets = np.full(2 * len(starts) + 1, len(data))
    offsets[:-1:2], offsets[1::2] = starts, ends
    buffers = [None, pa.py_buffer(offsets), pa.py_buffer(data)]
    with_gaps = pa.Array.from_buffers(pa.large_string(), 2 * len(starts), buffers)
    return pc.take(with_gaps, integers(np.arange(0, len(with_gaps), 2)), boundscheck=False)


def distinct(data: bytes, starts: Int64Array, ends: Int64Array) -> tuple[list[str], Int32Array]:
    """Return the distinct tokens, and for each token its index among them."""
    encoded = pc.dictionary_encode(_cut(data, starts, ends))
    return encoded.dictionary.to_pylist(), np.frombuffer(encoded.indices.buffers()[1], np.int32, len(starts))


def read_booleans(data: bytes, starts: Int64Array, ends: Int64Array) -> tuple[Int64Array, BoolArray]:
    """Return the values, and which tokens are valid."""
    words, indexes = distinct(data, starts, ends)
    values = np.array([_BOOLEANS.get(word, -1) for word in words], np.int64).take(indexes)
    return values, values >= 0


def read_integers(data: bytes, starts: Int64Array, ends: Int64Array) -> tuple[Int64Array, BoolArray]:
    values, valid = _cast(_cut(data, starts, ends), np.dtype(np.int64))
    source = np.frombuffer(data, np.uint8)
    is_hexadecimal = source.take(starts + 1, mode="clip") | 0x20 == ord("x")  # Arrow reads 0x1F and +1
    return values, valid & ~is_hexadecimal & (source.take(starts) != ord("+"))


def read_floats(data: bytes, starts: Int64Array, ends: Int64Array) -> tuple[Int64Array, BoolArray]:
    """Return the bits of the values, and which tokens are valid."""
    values, valid = _cast(_cut(data, starts, ends), np.dtype(np.float64))
    return values.view(np.int64), valid & np.isfinite(values) & (np.frombuffer(data, np.uint8).take(starts) != ord("+"))


def _cast(tokens: pa.Array, dtype: np.dtype[np.generic]) -> tuple[Array, BoolArray]:
    count, is_float = len(tokens), dtype.kind == "f"
    try:
        converted = pc.cast(tokens, pa.float64() if is_float else pa.int64())
    except pa.ArrowInvalid:
        if count <= _CHECKED_SINGLY_MAX:
            cells = [_float(token) if is_float else _integer(token) for token in tokens.to_pylist()]
            is_valid = np.array([cell is not None for cell in cells])
            return np.array([0 if cell is None else cell for cell in cells], dtype), is_valid
        values, valid = zip(_cast(tokens[: count // 2], dtype), _cast(tokens[count // 2 :], dtype), strict=True)
        return np.concatenate(values), np.concatenate(valid)
    return np.frombuffer(converted.buffers()[1], dtype, count, 8 * converted.offset), np.ones(count, np.bool_)


def _float(token: str) -> float | None:
    return float(token) if _FLOAT.fullmatch(token) else None


def _integer(token: str) -> int | None:
    match = _INTEGER.fullmatch(token)
    return value if match and INT64_MIN <= (value := int(match[1] + match[2])) <= INT64_MAX else None
