"""Measures the server CPU time of loading and querying data of seven shapes, and checks results with DuckDB.

Each shape is loaded into a new node of 1 GiB with line protocol, and queried right after FLUSH. Loading is compared
with QuestDB if QUESTDB_JAR is set, and queries with ClickHouse unless --no-clickhouse is given. The queries are then
repeated while the table grows by a tenth, with a write before each.

The last line is JSON. Exits with 1 if a request fails, a result is wrong or, at the default sizes, a target is missed.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import geometric_mean, median
from typing import Any

import pyarrow as pa

from bench.harness.launcher import FAILURES, Server, this_server
from bench.harness.peers import questdb
from bench.harness.report import print_heading, print_result, print_row
from bench.harness.resources import cpu_ms, memory_mb, profiling
from bench.history.clients import Client, LineProtocolClient, QuestDbClient
from bench.history.encoding import line_bodies, tags_and_fields
from bench.history.reference import Reference, difference
from bench.history.run import ACCOUNTING_DELAY_S, WrongResult, settle
from bench.shapes.clickhouse import ClickHouse
from bench.shapes.data import GENERATORS, SIGNALS_DEFAULT, DataSet
from bench.shapes.queries import UNDETERMINED, queries_of

Figures = dict[str, Any]
DATABASE = "plant"
LINES_PER_REQUEST = 5_000
RUNS = 5
QUERY_CPU_MS_MAX = 8_000  # a query is not repeated after its runs have taken this long
SIGNALS_MIN = 110  # the queries name signals up to s105
QUERY_MEAN_MAX = 1.2  # times ClickHouse
QUERY_RATIO_MAX = 3
QUERY_ALLOWANCE_MS = 25  # for HTTP and JSON, which ClickHouse does not have here
LOAD_MEAN_MAX = 1.0  # times QuestDB
PEAK_MB_MAX = 700
LATER_SHARE = 0.1  # of the rows, written without FLUSH before the queries are repeated
LINES_BEFORE_QUERY = 1_000
WRITING_RATIO_MAX = 2


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--shapes", nargs="+", choices=GENERATORS, default=list(GENERATORS))
    add("--queries", nargs="+", metavar="NAME", help="run only these queries")
    add("--scale", type=float, default=1, help="multiply the number of rows")
    add("--signals", type=int, default=SIGNALS_DEFAULT, help="the columns of `wide` and `exceptions`")
    add("--seed", type=int, default=1)
    add("--no-clickhouse", action="store_true")
    add("--checkout", type=Path, metavar="DIR", help="run the server of another source tree")
    add("--profile", metavar="COMMAND", help="run this during each load and query, with {pid} and {phase} replaced")
    options = parser.parse_args()
    if options.signals < SIGNALS_MIN or options.scale < 0.001:
        parser.error(f"--signals must be at least {SIGNALS_MIN}, and --scale at least 0.001")
    return options


def load(client: Client, server: Server, data: DataSet) -> Figures:
    """Write a data set, and return its points and the server's CPU time for each until it is idle again."""
    points = 0
    idle_rate = settle(server.pids, 1)
    began = time.monotonic()
    before = cpu_ms(*server.pids)
    for rows in data.chunks():
        points += sum(len(rows) - rows[name].null_count for name in tags_and_fields(rows)[1])
        for body in line_bodies(data.name, rows, LINES_PER_REQUEST):
            client.request("/write", body, db=DATABASE, precision="ms")
    client.finish_load(())
    settle(server.pids, 2)
    used_ms = cpu_ms(*server.pids) - before - idle_rate * (time.monotonic() - began)
    return {"points": points, "ns_per_point": 1e6 * used_ms / points}


def write_later_rows(client: Client, reference: Reference, data: DataSet) -> Iterator[pa.Table]:
    """Write most of the rows that follow a data set. Return the rest, in one batch for each run of each query."""
    held_back = RUNS * len(queries_of(data, "table", 1)) * LINES_BEFORE_QUERY
    written = int(LATER_SHARE * data.row_count)
    rows = pa.concat_tables(data.later_chunks(written + held_back)).unify_dictionaries().combine_chunks()
    write(client, reference, data, rows[:written])
    return (rows.slice(first, LINES_BEFORE_QUERY) for first in range(written, len(rows), LINES_BEFORE_QUERY))


def write(client: Client, reference: Reference, data: DataSet, rows: pa.Table) -> None:
    reference.write({data.name: rows})
    for first in range(0, len(rows), LINES_PER_REQUEST):
        for body in line_bodies(data.name, rows.slice(first, LINES_PER_REQUEST), LINES_PER_REQUEST):
            client.request("/write", body, db=DATABASE, precision="ms")
    time.sleep(ACCOUNTING_DELAY_S)


def measure(
    client: Client, server: Server, reference: Reference, data: DataSet, name: str, batches: Iterator[pa.Table]
) -> float:
    """Return the median CPU time of a query, writing the next of `batches` before each run. Raises WrongResult."""
    costs = []
    for run in range(1, RUNS + 1):
        if (rows := next(batches, None)) is not None:
            write(client, reference, data, rows)
        sql = queries_of(data, client.dialect, run)[name]
        before = cpu_ms(*server.pids)
        content = client.query(sql)
        time.sleep(ACCOUNTING_DELAY_S)
        costs.append(cpu_ms(*server.pids) - before)
        columns = client.columns(content)
        expected, _ = reference.query(queries_of(data, "duckdb", run)[name])
        if name in UNDETERMINED:
            shape = len(columns[0]), len(columns)
            problem = "" if shape == expected.shape else f"{shape} rows and columns, expected {expected.shape}"
        else:
            problem = difference(columns, expected, ordered=False)
        if problem:
            raise WrongResult(f"{problem}: {sql[:200]}")
        if sum(costs) > QUERY_CPU_MS_MAX:
            break
    return median(costs)


