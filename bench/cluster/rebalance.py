"""Measures how fast a fifth node receives its data under a light write load, and how much log an idle cluster keeps.

The previous release loads a year of meter readings into four nodes. The values are random, so that they do not
compress. Each side (`previous`, `here`) then runs on its own copy: a client writes for a while, and continues while a
node joins. With --data, the loaded cluster and the figures of each side are kept, so the sides can run separately.

The last line is JSON. Exits with 1 if a row is lost or a target is missed.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import shutil
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from bench.cluster.meters import FIELDS, START_MS, STEP_MS, TICKS_PER_WEEK, Meters
from bench.harness.encoding import table_tablets
from bench.harness.launcher import Server, export, this_server
from bench.harness.measuring import settle
from bench.harness.processes import Processes
from bench.harness.report import print_heading, print_result, print_row
from bench.harness.resources import cpu_ms
from bench.harness.tablet_clients import TabletClient
from bench.harness.thrift import Session, encode
from iotdb_cluster.cli.client.admin_client import send_admin_request

PREVIOUS_RELEASE = "742e3cc2"
SIDES = ("previous", "here")
NODES = 4
STORED_MB_MIN, SPEEDUP_MIN, P99_RATIO_MAX, LOG_MB_MAX = 2_000, 5, 2, 200
WRITES_PER_S, ROWS_PER_WRITE = 50, 10
WARM_UP_S, BASELINE_S, POLL_S, JOIN_S_MAX, LOG_SHRINK_S_MAX = 3, 12, 0.25, 1_800, 30
Figures = dict[str, Any]


def load(server: Server, data: Meters) -> None:
    """Write the data set with random values, flush it, and wait for the compactions."""
    rng, client = np.random.default_rng(data.seed), TabletClient(server, data.database)
    for chunk in data.chunks():
        rows = chunk["meters"].drop_columns(list(FIELDS))
        for name in FIELDS:
            rows = rows.append_column(name, pa.array(rng.normal(size=len(rows))))
        client.write({"meters": rows})
    client.execute("FLUSH")
    settle(server.pids, 4)


def prepare(directory: Path, data: Meters, replication: int, previous: Path) -> Path:
    """Return a directory whose subdirectory `loaded` has the cluster. Create the cluster unless it exists."""
    home = directory / f"{data}-replication{replication}"
    if (home / "loaded").exists():
        return home
    shutil.rmtree(home, ignore_errors=True)
    if replication > 1:  # adding replicas is much faster than loading them
        shutil.copytree(prepare(directory, data, 1, previous) / "loaded", home / "running")
    with this_server(NODES, home / "running", previous, replication=1) as server:
        if replication == 1:
            load(server, data)
        else:
            server.processes.nodetool("set-replication", str(replication)).check_returncode()
            server.processes.nodetool("migration", "--wait", timeout_s=JOIN_S_MAX).check_returncode()
    (home / "running").rename(home / "loaded")
    return home


def megabytes(cluster: Processes, directory: str) -> list[float]:
    """Return the size of a subdirectory of each node's data directory."""

    def size(path: Path) -> int:
        try:
            return path.stat().st_size if path.is_file() else 0
        except FileNotFoundError:  # the node has just deleted it
            return 0

    return [
        sum(size(Path(parent, name)) for parent, _, names in os.walk(root) for name in names) / 1e6
        for root in (member.directory / "data" / directory for member in cluster.members)
    ]


def write_until(stopped: threading.Event, ports: list[int], data: Meters) -> np.ndarray:
    """Write new rows through each node in turn. Return each write's start time in seconds and its latency in ms."""
    rows = next(Meters(data.meters, 1, data.seed).chunks())["meters"]
    end_ms, samples = START_MS + data.weeks * TICKS_PER_WEEK * STEP_MS, []
    with ExitStack() as stack:
        sessions = [stack.enter_context(closing(Session(port))) for port in ports]
        for session, sql in itertools.product(sessions, ("SET SQL_DIALECT = TABLE", f"USE {data.database}")):
            session.execute(sql)
        for number, session in enumerate(itertools.cycle(sessions)):
            batch = rows.slice(number * ROWS_PER_WRITE % data.meters, ROWS_PER_WRITE)
            batch = batch.set_column(0, "time", pa.array([end_ms + number] * ROWS_PER_WRITE))
            frame = encode("insertTablet", next(table_tablets(session.id, "meters", batch)))
            began = time.monotonic()
            session.send("insertTablet", frame)
            samples.append((began, 1_000 * (time.monotonic() - began)))
            if stopped.wait(began + 1 / WRITES_PER_S - time.monotonic()):
                break
    return np.array(samples)


def join(cluster: Processes) -> tuple[float, float]:
    """Add a node. Return when its membership change began and ended, which excludes the start of the process."""
    port, began = cluster.member(1).nodetool_port, time.monotonic()
    with ThreadPoolExecutor(1) as pool:
        adding = pool.submit(cluster.add, JOIN_S_MAX)
        while not adding.done() and send_admin_request("127.0.0.1", port, {"command": "migration"})["change"] is None:
            began = time.monotonic()
            time.sleep(POLL_S)
        adding.result()
    return began, time.monotonic()


