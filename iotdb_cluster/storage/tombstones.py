"""Tombstones, which record deletions, and the sets of time ranges that they hide."""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import compress, repeat
from operator import add
from typing import Any, NamedTuple

import numpy as np

from iotdb_cluster.common.cache import Cache, Memo, cached
from iotdb_cluster.common.columns import BoolArray, Column, Int64Array
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.sparse_columns import SparseColumn
from iotdb_cluster.common.table_paths import TABLE_PATH_PREFIX
from iotdb_cluster.storage.row_keys import RowKeys
from iotdb_cluster.storage.types import Position

ALL_SERIES = "(?s:.*)"
_TOKEN = re.compile(r"\\.|\[\^?\]?(?:\\.|[^]\\])*\]|\(\?s:|.", re.DOTALL)  # one token of a regular expression
_LITERAL = re.compile(r"\\[^A-Za-z0-9]|[^][\\.^$*+?{}|()]")

DEVICE_LISTS_BYTES_MAX = 32 * MIB  # per GiB of the node
_NAME_BYTES = 60
_DEVICE_START = "(?s:" + re.escape(TABLE_PATH_PREFIX)  # this and the next enclose the pattern for a table's device
_DEVICE_END = r'\.(?:"(?:[^"\\]|\\.)*"|[^."]+))'
_ESCAPED_LINES = re.compile(r"(?>[\w%:/,@=\n]+|\\[-.#+ ])*+")
_device_lists = Cache[str, list[str]]("tombstone_devices", bytes_max=DEVICE_LISTS_BYTES_MAX, grows=True)


def _listed_devices(pattern: str) -> list[str]:
    """Return the sorted devices of a table if a pattern has one alternative for all series of each, and else []."""
    if not pattern.startswith(_DEVICE_START) or not pattern.endswith(_DEVICE_END):
        return []
    if (devices := _device_lists.get(pattern)) is None:
        lines = pattern[len(_DEVICE_START) : -len(_DEVICE_END)].replace(f"{_DEVICE_END}|{_DEVICE_START}", "\n")
        names = lines.replace("\\", "").split("\n") if _ESCAPED_LINES.fullmatch(lines) and "\n" not in pattern else []
        devices = sorted(dict.fromkeys([TABLE_PATH_PREFIX + name for name in names]))
        _device_lists.put(pattern, devices, len(pattern) + len(lines) + _NAME_BYTES * (2 + len(devices)))
    return devices


def _is_listed(devices: list[str], device: str) -> bool:
    return devices[min(bisect_left(devices, device), len(devices) - 1)] == device


@cached("tombstone_patterns", 4096)
def _compile(pattern: str) -> re.Pattern[str]:
    return re.compile(pattern)


class _Literals(NamedTuple):
    """Literal texts of a regular expression, possibly empty. Every match has one of each kind."""

    prefixes: tuple[str, ...]
    inner_nodes: tuple[str, ...]  # without dots
    suffixes: tuple[str, ...]


@cached("tombstone_patterns", 4096)
def _literals(pattern: str) -> _Literals:
    alternatives: list[list[tuple[str, int]]] = [[]]  # top-level alternatives, as (token, nesting depth)
    depth = 0
    for token in _TOKEN.findall(pattern):
        depth -= token == ")"
        if token == "|" and not depth:
            alternatives.append([])
        else:
            alternatives[-1].append((token, depth))
        depth += token.startswith("(")
    return _Literals(*(tuple(map(find, alternatives)) for find in (_literal_start, _literal_node, _literal_end)))


def _unwrap(tokens: list[tuple[str, int]]) -> list[tuple[str, int]]:
    """Return the tokens inside a regular expression that is one `(?s:...)` group without alternatives, else []."""
    inner = tokens[1:-1] if tokens and tokens[0][0] == "(?s:" else []
    return [] if any(depth == 0 or (token, depth) == ("|", 1) for token, depth in inner) else inner


