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

ROOT = "root"
_ANY_NODE = r'(?:"(?:[^"\\]|\\.)*"|[^."]+)'
_CJK = "\u2e80-\u9fff"
_SERIES_NODE = re.compile(rf"[A-Za-z0-9{_CJK}/ ,:@#$%&{{}}()*=?!~\[\]\-+_]+")
_STORAGE_GROUP_NODE = re.compile(rf"[\w\-{_CJK}]+")
_RESERVED = frozenset({"time", "timestamp"})
_ONE_NODE = re.compile(_ANY_NODE, re.DOTALL)
_FILLED_NODE = r'(?:"(?>[^"\\]++|\\.)++"|[^."]++)'
_is_path = re.compile(rf"{_FILLED_NODE}(?>\.{_FILLED_NODE})*+", re.DOTALL).fullmatch
_PLAIN_NODE = rf'(?:(?!(?i:time|timestamp)(?:\.|\Z)){_SERIES_NODE.pattern[:-1]}{{1,200}}+(?<!\*)|"[^"\\\n\0]{{1,200}}")'
# Quick tests for the usual names: a plain device and a plain measurement always form a legal series path.
is_plain_device = re.compile(rf"{ROOT}(?:\.{_PLAIN_NODE}){{1,100}}").fullmatch
is_plain_measurement = re.compile(_PLAIN_NODE).fullmatch


def illegal_path(path: str, reason: str = "") -> CallerError:
    """315 "<path> is not a legal path", behind `reason` where one is given (a sentence with its full stop)."""
    return CallerError(Status.PATH_ILLEGAL, f"{reason} {path} is not a legal path".lstrip())


def _malformed_path(path: str) -> CallerError:
    """400: what a real server answers to text in a typed call that is no path at all (`root..x`)."""
    return CallerError(Status.EXECUTE_STATEMENT_ERROR, f"{path} is not a legal path", detailed_code=509)


def path_does_not_exist(*paths: str) -> CallerError:
    """304 "Path [<p1> ... <pn>] does not exist"."""
    return CallerError(Status.TIMESERIES_NOT_EXIST, f"Path [{' '.join(paths)}] does not exist")


def split_path(path: str) -> tuple[str, ...]:
    """The nodes of a path or pattern; 400 where a node is empty or a quote is open, 315 where a bound is passed."""
    if '"' in path:
        if not _is_path(path):
            raise _malformed_path(path)
        nodes = tuple(_ONE_NODE.findall(path))
    else:
        nodes = tuple(path.split("."))
        if "" in nodes:
            raise _malformed_path(path)
    if len(nodes) > limits.PATH_NODES_MAX or len(path) > limits.PATH_CHARS_MAX:
        raise illegal_path(path[:200], f"A path can have at most {limits.PATH_NODES_MAX} nodes.")
    return nodes


def join_path(nodes: Sequence[str]) -> str:
    """The inverse of `split_path`."""
    return ".".join(nodes)


def split_device(path: str) -> tuple[str, str]:
    """(device, measurement) of a series' path; 315 where it has no device."""
    if not path.endswith('"'):
        device, _, measurement = path.rpartition(".")
    else:
        nodes = split_path(path)
        device, measurement = ".".join(nodes[:-1]), nodes[-1]
    if not device or not measurement:
        raise illegal_path(path)
    return device, measurement


def parent_path(path: str) -> str:
    """The path without its last node, "" for a path of one node."""
    return ".".join(split_path(path)[:-1])


def check_series_path(path: str) -> tuple[str, ...]:
    """The nodes of a path under which a series may be created; 315 with the original's texts otherwise."""
    nodes = split_path(path)
    if nodes[0] != ROOT or len(nodes) < 3:
        raise illegal_path(path)
    _check_series_nodes(path, nodes[1:])
    return nodes


def is_node(name: str) -> bool:
    """Whether the text is exactly one node."""
    return _ONE_NODE.fullmatch(name) is not None


