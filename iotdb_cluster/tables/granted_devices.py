"""The devices of one table that a user's grants by tag include; see docs/design/tag-grants.md."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain, filterfalse, product

import numpy as np
from msgspec import structs

from iotdb_cluster.auth.tag_conditions import TagCondition, for_user
from iotdb_cluster.common.blocks import Devices
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import BoolArray
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.postgres.quoting import quote_string
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.common.terminal import printable
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.sql.source import abbreviate
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.errors import DEVICE_DENIED, OtherDevice
from iotdb_cluster.tables.layout import NULL_NODE, STORAGE_NODES, SplitPaths, tag_node

REMEMBERED_DEVICES_MIN = tunable(4, tests=(1,))  # fewer devices of a write are checked faster without the cache
REMEMBERED_BYTES_MAX = 16 * MIB
_DEVICE_BYTES = 100  # this and the next are estimates, without the characters
_VALUE_BYTES = 300

type TagValues = frozenset[tuple[int, frozenset[str]]]
"""The positions of some tags, each with the values that it may have."""


@dataclass(frozen=True)
class GrantedDevices:
    """The devices that have the tag values of any of the `alternatives`. It is false if there are none.

    A tag keeps its position, so the set is valid for every version of its table. `user_tags` are the positions of
    those that a grant compares with `current_user`.
    """

    alternatives: frozenset[TagValues]
    user_tags: frozenset[int] = field(default=frozenset(), compare=False)

    @classmethod
    def of(cls, table: Table, conditions: Iterable[TagCondition], user: str = "") -> GrantedDevices:
        """Return the devices that meet any of the conditions, which test only the table's tags, for this user."""
        positions = {tag.name: position for position, tag in enumerate(table.tags)}
        merged: dict[tuple[TagValues, int], set[str]] = {}  # so that a grant for each device costs as much as one list
        user_tags = set[int]()
        for condition in conditions:
            user_tags.update(positions[test.tag] for test in condition if test.has_user)
            tests = for_user(condition, user)
            *leading, (last, values) = sorted((positions[test.tag], frozenset(test.values)) for test in tests)
            merged.setdefault((frozenset(leading), last), set()).update(values)
        alternatives = frozenset(others | {(last, frozenset(values))} for (others, last), values in merged.items())
        return cls(alternatives, frozenset(user_tags))

    def __bool__(self) -> bool:
        return bool(self.alternatives)

    def __or__(self, other: GrantedDevices) -> GrantedDevices:
        if self is ALL_DEVICES or other is ALL_DEVICES:
            return ALL_DEVICES
        return GrantedDevices(self.alternatives | other.alternatives)

    def __and__(self, other: GrantedDevices) -> GrantedDevices:
        if self is ALL_DEVICES:
            return other
        if other.includes(self):
            return self
        alternatives = []
        for left, right in product(map(dict, self.alternatives), other.alternatives):
            both = left | {position: values & left.get(position, values) for position, values in right}
            if all(both.values()):
                alternatives.append(frozenset(both.items()))
        return GrantedDevices(frozenset(alternatives))

    def includes(self, other: GrantedDevices) -> bool:
        """Return whether each alternative of `other` lies within one of these."""
        return self is ALL_DEVICES or all(
            any(all(tag in inner and inner[tag] <= values for tag, values in outer) for outer in self.alternatives)
            for inner in map(dict, other.alternatives - self.alternatives)
        )

    @cached_property
    def size_bytes(self) -> int:
        lists = (values for alternative in self.alternatives for _, values in alternative)
        return sum(_VALUE_BYTES * (3 + len(values)) + 2 * sum(map(len, values)) for values in lists)

    @cached_property
    def _common_tags(self) -> dict[int, frozenset[str]]:
        """The possible values of each tag that all alternatives test."""
        tests = list(map(dict, self.alternatives))
        common = [position for position in (tests[0] if tests else ()) if all(position in test for test in tests)]
        return {position: frozenset[str]().union(*(test[position] for test in tests)) for position in common}

    def narrow(self, table: Table, wanted: Mapping[str, Collection[str]]) -> dict[str, Collection[str]]:
        """Add the granted tag values to those that a scan wants. That saves work, but may leave other devices."""
        narrowed = dict(wanted)
        for position, tag in enumerate(table.tags):
            if (values := self._common_tags.get(position)) is not None:
                narrowed[tag.name] = values.intersection(wanted[tag.name]) if tag.name in wanted else values
        return narrowed

    @cached_property
    def path_nodes(self) -> list[dict[int, frozenset[str]]]:
        """The alternatives in a fixed order, with the nodes of device paths in place of the values."""
        ordered = sorted(sorted((position, sorted(values)) for position, values in each) for each in self.alternatives)
        return [{position: frozenset(map(tag_node, values)) for position, values in each} for each in ordered]

    @cached_property
    def _index(self) -> list[tuple[int, dict[str, int], int]]:
        """For each tested tag: its position, the alternatives that accept each node, and those that accept any.

        A set of alternatives has a bit for each, so a device costs one lookup per tag, however many grants there are.
        """
        alternatives = list(map(dict, self.alternatives))
        index = []
        for position in sorted(set[int]().union(*alternatives)):
            untested = sum(1 << number for number, tests in enumerate(alternatives) if position not in tests)
            by_node: dict[str, int] = {}
            for number, tests in enumerate(alternatives):
                for node in map(tag_node, tests.get(position, ())):
                    by_node[node] = by_node.get(node, untested) | 1 << number
            index.append((position, by_node, untested))
        return index

    def has(self, device: str) -> bool:
        """Return whether the device with this path is granted. Every write is decided here."""
        nodes = device.split(".")[STORAGE_NODES:]
        matching = (1 << len(self.alternatives)) - 1
        for position, by_node, untested in self._index:
            matching &= by_node.get(nodes[position], untested) if position < len(nodes) else untested
        return bool(matching)

    def names_other_device(self, device: str) -> bool:
        """Return whether a device's values for `user_tags` alone rule out every alternative. Nulls rule out none."""
        nodes = device.split(".")[STORAGE_NODES:]
        matching = (1 << len(self.alternatives)) - 1
        for position, by_node, untested in self._index:
            if position in self.user_tags and position < len(nodes) and nodes[position] != NULL_NODE:
                matching &= by_node.get(nodes[position], untested)
        return bool(self.user_tags) and not matching

    def has_all(self, devices: Sequence[str]) -> bool:
        """Return whether all these devices are granted. For those of earlier writes, this runs no Python loop."""
        if len(devices) < REMEMBERED_DEVICES_MIN:
            return all(map(self.has, devices))
        known, size = _remembered.get(self) or (set(), self.size_bytes)
        if known.issuperset(devices):
            return True
        new = set(devices) - known
        if not all(map(self.has, new)):
            return False
        known |= new
        _remembered.put(self, (known, size := size + _DEVICE_BYTES * len(new) + sum(map(len, new))), size)
        return True

    def rows_outside(self, devices: Devices, count: int) -> BoolArray | None:
        """Return a mask of those of `count` rows whose device is not granted, or None if there are none."""
        if self is ALL_DEVICES or self.has_all(devices.names):
            return None
        return devices.per_row(~np.fromiter(map(self.has, devices.names), np.bool_), count)

    def rejection(self, table: Table, devices: Iterable[str]) -> CallerError:
        """Return the error for written rows, at least one of whose devices is not granted.

        It is `OtherDevice` only if that applies to all of these.
        """
        outside = filterfalse(self.has, devices)
        first = next(outside)
        example = SplitPaths([first])
        tested = {position for alternative in self.alternatives for position, _ in alternative}
        values = {tag.name: example.tag(index).tolist()[0] for index, tag in enumerate(table.tags) if index in tested}
        tags = " AND ".join(
            f"{sql_name(name)} IS NULL"
            if value is None
            else f"{sql_name(name)} = {quote_string(printable(abbreviate(value.decode(errors='replace'))))}"
            for name, value in values.items()
        )
        text = f"correct its tags, or add privilege INSERT ON {table.sql_name} with a WHERE that covers them"
        kind = OtherDevice if all(map(self.names_other_device, chain([first], outside))) else CallerError
        return kind(Status.NO_PERMISSION, f"{DEVICE_DENIED} with {tags or 'these tags'}; {text}")


