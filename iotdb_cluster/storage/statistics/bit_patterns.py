"""Converts fixed-width values to their bit patterns, and back."""

from __future__ import annotations

import numpy as np

from iotdb_cluster.common.columns import Array
from iotdb_cluster.common.value_types import DataType


def to_bits(values: Array) -> Array:
    """Return the bit patterns of fixed-width native values, zero-extended to uint64."""
    return values.view(np.dtype(f"u{values.dtype.itemsize}")).astype(np.uint64)


def from_bits(kind: DataType, bits: Array) -> Array:
    """Convert uint64 bit patterns back to values of the given type."""
    dtype = kind.dtype
    return bits.astype(f"u{dtype.itemsize}", order="C").view(dtype)
