"""Compares the CPU time of writes and small tree queries with Apache IoTDB's, using its stock Java client.

Both servers get the same calls from 16 sessions, and every result is checked. Needs JDK 25, Maven, `unshare` and `ip`.
"""

from __future__ import annotations

import argparse
import math
import os
import shutil
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from statistics import geometric_mean
from typing import NamedTuple

from bench.harness.launcher import Server, this_server
from bench.harness.peers import apache_iotdb, has_external_interface
from bench.harness.report import print_heading, print_result, print_row
from bench.harness.resources import cpu_ms, memory_mb, profiling
from bench.versus.java import client_classpath, running_client, server_classpath

HERE, APACHE = "here", "iotdb"
SESSIONS = 16
LOAD = "tablet_100"  # writes the rows that the queries read
LOAD_ROWS = 100
ROWS_MIN = 800  # a query covers 720
SERIES_MIN = 6  # one of each type
# The measured calls of all sessions together. As many precede them, so that a JVM has compiled its code.
QUERIES = {
    **dict.fromkeys(("point", "range", "range_value", "aggregate", "group_by", "last"), 7_000),
    "newest_rows": 2_000,
    "by_device": 600,
}
WRITES = {"tablet_10": 40_000, "record": 100_000, "records": 6_000}
MIXED_QUERIES = 16_000  # these come first, while the servers also finish compacting
WRITES_TARGET, QUERIES_TARGET, CALL_TARGET = 1.0, 0.8, 1.5
# These spare IoTDB work that the benchmark does not need.
APACHE_SETTINGS = ["enable_query_memory_estimation=false", "compaction_thread_count=1", "sub_compaction_thread_count=1"]
APACHE_MEMORY = ["-Xms6g", "-Xmx6g", "-XX:MaxDirectMemorySize=2g", "-DOFF_HEAP_MEMORY=2g"]


class Cost(NamedTuple):
    """The server's CPU time per call, and the calls per second."""

    cpu_ms: float
    per_second: float


