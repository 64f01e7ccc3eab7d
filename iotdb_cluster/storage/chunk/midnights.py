"""Finds the times at which the days of a time zone begin."""

from __future__ import annotations

from datetime import date, datetime, time, timedelta, tzinfo

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.time_units import DAY_S

_EPOCH = date(1970, 1, 1)
_CALENDAR_DAYS = range((date.min - _EPOCH).days + 1, (date.max - _EPOCH).days)


def midnights_near(times: Int64Array, zone: tzinfo, ticks_per_second: int) -> Int64Array:
    """Return ascending midnights of a zone, including all on the UTC days of these times, in the years 1 to 9999.

    If a change of clocks skips a midnight, the day begins at that change. Of a repeated midnight, the first counts.
    """
    utc_days = np.unique(times // (DAY_S * ticks_per_second))
    days = np.union1d(utc_days, utc_days + 1).tolist()  # east of Greenwich, a day begins on the UTC day before
    midnights = (_midnight_s(day, zone) * ticks_per_second for day in days if day in _CALENDAR_DAYS)
    return np.array([midnight for midnight in midnights if INT64_MIN <= midnight <= INT64_MAX], np.int64)


def _midnight_s(day: int, zone: tzinfo) -> int:
    return int(datetime.combine(_EPOCH + timedelta(day), time(), zone).timestamp())
