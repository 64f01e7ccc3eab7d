"""Compares the time groups of Grafana and Superset with the equivalent `date_bin`, on the PostgreSQL port.

The session's zone has a clock change within the data. Fails if the results differ, or at the default size if a time
group costs the server more than 1.2 times the CPU time of `date_bin`.
"""

import argparse
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from itertools import count
from pathlib import Path

import numpy as np
import psycopg
import pyarrow as pa

from bench.harness.processes import Processes
from bench.harness.report import print_heading, print_result, print_row
from bench.harness.resources import cpu_ms
from bench.harness.thrift import Session
from bench.history.encoding import table_tablets, tag_column

METERS, DAYS, RATIO_MAX = 100, 14, 1.2
START_MS, DAY_MS = 1_742_688_000_000, 86_400_000  # a week before the clocks change in Berlin
SAMPLE_S = 0.1
GROUPS = {
    "Grafana, 5 min": ("floor(extract(epoch from time)/300)*300", "5 min"),
    "Grafana, 1 h": ("floor(extract(epoch from time)/3600)*3600", "1 hour"),
    "Grafana, time_bucket": ("time_bucket('3600.000s', time)", "1 hour"),
    "Superset, 15 min": (
        "DATE_TRUNC('hour', time) + INTERVAL '15 minutes' * FLOOR(EXTRACT(MINUTE FROM time) / 15)",
        "15 min",
    ),
    "Superset, hour": ("DATE_TRUNC('hour', time)", "1 hour"),
    "Superset, day": ("DATE_TRUNC('day', time)", "1 day"),
    "Superset, week": ("DATE_TRUNC('week', time)", "7 days"),
}
# The other keys and the other conditions of each query.
SHAPES = {
    "fleet": ("", ""),
    "one meter": ("", " AND meter = 'm1'"),
    "by site": (", site", ""),
    "filtered": ("", " AND power > 100"),
}


def load(port: int, meters: int) -> None:
    """Write a reading of each meter for every minute."""
    rng = np.random.default_rng(1)
    minutes, numbers = np.divmod(np.arange(1_440 * meters), meters)
    with closing(Session(port)) as session:
        for text in ("SET SQL_DIALECT = TABLE", "CREATE DATABASE plant", "USE plant"):
            session.execute(text)
        for day in range(DAYS):
            columns = {
                "time": START_MS + day * DAY_MS + minutes * 60_000,
                "site": tag_column([f"site{number}" for number in range(10)], numbers % 10),
                "meter": tag_column([f"m{number}" for number in range(meters)], numbers),
                "power": rng.gamma(2, 400, len(minutes)).round(),
            }
            for request in table_tablets(session.id, "readings", pa.table(columns)):
                session.call("insertTablet", request)
        session.execute("FLUSH")


def queries(key: str, keys: str, conditions: str) -> Iterator[bytes]:
    """Yield a query with a moving upper bound, as a dashboard sends it, so that no plan is reused."""
    for end_ms in count(START_MS + DAYS * DAY_MS):
        bounds = " AND ".join(f"'{np.datetime64(ms, 'ms')}Z'" for ms in (START_MS, end_ms))
        source = f"readings WHERE time BETWEEN {bounds}{conditions} GROUP BY 1{keys} ORDER BY 1{keys}"
        yield f"SELECT {key} AS start, count(*), avg(power){keys} FROM {source}".encode()


def cost_ms(connection: psycopg.Connection, pid: int, texts: Iterator[bytes]) -> float:
    runs, before_ms, deadline = 0, cpu_ms(pid), time.monotonic() + SAMPLE_S
    while not runs or time.monotonic() < deadline:
        connection.execute(next(texts))
        runs += 1
    return (cpu_ms(pid) - before_ms) / runs


def summary(connection: psycopg.Connection, text: bytes, width: str) -> object:
    """Return what must be equal for both forms. Local days and weeks have other bounds, so only their total is."""
    rows = connection.execute(text).fetchall()
    return sum(row[1] for row in rows) if "day" in width else [row[1:] for row in rows]


def compare(connection: psycopg.Connection, pid: int, rounds: int) -> tuple[dict[str, float], list[str]]:
    """Return the cost of each time group relative to `date_bin`, and those whose results differ."""
    ratios, different = {}, []
    print_heading(f"Server CPU in ms, medians of {rounds} rounds", "date_bin", "time group", "ratio")
    for shape, parts in SHAPES.items():
        for number, (group, (key, width)) in enumerate(GROUPS.items()):
            plain = f"date_bin('{width}', time, '2024-01-01') /* {number} */"
            name, sides = f"{group}, {shape}", (queries(plain, *parts), queries(key, *parts))
            if summary(connection, next(sides[0]), width) != summary(connection, next(sides[1]), width):
                different.append(name)
            costs = [[cost_ms(connection, pid, side) for side in sides] for _ in range(rounds)]
            ratios[name] = round(statistics.median(own / base for base, own in costs), 2)
            print_row(name, *map(statistics.median, zip(*costs, strict=True)), ratios[name])
    return ratios, different


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--meters", type=int, default=METERS)
    parser.add_argument("--rounds", type=int, default=9)
    options, began = parser.parse_args(), time.monotonic()
    with tempfile.TemporaryDirectory() as directory:
        cluster = Processes(Path(directory), nodes=1)
        cluster.loopback.enables_postgres = True
        with cluster:
            load(cluster.ports[0], options.meters)
            url = f"postgresql://root:root@127.0.0.1:{cluster.member(1).postgres_port}/plant"
            with psycopg.connect(url, autocommit=True, options="-c TimeZone=Europe/Berlin") as connection:
                ratios, different = compare(connection, cluster.pids[0], options.rounds)
    problems = [f"{name}: another result" for name in different]
    if options.meters >= METERS:
        problems += [f"{name}: {ratio} times date_bin" for name, ratio in ratios.items() if ratio > RATIO_MAX]
    return print_result("bench-time-groups", began, {"ok": not problems, "problems": problems, "ratios": ratios})


if __name__ == "__main__":
    sys.exit(main())
