"""What a pattern of the tree dialect finds in the tree of one storage group: series, devices, nodes and their numbers.

Series may have to fulfil more than the pattern (`Choice`). Numbers are taken from the nodes' totals where a pattern
takes everything below a node.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from enum import IntEnum
from functools import cached_property, lru_cache
from itertools import islice

import msgspec
from msgspec import structs

from iotdb_cluster.interruption import interruption_point
from iotdb_cluster.schema.facts import Facts
from iotdb_cluster.schema.globs import Glob, is_glob_node
from iotdb_cluster.schema.nodes import Node
from iotdb_cluster.schema.paths import join_path, split_device, split_path
from iotdb_cluster.schema.series import HIDDEN_ALIGNED, HIDDEN_TEMPLATE, HIDDEN_TYPE

_readable = lru_cache(maxsize=4_096)(Glob.parse)


class Aliases(IntEnum):
    """Which last nodes of a pattern find a series by its alias, too."""

    NONE = 0
    WRITTEN = 1  # those without a wildcard
    ALL = 2


class Choice(msgspec.Struct, frozen=True):
    """What a series must be beside its path; fields that are empty ask for nothing.

    `tag`: (key, value), where `contains` the value is a part. `named`: a part of its path. `type`: that of its values,
    as clients name it. `template`: the device template that it comes from, "" for none, "*" for any. `readable`:
    patterns, one of which must match its path; None: all is readable.
    """

    tag: tuple[str, str] | None = None
    contains: bool = False
    named: str = ""
    type: str = ""
    template: str | None = None
    aliases: Aliases = Aliases.WRITTEN
    readable: tuple[str, ...] | None = None

    def takes(self, path: str, facts: Facts) -> bool:
        """Whether the series is one."""
        if self.tag is not None:
            key, wanted = self.tag
            found = next((value for name, value in facts.tags if name == key), None)
            if found is None or not (wanted in found if self.contains else wanted == found):
                return False
        if self.template is not None:
            given = dict(facts.properties).get(HIDDEN_TEMPLATE, "")
            if given != self.template and not (given and self.template == "*"):
                return False
        if self.named not in path or (
            self.type and self.type != dict(facts.properties).get(HIDDEN_TYPE, facts.type.name)
        ):
            return False
        return self.readable is None or self.covers(split_path(path))

    def covers(self, nodes: Sequence[str]) -> bool:
        """Whether the path with these nodes is readable."""
        return self.readable is None or any(_readable(text).matches(nodes) for text in self.readable)

    def sees(self, nodes: Sequence[str]) -> bool:
        """Whether something at or below these nodes is readable."""
        return self.readable is None or any(_readable(text).touches(nodes) for text in self.readable)


EVERYTHING = Choice()
SelectedSet = tuple[list[str], tuple[tuple[str, Facts], ...]]  # callers must not modify the list of devices


def group_by_set(series: Iterable[tuple[str, Facts, bool]]) -> list[SelectedSet]:
    by_device: dict[str, list[tuple[str, Facts]]] = {}
    for path, facts, _ in series:
        device, name = split_device(path)
        by_device.setdefault(device, []).append((name, facts._replace(tags=(), attributes=())))
    by_set: dict[tuple[tuple[str, Facts], ...], list[str]] = {}
    for device in sorted(by_device):
        by_set.setdefault(tuple(sorted(by_device[device])), []).append(device)
    return [(devices, measurements) for measurements, devices in by_set.items()]


class Selection:
    """`path`: of the storage group, whose node `root` is."""

    def __init__(self, path: str, root: Node, glob: Glob, choice: Choice = EVERYTHING) -> None:
        self._path = path
        self._root = root
        self._glob = glob
        self._choice = choice

    @cached_property
    def _nodes(self) -> tuple[str, ...]:
        return split_path(self._path)

    @cached_property
    def _state(self) -> int:
        return self._glob.after(self._nodes)

    @cached_property
    def _takes_all(self) -> bool:
        """Whether nothing is asked of a series but its path."""
        return structs.replace(self._choice, aliases=Aliases.WRITTEN) == EVERYTHING

    @cached_property
    def _by_alias(self) -> bool:
        last = Aliases.ALL if is_glob_node(self._glob.nodes[-1]) else Aliases.WRITTEN
        return self._choice.aliases >= last

    def _named_otherwise(self, node: Node, state: int) -> set[str]:
        """The children that match by their alias."""
        if not node.aliases or not self._by_alias:
            return set()
        found = node.aliases.items()
        return {real for alias, real in found if self._glob.accepts(self._glob.step(state, alias))}

    def _below(self, node: Node, state: int, *, inner: bool = False) -> Iterator[tuple[str, Node, int]]:
        """(name, child, state) of what may match at or below a child. An alias stands for its series alone.

        `inner`: only children that have some of their own.
        """
        children = node.children or {}
        same = self._glob.behind_any(state)
        if same is not None:
            interruption_point()
            if same:
                yield from ((name, child, same) for name, child in children.items() if child.children or not inner)
            return
        others = self._named_otherwise(node, state)
        names = self._glob.names(state)
        if names is None:
            interruption_point()
            wanted: Iterable[str] = children
        else:
            wanted = dict.fromkeys((*(name for name in names if name in children), *others))
        for name in wanted:
            if inner and not children[name].children:
                continue
            following = self._glob.step(state, name) | (self._glob.end if name in others else 0)
            if following:
                yield name, children[name], following

    def series(self, limit: int | None = None) -> Iterator[tuple[str, Facts, bool]]:
        """(path, facts, by alias) of all that match, parents before children, otherwise by path."""
        return islice(self._series(), limit)

    def _series(self) -> Iterator[tuple[str, Facts, bool]]:
        stack = [(self._path, self._root, self._state, False)]
        while stack:
            path, node, state, by_alias = stack.pop()
            if node.facts is not None and self._glob.accepts(state) and self._choice.takes(path, node.facts):
                yield path, node.facts, by_alias
            if node.children is None:
                continue
            aliases = bool(node.aliases)
            stack.extend(
                (f"{path}.{name}", child, following, aliases and not self._glob.accepts(self._glob.step(state, name)))
                for name, child, following in sorted(self._below(node, state), key=_name, reverse=True)
            )

    # --- numbers ------------------------------------------------------------------------------------------------------

    def count(self) -> int:
        """The number of series."""
        return self._count(self._root, self._state) if self._takes_all else sum(1 for _ in self._series())

    def _count(self, top: Node, state: int) -> int:
        count = 0
        stack = [(top, state)]
        while stack:
            node, state = stack.pop()
            own = node.facts is not None
            count += own and self._glob.accepts(state)
            if self._glob.takes_all_below(state):
                count += node.total - own
            else:
                stack.extend((child, following) for _, child, following in self._below(node, state))
        return count

    def count_by_level(self, level: int) -> dict[str, int]:
        """For each path of `level` + 1 nodes (root is level 0) the number of series at and below it."""
        length = level + 1
        if not self._takes_all:
            paths = (split_path(path) for path, _, _ in self._series())
            return dict(Counter(join_path(nodes[:length]) for nodes in paths if len(nodes) >= length))
        if length <= len(self._nodes):
            total = self.count()
            return {join_path(self._nodes[:length]): total} if total else {}
        tops = self._at_depth(length - len(self._nodes))
        found = ((path, self._count(node, state)) for path, node, state in tops)
        return {path: count for path, count in found if count}

    def _at_depth(self, depth: int) -> Iterator[tuple[str, Node, int]]:
        """The nodes so many levels below the storage group at or below which something may match."""
        stack = [(self._path, self._root, self._state, depth)]
        while stack:
            path, node, state, left = stack.pop()
            if not left:
                yield path, node, state
            else:
                stack.extend((f"{path}.{name}", child, at, left - 1) for name, child, at in self._below(node, state))

    # --- nodes --------------------------------------------------------------------------------------------------------

    def devices(self, limit: int | None = None) -> list[tuple[str, bool, str | None]]:
        """(path, whether it is aligned, its template) of nodes that match and have a series right below, in order."""
        found = ((path, _first_series(node)) for path, node in self._matching(inner=True) if self._choice.named in path)
        return sorted((path, *_of_device(facts)) for path, facts in found if facts is not None)[:limit]

    def nodes(self) -> list[tuple[str, str]]:
        """(path, TIMESERIES, DEVICE or INTERNAL) of all nodes below the storage group that match, in order."""
        found = [(path, _kind(node)) for path, node in self._matching() if node is not self._root]
        return sorted(found)

    def _matching(self, *, inner: bool = False) -> Iterator[tuple[str, Node]]:
        stack = [(self._path, self._nodes, self._root, self._state)]
        while stack:
            path, nodes, node, state = stack.pop()
            if self._glob.accepts(state):
                yield path, node
            for name, child, following in self._below(node, state, inner=inner):
                below = (*nodes, name)
                if self._choice.sees(below):
                    stack.append((f"{path}.{name}", below, child, following))

    def count_nodes(self, level: int) -> int:
        """How many nodes of a level below the storage group match, or have a matching one below them.

        For a level of the storage group's own path: 1 if any node below it matches.
        """
        depth = level + 1 - len(self._nodes)
        if self._choice.readable is not None:
            below = [split_path(path) for path, node in self._matching() if node is not self._root]
            return len({nodes[: level + 1] for nodes in below if len(nodes) > level})
        if depth > 0:
            return sum(self._any(node, state) for _, node, state in self._at_depth(depth))
        return int(any(self._any(child, state) for _, child, state in self._below(self._root, self._state)))

    def _any(self, top: Node, state: int) -> bool:
        stack = [(top, state)]
        while stack:
            node, state = stack.pop()
            if self._glob.accepts(state):
                return True
            stack.extend((child, following) for _, child, following in self._below(node, state))
        return False


def _name(found: tuple[str, Node, int]) -> str:
    return found[0]


def _first_series(node: Node) -> Facts | None:
    """A series right below; None where the node is no device."""
    return next((child.facts for child in (node.children or {}).values() if child.facts is not None), None)


def is_aligned(facts: Facts) -> bool:
    return any(key == HIDDEN_ALIGNED for key, _ in facts.properties)


def _of_device(facts: Facts) -> tuple[bool, str | None]:
    """What one of its series tells of a device: whether it is aligned, and its template."""
    return is_aligned(facts), dict(facts.properties).get(HIDDEN_TEMPLATE)


def _kind(node: Node) -> str:
    if node.facts is not None:
        return "TIMESERIES"
    return "INTERNAL" if _first_series(node) is None else "DEVICE"
