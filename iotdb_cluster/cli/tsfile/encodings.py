"""Decodes the values of a page. RLE, TS_2DIFF and GORILLA run in the WebAssembly module that decodes tablets."""

from __future__ import annotations

import math
import struct
from collections.abc import Iterator
from itertools import islice

import numpy as np

from iotdb_cluster.cli.tsfile import bit_encodings
from iotdb_cluster.cli.tsfile.binary import ByteCursor, TsFileError, corruption_error
from iotdb_cluster.cli.tsfile.bit_encodings import BitReader, decode_in_wasm
from iotdb_cluster.cli.tsfile.statistics import TsFileStatistics, values_match
from iotdb_cluster.common.columns import Array, TextColumn, Values
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.value_types import DataType, Encoding

CAMEL = 14  # the code in a chunk header; a series cannot be declared with it
_DOUBLE = struct.Struct(">d")

_WASM = (Encoding.RLE, Encoding.TS_2DIFF, Encoding.GORILLA)
_FLOATS = (DataType.FLOAT, DataType.DOUBLE)
_DECIMALS_MAX = 308
_ONE_BITMAP, _TWO_BITMAPS = 2**31 - 1, 2**31 - 2  # in place of the number of decimals


def decode_camel(data: bytes, count: int) -> Array:
    """Decode a CAMEL page, which consists of blocks that are each prefixed with their size in bits."""
    cursor = ByteCursor(data)
    words: list[int] = []
    while not cursor.at_end and len(words) <= count:
        size = cursor.signed()
        words += islice(_decode_block(BitReader(cursor.take((size + 7) // 8)), size), count + 1)
    if len(words) != count:
        raise corruption_error(f"a page does not have {count} values in CAMEL")
    return np.array(words, np.uint64).view(np.float64)


def _decode_block(bits: BitReader, size: int) -> Iterator[int]:
    """Yield the bits of each double. Its magnitude is stored as a short decimal, or as an XOR with the last value."""
    word = bits.read(64)
    yield word
    (first,) = _DOUBLE.unpack(word.to_bytes(8))
    whole = 0 if math.isnan(first) else int(min(max(first, INT64_MIN), INT64_MAX))
    width = shift = 0
    while bits.position < size:
        sign, is_decimal = divmod(bits.read(2), 2)
        if is_decimal:
            whole = (whole + _varint(bits)) % 2**64
            digits = bits.read(4) + 1
            # The fraction is a multiple of 2**-digits, plus a remainder in units of 10**-digits.
            multiple = bits.read(digits) if bits.read(1) else 0
            units = whole * 10**digits + multiple * 5**digits + _varint(bits)
            word = int.from_bytes(_DOUBLE.pack(units / 10**digits))
        elif bits.read(1):
            if bits.read(1):
                leading, width = bits.read(6), bits.read(6) + 1
                if (shift := 64 - leading - width) < 0:
                    raise corruption_error("a CAMEL field is wider than its value")
            word ^= bits.read(width) << shift
        word ^= sign << 63
        yield word


def _varint(bits: BitReader) -> int:
    """Read a zigzag integer in groups of seven bits, each followed by a continuation bit."""
    number = 0
    for shift in range(0, 70, 7):
        group, has_more = divmod(bits.read(8), 2)
        number |= group << shift
        if not has_more:
            return (number >> 1) ^ -(number & 1)
    raise corruption_error("a number is too long")


def decode_values(
    data: bytes, data_type: DataType, encoding: int, statistics: TsFileStatistics
) -> tuple[Values, float]:
    """Return the values of a page, and a bound for the error that a lossy encoding has added to each."""
    count = statistics.points
    if data_type in _FLOATS and encoding in (Encoding.RLE, Encoding.TS_2DIFF):
        return _scaled_floats(data, data_type, encoding, statistics)
    if data_type in _FLOATS and encoding == Encoding.RLBE:
        return _rlbe_floats(data, data_type, statistics)
    if data_type is DataType.DOUBLE and encoding == CAMEL:
        # The encoder may round to an adjacent decimal. It garbles a page with NaN, which must fail the check.
        magnitude = _magnitude(statistics)
        return decode_camel(data, count), math.ulp(magnitude) if math.isfinite(magnitude) else 0.0
    if data_type in (DataType.INT64, DataType.DOUBLE) and encoding == Encoding.SPRINTZ:
        values = bit_encodings.decode_sprintz(data, data_type, count)
        if not values_match(statistics, values):  # the predictor's product overflows in Java, but not in C++
            values = bit_encodings.decode_sprintz(data, data_type, count, wide_products=True)
        return values, 0.0
    if data_type is not DataType.TEXT:
        return decode_numbers(data, data_type, encoding, count), 0.0
    cursor = ByteCursor(data)
    if encoding == Encoding.PLAIN:
        strings = _strings(cursor, count)
        if not cursor.at_end:
            raise corruption_error("a page has more strings than its statistics record")
        return strings, 0.0
    if encoding == Encoding.DICTIONARY:
        words = _strings(cursor, cursor.signed())
        indexes = decode_in_wasm(cursor.rest(), DataType.INT32, Encoding.RLE, count)
        if indexes.min() < 0 or indexes.max() >= len(words):
            raise corruption_error("a string is missing from the dictionary of its page")
        return words[indexes], 0.0
    raise _unsupported(data_type, encoding)


def decode_numbers(data: bytes, data_type: DataType, encoding: int, count: int) -> Array:
    if encoding in _WASM:
        return decode_in_wasm(data, data_type, encoding, count)
    if encoding == Encoding.PLAIN:
        if data_type is DataType.INT32:
            return _varints(data, count).astype(np.int32)
        if len(data) != count * data_type.width:
            raise corruption_error(f"a page has {len(data)} bytes for {count} values")
        if data_type is DataType.BOOLEAN:
            return np.frombuffer(data, np.uint8).astype(np.bool_)
        return np.frombuffer(data, data_type.wire_dtype).astype(data_type.dtype)
    if encoding == Encoding.ZIGZAG and data_type in (DataType.INT32, DataType.INT64):
        cursor, blocks = ByteCursor(data), []
        while not cursor.at_end:
            size, _ = cursor.unsigned(), cursor.unsigned()
            blocks.append(cursor.take(size))
        return _varints(b"".join(blocks), count).astype(data_type.dtype)
    if encoding in bit_encodings.DECODERS and data_type.is_numeric:
        return bit_encodings.DECODERS[encoding](data, data_type, count)
    raise _unsupported(data_type, encoding)


def _unsupported(data_type: DataType, encoding: int) -> TsFileError:
    name = next((member.name for member in Encoding if member == encoding), str(encoding))
    return TsFileError(
        f"encoding {name} of {data_type.name} is not supported; use `iotdb migrate` with the running server"
    )


def _varints(data: bytes, count: int) -> Array:
    """Decode zigzag varints to int64."""
    octets = np.frombuffer(data, np.uint8)
    stops = np.flatnonzero(octets < 0x80) + 1
    lengths = np.diff(stops, prepend=0)
    if len(stops) != count or stops[-1] != len(data) or lengths.max() > 10:
        raise corruption_error(f"a page does not have {count} integers")
    starts = stops - lengths
    shifts = 7 * (np.arange(len(data)) - starts.repeat(lengths))
    numbers = np.add.reduceat((octets & 0x7F).astype(np.uint64) << shifts.astype(np.uint64), starts)
    values: Array = (numbers >> 1).view(np.int64) ^ -(numbers & 1).view(np.int64)
    return values


def _strings(cursor: ByteCursor, count: int) -> TextColumn:
    """Read `count` length-prefixed strings."""
    data, offset = cursor.data, cursor.offset
    if not 0 < count <= len(data) - offset:
        raise corruption_error(f"a page does not have {count} strings")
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
        raise corruption_error("a string extends beyond its page")
    cursor.offset = offset
    first = np.array(starts, np.int64)
    return TextColumn.gather(data, first, np.array(stops, np.int64) - first)


def _magnitude(statistics: TsFileStatistics) -> float:
    """Return the largest absolute value that was written; infinite if a value was not finite."""
    if not math.isfinite(statistics.total + statistics.minimum + statistics.maximum):
        return math.inf
    return float(max(abs(statistics.minimum), abs(statistics.maximum)))


def _rlbe_floats(data: bytes, data_type: DataType, statistics: TsFileStatistics) -> tuple[Array, float]:
    """Decode differences of bit patterns, or the rounded differences of values that older writers store.

    Both have the same encoding number, so only the statistics tell them apart.
    """
    count = statistics.points
    exact = bit_encodings.decode_rlbe(data, DataType.INT32 if data_type.width == 4 else DataType.INT64, count).view(
        data_type.dtype
    )
    if values_match(statistics, exact):
        return exact, 0.0
    return bit_encodings.decode_rlbe(data, data_type, count), 4 * count * float(
        np.finfo(data_type.dtype).eps
    ) * _magnitude(statistics)


def _scaled_floats(
    data: bytes, data_type: DataType, encoding: int, statistics: TsFileStatistics
) -> tuple[Array, float]:
    """Decode floats that are stored as integers with a fixed number of decimals.

    Newer writers mark values that overflow: one bitmap has those that are scaled, another those stored as raw bits.
    Older writers saturate, and IoTDB returns the saturated value, so the statistics of such a page cannot be compared.
    """
    cursor, count = ByteCursor(data), statistics.points
    decimals, bitmaps = cursor.unsigned(), []
    if decimals in (_ONE_BITMAP, _TWO_BITMAPS):
        if cursor.unsigned() != count:
            raise corruption_error("a bitmap does not have the size of its page")
        for _ in range(1 if decimals == _ONE_BITMAP else 2):
            octets = np.frombuffer(cursor.take(count // 8 + 1), np.uint8)
            bitmaps.append(np.unpackbits(octets, count=count, bitorder="little").view(np.bool_))
        decimals = cursor.unsigned()
    if decimals > _DECIMALS_MAX:
        raise corruption_error(f"a page claims {decimals} decimals")
    scale, magnitude = 10.0**decimals, _magnitude(statistics)
    integers = decode_in_wasm(
        cursor.rest(), DataType.INT32 if data_type.width == 4 else DataType.INT64, encoding, count
    )
    values = (integers / (np.where(bitmaps[0], scale, 1.0) if bitmaps else scale)).astype(data_type.dtype)
    if len(bitmaps) == 2:
        values[bitmaps[1]] = integers.view(data_type.dtype)[bitmaps[1]]
    if not bitmaps and magnitude * scale >= np.iinfo(integers.dtype).max:
        return values, math.inf
    return values, (0.5 if bitmaps else 0.5 / scale) * 1.001 + 2 * float(np.finfo(data_type.dtype).eps) * magnitude
