"""Paths of series and devices, patterns over them, and the rules for names.

A path is text: nodes joined by '.'. A node in double quotes keeps its quotes as part of its name and may hold dots;
within it a backslash keeps the next quote from ending it. The first node of every path is "root".

A pattern has the prefix semantics of 0.12: it matches every path whose first nodes match the pattern's nodes one by
one, so a short pattern matches everything below it. A node `*` matches any one node, a node that ends with `*` every
node that begins with the text before it.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from iotdb_cluster.common import limits
from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.table_paths import is_table_path

ROOT = "root"
_ANY_NODE = r'(?:"(?:[^"\\]|\\.)*"|[^."]+)'
_CJK = "\u2e80-\u9fff"
_SERIES_NODE = re.compile(rf"[A-Za-z0-9{_CJK}/ ,:@#$%&{{}}()*=?!~\[\]\-+_]+")
_DATABASE_NODE = re.compile(rf"[\w\-{_CJK}]+")
_RESERVED = frozenset({"time", "timestamp"})
_ONE_NODE = re.compile(_ANY_NODE, re.DOTALL)
_FILLED_NODE = r'(?:"(?>[^"\\]++|\\.)++"|[^."]++)'
_is_path = re.compile(rf"{_FILLED_NODE}(?>\.{_FILLED_NODE})*+", re.DOTALL).fullmatch
_PLAIN_NODE = rf'(?:(?!(?i:time|timestamp)(?:\.|\Z)){_SERIES_NODE.pattern[:-1]}{{1,200}}+(?<!\*)|"[^"\\\n\0]{{1,200}}")'
# Fast tests for common names: a plain device and a plain measurement always form a legal series path.
is_plain_device = re.compile(rf"{ROOT}(?:\.{_PLAIN_NODE}){{1,100}}").fullmatch
is_plain_measurement = re.compile(_PLAIN_NODE).fullmatch


def illegal_path(path: str, reason: str = "") -> CallerError:
    """Return the error (315) for an illegal path. `reason`, a full sentence, is put before the message."""
    return CallerError(Status.PATH_ILLEGAL, f"{reason} {path} is not a legal path".lstrip())


def _malformed_path(path: str) -> CallerError:
    """Return the error (400) that Apache IoTDB gives for an unparsable path in an RPC, such as `root..x`."""
    return CallerError(Status.EXECUTE_STATEMENT_ERROR, f"{path} is not a legal path", detailed_code=509)


def path_does_not_exist(*paths: str) -> CallerError:
    """Return the error (304) for paths that do not exist."""
    return CallerError(Status.TIMESERIES_NOT_EXIST, f"Path [{' '.join(paths)}] does not exist")


def split_path(path: str) -> tuple[str, ...]:
    """Split a path or pattern into its nodes.

    Raises CallerError: 400 for an empty node or an unclosed quote, and 315 if the path is too long.
    """
    if '"' in path:
        if not _is_path(path):
            raise _malformed_path(path)
        nodes = tuple(_ONE_NODE.findall(path))
    else:
        nodes = tuple(path.split("."))
        if "" in nodes:
            raise _malformed_path(path)
    if len(nodes) > limits.PATH_NODES_MAX:
        raise illegal_path(path[:200], f"A path can have at most {limits.PATH_NODES_MAX} nodes.")
    if len(path) > limits.PATH_CHARS_MAX:
        raise illegal_path(path[:200], f"A path can have at most {limits.PATH_CHARS_MAX} characters.")
    return nodes


def join_path(nodes: Sequence[str]) -> str:
    """Join nodes into a dotted path."""
    return ".".join(nodes)


def split_device(path: str) -> tuple[str, str]:
    """Split a series path into (device, measurement). Raises CallerError (315) if either is missing."""
    if not path.endswith('"'):
        device, _, measurement = path.rpartition(".")
    else:
        nodes = split_path(path)
        device, measurement = ".".join(nodes[:-1]), nodes[-1]
    if not device or not measurement:
        raise illegal_path(path)
    return device, measurement


def parent_path(path: str) -> str:
    """Return a path without its last node, or "" if it has only one."""
    return ".".join(split_path(path)[:-1])


def check_series_path(path: str) -> tuple[str, ...]:
    """Validate the path of a new series and return its nodes. Raises 315 with Apache IoTDB's messages."""
    nodes = split_path(path)
    if nodes[0] != ROOT or len(nodes) < 3:
        raise illegal_path(path)
    _check_series_nodes(path, nodes[1:])
    return nodes


def is_node(name: str) -> bool:
    """Return whether a name is exactly one path node."""
    return _ONE_NODE.fullmatch(name) is not None


def check_measurement(name: str) -> None:
    """Check that a measurement name is a single path node, or raise CallerError (315)."""
    if len(split_path(name)) > 1:
        raise illegal_path(name, 'A measurement must be a single name; to include dots, use double quotes: "a.b".')


