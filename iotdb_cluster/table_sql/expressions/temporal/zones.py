"""The names and offsets of time zones. Times and offsets are in microseconds."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime, timedelta, tzinfo
from enum import IntEnum
from functools import partial
from itertools import pairwise

import numpy as np

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.postgres.zones import UnsupportedZone, parse_zone
from iotdb_cluster.common.time_units import DAY_US
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.table_sql.errors import shorten
from iotdb_cluster.tables.errors import semantic_error

CACHED_BLOCKS_MAX = 4_096
BLOCK_BYTES = 512
CYCLE_US = 146_097 * DAY_US  # the calendar repeats after 400 years
BLOCK_US = CYCLE_US // 400  # clock changes are searched and cached for periods of this length
CHANGES_APART_US = 2 * DAY_US  # no zone has two clock changes within this time, and none moves the clock that far

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MICROSECOND = timedelta(microseconds=1)
_FIRST_BLOCK = -170  # no clock changed before 1800
_FIRST_REGULAR_BLOCK = 230  # from 2200 on, all changes repeat with the calendar
_REGULAR_US = _FIRST_REGULAR_BLOCK * BLOCK_US
_TIME_MAX = INT64_MAX - 4 * BLOCK_US
_START, _OFFSET, _CHANGE, _PEAK = range(4)  # the rows of `_periods_in`
_periods: Cache[tuple[tzinfo, int], Int64Array] = Cache("clock_changes", bytes_max=CACHED_BLOCKS_MAX * BLOCK_BYTES)


class Conversion(IntEnum):
    """A function from one time to another, in some zone. Fragments contain these numbers."""

    WALL_CLOCK = 0  # of an instant
    EARLIER_INSTANT = 1  # of a wall-clock time; a skipped one gets the offset from before the clock change
    LATER_INSTANT = 2  # differs only for a time that occurs twice
    FIRST_REACHED = 3  # the first instant at which the clock shows a wall-clock time or a later one
    PEAK_CLOCK = 4  # the latest wall-clock time that the clock has shown until an instant; see `_peak_at`
    LAST_CHANGE = 5  # the last clock change until an instant; without a recent one, a time at least two days earlier


def zone_named(text: str, *, west_is_positive: bool) -> tzinfo:
    """Return the zone with a name, abbreviation or offset, ignoring case. Raises CallerError."""
    try:
        return parse_zone(text, west_is_positive=west_is_positive)
    except ValueError as error:
        sqlstate = "0A000" if isinstance(error, UnsupportedZone) else "22023"
        raise semantic_error(f"unknown time zone '{shorten(text)}': {error}", sqlstate) from None


def fixed_offset(zone: tzinfo) -> int | None:
    """Return the offset of a zone whose clocks never change, and None for any other."""
    offset = zone.utcoffset(None)
    return None if offset is None else offset // _MICROSECOND


def _datetime(micros: int) -> datetime:
    """Return a time that has the same offset and that Python can represent."""
    if micros > _REGULAR_US:
        micros = _REGULAR_US + (micros - _REGULAR_US) % CYCLE_US
    return _EPOCH + max(micros, _FIRST_BLOCK * BLOCK_US) * _MICROSECOND


def offset_at(zone: tzinfo, instant: int) -> int:
    return (_datetime(instant).astimezone(zone).utcoffset() or timedelta()) // _MICROSECOND


def abbreviation_at(zone: tzinfo, instant: int) -> str | None:
    return _datetime(instant).astimezone(zone).tzname()


def instant_at(zone: tzinfo, local: int, *, prefers_later: bool) -> int:
    """Return the instant of a wall-clock time. A skipped time gets the offset from before the clock change."""
    offsets = (zone.utcoffset(_datetime(local).replace(tzinfo=zone, fold=fold)) for fold in range(1 + prefers_later))
    return local - min(offset or timedelta() for offset in offsets) // _MICROSECOND


def clock_changes(zone: tzinfo, low: int, high: int) -> list[int]:
    """Return the instants in (low, high] at which a zone gets another offset."""
    if fixed_offset(zone) is not None:
        return []
    blocks = range(max(low // BLOCK_US, _FIRST_BLOCK), high // BLOCK_US + 1)
    changes = (change for block in blocks for change in _periods_in(zone, block)[_START, 1:].tolist())
    return [change for change in changes if low < change <= high]


def convert_times(conversion: Conversion, zone: tzinfo, times: Int64Array) -> Int64Array:
    """Apply a conversion to each of at least one time. Raises CallerError."""
    low, high = int(times.min()), int(times.max())
    if max(-low, high) > _TIME_MAX:
        raise semantic_error("the time is out of range for a conversion between time zones", "22008")
    offset = fixed_offset(zone)
    if offset is None and high - low < BLOCK_US:
        is_regular = not clock_changes(zone, low - CHANGES_APART_US, high + CHANGES_APART_US)
        offset = offset_at(zone, low) if is_regular else None
    if offset is None:
        return _CONVERSIONS[conversion](zone, times)
    if conversion is Conversion.LAST_CHANGE:
        return times - CHANGES_APART_US
    return times + (offset if conversion in (Conversion.WALL_CLOCK, Conversion.PEAK_CLOCK) else -offset)


def convert_time(conversion: Conversion, zone: tzinfo, time: int) -> int:
    return int(convert_times(conversion, zone, np.array([time], np.int64))[0])


def _wall_clocks(zone: tzinfo, instants: Int64Array) -> Int64Array:
    return instants + _look_up(zone, instants, _OFFSET)


def _instants(zone: tzinfo, local: Int64Array, *, prefers_later: bool = False) -> Int64Array:
    """Return `instant_at` for each wall-clock time."""
    earlier = local - _look_up(zone, local - DAY_US, _OFFSET)
    later = local - _look_up(zone, local + DAY_US, _OFFSET)
    near = np.flatnonzero(earlier != later)
    if len(near):
        is_later = _wall_clocks(zone, later[near]) == local[near]
        if not prefers_later:
            is_later &= _wall_clocks(zone, earlier[near]) != local[near]
        earlier[near[is_later]] = later[near[is_later]]
    return earlier


def _first_reached(zone: tzinfo, local: Int64Array) -> Int64Array:
    instants = _instants(zone, local)
    skipped = np.flatnonzero(_wall_clocks(zone, instants) != local)
    if len(skipped):
        instants[skipped] = _look_up(zone, instants[skipped], _CHANGE)
    return instants


_CONVERSIONS: dict[Conversion, Callable[[tzinfo, Int64Array], Int64Array]] = {
    Conversion.WALL_CLOCK: _wall_clocks,
    Conversion.EARLIER_INSTANT: _instants,
    Conversion.LATER_INSTANT: partial(_instants, prefers_later=True),
    Conversion.FIRST_REACHED: _first_reached,
    Conversion.PEAK_CLOCK: lambda zone, times: np.maximum(_wall_clocks(zone, times), _look_up(zone, times, _PEAK)),
    Conversion.LAST_CHANGE: lambda zone, times: _look_up(zone, times, _CHANGE),
}


def _look_up(zone: tzinfo, instants: Int64Array, row: int) -> Int64Array:
    """Return one row of `_periods_in` for the period of each instant."""
    first, last = int(instants.min()) // BLOCK_US, int(instants.max()) // BLOCK_US
    blocks = range(first, last + 1) if last - first <= 8 else np.unique(instants // BLOCK_US).tolist()
    periods = np.hstack([_periods_in(zone, block) for block in blocks])
    values: Int64Array = periods[row][np.searchsorted(periods[_START], instants, "right") - 1]
    return values


def _periods_in(zone: tzinfo, block: int) -> Int64Array:
    """Return a column for each period of a block that has one offset.

    The rows are its start, its offset, its `LAST_CHANGE`, and `_peak_at` that change.
    """
    searched = max(_FIRST_BLOCK, min(block, _FIRST_REGULAR_BLOCK + (block - _FIRST_REGULAR_BLOCK) % 400))
    if (periods := _periods.get((zone, searched))) is None:
        start = searched * BLOCK_US
        changes = _search_changes(zone, start - CHANGES_APART_US, start + BLOCK_US)
        earlier = max((change for change in changes if change <= start), default=start - CHANGES_APART_US)
        columns = [
            (max(change, start), offset_at(zone, change), change, _peak_at(zone, change))
            for change in (earlier, *(change for change in changes if change > start))
        ]
        periods = np.array(columns, np.int64).T
        _periods.put((zone, searched), periods, BLOCK_BYTES)
    return periods if searched == block else periods + np.array([[1], [0], [1], [1]]) * (block - searched) * BLOCK_US


def _peak_at(zone: tzinfo, change: int) -> int:
    """Return the later of the wall-clock times before and after a change, but never one of the following date."""
    before, after = (time + offset_at(zone, time) for time in (change - 1, change))
    return max(before, after) if before // DAY_US == after // DAY_US else after


def _search_changes(zone: tzinfo, first: int, last: int) -> list[int]:
    """Search (first, last] for clock changes, which `zoneinfo` does not list."""
    interruption_point()
    changes = []
    probes = *range(first, last, CHANGES_APART_US), last
    for (start, before), (end, after) in pairwise((probe, offset_at(zone, probe)) for probe in probes):
        if before != after:
            low, high = start, end
            while high - low > 1:
                middle = (low + high) // 2
                low, high = (middle, high) if offset_at(zone, middle) == before else (low, middle)
            changes.append(high)
    return changes
