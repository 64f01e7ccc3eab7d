"""Passes deletes on with version 1 of the messages, in which the center removes every surplus row of a slice.

So a delete is sent only if slices can describe its devices and times. Importing this module loads Arrow.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.time_ranges import Intervals, intersect, subtract, unite
from iotdb_cluster.coordinator.links.selected_cells import SelectedCells, hashes_of_range, hashes_of_rows
from iotdb_cluster.data.link_tracking import TableChanges
from iotdb_cluster.links.rows import TableMapping
from iotdb_cluster.links.slices import JOINED_RANGES_MAX, PARTS_MAX, Slice

DEVICE_RANGES_MAX = 100_000  # in one plan; further deletes are deferred


class UnscopedPlan(NamedTuple):
    """The slices for some deletes, and the `deferred` ones that have none."""

    # Alternative slices with the same selected rows. A slice names a device by a remainder of its hash, which another
    # device can share, so there are two with different divisors. The one with fewer surplus rows is the right one.
    choices: list[tuple[Slice, ...]]
    times: Intervals
    deferred: TableChanges


def _is_expressible(cells: SelectedCells) -> bool:
    mapping = cells.mapping
    table = mapping.table
    has_dropped_columns = table.next_column_id > len(table.columns)
    for selected in cells.ranges:
        is_whole = selected.columns is None or (
            len(selected.columns) == len(mapping.fields) and not has_dropped_columns
        )
        names_devices = len(selected.tags) in (0, len(mapping.tag_positions)) and not selected.prefixes
        if not (names_devices and (is_whole or table.view is None)):
            return False
    return True


def _device_ranges(cells: SelectedCells) -> Iterator[tuple[int | None, Intervals]]:
    """Yield selected times with the hash of their device, or with None for all devices."""
    for selected in cells.ranges:
        for device in hashes_of_range(selected).tolist() if selected.tags else [None]:
            yield device, ((selected.low, selected.high),)
    for rows in cells.rows(Slice(cells.times[0][0], cells.times[-1][1])).values() if cells.times else ():
        by_device = np.split(rows.times, rows.counts.cumsum()[:-1])
        for device, times in zip(hashes_of_rows(cells.mapping, rows).tolist(), by_device, strict=True):
            yield device, tuple(zip(times.tolist(), times.tolist(), strict=True))


def _choices(device: int | None, times: Intervals) -> Iterator[tuple[Slice, ...]]:
    divisors = (1,) if device is None else (PARTS_MAX, PARTS_MAX - 1)
    for start in range(0, len(times), JOINED_RANGES_MAX):
        within = times[start : start + JOINED_RANGES_MAX]
        yield tuple(
            Slice(within[0][0], within[-1][1], (device or 0) % parts, parts, within=within) for parts in divisors
        )


def plan_unscoped(mapping: TableMapping, deletes: TableChanges, first: int) -> UnscopedPlan:
    """Return the slices from the time `first` on that have exactly the devices and times of some deletes."""
    by_device: dict[int | None, list[Intervals]] = {None: []}
    spans = []
    deferred = []
    count = 0
    for selection in deletes.selections:
        cells = SelectedCells(mapping, [selection])
        if count >= DEVICE_RANGES_MAX or not _is_expressible(cells):
            deferred.append(selection)
            continue
        spans.append(cells.times)
        for device, times in _device_ranges(cells):
            by_device.setdefault(device, []).append(times)
            count += len(times)
    of_all = unite(by_device[None])
    choices: list[tuple[Slice, ...]] = []
    for device, parts in by_device.items():
        times = of_all if device is None else subtract(unite(parts), of_all)
        choices += _choices(device, intersect([times, ((first, INT64_MAX),)]))
    return UnscopedPlan(choices, unite(spans), TableChanges(deleted=deletes.deleted, selections=tuple(deferred)))
