"""Encodes the numbers and strings of a link's pages. This is a wire format; see docs/design/link-rows.md.

It uses the libraries of the storage codecs, but has no nested pages and only pcodec's plainest modes. A decoder can
therefore check every size before it allocates memory, which the formats of trusted files do not allow.
"""

from __future__ import annotations

import math
from typing import Annotated

import msgspec
import numpy as np
import pyarrow as pa
import zstandard
from pcodec import ChunkConfig, DeltaSpec, ModeSpec, PagingSpec, wrapped

from iotdb_cluster.common.columns import Array, Column, Int64Array, TextColumn, coded_text, offsets_of
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import INT64_MAX, MIB
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.links.slices import Count, Int64
from iotdb_cluster.storage.codecs.numbers import DECIMAL_BITS_MAX, EXPONENT_MAX
from iotdb_cluster.tables.arrays import from_arrow, to_arrow, to_int64

PAGE_BYTES_MAX = 128 * MIB  # of the decoded rows
LISTED_MAX = 16  # numbers; pcodec's header would outweigh its savings
SAMPLE_RUN = 16  # the consecutive values that are examined at each of several places
SAMPLE_RUNS = 8
NUMBERS_PER_OUTLIER_MIN = 4  # if so few differ from the common value, only they are encoded
USUAL_DECIMALS_MAX = 3
DICTIONARY_SAMPLE = 256
COMPRESSED_BYTES_MIN = 64
NOT_DECIMAL = -1
_POWERS = 10.0 ** np.arange(EXPONENT_MAX + 1)
_CONFIGS = [
    ChunkConfig(
        compression_level=4,
        mode_spec=ModeSpec.classic(),
        delta_spec=delta,
        paging_spec=PagingSpec.equal_pages_up_to(PAGE_BYTES_MAX // 8),
    )
    for delta in (DeltaSpec.no_op(), DeltaSpec.try_consecutive(1))
]
_CLASSIC_MODES = (b"\x00", b"\x10")  # the first byte of a chunk of pcodec: without and with consecutive deltas


# A list, or the header, chunk metadata and only page of pcodec's wrapped format.
type _Packed = bytes | Annotated[list[Int64], msgspec.Meta(max_length=LISTED_MAX)]


class Integers(msgspec.Struct, array_like=True):
    """Integers, whose `data` is divided by `unit`.

    With `common`, most have one value. It has that value, the number of the others, and the gaps between their
    positions. `data` then has only the others.
    """

    data: _Packed
    unit: Annotated[int, msgspec.Meta(ge=1, le=INT64_MAX)] = 1
    common: tuple[Int64, Count, _Packed] | None = None


class Decimals(msgspec.Struct, array_like=True, tag=1):
    """Floats of several columns, each multiplied by ten to its column's exponent. `exceptions` keep their bits."""

    exponents: Integers
    scaled: Integers
    exceptions: Count
    exception_gaps: Integers
    exception_bits: Integers


class Strings(msgspec.Struct, array_like=True, tag=2):
    """The lengths and bytes of `count` strings, in a zstd frame if that is smaller. `codes` select among them."""

    count: Count
    lengths: Integers
    data: bytes
    codes: Integers | None


class Bits(msgspec.Struct, array_like=True, tag=3):
    """Integers, booleans, or the bits of floats."""

    numbers: Integers


def malformed(problem: str) -> CallerError:
    return CallerError(Status.ILLEGAL_PARAMETER, f"a page of rows is malformed: {problem}")


# --- encoding ---------------------------------------------------------------------------------------------------------


def encode_integers(numbers: Array) -> Integers:
    numbers = np.ascontiguousarray(numbers, np.int64)
    if len(numbers) <= LISTED_MAX:
        return Integers(numbers.tolist())
    sample = _sample(numbers)
    ordered = sorted(sample.ravel().tolist())
    quarter = len(ordered) // 4
    if (value := ordered[quarter]) == ordered[-quarter]:
        (others,) = (numbers != value).nonzero()
        if NUMBERS_PER_OUTLIER_MIN * len(others) <= len(numbers):
            return Integers(_pack(numbers[others]), 1, (value, len(others), _pack(_gaps(others))))
    steps = sorted((sample[:, 1:] - sample[:, :-1]).ravel().tolist())
    uses_deltas = _spread(steps) < _spread(ordered)
    if 1 < (unit := math.gcd(*ordered)) <= INT64_MAX and np.array_equal((quotients := numbers // unit) * unit, numbers):
        return Integers(_pack(quotients, uses_deltas), unit)
    return Integers(_pack(numbers, uses_deltas))


def _sample(numbers: Int64Array) -> Int64Array:
    """Return a row of consecutive numbers from each of several places."""
    runs = min(SAMPLE_RUNS, len(numbers) // SAMPLE_RUN)
    return numbers[: len(numbers) // runs * runs].reshape(runs, -1)[:, :SAMPLE_RUN]


def _spread(ordered: list[int]) -> int:
    """Return a measure of how far sorted numbers are apart, which ignores a few outliers."""
    eighth = len(ordered) // 8
    return math.prod(1 + ordered[-1 - rank * eighth] - ordered[rank * eighth] for rank in (1, 2, 3))


def _pack(numbers: Int64Array, uses_deltas: bool = False) -> _Packed:
    if len(numbers) <= LISTED_MAX:
        return list(numbers.tolist())
    file = wrapped.FileCompressor()
    chunk = file.chunk_compressor(numbers, _CONFIGS[uses_deltas])
    return b"".join((file.write_header(), chunk.write_meta(), chunk.write_page(0)))


def _gaps(numbers: Array) -> Int64Array:
    """Return the difference of each number from the previous one, or from -1."""
    gaps: Int64Array = numbers + 1
    gaps[1:] = numbers[1:] - numbers[:-1]
    return gaps


def encode_ascending(numbers: Array) -> Integers:
    """Encode numbers that are not negative and usually ascend, as the gaps between them."""
    return encode_integers(_gaps(numbers))


def decimal_exponents(values: Array, counts: Int64Array) -> Int64Array:
    """Return for each of several concatenated columns the decimals of most of its floats, or `NOT_DECIMAL`."""
    size = SAMPLE_RUN * (SAMPLE_RUNS if len(counts) == 1 else 1)
    sample = values[offsets_of(counts)[:-1, None] + np.arange(size) * counts[:, None] // size]
    exact = _count_exact(sample, USUAL_DECIMALS_MAX)
    if exact[-1].min() < size:
        exact = _count_exact(sample, EXPONENT_MAX)
    # Ten decimals fit most FLOAT values, but take more space than their bits. Each decimal must prevent exceptions.
    costs = 64 * (size - exact) + 3 * size * np.arange(len(exact))[:, None]
    return np.where(costs.min(axis=0) < 5 * size * values.itemsize, costs.argmin(axis=0), NOT_DECIMAL)


def _count_exact(sample: Array, decimals_max: int) -> Int64Array:
    """Return for each number of decimals, and each row of a sample, how many floats have at most that many."""
    powers = _POWERS[: decimals_max + 1, None, None]
    with np.errstate(all="ignore"):
        scaled = np.rint(sample * powers)
        is_exact = ((scaled / powers).astype(sample.dtype, copy=False) == sample) & (np.abs(scaled) < DECIMAL_BITS_MAX)
    return np.asarray(np.count_nonzero(is_exact, axis=2))


def encode_decimals(values: Array, counts: Int64Array, exponents: Int64Array) -> Decimals:
    powers = _powers(exponents, counts)
    with np.errstate(all="ignore"):
        scaled = np.rint(values * powers).astype(np.int64)
        (exceptions,) = (_bits((scaled / powers).astype(values.dtype, copy=False)) != _bits(values)).nonzero()
    return Decimals(
        encode_integers(exponents),
        encode_integers(np.delete(scaled, exceptions) if len(exceptions) else scaled),
        len(exceptions),
        encode_ascending(exceptions),
        encode_bits(values[exceptions]).numbers,
    )


def _powers(exponents: Int64Array, counts: Int64Array) -> Array:
    return _POWERS[exponents] if len(counts) == 1 else _POWERS[exponents].repeat(counts)


def _bits(values: Array) -> Array:
    return values.view(f"i{values.itemsize}")


def encode_bits(values: Array) -> Bits:
    return Bits(encode_integers(_bits(values)))


def encode_strings(strings: TextColumn) -> Strings:
    codes = None
    if len(strings) > LISTED_MAX:
        sample = strings[np.arange(0, len(strings), -(-len(strings) // DICTIONARY_SAMPLE))]
        if 2 * len(_with_dictionary(sample).dictionary) <= len(sample):
            encoded = _with_dictionary(strings)
            distinct = from_arrow(encoded.dictionary, ClientType.STRING).values
            if isinstance(distinct, TextColumn):
                strings = distinct
                codes = encode_integers(to_int64(encoded.indices))
    return Strings(len(strings), encode_integers(strings.lengths), compress(strings.packed()), codes)


def _with_dictionary(strings: TextColumn) -> pa.DictionaryArray:
    return to_arrow(Column(DataType.TEXT, strings), ClientType.STRING).dictionary_encode()


def compress(data: bytes) -> bytes:
    """Return a zstd frame, or the bytes themselves unless the frame is shorter."""
    return data if len(data) < COMPRESSED_BYTES_MIN else min(data, zstandard.compress(data, 1), key=len)


# --- decoding ---------------------------------------------------------------------------------------------------------


class ValueDecoder:
    """Decodes the untrusted values of one page, within the memory that it has declared. Raises CallerError."""

    def __init__(self, declared_bytes: int) -> None:
        self._left = declared_bytes

    def spend(self, size: int) -> None:
        """Count memory that is about to be allocated."""
        self._left -= size
        if self._left < 0:
            raise malformed("it holds more than it declares")

    def integers(self, encoded: Integers, count: int) -> Int64Array:
        """Return exactly `count` integers, whose memory the caller has counted."""
        if encoded.common is None:
            numbers = _unpack(encoded.data, count)
            return numbers if encoded.unit == 1 else numbers * encoded.unit
        value, others, gaps = encoded.common
        if others > count:
            raise malformed(f"it has {others} numbers instead of {count}")
        numbers = np.full(count, value, np.int64)
        numbers[self.ascending(Integers(gaps), others, count)] = _unpack(encoded.data, others) * encoded.unit
        return numbers

    def within(self, encoded: Integers, count: int, low: int, high: int) -> Int64Array:
        """Return `count` integers in [low, high]."""
        numbers = self.integers(encoded, count)
        if count and (numbers.min() < low or numbers.max() > high):
            raise malformed(f"a number is not between {low} and {high}")
        return numbers

    def ascending(self, encoded: Integers, count: int, end: int) -> Int64Array:
        """Return `count` strictly ascending integers below `end`."""
        numbers: Int64Array = self.within(encoded, count, 1, end).cumsum() - 1
        if count and (numbers.min() < 0 or numbers.max() >= end):
            raise malformed(f"a position is not below {end}")
        return numbers

    def bits(self, encoded: Integers, count: int, kind: DataType) -> Array:
        if kind is DataType.BOOLEAN:
            return self.within(encoded, count, 0, 1).astype(np.bool_)
        if kind.width == 4:
            return self.within(encoded, count, -(1 << 31), (1 << 31) - 1).astype(np.int32).view(kind.dtype)
        return self.integers(encoded, count).view(kind.dtype)

    def decimals(self, encoded: Decimals, counts: Int64Array, kind: DataType) -> Array:
        count = int(counts.sum())
        if encoded.exceptions > count:
            raise malformed("it has more exceptions than values")
        powers = _powers(self.within(encoded.exponents, len(counts), 0, EXPONENT_MAX), counts)
        exceptions = self.ascending(encoded.exception_gaps, encoded.exceptions, count)
        scaled = self.integers(encoded.scaled, count - len(exceptions))
        if len(exceptions):
            scaled = np.insert(scaled, exceptions - np.arange(len(exceptions)), 0)
        values: Array = (scaled / powers).astype(kind.dtype, copy=False)
        values[exceptions] = self.bits(encoded.exception_bits, len(exceptions), kind)
        return values

    def strings(self, encoded: Strings, count: int, kind: ClientType) -> TextColumn:
        """Return `count` strings of this type, and count the memory of their characters."""
        if encoded.count > count or (encoded.codes is None and encoded.count < count):
            raise malformed(f"it has {encoded.count} strings instead of {count}")
        lengths = self.within(encoded.lengths, encoded.count, 0, PAGE_BYTES_MAX)
        codes = None if encoded.codes is None else self.within(encoded.codes, count, 0, encoded.count - 1)
        size = int(lengths.sum())
        self.spend(size if codes is None else max(size, int(lengths[codes].sum())))
        strings = TextColumn(offsets_of(lengths), decompress(encoded.data, size))
        if problem := strings.utf8_error():
            raise malformed(f"a string is not UTF-8: {problem}")
        # A BLOB is stored with one character per byte, and those up to U+00FF begin with at most 0xC3.
        if kind is ClientType.BLOB and np.frombuffer(strings.data, np.uint8).max(initial=0) > 0xC3:
            raise malformed("a BLOB has a character that is not a byte")
        return strings if codes is None else coded_text(strings, codes.astype(np.int32))


def _unpack(data: _Packed, count: int) -> Int64Array:
    if isinstance(data, list):
        if len(data) != count:
            raise malformed(f"it has {len(data)} numbers instead of {count}")
        return np.array(data, np.int64)
    numbers = np.empty(count, np.int64)
    try:
        file, start = wrapped.FileDecompressor.new(data)
        if not count or data[start : start + 1] not in _CLASSIC_MODES:  # the others allocate what they declare
            raise malformed("its numbers have an unsupported encoding")
        chunk, size = file.chunk_decompressor(data[start:], "i64")
        progress, _ = chunk.read_page_into(data[start + size :], count, numbers)
    except (RuntimeError, TypeError) as error:
        raise malformed(f"its numbers cannot be decoded: {error}") from None
    if progress.n_processed != count:
        raise malformed(f"it has {progress.n_processed} numbers instead of {count}")
    return numbers


def decompress(data: bytes, size: int) -> bytes:
    """Return exactly `size` bytes from the result of `compress`. Raises CallerError."""
    try:
        if len(data) < size and zstandard.frame_content_size(data) == size:
            data = zstandard.decompress(data)
    except zstandard.ZstdError as error:
        raise malformed(f"its text cannot be decompressed: {error}") from None
    if len(data) != size:
        raise malformed(f"its text does not have {size} bytes")
    return data