def idle_log_mb(cluster: Processes, wait_s: float) -> float:
    """Return the size of the largest log as soon as it meets the target, or after `wait_s`."""
    deadline = time.monotonic() + wait_s
    while (size := max(megabytes(cluster, "wal"))) > LOG_MB_MAX and time.monotonic() < deadline:
        time.sleep(POLL_S)
    return size


def measure(server: Server, data: Meters) -> Figures:
    """Add a node to the loaded cluster while a client writes. Then flush, and count the rows."""
    cluster, stopped = server.processes, threading.Event()
    settle(server.pids, 4)
    stored_mb = sum(megabytes(cluster, "data"))
    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write_until, stopped, server.ports, data)
        try:
            time.sleep(WARM_UP_S + BASELINE_S)
            baseline_end, cpu_before = time.monotonic(), cpu_ms(*server.pids)
            began, ended = join(cluster)
            cpu_s = (cpu_ms(*cluster.pids) - cpu_before) / 1_000
        finally:
            stopped.set()
    times, latencies = writing.result().T
    before = latencies[(times > baseline_end - BASELINE_S) & (times < baseline_end)]
    during = latencies[times >= began]
    with closing(TabletClient(server, data.database)) as client:
        client.execute("FLUSH")
        log_mb = idle_log_mb(cluster, LOG_SHRINK_S_MAX)
        ((rows,),) = client.columns(client.query("SELECT count(kw) FROM meters"))
    received_mb = megabytes(cluster, "data")[-1]
    return {
        "stored_mb": stored_mb,
        "received_mb": received_mb,
        "join_s": ended - began,
        "mb_per_s": received_mb / (ended - began),
        "cpu_s": cpu_s,
        **{f"p{rank}_before_ms": np.percentile(before, rank).item() for rank in (50, 99)},
        **{f"p{rank}_during_ms": np.percentile(during, rank).item() for rank in (50, 99, 100)},
        "log_mb": log_mb,
        "missing_rows": data.meters * data.weeks * TICKS_PER_WEEK + ROWS_PER_WRITE * len(times) - rows,
        "logged_errors": len(cluster.complaints()),
    }


def report(sides: dict[str, Figures]) -> bool:
    """Print the figures and the targets. Return whether those that were measured are met."""
    print_heading("", *sides)
    for name in next(iter(sides.values())):
        print_row(name, *(figures[name] for figures in sides.values()))
    if (here := sides.get("here")) is None:
        return True
    p99_ratio, faults = here["p99_during_ms"] / here["p99_before_ms"], abs(here["missing_rows"]) + here["logged_errors"]
    targets = [
        ("MB stored, at least", here["stored_mb"], STORED_MB_MIN, here["stored_mb"] >= STORED_MB_MIN),
        ("write p99 during / before the join, at most", p99_ratio, P99_RATIO_MAX, p99_ratio <= P99_RATIO_MAX),
        ("MB of log on an idle node, at most", here["log_mb"], LOG_MB_MAX, here["log_mb"] <= LOG_MB_MAX),
        ("missing rows and logged errors", faults, 0, not faults),
    ]
    if "previous" in sides:
        speedup = here["mb_per_s"] / sides["previous"]["mb_per_s"]
        targets.append(("speed / previous release, at least", speedup, SPEEDUP_MIN, speedup >= SPEEDUP_MIN))
    else:
        print("\nThe speed is not checked until the side `previous` has run.")
    print_heading("", "measured", "target")
    for label, value, target, met in targets:
        print_row(label, value, target, missed=not met)
    return all(met for *_, met in targets)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=SIDES)
    parser.add_argument("--data", type=Path, help="a directory that keeps the loaded cluster, the figures and the logs")
    parser.add_argument(
        "--previous", type=Path, help=f"a checkout of the previous release (default {PREVIOUS_RELEASE})"
    )
    parser.add_argument("--replication", type=int, default=1)
    parser.add_argument("--meters", type=int, default=1_600)
    parser.add_argument("--weeks", type=int, default=53)
    parser.add_argument("--seed", type=int, default=1)
    options, began = parser.parse_args(), time.monotonic()
    data = Meters(options.meters, options.weeks, options.seed)
    with tempfile.TemporaryDirectory(prefix="iotdb-bench-") as scratch:
        previous = options.previous or export(PREVIOUS_RELEASE, scratch)
        home = prepare(options.data or Path(scratch), data, options.replication, previous)
        loaded, running = home / "loaded", home / "running"
        for side in options.sides:
            shutil.rmtree(running, ignore_errors=True)
            shutil.copytree(loaded, running, ignore=shutil.ignore_patterns("logs"))
            os.sync()
            with this_server(NODES, running, previous if side == "previous" else None) as server:
                (home / f"{side}.json").write_text(json.dumps(measure(server, data)))
            for member in server.processes.members:
                shutil.rmtree(member.directory / "data")
        sides = {side: json.loads(path.read_text()) for side in SIDES if (path := home / f"{side}.json").exists()}
    return print_result("bench-rebalance", began, {"ok": report(sides), **sides})


if __name__ == "__main__":
    sys.exit(main())
