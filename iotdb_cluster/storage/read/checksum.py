"""A fast checksum of points: the sum of a 64-bit hash of each, so it does not depend on their order or grouping.

Nodes compare these values with each other, so the function must not change. It is not cryptographic.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import itemgetter

import mmh3
import numpy as np

from iotdb_cluster.common.columns import Array, TextColumn, Values, native, pick
from iotdb_cluster.storage.read.inventory import Inventory
from iotdb_cluster.storage.read.sources import ScanPiece
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.storage.shards.snapshot import SnapshotReader

CHECKSUM_MODULUS = 1 << 64
_FACTOR = 0x9E3779B97F4A7C15


def shard_checksum(reader: SnapshotReader) -> int:
    """Return the checksum of a shard's live points."""
    inventory, total = Inventory([reader]), 0
    for group in inventory.groups():
        for piece in inventory.scan(group):
            total += piece_checksum(inventory.names, group.keys, piece)
    return total % CHECKSUM_MODULUS


def piece_checksum(devices: Sequence[str], keys: Sequence[SeriesKey], piece: ScanPiece) -> int:
    """Return the checksum of scanned rows, whose positions index `devices`."""
    rows = _hashes(pick(devices, piece.positions)).repeat(piece.counts)
    rows += _bits(piece.times)
    _mix(rows, _FACTOR)
    weights, total = rows | np.uint64(1), 0
    for (name, kind), column in zip(keys, piece.columns, strict=True):
        if column is not None:
            cells = rows ^ _bits(column.values)
            _mix(cells, mmh3.hash64(name, int(kind), signed=False)[0] | 1)
            if column.valid is not None:
                cells *= column.valid
            total += int(cells @ weights)
    return total % CHECKSUM_MODULUS


def _mix(numbers: Array, odd_factor: int) -> None:
    """Scramble uint64 numbers in place. The mapping is a bijection, so a changed number always changes the result."""
    numbers *= np.uint64(odd_factor)
    numbers ^= numbers >> np.uint64(29)


def _bits(values: Values) -> Array:
    values = native(values)
    return _hashes(values.tolist()) if isinstance(values, TextColumn) else values.view(f"u{values.dtype.itemsize}")


def _hashes(strings: Sequence[str | bytes]) -> Array:
    return np.fromiter(map(itemgetter(0), map(mmh3.hash64, strings)), np.int64, len(strings)).view(np.uint64)
