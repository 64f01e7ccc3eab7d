"""Reads hours that are counted from midnight, so that a day has 23 or 25 of them when the clocks change.

On any other day, hour 7 is 07:00 however it is counted. Only the hours of a day with a change tell which is meant.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.cli.import_export.files.times import TimeRule, parse_times
from iotdb_cluster.cli.import_export.files.values import to_mask, trim_cells
from iotdb_cluster.cli.import_export.files.zone_offsets import offset_at_local_time
from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.time_units import DAY_MINUTES, DAY_S

HOUR_CELL = r"^(?P<hours>[0-2]?\d)(?:\.0|:(?P<minutes>00|15|30|45)(?::00)?)?$"
_NO_HOUR = -1


class DayHours(NamedTuple):
    """The date cell of each row, and its hour cell in minutes."""

    dates: Any
    minutes: Int64Array
    has_colons: bool

    @classmethod
    def of(cls, dates: Any, hours: Any) -> DayHours:
        encoded = pc.dictionary_encode(pc.fill_null(trim_cells(hours), ""))
        parts = pc.extract_regex(encoded.dictionary, HOUR_CELL).to_pylist()
        minutes = [int(part["hours"]) * 60 + int(part["minutes"] or 0) if part else _NO_HOUR for part in parts]
        has_colons = any(part and part["minutes"] for part in parts)
        return cls(pc.fill_null(dates, ""), np.array(minutes, np.int64)[np.asarray(encoded.indices)], has_colons)

    def count_from_midnight(self, midnights: Mapping[str, int], precision: str, times: Int64Array) -> BoolArray:
        """Set, in place, the times of the rows on these dates. Return a mask of those rows."""
        is_counted = np.zeros(len(times), np.bool_)
        for date, midnight in midnights.items():
            rows = to_mask(pc.equal(self.dates, date)) & (self.minutes != _NO_HOUR)
            rows &= self.minutes <= DAY_MINUTES + 60
            times[rows] = (midnight + self.minutes[rows] * 60) * PER_SECOND[precision]
            is_counted |= rows
        return is_counted


class _Day(NamedTuple):
    midnight: int  # Unix seconds
    length: int  # minutes
    rows: Counter[int]  # by minutes


@dataclass(slots=True)
class DayHourEvidence:
    """The hours of the days on which the clocks change, and of those that have an hour beyond 24."""

    days: dict[str, _Day] = field(default_factory=dict)
    has_hour_zero: bool = False
    has_colons: bool = False

    def add(self, hours: DayHours, rule: TimeRule) -> None:
        self.has_hour_zero |= bool((hours.minutes == 0).any())
        self.has_colons |= hours.has_colons
        encoded = pc.dictionary_encode(hours.dates)
        codes = np.asarray(encoded.indices)
        too_long = set(np.unique(codes[hours.minutes > DAY_MINUTES]).tolist())
        local, valid = parse_times(encoded.dictionary, replace(rule, zone=UTC))
        for code in np.flatnonzero(valid).tolist():
            second = int(local[code]) // PER_SECOND[rule.precision]
            before, after = (offset_at_local_time(rule.zone, second + days * DAY_S) for days in (0, 1))
            if before != after or code in too_long:
                day = _Day(second - before, DAY_MINUTES + (before - after) // 60, Counter())
                minutes, counts = np.unique(hours.minutes[codes == code], return_counts=True)
                rows = self.days.setdefault(encoded.dictionary[code].as_py(), day).rows
                rows.update(dict(zip(minutes.tolist(), counts.tolist(), strict=True)))
                del rows[_NO_HOUR]

    def counted_days(self, zone_name: str) -> dict[str, int]:
        """Return the midnight of each date whose hours are counted. Raise `DataFileError` if the zone is wrong."""
        for date, day in self.days.items():
            if day.length <= DAY_MINUTES and day.rows.keys() >= set(range(60, DAY_MINUTES + 61, 60)):
                raise DataFileError(
                    f"{date} has 25 hours in the file, but {day.length // 60} in {zone_name}: use --zone with the "
                    "region whose clocks go back on that day, such as --zone Europe/Madrid"
                )
        return {date: day.midnight for date, day in self.days.items() if self._is_counted(day)}

    def _is_counted(self, day: _Day) -> bool:
        minutes = sorted(day.rows)
        if day.length == DAY_MINUTES or len(minutes) < 2:
            return day.length > DAY_MINUTES and any(minute > DAY_MINUTES for minute in minutes)
        if day.length > DAY_MINUTES and (minutes[-1] > DAY_MINUTES or (minutes[0], minutes[-1]) == (0, DAY_MINUTES)):
            return True
        step = min(later - earlier for earlier, later in pairwise(minutes))
        first = 0 if self.has_hour_zero else step
        if step > 60 or minutes != list(range(first, minutes[-1] + 1, step)):
            return False  # the clock skips an hour
        if len(minutes) * step == day.length:
            return True
        # The file ends during this day. A clock would have repeated an hour, or skipped one.
        is_unfinished = len(minutes) * step < min(day.length, DAY_MINUTES)
        return is_unfinished and bool(first) and not self.has_colons and len(set(day.rows.values())) == 1
