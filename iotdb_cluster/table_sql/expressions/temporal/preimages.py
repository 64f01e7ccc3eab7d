"""The steps that convert times, move them by months, and take their windows and fields. Times are in microseconds."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta, tzinfo
from fractions import Fraction
from itertools import pairwise

import numpy as np

from iotdb_cluster.common.time_units import DAY_US, SECOND_US
from iotdb_cluster.table_sql.expressions.preimages import UNLIMITED, Edge, Floor, Linear, Range, Step, ceiling
from iotdb_cluster.table_sql.expressions.range_tests import TEXT_BYTES_MAX, text_length, text_rank
from iotdb_cluster.table_sql.expressions.temporal.bins import Bins, month_number, shift_months
from iotdb_cluster.table_sql.expressions.temporal.zones import CHANGES_APART_US, fixed_offset, offset_at
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.types import DATE, INSTANTS, TIMESTAMP, Type

YEARS_MAX = 20_000  # calendar steps limit nothing that is farther from 1970
SEARCHED_PERIODS_MAX = 26  # years or months in which a recurring field is looked for
SHORTEST_MONTH_DAYS = 28
_MICROS_MAX = YEARS_MAX * 366 * DAY_US
_EPOCH = datetime(1970, 1, 1)
_FOUR_DIGIT_SECONDS = range(-62_135_596_800, 253_402_300_800)  # the years 1 to 9999


class _CalendarStep(Step):
    """A step whose preimage is computed from each end of a range alone, in whole microseconds."""

    __slots__ = ()

    def preimage(self, low: Edge, high: Edge, /) -> Range:
        first = self._first(math.floor(low)) if -_MICROS_MAX < low < _MICROS_MAX else -math.inf
        return first, self._end(math.ceil(high)) if -_MICROS_MAX < high < _MICROS_MAX else math.inf

    def _first(self, low: int, /) -> int:
        raise NotImplementedError

    def _end(self, high: int, /) -> int:
        return self._first(high)


def _offsets_near(zone: tzinfo, time: int) -> list[int]:
    """Return each offset that can apply to an instant or a wall-clock time within a day of this one."""
    return [offset_at(zone, time + shift) for shift in (-CHANGES_APART_US, 0, CHANGES_APART_US)]


@dataclass(frozen=True, slots=True)
class ZoneConversion(_CalendarStep):
    """The wall-clock time of an instant if its `sign` is 1, and the reverse if that is -1."""

    zone: tzinfo
    sign: int

    def _first(self, low: int, /) -> int:
        return min(low - self.sign * offset for offset in _offsets_near(self.zone, low))

    def _end(self, high: int, /) -> int:
        return max(high - self.sign * offset for offset in _offsets_near(self.zone, high))


def _in_zone(zone: tzinfo, sign: int) -> Step:
    return ZoneConversion(zone, sign) if (offset := fixed_offset(zone)) is None else Linear(1, sign * offset)


def _shifted(local: int, months: int) -> int:
    return int(shift_months(local, np.array([months]))[0])


@dataclass(frozen=True, slots=True)
class MonthShift(_CalendarStep):
    """A wall-clock time some `months` later. Several days can become the last of a month, each with all its hours."""

    months: int

    def _first(self, low: int, /) -> int:
        return _shifted(low, -self.months)

    def _end(self, high: int, /) -> int:
        is_month_end = high - _shifted(0, month_number(high)) >= (SHORTEST_MONTH_DAYS - 1) * DAY_US
        return _shifted(high, -self.months) + 4 * DAY_US * is_month_end


def month_shift(months: int) -> Step:
    return MonthShift(months) if abs(months) <= 12 * YEARS_MAX else Step()


@dataclass(frozen=True, slots=True)
class _MonthFloor(_CalendarStep):
    """The start of the window of some `months` that contains a wall-clock time. One window starts at the `origin`."""

    months: int
    origin: int

    def _first(self, low: int, /) -> int:
        index = (month_number(low) - month_number(self.origin)) // self.months
        starts = shift_months(self.origin, np.array([index, index + 1]) * self.months)
        return int(starts[starts >= low][0])


@dataclass(frozen=True, slots=True)
class _UpperEnd(Step):
    """A result that is at most x, and at least that of some `steps`."""

    steps: Sequence[Step]

    def preimage(self, low: Edge, high: Edge, /) -> Range:
        for step in reversed(self.steps):
            _, high = step.preimage(-math.inf, high)
        return low, high


def to_micros(calendar: Calendar) -> list[Step]:
    """Return the steps from a stored time to microseconds, with their fraction."""
    return [] if calendar.precision == "us" else [Linear(Fraction(SECOND_US, calendar.per_second))]


def to_units(calendar: Calendar) -> list[Step]:
    return [] if calendar.precision == "us" else [Linear(Fraction(calendar.per_second, SECOND_US)), Floor()]


def conversion(source: Type, target: Type, calendar: Calendar) -> list[Step]:
    """Return the steps of a cast between instants, wall-clock times and dates. A date counts as its midnight."""
    steps = [*to_micros(calendar), Floor()] if source is TIMESTAMP else []
    if (source in INSTANTS) != (target in INSTANTS):
        steps.append(_in_zone(calendar.zone, 1 if source in INSTANTS else -1))
    if target is DATE:
        steps.append(Floor(DAY_US))
    return steps + to_units(calendar) if target is TIMESTAMP else steps


def on_wall_clock(step: Step, source: Type, target: Type, calendar: Calendar) -> list[Step]:
    """Return the steps from one instant to another that has a different wall-clock time, but the same nanoseconds."""
    steps = [_in_zone(calendar.zone, 1), step, _in_zone(calendar.zone, -1)]
    steps = to_micros(calendar) + steps if source is TIMESTAMP else steps
    return steps + to_units(calendar) if target is TIMESTAMP else [*steps, Floor()]


def window_steps(bins: Bins) -> list[Step]:
    """Return the steps from a time to the label of its window."""
    if bins.width:
        return [Floor(bins.width, bins.origin)]
    if abs(bins.origin) >= _MICROS_MAX:
        return [Step()]
    start = _MonthFloor(bins.months, bins.origin) if bins.months else Floor(bins.span_us, bins.origin)
    steps = on_wall_clock(start, TIMESTAMP, TIMESTAMP, bins.calendar)
    return [_UpperEnd(steps)] if bins.keeps_offset else steps  # a clock change can start such a window


class Year(Step):
    """The year of a wall-clock time. Those before the year 1 may be counted with or without a year 0."""

    __slots__ = ()

    def preimage(self, low: Edge, high: Edge, /) -> Range:
        first = _shifted(0, 12 * (math.ceil(low) - 1970)) if -YEARS_MAX < low < YEARS_MAX else -math.inf
        return first, _shifted(0, 12 * (max(1, math.ceil(high)) - 1970)) if -YEARS_MAX < high < YEARS_MAX else math.inf


@dataclass(frozen=True, slots=True)
class RecurringField(Step):
    """A wall-clock time's month if `months` is 1, its quarter if that is 3, and its day of the month if it is 0."""

    months: int

    repeats = True

    def preimages(self, low: Edge, high: Edge, searched: Range, /) -> Sequence[Range]:
        if not all(-_MICROS_MAX < edge < _MICROS_MAX for edge in searched):
            return [UNLIMITED]
        length = 12 if self.months else 1
        first, last = (month_number(math.floor(edge)) // length for edge in searched)
        if not 0 <= last - first < SEARCHED_PERIODS_MAX:
            return [UNLIMITED]
        periods = np.arange(first, last + 2) * length
        starts = shift_months(0, periods)
        skipped = [int(min(max(ceiling(edge) - 1, 0), 31)) for edge in (low, high)]
        lows, highs = (
            shift_months(0, periods + count * self.months) if self.months else starts + count * DAY_US
            for count in skipped
        )
        inside = [(int(lows[at]), int(min(highs[at], end))) for at, (_, end) in enumerate(pairwise(starts))]
        return [(-math.inf, int(starts[0])), *inside, (int(starts[-1]), math.inf)]


@dataclass(frozen=True, slots=True)
class SortedText(Step):
    """The `text_rank` of a wall-clock time in a `layout` for `str.format`. Until the year 9999, it grows with time."""

    layout: str

    def preimages(self, low: Edge, high: Edge, _searched: Range, /) -> Sequence[Range]:
        width = len(self._text(0).encode())
        if width > TEXT_BYTES_MAX:
            return [UNLIMITED]
        seconds = _FOUR_DIGIT_SECONDS
        first, end = (seconds.start + bisect_left(seconds, edge, key=self._rank) for edge in (low, high))
        ranges: list[Range] = [(first * SECOND_US, end * SECOND_US)]
        is_one_date = isinstance(low, int) and high == low + 1 and text_length(low) == width
        return ranges if is_one_date else [*ranges, (seconds.stop * SECOND_US, math.inf)]

    def _text(self, second: int) -> str:
        return self.layout.format(*(_EPOCH + timedelta(seconds=second)).timetuple()[:6])

    def _rank(self, second: int) -> int:
        return text_rank(self._text(second))
