"""The state of an aggregation. `reduce_points` computes states from points, and `merge_states` combines them.

Storage, data groups and coordinators all use these two functions, so a result does not depend on the plan.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntFlag
from itertools import pairwise
from operator import attrgetter
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import (
    Array,
    Column,
    Float64Array,
    Int64Array,
    TextColumn,
    Values,
    concat_values,
    offsets_of,
    spread,
)
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.sparse_columns import ColumnStack
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.storage.statistics.extremes import segment_bounds, segment_maximums, segment_minimums
from iotdb_cluster.storage.statistics.sums import HUGE, add_pairs, binned_sums, exact_sums, merged_sums


class Needs(IntFlag):
    """The optional parts of an aggregation state. The count and the first and last time are always present."""

    COUNT = 0
    SUM = 1
    EXTREMES = 2  # lowest and highest value
    ENDS = 4  # first and last value


type StateKind = tuple[DataType, Needs]
"""The value type and optional parts of aggregation states. Only states of the same kind can be merged."""


def state_kind(kind: DataType, needs: Needs) -> StateKind:
    """Return the (type, parts) of a series' aggregation states. Counts and sums do not depend on its type."""
    return (kind if needs > Needs.SUM else DataType.INT64), needs


def stored_needs(kind: DataType) -> Needs:
    """Return the parts of an aggregation state that files store for a type."""
    if kind.is_numeric:
        return Needs.SUM | Needs.EXTREMES | Needs.ENDS
    return Needs.COUNT if kind is DataType.TEXT else Needs.ENDS


@dataclass(slots=True)
class Partials:
    """An array of partial aggregation states, stored field by field. Fields that are not needed are None.

    `sum_hi` is the sum rounded to a double, and `sum_lo` the rounding error. A state without points has the sum 0,
    first_time > last_time, and arbitrary values.
    """

    type: DataType
    count: Int64Array
    first_time: Int64Array
    last_time: Int64Array
    sum_hi: Float64Array | None = None
    sum_lo: Float64Array | None = None
    low: Values | None = None
    high: Values | None = None
    first: Values | None = None
    last: Values | None = None

    def __len__(self) -> int:
        return len(self.count)


RARE_REPEAT_STATES = tunable(64, tests=(2,))  # with at most one repeated key in this many states, only those are merged
BINNED_STATES_MIN = tunable(2_048, statistics=2)  # fewer states are sorted
ADDED_STATES_MIN = tunable(1_024, statistics=1)  # the average size from which pieces are added up one by one, ...
KEYS_PER_ADDED_STATE_MAX = 1.25  # ... in arrays with a place for every key of their range
_arrays = attrgetter("count", "first_time", "last_time", "sum_hi", "sum_lo", "low", "high", "first", "last")


@dataclass(slots=True)
class States:
    """Aggregation states with keys, such as window numbers. State i has key `keys[i]` and at least one point."""

    keys: Int64Array
    partials: Partials

    def __len__(self) -> int:
        return len(self.keys)

    def take(self, index: Array | slice) -> States:
        return States(self.keys[index], take(self.partials, index))


def empty(kind: DataType, needs: Needs, count: int) -> Partials:
    """Return `count` aggregation states without points."""
    out = Partials(kind, np.zeros(count, np.int64), np.full(count, INT64_MAX), np.full(count, INT64_MIN))
    blank = TextColumn.full(count, b"") if kind is DataType.TEXT else np.zeros(count, kind.dtype)
    if Needs.SUM in needs:
        out.sum_hi = out.sum_lo = np.zeros(count)
    if Needs.EXTREMES in needs:
        out.low = out.high = blank
    if Needs.ENDS in needs:
        out.first = out.last = blank
    return out


def take(part: Partials, index: Array | slice) -> Partials:
    arrays: list[Any] = [None if array is None else array[index] for array in _arrays(part)]
    return Partials(part.type, *arrays)


