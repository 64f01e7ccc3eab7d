"""Converts the tokens of line protocol to names, numbers and booleans, with Arrow."""

from __future__ import annotations

import re

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.common.columns import Array, BoolArray, Int32Array, Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN

_CHECKED_SINGLY_MAX = 32  # Arrow does not report which token is invalid, so longer arrays are bisected
_REPEATS_MIN = 100  # a comparison per token of a period costs as much as hashing this many tokens
_INTEGER = re.compile(r"(-?)0*([0-9]{1,19})")
_UNSIGNED = re.compile(r"0*([0-9]{1,20})u")
_FLOAT = re.compile(r"-?(?:[0-9]++\.?[0-9]*+|\.[0-9]++)(?:[eE][-+]?[0-9]++)?")
BOOLEANS = dict.fromkeys(("t", "T", "true", "True", "TRUE"), 1) | dict.fromkeys(
    ("f", "F", "false", "False", "FALSE"), 0
)


def _with_gaps(data: bytes, starts: Int64Array, ends: Int64Array) -> pa.Array:
    """Wrap ascending byte ranges as Arrow strings without copying. The gap after each becomes a null element."""
    offsets = np.full(2 * len(starts) + 1, len(data))
    offsets[:-1:2], offsets[1::2] = starts, ends
    buffers = [pa.py_buffer(b"\x55" * (len(starts) // 4 + 1)), pa.py_buffer(offsets), pa.py_buffer(data)]
    return pa.Array.from_buffers(pa.large_string(), 2 * len(starts), buffers, null_count=len(starts))


def distinct(data: bytes, starts: Int64Array, ends: Int64Array, period: int = 1) -> tuple[list[str], Int32Array]:
    """Return the distinct non-empty tokens, and for each token its index. They may repeat after `period` tokens."""
    repeats, rest = divmod(len(starts), period)
    if repeats >= _REPEATS_MIN and not rest and _are_equal(data, starts.reshape(-1, period), ends.reshape(-1, period)):
        tokens, indexes = distinct(data, starts[:period], ends[:period], period)
        return tokens, np.tile(indexes, repeats)
    encoded, indexes = distinct_bytes(data, starts, ends)
    return list(map(bytes.decode, encoded)), indexes


def distinct_bytes(data: bytes, starts: Int64Array, ends: Int64Array) -> tuple[list[bytes], Int32Array]:
    """Return the distinct tokens as bytes, and each token's index among them."""
    encoded = pc.dictionary_encode(_with_gaps(data, starts, ends).view(pa.large_binary()))
    indexes = np.frombuffer(encoded.indices.buffers()[1], np.int32, 2 * len(starts))
    return encoded.dictionary.to_pylist(), indexes[::2].copy()


def _are_equal(data: bytes, starts: Int64Array, ends: Int64Array) -> bool:
    """Return whether all rows of a matrix of ranges have the same tokens."""
    lengths = ends - starts
    if not (lengths == lengths[0]).all():
        return False
    for column, length in zip(starts.T, lengths[0].tolist(), strict=True):
        tokens = np.ndarray(len(data) - length + 1, f"V{length}", data, strides=1)[column].tobytes()
        if tokens != tokens[:length] * len(column):
            return False
    return True


def read_booleans(data: bytes, starts: Int64Array, ends: Int64Array) -> tuple[Int64Array, BoolArray]:
    """Parse boolean tokens, and return their values and a mask of the valid ones."""
    words, indexes = distinct(data, starts, ends)
    values = np.array([BOOLEANS.get(word, -1) for word in words], np.int64).take(indexes)
    return values, values >= 0


def read_integers(data: bytes, starts: Int64Array, ends: Int64Array) -> tuple[Int64Array, BoolArray]:
    values, valid = _cast(_with_gaps(data, starts, ends), np.dtype(np.int64))
    source = np.frombuffer(data, np.uint8)
    is_hexadecimal = source.take(starts + 1, mode="clip") | 0x20 == ord("x")  # Arrow reads 0x1F and +1
    return values, valid & ~is_hexadecimal & (source.take(starts) != ord("+"))


def are_unsigned(data: bytes, starts: Int64Array, ends: Int64Array) -> BoolArray:
    """Return which tokens are unsigned 64-bit integers with the suffix `u`."""
    tokens, indexes = distinct(data, starts, ends)
    matches = map(_UNSIGNED.fullmatch, tokens)
    return np.array([match is not None and int(match[1]) < 2**64 for match in matches], np.bool_).take(indexes)


def read_floats(data: bytes, starts: Int64Array, ends: Int64Array) -> tuple[Int64Array, BoolArray]:
    """Parse float tokens, and return their bits as int64 and a mask of the valid ones."""
    values, valid = _cast(_with_gaps(data, starts, ends), np.dtype(np.float64))
    return values.view(np.int64), valid & np.isfinite(values) & (np.frombuffer(data, np.uint8).take(starts) != ord("+"))


def _cast(tokens: pa.Array, dtype: np.dtype[np.generic]) -> tuple[Array, BoolArray]:
    """Parse the tokens from `_with_gaps` as numbers, and return them with a mask of the valid ones."""
    count, is_float = len(tokens) // 2, dtype.kind == "f"
    try:
        converted = pc.cast(tokens, pa.float64() if is_float else pa.int64())
    except pa.ArrowInvalid:
        if count <= _CHECKED_SINGLY_MAX:
            cells = [read_float(token) if is_float else read_integer(token) for token in tokens.to_pylist()[::2]]
            is_valid = np.array([cell is not None for cell in cells])
            return np.array([0 if cell is None else cell for cell in cells], dtype), is_valid
        middle = count // 2 * 2
        values, valid = zip(_cast(tokens[:middle], dtype), _cast(tokens[middle:], dtype), strict=True)
        return np.concatenate(values), np.concatenate(valid)
    return np.frombuffer(converted.buffers()[1], dtype, 2 * count, 8 * converted.offset)[::2], np.ones(count, np.bool_)


def read_float(token: str) -> float | None:
    return float(token) if _FLOAT.fullmatch(token) else None


def read_integer(token: str) -> int | None:
    match = _INTEGER.fullmatch(token)
    return value if match and INT64_MIN <= (value := int(match[1] + match[2])) <= INT64_MAX else None
