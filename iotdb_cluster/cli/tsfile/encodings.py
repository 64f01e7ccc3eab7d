"""Decodes the values of a page. RLE, TS_2DIFF and GORILLA run in the WebAssembly module that decodes tablets."""

from __future__ import annotations

import math

import numpy as np

from iotdb_cluster.cli.tsfile import bit_encodings
from iotdb_cluster.cli.tsfile.binary import Cursor, TsFileError, corrupt
from iotdb_cluster.cli.tsfile.bit_encodings import decode_in_wasm
from iotdb_cluster.cli.tsfile.camel import CAMEL, camel
from iotdb_cluster.cli.tsfile.statistics import Statistics, values_match
from iotdb_cluster.common.columns import Array, DataType, Encoding, TextColumn, Values

_WASM = (Encoding.RLE, Encoding.TS_2DIFF, Encoding.GORILLA)
_FLOATS = (DataType.FLOAT, DataType.DOUBLE)
_DECIMALS_MAX = 308
_ONE_BITMAP, _TWO_BITMAPS = 2**31 - 1, 2**31 - 2  # in place of the number of decimals


def decode_values(data: bytes, kind: DataType, encoding: int, statistics: Statistics) -> tuple[Values, float]:
    """Return the values of a page, and a bound for the error that a lossy encoding has added to each."""
    count = statistics.points
    if kind in _FLOATS and encoding in (Encoding.RLE, Encoding.TS_2DIFF):
        return _scaled_floats(data, kind, encoding, statistics)
    if kind in _FLOATS and encoding == Encoding.RLBE:
        return _rlbe_floats(data, kind, statistics)
    if kind is DataType.DOUBLE and encoding == CAMEL:
        # The encoder may round to an adjacent decimal. It garbles a page with NaN, which must fail the check.
        magnitude = _magnitude(statistics)
        return camel(data, count), math.ulp(magnitude) if math.isfinite(magnitude) else 0.0
    if kind in (DataType.INT64, DataType.DOUBLE) and encoding == Encoding.SPRINTZ:
        values = bit_encodings.sprintz(data, kind, count)
        if not values_match(statistics, values):  # the predictor's product overflows in Java, but not in C++
            values = bit_encodings.sprintz(data, kind, count, wide_products=True)
        return values, 0.0
    if kind is not DataType.TEXT:
        return decode_numbers(data, kind, encoding, count), 0.0
    cursor = Cursor(data)
    if encoding == Encoding.PLAIN:
        strings = _strings(cursor, count)
        if not cursor.at_end:
            raise corrupt("a page has more strings than its statistics record")
        return strings, 0.0
    if encoding == Encoding.DICTIONARY:
        words = _strings(cursor, cursor.signed())
        indexes = decode_in_wasm(cursor.rest(), DataType.INT32, Encoding.RLE, count)
        if indexes.min() < 0 or indexes.max() >= len(words):
            raise corrupt("a string is missing from the dictionary of its page")
        return words[indexes], 0.0
    raise _unsupported(kind, encoding)


def decode_numbers(data: bytes, kind: DataType, encoding: int, count: int) -> Array:
    if encoding in _WASM:
        return decode_in_wasm(data, kind, encoding, count)
    if encoding == Encoding.PLAIN:
        if kind is DataType.INT32:
            return _varints(data, count).astype(np.int32)
        if len(data) != count * kind.width:
            raise corrupt(f"a page has {len(data)} bytes for {count} values")
        if kind is DataType.BOOLEAN:
            return np.frombuffer(data, np.uint8).astype(np.bool_)
        return np.frombuffer(data, kind.wire_dtype).astype(kind.dtype)
    if encoding == Encoding.ZIGZAG and kind in (DataType.INT32, DataType.INT64):
        cursor, blocks = Cursor(data), []
        while not cursor.at_end:
            size, _ = cursor.unsigned(), cursor.unsigned()
            blocks.append(cursor.take(size))
        return _varints(b"".join(blocks), count).astype(kind.dtype)
    if encoding in bit_encodings.DECODERS and kind.is_numeric:
        return bit_encodings.DECODERS[encoding](data, kind, count)
    raise _unsupported(kind, encoding)


def _unsupported(kind: DataType, encoding: int) -> TsFileError:
    name = next((known.name for known in Encoding if known == encoding), str(encoding))
    return TsFileError(f"encoding {name} of {kind.name} is not supported; use `iotdb migrate` with the running server")