def with_needs(part: Partials, needs: Needs) -> Partials:
    """Return states without the optional parts that are not needed."""
    out = Partials(state_kind(part.type, needs)[0], part.count, part.first_time, part.last_time)
    if Needs.SUM in needs:
        out.sum_hi, out.sum_lo = part.sum_hi, part.sum_lo
    if Needs.EXTREMES in needs:
        out.low, out.high = part.low, part.high
    if Needs.ENDS in needs:
        out.first, out.last = part.first, part.last
    return out


def concat(parts: Sequence[Partials]) -> Partials:
    """Concatenate at least one array of states of the same kind."""
    if len(parts) == 1:
        return parts[0]
    by_field = zip(*map(_arrays, parts), strict=True)
    arrays: list[Any] = [None if field[0] is None else concat_values(field) for field in by_field]
    return Partials(parts[0].type, *arrays)


def concat_states(pieces: Sequence[States]) -> States:
    if len(pieces) == 1:
        return pieces[0]
    return States(np.concatenate([piece.keys for piece in pieces]), concat([piece.partials for piece in pieces]))


def sparse(keys: Int64Array, part: Partials) -> States:
    """Return the states that have points, with their keys."""
    (filled,) = part.count.nonzero()
    return States(keys, part) if len(filled) == len(keys) else States(keys, part).take(filled)


def dense(states: States | None, kind: StateKind, low: int, count: int) -> Partials:
    """Expand states with strictly ascending keys into one state for each key low <= key < low + count.

    Missing keys get empty states. `kind` is used only if `states` is None.
    """
    if states is None:
        return empty(*kind, count)
    if len(states) == count > 0 and (states.keys.item(0), states.keys.item(-1)) == (low, low + count - 1):
        return states.partials
    begin, end = states.keys.searchsorted((low, low + count)).tolist()
    part = states.partials if end - begin == len(states) else take(states.partials, slice(begin, end))
    if end - begin == count:
        return part
    positions = states.keys[begin:end] - low
    arrays: list[Any] = [None if array is None else spread(array, positions, count) for array in _arrays(part)]
    out = Partials(part.type, *arrays)
    absent = out.count == 0
    out.first_time[absent], out.last_time[absent] = INT64_MAX, INT64_MIN
    return out


def run_starts(keys: Array) -> Int64Array:
    """Return where each run of equal keys begins."""
    marks = np.empty(len(keys), np.bool_)
    marks[:1] = True
    np.not_equal(keys[1:], keys[:-1], out=marks[1:])
    return marks.nonzero()[0]


def reduce_points(
    times: Int64Array | None, column: Column, bounds: Int64Array, keys: Int64Array, needs: Needs
) -> States:
    """Compute an aggregation state for each run `bounds[i]:bounds[i + 1]` of a column.

    The runs must cover the column, be non-empty and ascend in time. Runs of nulls get no state. Without `times`, the
    first and last times are 0.
    """
    # Null cells hold arbitrary values, so they are removed before anything but a count is computed.
    values, valid = column.values, column.valid
    if valid is None or not len(keys):
        counts = bounds[1:] - bounds[:-1]
    else:
        single = len(keys) == 1
        counts = np.array([np.count_nonzero(valid)]) if single else np.add.reduceat(valid, bounds[:-1], dtype=np.int64)
        if not counts.all():
            keys, counts = keys[counts > 0], counts[counts > 0]
        if needs or times is not None:
            present, bounds = np.flatnonzero(valid), offsets_of(counts)
            values, times = values[present] if needs else values, None if times is None else times[present]

    kind = state_kind(column.type, needs)[0]
    if not len(keys):
        return States(keys, empty(kind, needs, 0))

    # Runs without values are gone, so the ends of a run cannot be points of its neighbors.
    first, last = bounds[:-1], bounds[1:] - 1
    if times is None:
        zeros = np.zeros(len(keys), np.int64)
        out = Partials(kind, counts, zeros, zeros)
    else:
        out = Partials(kind, counts, times[first], times[last])
    if Needs.ENDS in needs:
        out.first, out.last = values[first], values[last]
    if Needs.EXTREMES in needs:
        out.low, out.high = segment_bounds(np.asarray(values), first)
    if Needs.SUM in needs:
        out.sum_hi, out.sum_lo = exact_sums(np.asarray(values), first, int(counts.max()))
    return States(keys, out)


