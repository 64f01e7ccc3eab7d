"""Rebuilds a database's list of first devices, which determines buckets, after its end was lost.

The missing positions are inferred from the buckets in which devices have points.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count, filterfalse
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from iotdb_cluster.partition.buckets import BucketLayout


class ShardDevices(NamedTuple):
    """The hashes of the devices that have points in a shard."""

    layout: BucketLayout
    bucket: int
    hashes: Sequence[int]


class _Constraint(NamedTuple):
    """The requirement that a device map to `bucket` under `layout`. `by_hash` is true if its hash already does."""

    layout: BucketLayout
    bucket: int
    by_hash: bool

    def allows(self, positions: npt.NDArray[np.int64]) -> npt.NDArray[np.bool_]:
        """Return whether each list position puts the device in its bucket."""
        return np.where(positions < self.layout.capacity, positions // self.layout.fill == self.bucket, self.by_hash)


type _Constraints = tuple[_Constraint, ...]
_FREE = -1


def recover_first_devices(first_devices: bytes, shards: Sequence[ShardDevices]) -> list[int]:
    """Return the hashes to append to a rolled-back list, so that each device is in the buckets that have its points.

    Positions whose devices are unknown get unused hashes. So do all free ones if a device is placed by its hash, as it
    would otherwise be enrolled again. Runs on a worker.
    """
    enrolled = set(np.frombuffer(first_devices, "<i4").tolist())
    constraints: dict[int, set[_Constraint]] = {}
    for layout, bucket, hashes in shards:
        variants = [_Constraint(layout, bucket, by_hash) for by_hash in (False, True)]
        for device in filterfalse(enrolled.__contains__, hashes):
            constraints.setdefault(device, set()).add(variants[device % layout.buckets == bucket])
    devices_by_constraints: dict[_Constraints, list[int]] = {}
    for device, device_constraints in sorted(constraints.items()):
        devices_by_constraints.setdefault(tuple(sorted(device_constraints)), []).append(device)

    matching = _PositionMatching(len(enrolled), max((shard.layout.capacity for shard in shards), default=0))
    all_enrolled = True
    for shared in sorted(devices_by_constraints, key=_may_stay_unenrolled):
        for _ in devices_by_constraints[shared]:
            if not matching.assign(shared):
                all_enrolled = False
                break
    holders = matching.holders.tolist()
    while all_enrolled and holders and holders[-1] == _FREE:
        holders.pop()
    devices = [iter(devices_by_constraints[shared]) for shared in matching.numbers]
    unused = (number for number in count() if number not in enrolled and number not in constraints)
    return [next(unused if holder == _FREE else devices[holder]) for holder in holders]


def _may_stay_unenrolled(constraints: _Constraints) -> bool:
    return all(constraint.by_hash for constraint in constraints)


class _PositionMatching:
    """A bipartite matching of list positions with classes of devices that have the same constraints."""

    def __init__(self, first: int, end: int) -> None:
        self._positions = np.arange(first, end)
        self._classes: list[_Constraints] = []
        self.numbers: dict[_Constraints, int] = {}
        self.holders = np.full(len(self._positions), _FREE)  # the number of the class that has each position

    def assign(self, constraints: _Constraints) -> bool:
        """Find a list position for one more device with these constraints, and return whether there is one.

        Other devices are moved if necessary.
        """
        start = self.numbers.setdefault(constraints, len(self.numbers))
        if start == len(self._classes):
            self._classes.append(constraints)
        # class -> (the class that needs one of its positions, that position)
        wanted_by: dict[int, tuple[int, int]] = {}
        queue = [start] if _FREE in self.holders else []
        for number in queue:
            allowed = np.logical_and.reduce(
                [constraint.allows(self._positions) for constraint in self._classes[number]]
            )
            free = np.flatnonzero(allowed & (self.holders == _FREE))
            if len(free):
                self.holders[free[0]] = mover = number
                while mover != start:
                    mover, index = wanted_by[mover]
                    self.holders[index] = mover
                return True
            if _may_stay_unenrolled(constraints):
                break
            for index in np.flatnonzero(allowed).tolist():
                if (holder := int(self.holders[index])) != start and holder not in wanted_by:
                    wanted_by[holder] = number, index
                    queue.append(holder)
        return False
