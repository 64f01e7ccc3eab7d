"""Server CPU for a fleet of devices that each send one row per tick, beside other databases.

Runs a tidy and an untidy fleet on one server after another: this one, VictoriaMetrics if it is on the PATH, QuestDB if
QUESTDB_JAR names its jar, and Apache IoTDB 2.0 if IOTDB_HOME names its directory. Every result is compared with
numpy's, and no query is sent twice. This server also gets the tidy fleet as a table: once in tablets, and once as the
line protocol requests that VictoriaMetrics gets. bench/README.md describes the method.

Prints each phase, tables with ratios and targets, and a line of JSON. Exits with 1 if this server returned a wrong
result or failed a request. Wrong results of other servers and missed targets are listed, but do not change the exit
code: VictoriaMetrics shows new points with a delay, and the ratios depend on the machine's load.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import asdict
from functools import partial
from typing import Any

from bench.fleet.clients import ApacheClient, QuestClient, TreeClient, VictoriaClient
from bench.fleet.data import KINDS, MODELS, Fleet
from bench.fleet.run import IDLE_WINDOW_S, FleetOutcome, FleetRun
from bench.fleet.tables import TableClient, TableLineClient
from bench.fleet.targets import HERE, REFERENCE, FleetTargets
from bench.harness.launcher import FAILURES, Server, this_server
from bench.harness.peers import apache_iotdb, questdb, victoria_metrics
from bench.harness.report import print_result

APACHE, TABLES, LINES = "IoTDB", "tables", "lines"
FLEETS = ("tidy", "untidy")
SCALES = {"devices": "ten times the devices", "ticks": "ten times the ticks", "nodes": "three nodes"}
CLIENTS = {
    HERE: TreeClient,
    TABLES: TableClient,
    LINES: TableLineClient,
    REFERENCE: VictoriaClient,
    "QuestDB": QuestClient,
    APACHE: ApacheClient,
}
VICTORIA_FLAGS = ("-search.maxUniqueTimeseries=100000000", "-search.maxQueryDuration=10m", "-search.disableCache")
Starter = Callable[[], AbstractContextManager[Server]]


def installed_servers() -> dict[str, Starter]:
    servers: dict[str, Starter] = dict.fromkeys((HERE, TABLES, LINES), this_server)
    if shutil.which("victoria-metrics"):
        servers[REFERENCE] = partial(victoria_metrics, *VICTORIA_FLAGS)
    if jar := os.environ.get("QUESTDB_JAR"):
        servers["QuestDB"] = partial(questdb, jar)
    if home := os.environ.get("IOTDB_HOME"):
        servers[APACHE] = partial(apache_iotdb, f"{os.path.abspath(home)}/lib/*")
    return servers


def measure(name: str, start: Starter, fleet_name: str, options: argparse.Namespace, scale: str = "") -> FleetOutcome:
    devices, ticks = (getattr(options, size) * (10 if scale == size else 1) for size in ("devices", "ticks"))
    if name == APACHE and not options.isolated:
        return measure_isolated(fleet_name)
    print(f"{name}, {fleet_name} fleet, {devices:,} devices x {ticks} ticks: server CPU", flush=True)
    fleet = Fleet(devices, ticks, options.seed, untidy=fleet_name == "untidy")
    try:
        with start() as server:
            run = FleetRun(server, CLIENTS[name], fleet, options)
            return run.run_ingest() if name == LINES else run.run()
    except FAILURES as error:
        return FleetOutcome(failed=[f"start: {error}"])


def measure_isolated(fleet_name: str) -> FleetOutcome:
    """Measure Apache IoTDB in a child process whose network namespace only has a loopback interface."""
    namespace = ["unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    child = [sys.executable, "-m", "bench.fleet", *sys.argv[1:], "--isolated", "--fleets", fleet_name]
    done = subprocess.run([*namespace, *child], stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        return FleetOutcome(failed=[f"the run in a private network namespace ended with exit code {done.returncode}"])
    *progress, result = done.stdout.splitlines()
    print(*progress, sep="\n", flush=True)
    return FleetOutcome(**json.loads(result))


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--devices", type=int, help="default: 10,000")
    add("--ticks", type=int, help="rows per device, 10 s apart; default: 30")
    add("--seed", type=int, default=1)
    add("--small", action="store_true", help="default to 200 devices and 10 ticks, and measure briefly")
    add("--fleets", nargs="+", choices=FLEETS, default=FLEETS)
    add("--only", nargs="+", metavar="SERVER", help=f"of {HERE}, {TABLES}, {LINES}, {REFERENCE}, QuestDB and {APACHE}")
    add("--scale", nargs="+", choices=[*SCALES, "all"], default=[], help="also run: " + ", ".join(SCALES.values()))
    add("--queries", nargs="*", choices=KINDS, default=KINDS)
    add("--seconds", type=float, help="how long to repeat each kind of query; default: 1")
    add("--batch", type=int, default=1_000, help="rows per insert request")
    add("--clients", type=int, default=4, help="connections that insert")
    add("--timeout", type=float, default=60, help="seconds per request")
    add("--profile", metavar="COMMAND", help="run this during each phase; {pid} and {phase} are replaced")
    add("--isolated", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    defaults = (200, 10, 0.02) if options.small else (10_000, 30, 1.0)
    for name, default in zip(("devices", "ticks", "seconds"), defaults, strict=True):
        if getattr(options, name) is None:
            setattr(options, name, default)
    options.idle = 0.1 if options.small else IDLE_WINDOW_S
    if options.devices < 2 * MODELS or options.ticks < 3:
        parser.error(f"a fleet needs at least {2 * MODELS} devices and 3 ticks")
    if unavailable := set(options.only or []) - set(installed_servers()):
        parser.error(f"not installed: {', '.join(sorted(unavailable))}")
    return options


def print_tables(runs: dict[str, dict[str, FleetOutcome]]) -> list[str]:
    """Print all tables and return the missed targets."""
    report = FleetTargets()
    ours = {title: outcomes[HERE] for title, outcomes in runs.items() if HERE in outcomes}
    for title, outcomes in runs.items():
        fleet_name, _, scale = title.partition(", ")
        if scale:
            report.scaled(title, ours[fleet_name], ours[title], nodes=scale == SCALES["nodes"])
        else:
            queried = {name: outcome for name, outcome in outcomes.items() if name != LINES}
            report.servers(f"{title} fleet", queried, judged=title == "tidy")
    if {HERE, TABLES} <= runs.get("tidy", {}).keys():
        report.tables(runs["tidy"][HERE], runs["tidy"][TABLES])
    if {LINES, REFERENCE} <= runs.get("tidy", {}).keys():
        report.lines(runs["tidy"][LINES], runs["tidy"][REFERENCE])
    if all(name in ours for name in FLEETS):
        report.untidy(ours["tidy"], ours["untidy"])
    for title, outcome in ours.items():
        report.limits(title, outcome)
    return report.missed


def main() -> int:
    options, began, servers = parse_options(), time.monotonic(), installed_servers()
    if options.isolated:
        print(json.dumps(asdict(measure(APACHE, servers[APACHE], options.fleets[0], options))))
        return 0
    if REFERENCE not in servers:
        print("victoria-metrics is not on the PATH, so there are no ratios to it; Debian has it under that name")
    servers = {name: start for name, start in servers.items() if name in (options.only or servers)}
    runs = {
        fleet_name: {
            name: measure(name, start, fleet_name, options)
            for name, start in servers.items()
            if name not in (TABLES, LINES) or fleet_name == "tidy"
        }
        for fleet_name in options.fleets
    }
    for scale, title in SCALES.items():
        if HERE in servers and {scale, "all"} & set(options.scale):
            start = partial(this_server, 3 if scale == "nodes" else 1)
            runs[f"{options.fleets[0]}, {title}"] = {HERE: measure(HERE, start, options.fleets[0], options, scale)}
    missed = print_tables(runs)
    outcomes = [(title, name, outcome) for title, by_server in runs.items() for name, outcome in by_server.items()]
    print(f"\n{sum(outcome.checked for *_, outcome in outcomes):,} results checked, {len(missed)} targets missed")
    details: dict[str, Any] = {title: {} for title in runs}
    for title, name, outcome in outcomes:
        for problem in [*outcome.wrong[:5], *outcome.failed]:
            print(f"{name}, {title}: {problem}")
        costs = {key: round(value, 3) for key, value in outcome.costs.items()}
        details[title][name] = {**costs, "checked": outcome.checked, "wrong": len(outcome.wrong)}
    ok = not any(name in (HERE, TABLES, LINES) and (outcome.wrong or outcome.failed) for _, name, outcome in outcomes)
    sizes = {name: getattr(options, name) for name in ("devices", "ticks", "seed")}
    return print_result("bench-fleet", began, {"ok": ok, "missed": missed, **sizes, "runs": details})


if __name__ == "__main__":
    sys.exit(main())