def reduce_stack(
    times: Int64Array | None, stack: ColumnStack, runs: Int64Array, keys: Int64Array, needs: Needs
) -> States:
    """Apply `reduce_points` to each column of a stack, and add the column's number to its keys.

    Row r is in the run `runs[r]`.
    """
    cell_runs = runs.take(stack.rows) + stack.offsets(len(keys))
    begins = run_starts(cell_runs)
    members, run_numbers = np.divmod(cell_runs[begins], len(keys))
    return reduce_points(
        None if times is None else times[stack.rows],
        Column(stack.type, stack.cells),
        np.append(begins, len(cell_runs)),
        keys[run_numbers] + np.array(stack.numbers)[members],
        needs,
    )


def merge_states(states: States) -> States:
    """Merge states with equal keys and sort by key. Of points with the same time, the earlier state's is chosen."""
    keys = states.keys
    if len(keys) < 2 or not np.count_nonzero(keys[1:] <= keys[:-1]):
        return states
    if np.count_nonzero(keys[1:] < keys[:-1]):
        if len(keys) >= BINNED_STATES_MIN and (merged := _merge_in_bins(states)) is not None:
            return merged
        states = states.take(keys.argsort(kind="stable"))
    return merge_adjacent(states)


def merge_pieces_of_states(pieces: Sequence[States]) -> States:
    """Apply `merge_states` to the concatenation of non-empty pieces."""
    return _add_pieces(pieces) or merge_states(concat_states(pieces))


def _add_pieces(pieces: Sequence[States]) -> States | None:
    """Merge large pieces of counts and finite sums, each with strictly ascending keys. Return None for other pieces.

    An aggregate by device gets such a piece from each recent file. Sorting them would cost more than their few rows.
    """
    example = pieces[0].partials
    total = sum(map(len, pieces))
    has_values = example.low is not None or example.first is not None or example.last is not None
    if has_values or total < ADDED_STATES_MIN * len(pieces):
        return None
    lowest = min(piece.keys.item(0) for piece in pieces)
    size = max(piece.keys.item(-1) for piece in pieces) - lowest + 1
    are_in_order = all(left.keys.item(-1) <= right.keys.item(0) for left, right in pairwise(pieces))
    if are_in_order or size > KEYS_PER_ADDED_STATE_MAX * total or not all(map(_is_addable, pieces)):
        return None

    out = empty(example.type, Needs.COUNT, size)
    highs, lows = np.zeros((2, size))
    for piece in pieces:
        part = piece.partials
        places = piece.keys - lowest
        counts = out.count[places]
        out.count[places] = counts + part.count
        np.minimum.at(out.first_time, places, part.first_time)
        np.maximum.at(out.last_time, places, part.last_time)
        if part.sum_hi is not None and part.sum_lo is not None:
            sums = part.sum_hi, part.sum_lo
            highs[places], lows[places] = add_pairs(highs[places], lows[places], *sums) if counts.any() else sums
    if example.sum_hi is not None:
        out.sum_hi, out.sum_lo = highs, lows
    return sparse(np.arange(lowest, lowest + size), out)


def _is_addable(piece: States) -> bool:
    sums = piece.partials.sum_hi
    return bool((piece.keys[1:] > piece.keys[:-1]).all() and (sums is None or (np.abs(sums) < HUGE).all()))


