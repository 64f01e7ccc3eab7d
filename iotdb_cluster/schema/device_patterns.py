"""Patterns of both dialects, split into a pattern for devices and one for measurements.

A device pattern is evaluated on sorted lists of paths: its literal prefix by binary search, the rest by one regular
expression.
"""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import compress, repeat
from typing import NamedTuple

from iotdb_cluster.common.cache import cached
from iotdb_cluster.schema.globs import ANY_DEPTH, Glob, is_glob_node
from iotdb_cluster.schema.paths import PathPattern, split_path

COMPILED_MAX = 1_024  # cached regular expressions

type Pieces = tuple[str, ...]  # the literal parts of a node, around its stars
type Nodes = tuple[Pieces | None, ...]  # None matches one or more nodes
ANY_NODE: Pieces = ("", "")

_ABOVE_ALL = "\U0010ffff"
_END = r"(?:\.|\Z)"
_NODE = rf"(?:[^.]++{_END})"
# Names contain neither NUL nor a line feed, so NUL can replace the dots inside quotes.
_MASK = str.maketrans({".": "\0", "\0": "\n"})


def glob_nodes(glob: Glob) -> Nodes:
    return tuple(
        [
            None if node == ANY_DEPTH else tuple(node.split("*")) if is_glob_node(node) else (node,)
            for node in glob.nodes
        ]
    )


def prefix_nodes(pattern: PathPattern) -> tuple[Pieces, ...]:
    return tuple([(node[:-1], "") if pattern.is_wildcard(node) else (node,) for node in pattern.nodes])


def _node_regex(pieces: Pieces) -> str:
    first, *others = (re.escape(piece.translate(_MASK)) for piece in pieces)
    if not others:
        return first + _END
    if pieces == ANY_NODE:
        return _NODE
    middle = "".join(f"(?>[^.]*?{piece})" for piece in others[:-1])
    return f"(?=[^.]){first}{middle}[^.]*{others[-1]}{_END}"


@cached("device_patterns", COMPILED_MAX)
def _compile(nodes: Nodes, below: bool) -> re.Pattern[str]:
    """Compile pattern nodes into a regular expression for device paths.

    Atomic groups limit backtracking. They are safe because the earliest match of an inner part is the best.
    """
    parts = [""]
    for pieces in nodes:
        if pieces is None:
            parts.append("")
        else:
            parts[-1] += _node_regex(pieces)
    first, *others = parts
    middle = "".join(f"(?>{_NODE}+?{part})" for part in others[:-1])
    last = f"{_NODE}+{others[-1]}" if others else ""
    return re.compile(first + middle + last + (".*" if below else ""), re.DOTALL)


def _mask_quoted_dots(path: str) -> str:
    return ".".join([node.translate(_MASK) for node in split_path(path)]) if '"' in path else path


class NamePattern(NamedTuple):
    """A pattern for one measurement."""

    pieces: Pieces

    @property
    def literal(self) -> str | None:
        return self.pieces[0] if len(self.pieces) == 1 else None

    def matches(self, name: str) -> bool:
        if len(self.pieces) == 1:
            return name == self.pieces[0]
        return self.pieces == ANY_NODE or bool(_compile((self.pieces,), False).fullmatch(name.translate(_MASK)))


ANY_NAME = NamePattern(ANY_NODE)


