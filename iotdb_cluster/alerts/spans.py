"""Turns the readings of devices into spans, of which the long ones are episodes. See docs/design/alerts.md.

A *span* is a time in which a device meets the condition of an alert. It begins with a reading, and ends with another.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from iotdb_cluster.common.columns import Array, BoolArray, Int64Array
from iotdb_cluster.common.time_ranges import Intervals

TIME_MAX = 2**62 - 1  # readings beyond this, or before its negative, are ignored, so that no difference overflows
OPEN = TIME_MAX + 1  # the end of a span that has not ended


class Notice(IntEnum):
    """What the receivers were told about an episode. The numbers are stored."""

    NONE = 0
    OPENED = 1
    ENDED = 2
    WITHDRAWN = 3


SPAN = np.dtype(
    [
        ("device", object),  # its name; see `devices`
        ("position", np.int64),  # of the device among those that are being evaluated
        ("start", np.int64),
        ("end", np.int64),
        ("last_time", np.int64),  # of its last reading, if that is known, and otherwise its start
        ("worst", object),
        ("worst_time", np.int64),  # of the first reading with that value
        ("margin", np.float64),  # how far that value is beyond its limit
        ("notice", np.int32),
        ("key", np.int64),  # identifies an episode of its device in messages, even if its start changes
        ("is_stored", np.bool_),
    ]
)
type Spans = NDArray[Any]
"""An array of `SPAN`."""


def no_spans(count: int = 0) -> Spans:
    spans = np.zeros(count, SPAN)
    spans["worst"] = None
    return spans


def joined(parts: Sequence[Spans]) -> Spans:
    return np.concatenate(parts) if parts else no_spans()


def overlapping(spans: Spans, low: int, high: int) -> Spans:
    """Return the spans that a change of the readings in [low, high] can affect."""
    return spans[(spans["end"] >= low) & (spans["start"] <= high)]


class Readings(NamedTuple):
    """Evaluated readings, in ascending time for each device. None both `breaches` and `clears`."""

    positions: Int64Array
    times: Int64Array
    breaches: BoolArray
    clears: BoolArray
    margins: Array  # never NaN
    values: Array

    def take(self, index: Array) -> Readings:
        return Readings._make(column[index] for column in self)

    @classmethod
    def resets(cls, positions: Int64Array, time: int) -> Readings:
        """Return a reading of each device that ends any span."""
        zeros = np.zeros(len(positions))
        return cls(positions, np.full(len(positions), time), zeros != 0, zeros == 0, zeros, zeros)

    @classmethod
    def first_of(cls, spans: Spans) -> Readings:
        """Return the readings that began some spans. Each has its value only if that is the worst."""
        is_worst = spans["worst_time"] == spans["start"]
        flags = np.ones(len(spans), np.bool_), np.zeros(len(spans), np.bool_)
        worst = np.where(is_worst, spans["margin"], -np.inf), np.where(is_worst, spans["worst"], np.array(None))
        return cls(spans["position"], spans["start"], *flags, *worst)

    @classmethod
    def merged(cls, parts: Sequence[Readings]) -> Readings:
        filled = [part for part in parts if len(part.times)] or parts
        both = cls(*map(np.concatenate, zip(*filled, strict=True)))
        return both.take(np.lexsort((both.times, both.positions)))


@dataclass(frozen=True, slots=True)
class EpisodeRules:
    """Decides which spans are episodes at the time `now`. The `outages` do not count toward a silence.

    Spans that are no episodes matter only if they end at or after `recent`.
    """

    is_silence: bool
    delay: int
    now: int
    recent: int
    outages: Intervals = ()

    @property
    def window(self) -> int:
        """A length such that every episode of silence contains a whole window of it."""
        return self.delay // 2

    def lookback(self, time: int) -> int:
        """Return the earliest start of a span that is not yet an episode at a time."""
        start = time - self.delay
        for first, last in reversed(self.outages[: bisect_left(self.outages, (time, time))]):
            if last < start:
                break
            start -= min(last + 1, time) - first
        return max(start, -TIME_MAX)

    def _uptime(self, times: Int64Array) -> Int64Array:
        """Convert times to a scale on which outages have no length."""
        if not self.outages:
            return times
        firsts, lasts = np.array(self.outages, np.int64).T
        lengths = lasts + 1 - firsts
        latest = np.maximum(firsts.searchsorted(times, "right") - 1, 0)
        earlier = (lengths.cumsum() - lengths)[latest]
        uptime: Int64Array = times - earlier - np.clip(times - firsts[latest], 0, lengths[latest])
        return uptime

    def _is_long(self, starts: Int64Array, ends: Int64Array) -> BoolArray:
        if self.is_silence:
            return self._uptime(ends) - self._uptime(starts) > self.delay
        return ends - starts >= self.delay

    def _ends_so_far(self, spans: Spans) -> Int64Array:
        if self.is_silence:  # a reading that is dated ahead proves no silence
            return np.where(spans["end"] < self.now, spans["end"], self.now)
        return np.where(spans["end"] == OPEN, np.maximum(spans["last_time"], self.now), spans["end"])

    def are_episodes(self, spans: Spans) -> BoolArray:
        return self._is_long(spans["start"], self._ends_so_far(spans))

    def _is_recent(self, starts: Int64Array, ends: Int64Array) -> BoolArray:
        # The pause after every reading is a span of silence. The search finds those that grow to a window.
        return (ends >= self.recent) & (ends - starts >= (self.window if self.is_silence else 0))

    def are_recent(self, spans: Spans) -> BoolArray:
        """Return which spans that are no episodes must be remembered, because a further reading may extend them."""
        return self._is_recent(spans["start"], self._ends_so_far(spans))

    def advance(self, state: Spans, readings: Readings) -> Spans:
        """Continue the open spans of some devices with later readings. Return the spans that are open or matter.

        Each open span enters as a reading at its start, which stands for all readings that it has had.
        """
        flags = np.ones(len(state), np.bool_), np.zeros(len(state), np.bool_)
        earlier = state["position"], state["start"], *flags, state["margin"]
        order = np.argsort(np.concatenate([state["position"], readings.positions]), kind="stable")
        positions, times, breaches, clears, margins = (
            np.concatenate(pair)[order] for pair in zip(earlier, readings, strict=False)
        )
        if not len(order):
            return no_spans()
        is_first = np.append(True, positions[1:] != positions[:-1])
        if self.is_silence:
            starts = np.flatnonzero(breaches)
            stops = starts + 1
        else:
            starts, stops = self._value_spans(times, is_first, breaches, clears)
        is_open = np.append(is_first, True)[stops]
        ends = np.where(is_open, OPEN, np.maximum(np.append(times, 0)[stops], times[starts]))
        matters = is_open | self._is_long(times[starts], ends) | self._is_recent(times[starts], ends)
        starts, stops = starts[matters], stops[matters]

        spans = no_spans(len(starts))
        spans["position"], spans["start"], spans["end"] = positions[starts], times[starts], ends[matters]
        spans["last_time"] = np.concatenate([state["last_time"], readings.times])[order[stops - 1]]
        worst_rows = _first_maxima(margins, starts, stops)
        spans["margin"] = margins[worst_rows]
        spans["worst_time"] = np.concatenate([state["worst_time"], readings.times])[order[worst_rows]]
        if not self.is_silence:
            sources = order[worst_rows] - len(state)
            spans["worst"][sources < 0] = state["worst"][sources[sources < 0]]
            spans["worst"][sources >= 0] = readings.values[sources[sources >= 0]]
        return spans

    def _value_spans(
        self, times: Int64Array, is_first: BoolArray, breaches: BoolArray, clears: BoolArray
    ) -> tuple[Int64Array, Int64Array]:
        """Return the first row of each span, and the row after its last.

        A run of breaches that lasts for the delay continues up to a reading that clears it, and absorbs further runs.
        """
        starts = np.flatnonzero(breaches & (is_first | ~np.append(False, breaches[:-1])))
        run_stops = _next_row(is_first | ~breaches, starts)
        is_last = np.append(is_first, True)[run_stops]
        is_long = is_last | (np.append(times, 0)[run_stops] - times[starts] >= self.delay)
        stops = np.where(is_long, _next_row(is_first | clears, starts), run_stops)
        is_absorbed = starts < np.append(0, np.maximum.accumulate(stops))[:-1]
        return starts[~is_absorbed], stops[~is_absorbed]


def _next_row(flags: BoolArray, rows: Int64Array) -> Int64Array:
    """Return for each row the next one with a flag, or the number of rows."""
    flagged = np.append(np.flatnonzero(flags), len(flags))
    return flagged[flagged.searchsorted(rows, "right")]


def _first_maxima(values: Array, starts: Int64Array, stops: Int64Array) -> Int64Array:
    """Return the first row with the greatest value in each of some ascending, disjoint and non-empty ranges."""
    if not len(starts):
        return starts
    lengths = stops - starts
    offsets = lengths.cumsum() - lengths
    rows = np.arange(lengths.sum()) + (starts - offsets).repeat(lengths)
    maxima = np.flatnonzero(values[rows] == np.maximum.reduceat(values[rows], offsets).repeat(lengths))
    firsts: Int64Array = rows[maxima[maxima.searchsorted(offsets)]]
    return firsts
