"""Sparse aggregation states of many devices: only the (series or group, window) pairs that have points."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

import numpy as np

from iotdb_cluster.common.columns import Array, BoolArray, Column, DataType, Int64Array, offsets_of, spread
from iotdb_cluster.query import partials
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.partials import Partials
from iotdb_cluster.query.requests import Needs
from iotdb_cluster.storage import DeviceRows, merged_sums, segment_bounds
from iotdb_cluster.storage.statistics.sums import segment_sums

UNREDUCED_BYTES = 4 << 20  # of states that are collected before they are reduced
PIECE_BYTES = 1_000  # the Python objects of one piece
_OF_VALUES = Needs.EXTREMES | Needs.ENDS

StateKind: TypeAlias = tuple[DataType, Needs]
"""States of one kind can be merged."""


def state_kind(kind: DataType, needs: Needs) -> StateKind:
    """Counts and sums do not depend on the type of their series."""
    return (kind if needs.value & _OF_VALUES.value else DataType.INT64), needs


@dataclass(slots=True)
class States:
    """State i belongs to `keys[i]`, and has at least one point."""

    keys: Int64Array
    partials: Partials

    def __len__(self) -> int:
        return len(self.keys)

    def take(self, index: Array | slice) -> States:
        return States(self.keys[index], partials.take(self.partials, index))


StatesByKind: TypeAlias = dict[StateKind, States]
"""The keys of each kind ascend strictly."""


def run_starts(keys: Array) -> Int64Array:
    """Return where each run of equal keys begins."""
    marks = np.ones(len(keys), np.bool_)
    np.not_equal(keys[1:], keys[:-1], out=marks[1:])
    return np.flatnonzero(marks)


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


class Segments(NamedTuple):
    """Runs of rows of one device and one window: run i is `bounds[i]:bounds[i + 1]`."""

    rows: DeviceRows
    bounds: Int64Array
    devices: Array
    windows: Int64Array


def segments_of(rows: DeviceRows, starts: Int64Array, ends: Int64Array) -> Segments:
    """Cut rows with starts[0] <= time <= ends[-1] by disjoint windows. Rows between two windows are dropped."""
    if len(starts) == 1:
        return Segments(rows, rows.starts, rows.devices, np.zeros(len(rows.devices), np.int64))
    windows = np.searchsorted(ends, rows.times)
    if (starts[1:] - 1 != ends[:-1]).any():
        inside = rows.times >= starts[windows]
        rows, windows = rows_where(rows, inside), windows[inside]
    marks = np.ones(len(rows) + 1, np.bool_)
    np.not_equal(windows[1:], windows[:-1], out=marks[1:-1])
    marks[rows.starts] = True
    bounds = np.flatnonzero(marks)
    devices = np.repeat(rows.devices, np.diff(np.searchsorted(bounds, rows.starts)))
    return Segments(rows, bounds, devices, windows[bounds[:-1]])


def states_of(
    times: Int64Array | None, column: Column, bounds: Int64Array, keys: Int64Array, needs: Needs, *, exact: bool
) -> States:
    """Reduce the non-empty runs `bounds[i]:bounds[i + 1]` of a column, which cover it.

    Without `times` the first and last times are 0. `exact` adds INT64 as integers; storage adds them as doubles.
    """
    values, valid = column.values, column.valid
    if valid is None:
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
        return States(keys, partials.empty(kind, needs, 0))
    first = bounds[:-1]
    if times is None:
        out = Partials(kind, counts, np.zeros(len(keys), np.int64), np.zeros(len(keys), np.int64))
    else:
        out = Partials(kind, counts, times[first], times[bounds[1:] - 1])
    if not needs:
        return States(keys, out)
    if Needs.ENDS in needs:
        out.first, out.last = values[first], values[bounds[1:] - 1]
    if Needs.EXTREMES in needs:
        out.low, out.high = segment_bounds(np.asarray(values), first)
    if Needs.SUM in needs:
        out.sum_hi, out.sum_lo = _sums(np.asarray(values), first, exact)
    return States(keys, out)


def window_states(times: Int64Array, column: Column, starts: Int64Array, ends: Int64Array, needs: Needs) -> States:
    """Reduce at least one point of one series by disjoint windows, whose numbers are the keys."""
    low, high = int(np.searchsorted(ends, times[0], "left")), int(np.searchsorted(starts, times[-1], "right"))
    part = partials.of_points(times, column, starts[low:high], ends[low:high], needs)
    return States(np.arange(len(part)) + low, part).take(np.flatnonzero(part.count))


def _sums(values: Array, first: Int64Array, exact: bool) -> tuple[Array, Array]:
    if exact and values.dtype == np.int64:
        return merged_sums(*partials.as_pairs(values), first)
    sizes = np.abs(values.astype(np.float64, copy=False))
    with np.errstate(invalid="ignore"):
        return segment_sums(values, first, np.maximum.reduceat(sizes, first), np.minimum.reduceat(sizes, first))


# --- merging ----------------------------------------------------------------------------------------------------------


def concatenated(pieces: Sequence[States]) -> States:
    if len(pieces) == 1:
        return pieces[0]
    return States(np.concatenate([one.keys for one in pieces]), partials.concat([one.partials for one in pieces]))


def reduced(states: States) -> States:
    """Merge states with equal keys and sort by key. Of points at the same time, the earlier state's is chosen."""
    keys = states.keys
    if (keys[1:] > keys[:-1]).all():
        return states
    if not (keys[1:] >= keys[:-1]).all():
        states = states.take(np.argsort(keys, kind="stable"))
    begin, part = run_starts(states.keys), states.partials
    if len(begin) == len(keys):
        return states
    out = Partials(
        part.type,
        np.add.reduceat(part.count, begin),
        np.minimum.reduceat(part.first_time, begin),
        np.maximum.reduceat(part.last_time, begin),
    )
    if part.sum_hi is not None and part.sum_lo is not None:
        out.sum_hi, out.sum_lo = merged_sums(part.sum_hi, part.sum_lo, begin)
    if part.low is not None and part.high is not None:
        out.low = segment_bounds(np.asarray(part.low), begin)[0]
        out.high = segment_bounds(np.asarray(part.high), begin)[1]
    if part.first is not None:
        out.first = part.first[_first_equal(part.first_time, out.first_time, begin)]
    if part.last is not None:
        out.last = part.last[_first_equal(part.last_time, out.last_time, begin)]
    return States(states.keys[begin], out)


