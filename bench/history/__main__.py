"""Measures the server CPU time of queries over long histories, and compares every result with DuckDB's.

Parts:
  history      twelve queries on a table of meters, and twelve reports in both dialects
  tree         the queries in the tree model
  nodes        two queries and three reports on four nodes with replication 1
  short        the queries with a history of --short-weeks
  untidy       the queries with 5 % late rows and some deletes
  analytics    the 27 query types of the Time Series Benchmark Suite
  corrections  a DELETE by value and two UPDATEs, on a copy of the data of `history`
  billion      the queries and reports on --billion-points; runs only if named

If QUESTDB_JAR is set, `history` and `analytics` also run on QuestDB. The last line is JSON. Exits with 1 if a request
fails, a result is wrong or, at the default sizes, a target is missed. bench/README.md describes the method.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing
from dataclasses import dataclass, replace
from functools import partial
from itertools import groupby, product
from pathlib import Path

from bench.harness.launcher import FAILURES, Server, this_server
from bench.harness.peers import questdb
from bench.harness.report import print_heading, print_result, print_row
from bench.harness.resources import cpu_ms, memory_mb
from bench.history.analytics import QUERIES as ANALYTIC_QUERIES
from bench.history.analytics import analytics_sql
from bench.history.analytics_data import Analytics
from bench.history.clients import Client, LineProtocolClient, QuestDbClient, TabletClient, TreeModelClient
from bench.history.corrections import measure_corrections
from bench.history.meters import FIELDS, QUERIES, TICKS_PER_WEEK, Meters
from bench.history.reference import Reference
from bench.history.report_runs import ReportRunner
from bench.history.reports import REPORTS
from bench.history.run import Figures, QueryRunner, WrongResult, load, settle
from bench.history.targets import REPORT_SUFFIXES, SCALED_QUERIES, SCALED_REPORTS, group_means, targets

PARTS = ("history", "tree", "nodes", "short", "untidy", "analytics", "corrections", "billion")
SIZES = {  # the default, and that of --small
    "meters": (1_000, 100),
    "weeks": (52, 3),
    "short_weeks": (5, 1),
    "billion_points": (1_000_000_000, 2_000_000),
    "hosts": (1_000, 100),
    "cpu_hours": (14, 2),
    "trucks": (500, 50),
    "iot_hours": (12, 2),
}
IN_MEMORY_ROWS_MAX = 60_000_000  # DuckDB needs about 80 bytes for each
NODE_SETTINGS = {"replication": 1, "node_memory_mb": 1_024, "enable_postgres_port": "true"}
LOAD_REPORT = "loaded.json"  # marks a directory whose load has finished


@dataclass(frozen=True)
class Part:
    name: str
    data: Meters | Analytics
    client: type[Client]
    queries: list[str]
    reports: Sequence[str] = ()
    nodes: int = 1

    @property
    def corrects(self) -> bool:
        return self.name == "corrections"

    @property
    def times_reports_in_duckdb(self) -> bool:
        return bool(self.reports) and self.name == "history"


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--parts", nargs="+", choices=PARTS, default=PARTS[:-1])
    add("--queries", nargs="+", metavar="NAME", help="query names, or the groups reports, narrow, latest, wide, rows")
    for name, (default, _) in SIZES.items():
        add(f"--{name.replace('_', '-')}", type=int, metavar="N", help=f"default: {default:,}")
    add("--seed", type=int, default=1)
    add("--small", action="store_true", help="use small sizes and --brief")
    add("--brief", action="store_true", help="run each query twice, without a warm-up")
    add("--lines", action="store_true", help="load tables with line protocol instead of tablets")
    add("--data", type=Path, metavar="DIR", help="keep loaded servers here, and reuse those that are here")
    add("--load-only", action="store_true", help="fill --data and run no queries")
    add("--checkout", type=Path, metavar="DIR", help="run the server of another source tree")
    add("--baseline", type=Path, metavar="FILE", help="the output of an earlier run, to compare with")
    add("--show", action="store_true", help="only print one query of each type")
    options = parser.parse_args()
    options.brief |= options.small
    for name, defaults in SIZES.items():
        if getattr(options, name) is None:
            setattr(options, name, defaults[options.small])
        elif getattr(options, name) < 1:
            parser.error("sizes must be positive")
    query_names = {*QUERIES, *REPORTS, "reports", *ANALYTIC_QUERIES}
    query_names |= {query.group for query in ANALYTIC_QUERIES.values()}
    if unknown := set(options.queries or ()) - query_names:
        parser.error(f"unknown queries: {', '.join(sorted(unknown))}; --show lists all")
    if not any(selected_parts(options)):
        parser.error("the selected parts have none of the selected queries")
    if options.load_only and not options.data:
        parser.error("--load-only needs --data")
    if options.checkout and not (options.checkout / "iotdb_cluster").is_dir():
        parser.error(f"{options.checkout} is not a source tree of this server")
    return options


def selected_parts(options: argparse.Namespace) -> Iterator[Part]:
    """Yield the parts to run. Those with the same data are adjacent, so that they can share DuckDB's copy."""
    meters, tables = (
        Meters(options.meters, options.weeks, options.seed),
        LineProtocolClient if options.lines else TabletClient,
    )
    analytics = Analytics(options.hosts, options.cpu_hours, options.trucks, options.iot_hours, options.seed)
    billion_weeks = -(-options.billion_points // (options.meters * TICKS_PER_WEEK * len(FIELDS)))
    chosen = set(options.queries or [*QUERIES, "reports", *ANALYTIC_QUERIES])
    queries = [name for name in QUERIES if name in chosen]
    reports = [name for name in REPORTS if chosen & {name, "reports"}]
    scaled_reports = [name for name in reports if name in chosen or name in SCALED_REPORTS]
    types = [name for name, query in ANALYTIC_QUERIES.items() if chosen & {name, query.group}]
    may_correct = not (options.queries or options.load_only)
    for part in (
        Part("history", meters, tables, queries, reports),
        Part("tree", meters, TreeModelClient, queries),
        Part("nodes", meters, tables, queries if options.queries else [*SCALED_QUERIES], scaled_reports, nodes=4),
        Part("short", replace(meters, weeks=options.short_weeks), tables, queries),
        Part("untidy", replace(meters, untidy=True), tables, queries),
        Part("analytics", analytics, tables, types),
        Part("corrections", meters, tables, []),
        Part("billion", replace(meters, weeks=billion_weeks, by_meter=True), tables, queries, reports),
    ):
        if part.name in options.parts and (part.queries or part.reports or (part.corrects and may_correct)):
            yield part
            if part.name in ("history", "analytics") and part.queries and os.environ.get("QUESTDB_JAR"):
                yield replace(part, name=f"{part.name} on questdb", client=QuestDbClient, reports=())


class Benchmark:
    def __init__(self, options: argparse.Namespace, root: Path, scratch: Path) -> None:
        self.options, self.root, self.scratch = options, root, scratch
        self.figures: dict[str, Figures] = {}
        self.problems: list[str] = []

    def run(self) -> None:
        for data, parts in groupby(selected_parts(self.options), lambda part: part.data):
            in_memory = isinstance(data, Meters) and data.meters * data.weeks * TICKS_PER_WEEK <= IN_MEMORY_ROWS_MAX
            file = None if in_memory else self.root / f"{data}.duckdb"
            with closing(Reference(file, timestamps=isinstance(data, Analytics))) as reference:
                for part in parts:
                    is_compared = bool(part.queries) or part.times_reports_in_duckdb
                    is_needed = is_compared and not (in_memory and self.options.load_only)
                    try:
                        self._run_part(part, reference if is_needed else None)
                    except (*FAILURES, WrongResult) as error:
                        self._fail(part.name, error)
                        if not reference.is_loaded:
                            break

    def _fail(self, subject: str, error: Exception) -> None:
        self.problems.append(f"{subject}: {error!r}")
        print(f"  FAILED {self.problems[-1]}", flush=True)

    def _start(self, part: Part, directory: Path) -> AbstractContextManager[Server]:
        if directory.exists() and not (directory / LOAD_REPORT).exists():
            shutil.rmtree(directory)
        directory.mkdir(exist_ok=True)
        if part.client is QuestDbClient:
            return questdb(os.environ["QUESTDB_JAR"], directory)
        return this_server(part.nodes, directory, self.options.checkout, **NODE_SETTINGS)

    def _run_part(self, part: Part, reference: Reference | None) -> None:
        directory, began = self.root / f"{part.data}-{part.client.name}-nodes{part.nodes}", time.monotonic()
        if part.corrects:
            directory = self._copy_of(directory)
        report = directory / LOAD_REPORT
        with self._start(part, directory) as server, closing(part.client(server, part.data.database)) as client:
            print(f"{part.name}: {directory.name}, process ids {server.pids}", flush=True)
            unloaded = [reference] if reference and not reference.is_loaded else []
            if not report.exists():
                report.write_text(json.dumps(self._load(part, server, [client, *unloaded])))
            elif unloaded:
                load(part.data, unloaded)
            figures = self.figures[part.name] = json.loads(report.read_text())
            if not self.options.load_only:
                figures |= self._measure(part, server, client, reference)
            figures["peak_mb"] = max(figures["load_peak_mb"], _peak_mb(server))
            if server.cluster:
                figures["bytes_per_point"] = round(server.stored_bytes() / figures["points"], 3)
                self.problems += server.cluster.complaints()[:5]
        figures["seconds"] = round(time.monotonic() - began)
        print(" ", *(f"{key}={value}" for key, value in figures.items() if not isinstance(value, dict)), flush=True)
        if part.corrects or not self.options.data:
            shutil.rmtree(directory)

    def _copy_of(self, loaded: Path) -> Path:
        """Return a new directory for a part that changes its data, with the content of `loaded` if that exists."""
        copy = self.scratch / loaded.name
        if (loaded / LOAD_REPORT).exists():
            shutil.copytree(loaded, copy)
        return copy

    def _load(self, part: Part, server: Server, databases: list[Client | Reference]) -> Figures:
        before = cpu_ms(*server.pids)
        points = load(part.data, databases)
        settle(server.pids, 1 if self.options.small else 6)
        cost = round(1e6 * (cpu_ms(*server.pids) - before) / points)
        return {"points": points, "load_ns_per_point": cost, "load_peak_mb": _peak_mb(server)}

    def _measure(self, part: Part, server: Server, client: Client, reference: Reference | None) -> Figures:
        data = part.data
        if part.corrects and isinstance(data, Meters) and isinstance(client, TabletClient):
            return {"statements": measure_corrections(client, server.pids, data)}
        print_heading("CPU ms", "server", "DuckDB", "ratio", "first")
        brief = self.options.brief or part.name == "billion"
        queries: Figures = {}
        if reference and part.queries:
            run = QueryRunner(client, server.pids, reference, settle(server.pids, 1), brief)
            measure = partial(run.history, data) if isinstance(data, Meters) else partial(run.analytics, data)
            queries |= self._costs(part, {name: partial(measure, name) for name in part.queries})
        if isinstance(data, Meters) and part.reports:
            reports = ReportRunner(server, data, reference if part.times_reports_in_duckdb else None, brief)
            runs = product(part.reports, REPORT_SUFFIXES.items())
            queries |= self._costs(
                part, {name + suffix: partial(reports.measure, name, dialect) for name, (dialect, suffix) in runs}
            )
        means = group_means(queries)
        for group, costs in means.items():
            _print_costs(f"geometric mean: {group}", costs)
        return {"queries": queries, "means": means}

    def _costs(self, part: Part, measurements: Mapping[str, Callable[[], Figures]]) -> Figures:
        """Take and print measurements. Return the figures of those that succeed."""
        queries = {}
        for name, measure in measurements.items():
            try:
                costs = measure()
            except (*FAILURES, WrongResult) as error:
                self._fail(f"{part.name}, {name}", error)
            else:
                queries[name] = {key: round(float(cost), 2) for key, cost in costs.items()}
                _print_costs(name, costs)
        return queries


def _peak_mb(server: Server) -> int:
    return round(max(memory_mb(pid, peak=True) for pid in server.pids))


def _print_costs(name: str, costs: Figures) -> None:
    server, duckdb = costs["ms"], costs.get("duckdb_ms")
    note = "spilled" if costs.get("spills") else ""
    print_row(name, server, duckdb, duckdb and server / duckdb, costs.get("first_ms", ""), note=note)


def main() -> int:
    options, began = parse_options(), time.monotonic()
    if options.show:
        for part in selected_parts(options):
            build = Meters.sql if isinstance(part.data, Meters) else analytics_sql
            for name in part.queries:
                print(f"{part.name}, {name}: {build(part.data, name, part.client.dialect, 0)}")
            for name, (dialect, suffix) in product(part.reports, REPORT_SUFFIXES.items()):
                print(f"{part.name}, {name}{suffix}: {REPORTS[name].sql(dialect)}")
        return 0
    baseline = json.loads(options.baseline.read_text().splitlines()[-1])["parts"] if options.baseline else {}
    with tempfile.TemporaryDirectory(prefix="iotdb-history-") as temporary:
        benchmark = Benchmark(options, (options.data or Path(temporary, "data")).resolve(), Path(temporary))
        benchmark.root.mkdir(parents=True, exist_ok=True)
        benchmark.run()
    sizes, missed = {name: getattr(options, name) for name in SIZES}, []
    enforced = not options.brief and all(size == SIZES[name][0] for name, size in sizes.items())
    print_heading("targets" if enforced else "targets (not enforced in this run)", "measured", "target")
    for name, value, limit in targets(benchmark.figures, baseline):
        print_row(name, value, limit, missed=value > limit)
        if value > limit:
            missed.append(name)
    ok = not benchmark.problems and not (enforced and missed)
    outcome = {"ok": ok, "problems": benchmark.problems, "missed": missed}
    source = {"checkout": str(options.checkout), "commit": None} if options.checkout else {}
    return print_result(
        "bench-history", began, outcome | source | sizes | {"seed": options.seed, "parts": benchmark.figures}
    )


if __name__ == "__main__":
    sys.exit(main())
