"""Which slot a point belongs to: by a hash of storage group and time partition, or by the storage group's number."""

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
_GOLDEN = (6_180_339_887, 10_000_000_000)  # the fractional parts of its multiples are evenly spread, however many


@cached("slots", CACHED_SLOTS_MAX)
def slot_of(storage_group: str, partition: int, salt: int = SLOT_SALT) -> int:
    """0 .. SLOTS - 1: the slot of a storage group's time partition. Must never change: stored data depend on it."""
    h1, h2 = mmh3.hash64(storage_group.encode() + _INT64.pack(partition), salt, True, False)
    return ((h1 + h2) & _LOW_32_BITS) % SLOTS


class SlotStrategy(StrEnum):
    """How slots are assigned, fixed when the cluster is founded. The values are those of the key `slot_strategy`."""

    HASH = "hash"
    ROUND_ROBIN = "round_robin"


@dataclass(frozen=True, slots=True)
class SlotMap:
    """Slots under a strategy. `founders`: the number of founding nodes, which began with equal runs of slots."""

    strategy: SlotStrategy = SlotStrategy.HASH
    founders: int = 1

    def slot_of(self, storage_group: str, partition: int) -> int:
        """0 .. SLOTS - 1: the slot of a storage group's time partition.

        With `round_robin`, all partitions of a storage group named `..._N` are in one slot of the founder N mod
        `founders`; other names are hashed.
        """
        if self.strategy is SlotStrategy.ROUND_ROBIN:
            slot = _numbered_slot_of(storage_group, self.founders)
            if slot is not None:
                return slot
        return slot_of(storage_group, partition)

    def is_pinned(self, storage_group: str) -> bool:
        """Return whether all data of the storage group is in one slot."""
        return self.strategy is SlotStrategy.ROUND_ROBIN and _NUMBERED.search(storage_group) is not None

    def schema_slot_of(self, storage_group: str) -> int:
        """The slot of the storage group's schema: that of its time partition 0."""
        return self.slot_of(storage_group, 0)


@cached("slots", CACHED_SLOTS_MAX)
def _numbered_slot_of(storage_group: str, founders: int) -> int | None:
    """A slot in the run of the founder N mod `founders`, or None if the name does not end in a number.

    Storage groups of one founder are spread over its run, so that joining nodes, which get the last slots of each run,
    get some of them.
    """
    found = _NUMBERED.search(storage_group)
    if found is None:
        return None
    turn, founder = divmod(int(found[1]), founders)
    first, end = -(-founder * SLOTS // founders), -(-(founder + 1) * SLOTS // founders)
    return first + turn * _GOLDEN[0] % _GOLDEN[1] * (end - first) // _GOLDEN[1]


def partition_bounds(partition: int, interval: int) -> tuple[int, int]:
    """(first, last) time of a partition, both inclusive, not clipped to int64."""
    return partition * interval, (partition + 1) * interval - 1