def _first_equal(times: Int64Array, wanted: Int64Array, begin: Int64Array) -> Int64Array:
    """Return the first position in each run that has the run's wanted time."""
    equal = np.flatnonzero(times == np.repeat(wanted, np.diff(begin, append=len(times))))
    return equal[np.searchsorted(equal, begin)]


def states_bytes(kind: StateKind, states: States) -> int:
    return len(states) * (8 + partials.state_bytes(kind[1])) + partials.text_bytes(states.partials)


class Collector:
    """Collects states within the query's budget, reducing them whenever their size has doubled."""

    def __init__(self) -> None:
        self._pieces: dict[StateKind, list[States]] = {}
        self._reservation = Reservation("aggregation states")
        self._reduce_at = UNREDUCED_BYTES

    def add(self, kind: StateKind, states: States) -> None:
        if not len(states):
            return
        self._pieces.setdefault(kind, []).append(states)
        self._reservation.add(2 * states_bytes(kind, states) + PIECE_BYTES)  # and its copy while it is reduced
        if self._reservation.size > 2 * self._reduce_at:
            merged = self.result()
            self._pieces = {kind: [states] for kind, states in merged.items()}
            self._reservation.resize(2 * sum(map(states_bytes, merged, merged.values())))
            self._reduce_at = max(UNREDUCED_BYTES, self._reservation.size)

    def result(self) -> StatesByKind:
        """Remove and return the states; the caller accounts for their memory."""
        pieces, self._pieces = self._pieces, {}
        merged = {kind: reduced(concatenated(states)) for kind, states in pieces.items()}
        self._reservation.release()
        return merged


def merge_answers(answers: Sequence[StatesByKind]) -> StatesByKind:
    """Merge the responses of several data groups."""
    if len(answers) == 1:
        return answers[0]
    collector = Collector()
    for answer in answers:
        for kind, states in answer.items():
            collector.add(kind, states)
    return collector.result()


def dense(states: States | None, kind: StateKind, low: int, count: int) -> Partials:
    """Return a state, which may be empty, for each key low <= key < low + count. The keys ascend strictly."""
    if states is None:
        return partials.empty(*kind, count)
    begin, end = np.searchsorted(states.keys, (low, low + count)).tolist()
    part = states.partials if end - begin == len(states) else partials.take(states.partials, slice(begin, end))
    if end - begin == count:
        return part
    where, out = states.keys[begin:end] - low, partials.empty(kind[0], Needs.COUNT, count)
    out.count[where], out.first_time[where], out.last_time[where] = part.count, part.first_time, part.last_time
    for name in ("sum_hi", "sum_lo", "low", "high", "first", "last"):
        if (values := getattr(part, name)) is not None:
            setattr(out, name, spread(values, where, count))
    return out
