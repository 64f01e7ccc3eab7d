"""Patterns of the tree dialect (releases from 0.13 on): a path is itself alone, `*` one node, `**` one node or more.

A star within a node stands for any text: `d*`, `*1`, `*a*`. In double quotes a star is a star.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from iotdb_cluster.common.cache import cached
from iotdb_cluster.schema.paths import PathPattern, join_path, split_path

ANY = "*"
ANY_DEPTH = "**"


@cached("paths", 4_096)
def _node_pattern(node: str) -> re.Pattern[str]:
    return re.compile("(?s:" + ".*".join(map(re.escape, node.split("*"))) + ")")


def is_glob_node(node: str) -> bool:
    """Whether this node of a pattern matches more than itself."""
    return "*" in node and not node.startswith('"')


def _matches(pattern: str, node: str) -> bool:
    if not is_glob_node(pattern):
        return pattern == node
    return pattern in (ANY, ANY_DEPTH) or _node_pattern(pattern).fullmatch(node) is not None


@dataclass(frozen=True)
class Glob:
    """A pattern, matched node by node.

    A *state* is the set of places in the pattern that a path read so far may have reached, as bits; bit n, where n is
    the number of nodes, says that the path matches.
    """

    nodes: tuple[str, ...]

    @classmethod
    def parse(cls, text: str) -> Glob:
        """Raises CallerError where it is no path."""
        return cls(split_path(text))

    def __str__(self) -> str:
        return join_path(self.nodes)

    @property
    def reach(self) -> PathPattern:
        """A pattern of 0.12's form that matches all that this one does, and perhaps more."""
        depth = self.nodes.index(ANY_DEPTH) if ANY_DEPTH in self.nodes else len(self.nodes)
        nodes = tuple(ANY if is_glob_node(node) else node for node in self.nodes[:depth])
        return PathPattern(nodes, prefix_stars=False)

    @property
    def older(self) -> PathPattern | None:
        """The pattern of 0.12's form that matches the same, as the logs hold them; None where there is none."""
        nodes, below = self.nodes, self.nodes[-1] == ANY_DEPTH
        if below:
            nodes = (*nodes[:-1], ANY)
        if any("*" in node[:-1] and is_glob_node(node) for node in nodes):
            return None
        return PathPattern(nodes, below)

    def _state(self, nodes: Sequence[str]) -> int:
        """The state at this path; 0 where nothing can match any more."""
        state = 1
        for node in nodes:
            before, state = state, 0
            for at, pattern in enumerate(self.nodes):
                if before >> at & 1 and _matches(pattern, node):
                    state |= 2 << at | (1 << at if pattern == ANY_DEPTH else 0)
        return state

    def matches(self, path_nodes: Sequence[str]) -> bool:
        """Whether the path with these nodes matches."""
        return bool(self._state(path_nodes) >> len(self.nodes))

    def touches(self, prefix_nodes: Sequence[str]) -> bool:
        """Whether a path at or below this one can match: what a storage group or device must be asked."""
        return self._state(prefix_nodes) != 0
