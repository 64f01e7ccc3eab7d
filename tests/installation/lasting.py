"""A materialized view over HOLD for each side table, and its expected rows."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from tests.installation.model import Row
from tests.installation.queries import Result
from tests.installation.times import HOUR, MINUTE

MAX_AGE = 150 * MINUTE
QUERY = (
    "SELECT window_start AS time, site, unit, sum(temp * round(seconds * 1000)) AS area "
    "FROM HOLD(DATA => {source}, SIZE => 1h, MAX_AGE => 150m, TIMEZONE => 'UTC') GROUP BY 1, 2, 3"
)


def hourly_areas(rows: Iterable[Row], before: int) -> Result:
    """Return the integral of each unit's temperature over milliseconds, for the hours that start before a time."""
    areas: Counter[tuple[int, str, str]] = Counter()
    following: dict[str, int] = {}
    for row in sorted(rows, key=lambda row: -row.time):
        end = min(row.time + MAX_AGE, following.get(row.unit, row.time + MAX_AGE))
        following[row.unit] = row.time
        for hour in range(row.time - row.time % HOUR, min(end, before), HOUR):
            areas[hour, row.site, row.unit] += row.temp * (min(end, hour + HOUR) - max(row.time, hour))
    return [(*key, area) for key, area in areas.items()]
