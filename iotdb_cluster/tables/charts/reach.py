"""Limits the times that a request about a chart reads. Only a screen's link is limited: a user can zoom out."""

from __future__ import annotations

import math
from dataclasses import dataclass

from iotdb_cluster.common.chart_requests import Bounds
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.time_units import DAY_MS, HOUR_MS
from iotdb_cluster.tables.charts.definition import Chart

TIMESTAMP_MAX = 9 * 10**18  # leaves space for a window below the limit of 64 bits
_UNITS_MS = {"d": DAY_MS, "h": HOUR_MS, "m": 60_000, "s": 1_000, "ms": 1}

Span = tuple[float, float]  # a start and an exclusive end in ms, which may be infinite


def link_denial() -> CallerError:
    text = "a screen's link can only read what its charts show. Log in for anything else"
    return CallerError(Status.NO_PERMISSION, f"No permissions for this operation: {text}")


def span_of(bounds: Bounds) -> Span:
    return -math.inf if bounds.start is None else bounds.start, math.inf if bounds.end is None else bounds.end


def duration_of(duration_ms: int) -> str:
    """Write whole milliseconds as a duration literal."""
    return next(f"{duration_ms // size}{unit}" for unit, size in _UNITS_MS.items() if duration_ms % size == 0)


@dataclass(frozen=True, slots=True)
class Reach:
    """What a caller may read of a chart at the time `now_ms`. Timestamps have `per_ms` units in a millisecond."""

    chart: Chart
    is_link: bool
    now_ms: int
    per_ms: int

    def require(self, is_shown: bool) -> None:
        """Raise CallerError if a link asks for something that its chart does not show."""
        if self.is_link and not is_shown:
            raise link_denial()

    @property
    def range(self) -> Span:
        return self.chart.range_ms(self.now_ms) if self.is_link else (-math.inf, math.inf)

    def of_values(self, bounds: Bounds) -> Span:
        """Return the part of some bounds in which values may be read."""
        self.require(self.chart.mode != "silent")
        (start, end), (first, last) = span_of(bounds), self.range
        return max(start, first), min(end, last)

    def of_newest(self, before: float) -> Span:
        """Return where to seek the newest value before a time. The last one before the range lasts into it."""
        self.require(self.chart.mode != "silent")
        first, last = self.range
        return -math.inf, min(max(before, first), last)

    def of_last_times(self, bounds: Bounds) -> Span:
        """Return where to seek the time of the last reading. An earlier end would reveal the times of all readings."""
        start, end = span_of(bounds)
        return start, max(end, self.now_ms) if self.is_link else end

    def of_future(self, bounds: Bounds) -> Span:
        """Return where to seek the times of rows with any field. A chart only warns of those in the future."""
        start, end = span_of(bounds)
        return max(start, self.now_ms) if self.is_link else start, end

    def of_extent(self, bounds: Bounds) -> tuple[Span, tuple[str, str]]:
        """Return where to seek the first and the last time, and their aggregates. Few charts show the first."""
        if self.range == (-math.inf, math.inf):
            return span_of(bounds), ("min", "max")
        return self.of_last_times(bounds) if self.chart.counts_from_latest else self.of_future(bounds), ("max", "max")

    def timestamp(self, time_ms: float) -> int:
        limited_ms = min(max(time_ms, -TIMESTAMP_MAX), TIMESTAMP_MAX)
        whole_ms = math.floor(limited_ms)
        timestamp = whole_ms * self.per_ms + round((limited_ms - whole_ms) * self.per_ms)
        return min(max(timestamp, -TIMESTAMP_MAX), TIMESTAMP_MAX)

    def during(self, column: str, span: Span) -> list[str]:
        """Return the conditions that a time column is within a span."""
        start, end = span
        tests = ((">=", start, -math.inf), ("<", end, math.inf))
        return [f"{column} {operator} {self.timestamp(ms)}" for operator, ms, unbounded in tests if ms != unbounded]
