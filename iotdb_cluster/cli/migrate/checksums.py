"""Counts and checksums of points. They are sums, so they do not depend on how a result is ordered or paged."""

from __future__ import annotations

import zlib
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import Array, BoolArray, Column, Int64Array, TextColumn


class MigrationRows(NamedTuple):
    """One page of rows read during a migration, grouped by device.

    The rows from `starts[i]` to the next start belong to device number `devices[i]`. `keys` identifies each row within
    its device.
    """

    devices: Int64Array
    starts: Int64Array
    times: Int64Array
    keys: Array
    columns: list[Column]


def mix(numbers: Array) -> Array:
    """Scramble 64-bit integers one to one, with the finalizer of SplitMix64."""
    bits = numbers.astype(np.uint64)
    for shift, factor in ((30, 0xBF58_476D_1CE4_E5B9), (27, 0x94D0_49BB_1331_11EB)):
        bits ^= bits >> shift
        bits *= np.uint64(factor)
    bits ^= bits >> 31
    return bits


def value_bits(column: Column) -> Array:
    values = column.values
    if isinstance(values, TextColumn):
        crcs = np.fromiter(map(zlib.crc32, values.tolist()), np.uint64, len(values))
        bits: Array = crcs | values.lengths.astype(np.uint64) << 32
        return bits
    if values.dtype.kind == "f":
        values = np.where(np.isnan(values), values.dtype.type("nan"), values)  # servers do not keep a NaN's payload
    return np.ascontiguousarray(values).view(f"u{values.itemsize}").astype(np.uint64)


class Checksums:
    """A count and a checksum for each device and column."""

    def __init__(self, series_mask: BoolArray) -> None:
        self._series_mask = series_mask
        self.counts = np.zeros(series_mask.shape, np.int64)
        self._sums = np.zeros(series_mask.shape, np.uint64)

    def add(self, rows: MigrationRows) -> MigrationRows:
        keys = mix(rows.keys)
        for index, column in enumerate(rows.columns):
            valid = column.mask()
            hashes = mix(keys + value_bits(column)) * valid
            np.add.at(self._sums[:, index], rows.devices, np.add.reduceat(hashes, rows.starts))
            np.add.at(self.counts[:, index], rows.devices, np.add.reduceat(valid, rows.starts, dtype=np.int64))
        self.counts *= self._series_mask
        return rows

    def differs(self, other: Checksums) -> BoolArray:
        different: BoolArray = self._series_mask & ((self.counts != other.counts) | (self._sums != other._sums))
        return different