ALL_DEVICES = GrantedDevices(frozenset([frozenset()]))
NO_DEVICES = GrantedDevices(frozenset())
_remembered = Cache[GrantedDevices, tuple[set[str], int]]("granted_paths", bytes_max=REMEMBERED_BYTES_MAX, grows=True)


class RestrictedTable(Table, frozen=True, kw_only=True):
    """A table of which a statement may read only a part. It equals no plain `Table`, so their plans are not shared.

    * It has only the `granted` devices.
    * If it `follows_session`, the session's SELECT grants limit it further. They are looked up when its devices are
      listed, so that all limited users share a plan.
    * A view over the tree has the series that `reader` may read. If that is empty, it is the session's user.
    """

    granted: GrantedDevices = ALL_DEVICES
    follows_session: bool = False
    reader: str = ""


def restricted(
    table: Table, granted: GrantedDevices = ALL_DEVICES, *, follows_session: bool = False, reader: str = ""
) -> Table:
    """Return a table of the catalog with these restrictions, or as it is if there are none."""
    if granted is ALL_DEVICES and not follows_session and not reader:
        return table
    return RestrictedTable(*structs.astuple(table), granted=granted, follows_session=follows_session, reader=reader)


def granted_in(table: Table) -> GrantedDevices:
    """Return the devices to which a table is restricted. There are none until the session's grants are looked up."""
    if not isinstance(table, RestrictedTable):
        return ALL_DEVICES
    return NO_DEVICES if table.follows_session else table.granted
