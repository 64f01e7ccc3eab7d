"""Floating-point sums that do not depend on the order of addition, and the rounding applied on read.

A sum is a double-double hi + lo, in which hi is the sum rounded to a double and lo the remainder. The numbers of a
segment are split at a common power of two, so that their leading parts add without rounding. The remainders are split
once more, and only what is left then is added with rounding, about 80 bits below the largest number.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from iotdb_cluster.common.columns import Array, Column, Float64Array, Int64Array
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType

HUGE = 2.0**900  # above it the splitting constants could overflow
SCALE = 2.0**200
SPLIT_VALUES = tunable(32_768, tests=(4,))  # values split at a time, so that the temporary array stays in the CPU cache
# Up to this many pairs are merged in Python, which is faster than using arrays.
SCALAR_PAIRS_MAX = tunable(128, tests=(1,))


def _two_sum(a: Float64Array, b: Float64Array) -> tuple[Float64Array, Float64Array]:
    high = a + b
    part = high - a
    return high, (a - (high - part)) + (b - part)


def normalized_sums(a: Float64Array, b: Float64Array) -> tuple[Float64Array, Float64Array]:
    """Return each a + b as a double-double. A sum that is not finite has the remainder 0."""
    with np.errstate(all="ignore"):
        high, low = _two_sum(a, b)
    low[~np.isfinite(high)] = 0
    return high, low


def _split_sums(
    values: Float64Array, starts: Int64Array, lengths: Int64Array, largest: Float64Array
) -> tuple[Float64Array, Float64Array]:
    """Sum segments of finite values as double-doubles, by splitting each value into two exact parts and a rest.

    `largest` is the largest magnitude in each segment.
    """
    headroom = np.ceil(np.log2(lengths)) + 2
    _, exponent = np.frexp(largest)
    parts: list[Float64Array] = []
    rest = values
    for _ in range(2):
        constant = np.ldexp(1.0, exponent + headroom.astype(np.int64))
        spread = constant if len(starts) == 1 else np.repeat(constant, lengths, axis=-1)
        high = rest + spread
        high -= spread
        parts.append(np.add.reduceat(high, starts, axis=-1))
        rest = np.subtract(rest, high, out=high)
        exponent = exponent + headroom.astype(np.int64) - 53
    last = np.add.reduceat(rest, starts, axis=-1)
    hi, lo = _two_sum(parts[0], parts[1])
    lo, lower = _two_sum(lo, last)
    hi, lo = _two_sum(hi, lo)
    return _two_sum(hi, lo + lower)


def _finite_sums(
    values: Float64Array, starts: Int64Array, lengths: Int64Array, largest: Float64Array, smallest: Float64Array
) -> tuple[Float64Array, Float64Array]:
    """Sum segments of finite values as double-doubles, with a single split for rows of similar magnitudes.

    One split is exact if the remainders add without rounding. A remainder is below 2^(exponent + headroom - 53), and a
    multiple of the last bit of the smallest number.
    """
    headroom = math.ceil(math.log2(int(lengths.max()))) + 2
    exponent = np.frexp(largest.max(axis=-1, keepdims=True))[1]
    lowest = smallest.min(axis=-1, keepdims=True)
    one_split_suffices = ((lowest > 0) & (exponent - np.frexp(lowest)[1] + 2 * headroom - 2 <= 53))[..., 0]
    if not one_split_suffices.any():
        return _split_sums(values, starts, lengths, largest)
    if not one_split_suffices.all():
        hi, lo = np.empty_like(largest), np.empty_like(largest)
        for rows in (one_split_suffices, ~one_split_suffices):
            hi[rows], lo[rows] = _finite_sums(values[rows], starts, lengths, largest[rows], smallest[rows])
        return hi, lo
    constant = np.ldexp(1.0, exponent + headroom)
    high = values + constant
    high -= constant
    total = np.add.reduceat(high, starts, axis=-1)
    rest = np.subtract(values, high, out=high)
    return _two_sum(total, np.add.reduceat(rest, starts, axis=-1))


def segment_sums(
    values: npt.NDArray[Any],
    starts: Int64Array,
    largest: npt.NDArray[Any],
    smallest: npt.NDArray[np.float64] | None = None,
) -> tuple[Float64Array, Float64Array]:
    """Return the double-double sum of each non-empty segment of `values[..., n]`. `starts` ascend from 0.

    `largest[..., s]` is the largest magnitude in each segment, including NaN and infinity. `smallest` is an optional
    lower bound of the magnitudes, with which similar values are added faster. Values are converted to doubles. Sums of
    32-bit integers are exact.
    """
    if values.dtype == np.int32:
        integer_sums = np.add.reduceat(values, starts, axis=-1, dtype=np.int64)
        hi = integer_sums.astype(np.float64)
        return hi, (integer_sums - hi.astype(np.int64)).astype(np.float64)
    numbers: Float64Array = values.astype(np.float64, copy=False)
    lengths = np.concatenate((starts[1:], (numbers.shape[-1],))) - starts
    largest = largest.astype(np.float64, copy=False)
    with np.errstate(all="ignore"):
        finite = np.isfinite(largest)
        if finite.all() and (largest < HUGE).all():
            if smallest is not None:
                return _finite_sums(numbers, starts, lengths, largest, smallest)
            return _split_sums(numbers, starts, lengths, largest)
        non_finite_sums = np.add.reduceat(np.where(np.isfinite(numbers), 0.0, numbers), starts, axis=-1)
        clean = np.where(np.isfinite(numbers), numbers, 0.0) / SCALE
        peaks = np.maximum.reduceat(np.abs(clean), starts, axis=-1)
        hi, lo = _split_sums(clean, starts, lengths, peaks)
        plain = finite & (largest < HUGE)
        small = np.where(np.abs(numbers) < HUGE, numbers, 0.0)
        small_hi, small_lo = _split_sums(small, starts, lengths, np.where(plain, largest, 0.0))
        hi = np.where(finite, np.where(largest < HUGE, small_hi, hi * SCALE), non_finite_sums)
        lo = np.where(finite & np.isfinite(hi), np.where(largest < HUGE, small_lo, lo * SCALE), 0.0)
        return hi, lo


def exact_sums(values: Array, starts: Int64Array, longest: int) -> tuple[Float64Array, Float64Array]:
    """Return the double-double sum of each segment of `values[n]`; none is empty or longer than `longest`.

    Unlike in `segment_sums`, which defines statistics blocks, INT64 values are not rounded to doubles.
    """
    if values.dtype.kind != "f":
        if values.itemsize == 8 and max(-int(values.min()), int(values.max())) * longest >= 1 << 63:
            return merged_sums(*_integer_pairs(values), starts)
        return _integer_pairs(np.add.reduceat(values, starts, dtype=np.int64))
    if (constant := splitting_constant(values, longest)) is None:
        with np.errstate(invalid="ignore"):
            return segment_sums(values, starts, np.maximum.reduceat(np.abs(values), starts))
    if not constant:
        return np.add.reduceat(values, starts, dtype=np.float64) + 0.0, np.zeros(len(starts))
    return _split_once(values.astype(np.float64, copy=False), starts, constant)


def splitting_constant(values: Array, longest: int) -> float | None:
    """Return a power of two that splits numbers into two parts, of which up to `longest` add without rounding.

    Return 0 if they add like that as they are, and None if one split is not enough.
    """
    with np.errstate(invalid="ignore"):
        lowest, highest = float(values.min()), float(values.max())
    largest = max(-lowest, highest)
    headroom = longest.bit_length() + 2
    if not largest < HUGE:  # also for NaN
        return None
    exponent = math.frexp(largest)[1]
    if values.dtype.kind != "f":
        return 0.0 if exponent + headroom <= 53 else None
    smallest = max(lowest, -highest)
    span = exponent - math.frexp(smallest if smallest > 0 else _smallest_nonzero(values))[1]
    if values.itemsize == 4 and span + 24 + headroom <= 53:
        return 0.0
    return math.ldexp(1.0, exponent + headroom) if span + 2 * headroom - 2 <= 53 else None  # see `_finite_sums`


def binned_sums(values: Array, bins: Array, counts: Int64Array) -> tuple[Float64Array, Float64Array] | None:
    """Return the double-double sum of each bin, in which `counts` values are. Return None if that needs a sort."""
    if (constant := splitting_constant(values, int(counts.max()))) is None:
        return None
    leading, trailing = np.zeros((2, len(counts)))
    size = max(SPLIT_VALUES, 4 * len(counts))
    for begin in range(0, len(values), size):
        step = values[begin : begin + size].astype(np.float64, copy=False)
        if constant:
            high = step + constant
            high -= constant
            leading += np.bincount(bins[begin : begin + size], high, len(counts))
            step = np.subtract(step, high, out=high)
        trailing += np.bincount(bins[begin : begin + size], step, len(counts))
    return _two_sum(leading, trailing)


def _integer_pairs(values: Int64Array) -> tuple[Float64Array, Float64Array]:
    """Convert integers to double-doubles without rounding."""
    low_bits = values & 0xFFFF_FFFF
    return _two_sum((values - low_bits).astype(np.float64), low_bits.astype(np.float64))


def _smallest_nonzero(values: Array) -> float:
    """Return the smallest magnitude above 0, or 0 if there is none."""
    bits = np.abs(values).view(f"u{values.itemsize}")
    bits -= 1  # 0 becomes the largest integer
    return float((bits.min(keepdims=True) + 1).view(values.dtype).item())


def _split_once(values: Float64Array, starts: Int64Array, constant: float) -> tuple[Float64Array, Float64Array]:
    """Sum segments as double-doubles, adding the bits above and below the last bit of `constant` separately."""
    leading, trailing = np.zeros(len(starts)), np.zeros(len(starts))
    for begin in range(0, len(values), SPLIT_VALUES):
        step = values[begin : begin + SPLIT_VALUES]
        first, stop = starts.searchsorted((begin + 1, begin + len(step))).tolist()
        segments = slice(first - 1, stop)
        offsets = starts[segments] - begin
        offsets[0] = 0
        high = step + constant
        high -= constant
        leading[segments] += np.add.reduceat(high, offsets)
        trailing[segments] += np.add.reduceat(np.subtract(step, high, out=high), offsets)
    return _two_sum(leading, trailing)


def _scalar_sum(parts: Sequence[float]) -> tuple[float, float] | None:
    """Return the sum of floats as a double-double, or None if it is not finite."""
    try:
        total = math.fsum(parts)
        rest = math.fsum([*parts, -total])
    except OverflowError, ValueError:  # beyond the largest double; infinities of both signs
        return None
    return (total, rest) if math.isfinite(total) else None


def _few_sums(hi: list[float], lo: list[float], starts: list[int]) -> tuple[Float64Array, Float64Array] | None:
    """Sum a few segments of double-doubles in Python. Return None if any sum is not finite."""
    sums = []
    for begin, end in zip(starts, [*starts[1:], len(hi)], strict=True):
        pair = _scalar_sum(hi[begin:end] + lo[begin:end])
        if pair is None:
            return None
        sums.append(pair)
    highs, lows = np.array(sums, np.float64).reshape(-1, 2).T.copy()
    return highs, lows


def add_pairs(
    left_hi: Float64Array, left_lo: Float64Array, right_hi: Float64Array, right_lo: Float64Array
) -> tuple[Float64Array, Float64Array]:
    """Add finite double-doubles."""
    hi, hi_error = _two_sum(left_hi, right_hi)
    lo, lo_error = _two_sum(left_lo, right_lo)
    lo, lower = _two_sum(hi_error, lo)
    hi, lo = _two_sum(hi, lo)
    return _two_sum(hi, lo + (lower + lo_error))


def merged_sums(hi: Float64Array, lo: Float64Array, starts: Int64Array) -> tuple[Float64Array, Float64Array]:
    """Return the sum of each segment of an array of double-doubles."""
    if len(hi) <= SCALAR_PAIRS_MAX:
        sums = _few_sums(hi.tolist(), lo.tolist(), starts.tolist())
        if sums is not None:
            return sums
    longest = int(np.diff(starts, append=len(hi)).max())
    constants = splitting_constant(hi, longest), splitting_constant(lo, longest)
    if constants[0] is not None and constants[1] is not None:
        return add_pairs(*_split_once(hi, starts, constants[0]), *_split_once(lo, starts, constants[1]))
    parts = np.stack([hi, lo], axis=1).ravel()
    with np.errstate(invalid="ignore"):
        largest = np.maximum.reduceat(np.abs(parts), starts * 2)
    return segment_sums(parts, starts * 2, largest)


def round_values(values: npt.NDArray[Any], decimals: int) -> npt.NDArray[Any]:
    """Round FLOAT and DOUBLE values half up to `decimals` digits, as for reading an RLE or TS_2DIFF series.

    This computes round(x * 10^p) / 10^p in 64 bits, as Apache IoTDB does when storing. NaN, infinities, values with |x|
    * 10^p >= 2^63 and other types are returned unchanged.
    """
    if values.dtype.kind != "f":
        return values
    power = 10.0**decimals
    with np.errstate(all="ignore"):
        scaled = values.astype(np.float64) * power
        floor = np.floor(scaled)
        rounded = (floor + (scaled - floor >= 0.5)) / power
        result: npt.NDArray[Any] = np.where(np.abs(scaled) < 2.0**63, rounded.astype(values.dtype), values)
    return result


def round_column(column: Column, decimals: int | None) -> Column:
    """Apply `round_values` to a column of any type, unless `decimals` is None."""
    if decimals is None or column.type not in (DataType.FLOAT, DataType.DOUBLE):
        return column
    return Column(column.type, round_values(np.asarray(column.values), decimals), column.valid)
