"""Twelve reports that follow each meter through time, or join the meters with a small table."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import pyarrow as pa

from bench.history.encoding import Chunk, tag_column
from bench.history.meters import DAY_MS, SITES, START_MS, STEP_MS, TICKS_PER_WEEK, Meters

ALARMS = 100
METERS_PER_CUSTOMER = 4
CHOSEN = 7  # the number of the meter and of the customer that two reports select
TICKS_PER_DAY = DAY_MS // STEP_MS
_BY_METER = "OVER (PARTITION BY meter ORDER BY time)"
_ENERGY_STEPS = f"(SELECT *, kwh - lag(kwh) {_BY_METER} AS d FROM meters)"
_POWER_STEPS = f"(SELECT meter, kw - lag(kw) {_BY_METER} AS d FROM meters)"
_CONTRACTS = "meters m JOIN contracts c ON m.meter = c.meter"
_LAST_DAY = "SELECT avg(kw) FROM meters WHERE time > (SELECT max(time) FROM meters) - "


class Report(NamedTuple):
    """A query with its target, as a ratio to DuckDB's CPU time. A dialect without its own SQL uses that of `table`."""

    ratio_max: float
    table: str
    postgres: str = ""
    duckdb: str = ""

    def sql(self, dialect: str) -> str:
        return getattr(self, dialect) or self.table


REPORTS = {
    "daily_energy": Report(
        0.25,
        "SELECT site, date_bin(1d, time), sum(counter_diff(kwh)) FROM meters GROUP BY 1, 2",
        postgres="SELECT site, date_trunc('day', time), sum(counter_diff(kwh)) FROM meters GROUP BY 1, 2",
        duckdb=f"SELECT site, day * {DAY_MS}, energy FROM "
        f"(SELECT site, time // {DAY_MS} AS day, sum(d) AS energy FROM {_ENERGY_STEPS} GROUP BY 1, 2)",
    ),
    "increase": Report(
        0.25,
        "SELECT meter, increase(kwh) FROM meters GROUP BY meter",
        duckdb=f"SELECT meter, sum(d) FROM {_ENERGY_STEPS} GROUP BY 1",
    ),
    "weighted_mean": Report(
        0.25,
        "SELECT meter, time_weighted_avg(kw, 'previous') FROM meters GROUP BY meter",
        duckdb="SELECT meter, sum(kw * d) / sum(d) "
        f"FROM (SELECT *, lead(time) {_BY_METER} - time AS d FROM meters) GROUP BY 1",
    ),
    "p95": Report(1.5, "SELECT meter, percentile_cont(0.95) WITHIN GROUP (ORDER BY kw) FROM meters GROUP BY meter"),
    "largest_step": Report(0.6, f"SELECT meter, max(d) FROM {_POWER_STEPS} s GROUP BY meter"),
    "peak_demand": Report(
        0.6,
        "SELECT meter, max(a) FROM (SELECT meter, avg(kw) OVER (PARTITION BY meter ORDER BY time ROWS 3 PRECEDING) "
        "AS a FROM meters) s GROUP BY meter",
    ),
    "newest_by_rank": Report(
        0.05,
        "SELECT meter, kw FROM (SELECT meter, kw, row_number() OVER (PARTITION BY meter ORDER BY time DESC) AS n "
        "FROM meters) s WHERE n = 1",
    ),
    "at_alarms": Report(
        0.05,
        "SELECT a.time, m.kw FROM alarms a ASOF JOIN meters m ON a.meter = m.meter AND a.time >= m.time",
        postgres="SELECT a.time, x.kw FROM alarms a, LATERAL "
        "(SELECT kw FROM meters m WHERE a.meter = m.meter AND a.time >= m.time ORDER BY m.time DESC LIMIT 1) x",
    ),
    "one_of_a_view": Report(0.3, f"WITH steps AS {_POWER_STEPS} SELECT max(d) FROM steps WHERE meter = 'm{CHOSEN}'"),
    "one_customer": Report(0.3, f"SELECT avg(kw) FROM {_CONTRACTS} WHERE c.customer = 'c{CHOSEN}'"),
    "by_customer": Report(0.3, f"SELECT customer, sum(kw) FROM {_CONTRACTS} GROUP BY customer"),
    "last_day": Report(1.5, f"{_LAST_DAY}1d", postgres=f"{_LAST_DAY}interval '1 day'", duckdb=f"{_LAST_DAY}{DAY_MS}"),
}