def _literal_end(tokens: list[tuple[str, int]]) -> str:
    """Return the last path node of a tokenized pattern, with its dot, or "" if that node is not literal."""
    end = ""
    for token, _ in reversed(_unwrap(tokens)):
        if not _LITERAL.fullmatch(token):
            break
        end = token[-1] + end
        if token == r"\.":
            return end
    return ""


def _literal_node(tokens: list[tuple[str, int]]) -> str:
    """Return the last literal path node between two dots of a tokenized pattern, or "" if there is none."""
    found = ""
    node = None  # the text since the last dot, while it is literal
    for token, depth in _unwrap(tokens):
        if depth > 1 or not _LITERAL.fullmatch(token):
            node = None
        elif token == r"\.":
            found = node or found
            node = ""
        elif node is not None:
            node += token[-1]
    return found


def _literal_start(tokens: list[tuple[str, int]]) -> str:
    if tokens and tokens[0][0] == "(?s:":
        tokens = _unwrap(tokens)
    start = ""
    for token, _ in tokens:
        if not _LITERAL.fullmatch(token):
            return start[:-1] if token in "*?{" else start
        start += token[-1]
    return start


@dataclass(frozen=True, slots=True)
class Tombstone:
    """A deletion of the points with low <= time <= high that were written before `position`.

    It applies to the series whose "device.measurement" fully matches `pattern`, or to all if that is None. `sequence`
    orders it among the shard's writes in this process, and is 0 if it was read from a manifest.

    With `rows`, it deletes only points of those rows, and its pattern tests only the measurement.
    """

    position: Position
    pattern: str | None
    low: int
    high: int
    sequence: int = 0
    rows: RowKeys | None = None

    @property
    def identity(self) -> tuple[Position, str | None, RowKeys | None]:
        """What distinguishes it from a shard's other tombstones. One log entry can add several with `rows`."""
        return self.position, self.pattern, self.rows

    @property
    def devices(self) -> list[str]:
        """The sorted devices of a table, if the pattern is a list of those. It is then never compiled."""
        return [] if self.pattern is None else _listed_devices(self.pattern)

    def may_overlap(self, other: Tombstone) -> bool:
        """Return False if no point can be hidden by both tombstones."""
        if other.low > self.high or other.high < self.low:
            return False
        own, others = self.devices, other.devices
        return not own or not others or (own[0] <= others[-1] and others[0] <= own[-1])

    def covers(self, path: str) -> bool:
        if devices := self.devices:
            return _is_listed(devices, path.rpartition(".")[0])
        return self.pattern is None or _compile(self.pattern).fullmatch(path) is not None

    def covers_each(self, devices: Sequence[str], measurement: str) -> BoolArray:
        """Return a mask of the devices whose series with this measurement matches the tombstone's pattern."""
        if listed := self.devices:
            return np.fromiter(map(_is_listed, repeat(listed), devices), np.bool_)
        pattern = ALL_SERIES if self.pattern is None else self.pattern
        # A DELETE by a later tag has no useful prefix, and a search costs far less than matching each path.
        text = "".join(devices) + measurement
        if not any(node in text for node in _literals(pattern).inner_nodes):
            return np.zeros(len(devices), np.bool_)
        paths = map(add, devices, repeat(f".{measurement}"))
        return np.fromiter(map(bool, map(_compile(pattern).fullmatch, paths)), np.bool_)

    @property
    def prefixes(self) -> tuple[str, ...]:
        """The literal prefixes of the pattern. Every matching path starts with one of them."""
        if devices := self.devices:
            return tuple([f"{device}." for device in devices])
        return ("",) if self.pattern is None else _literals(self.pattern).prefixes

    def may_cover(self, measurement: str) -> bool:
        """Return False if the end of the pattern rules this measurement out for every device."""
        if self.pattern is None or self.devices:
            return True
        return f".{measurement}".endswith(_literals(self.pattern).suffixes)

    def to_json(self) -> list[Any]:
        return [*self.position, self.pattern, self.low, self.high, *([] if self.rows is None else [self.rows.encoded])]

    @classmethod
    def from_json(cls, value: Sequence[Any]) -> Tombstone:
        epoch, index, pattern, low, high, *rows = value
        try:
            if pattern is not None and not _listed_devices(pattern):
                _compile(pattern)
        except re.error as error:
            raise CorruptData(f"a tombstone has the pattern {pattern!r}: {error}") from error
        return cls((epoch, index), pattern, low, high, 0, RowKeys.decode(rows[0]) if rows else None)


