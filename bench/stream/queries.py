"""The queries on the partition that is being written, and their comparison with ClickHouse (the package `chdb`)."""

from __future__ import annotations

import argparse
import random
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from typing import Any

import pyarrow as pa

from bench.harness.comparison import difference
from bench.harness.launcher import Server
from bench.harness.measuring import Figures, WrongResult
from bench.harness.report import print_heading, print_row
from bench.harness.resources import cpu_ms, profiling
from bench.harness.tablet_clients import TabletClient
from bench.stream.clients import DATABASE
from bench.stream.fleet import MINUTE_MS, Fleet

TEMPLATES = {
    "device_now": "SELECT time, f0, {field} FROM t WHERE {site} AND {device} ORDER BY time DESC LIMIT 1",
    "device_hour": "SELECT * FROM t WHERE {site} AND {device} AND time >= {ago[60]}",
    "site_now": "SELECT device, {newest} FROM t WHERE {site} GROUP BY 1",
    "site_hour": "SELECT {bins[1]} AS start, avg({field}) FROM t WHERE {site} AND time >= {ago[60]} GROUP BY 1",
    "alarms": "SELECT device, max({field}) FROM t WHERE time >= {ago[5]} AND {field} > 75.3 GROUP BY 1",
    "silent": "SELECT count(*) + {run} FROM (SELECT device FROM t GROUP BY 1 HAVING max(time) < {ago[5]}) AS q",
    "fleet_recent": "SELECT site, avg({field}) FROM t WHERE time >= {ago[15]} GROUP BY 1",
    "fleet_chart": "SELECT {bins[5]} AS start, avg({field}) FROM t GROUP BY 1",
    "top_ten": "SELECT device, sum({field}) AS total FROM t GROUP BY 1 ORDER BY total DESC LIMIT 10",
    "product": "SELECT site, avg(f0 * {field}) FROM t GROUP BY 1",
    "while_on": "SELECT site, avg({field}) FROM t WHERE f0 > 35 GROUP BY 1",
    "spread": "SELECT site, stddev_pop({field}) FROM t GROUP BY 1",
}
PANELS = ("device_now", "device_hour", "site_now", "site_hour", "alarms")
MERGE_WAIT_S_MAX = 1_800


def query_text(name: str, fleet: Fleet, ticks: int, run: int, *, for_peer: bool = False) -> str:
    """Return a query after some ticks. Each run has another device and field, so that no cached result serves it."""
    device = random.Random(f"{fleet.seed} {name} {run}").randrange(fleet.size)
    field = fleet.fields[1 + run % 2]
    window = "intDiv(time, {0}) * {0}" if for_peer else "date_bin({0}ms, time)"
    return TEMPLATES[name].format(
        **{tag: f"{tag} = '{values[device]}'" for tag, values in fleet.tags.items()},
        field=field,
        run=run,
        newest=f"argMax({field}, time)" if for_peer else f"last({field})",
        ago={minutes: fleet.time_of(ticks) - minutes * MINUTE_MS for minutes in (5, 15, 60)},
        bins={minutes: window.format(minutes * MINUTE_MS) for minutes in (1, 5)},
    )


@contextmanager
def _clickhouse(fleet: Fleet, ticks: int) -> Iterator[Any]:
    """Yield a session with one thread, whose table has received an insert per tick and has finished its merges."""
    from chdb.session import Session  # a run without the peer does not need the package

    tags = {name: pa.array(values) for name, values in fleet.tags.items()}
    with tempfile.TemporaryDirectory(prefix="stream-") as directory, closing(Session(directory)) as session:
        session.query(
            "SET max_threads = 1, use_query_condition_cache = 0, output_format_arrow_compression_method = 'none'"
        )
        fields = ", ".join(f"{field} Float64" for field in fleet.fields)
        session.query(
            f"CREATE TABLE t (time Int64, site LowCardinality(String), device String, {fields}) "
            "ENGINE = MergeTree ORDER BY (site, device, time) SETTINGS old_parts_lifetime = 1"
        )
        path = str(Path(directory, "rows.arrow"))
        for rows in map(fleet.rows, range(ticks)):
            labels = {name: values.take(rows.devices) for name, values in tags.items()}
            table = pa.table({"time": rows.times} | labels | rows.values)
            with pa.ipc.new_stream(path, table.schema) as writer:
                writer.write_table(table)
            session.query(f"INSERT INTO t SELECT * FROM file('{path}', ArrowStream)")

        deadline = time.monotonic() + MERGE_WAIT_S_MAX
        while session.query("SELECT 1 FROM system.merges").bytes() and time.monotonic() < deadline:
            time.sleep(1)
        session.query("SYSTEM STOP MERGES t")
        yield session


def measure_queries(server: Server, fleet: Fleet, ticks: int, options: argparse.Namespace) -> Figures:
    """Return the CPU times in ms of the first and second run of each query. Raises WrongResult."""
    figures: Figures = {name: {"ms": [], "clickhouse_ms": []} for name in options.queries}
    results = {}
    with closing(TabletClient(server, DATABASE)) as client:
        for name, run in ((name, run) for name in figures for run in (1, 2)):
            with profiling(options.profile, server.pids[0], f"{name}-{run}"):
                before_ms = cpu_ms(*server.pids)
                content = client.query(query_text(name, fleet, ticks, run))
                figures[name]["ms"].append(cpu_ms(*server.pids) - before_ms)
            results[name, run] = client.columns(content)

    with nullcontext() if options.no_clickhouse else _clickhouse(fleet, ticks) as peer:
        for (name, run), columns in results.items() if peer is not None else ():
            before_s = time.process_time()
            content = peer.query(query_text(name, fleet, ticks, run, for_peer=True), "ArrowStream").bytes()
            figures[name]["clickhouse_ms"].append(1_000 * (time.process_time() - before_s))
            expected = pa.ipc.open_stream(content).read_all() if content else pa.table({})
            if problem := difference(columns, expected, ordered=False):
                raise WrongResult(f"{name}: {problem}")

    print_heading("queries, ms", "first", "second", "ClickHouse first", "second")
    for name, costs in figures.items():
        print_row(name, *costs["ms"], *costs["clickhouse_ms"])
    return figures
