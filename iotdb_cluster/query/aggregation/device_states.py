"""Sparse aggregation states of many devices: only the (series or group, window) pairs that have points."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import Array, BoolArray, Column, Int64Array, offsets_of
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.aggregation import partials
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.storage import DeviceRows
from iotdb_cluster.storage.statistics.states import (
    Needs,
    Partials,
    StateKind,
    States,
    merge_pieces_of_states,
    reduce_points,
    sparse,
)
from iotdb_cluster.storage.statistics.sums import binned_sums

# From this many rows per device and window, window edges are found by binary search.
BISECTED_ROWS_MIN = tunable(16, tests=(1,), statistics=4)
DIVIDED_TIMES_MIN = tunable(128, tests=(1,))  # the windows of fewer times are found by binary search
SORTED_ROWS_MIN = tunable(4_096, statistics=1)  # smaller slices are not sorted by group and window
# With more rows per device and window, merging their states is cheaper than sorting rows.
SORTED_SEGMENT_ROWS_MAX = tunable(14, tests=(1, 1_000))
SORTED_KEYS_MAX = 1 << 16  # numpy sorts 16-bit integers in linear time
UNREDUCED_BYTES = tunable(4 << 20, tests=(2_000,))  # states are collected up to this size before they are first reduced
PIECE_BYTES = 1_000  # the Python objects of one piece

type StatesByKind = dict[StateKind, States]
"""Aggregation states by data type and needed statistics. The keys within each `States` ascend strictly."""


# --- from rows --------------------------------------------------------------------------------------------------------


def rows_where(rows: DeviceRows, kept: BoolArray) -> DeviceRows:
    """Return the rows that `kept` marks."""
    if kept.all():
        return rows
    index = np.flatnonzero(kept)
    starts = np.searchsorted(index, rows.starts)
    present = np.flatnonzero(np.diff(starts))
    columns = [column[index] for column in rows.columns]
    return DeviceRows(rows.devices[present], np.append(starts[present], len(index)), rows.times[index], columns)


class WindowSegments(NamedTuple):
    """Runs of rows of one device and one window: run i is `bounds[i]:bounds[i + 1]`."""

    rows: DeviceRows
    bounds: Int64Array
    devices: Array
    windows: Int64Array


def _window_ranges(rows: DeviceRows, starts: Int64Array, ends: Int64Array) -> tuple[Int64Array, Int64Array]:
    """Return, for each device, the first window that its rows reach and the number of windows that they span."""
    firsts = _window_indexes(rows.times[rows.starts[:-1]], starts.item(0), ends)
    return firsts, _window_indexes(rows.times[rows.starts[1:] - 1], starts.item(0), ends) + 1 - firsts


def segments_of(rows: DeviceRows, starts: Int64Array, ends: Int64Array) -> WindowSegments:
    """Split rows into runs of one device and one window, dropping the rows between windows.

    The windows must be disjoint, and every row must have starts[0] <= time <= ends[-1].
    """
    if len(starts) == 1 or not len(rows):
        return WindowSegments(rows, rows.starts, rows.devices, np.zeros(len(rows.devices), np.int64))
    if len(rows.devices) == 1 and len(starts) <= len(rows):
        begins = rows.times.searchsorted(starts)
        counts = rows.times.searchsorted(ends, "right") - begins
        (windows,) = (counts > 0).nonzero()
        if (bounds := offsets_of(counts[windows])).item(-1) == len(rows):
            return WindowSegments(rows, bounds, rows.devices.repeat(len(windows)), windows)
    first, counts = _window_ranges(rows, starts, ends)
    if int(counts.sum()) * BISECTED_ROWS_MIN > len(rows):
        return _segments_by_row(rows, starts, ends)
    runs = np.arange(len(counts)).repeat(counts)
    windows = np.arange(len(runs)) + (first - offsets_of(counts)[:-1])[runs]
    bounds = np.zeros(len(runs) + 1, np.int64)
    bounds[1:] = _segment_ends(rows, runs, ends[windows])
    if len(filled := (bounds[1:] > bounds[:-1]).nonzero()[0]) < len(runs):
        bounds, runs, windows = np.append(bounds[filled], len(rows)), runs[filled], windows[filled]
    if (rows.times[bounds[:-1]] < starts[windows]).any():
        return segments_of(rows_where(rows, rows.times >= np.repeat(starts[windows], np.diff(bounds))), starts, ends)
    return WindowSegments(rows, bounds, rows.devices[runs], windows)


def _segment_ends(rows: DeviceRows, runs: Int64Array, limits: Int64Array) -> Int64Array:
    """Return, for each i, the end offset of the rows of device `rows.devices[runs[i]]` with time <= limits[i].

    The device must have at least one such row.
    """
    times = rows.times
    if len(rows.devices) == 1:
        return times.searchsorted(limits, "right")
    first, last = rows.starts[:-1][runs], rows.starts[1:][runs] - 1
    # Interpolation finds the row at once if the device reports at a fixed interval. Otherwise it is bisected.
    origin = times[first]
    steps = (limits - origin) // np.maximum((times[last] - origin) // np.maximum(last - first, 1), 1)
    ends: Int64Array = first + np.minimum(np.maximum(steps, 0), last - first) + 1
    (wrong,) = ((times[ends - 1] > limits) | ((times.take(ends, mode="clip") <= limits) & (ends <= last))).nonzero()
    if len(wrong):
        row, last, limits = first[wrong], last[wrong], limits[wrong]
        for bit in reversed(range(int((last - row).max()).bit_length())):
            probe = np.minimum(row + (1 << bit), last)
            row = np.where(times[probe] <= limits, probe, row)
        ends[wrong] = row + 1
    return ends


def _window_indexes(times: Int64Array, low: int, ends: Int64Array) -> Int64Array:
    """Return the index of the first window that ends at or after each time. All times are in [low, ends[-1]]."""
    if 2 < len(ends) < len(times) and len(times) >= DIVIDED_TIMES_MIN and ends.item(-1) - low < 1 << 62:
        widths = np.diff(ends)
        width = widths.item(0)
        # Dividing is several times faster than searching. The first and the last window may be cut off.
        if ends.item(0) - low < width >= widths.item(-1) and (widths[:-1] == width).all():
            indexes: Int64Array = times - ends.item(0)
            indexes += width - 1
            indexes //= width
            return indexes
    return ends.searchsorted(times)


def _segments_by_row(rows: DeviceRows, starts: Int64Array, ends: Int64Array) -> WindowSegments:
    """Compute `segments_of` by looking up the window of every row, which is faster for short segments."""
    windows = _window_indexes(rows.times, starts.item(0), ends)
    if (starts[1:] - 1 != ends[:-1]).any():
        inside = rows.times >= starts[windows]
        rows, windows = rows_where(rows, inside), windows[inside]
    marks = np.ones(len(rows) + 1, np.bool_)
    np.not_equal(windows[1:], windows[:-1], out=marks[1:-1])
    marks[rows.starts] = True
    bounds = np.flatnonzero(marks)
    devices = np.repeat(rows.devices, np.diff(np.searchsorted(bounds, rows.starts)))
    return WindowSegments(rows, bounds, devices, windows[bounds[:-1]])


class BinnedRows:
    """Rows whose aggregation key (group * windows + window) is `keys[bins[i]]`, in any order."""

    def __init__(self, bins: Int64Array, keys: Int64Array) -> None:
        self._bins = bins
        self._all_keys = keys
        self._counts = np.bincount(bins, minlength=len(keys))
        self.keys = keys[self._counts > 0]
        self.bounds = offsets_of(self._counts[self._counts > 0])  # of each key's rows in `order`

    @cached_property
    def order(self) -> Int64Array:
        """The row numbers, sorted by key."""
        return self._bins.astype(np.uint16).argsort(kind="stable")

    def reduce(self, column: Column, needs: Needs) -> States:
        """Compute a state without times for each key that has a value. Counts and most sums need no sort."""
        if needs in Needs.SUM:
            bins, counts = self._bins, self._counts
            if column.valid is not None:
                bins = bins[column.valid]
                counts = np.bincount(bins, minlength=len(counts))
            states = Partials(DataType.INT64, counts, *np.zeros((2, len(counts)), np.int64))
            if not needs:
                return sparse(self._all_keys, states)
            values = np.asarray(column.values if column.valid is None else column.values[column.valid])
            if len(values) and (sums := binned_sums(values, bins, counts)) is not None:
                states.sum_hi, states.sum_lo = sums
                return sparse(self._all_keys, states)
        return reduce_points(None, column[self.order], self.bounds, self.keys, needs)


def bin_by_group(rows: DeviceRows, groups: Int64Array, starts: Int64Array, ends: Int64Array) -> BinnedRows | None:
    """Assign each row its group and window, or return None if a state per device and window is cheaper.

    `groups` has the group of each device. The requirements of `segments_of` apply.
    """
    if len(starts) == 1 or len(rows) < SORTED_ROWS_MIN:
        return None
    firsts, counts = _window_ranges(rows, starts, ends)
    segment_count = min(int(counts.sum()), len(rows))
    if segment_count * SORTED_SEGMENT_ROWS_MAX < len(rows):
        return None
    first, stop = int(firsts.min()), int((firsts + counts).max())
    present, ranks = np.unique(groups[rows.devices], return_inverse=True)
    width = stop - first
    if len(present) * width > min(SORTED_KEYS_MAX, segment_count // 2):
        return None
    if (starts[first + 1 : stop] - 1 != ends[first : stop - 1]).any() or rows.times.min() < starts[first]:
        return None  # rows may lie between the windows
    bins = _window_indexes(rows.times, starts.item(first), ends[first:stop])
    if len(present) > 1:
        bins += (ranks * width).repeat(np.diff(rows.starts))
    return BinnedRows(bins, np.add.outer(present * len(starts), np.arange(first, stop)).ravel())


# --- merging ----------------------------------------------------------------------------------------------------------


def states_bytes(kind: StateKind, states: States) -> int:
    return len(states) * (8 + partials.state_bytes(kind[1])) + partials.text_bytes(states.partials)


class StateCollector:
    """Collects states within the query's budget, reducing them whenever their size has doubled."""

    def __init__(self) -> None:
        self._pieces: dict[StateKind, list[States]] = {}
        self._reservation = Reservation("aggregation states")
        self._reduce_at = UNREDUCED_BYTES

    def add(self, kind: StateKind, states: States) -> None:
        if not len(states):
            return
        self._pieces.setdefault(kind, []).append(states)
        self._reservation.add(2 * states_bytes(kind, states) + PIECE_BYTES)  # twice, because reducing copies them
        if self._reservation.size > 2 * self._reduce_at:
            merged = self.result()
            self._pieces = {kind: [states] for kind, states in merged.items()}
            self._reservation.resize(2 * sum(map(states_bytes, merged, merged.values())))
            self._reduce_at = max(UNREDUCED_BYTES, self._reservation.size)

    def result(self) -> StatesByKind:
        """Merge, remove and return the collected states. The caller accounts for their memory."""
        pieces, self._pieces = self._pieces, {}
        merged = {kind: merge_pieces_of_states(states) for kind, states in pieces.items()}
        self._reservation.release()
        return merged


def merge_responses(responses: Sequence[StatesByKind]) -> StatesByKind:
    """Merge the aggregation states that several data groups returned."""
    if len(responses) == 1:
        return responses[0]
    collector = StateCollector()
    for response in responses:
        for kind, states in response.items():
            collector.add(kind, states)
    return collector.result()
