"""The form of a scan for HOLD, which returns the spans of time for which a table's readings last."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.time_units import DAY_US
from iotdb_cluster.table_sql.expressions.temporal.bins import LISTED_YEARS_MAX, Bins
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.plan.window_cuts import WindowCut

TIME_MAX = INT64_MAX // 2 - 1  # spans lie this close to 1970, so that no difference of two times overflows


class Method(Enum):
    """What lies between two readings of a field."""

    PREVIOUS = auto()
    LINEAR = auto()
    COUNTER = auto()  # growth at an even rate


class Track(NamedTuple):
    """The readings of one field, as a method interprets them."""

    field: str
    method: Method
    only_positive: bool = False  # a counter skips all other readings


class SpanPart(Enum):
    """What a column says about a span. The parts from VALUE on belong to a track."""

    START = auto()
    END = auto()
    SECONDS = auto()
    WINDOW_START = auto()
    WINDOW_END = auto()
    VALUE = auto()  # if it is interpolated, its mean
    START_VALUE = auto()
    END_VALUE = auto()
    EARLIER_READING = auto()
    LATER_READING = auto()
    SHARE = auto()  # of the time between those two readings
    AT_NEGATIVE = auto()  # whether it starts or ends at a negative value, which a counter skips
    INTEGRAL = auto()  # this and the next are totals of the spans in a window
    KNOWN_SECONDS = auto()


class SpanColumn(NamedTuple):
    """The contents of a column of HOLD that is neither a tag nor an attribute."""

    part: SpanPart
    track: Track | None = None


@dataclass(slots=True)
class HeldSpans:
    """The spans into which each device's time is cut by its rows, by windows, and where a value of the `tracks` ends.

    The scan's time range is that of the spans; the readings can lie outside it. If it `is_sampled`, a span stands only
    for its first instant. If it `skips_silence`, a device has no spans in a window that none of its rows lasts into.
    Each window is also cut at the `window_cuts`.
    With `means`, the scan returns totals of spans, and these are the query's aggregates of a group that has one row.
    """

    bins: Bins | None
    max_age: int | None
    per_second: int
    columns: dict[str, SpanColumn] = field(default_factory=dict)
    tracks: tuple[Track, ...] = ()
    window_cuts: tuple[WindowCut, ...] = ()
    is_sampled: bool = False
    skips_silence: bool = False
    means: dict[str, Sql] = field(default_factory=dict)

    def name_of(self, part: SpanPart, track: Track | None = None) -> str:
        """Return the name of the column with these contents, or an empty string if there is none."""
        return next((name for name, column in self.columns.items() if column == (part, track)), "")

    def named_fields(self) -> list[str]:
        """Return the columns of the table's fields that the query uses in any form, or lists as LINEAR."""
        used = {track.field for track in self.tracks}
        return [
            name
            for name, (part, track) in self.columns.items()
            if part is SpanPart.VALUE and track and (track.field in used or track.method is Method.LINEAR)
        ]


def time_limit(bins: Bins | None) -> int:
    """Return the greatest distance from 1970 at which a span can lie."""
    if bins is None:
        return TIME_MAX
    listed = TIME_MAX if bins.width else bins.calendar.units_of(LISTED_YEARS_MAX * 365 * DAY_US)
    return min(TIME_MAX, listed) - 3 * bins.longest


def window_edges(bins: Bins, low: int, high: int) -> Int64Array:
    """Return the start of each window that overlaps a range within the `time_limit`, and then the end of the last.

    Unlike a window of `time_bucket`, none resumes after the next has started.
    """
    if bins.width:
        return bins.label_of(low) + bins.width * np.arange(bins.count(low, high) + 1)
    margin = 2 * bins.longest + (0 if bins.keeps_offset else bins.calendar.units_of(2 * DAY_US))
    starts = np.unique(bins.windows(low - margin, high + margin)[1])
    return starts[starts.searchsorted(low, "right") - 1 : starts.searchsorted(high, "right") + 1]


def window_around(bins: Bins, time: int) -> tuple[int, int]:
    """Return the start and the exclusive end of the window that contains a time, or of the nearest possible one."""
    limit = time_limit(bins)
    time = max(-limit, min(time, limit))
    start, end = window_edges(bins, time, time).tolist()
    return start, end
