"""The measurements of a device and their labels, interned so that devices with equal content share one object.

Tags and attributes are kept apart from the measurements: devices of one model usually differ only in their tags.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, Self

from iotdb_cluster.schema.series_declaration import Labels, SeriesDeclaration

# Comparing a set with an interned one takes time proportional to its size. A set that is edited in place is compared
# only if it has at most this many items per edit, so building a wide device series by series takes linear time.
COMPARED_PER_EDIT = 64


class SharedMap[V]:
    """A map from measurement to value that devices share. Hashed by identity; only its `InternTable` changes it."""

    __slots__ = ("digest", "edits", "generation", "items", "users")

    def __init__(self) -> None:
        self.items: dict[str, V] = {}  # in an order that depends on history: never expose it
        self.digest = 0  # order-independent hash of the content
        self.users = 0  # number of devices in the live tree that refer to it
        self.edits = 0  # changes since it was last shared
        self.generation = -1

    def copy(self) -> Self:
        copy = type(self)()
        copy.items, copy.digest = self.items.copy(), self.digest
        return copy

    def update(self, changes: Mapping[str, V | None]) -> None:
        """Set the values of these measurements. A value of None removes the measurement."""
        for name, value in changes.items():
            previous = self.items.pop(name, None)
            if previous is not None:
                self.digest -= _item_digest(name, previous)
            if value is not None:
                self.items[name] = value
                self.digest += _item_digest(name, value)
        self.edits += len(changes)


def _item_digest(name: str, value: object) -> int:
    # Squared, because sums of tuple hashes often collide when two measurements swap their values.
    return hash(hash((name, value)) ** 2)


class MeasurementSet(SharedMap[SeriesDeclaration]):
    """The series of a device, without tags and attributes."""

    __slots__ = ("_aligned", "aliases")

    def __init__(self) -> None:
        super().__init__()
        self.aliases: dict[str, str] = {}  # alias -> measurement
        self._aligned = 0  # number of aligned series

    def copy(self) -> Self:
        copy = super().copy()
        copy.aliases, copy._aligned = self.aliases.copy(), self._aligned
        return copy

    def update(self, changes: Mapping[str, SeriesDeclaration | None]) -> None:
        for name, declaration in changes.items():
            previous = self.items.get(name)
            if previous is not None:
                self._aligned -= previous.aligned
                if previous.alias is not None:
                    del self.aliases[previous.alias]
            if declaration is not None:
                self._aligned += declaration.aligned
                if declaration.alias is not None:
                    self.aliases[declaration.alias] = name
        super().update(changes)

    def real_name(self, name: str) -> str | None:
        """Return the measurement with this name or alias."""
        return name if name in self.items else self.aliases.get(name)

    @property
    def aligned(self) -> bool | None:
        """Whether the device is aligned; None if it has no series."""
        return self._aligned > 0 if self.items else None

    def template(self) -> str | None:
        """Return the name of the template that the device's series come from, or None."""
        return min(filter(None, {declaration.template for declaration in set(self.items.values())}), default=None)


class LabelSet(SharedMap[Labels]):
    """The tags and attributes of those series of a device that have any."""

    __slots__ = ()


NO_MEASUREMENTS = MeasurementSet()
NO_LABELS = LabelSet()


class InternTable[M: SharedMap[Any]]:
    """Interns the maps that the devices of one tree use. A map is dropped when its last device releases it.

    A map is copied on write, unless only the changing devices use it and no snapshot can see it.
    """

    def __init__(self, empty: M) -> None:
        self._empty = empty
        self._by_digest: dict[int, M] = {}
        self._generation = 0

    def __len__(self) -> int:
        return len(self._by_digest)

    def freeze(self) -> None:
        """Make all existing maps copy-on-write, because a snapshot now refers to them."""
        self._generation += 1

    def apply_changes(self, old: M, changes: Mapping[str, Any], users: int = 1) -> M:
        """Return the interned map for `old` with `changes` applied, and move `users` device references to it."""
        if not changes:
            return old
        in_place = old.users == users and old.generation == self._generation
        self.release(old, users)
        new = old if in_place else old.copy()
        new.update(changes)
        if not new.items:
            return self._empty
        interned = self._by_digest.setdefault(new.digest, new)
        affordable = not in_place or new.edits * COMPARED_PER_EDIT >= len(new.items)
        if interned is not new and affordable and interned.items == new.items:
            interned.users += users
            interned.edits = 0
            return interned
        new.users, new.generation = users, self._generation
        return new

    def release(self, old: M, users: int) -> None:
        """Record that `users` devices no longer refer to the map."""
        if old is self._empty:
            return
        old.users -= users
        if not old.users and self._by_digest.get(old.digest) is old:
            del self._by_digest[old.digest]


def count_tag_keys(counts: Counter[str], labels: Iterable[Labels], step: int) -> None:
    """Add `step` to the series count of each tag key in these labels, removing counts that reach zero."""
    for tags, _ in labels:
        for key, _ in tags:
            counts[key] += step
            if not counts[key]:
                del counts[key]
