"""The partition table: the owner group and the epoch of each slot."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import groupby
from typing import Any

from iotdb_cluster.common.errors import check
from iotdb_cluster.common.limits import SLOTS


class PartitionTable:
    """The owning group and the epoch of each slot. The epoch increases with each decision of meta about the slot."""

    __slots__ = ("_by_group", "_epochs", "_owners")

    def __init__(self, owners: list[int], epochs: list[int]) -> None:
        check(len(owners) == len(epochs) == SLOTS, "a table of %s owners and %s epochs", len(owners), len(epochs))
        self._owners = owners
        self._epochs = epochs
        self._by_group: dict[int, dict[int, int]] = {}  # the epoch of each slot of a group
        for slot, (owner, epoch) in enumerate(zip(owners, epochs, strict=True)):
            self._by_group.setdefault(owner, {})[slot] = epoch

    @classmethod
    def initial(cls, groups: Iterable[int]) -> PartitionTable:
        """Create a table that gives each group an equal range of slots, in the order of their ids, at epoch 1."""
        ids = sorted(groups)
        check(ids, "a partition table needs a group")
        return cls([ids[slot * len(ids) // SLOTS] for slot in range(SLOTS)], [1] * SLOTS)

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
        return [[owner, epoch, sum(1 for _ in run)] for (owner, epoch), run in runs]

    @classmethod
    def load(cls, dumped: Any) -> PartitionTable:
        owners: list[int] = []
        epochs: list[int] = []
        for owner, epoch, count in dumped:
            owners += [owner] * count
            epochs += [epoch] * count
        return cls(owners, epochs)
