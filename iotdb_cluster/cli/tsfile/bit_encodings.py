"""Decodes the encodings that pack numbers into bit fields. Bits are stored most significant first.

CHIMP, SPRINTZ and RLBE are not a default for any type. The position of each of their records depends on the record
before, so Python walks the records; numpy decodes the values where a record has several.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from iotdb_cluster.cli.tsfile.binary import ByteCursor, corruption_error
from iotdb_cluster.common.columns import Array, offsets_of
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.value_types import DataType, Encoding
from iotdb_cluster.rpc.ingest.lists import unaligned
from iotdb_cluster.rpc.ingest.tsfile_columns import decode_columns

_CHIMP_LEADING_ZEROS = (0, 8, 12, 16, 18, 20, 22, 24)
_SPRINTZ_BLOCK = 9  # the first value and eight prediction errors


def decode_in_wasm(data: bytes, data_type: DataType, encoding: int, count: int) -> Array:
    """Decode `count` > 0 values in RLE, TS_2DIFF or GORILLA. They must fill `data` exactly."""
    width = data_type.width
    try:
        cells = decode_columns(count, bytes((width, encoding)), data, b"", count * width).cells
    except CallerError as error:
        if error.code is not Status.ILLEGAL_PARAMETER:
            raise
        raise corruption_error(f"a page does not have {count} values in {Encoding(encoding).name}") from None
    if data_type is DataType.BOOLEAN:
        return np.frombuffer(cells, np.uint8).astype(np.bool_)
    return np.frombuffer(cells, data_type.dtype)


class BitReader:
    """Reads bit fields in sequence from a buffer, most significant bit first."""

    def __init__(self, data: bytes) -> None:
        self._data = data + bytes(9)
        self._size = 8 * len(data)
        self.position = 0

    def skip(self, width: int) -> None:
        self.position += width
        if self.position > self._size:
            raise corruption_error("a value extends beyond its page")

    def read(self, width: int) -> int:
        start = self.position
        self.skip(width)
        word = int.from_bytes(self._data[start >> 3 : (start >> 3) + 9])
        return word >> (72 - (start & 7) - width) & ((1 << width) - 1)


def _read_fields(data: bytes, positions: Array, widths: Array) -> Array:
    """Return the uint64 values of the fields at these bit positions."""
    data += bytes(9)
    octets, shifts = positions >> 3, (positions & 7).astype(np.uint64)
    words = unaligned(data, ">u8")[octets].astype(np.uint64) << shifts
    words |= np.frombuffer(data, np.uint8)[octets + 8].astype(np.uint64) >> (8 - shifts)
    values: Array = words >> (64 - widths).astype(np.uint64)
    return values


def decode_chimp(data: bytes, data_type: DataType, count: int) -> Array:
    """Decode a CHIMP page, in which each value repeats a recent one or is its XOR with a bit field."""
    size = 8 * data_type.width
    index_bits, length_bits = (7, 6) if size == 64 else (6, 5)
    read = BitReader(data).read
    value, leading = read(size), 0
    values, recent = [value], [value] * (1 << index_bits)
    for number in range(1, count):
        case = read(2)
        if case < 2:
            value = recent[read(index_bits)]
        if case & 1:
            leading = _CHIMP_LEADING_ZEROS[read(3)]
        if case == 1:
            length = read(length_bits) or size
            if leading + length > size:
                raise corruption_error("a CHIMP field is wider than its value")
            value ^= read(length) << (size - leading - length)
        elif case > 1:
            value ^= read(size - leading)
        recent[number % len(recent)] = value
        values.append(value)
    return np.array(values, f"u{data_type.width}").view(data_type.dtype)


def decode_sprintz(data: bytes, data_type: DataType, count: int, *, wide_products: bool = False) -> Array:
    """Decode a SPRINTZ page: blocks of nine values, followed by the remainder in RLE or GORILLA."""
    cursor, firsts, positions, widths = ByteCursor(data), [], [], []
    blocks, remainder = divmod(count, _SPRINTZ_BLOCK)
    for _ in range(blocks):
        width = cursor.byte()
        if width > 8 * data_type.width:
            raise corruption_error("a SPRINTZ field is wider than its value")
        firsts.append(
            cursor.unsigned() if data_type is DataType.INT32 else int.from_bytes(cursor.take(data_type.width))
        )
        positions.append(8 * cursor.offset)
        widths.append(width)
        cursor.take(width)
    signed, field_widths = f"i{data_type.width}", np.array(widths, np.int64)
    codes = _read_fields(data, np.array(positions, np.int64) + field_widths * np.arange(8)[:, None], field_widths)
    codes = codes.astype(signed)
    errors = np.where(codes & 1, (codes + 1) // 2, -codes // 2)
    values = _predict(np.array(firsts, f"u{data_type.width}").view(signed), errors, wide_products).view(data_type.dtype)
    if not remainder:
        return values
    if cursor.byte() != 0x80 | remainder:
        raise corruption_error(f"a page does not have {count} values in SPRINTZ")
    encoding = Encoding.GORILLA if data_type.dtype.kind == "f" else Encoding.RLE
    return np.concatenate([values, decode_in_wasm(cursor.rest(), data_type, encoding, remainder)])


def _predict(firsts: Array, errors: Array, wide_products: bool) -> Array:
    """Run the FIRE predictor in all blocks at once. `errors` has a column per block. Integers wrap around."""
    rate_shift, scale_shift = (3, 16) if firsts.itemsize == 8 else (2, 8)
    rows, delta, accumulator = [firsts], np.zeros_like(firsts), np.zeros(len(firsts), np.int32)
    for error in errors:
        rate = accumulator >> rate_shift
        if wide_products:  # in two parts, so that the high bits are not lost before the shift
            step = rate * (delta >> scale_shift) + (rate * (delta & (1 << scale_shift) - 1) >> scale_shift)
        else:
            step = rate * delta >> scale_shift
        rows.append(rows[-1] + step + error)
        accumulator += np.where(error > 0, delta, -delta).astype(np.int32)
        delta = rows[-1] - rows[-2]
    return np.stack(rows, axis=1).ravel()


def decode_rlbe(data: bytes, data_type: DataType, count: int) -> Array:
    """Decode an RLBE page: blocks of differences, in runs of equal bit width."""
    bits, size, blocks = BitReader(data), 8 * data_type.width, []
    while count:
        remaining = bits.read(32)
        if not 0 < remaining <= count:
            raise corruption_error("an RLBE block has an invalid size")
        count -= remaining
        runs = []
        while remaining:
            width, length = bits.read(7 if size == 64 else 6), _read_fibonacci(bits, remaining)
            if width > size:
                raise corruption_error("an RLBE field is wider than its value")
            runs.append((bits.position, width, length))
            bits.skip(width * length)
            remaining -= length
        bits.skip(-bits.position % 8)
        starts, widths, lengths = np.array(runs, np.int64).T
        ranks = np.arange(lengths.sum()) - offsets_of(lengths)[:-1].repeat(lengths)
        widths = widths.repeat(lengths)
        differences = _read_fields(data, starts.repeat(lengths) + ranks * widths, widths)
        differences[widths == size] |= np.uint64(1 << size - 1)  # the full width implies the sign bit
        blocks.append(differences.astype(f"u{data_type.width}").view(data_type.dtype).cumsum(dtype=data_type.dtype))
    return np.concatenate(blocks)


def _read_fibonacci(bits: BitReader, limit: int) -> int:
    """Read a number in Fibonacci coding, which ends with two set bits."""
    number, weight, next_weight, previous = 0, 1, 2, 0
    while not ((bit := bits.read(1)) and previous):
        number += bit * weight
        if max(number, weight) > limit:
            raise corruption_error("an RLBE run is longer than its block")
        weight, next_weight, previous = next_weight, weight + next_weight, bit
    return number


DECODERS: dict[int, Callable[[bytes, DataType, int], Array]] = {
    Encoding.CHIMP: decode_chimp,
    Encoding.SPRINTZ: decode_sprintz,
    Encoding.RLBE: decode_rlbe,
}