def check_measurement(name: str) -> None:
    """315 where the name of a measurement is more than one node."""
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
    if node.endswith("*"):  # a wildcard: who deletes by this name would delete others
        return False
    return node.lower() not in _RESERVED and _SERIES_NODE.fullmatch(node) is not None


def check_storage_group_path(path: str) -> tuple[str, ...]:
    """The nodes of a path that may become a storage group; 315 with the original's texts otherwise."""
    nodes = split_path(path)
    if nodes[0] != ROOT or len(nodes) < 2:
        raise illegal_path(path)
    if not all(_STORAGE_GROUP_NODE.fullmatch(node) for node in nodes):
        raise illegal_path(path, "The storage group name can only be characters, numbers and underscores.")
    return nodes


def storage_group_for(device_nodes: Sequence[str], level: int = 1) -> str:
    """The path of the storage group that automatic creation makes for a device: its nodes up to `level` (root is 0).

    315 where the device is not that deep, or where those nodes make no storage group.
    """
    if len(device_nodes) <= level:
        raise illegal_path(join_path(device_nodes))
    path = join_path(device_nodes[: level + 1])
    check_storage_group_path(path)
    return path


def _node_matches(pattern: str, node: str, prefix_stars: bool) -> bool:
    if pattern == node or pattern == "*":
        return True
    return prefix_stars and pattern.endswith("*") and node.startswith(pattern[:-1])


@dataclass(frozen=True, slots=True)
class PathPattern:
    """A pattern over paths, as the module says.

    `below`: whether deeper paths match too (the semantics of 0.12); False matches paths of exactly this many nodes.
    `prefix_stars`: whether `d*` is a wildcard; some statements of 0.12 know `*` alone.
    """

    nodes: tuple[str, ...]
    below: bool = True
    prefix_stars: bool = True

    @classmethod
    def parse(cls, text: str, *, below: bool = True, prefix_stars: bool = True) -> PathPattern:
        """From text; 315 where it is no path, or holds `**`, which this version does not know."""
        nodes = split_path(text)
        if "**" in nodes:
            raise illegal_path(text, "The wildcard ** is not supported.")
        return cls(nodes, below, prefix_stars)

    @classmethod
    def exact(cls, path: str) -> PathPattern:
        """Matches the path alone (where its nodes hold no wildcard)."""
        return cls(split_path(path), below=False)

    @property
    def text(self) -> str:
        return ".".join(self.nodes)

    @property
    def reach(self) -> PathPattern:
        """As `Glob.reach`."""
        return self

    def __str__(self) -> str:
        return self.text

    @property
    def has_wildcard(self) -> bool:
        return any(self.is_wildcard(node) for node in self.nodes)

    def is_wildcard(self, node: str) -> bool:
        """Whether this node of the pattern matches more than itself."""
        return node == "*" or (self.prefix_stars and node.endswith("*"))

    @property
    def literal_prefix(self) -> tuple[str, ...]:
        """The nodes before the first wildcard."""
        for at, node in enumerate(self.nodes):
            if self.is_wildcard(node):
                return self.nodes[:at]
        return self.nodes

    def matches(self, path_nodes: Sequence[str]) -> bool:
        """Whether the path with these nodes matches."""
        return len(path_nodes) >= len(self.nodes) and self.touches(path_nodes)

    def touches(self, prefix_nodes: Sequence[str]) -> bool:
        """Whether a path at or below this one can match: what a storage group or device must be asked."""
        if not self.below and len(prefix_nodes) > len(self.nodes):
            return False
        return all(
            _node_matches(mine, node, self.prefix_stars) for mine, node in zip(self.nodes, prefix_nodes, strict=False)
        )

    def regex(self) -> str:
        """A regular expression (of `re`) that fullmatches the texts of exactly those paths that match."""
        parts = []
        for node in self.nodes:
            if node == "*":
                parts.append(_ANY_NODE)
            elif self.prefix_stars and node.endswith("*"):
                parts.append(re.escape(node[:-1]) + r'[^."]*')
            else:
                parts.append(re.escape(node))
        return "(?s:" + r"\.".join(parts) + (r"(?:\..+)?" if self.below else "") + ")"