class TimeRangeSet:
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

    def with_times(self, times: Int64Array) -> TimeRangeSet:
        """Return a set that also has these timestamps."""
        times = np.unique(times[~self.mask(times)])
        united = TimeRangeSet(())
        united.lows = np.sort(np.concatenate((self.lows, times)))
        united.highs = np.sort(np.concatenate((self.highs, times)))
        return united

    def contains(self, low: int, high: int) -> bool:
        """Return whether a single range contains all of [low, high]."""
        index = int(np.searchsorted(self.lows, low, "right")) - 1
        return index >= 0 and int(self.highs[index]) >= high

    def within(self, low: int, high: int) -> list[tuple[int, int]]:
        """Return the parts of the ranges that are in [low, high]."""
        overlapping = slice(self.highs.searchsorted(low), self.lows.searchsorted(high, "right"))
        return list(
            zip(
                np.maximum(self.lows[overlapping], low).tolist(),
                np.minimum(self.highs[overlapping], high).tolist(),
                strict=True,
            )
        )

    def overlaps_each(self, lows: Int64Array, highs: Int64Array) -> BoolArray:
        """Return a mask of the intervals [lows[i], highs[i]] that overlap any range."""
        if not len(self.lows):
            return np.zeros(len(lows), np.bool_)
        index = np.searchsorted(self.highs, lows, "left")
        inside = np.minimum(index, len(self.lows) - 1)
        result: BoolArray = (index < len(self.lows)) & (self.lows[inside] <= highs)
        return result

    def contains_each(self, lows: Int64Array, highs: Int64Array) -> BoolArray:
        """Return a mask of the intervals [lows[i], highs[i]] that are inside one range. The set must not be empty."""
        index = self.lows.searchsorted(lows, "right") - 1
        return (index >= 0) & (self.highs[index] >= highs)

    def mask(self, times: Int64Array) -> BoolArray:
        """Return a mask of the timestamps that are inside any range."""
        if len(self.lows) == 1:
            inside: BoolArray = (times >= self.lows[0]) & (times <= self.highs[0])
            return inside
        return self.overlaps_each(times, times)

    def null_out(self, column: Column, times: Int64Array) -> Column:
        """Return the column with nulls at the times that are in a range. The times must ascend."""
        is_few = len(self.lows) < len(times)
        if is_few and np.array_equal(times.searchsorted(self.lows), times.searchsorted(self.highs, "right")):
            return column
        if isinstance(column, SparseColumn):
            (kept,) = (~self.mask(times[column.rows])).nonzero()
            return SparseColumn(column.type, column.count, column.rows[kept], column.cells[kept])
        deleted = self.mask(times)
        return column.masked(~deleted) if deleted.any() else column


NOTHING_DELETED = TimeRangeSet(())


def deleted_ranges(tombstones: Sequence[Tombstone], device: str, measurements: Iterable[str]) -> list[TimeRangeSet]:
    """Return the time ranges that tombstones delete from each of a device's series."""

    def ranges_of(covers: tuple[bool, ...]) -> TimeRangeSet:
        ranges: list[tuple[int, int]] = []
        single: list[Int64Array] = []
        for tombstone in compress(tombstones, covers):
            if tombstone.rows is None:
                ranges.append((tombstone.low, tombstone.high))
            elif len(times := tombstone.rows.times_of(device)):
                single.append(times)
        deleted = TimeRangeSet(ranges) if ranges else NOTHING_DELETED
        return deleted.with_times(np.concatenate(single)) if single else deleted

    by_tombstones = Memo(ranges_of)  # most series have the same
    paths = [f"{device}.{measurement}" for measurement in measurements]
    return [by_tombstones[tuple([tombstone.covers(path) for tombstone in tombstones])] for path in paths]
