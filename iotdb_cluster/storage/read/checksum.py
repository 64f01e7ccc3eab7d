"""A fast checksum of points: the sum of a 64-bit hash of each, so it does not depend on their order or grouping.

Nodes compare these values with each other, so the function must not change. It is not cryptographic.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import itemgetter

import mmh3
import numpy as np

from iotdb_cluster.common.columns import Array, TextColumn, Values, native, pick
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.sparse_columns import SparseColumn
from iotdb_cluster.storage.read.inventory import Inventory
from iotdb_cluster.storage.read.request import ShardRead
from iotdb_cluster.storage.read.shard_scan import scan_shards
from iotdb_cluster.storage.read.sources import ScanPiece
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.shards.snapshot import SnapshotReader

CHECKSUM_MODULUS = 1 << 64
BLOCK_ROWS = 15_000  # the temporary arrays of a block stay in the CPU cache
_FACTOR, _ONE, _SHIFT = np.uint64(0x9E3779B97F4A7C15), np.uint64(1), np.uint64(33)


def shard_checksum(reader: SnapshotReader) -> int:
    """Return the checksum of a shard's live points."""
    inventory, total = Inventory([reader]), 0
    for group in inventory.groups():
        if group.density < 1:  # this scan keeps the columns sparse
            total += sum(piece_checksum(inventory.names, group.keys, piece) for piece in inventory.scan(group))
            continue
        devices = pick(inventory.names, group.positions)
        for rows in scan_shards(ShardRead([reader], devices, group.keys, INT64_MIN, INT64_MAX)):
            piece = ScanPiece(rows.devices.astype(np.int64), np.diff(rows.starts), rows.times, [*rows.columns], 0)
            total += piece_checksum(devices, group.keys, piece)
    return total % CHECKSUM_MODULUS


def piece_checksum(devices: Sequence[str], keys: Sequence[SeriesKey], piece: ScanPiece) -> int:
    """Return the checksum of scanned rows, whose positions index `devices`."""
    owners, times, total = _hashes(pick(devices, piece.positions)).repeat(piece.counts), _bits(piece.times), 0
    columns = []
    for (name, kind), column in zip(keys, piece.columns, strict=True):
        factor = mmh3.hash64(name, int(kind), signed=False)[0] | 1
        if isinstance(column, SparseColumn):
            rows = _fold((owners[column.rows] + times[column.rows]) * _FACTOR)
            total += factor * int(_fold(rows ^ _bits(column.cells)) @ (rows | _ONE))
        elif column is not None:
            columns.append((factor, _bits(column.values), column.valid))
    for begin in range(0, len(times), BLOCK_ROWS):
        block = slice(begin, begin + BLOCK_ROWS)
        rows = _fold((owners[block] + times[block]) * _FACTOR)
        weights = rows | _ONE
        for factor, values, valid in columns:
            # Every step is a bijection, so one changed value always changes the sum.
            cells = _fold(rows ^ values[block])
            if valid is not None:
                cells *= valid[block]
            total += factor * int(cells @ weights)
    return total % CHECKSUM_MODULUS


def _fold(numbers: Array) -> Array:
    """Mix the high bits of uint64 numbers into the low ones, in place, since a product only carries bits upward."""
    numbers ^= numbers >> _SHIFT
    return numbers


def _bits(values: Values) -> Array:
    values = native(values)
    return _hashes(values.tolist()) if isinstance(values, TextColumn) else values.view(f"u{values.dtype.itemsize}")


def _hashes(strings: Sequence[str | bytes]) -> Array:
    return np.fromiter(map(itemgetter(0), map(mmh3.hash64, strings)), np.int64, len(strings)).view(np.uint64)
