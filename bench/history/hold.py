"""Measures HOLD on a 1 GiB node, over signals that report on change, and compares its results with DuckDB's.

At the default size, daily means may cost half the CPU time of `lead` and an overlap join in DuckDB on one thread, and
one signal's last day twice that of its plain `avg`.
"""

import argparse
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import duckdb
import numpy as np
import pyarrow as pa

from bench.harness.encoding import tag_column
from bench.harness.launcher import this_server
from bench.harness.measuring import settle
from bench.harness.report import print_heading, print_result, print_row
from bench.harness.resources import cpu_ms, memory_mb
from bench.harness.tablet_clients import TabletClient

SIGNALS = 10_000
DAYS = 365
CHANGES_PER_DAY = 24  # on average; the rates of the signals differ by orders of magnitude
START_MS = 1_704_067_200_000
DAY_MS = 86_400_000
NODE_MB = 1_024
RATIOS_MAX = {"daily means": 0.5, "last day": 2.0}
ROUNDS = 5
ROUND_QUERIES = 100
HELD = "HOLD(DATA => signals, SIZE => 1d, TIMEZONE => 'UTC')"
# Both sides compute every mean, but return only a summary of each day.
SUMMARY = "SELECT count(mean), sum(mean), min(mean), max(mean) FROM ({}) GROUP BY day ORDER BY day"


def days_of_rows(signals: int, days: int, changes: float) -> Iterator[pa.Table]:
    """Yield the rows of each day, in time order."""
    rng = np.random.default_rng(1)
    rates = rng.lognormal(0, 1.5, signals)
    names = [f"s{number}" for number in range(signals)]
    for day in range(days):
        numbers = np.arange(signals).repeat(rng.poisson(changes * rates / rates.mean()))
        keys = np.sort(rng.integers(0, DAY_MS, len(numbers)) * signals + numbers)
        offsets, numbers = np.divmod(keys[np.diff(keys, prepend=-1) > 0], signals)
        values = rng.gamma(2, 40, len(numbers)).round(1)
        yield pa.table(
            {"time": START_MS + day * DAY_MS + offsets, "signal": tag_column(names, numbers), "value": values}
        )


def reference_means(signals: int, days: int, changes: float, directory: str) -> tuple[np.ndarray, float]:
    """Return DuckDB's summary of the daily means, and its CPU time in ms."""
    end = START_MS + days * DAY_MS
    spans = f"SELECT *, lead(time, 1, {end}) OVER (PARTITION BY signal ORDER BY time) AS stop FROM signals"
    length = f"(least(stop, day + {DAY_MS}) - greatest(time, day))"
    means = (
        f"SELECT day, sum(value * {length}) / sum({length}) AS mean FROM ({spans}) "
        f"JOIN range({START_MS}, {end}, {DAY_MS}) days(day) ON time < day + {DAY_MS} AND stop > day "
        "GROUP BY signal, day"
    )
    with duckdb.connect(config={"threads": 1, "temp_directory": f"{directory}/duckdb"}) as database:
        database.execute("CREATE TABLE signals (time BIGINT, signal VARCHAR, value DOUBLE)")
        for rows in days_of_rows(signals, days, changes):
            database.from_arrow(rows).insert_into("signals")
        began = time.process_time()
        summary = database.execute(SUMMARY.format(means)).fetchall()
        return np.array(summary).T, 1_000 * (time.process_time() - began)


def daily_means(client: TabletClient, pid: int, days: int) -> tuple[np.ndarray, float]:
    where = f"window_start >= {START_MS} AND window_start < {START_MS + days * DAY_MS}"
    means = f"SELECT window_start AS day, avg(value) AS mean FROM {HELD} WHERE {where} GROUP BY signal, window_start"
    before = cpu_ms(pid)
    response = client.query(SUMMARY.format(means))
    return np.array(client.columns(response), float), cpu_ms(pid) - before


def last_day_ms(client: TabletClient, pid: int, signals: int, days: int) -> list[float]:
    """Return the median cost of one signal's last day with HOLD, and without."""
    end = START_MS + days * DAY_MS
    rng = np.random.default_rng(2)
    costs: dict[str, list[float]] = {HELD: [], "signals": []}
    for _ in range(ROUNDS):
        for source, samples in costs.items():
            before = cpu_ms(pid)
            for number in rng.integers(0, signals, ROUND_QUERIES):
                where = f"signal = 's{number}' AND time >= {end - DAY_MS} AND time < {end}"
                client.query(f"SELECT avg(value) FROM {source} WHERE {where}")
            samples.append((cpu_ms(pid) - before) / ROUND_QUERIES)
    return [statistics.median(samples) for samples in costs.values()]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--signals", type=int, default=SIGNALS)
    parser.add_argument("--days", type=int, default=DAYS)
    parser.add_argument("--changes", type=float, default=CHANGES_PER_DAY, help="of a signal per day")
    options = parser.parse_args()
    size = options.signals, options.days, options.changes
    began = time.monotonic()

    with tempfile.TemporaryDirectory() as directory:
        with (
            this_server(1, Path(directory), replication=1, node_memory_mb=NODE_MB) as server,
            closing(TabletClient(server, "plant")) as client,
        ):
            (pid,) = server.pids
            for rows in days_of_rows(*size):
                client.write({"signals": rows})
            client.execute("FLUSH")
            settle(server.pids, 2)
            last_day = last_day_ms(client, pid, options.signals, options.days)
            means, means_ms = daily_means(client, pid, options.days)
            peak_mb = round(memory_mb(pid, peak=True))
        expected, reference_ms = reference_means(*size, directory)

    print_heading("CPU ms", "HOLD", "DuckDB or avg", "ratio")
    ratios = {}
    costs_ms = {"daily means": [means_ms, reference_ms], "last day": last_day}
    for name, (own, other) in costs_ms.items():
        ratios[name] = round(own / other, 2)
        print_row(name, own, other, ratios[name])
    is_equal = means.shape == expected.shape and np.allclose(means, expected, rtol=1e-9)
    problems = [] if is_equal else ["the daily means differ from DuckDB's"]
    missed = [f"the node used {peak_mb} MB"] if peak_mb > NODE_MB else []
    if size == (SIGNALS, DAYS, CHANGES_PER_DAY):
        missed += [f"{name}: the ratio is {ratio}" for name, ratio in ratios.items() if ratio > RATIOS_MAX[name]]
    outcome = {"ok": not problems and not missed, "problems": problems, "missed": missed}
    return print_result("bench-hold", began, outcome | {"cpu_ms": costs_ms, "ratios": ratios, "peak_mb": peak_mb})


if __name__ == "__main__":
    sys.exit(main())
