"""Bounded records of which devices have changed at which times, for the trackers of materialized views.

Devices are named by *selectors*. A selector is a path in which `*` stands for any node, and selects the devices at or
below it. Replicas must agree, so no result here may depend on the order of a set.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

import msgspec
import numpy as np

from iotdb_cluster.common.blocks import Block, device_numbers, span_of, times_of
from iotdb_cluster.common.columns import Int64Array, pick
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.time_ranges import Intervals, coarsen, covers, subtract, unite
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.data.changed_ranges import merge_ranges, occupied_cells
from iotdb_cluster.schema import PathPattern, split_path

SELECTOR_CHARS_MAX = tunable(200_000, tests=(0, 300), tiny_views=100)  # in one list of changes
CHANGES_MAX = tunable(48, tests=(1,), tiny_views=3)  # in one list
CHANGE_RANGES_MAX = tunable(64, tiny_views=2)
PARENTS_MAX = tunable(16, tiny_views=1)  # that replace the selectors of a change; with more, it applies to all devices
BLOCK_CHANGES_MAX = tunable(8, tiny_views=2)  # into which the devices of one block are divided
BLOCK_DEVICES_MAX = 20_000  # more count as all devices, because comparing their names would block the event loop
ANY_NODE = "*"


class DeviceChange(msgspec.Struct):
    """A record that the selected devices may have changed at these times. `chars` is the length of all selectors."""

    times: Intervals
    selectors: set[str]
    chars: int

    @classmethod
    def of(cls, times: Intervals, selectors: Iterable[str]) -> DeviceChange:
        distinct = set(selectors)
        return cls(times, distinct, sum(map(len, distinct)))

    def absorb(self, times: Intervals, selectors: set[str]) -> None:
        if times != self.times:
            self.times = coarsen(unite([self.times, times]), CHANGE_RANGES_MAX)
        added = selectors - self.selectors
        self.selectors |= added
        self.chars += sum(map(len, added))


def selector_of(pattern: PathPattern) -> str:
    """Return a selector of all devices that can have a series which matches a pattern."""
    pattern = pattern.enclosing_pattern
    nodes = pattern.nodes[:-1] or pattern.nodes  # the last node may be a measurement
    return ".".join(ANY_NODE if pattern.is_wildcard(node) else node for node in nodes)


# --- lists of changes -------------------------------------------------------------------------------------------------


def add_change(changes: list[DeviceChange], common: Intervals, times: Intervals, selectors: Iterable[str]) -> Intervals:
    """Add to a list of changes within its limits.

    `common` are the times at which all devices count as changed. Return them, with those that did not fit in the list.
    """
    if _covers_all(common, times):
        return common
    added = set(selectors)
    first, last = times[0][0], times[-1][1]
    for change in changes:
        if not added.isdisjoint(change.selectors) and covers(change.times, first, last):
            added = added - change.selectors
    if not added:
        return common

    similar = next((item for item in reversed(changes) if item.times == times or item.selectors == added), None)
    if similar is None:
        changes.append(DeviceChange.of(coarsen(times, CHANGE_RANGES_MAX), added))
    else:
        similar.absorb(times, added)

    if len(changes) > CHANGES_MAX:
        _merge_smallest(changes)
    while sum([change.chars for change in changes]) > SELECTOR_CHARS_MAX:
        common = _shrink_largest(changes, common)
    return common


def without_times(changes: Iterable[DeviceChange], removed: Intervals) -> list[DeviceChange]:
    remaining = ((merge_ranges(subtract(change.times, removed)), change) for change in changes)
    return [DeviceChange(times, change.selectors, change.chars) for times, change in remaining if times]


def _covers_all(ranges: Intervals, times: Intervals) -> bool:
    return all(covers(ranges, low, high) for low, high in times)


def _merge_smallest(changes: list[DeviceChange]) -> None:
    """Merge the smaller half of the changes in pairs that are close in time."""
    changes.sort(key=lambda change: change.chars)
    count = 2 * max(1, len(changes) // 4)
    smallest = sorted(changes[:count], key=lambda change: change.times)
    for kept, merged in zip(smallest[::2], smallest[1::2], strict=True):
        kept.absorb(merged.times, merged.selectors)
    changes[:count] = smallest[::2]


def _shrink_largest(changes: list[DeviceChange], common: Intervals) -> Intervals:
    """Make the change with the most selectors coarser by one step, and return the new `common` times."""
    changes.sort(key=lambda change: change.chars)
    largest = changes.pop()

    # A gateway that catches up names the same devices at many times.
    for other in reversed(changes):
        if 2 * len(other.selectors & largest.selectors) > len(largest.selectors):
            other.absorb(largest.times, largest.selectors)
            return common

    if (parents := _parents(largest.selectors)) is not None:
        changes.append(DeviceChange.of(largest.times, parents))
        return common

    common = merge_ranges(common, largest.times)
    changes[:] = [change for change in changes if not _covers_all(common, change.times)]
    return common


def _parents(selectors: set[str]) -> set[str] | None:
    """Return the selectors, one level shorter. Return None if they are many, or select a whole database."""
    if len(set(map(_parent, islice(selectors, 8 * PARENTS_MAX)))) > 2 * PARENTS_MAX:
        return None  # as below, whichever selectors the sample has
    children = Counter(map(_parent, selectors))
    # A site that an earlier step has made a selector stays one while further devices of it arrive.
    kept = selectors.intersection(children)
    parents = kept.union(children - Counter(map(_parent, kept)))
    return parents if len(parents) <= PARENTS_MAX and all(parent.count(".") > 1 for parent in parents) else None


def _parent(selector: str) -> str:
    return ".".join(split_path(selector)[:-1]) if '"' in selector else selector.rpartition(".")[0]


# --- the changes that rows make ---------------------------------------------------------------------------------------


class ChangeGrid(NamedTuple):
    """The resolution of recorded rows. A range begins at a multiple of `step`, and ends with a cell of `width`.

    Its start shows which part of a window is unchanged, and its end already covers the rows that usually follow.
    """

    width: int
    origin: int
    step: int

    def ranges(self, times: Int64Array) -> Intervals:
        cells = occupied_cells(times, int(times.min()), int(times.max()), self.width, self.origin)
        firsts = np.full(len(cells), INT64_MAX)
        np.minimum.at(firsts, np.array([high for _, high in cells]).searchsorted(times), times)
        return tuple(map(self.trimmed, cells, firsts.tolist()))

    def trimmed(self, cells: tuple[int, int], first_time: int) -> tuple[int, int]:
        return max(cells[0], first_time - first_time % self.step), cells[1]


def block_changes(block: Block, common: Intervals, grid: ChangeGrid) -> Iterator[tuple[Intervals, Sequence[str]]]:
    """Yield times and devices that together cover the rows of a non-empty block, except those at `common` times."""
    low, high = span_of(block)
    if covers(common, low, high):
        return
    names = block.devices.names
    if high - low <= (grid.width if len(names) == 1 else min(grid.width, grid.step)):
        (cells,) = occupied_cells(times_of(block), low, high, grid.width, grid.origin)
        yield (grid.trimmed(cells, low),), names
        return

    times = times_of(block).astype(np.int64)
    names, devices = device_numbers(block)
    if common:
        lows, highs = np.array(common).T
        is_new = lows.searchsorted(times, "right") == highs.searchsorted(times, "left")
        times, devices = times[is_new], devices[is_new]
    if not len(times):
        return

    earliest = np.full(len(names), INT64_MAX)
    np.minimum.at(earliest, devices, times)
    present = np.flatnonzero(np.bincount(devices))
    cuts = _cuts(np.sort(earliest[present]), grid.step)
    cohorts = cuts.searchsorted(earliest, "right")
    for cohort in range(len(cuts) + 1):
        is_member = cohorts == cohort
        yield grid.ranges(times[is_member[devices]]), pick(names, present[is_member[present]])


def _cuts(times: Int64Array, step: int) -> Int64Array:
    """Return some of these ascending times that follow a gap, above all those that set the majority apart."""
    values = times.astype(np.float64)
    gaps = np.diff(values)
    distances = np.abs(values - values[len(values) // 2])
    (wide,) = (gaps > step).nonzero()
    weights = gaps[wide] / (np.minimum(distances[wide], distances[wide + 1]) + step)
    chosen = wide[np.argsort(-weights, kind="stable")[: BLOCK_CHANGES_MAX - 1]]
    return times[np.sort(chosen) + 1]
