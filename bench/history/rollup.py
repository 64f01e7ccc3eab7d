"""Measures how much CPU time an hourly materialized view adds to loading the history workload.

Two clusters receive the same rows at the same time, so other load on the machine affects both alike. One has the view.
Its CPU time includes a final REFRESH, and every row of the view is compared with a mean that numpy computes. The last
line is JSON. Exits with 1 if a row is wrong or, at the default sizes, the target is missed.
"""

from __future__ import annotations

import argparse
import sys
import time
from contextlib import ExitStack, closing

import numpy as np

from bench.harness.launcher import this_server
from bench.harness.report import print_heading, print_result, print_row
from bench.harness.resources import cpu_ms, memory_mb
from bench.history.clients import TabletClient
from bench.history.meters import DAY_MS, FIELDS, START_MS, STEP_MS, Meters
from bench.history.run import load, settle

OVERHEAD_MAX = 0.25
METERS, WEEKS, NODES = 1_000, 52, 4
HOUR_MS, WEEK_MS = DAY_MS // 24, 7 * DAY_MS
TABLE = f"CREATE TABLE meters (site TAG, meter TAG, {', '.join(f'{name} DOUBLE' for name in FIELDS)})"
QUERY = "SELECT date_bin(1h, time) AS time, meter, avg(kw) AS kw FROM meters GROUP BY 1, 2"


def wrong_weeks(client: TabletClient, data: Meters) -> list[int]:
    """Return the numbers of the weeks in which the view differs from the means of the generated rows."""
    wrong = []
    for week, chunk in enumerate(data.chunks()):
        means = chunk["meters"]["kw"].to_numpy().reshape(-1, HOUR_MS // STEP_MS, data.meters).mean(axis=1)
        start = START_MS + week * WEEK_MS
        sql = f"SELECT time, meter, kw FROM hourly WHERE time >= {start} AND time < {start + WEEK_MS}"
        times, meters, values = client.columns(client.query(sql)) or ((), (), ())
        stored = np.full(means.shape, np.nan)
        stored[(np.array(times, np.int64) - start) // HOUR_MS, [int(name[1:]) for name in meters]] = values
        if len(values) != means.size or not np.allclose(stored, means, rtol=1e-9, atol=0):
            wrong.append(week)
    return wrong


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, default in {"meters": METERS, "weeks": WEEKS, "nodes": NODES, "replication": 1, "seed": 1}.items():
        parser.add_argument(f"--{name}", type=int, default=default, metavar="N", help=f"default: {default:,}")
    options, began = parser.parse_args(), time.monotonic()
    data = Meters(options.meters, options.weeks, options.seed)
    with ExitStack() as stack:
        servers = [stack.enter_context(this_server(options.nodes, replication=options.replication)) for _ in range(2)]
        clients = [stack.enter_context(closing(TabletClient(server, data.database))) for server in servers]
        for client in clients:
            client.execute(TABLE)
        before = [cpu_ms(*server.pids) for server in servers]
        clients[1].execute(f"CREATE MATERIALIZED VIEW hourly AS {QUERY}")
        points = load(data, clients)
        clients[1].execute("REFRESH MATERIALIZED VIEW hourly", "FLUSH")
        settle([pid for server in servers for pid in server.pids], 2)
        cpu_s = [(cpu_ms(*server.pids) - start) / 1_000 for server, start in zip(servers, before, strict=True)]
        peak_mb = [max(memory_mb(pid, peak=True) for pid in server.pids) for server in servers]
        wrong = wrong_weeks(clients[1], data)
    overhead = cpu_s[1] / cpu_s[0] - 1
    is_missed = (options.meters, options.weeks, options.nodes) == (METERS, WEEKS, NODES) and overhead > OVERHEAD_MAX
    print_heading(f"{points:,} points", "without view", "with view")
    print_row("server CPU, s", *cpu_s, missed=is_missed, note=f"{overhead:+.1%}; target {OVERHEAD_MAX:+.0%}")
    print_row("peak memory of a node, MB", *peak_mb)
    figures = {"cpu_s": cpu_s, "overhead": round(overhead, 3), "peak_mb": peak_mb, "wrong_weeks": wrong}
    return print_result("bench-rollup", began, {"ok": not (wrong or is_missed), **figures})


if __name__ == "__main__":
    sys.exit(main())
