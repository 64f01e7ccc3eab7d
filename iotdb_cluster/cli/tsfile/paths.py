"""Paths and patterns as Apache IoTDB writes them: special names are in double quotes (0.12, 0.13) or backquotes."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import takewhile

from iotdb_cluster.sql.names import node_named, unquote

_QUOTED = r'`(?:``|[^`])+`|"(?:[^"\\]|\\.)+"'
_NODE = re.compile(rf"(?:{_QUOTED})(?=\.|\Z)|[^.]+", re.DOTALL)
_is_quoted = re.compile(_QUOTED, re.DOTALL).fullmatch


def split_nodes(path: str) -> list[str]:
    """Split a path into its nodes, keeping their quotes."""
    return _NODE.findall(path) if "`" in path or '"' in path else path.split(".")


def name_of(node: str) -> str:
    """Remove the quotes of a node."""
    if not _is_quoted(node):
        return node
    return unquote(node) if node[0] == "`" else re.sub(r'\\(["\\])', r"\1", node[1:-1])


def names_of(path: str) -> tuple[str, ...]:
    return tuple(map(name_of, split_nodes(path)))


def internal_node(node: str) -> str:
    """Return a node in the form of `schema.paths`."""
    return node_named(name_of(node))


def internal_path(path: str) -> str:
    return ".".join(map(internal_node, split_nodes(path)))


def _is_literal(node: str) -> bool:
    return "*" not in node or _is_quoted(node) is not None


def _expression(node: str) -> str:
    if _is_literal(node):
        return re.escape(name_of(node))
    return ".+" if node == "**" else "[^\0]*".join(map(re.escape, re.split(r"\*+", node)))


class ApachePathPattern:
    """A path pattern of Apache IoTDB, in which `*` matches within one level and `**` one or more levels.

    `prefix` holds the names before the first wildcard.
    """

    __slots__ = ("_wildcards", "prefix", "text")

    def __init__(self, text: str) -> None:
        nodes = split_nodes(text)
        self.text = text
        self.prefix = tuple(map(name_of, takewhile(_is_literal, nodes)))
        rest = nodes[len(self.prefix) :]
        self._wildcards = re.compile("\0".join(map(_expression, rest)), re.DOTALL) if rest else None

    def matches(self, names: Sequence[str]) -> bool:
        size = len(self.prefix)
        if tuple(names[:size]) != self.prefix:
            return False
        if self._wildcards is None:
            return len(names) == size
        return len(names) > size and self._wildcards.fullmatch("\0".join(names[size:])) is not None

    def covers(self, names: Sequence[str]) -> bool:
        """Return whether the pattern matches the path or one of its ancestors."""
        return any(self.matches(names[:size]) for size in range(len(self.prefix), len(names) + 1))