def run_shape(data: DataSet, options: argparse.Namespace, problems: list[str]) -> Figures:
    """Load and query one data set. Failed queries are added to `problems`."""
    with ExitStack() as stack:
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="shapes-")))
        reference = stack.enter_context(closing(Reference(scratch / "reference.duckdb", timestamps=False)))
        peer = None if options.no_clickhouse else stack.enter_context(closing(ClickHouse(scratch)))
        for copy in filter(None, (reference, peer)):
            for rows in data.chunks():
                copy.write({data.name: rows})
            copy.finish_load(())
        server = stack.enter_context(this_server(checkout=options.checkout, node_memory_mb=1_024))
        client = stack.enter_context(closing(LineProtocolClient(server, DATABASE)))
        with profiling(options.profile, server.pids[0], f"{data.name}-load"):
            figures = load(client, server, data)
        figures["bytes_per_point"] = server.stored_bytes() / figures["points"]
        queries = figures["queries"] = {}
        for key in ("ms", "writing_ms"):
            is_writing = key == "writing_ms"
            batches = write_later_rows(client, reference, data) if is_writing else iter(())
            if is_writing:
                print_heading(f"{data.name}: while it is written", "here", "before")
            else:
                print_heading(f"{data.name}: {figures['points']:,} points", "here", "peer")
            for name in queries_of(data, "table", 1):
                if options.queries and name not in options.queries:
                    continue
                try:
                    with profiling(options.profile, server.pids[0], f"{data.name}-{name}-{key}"):
                        cost = measure(client, server, reference, data, name, batches)
                except (*FAILURES, WrongResult) as error:
                    problems.append(f"{data.name} {name}: {error}")
                    print(f"  FAILED {problems[-1]}", flush=True)
                    continue
                costs = queries.setdefault(name, {})
                costs[key] = cost
                if peer and not is_writing:
                    statements = [queries_of(data, "clickhouse", run)[name] for run in range(1, RUNS + 1)]
                    costs["clickhouse_ms"] = median(map(peer.cpu_ms, statements))
                print_row(f"{name}, ms", cost, costs.get("ms" if is_writing else "clickhouse_ms"))
        figures["peak_mb"] = memory_mb(server.pids[0], peak=True)
    if jar := os.environ.get("QUESTDB_JAR"):
        with questdb(jar) as server, closing(QuestDbClient(server, DATABASE)) as client:
            figures["questdb_ns_per_point"] = load(client, server, data)["ns_per_point"]
    print_row("loading, ns per point", figures["ns_per_point"], figures.get("questdb_ns_per_point"))
    print_row("bytes per point", figures["bytes_per_point"])
    print_row("peak memory, MB", figures["peak_mb"])
    return figures


def targets(shapes: dict[str, Figures]) -> Iterator[tuple[str, float, float]]:
    """Yield the name, measured figure and limit of each target whose peer has run."""
    ratios = []
    for shape, figures in shapes.items():
        for name, costs in figures["queries"].items():
            if peer_ms := costs.get("clickhouse_ms"):
                ratios.append(costs["ms"] / peer_ms)
                yield f"{shape} {name}, ms", costs["ms"], QUERY_RATIO_MAX * peer_ms + QUERY_ALLOWANCE_MS
            if "ms" in costs and "writing_ms" in costs:
                yield f"{shape} {name}, writing, ms", costs["writing_ms"], WRITING_RATIO_MAX * costs["ms"]
    if ratios:
        yield "queries / ClickHouse, geometric mean", geometric_mean(ratios), QUERY_MEAN_MAX
    loads = [f["ns_per_point"] / f["questdb_ns_per_point"] for f in shapes.values() if "questdb_ns_per_point" in f]
    if loads:
        yield "loading / QuestDB, geometric mean", geometric_mean(loads), LOAD_MEAN_MAX
    yield "peak memory, MB", max(figures["peak_mb"] for figures in shapes.values()), PEAK_MB_MAX


def main() -> int:
    options = parse_options()
    began = time.monotonic()
    problems: list[str] = []
    shapes = {
        name: run_shape(DataSet(name, options.scale, options.signals, options.seed), options, problems)
        for name in options.shapes
    }
    is_enforced = (options.scale, options.signals) == (1, SIGNALS_DEFAULT)
    print_heading("targets" if is_enforced else "targets (not enforced in this run)", "measured", "target")
    missed = []
    for name, figure, limit in targets(shapes):
        print_row(name, figure, limit, missed=figure > limit)
        if figure > limit:
            missed.append(name)
    outcome = {"ok": not problems and not (missed and is_enforced), "problems": problems, "missed": missed}
    source = {"checkout": str(options.checkout), "commit": None} if options.checkout else {}
    sizes = {"scale": options.scale, "signals": options.signals, "seed": options.seed}
    return print_result("bench-shapes", began, outcome | source | sizes | {"shapes": shapes})


if __name__ == "__main__":
    sys.exit(main())