def calls_per_session(name: str, options: argparse.Namespace) -> int:
    """Return the length of a warm-up or measurement. Writes give all devices the same number of rows."""
    group_size: int = options.devices // SESSIONS
    if name == LOAD:
        return group_size * int(options.rows // (2 * LOAD_ROWS))
    multiple = group_size if name in ("tablet_10", "record") else 1
    calls: float = options.scale * (QUERIES | WRITES)[name]
    return multiple * math.ceil(calls / SESSIONS / multiple)


def measure(label: str, server: Server, options: argparse.Namespace) -> tuple[dict[str, Cost], float]:
    """Return the costs of the selected calls on an empty server, and its peak memory in MB. Writes include a FLUSH."""
    queries = [name for name in QUERIES if name in options.calls]
    names = [LOAD, *queries] if queries or LOAD in options.calls else []
    names += [name for name in WRITES if name in options.calls]
    arguments = server.ports[0], SESSIONS, options.devices // SESSIONS, options.series, options.seed
    costs = {}
    print_heading(label, "CPU ms", "per second")
    with running_client(options.version, *arguments) as call:

        def run(name: str) -> Cost:
            count = calls_per_session(name, options)
            cpu_before = cpu_ms(*server.pids)
            began = time.monotonic()
            call(name, count)
            seconds = time.monotonic() - began
            if name not in QUERIES:
                call("flush", 1)
            return Cost((cpu_ms(*server.pids) - cpu_before) / (SESSIONS * count), SESSIONS * count / seconds)

        for name in names:
            if name in queries[:1]:
                call("any_query", math.ceil(options.scale * MIXED_QUERIES / SESSIONS))
            run(name)
            with profiling(options.profile if label == HERE else None, server.pids[0], name):
                costs[name] = run(name)
            print_row(name, *costs[name])
        call("verify", 1)
    peak_mb = sum(memory_mb(pid, peak=True) for pid in server.pids)
    print_row("peak memory, MB", peak_mb)
    return costs, peak_mb


def compare(here: Mapping[str, Cost], apache: Mapping[str, Cost]) -> list[str]:
    """Print the ratios of CPU time, and return the missed targets."""
    ratios = {name: cost.cpu_ms / apache[name].cpu_ms for name, cost in here.items()}
    rows = [(name, ratio, CALL_TARGET) for name, ratio in ratios.items()]
    for label, names, target in (("writes", [LOAD, *WRITES], WRITES_TARGET), ("queries", [*QUERIES], QUERIES_TARGET)):
        if ratios.keys() >= set(names):
            rows.append((f"{label}, geometric mean", geometric_mean(ratios[name] for name in names), target))
    print_heading("CPU time relative to Apache IoTDB", "ratio", "target")
    for label, ratio, target in rows:
        print_row(label, ratio, target, missed=ratio > target)
    return [label for label, ratio, target in rows if ratio > target]


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--devices", type=int, default=800, help=f"a multiple of {SESSIONS}")
    add("--series", type=int, default=48, help="of each device")
    add("--rows", type=int, default=3_000, help="of each device that is queried")
    add("--scale", type=float, default=1, help="a factor on the number of calls; below 1, no target is enforced")
    add("--small", action="store_true", help="short for --rows 800 --scale 0.05")
    add("--seed", type=int, default=1)
    add("--calls", nargs="+", choices=[LOAD, *QUERIES, *WRITES], default=[LOAD, *QUERIES, *WRITES])
    add("--only", choices=(HERE, APACHE), help="measure one server")
    add("--version", default="2.0.12", help="of Apache IoTDB and its client")
    add("--checkout", type=Path, metavar="DIRECTORY", help="another source tree of this server")
    add("--profile", metavar="COMMAND", help="run this during each measurement; {pid} and {phase} are replaced")
    options = parser.parse_args()
    if options.small:
        options.rows, options.scale = 800, 0.05
    if options.devices < SESSIONS or options.devices % SESSIONS:
        parser.error(f"--devices must be a positive multiple of {SESSIONS}")
    if options.series < SERIES_MIN or options.rows < ROWS_MIN or options.scale <= 0:
        parser.error(f"--series must be at least {SERIES_MIN}, --rows at least {ROWS_MIN}, and --scale positive")
    if missing := [tool for tool in ("java", "javac", "mvn", "unshare", "ip") if not shutil.which(tool)]:
        parser.error(f"install {', '.join(missing)}")
    return options


def restart_on_loopback() -> None:
    """Replace this process with the same command in a new network namespace, since IoTDB listens on all interfaces."""
    unshare = ["unshare", "--net", *(["--map-root-user"] if os.geteuid() else [])]
    script = 'ip link set lo up && exec "$@"'
    os.execvp(unshare[0], [*unshare, "sh", "-c", script, "sh", sys.executable, *sys.orig_argv[1:]])


def main() -> int:
    options = parse_options()
    began = time.monotonic()
    client_classpath(options.version)  # downloads need the network
    classpath = "" if options.only == HERE else server_classpath(options.version)
    if classpath and has_external_interface():
        restart_on_loopback()
    costs = {}
    peaks_mb = {}
    if options.only != HERE:
        with apache_iotdb(classpath, APACHE_MEMORY, APACHE_SETTINGS) as server:
            costs[APACHE], peaks_mb[APACHE] = measure(APACHE, server, options)
    if options.only != APACHE:
        with this_server(checkout=options.checkout) as server:
            costs[HERE], peaks_mb[HERE] = measure(HERE, server, options)
    missed = [] if options.only else compare(costs[HERE], costs[APACHE])
    figures = {name: getattr(options, name) for name in ("version", "devices", "series", "rows", "scale", "seed")}
    figures["peak_mb"] = peaks_mb
    figures["cpu_ms"] = {
        label: {name: round(cost.cpu_ms, 3) for name, cost in by_call.items()} for label, by_call in costs.items()
    }
    return print_result("bench-versus", began, {"ok": not missed or options.scale < 1, "missed": missed, **figures})


if __name__ == "__main__":
    sys.exit(main())
