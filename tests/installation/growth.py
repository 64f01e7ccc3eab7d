"""A materialized view that takes a side table's random temperatures as a counter, and its expected rows."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection

from tests.installation.model import Row
from tests.installation.queries import Result
from tests.installation.times import HOUR
from tests.support.counter_model import tolerant_steps

TOLERANCE = 200
ROLLOVER = 1_000
# The first check creates it, because the round before that may run on the previous release.
CREATE_GROWTH_VIEW = (
    "CREATE MATERIALIZED VIEW IF NOT EXISTS cold.{name}_growth AS SELECT date_bin(1h, time) AS time, site, unit, "
    f"coalesce(sum(counter_diff(temp, tolerance => {TOLERANCE}, rollover => {ROLLOVER})), 0) AS growth "
    "FROM cold.{name} GROUP BY 1, 2, 3"
)


def expected_growth(name: str, live: Collection[Row]) -> tuple[str, Result]:
    """Return a query of the view and its result, for the hours after that of each unit's first live reading.

    Earlier hours can keep a step from a reading that has expired.
    """
    conditions = ["false"]
    growth: dict[tuple[int, str], float] = defaultdict(float)
    for unit in sorted({row.unit for row in live if row.temp}):
        rows = sorted(row for row in live if row.unit == unit)
        first = next(row.time for row in rows if row.temp)
        conditions.append(f"unit = '{unit}' AND time > {first}")
        for row, step in zip(rows, tolerant_steps((row.temp for row in rows), TOLERANCE, ROLLOVER), strict=True):
            if (hour := row.time - row.time % HOUR) > first:
                growth[hour, unit] += step or 0
    query = f"SELECT time, unit, growth FROM cold.{name}_growth WHERE {' OR '.join(conditions)}"
    return query, [(*key, total) for key, total in growth.items()]
