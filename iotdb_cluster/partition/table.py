"""The partition table: the owner group and the epoch of each slot."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby, pairwise, repeat
from math import ceil

from iotdb_cluster.common.errors import check
from iotdb_cluster.common.limits import SLOTS


class PartitionTable:
    """The owning group and the epoch of each slot. The epoch increases with each decision of meta about the slot."""

    __slots__ = ("_by_group", "_epochs", "_owners")

    def __init__(self, runs: Iterable[Sequence[int]]) -> None:
        """Create a table from runs of (owner, epoch, number of slots), as `dump` returns them."""
        self._owners: list[int] = []
        self._epochs: list[int] = []
        self._by_group: dict[int, dict[int, int]] = {}  # the epoch of each slot of a group
        for owner, epoch, count in runs:
            first = len(self._owners)
            self._by_group.setdefault(owner, {}).update(zip(range(first, first + count), repeat(epoch)))
            self._owners += [owner] * count
            self._epochs += [epoch] * count
        check(len(self._owners) == SLOTS, "a partition table of %s slots", len(self._owners))

    @classmethod
    def initial(cls, groups: Iterable[int]) -> PartitionTable:
        """Create a table that gives each group an equal range of slots, in the order of their ids, at epoch 1."""
        ids = sorted(groups)
        check(ids, "a partition table needs a group")
        starts = [ceil(number * SLOTS / len(ids)) for number in range(len(ids) + 1)]
        return cls((group, 1, end - start) for group, (start, end) in zip(ids, pairwise(starts), strict=True))

    def owner(self, slot: int) -> tuple[int, int]:
        """Return the id of the group that owns a slot, and the slot's epoch."""
        return self._owners[slot], self._epochs[slot]

    @property
    def owners(self) -> tuple[int, ...]:
        """The group id of each slot."""
        return tuple(self._owners)

    def slots_of(self, group: int) -> list[int]:
        """Return the slots that a group owns, in ascending order."""
        return sorted(self.epochs_of(group))

    def epochs_of(self, group: int) -> Mapping[int, int]:
        """Return the epoch of each slot that a group owns, in no particular order."""
        return self._by_group.get(group, {})

    def counts(self) -> dict[int, int]:
        """Return the number of slots of each group that owns any, by ascending group id."""
        return {group: len(slots) for group, slots in sorted(self._by_group.items()) if slots}

    def decide(self, slot: int, group: int, epoch: int) -> None:
        """Record meta's decision about a slot; epochs only grow."""
        check(
            epoch > self._epochs[slot], "slot %s is at epoch %s already, not below %s", slot, self._epochs[slot], epoch
        )
        del self._by_group[self._owners[slot]][slot]
        self._by_group.setdefault(group, {})[slot] = epoch
        self._owners[slot] = group
        self._epochs[slot] = epoch

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, PartitionTable):
            return NotImplemented
        return self._owners == other._owners and self._epochs == other._epochs

    __hash__ = None  # type: ignore[assignment]

    def dump(self) -> list[list[int]]:
        """Return the table as JSON runs of [owner, epoch, number of slots]."""
        runs = groupby(zip(self._owners, self._epochs, strict=True))
        return [[owner, epoch, len(list(run))] for (owner, epoch), run in runs]