def _merge_in_bins(states: States) -> States | None:
    """Merge counts and sums with keys from a short range, without sorting them. Return None for other states."""
    part = states.partials
    lowest = int(states.keys.min())
    size = int(states.keys.max()) - lowest + 1
    if size > len(states) or part.low is not None or part.first is not None or part.last is not None:
        return None
    bins = states.keys - lowest
    out = empty(part.type, Needs.COUNT, size)
    if part.sum_hi is not None and part.sum_lo is not None:
        members = np.bincount(bins)
        highs, lows = binned_sums(part.sum_hi, bins, members), binned_sums(part.sum_lo, bins, members)
        if highs is None or lows is None:
            return None
        out.sum_hi, out.sum_lo = add_pairs(*highs, *lows)
    np.add.at(out.count, bins, part.count)
    np.minimum.at(out.first_time, bins, part.first_time)
    np.maximum.at(out.last_time, bins, part.last_time)
    return sparse(np.arange(lowest, lowest + size), out)


def merge_adjacent(states: States) -> States:
    """Merge each run of states with equal keys."""
    keys = states.keys
    begin = run_starts(keys)
    if len(begin) == len(keys):
        return states
    if (len(keys) - len(begin)) * RARE_REPEAT_STATES > len(keys) or states.partials.type is DataType.TEXT:
        return _merge_runs(states, begin)
    # Usually only the windows at the ends of a scan's slices have several states.
    lengths, merged = np.diff(begin, append=len(keys)), states.take(begin)
    (repeated,) = (lengths > 1).nonzero()
    bounds = offsets_of(lengths[repeated])
    members = (begin[repeated] - bounds[:-1]).repeat(lengths[repeated]) + np.arange(bounds.item(-1))
    combined = _merge_runs(states.take(members), bounds[:-1])
    for target, values in zip(_arrays(merged.partials), _arrays(combined.partials), strict=True):
        if target is not None:
            target[repeated] = values
    return merged


def _merge_runs(states: States, begin: Int64Array) -> States:
    """Merge each run of states with equal keys. `begin` has the first index of each run."""
    part = states.partials
    out = Partials(
        part.type,
        np.add.reduceat(part.count, begin),
        np.minimum.reduceat(part.first_time, begin),
        np.maximum.reduceat(part.last_time, begin),
    )
    if part.sum_hi is not None and part.sum_lo is not None:
        out.sum_hi, out.sum_lo = merged_sums(part.sum_hi, part.sum_lo, begin)
    if part.low is not None and part.high is not None:
        out.low = segment_minimums(np.asarray(part.low), begin)
        out.high = segment_maximums(np.asarray(part.high), begin)
    if part.first is not None:
        out.first = part.first[_first_equal(part.first_time, out.first_time, begin)]
    if part.last is not None:
        out.last = part.last[_first_equal(part.last_time, out.last_time, begin)]
    return States(states.keys[begin], out)


def _first_equal(times: Int64Array, wanted: Int64Array, begin: Int64Array) -> Int64Array:
    """Return, for each run i starting at `begin[i]`, the index of its first time that equals `wanted[i]`."""
    (equal,) = (times == (wanted if len(begin) == 1 else wanted.repeat(np.diff(begin, append=len(times))))).nonzero()
    positions: Int64Array = equal[equal.searchsorted(begin)]
    return positions


def window_states(times: Int64Array, column: Column, starts: Int64Array, ends: Int64Array, needs: Needs) -> States:
    """Aggregate a series' ascending points by window, and return states keyed by window index.

    The windows are ascending, disjoint and inclusive.
    """
    begins = times.searchsorted(starts, "left")
    lengths = times.searchsorted(ends, "right") - begins
    (filled,) = (lengths > 0).nonzero()
    begins, lengths = begins[filled], lengths[filled]
    bounds, first = offsets_of(lengths), begins.item(0) if len(filled) else 0
    rows: slice | Int64Array = slice(first, first + bounds.item(-1))
    if len(filled) > 1 and begins.item(-1) - first != bounds.item(-2):  # some points are between two windows
        rows = np.repeat(begins - bounds[:-1], lengths) + np.arange(bounds.item(-1))
    return reduce_points(times[rows], column[rows], bounds, filled, needs)
