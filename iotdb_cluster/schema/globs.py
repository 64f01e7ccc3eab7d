"""Path patterns of 0.13+ clients: a plain path matches only itself, `*` one node, and `**` one or more nodes.

A star within a node matches any text, as in `d*`, `*1` or `*a*`. Inside double quotes a star is literal.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.limits import PATH_CHARS_MAX, PATH_NODES_MAX
from iotdb_cluster.schema.paths import PathPattern, join_path, split_path

ANY = "*"
ANY_DEPTH = "**"


@cached("paths", 4_096)
def _node_pattern(node: str) -> re.Pattern[str]:
    return re.compile("(?s:" + ".*".join(map(re.escape, node.split("*"))) + ")")


def is_glob_node(node: str) -> bool:
    """Return whether a pattern node contains a wildcard."""
    return "*" in node and not node.startswith('"')


def _matches(pattern: str, node: str) -> bool:
    if not is_glob_node(pattern):
        return pattern == node
    return pattern in (ANY, ANY_DEPTH) or _node_pattern(pattern).fullmatch(node) is not None


@dataclass(frozen=True)
class Glob:
    """A path pattern with `*` and `**` wildcards, matched node by node.

    The matcher's *state* is a bit set of the pattern positions that the nodes read so far can reach. The path matches
    if bit n is set, where n is the number of nodes in the pattern.
    """

    nodes: tuple[str, ...]

    @classmethod
    def parse(cls, text: str) -> Glob:
        """Parse a path pattern. Raises CallerError if it is malformed."""
        return cls(split_path(text))

    def __str__(self) -> str:
        return join_path(self.nodes)

    @property
    def enclosing_pattern(self) -> PathPattern:
        """A 0.12 pattern that matches every path that this glob matches, and possibly more."""
        depth = self.nodes.index(ANY_DEPTH) if ANY_DEPTH in self.nodes else len(self.nodes)
        nodes = tuple(ANY if is_glob_node(node) else node for node in self.nodes[:depth])
        return PathPattern(nodes, prefix_stars=False)

    @property
    def v012_pattern(self) -> PathPattern | None:
        """The equivalent 0.12 pattern, which log entries can hold, or None if there is none."""
        nodes, below = self.nodes, self.nodes[-1] == ANY_DEPTH
        if below:
            nodes = (*nodes[:-1], ANY)
        if any("*" in node[:-1] and is_glob_node(node) for node in nodes):
            return None
        return PathPattern(nodes, below)

    def _state(self, nodes: Sequence[str]) -> int:
        """Return the bit set of pattern positions that a path reaches, or 0 if nothing at or below it can match."""
        state = 1
        for node in nodes:
            previous, state = state, 0
            for position, pattern in enumerate(self.nodes):
                if previous >> position & 1 and _matches(pattern, node):
                    state |= 2 << position | (1 << position if pattern == ANY_DEPTH else 0)
        return state

    def matches(self, path_nodes: Sequence[str]) -> bool:
        """Return whether the path with these nodes matches the pattern."""
        return bool(self._state(path_nodes) >> len(self.nodes))

    def includes(self, other_nodes: Sequence[str]) -> bool:
        """Return whether the pattern evidently matches every path that another one, given as its nodes, matches."""
        state = 1
        for node in other_nodes:
            previous, state = state, 0
            for position, pattern in enumerate(self.nodes):
                if not is_glob_node(node):
                    is_included = _matches(pattern, node)
                else:
                    is_included = pattern in (node, ANY_DEPTH) or (pattern == ANY and node != ANY_DEPTH)
                if previous >> position & 1 and is_included:
                    state |= 2 << position | (1 << position if pattern == ANY_DEPTH else 0)
        return bool(state >> len(self.nodes))

    def touches(self, prefix_nodes: Sequence[str]) -> bool:
        """Return whether the pattern can match a path at or below this prefix, such as a database or a device."""
        return self._state(prefix_nodes) != 0


def prefix_globs(prefix: PathPattern) -> list[str]:
    """Return disjoint globs that together match the same paths as a 0.12 prefix.

    The prefix must come from SQL, in which an unquoted node can have a star only at its end.
    """
    if any(is_glob_node(node) and not prefix.is_wildcard(node) for node in prefix.nodes):
        return []  # no name ends with a star
    return [prefix.text, *filter(None, [_extended(prefix, ANY_DEPTH, 1)])]


def glob_at_level(prefix: PathPattern, level: int) -> str | None:
    """Return the glob for the nodes of a level (root is 0) that a 0.12 prefix matches, or None if there can be none."""
    missing = level + 1 - len(prefix.nodes)
    return None if missing < 0 else _extended(prefix, ANY, missing)


def _extended(prefix: PathPattern, node: str, count: int) -> str | None:
    """Append a node `count` times, or return None if that exceeds the limits of a path."""
    if len(prefix.nodes) + count > PATH_NODES_MAX:
        return None
    text = prefix.text + f".{node}" * count
    return text if len(text) <= PATH_CHARS_MAX else None
