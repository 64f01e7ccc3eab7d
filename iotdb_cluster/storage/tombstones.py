"""Deletions: what they hide, and from which writes on."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import repeat
from operator import add
from typing import Any

import numpy as np

from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.columns import BoolArray, Column, Int64Array
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.storage.types import Position

_TOKEN = re.compile(r"\\.|\[\^?\]?(?:\\.|[^]\\])*\]|\(\?s:|.", re.DOTALL)  # of a regular expression
_LITERAL = re.compile(r"\\[^A-Za-z0-9]|[^][\\.^$*+?{}|()]")


@cached("tombstone_patterns", 4096)
def _compiled(pattern: str) -> re.Pattern[str]:
    return re.compile(pattern)


@cached("tombstone_patterns", 4096)
def _literal_ends(pattern: str) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return strings of which every match starts with one, and strings of which it ends with one."""
    alternatives: list[list[tuple[str, int]]] = [[]]  # of the whole pattern: each token with its nesting depth
    depth = 0
    for token in _TOKEN.findall(pattern):
        depth -= token == ")"
        if token == "|" and not depth:
            alternatives.append([])
        else:
            alternatives[-1].append((token, depth))
        depth += token.startswith("(")
    return tuple(map(_literal_start, alternatives)), tuple(map(_literal_end, alternatives))


def _unwrapped(tokens: list[tuple[str, int]]) -> list[tuple[str, int]]:
    """Return the content of an alternative that is a single `(?s:...)` without alternatives of its own, or nothing."""
    inner = tokens[1:-1] if tokens and tokens[0][0] == "(?s:" else []
    return [] if any(depth == 0 or (token, depth) == ("|", 1) for token, depth in inner) else inner


def _literal_end(tokens: list[tuple[str, int]]) -> str:
    """Return the last node with its dot, if it is literal."""
    end = ""
    for token, _ in reversed(_unwrapped(tokens)):
        if not _LITERAL.fullmatch(token):
            break
        end = token[-1] + end
        if token == r"\.":
            return end
    return ""


def _literal_start(tokens: list[tuple[str, int]]) -> str:
    if tokens and tokens[0][0] == "(?s:":
        tokens = _unwrapped(tokens)
    start = ""
    for token, _ in tokens:
        if not _LITERAL.fullmatch(token):
            return start[:-1] if token in "*?{" else start
        start += token[-1]
    return start


@dataclass(frozen=True, slots=True)
class Tombstone:
    """Hides, of the series whose "device.measurement" matches `pattern` whole (None: of all), the points with
    low <= time <= high that were written before it.

    `sequence` is its place among the writes of the running store; 0 where it was read from a manifest.
    """

    position: Position
    pattern: str | None
    low: int
    high: int
    sequence: int = 0

    def covers(self, path: str) -> bool:
        return self.pattern is None or _compiled(self.pattern).fullmatch(path) is not None

    def covers_each(self, devices: Iterable[str], measurement: str) -> BoolArray:
        """Return for each device whether its series of this measurement is covered."""
        pattern = _compiled("(?s:.*)" if self.pattern is None else self.pattern)
        paths = map(add, devices, repeat(f".{measurement}"))
        return np.fromiter(map(bool, map(pattern.fullmatch, paths)), np.bool_)

    @property
    def prefixes(self) -> tuple[str, ...]:
        """Every covered path starts with one of these strings."""
        return ("",) if self.pattern is None else _literal_ends(self.pattern)[0]

    def may_cover(self, measurement: str) -> bool:
        """Return False if the end of the pattern rules this measurement out for every device."""
        return self.pattern is None or f".{measurement}".endswith(_literal_ends(self.pattern)[1])

    def to_json(self) -> list[Any]:
        return [*self.position, self.pattern, self.low, self.high]

    @classmethod
    def from_json(cls, value: Sequence[Any]) -> Tombstone:
        epoch, index, pattern, low, high = value
        try:
            if pattern is not None:
                _compiled(pattern)
        except re.error as error:
            raise CorruptData(f"a tombstone has the pattern {pattern!r}: {error}") from error
        return cls((epoch, index), pattern, low, high)


class Ranges:
    """Disjoint ascending ranges of time, bounds inclusive."""

    __slots__ = ("highs", "lows")

    def __init__(self, ranges: Iterable[tuple[int, int]]) -> None:
        lows: list[int] = []
        highs: list[int] = []
        for low, high in sorted(ranges):
            if highs and low <= highs[-1]:
                highs[-1] = max(highs[-1], high)
            else:
                lows.append(low)
                highs.append(high)
        self.lows: Int64Array = np.array(lows, np.int64)
        self.highs: Int64Array = np.array(highs, np.int64)

    def __bool__(self) -> bool:
        return len(self.lows) > 0

    def touches(self, low: int, high: int) -> bool:
        """Whether any range meets [low, high]."""
        at = int(np.searchsorted(self.highs, low, "left"))
        return at < len(self.lows) and int(self.lows[at]) <= high

    def hides(self, low: int, high: int) -> bool:
        """Whether one range holds all of [low, high]."""
        at = int(np.searchsorted(self.lows, low, "right")) - 1
        return at >= 0 and int(self.highs[at]) >= high

    def within(self, low: int, high: int) -> list[tuple[int, int]]:
        """Return the parts of the ranges that are in [low, high]."""
        met = slice(self.highs.searchsorted(low), self.lows.searchsorted(high, "right"))
        return list(
            zip(np.maximum(self.lows[met], low).tolist(), np.minimum(self.highs[met], high).tolist(), strict=True)
        )

    def touch_each(self, lows: Int64Array, highs: Int64Array) -> BoolArray:
        """bool[n]: `touches` for each pair."""
        if not len(self.lows):
            return np.zeros(len(lows), np.bool_)
        at = np.searchsorted(self.highs, lows, "left")
        inside = np.minimum(at, len(self.lows) - 1)
        result: BoolArray = (at < len(self.lows)) & (self.lows[inside] <= highs)
        return result

    def mask(self, times: Int64Array) -> BoolArray:
        """bool[n]: which times are in a range."""
        if len(self.lows) == 1:
            inside: BoolArray = (times >= self.lows[0]) & (times <= self.highs[0])
            return inside
        return self.touch_each(times, times)

    def without(self, column: Column, times: Int64Array) -> Column:
        """Return the column with nulls at the times that are in a range."""
        dead = self.mask(times)
        return Column(column.type, column.values, column.mask() & ~dead) if dead.any() else column


NOTHING_DELETED = Ranges(())


def ranges_of(tombstones: Iterable[Tombstone], path: str) -> Ranges:
    """What these hide of a series ("device.measurement")."""
    found = [(stone.low, stone.high) for stone in tombstones if stone.covers(path)]
    return Ranges(found) if found else NOTHING_DELETED