def _names(prefix: str, numbers: np.ndarray) -> list[str]:
    return [f"{prefix}{number}" for number in numbers]


def _alarms(data: Meters) -> tuple[np.ndarray, np.ndarray]:
    """Return the time and the meter's number of each alarm."""
    numbers = np.arange(ALARMS)
    return START_MS + 5 + numbers * (data.weeks * 7 * DAY_MS // ALARMS), numbers * 37 % data.meters


def small_tables(data: Meters) -> Chunk:
    """Return each meter's contract, whose customer is a field, and alarms that are spread over the history."""
    numbers = np.arange(data.meters)
    meters = _names("m", numbers)
    times, alarmed = _alarms(data)
    contracts = {
        "time": np.full(data.meters, START_MS),
        "meter": tag_column(meters, numbers),
        "customer": _names("c", numbers // METERS_PER_CUSTOMER),
    }
    alarms = {"time": times, "meter": tag_column(meters, alarmed), "code": np.ones(ALARMS, np.int64)}
    return {"contracts": pa.table(contracts), "alarms": pa.table(alarms)}


def computed_results(data: Meters) -> dict[str, pa.Table]:
    """Compute all reports with numpy, for a history on which DuckDB would take many minutes."""
    kw = np.empty((data.meters, data.weeks * TICKS_PER_WEEK))
    counters = []  # the first reading, and the last of each day
    for week in range(data.weeks):
        rows = data.week(week)
        power, energy = (rows[name].to_numpy().reshape(TICKS_PER_WEEK, -1) for name in ("kw", "kwh"))
        kw[:, week * TICKS_PER_WEEK : (week + 1) * TICKS_PER_WEEK] = power.T
        if not week:
            counters.append(energy[:1])
        counters.append(energy[TICKS_PER_DAY - 1 :: TICKS_PER_DAY].copy())
    daily = np.diff(np.concatenate(counters), axis=0)
    sites, days = np.divmod(np.arange(min(SITES, data.meters) * len(daily)), len(daily))
    by_site = [daily[day, site::SITES].sum() for site, day in zip(sites, days, strict=True)]
    meters = _names("m", np.arange(data.meters))
    customers = np.arange(data.meters) // METERS_PER_CUSTOMER
    steps = [np.diff(series).max() for series in kw]
    frame_rows = np.minimum(1 + np.arange(kw.shape[1]), 4)
    times, alarmed = _alarms(data)
    results = {
        "daily_energy": (_names("s", sites), START_MS + days * DAY_MS, by_site),
        "increase": (meters, daily.sum(axis=0)),
        "weighted_mean": (meters, kw[:, :-1].mean(axis=1)),
        "p95": (meters, [np.quantile(series, 0.95) for series in kw]),
        "largest_step": (meters, steps),
        "peak_demand": (meters, [(np.convolve(series, np.ones(4))[:-3] / frame_rows).max() for series in kw]),
        "newest_by_rank": (meters, kw[:, -1].copy()),
        "at_alarms": (times, kw[alarmed, (times - START_MS) // STEP_MS]),
        "one_of_a_view": ([steps[CHOSEN] if data.meters > CHOSEN else None],),
        "one_customer": ([kw[customers == CHOSEN].mean() if CHOSEN in customers else None],),
        "by_customer": (_names("c", np.unique(customers)), np.bincount(customers, kw.sum(axis=1))),
        "last_day": ([kw[:, -TICKS_PER_DAY:].mean()],),
    }
    return {
        name: pa.table({f"c{index}": column for index, column in enumerate(columns)})
        for name, columns in results.items()
    }
