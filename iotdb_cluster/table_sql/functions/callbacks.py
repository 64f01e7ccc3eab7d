"""The parts of SQL functions that DuckDB calls in Python, because it lacks them or is slower."""

from __future__ import annotations

import base64
import hashlib
import hmac
import math
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import mmh3
import numpy as np
import pyarrow as pa
import spookyhash
import xxhash

from iotdb_cluster.common.columns import Array, Column, Int64Array
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.tables.arrays import from_arrow, to_arrow, to_int64

DIGESTS = ("md5", "sha1", "sha256", "sha512")
LONG_LIST_VALUES = 256  # shorter lists of one length are sorted together
SORT_COPIES = 3


def _hmac(digest: str, data: bytes, key: bytes) -> bytes:
    return hmac.digest(key, data, digest)


def _from_base32(data: bytes, _key: bytes) -> bytes:
    return base64.b32decode(data + b"=" * (-len(data) % 8), casefold=True)


# The hashes and encodings of the SQL function `convert_bytes`.
# Each takes the data and a key, and raises ValueError for invalid data.
BYTE_CODECS: dict[str, Callable[[bytes, bytes], bytes]] = {
    **{f"hmac_{digest}": partial(_hmac, digest) for digest in DIGESTS},
    "sha512": lambda data, _: hashlib.sha512(data).digest(),
    "crc32": lambda data, _: zlib.crc32(data).to_bytes(8),
    "murmur3": lambda data, _: mmh3.hash_bytes(data),
    "xxhash64": lambda data, _: xxhash.xxh64_digest(data),
    "spooky_hash_v2_32": lambda data, _: spookyhash.hash32(data).to_bytes(4),
    "spooky_hash_v2_64": lambda data, _: spookyhash.hash64(data).to_bytes(8),
    "to_base32": lambda data, _: base64.b32encode(data),
    "from_base32": _from_base32,
    "reverse": lambda data, _: data[::-1],
}


def sort_lists(lists: pa.Array) -> pa.Array:
    """Sort each list of doubles. Nulls become NaN, which comes last. numpy is ten times as fast as DuckDB."""
    with Reservation("the values of a percentile", SORT_COPIES * lists.nbytes):
        column = from_arrow(lists.values, ClientType.DOUBLE)
        values = np.array(column.values)
        if column.valid is not None:
            values[~column.valid] = np.nan
        offsets = to_int64(lists.offsets)
        lengths = np.diff(offsets)
        for index in interruptible(np.flatnonzero(lengths >= LONG_LIST_VALUES)):
            values[offsets[index] : offsets[index + 1]].sort()
        for length in np.unique(lengths[lengths < LONG_LIST_VALUES]):
            cells = offsets[:-1][lengths == length, None] + np.arange(length)
            values[cells] = np.sort(values[cells])
        return type(lists).from_arrays(lists.offsets, to_arrow(Column(DataType.DOUBLE, values), ClientType.DOUBLE))


@dataclass(slots=True)
class VariationState:
    """The position of one VARIATION call in its sorted input, kept between vectors.

    Each window depends on where the previous one ended, which SQL cannot express.
    """

    row: int = 0
    index: int = 0
    baseline: float = math.nan

    def advance(self, rows: Int64Array, values: Array, delta: float, breaks: list[bool]) -> Int64Array:
        """Return the window of each row. `rows` count from 1 in each partition, and NaN is a missing value.

        A row that is marked in `breaks` starts a window whatever its value.
        """
        if ((np.diff(rows, prepend=self.row) != 1) & (rows != 1)).any():
            raise ValueError("VARIATION did not get its rows in order")
        indexes, index, baseline = [], self.index, self.baseline
        for row, value, is_break in zip(rows.tolist(), values.tolist(), breaks, strict=True):
            if row == 1:
                index, baseline = 0, value
            elif is_break or abs(value - baseline) > delta:
                index, baseline = index + 1, value
            elif math.isnan(baseline):
                baseline = value
            indexes.append(index)
        self.row, self.index, self.baseline = int(rows[-1]), index, baseline
        return np.array(indexes, np.int64)
