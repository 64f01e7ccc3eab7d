"""Minimum and maximum in the order of Java's Double.compare: NaN is above every number, and -0.0 is below 0.0."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from iotdb_cluster.common.columns import Array, Int64Array


def segment_bounds(values: Array, starts: Int64Array) -> tuple[Array, Array]:
    """Return the minimum and maximum of each segment of `values[..., n]`."""
    return segment_minimums(values, starts), segment_maximums(values, starts)


def segment_minimums(values: Array, starts: Int64Array) -> Array:
    with np.errstate(invalid="ignore"):
        lowest = np.minimum.reduceat(values, starts, axis=-1)
        if values.dtype.kind == "f" and np.count_nonzero(np.isnan(lowest)):
            lowest = np.fmin.reduceat(values, starts, axis=-1)
    return _with_signed_zeros(lowest, values, starts, -0.0)


def segment_maximums(values: Array, starts: Int64Array) -> Array:
    with np.errstate(invalid="ignore"):
        return _with_signed_zeros(np.maximum.reduceat(values, starts, axis=-1), values, starts, 0.0)


def _with_signed_zeros(extremes: Array, values: Array, starts: Int64Array, preferred: float) -> Array:
    """Give extremes that are zero the preferred sign if their segment has such a zero; numpy picks either."""
    if values.dtype.kind != "f" or np.count_nonzero(extremes) == extremes.size:
        return extremes
    zero, bits = values.dtype.type(preferred), values.view(f"i{values.itemsize}")
    if bits.min() > np.iinfo(bits.dtype).min:  # there is no -0.0
        return extremes
    has_preferred = np.logical_or.reduceat(bits == zero.view(bits.dtype), starts, axis=-1)
    return np.where(extremes == 0, np.where(has_preferred, zero, -zero), extremes)


def largest_magnitude(least: Array, greatest: Array) -> npt.NDArray[np.float64]:
    """Return the largest magnitude between each pair of bounds as a double, or NaN if a bound is NaN."""
    return np.maximum(np.abs(least.astype(np.float64)), np.abs(greatest.astype(np.float64)))


def smallest_magnitude(least: Array, greatest: Array) -> npt.NDArray[np.float64]:
    """Return the smallest magnitude between each pair of bounds as a double, or 0 if their signs differ."""
    low, high = least.astype(np.float64), greatest.astype(np.float64)
    magnitude: npt.NDArray[np.float64] = np.maximum(np.maximum(low, -high), 0.0)
    return magnitude
