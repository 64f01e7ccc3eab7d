"""The types, encodings and compressors of series, numbered as in the client protocol."""

from __future__ import annotations

from enum import IntEnum
from typing import Any

import numpy as np


class DataType(IntEnum):
    """The types in which values are stored, numbered as in the client protocol."""

    BOOLEAN = 0
    INT32 = 1
    INT64 = 2
    FLOAT = 3
    DOUBLE = 4
    TEXT = 5

    @property
    def dtype(self) -> np.dtype[Any]:
        """The native numpy type of a cell; TEXT has none and raises KeyError."""
        return _NATIVE[self]

    @property
    def wire_dtype(self) -> np.dtype[Any]:
        """The big-endian type of a cell on the wire; TEXT has none and raises KeyError."""
        return _WIRE[self]

    @property
    def width(self) -> int:
        """The size of a value in bytes, or 0 for TEXT."""
        return 0 if self is DataType.TEXT else _NATIVE[self].itemsize

    @property
    def is_numeric(self) -> bool:
        return self in _NUMERIC


_NUMERIC = frozenset((DataType.INT32, DataType.INT64, DataType.FLOAT, DataType.DOUBLE))
_NATIVE: dict[DataType, np.dtype[Any]] = {
    DataType.BOOLEAN: np.dtype(np.bool_),
    DataType.INT32: np.dtype(np.int32),
    DataType.INT64: np.dtype(np.int64),
    DataType.FLOAT: np.dtype(np.float32),
    DataType.DOUBLE: np.dtype(np.float64),
}
_WIRE: dict[DataType, np.dtype[Any]] = {
    kind: dtype.newbyteorder(">") if dtype.itemsize > 1 else dtype for kind, dtype in _NATIVE.items()
}


class ClientType(IntEnum):
    """The types that clients can declare. The last four were added after 0.12, and are stored as other types."""

    BOOLEAN = 0
    INT32 = 1
    INT64 = 2
    FLOAT = 3
    DOUBLE = 4
    TEXT = 5
    TIMESTAMP = 8
    DATE = 9  # the number yyyymmdd
    BLOB = 10
    STRING = 11

    @property
    def stored_type(self) -> DataType:
        """The type in which values of this client type are stored."""
        return _STORED_AS[self]


_STORED_AS: dict[ClientType, DataType] = {
    **{ClientType(kind): kind for kind in DataType},
    ClientType.TIMESTAMP: DataType.INT64,
    ClientType.DATE: DataType.INT32,
    ClientType.BLOB: DataType.TEXT,
    ClientType.STRING: DataType.TEXT,
}


class Encoding(IntEnum):
    """The encodings that a series can declare; 0.12 has those up to GORILLA.

    RLE and TS_2DIFF round floating-point values. The others are only recorded and displayed.
    """

    PLAIN = 0
    PLAIN_DICTIONARY = 1
    DICTIONARY = 1  # the name in newer releases
    RLE = 2
    DIFF = 3
    TS_2DIFF = 4
    BITMAP = 5
    GORILLA_V1 = 6
    REGULAR = 7
    GORILLA = 8
    ZIGZAG = 9
    FREQ = 10  # not valid for any type
    CHIMP = 11
    SPRINTZ = 12
    RLBE = 13


class Compressor(IntEnum):
    """The compressors that a series can declare, which are only recorded and displayed. 0.12 ends at LZ4."""

    UNCOMPRESSED = 0
    SNAPPY = 1
    GZIP = 2
    LZO = 3
    SDT = 4
    PAA = 5
    PLA = 6
    LZ4 = 7
    ZSTD = 8
    LZMA2 = 9
