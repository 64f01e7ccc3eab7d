"""Measures corrections of the meters' history, and compares the corrected table with the generated rows."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence

import msgspec
import numpy as np

from bench.harness.report import print_heading, print_row
from bench.harness.resources import cpu_ms
from bench.history.clients import TabletClient
from bench.history.meters import DAY_MS, START_MS, STEP_MS, TICKS_PER_WEEK, Meters
from bench.history.run import Figures, WrongResult, settle

SPIKE_VOLTS = 255  # each week has two readings above it
METER = 7
WEEK_MS = 7 * DAY_MS
STATEMENTS = {
    "remove_spikes": f"DELETE FROM meters WHERE volts > {SPIKE_VOLTS}",
    "recalibrate_meter": f"UPDATE meters SET temp = temp - 0.5 WHERE meter = 'm{METER}'",
    "update_all": "UPDATE meters SET kw = kw + 1",
}
_WEEK_SUMS = (
    "SELECT count(*), max(volts), sum(temp), sum(kw), sum(kw * ((time - {low}) / {step})) FROM meters "
    "WHERE time >= {low} AND time < {high} GROUP BY meter ORDER BY CAST(substring(meter, 2) AS INT32)"
)


def measure_corrections(client: TabletClient, pids: Sequence[int], data: Meters) -> Figures:
    """Run the statements, and return their CPU times with and without the work that follows. Raises WrongResult."""
    print_heading("CPU ms", "statement", "until idle", "rows", "seconds")
    client.query("SELECT count(*) FROM meters")  # loads the query engine
    figures: Figures = {}
    for name, sql in STATEMENTS.items():
        settle(pids, 1)
        began, before = time.monotonic(), cpu_ms(*pids)
        body = msgspec.json.encode({"database": data.database, "sql": sql})
        response = msgspec.json.decode(client.request("/rest/table/v1/nonQuery", body))
        cost, seconds = cpu_ms(*pids) - before, time.monotonic() - began
        if "counts" not in response:
            raise WrongResult(f"{response['message']}: {sql}")
        settle(pids, 2)
        (rows,) = response["counts"].values()
        figures[name] = {"ms": round(cost), "until_idle_ms": round(cpu_ms(*pids) - before), "rows": rows}
        print_row(name, *figures[name].values(), seconds)
    counts = np.sum(list(_check_weeks(client, data)), axis=0).tolist()
    if (reported := [costs["rows"] for costs in figures.values()]) != counts:
        raise WrongResult(f"the statements report {reported} rows instead of {counts}")
    return figures


def _check_weeks(client: TabletClient, data: Meters) -> Iterator[tuple[int, int, int]]:
    """Compare sums by meter with numpy's, week by week. Yield the rows that each statement should have changed."""
    shape, ticks = (TICKS_PER_WEEK, data.meters), np.arange(TICKS_PER_WEEK)[:, None]
    for week in range(data.weeks):
        rows, low = data.week(week), START_MS + week * WEEK_MS
        volts, temp, kw = (rows[name].to_numpy().reshape(shape) for name in ("volts", "temp", "kw"))
        kept, is_calibrated = volts <= SPIKE_VOLTS, np.arange(data.meters) == METER
        sums = [(values * kept).sum(axis=0) for values in (temp - 0.5 * is_calibrated, kw + 1, (kw + 1) * ticks)]
        expected = [kept.sum(axis=0), (volts * kept).max(axis=0), *sums]
        stored = client.columns(client.query(_WEEK_SUMS.format(low=low, high=low + WEEK_MS, step=STEP_MS)))
        if np.shape(stored) != np.shape(expected) or not np.allclose(stored, expected, rtol=1e-9, atol=1e-6):
            raise WrongResult(f"week {week} differs from the corrected rows")
        yield int((~kept).sum()), int((kept * is_calibrated).sum()), int(kept.sum())