def _varints(data: bytes, count: int) -> Array:
    """Decode zigzag varints to int64."""
    octets = np.frombuffer(data, np.uint8)
    stops = np.flatnonzero(octets < 0x80) + 1
    lengths = np.diff(stops, prepend=0)
    if len(stops) != count or stops[-1] != len(data) or lengths.max() > 10:
        raise corrupt(f"a page does not have {count} integers")
    starts = stops - lengths
    shifts = 7 * (np.arange(len(data)) - starts.repeat(lengths))
    numbers = np.add.reduceat((octets & 0x7F).astype(np.uint64) << shifts.astype(np.uint64), starts)
    values: Array = (numbers >> 1).view(np.int64) ^ -(numbers & 1).view(np.int64)
    return values


def _strings(cursor: Cursor, count: int) -> TextColumn:
    """Read `count` length-prefixed strings."""
    data, offset = cursor.data, cursor.offset
    if not 0 < count <= len(data) - offset:
        raise corrupt(f"a page does not have {count} strings")
    starts, stops = [], []
    # Each length locates the next. Pointer jumping over all bytes with numpy does more work than this loop.
    try:
        for _ in range(count):
            head = data[offset]
            if head & 0x81:
                cursor.offset = offset
                size = len(cursor.take(cursor.signed()))
                offset = cursor.offset
            else:
                size = head >> 1
                offset += 1 + size
            starts.append(offset - size)
            stops.append(offset)
    except IndexError:
        offset = len(data) + 1
    if offset > len(data):
        raise corrupt("a string extends beyond its page")
    cursor.offset = offset
    first = np.array(starts, np.int64)
    return TextColumn.gather(data, first, np.array(stops, np.int64) - first)


def _magnitude(statistics: Statistics) -> float:
    """Return the largest absolute value that was written; infinite if a value was not finite."""
    if not math.isfinite(statistics.total + statistics.minimum + statistics.maximum):
        return math.inf
    return float(max(abs(statistics.minimum), abs(statistics.maximum)))


def _rlbe_floats(data: bytes, kind: DataType, statistics: Statistics) -> tuple[Array, float]:
    """Decode differences of bit patterns, or the rounded differences of values that older writers store.

    Both have the same encoding number, so only the statistics tell them apart.
    """
    count = statistics.points
    exact = bit_encodings.rlbe(data, DataType.INT32 if kind.width == 4 else DataType.INT64, count).view(kind.dtype)
    if values_match(statistics, exact):
        return exact, 0.0
    return bit_encodings.rlbe(data, kind, count), 4 * count * float(np.finfo(kind.dtype).eps) * _magnitude(statistics)


def _scaled_floats(data: bytes, kind: DataType, encoding: int, statistics: Statistics) -> tuple[Array, float]:
    """Decode floats that are stored as integers with a fixed number of decimals.

    Newer writers mark values that overflow: one bitmap has those that are scaled, another those stored as raw bits.
    Older writers saturate, and IoTDB returns the saturated value, so the statistics of such a page cannot be compared.
    """
    cursor, count = Cursor(data), statistics.points
    decimals, bitmaps = cursor.unsigned(), []
    if decimals in (_ONE_BITMAP, _TWO_BITMAPS):
        if cursor.unsigned() != count:
            raise corrupt("a bitmap does not have the size of its page")
        for _ in range(1 if decimals == _ONE_BITMAP else 2):
            octets = np.frombuffer(cursor.take(count // 8 + 1), np.uint8)
            bitmaps.append(np.unpackbits(octets, count=count, bitorder="little").view(np.bool_))
        decimals = cursor.unsigned()
    if decimals > _DECIMALS_MAX:
        raise corrupt(f"a page claims {decimals} decimals")
    scale, magnitude = 10.0**decimals, _magnitude(statistics)
    integers = decode_in_wasm(cursor.rest(), DataType.INT32 if kind.width == 4 else DataType.INT64, encoding, count)
    values = (integers / (np.where(bitmaps[0], scale, 1.0) if bitmaps else scale)).astype(kind.dtype)
    if len(bitmaps) == 2:
        values[bitmaps[1]] = integers.view(kind.dtype)[bitmaps[1]]
    if not bitmaps and magnitude * scale >= np.iinfo(integers.dtype).max:
        return values, math.inf
    return values, (0.5 if bitmaps else 0.5 / scale) * 1.001 + 2 * float(np.finfo(kind.dtype).eps) * magnitude