class DevicePattern(NamedTuple):
    """A pattern for device paths: a literal `prefix`, the nodes in `rest` and, if `below`, any further nodes."""

    prefix: str
    rest: Nodes
    below: bool

    @classmethod
    def of(cls, nodes: Nodes, below: bool = False) -> DevicePattern:
        if nodes and nodes[-1] is None:
            nodes, below = (*nodes[:-1], ANY_NODE), True
        literal: list[str] = []
        for pieces in nodes:
            if pieces is None or len(pieces) > 1:
                break
            literal += pieces
        return cls(".".join(literal), nodes[len(literal) :], below)

    def bounds(self) -> tuple[str, str]:
        """Return (low, high) such that low <= path < high for every matching path."""
        if self.rest or self.below:
            low, high = self._descendant_bounds()
            return (low if self.rest else self.prefix), high
        return self.prefix, self.prefix + "\0"

    def _descendant_bounds(self) -> tuple[str, str]:
        start = self.prefix + "." if self.prefix else ""
        if self.rest and self.rest[0] is not None:
            start += self.rest[0][0]
        return start, start + _ABOVE_ALL

    def positions(self, paths: list[str]) -> Sequence[int]:
        """Return the ascending indexes of the matching paths in a sorted list."""
        exact = range(0)
        if not self.rest:
            index = bisect_left(paths, self.prefix)
            exact = range(index, index + (paths[index : index + 1] == [self.prefix]))
            if not self.below:
                return exact
        low, high = self._descendant_bounds()
        span = range(bisect_left(paths, low), bisect_left(paths, high))
        if not self.rest:
            return [*exact, *span] if exact else span
        first = self.rest[0]
        if not span or (self.below and len(self.rest) == 1 and first is not None and first[1:] == ("",)):
            return span
        return self._match_by_regex(paths[span.start : span.stop], span)

    def _match_by_regex(self, paths: list[str], span: range) -> Sequence[int]:
        text = "\n".join(paths)
        if not all(piece in text for pieces in self.rest for piece in pieces or ()):
            return ()
        if '"' in text:
            paths = list(map(_mask_quoted_dots, paths))
        elif self.rest == (ANY_NODE,) and self.prefix and text.count(".") == len(paths) * (self.prefix.count(".") + 1):
            return span  # all are children of the prefix
        skipped = len(self.prefix) + 1 if self.prefix else 0
        matching = list(compress(span, map(_compile(self.rest, self.below).fullmatch, paths, repeat(skipped))))
        return span if len(matching) == len(span) else matching


def split_series_pattern(nodes: Nodes) -> tuple[DevicePattern, NamePattern]:
    """Return the patterns that the device and the measurement of a matching series satisfy."""
    last = nodes[-1]
    return DevicePattern.of(nodes[:-1], below=last is None), ANY_NAME if last is None else NamePattern(last)


def split_prefix_pattern(pattern: PathPattern) -> list[tuple[DevicePattern, NamePattern]]:
    """Split a 0.12 pattern into up to two (device pattern, measurement pattern) pairs with disjoint devices."""
    nodes = prefix_nodes(pattern)
    alternatives = [split_series_pattern(nodes)] if nodes else []
    if pattern.below:
        alternatives.append((DevicePattern.of(nodes, below=True), ANY_NAME))
    return alternatives


def named_devices(patterns: Sequence[PathPattern]) -> list[str] | None:
    """Return the sorted devices of a table that these patterns name, or None unless each is one whole device."""
    devices = [pattern.table_device for pattern in patterns]
    return sorted(dict.fromkeys(filter(None, devices))) if all(devices) else None


def devices_reached(pattern: PathPattern, paths: list[str]) -> list[str]:
    """Return the devices among the sorted `paths` that can have a series matching the pattern."""
    if (device := pattern.table_device) is not None:
        return paths[bisect_left(paths, device) : bisect_right(paths, device)]
    return [paths[position] for devices, _ in split_prefix_pattern(pattern) for position in devices.positions(paths)]


def group_by_ancestor(paths: list[str], length: int) -> Iterator[tuple[str, int, slice]]:
    """Group sorted paths by their first `length` nodes. Yield (ancestor, its node count, slice of `paths`).

    An ancestor that is itself in `paths` is yielded for itself and again for its descendants.
    """
    start = 0
    while start < len(paths):
        path, stop = paths[start], start + 1
        nodes = split_path(path) if '"' in path else path.split(".")
        if len(nodes) > length:
            path = ".".join(nodes[:length])
            stop = bisect_left(paths, path + "/", start)
        yield path, min(len(nodes), length), slice(start, stop)
        start = stop
