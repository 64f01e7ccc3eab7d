"""The windows of GROUP BY time: where each begins and ends, and the time of its row."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, tzinfo
from typing import Protocol

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.query.errors import query_error
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.sql.ast.statements import GroupByTime

type WindowBounds = tuple[Int64Array, Int64Array, Int64Array]
RUN_GROWTH = 8
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class Windows(Protocol):
    """Windows in ascending order of their starts; they may overlap."""

    def __len__(self) -> int: ...

    def slice(self, low: int, high: int) -> WindowBounds:
        """Return (starts, inclusive ends, row times) of the windows low <= k < high, as int64 arrays."""
        ...


class WindowRuns:
    """Iterates over the windows of result rows low <= k < high, in *runs* of at most `size` windows.

    Runs follow the order of the result. Within a run the windows always ascend.
    """

    def __init__(
        self,
        windows: Windows,
        size: int,
        *,
        descending: bool,
        low: int = 0,
        high: int | None = None,
        first_size: int | None = None,
    ) -> None:
        """Start at row `low`. With `first_size`, runs start that small and grow, for a reader that may stop early."""
        self._windows, self._size_max, self._descending = windows, max(1, size), descending
        self._size = min(first_size or self._size_max, self._size_max)
        total = len(windows)
        low, high = min(low, total), total if high is None else min(high, total)
        # In ascending numbers: rows [low, high) of the descending result are windows [total - high, total - low).
        self._low, self._high = (total - high, total - low) if descending else (low, high)

    def next(self) -> WindowBounds | None:
        """Return the bounds of the next run of windows, or None after the last."""
        if self._low >= self._high:
            return None
        if self._descending:
            low, high = max(self._low, self._high - self._size), self._high
            self._high = low
        else:
            low, high = self._low, min(self._high, self._low + self._size)
            self._low = high
        self._size = min(RUN_GROWTH * self._size, self._size_max)
        return self._windows.slice(low, high)

    def stop(self) -> None:
        """Discard the remaining windows."""
        self._high = self._low


class WholeWindow:
    """All of time as one window; its row has time 0."""

    def __len__(self) -> int:
        return 1

    def slice(self, low: int, high: int) -> WindowBounds:
        pick = slice(low, high)
        return np.array([INT64_MIN])[pick], np.array([INT64_MAX])[pick], np.zeros(1, np.int64)[pick]


def _row_times(starts: Int64Array, ends: Int64Array, left_open: bool) -> Int64Array:
    """Return each window's row time: its start for [a, b), and its inclusive end for (a, b]."""
    return ends if left_open else starts


class FixedWindows:
    """Windows of fixed length: [start + k * step, start + k * step + interval), clipped at `end`."""

    def __init__(self, start: int, end: int, interval: int, step: int, left_open: bool) -> None:
        self._start, self._end, self._interval, self._step = start, end, interval, step
        self._left_open = left_open
        self._count = max(0, -((start - end) // step))

    def __len__(self) -> int:
        # `len` must fit in a machine word; no client reads that many rows.
        return min(self._count, INT64_MAX)

    def slice(self, low: int, high: int) -> WindowBounds:
        count = max(0, min(high, self._count) - low)
        starts = np.int64(self._start + low * self._step) + np.arange(count, dtype=np.int64) * np.int64(self._step)
        # Modulo 2**64, because end - start need not fit in 63 bits.
        remaining = np.uint64(self._end % (1 << 64)) - starts.astype(np.uint64)
        length = np.minimum(remaining, np.uint64(self._interval)) - np.uint64(1)
        ends = (starts.astype(np.uint64) + length).astype(np.int64)
        return starts, ends, _row_times(starts, ends, self._left_open)


def add_months(time: int, months: int, zone: tzinfo, precision: str = "ms") -> int:
    """Add calendar months to a timestamp, keeping the local time and clamping the day to the month's length.

    Raises CallerError beyond the years 1 to 9999.
    """
    if not months:
        return time
    second, fraction = divmod(time, PER_SECOND[precision])
    try:
        local = (_EPOCH + timedelta(seconds=second)).astimezone(zone)
        month = local.month - 1 + months
        year, month = local.year + month // 12, month % 12 + 1
        following = datetime(year + month // 12, month % 12 + 1, 1)
        days = (following - datetime(year, month, 1)).days
        moved = local.replace(year=year, month=month, day=min(local.day, days), fold=0)
        return (moved.astimezone(UTC) - _EPOCH) // timedelta(seconds=1) * PER_SECOND[precision] + fraction
    except OverflowError, ValueError:
        raise query_error(f"Time {time} plus {months} months is out of the supported date range") from None


class MonthWindows:
    """Windows whose interval or step includes calendar months, which are always counted from `start`.

    Left-open windows are shifted by one unit after the months are added.
    """

    def __init__(self, start: int, end: int, interval: tuple[int, int], step: tuple[int, int], left_open: bool,
                 zone: tzinfo, precision: str = "ms") -> None:  # fmt: skip
        self._start, self._end, self._interval, self._step = start, end, interval, step
        self._left_open, self._zone, self._precision = left_open, zone, precision
        for time in (start, end):
            add_months(time, 1, zone, precision)  # refuses a range beyond the calendar
        low, high = 0, 1
        while self._begin(high) < end:
            low, high = high, high * 2
        while high - low > 1:
            middle = (low + high) // 2
            low, high = (middle, high) if self._begin(middle) < end else (low, middle)
        self._count = high

    def _begin(self, k: int) -> int:
        months, fixed = self._step
        return self._add_months(self._start, k * months) + k * fixed

    def _stop(self, k: int) -> int:
        months, fixed = self._interval
        if self._step[0]:
            return self._add_months(self._start, k * self._step[0] + months) + k * self._step[1] + fixed
        return self._add_months(self._begin(k), months) + fixed

    def _add_months(self, time: int, months: int) -> int:
        try:
            return add_months(time, months, self._zone, self._precision)
        except CallerError:  # beyond the calendar, and so after the end of the range
            return self._end

    def __len__(self) -> int:
        return min(self._count, INT64_MAX)

    def slice(self, low: int, high: int) -> WindowBounds:
        indexes, shift = range(low, min(high, self._count)), int(self._left_open)
        starts = np.array([self._begin(k) + shift for k in interruptible(indexes)], np.int64)
        ends = np.array([min(self._stop(k), self._end) - 1 + shift for k in interruptible(indexes)], np.int64)
        return starts, ends, _row_times(starts, ends, self._left_open)


def has_distinct_times(group_by: GroupByTime) -> bool:
    """Return whether each window certainly has its own row time: left-open ones that overlap can end together."""
    interval, step = group_by.interval, group_by.step
    return not group_by.left_open or (step.months >= interval.months and step.fixed >= interval.fixed)


def windows_of(group_by: GroupByTime, zone: tzinfo, precision: str = "ms") -> Windows:
    """Return the windows of a GROUP BY time clause. Raises CallerError unless interval and step are positive."""
    start, end, interval, step = group_by.start, group_by.end, group_by.interval, group_by.step
    if interval.total <= 0 or step.total <= 0:
        raise query_error("The second parameter time interval should be a positive integer.")
    if interval.months or step.months:
        lengths = (interval.months, interval.fixed), (step.months, step.fixed)
        return MonthWindows(start, end, *lengths, group_by.left_open, zone, precision)
    shift = 1 if group_by.left_open else 0
    return FixedWindows(start + shift, end + shift, interval.fixed, step.fixed, group_by.left_open)