def _check_series_nodes(path: str, nodes: Sequence[str]) -> None:
    for node in nodes:
        if not _is_series_node(node):
            if node.lower() in _RESERVED:
                raise illegal_path(path)
            raise illegal_path(path, "The timeseries name contains unsupported character.")


@cached("paths", 65_536)
def _is_series_node(node: str) -> bool:
    if node.startswith('"'):
        return "\n" not in node and "\x00" not in node
    if node.endswith("*"):  # a wildcard: deleting by this name would delete other series too
        return False
    return node.lower() not in _RESERVED and _SERIES_NODE.fullmatch(node) is not None


def check_database_path(path: str) -> tuple[str, ...]:
    """Validate the path of a new database and return its nodes. Raises 315 with Apache IoTDB's messages."""
    nodes = split_path(path)
    if nodes[0] != ROOT or len(nodes) < 2:
        raise illegal_path(path)
    if not all(_DATABASE_NODE.fullmatch(node) for node in nodes):
        raise illegal_path(path, "The storage group name can only be characters, numbers and underscores.")
    return nodes


def database_for(device_nodes: Sequence[str], level: int = 1) -> str:
    """Return the path of the database to create automatically for a device: its nodes up to `level` (root is 0).

    Raises CallerError (315) if the device's path is too short, or the result is not a valid database path.
    """
    if len(device_nodes) <= level:
        raise illegal_path(join_path(device_nodes))
    path = join_path(device_nodes[: level + 1])
    check_database_path(path)
    return path


def _node_matches(pattern: str, node: str, prefix_stars: bool) -> bool:
    if pattern == node or pattern == "*":
        return True
    return prefix_stars and pattern.endswith("*") and node.startswith(pattern[:-1])


@dataclass(frozen=True, slots=True)
class PathPattern:
    """A path pattern of 0.12, which by default also matches everything below the paths that it names.

    If `below` is false, only paths with exactly as many nodes match. If `prefix_stars` is false, `d*` is not a
    wildcard, because some statements of 0.12 support only a plain `*`.
    """

    nodes: tuple[str, ...]
    below: bool = True
    prefix_stars: bool = True

    @classmethod
    def parse(cls, text: str, *, below: bool = True, prefix_stars: bool = True) -> PathPattern:
        """Parse a 0.12 pattern. Raises CallerError if it is malformed or contains `**`, which 0.12 lacks."""
        nodes = split_path(text)
        if "**" in nodes:
            raise illegal_path(text, "The wildcard ** is not supported.")
        return cls(nodes, below, prefix_stars)

    @classmethod
    def exact(cls, path: str) -> PathPattern:
        """Return a pattern that matches `path` but nothing below it. Wildcards in the path still apply."""
        return cls(split_path(path), below=False)

    @property
    def text(self) -> str:
        return ".".join(self.nodes)

    @property
    def enclosing_pattern(self) -> PathPattern:
        """The pattern itself, so that callers can get an enclosing 0.12 pattern from either pattern class."""
        return self

    def __str__(self) -> str:
        return self.text

    @property
    def has_wildcard(self) -> bool:
        return any(self.is_wildcard(node) for node in self.nodes)

    @property
    def table_device(self) -> str | None:
        """The path of a table's device, if the pattern matches exactly all series of that one device."""
        path = ".".join(self.nodes[:-1])
        return path if is_table_path(path) and not self.below and self.nodes[-1] == "*" and "*" not in path else None

    def is_wildcard(self, node: str) -> bool:
        """Return whether a node is a wildcard under this pattern's rules."""
        return node == "*" or (self.prefix_stars and node.endswith("*"))

    @property
    def literal_prefix(self) -> tuple[str, ...]:
        """The nodes before the first wildcard."""
        for index, node in enumerate(self.nodes):
            if self.is_wildcard(node):
                return self.nodes[:index]
        return self.nodes

    def matches(self, path_nodes: Sequence[str]) -> bool:
        """Return whether the path with these nodes matches the pattern."""
        return len(path_nodes) >= len(self.nodes) and self.touches(path_nodes)

    def touches(self, prefix_nodes: Sequence[str]) -> bool:
        """Return whether the pattern can match a path at or below this prefix, such as a database or a device."""
        if not self.below and len(prefix_nodes) > len(self.nodes):
            return False
        return all(
            _node_matches(pattern_node, node, self.prefix_stars)
            for pattern_node, node in zip(self.nodes, prefix_nodes, strict=False)
        )

    def regex(self) -> str:
        """Return a regular expression for `re.fullmatch` that accepts exactly the matching paths."""
        if (device := self.table_device) is not None:  # the same text, faster
            return rf"(?s:{re.escape(device)}\.{_ANY_NODE})"
        parts = []
        for node in self.nodes:
            if node == "*":
                parts.append(_ANY_NODE)
            elif self.prefix_stars and node.endswith("*"):
                parts.append(re.escape(node[:-1]) + r'[^."]*')
            else:
                parts.append(re.escape(node))
        return "(?s:" + r"\.".join(parts) + (r"(?:\..+)?" if self.below else "") + ")"
