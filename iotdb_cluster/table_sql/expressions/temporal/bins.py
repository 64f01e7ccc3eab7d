"""Divisions of time into windows, of a fixed width or by the wall clock of a time zone."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.time_units import DAY_US, SECOND_US
from iotdb_cluster.table_sql.expressions.temporal.units import UNIT_DAYS, UNIT_MICROS, UNIT_MONTHS
from iotdb_cluster.table_sql.expressions.temporal.zones import (
    Conversion,
    clock_changes,
    convert_time,
    convert_times,
    fixed_offset,
    offset_at,
)
from iotdb_cluster.table_sql.expressions.times import Calendar, bigint, floor_div, floor_mod
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Literal, Sql, SqlText
from iotdb_cluster.table_sql.expressions.values import bind
from iotdb_cluster.table_sql.expressions.variables import Late, assume, derive

LISTED_YEARS_MAX = 300  # calendar windows are listed only this close to 1970
UNROLLED_YEARS_MAX = 5
UNROLLED_WINDOWS_MAX = 50_000
SHORT_BUCKET_US_MAX = 3_600 * SECOND_US  # a longer window of `time_bucket` continues through a clock change
YEAR_2000_US = 10_957 * DAY_US
MONDAY_US = YEAR_2000_US + 2 * DAY_US
_YEAR_US = 366 * DAY_US
# No zone changed its clocks before 1840, and the changes after 2040 repeat the times of day of earlier ones.
_FIRST_CHANGE_US = -130 * _YEAR_US
_REGULAR_CHANGES_US = 70 * _YEAR_US


def shift_months(local: int | Int64Array, months: Int64Array) -> Int64Array:
    """Add numbers of months to wall-clock times in microseconds. A missing day becomes the last of its month."""
    day = np.asarray(local // DAY_US, np.int64).astype("M8[D]")
    month = day.astype("M8[M]")
    first, following = ((month + (months + step).astype("m8[M]")).astype("M8[D]").astype(np.int64) for step in (0, 1))
    days: Int64Array = np.minimum(first + (day - month).astype(np.int64), following - 1)
    return days * DAY_US + local % DAY_US


def month_number(local: int) -> int:
    return int(np.datetime64(local // DAY_US, "D").astype("M8[M]").astype(np.int64))


@dataclass(frozen=True, slots=True)
class Bins:
    """The time windows of the expression `source`. Exactly one of `width`, `months` and `span_us` is not 0.

    With a `width`, it and `origin` are in the calendar's unit. Otherwise windows follow the wall clock, and `origin`
    is a wall-clock time in microseconds. A window's label is the instant of its wall-clock start. With `keeps_offset`,
    that start is taken at the row's own offset, so an hour that occurs twice is two windows.

    The windows of `time_bucket` are `is_bucket`, and never start after their rows. With `keeps_offset`, a clock change
    also starts a window. Otherwise a window starts when the clock first reaches or passes its start. Rows return to an
    earlier window only if it has whole days or months, or if the clock goes back over midnight.
    """

    calendar: Calendar
    source: Sql
    months: int = 0
    width: int = 0
    origin: int = 0
    span_us: int = 0
    keeps_offset: bool = False
    is_bucket: bool = False

    @property
    def follows_clock_back(self) -> bool:
        """Whether a row's window is that of its own wall-clock time, even if the clock has shown a later one."""
        return not self.is_bucket or self.keeps_offset or not self.span_us % DAY_US

    @property
    def to_label(self) -> Conversion:
        """The conversion of a window's wall-clock start to its label, without `keeps_offset`."""
        return Conversion.FIRST_REACHED if self.is_bucket else self.calendar.to_instant

    @property
    def longest(self) -> int:
        """The length of the longest window in the calendar's unit, disregarding clock changes."""
        return self.width or max(1, self.calendar.units_of(self.span_us or self.months * 31 * DAY_US))

    def simplified(self) -> Bins:
        """Return the same windows with a fixed width, if clock changes cannot affect them."""
        calendar, offset = self.calendar, fixed_offset(self.calendar.zone)
        if self.keeps_offset and not SECOND_US % self.span_us:  # all offsets are whole seconds
            offset = 0
        if not self.span_us or offset is None:
            return self
        return Bins(calendar, self.source, width=self.longest, origin=calendar.units_of(self.origin - offset))

    def refines(self, other: Bins) -> bool:
        """Return whether each of these windows lies within one window of `other`."""
        shift = other.origin - self.origin
        if self.width or other.width:
            return bool(self.width and other.width) and not (other.width % self.width or shift % self.width)
        if self.calendar != other.calendar:
            return False
        if self.months:
            return bool(other.months) and not (other.months % self.months or shift)
        return not ((other.span_us or DAY_US) % self.span_us or shift % self.span_us)

    def may_recur(self, low: int, high: int) -> bool:
        """Return whether a window can resume after a later one in a time range, because the clock goes back into it."""
        if self.width or self.keeps_offset:
            return False
        if self.span_us % DAY_US:
            return True
        calendar = self.calendar
        first = min(max(calendar.micros_of(low), _FIRST_CHANGE_US), _REGULAR_CHANGES_US)
        last = min(calendar.micros_of(high), _REGULAR_CHANGES_US + _YEAR_US)
        for change in clock_changes(calendar.zone, first, last):
            before, after = (time + offset_at(calendar.zone, time) - self.origin for time in (change - 1, change))
            if after // DAY_US < before // DAY_US:
                return True
        return False

    def count(self, low: int, high: int) -> int:
        """Return the number of windows that overlap a time range; for calendar windows, a high estimate."""
        if self.width:
            return max(0, (high - self.origin) // self.width - (low - self.origin) // self.width + 1)
        return max(0, self.calendar.micros_of(high - low) // (self.span_us or self.months * 28 * DAY_US) + 2)

    def label_of(self, time: int) -> int:
        """Return the label of the window that contains a time."""
        if self.width:
            return time - (time - self.origin) % self.width
        micros = self.calendar.micros_of(time)
        return self.calendar.units_of(int(self._between_changes(micros, micros)[1][0]))

    def can_list(self, low: int, high: int) -> bool:
        return self.calendar.micros_of(max(-low, high) + self.longest) < LISTED_YEARS_MAX * _YEAR_US and (
            max(-low, high) + 2 * self.longest < INT64_MAX
        )

    def windows(self, low: int, high: int) -> tuple[Int64Array, Int64Array]:
        """Return the first time and the label of each calendar window in a range that passes `can_list`.

        A clock change divides its window into two parts with the same label.
        """
        calendar = self.calendar
        parts = np.hstack([self._between_changes(*period) for period in self._offset_periods(low, high)])
        starts, labels = parts // 1_000 if calendar.precision == "ms" else parts * calendar.units_of(1)
        starts[0] = low
        return starts, labels

    def _offset_periods(self, low: int, high: int) -> list[tuple[int, int]]:
        """Split a time range at the clock changes. Return inclusive bounds in microseconds."""
        first, last = self.calendar.micros_of(low), self.calendar.micros_of(high)
        edges = first, *clock_changes(self.calendar.zone, first, last), last + 1
        return [(start, end - 1) for start, end in pairwise(edges)]

    def _between_changes(self, low: int, high: int) -> tuple[Int64Array, Int64Array]:
        """Return the result of `windows`, in microseconds, for a range without a clock change."""
        zone = self.calendar.zone
        offset = offset_at(zone, low)
        local = self._local_starts(low + offset, high + offset)
        starts = np.maximum(local - offset, low)
        if self.keeps_offset:
            labels = local - offset
            if self.is_bucket:
                labels[0] = max(labels[0], convert_time(Conversion.LAST_CHANGE, zone, low))
            return starts, labels
        if not self.follows_clock_back:
            peak = convert_time(Conversion.PEAK_CLOCK, zone, low)
            local = np.maximum(local, self._local_starts(peak, peak)[0])
        return starts, convert_times(self.to_label, zone, local)

    def _local_starts(self, low: int, high: int) -> Int64Array:
        if self.span_us:
            first = low - (low - self.origin) % self.span_us
            return first + np.arange((high - first) // self.span_us + 1) * self.span_us
        first, last = ((month_number(end) - month_number(self.origin)) // self.months for end in (low, high))
        starts = shift_months(self.origin, np.arange(first - 1, last + 1) * self.months)
        return starts[np.searchsorted(starts, low, "right") - 1 : np.searchsorted(starts, high, "right")]

    def label_sql(self, time: Sql) -> Sql:
        """Return SQL for the label of the window that contains a time. The expression `time` may be repeated."""
        calendar = self.calendar
        if self.width:
            return _floor_sql(time, self.width, self.origin)
        if not self.keeps_offset:
            return self._label_at(self._index(time))
        label = self.label_at_own_offset(calendar.to_micros(time), bigint(self.origin), calendar.converted)
        return calendar.from_micros(label)

    def label_at_own_offset(self, micros: Sql, origin: SqlText, convert: Callable[[Conversion, Sql], Sql]) -> Sql:
        """Return SQL for a label with `keeps_offset`, in microseconds. `convert` converts times in the zone."""
        elapsed = floor_mod(Sql("({} - {})", convert(Conversion.WALL_CLOCK, micros), origin), self.span_us)
        label = Sql("({} - {})", micros, elapsed)
        return Sql("greatest({}, {})", label, convert(Conversion.LAST_CHANGE, micros)) if self.is_bucket else label

    def _label_at(self, index: SqlText) -> Sql:
        start = Sql("epoch_us({})", self._local_start(index))
        return self.calendar.from_micros(self.calendar.converted(self.to_label, start))

    def unrolled_sql(self, low: int, high: int, now: int, is_within: bool = True) -> Sql:
        """Return faster SQL for the labels of calendar windows, if `source` mostly or certainly `is_within` a range.

        Converting to local time costs far more than aggregating. In the last years of the range, the SQL instead
        searches a few periods, in each of which the windows are regular.
        """
        year, general = self.calendar.units_of(_YEAR_US), self.label_sql(self.source)
        last = high if high < INT64_MAX else max(low, now) + year // 12
        first = max(low, last - UNROLLED_YEARS_MAX * year)
        if first > last or not self.can_list(first, last):
            return general
        if not self.keeps_offset and self.count(first, last) > UNROLLED_WINDOWS_MAX:
            return general
        if not is_within:
            low, high = INT64_MIN, INT64_MAX
        periods = (
            [(low, Sql("NULL"))] * (first > low)
            + self._periods(first, last)
            + [(last + 1, Sql("NULL"))] * (last < high)
        )
        merged = [periods[0], *(period for before, period in pairwise(periods) if period[1] != before[1])]
        sql = search_sql(self.source, merged)
        return sql if (first, last) == (low, high) else Sql("coalesce({}, {})", sql, general)

    def _periods(self, low: int, high: int) -> list[tuple[int, Sql]]:
        """Return the first time, and the SQL of the labels, of each period of regular windows."""
        width = self.longest
        if self.keeps_offset:
            return [period for bounds in self._offset_periods(low, high) for period in self._periods_at_offset(*bounds)]
        starts, labels = self.windows(low, high)
        is_regular = (labels <= starts) & (np.append(starts[1:], high + 1) <= labels + width) & (not self.months)
        continues = is_regular[1:] & is_regular[:-1] & (np.diff(labels) % width == 0)
        periods = np.column_stack((starts, labels, is_regular))[np.append(True, ~continues)].tolist()
        return [
            (first, _floor_sql(self.source, width, label) if regular else Sql("{}", bigint(label)))
            for first, label, regular in periods
        ]

    def _periods_at_offset(self, low_us: int, high_us: int) -> list[tuple[int, Sql]]:
        """Return the result of `_periods` with `keeps_offset`, for a range without a clock change."""
        calendar, width = self.calendar, self.longest
        first = calendar.units_of(low_us)
        aligned = calendar.units_of(low_us - (low_us + offset_at(calendar.zone, low_us) - self.origin) % self.span_us)
        regular = _floor_sql(self.source, width, aligned)
        if (label := self.label_of(first)) == aligned:
            return [(first, regular)]
        shortened = first, Sql("{}", bigint(label))
        return [shortened, (aligned + width, regular)] if aligned + width <= calendar.units_of(high_us) else [shortened]

    def labels_query(self, low: Late[int], high: Late[int], column: ColumnRef) -> Sql:
        """Return a query for the labels of the windows that overlap a time range."""
        if self.width:
            first = Literal(derive(self.label_of, low), "BIGINT")
            count = Literal(derive(self.count, low, high), "BIGINT")
            return Sql("SELECT {} + n * {} AS {} FROM range({}) AS numbers(n)", first, self.width, column, count)
        if self.keeps_offset:
            first = Literal(low, "BIGINT")
            count = Literal(derive(self._whole_windows, low, high), "BIGINT")
            samples = Sql("SELECT {} + n * {} FROM range({}) AS numbers(n)", first, self.longest, count)
            edges = Sql("SELECT unnest({})", Literal(derive(self._edges, low, high), "BIGINT[]"))
            label = self.label_sql(Sql("t"))
            return Sql("SELECT DISTINCT {} AS {} FROM ({} UNION ALL {}) AS samples(t)", label, column, samples, edges)
        return Sql(
            "SELECT DISTINCT {} AS {} FROM {}", self._label_at("n"), column, assume(self._indexes_sql, low, high)
        )

    def _whole_windows(self, low: int, high: int) -> int:
        return max(0, (high - low) // self.longest + 1)

    def _edges(self, low: int, high: int) -> list[int]:
        """Return a time in each window that a clock change or an end of a time range cuts short."""
        periods = self._offset_periods(low, high) if low <= high else []
        return [self.calendar.units_of(end) for period in periods for end in period]

    def _indexes_sql(self, low: int, high: int) -> Sql:
        """Return a relation with the index `n` of each calendar window in a time range.

        A clock change can skip windows, or go back to those before the window in which the range starts.
        """
        if low > high or not self.can_list(low, high):
            return Sql("range({}, {} + 1) AS numbers(n)", self._index(bigint(low)), self._index(bigint(high)))
        runs = sorted((self._index_at(start), self._index_at(end)) for start, end in self._offset_periods(low, high))
        (lowest, highest), tests = runs[0], ["true"]
        for first, last in runs:
            if first > highest + 1:
                tests.append(f"n NOT BETWEEN {highest + 1} AND {first - 1}")
            highest = max(highest, last)
        return Sql("range({}, {}) AS numbers(n) WHERE {}", lowest, highest + 1, " AND ".join(tests))

    @property
    def _to_clock(self) -> Conversion:
        return Conversion.WALL_CLOCK if self.follows_clock_back else Conversion.PEAK_CLOCK

    def _index_at(self, micros: int) -> int:
        local = convert_time(self._to_clock, self.calendar.zone, micros)
        if self.span_us:
            return (local - self.origin) // self.span_us
        return (month_number(int(self._local_starts(local, local)[0])) - month_number(self.origin)) // self.months

    def _local_start(self, index: SqlText) -> Sql:
        if self.span_us:
            return Sql("make_timestamp({} + {} * {})", bigint(self.origin), index, self.span_us)
        return Sql(
            "(make_timestamp({}) + to_months(CAST({} * {} AS INTEGER)))", bigint(self.origin), index, self.months
        )

    def _index(self, timestamp: SqlText) -> Sql:
        local = self.calendar.local(timestamp, self._to_clock)
        origin = bigint(self.origin)
        if self.span_us:
            return floor_div(Sql("epoch_us({}) - {}", local, origin), self.span_us)
        index = f"CAST(floor(date_diff('month', make_timestamp({origin}), w) / {self.months}) AS BIGINT)"
        return bind(Sql("{} - CAST({} > w AS BIGINT)", index, self._local_start(index)), w=local)


def unit_bins(unit: str, calendar: Calendar, source: Sql) -> Bins:
    """Return the windows of one unit, such as local days. Weeks start on Monday, and centuries in the year 1."""
    if unit in UNIT_MONTHS:
        origin = YEAR_2000_US + 366 * DAY_US * (unit in ("century", "millennium"))
        return Bins(calendar, source, months=UNIT_MONTHS[unit], origin=origin)
    if unit in UNIT_DAYS:
        return Bins(calendar, source, origin=MONDAY_US, span_us=UNIT_DAYS[unit] * DAY_US)
    return Bins(calendar, source, span_us=UNIT_MICROS[unit], keeps_offset=True)


def bucket_bins(bins: Bins) -> Bins:
    """Return wall-clock windows as `time_bucket` forms them in a zone that may have clock changes."""
    return replace(bins, keeps_offset=0 < bins.span_us <= SHORT_BUCKET_US_MAX, is_bucket=True)


def _floor_sql(time: Sql, width: int, origin: int) -> Sql:
    shift = origin % width
    return Sql("{} - {}", time, floor_mod(Sql("({} - {})", time, shift) if shift else time, width))


def search_sql(time: Sql, periods: Sequence[tuple[int, Sql]]) -> Sql:
    """Return a binary search for the SQL of the period that contains a time."""
    if not (middle := len(periods) // 2):
        return periods[0][1]
    earlier, later = search_sql(time, periods[:middle]), search_sql(time, periods[middle:])
    return Sql("CASE WHEN {time} < {} THEN {earlier} ELSE {later} END", time, periods[middle][0], earlier, later)
