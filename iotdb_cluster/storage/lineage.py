"""A shard's lineage: a running CRC32C of the positions of all its writes and deletions, in order.

It does not depend on when a replica flushes or compacts. Nodes compare lineages, so the functions must not change.
"""

from __future__ import annotations

import struct
from bisect import bisect_right

from crc32c import crc32c

from iotdb_cluster.storage.types import Position

_POSITION = struct.Struct("<QQ")


def initial_lineage(position: Position) -> int:
    """Return the lineage of a shard that begins at a position, or whose changes up to it were not recorded."""
    return crc32c(_POSITION.pack(*position))


def rebuilt_lineage(description: object) -> int:
    """Return a lineage for a shard that was not built by applying the log. `description` must determine its points."""
    return crc32c(repr(description).encode())


class ChangePositions:
    """The ascending positions of the writes and deletions in a memtable."""

    __slots__ = ("_packed",)

    def __init__(self) -> None:
        self._packed = bytearray()

    def add(self, position: Position) -> None:
        self._packed += _POSITION.pack(*position)

    def extend_lineage(self, lineage: int, flushed: Position) -> int:
        """Return the lineage after these changes, given that at `flushed`. A repair can leave earlier changes here."""
        offsets = range(0, len(self._packed), _POSITION.size)
        known = bisect_right(offsets, flushed, key=lambda offset: _POSITION.unpack_from(self._packed, offset))
        return crc32c(self._packed[known * _POSITION.size :], lineage)
