"""Maps a database's time partitions to slots, by hash or by the number in the database's name."""

from __future__ import annotations

import re
import struct
from dataclasses import dataclass
from enum import StrEnum

import mmh3

from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.limits import SLOT_SALT, SLOTS

CACHED_SLOTS_MAX = 65_536
_INT64 = struct.Struct(">q")
_LOW_32_BITS = 0xFFFF_FFFF
_NUMBERED = re.compile(r"_([0-9]{1,18})\Z", re.ASCII)
_GOLDEN = (6_180_339_887, 10_000_000_000)  # the golden ratio minus 1, whose multiples are evenly spread modulo 1


@cached("slots", CACHED_SLOTS_MAX)
def slot_of(database: str, partition: int, salt: int = SLOT_SALT) -> int:
    """Hash a database's time partition to a slot in [0, SLOTS). Must never change: stored data depends on it."""
    h1, h2 = mmh3.hash64(database.encode() + _INT64.pack(partition), salt, True, False)
    return ((h1 + h2) & _LOW_32_BITS) % SLOTS


class SlotStrategy(StrEnum):
    """The method of assigning data to slots (the key `slot_strategy`). It is fixed at the bootstrap."""

    HASH = "hash"
    ROUND_ROBIN = "round_robin"


@dataclass(frozen=True, slots=True)
class SlotMap:
    """The mapping from a database's time partitions to slots.

    `initial_nodes` is the number of initial members, which started with equal ranges of slots.
    """

    strategy: SlotStrategy = SlotStrategy.HASH
    initial_nodes: int = 1

    def slot_of(self, database: str, partition: int) -> int:
        """Return the slot of a database's time partition, in [0, SLOTS).

        With `round_robin`, all partitions of a database named `..._N` are in one slot of initial member N mod
        `initial_nodes`. Other names are hashed.
        """
        if self.strategy is SlotStrategy.ROUND_ROBIN:
            slot = _numbered_slot_of(database, self.initial_nodes)
            if slot is not None:
                return slot
        return slot_of(database, partition)

    def is_pinned(self, database: str) -> bool:
        """Return whether all data of the database is in one slot."""
        return self.strategy is SlotStrategy.ROUND_ROBIN and _NUMBERED.search(database) is not None

    def schema_slot_of(self, database: str) -> int:
        """Return the slot of a database's schema, which is the slot of its time partition 0."""
        return self.slot_of(database, 0)


@cached("slots", CACHED_SLOTS_MAX)
def _numbered_slot_of(database: str, initial_nodes: int) -> int | None:
    """Return a slot of initial member N mod `initial_nodes` for a database named `..._N`, or None for other names.

    The databases of one member are spread over its range, so that joining nodes, which take the last slots of each
    range, get some of them.
    """
    match = _NUMBERED.search(database)
    if match is None:
        return None
    cycle, member = divmod(int(match[1]), initial_nodes)
    first, end = -(-member * SLOTS // initial_nodes), -(-(member + 1) * SLOTS // initial_nodes)
    return first + cycle * _GOLDEN[0] % _GOLDEN[1] * (end - first) // _GOLDEN[1]


def partition_bounds(partition: int, interval: int) -> tuple[int, int]:
    """Return the first and last timestamp of a partition, both inclusive and not clipped to int64."""
    return partition * interval, (partition + 1) * interval - 1
