"""Measures how much CPU time an hourly materialized view adds to loading the history workload.

Two clusters receive the same rows at the same time, so other load on the machine affects both alike. One has the view.
Its CPU time includes a final REFRESH, and every row of the view is compared with a mean that numpy computes. The last
line is JSON. Exits with 1 if a row is wrong or, at the default sizes, the target is missed.

With --live-minutes, each meter instead sends a row per second in real time. The hour is half full at the start, so a
refresh reads as much as it does on average. This CPU time includes what the nodes use between requests.
"""

from __future__ import annotations

import argparse
import sys
import time
from contextlib import ExitStack, closing

import numpy as np
import pyarrow as pa

from bench.harness.launcher import this_server
from bench.harness.report import print_heading, print_result, print_row
from bench.harness.resources import cpu_ms, memory_mb
from bench.harness.thrift import Session
from bench.history.clients import TabletClient
from bench.history.encoding import table_tablets
from bench.history.meters import DAY_MS, FIELDS, START_MS, STEP_MS, TICKS_PER_WEEK, Meters
from bench.history.run import load, settle

OVERHEAD_MAX = 0.25
METERS, WEEKS, NODES = 1_000, 52, 4
PRELOADED_S = 1_800
HOUR_MS, WEEK_MS = DAY_MS // 24, 7 * DAY_MS
TABLE = f"CREATE TABLE meters (site TAG, meter TAG, {', '.join(f'{name} DOUBLE' for name in FIELDS)})"
REFRESH = "REFRESH MATERIALIZED VIEW hourly"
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


class LiveLoad:
    """Sends the values of the workload's first week over and over, with a second between a meter's rows."""

    def __init__(self, data: Meters, sessions: list[Session]) -> None:
        self._meters, self._values, self._sessions = data.meters, next(data.chunks())["meters"], sessions
        self._seconds = 0
        for session in sessions:
            session.execute("SET SQL_DIALECT = TABLE")
            session.execute(f"USE {data.database}")

    def send(self, seconds: int) -> None:
        """Send the rows of that many seconds at once."""
        indexes = np.arange(self._seconds * self._meters, (self._seconds + seconds) * self._meters)
        times = pa.array(START_MS + indexes // self._meters * 1_000)
        rows = self._values.take(indexes % len(self._values)).set_column(0, "time", times)
        self._seconds += seconds
        for session in self._sessions:
            for request in table_tablets(session.id, "meters", rows):
                session.call("insertTablet", request)

    def run(self, seconds: int) -> int:
        """Send rows in real time, and return the number of points."""
        began = time.monotonic()
        for second in range(seconds):
            time.sleep(max(0, began + second - time.monotonic()))
            self.send(1)
        return seconds * self._meters * len(FIELDS)

    def is_reflected(self, client: TabletClient) -> bool:
        """Return whether the view has the means of all rows that were sent."""
        values = self._values["kw"].to_numpy().reshape(-1, self._meters)[np.arange(self._seconds) % TICKS_PER_WEEK]
        means = np.concatenate([values[start : start + 3_600].mean(axis=0) for start in range(0, self._seconds, 3_600)])
        sql = "SELECT kw FROM hourly ORDER BY time, CAST(substring(meter, 2) AS INT32)"
        (stored,) = client.columns(client.query(sql)) or ((),)
        return len(stored) == len(means) and np.allclose(stored, means, rtol=1e-9, atol=0)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name, default in {"meters": METERS, "weeks": WEEKS, "nodes": NODES, "replication": 1, "seed": 1}.items():
        parser.add_argument(f"--{name}", type=int, default=default, metavar="N", help=f"default: {default:,}")
    parser.add_argument("--live-minutes", type=float, default=0, metavar="N", help="send rows in real time instead")
    options, began = parser.parse_args(), time.monotonic()
    data = Meters(options.meters, options.weeks, options.seed)
    with ExitStack() as stack:
        servers = [stack.enter_context(this_server(options.nodes, replication=options.replication)) for _ in range(2)]
        clients = [stack.enter_context(closing(TabletClient(server, data.database))) for server in servers]
        for client in clients:
            client.execute(TABLE)
        before = [cpu_ms(*server.pids) for server in servers]
        clients[1].execute(f"CREATE MATERIALIZED VIEW hourly AS {QUERY}")
        live, pids = None, [pid for server in servers for pid in server.pids]
        if options.live_minutes:
            live = LiveLoad(data, [stack.enter_context(closing(Session(server.ports[0]))) for server in servers])
            live.send(PRELOADED_S)
            clients[1].execute(REFRESH)
            settle(pids, 2)
            before = [cpu_ms(*server.pids) for server in servers]
            points = live.run(round(60 * options.live_minutes))
            clients[1].execute(REFRESH)
        else:
            points = load(data, clients)
            clients[1].execute(REFRESH, "FLUSH")
            settle(pids, 2)
        cpu_s = [(cpu_ms(*server.pids) - start) / 1_000 for server, start in zip(servers, before, strict=True)]
        peak_mb = [max(memory_mb(pid, peak=True) for pid in server.pids) for server in servers]
        wrong = wrong_weeks(clients[1], data) if live is None else [] if live.is_reflected(clients[1]) else [0]
    overhead = cpu_s[1] / cpu_s[0] - 1
    is_missed = (options.meters, options.weeks, options.nodes) == (METERS, WEEKS, NODES) and overhead > OVERHEAD_MAX
    print_heading(f"{points:,} points", "without view", "with view")
    print_row("server CPU, s", *cpu_s, missed=is_missed, note=f"{overhead:+.1%}; target {OVERHEAD_MAX:+.0%}")
    print_row("peak memory of a node, MB", *peak_mb)
    figures = {"cpu_s": cpu_s, "overhead": round(overhead, 3), "peak_mb": peak_mb, "wrong_weeks": wrong}
    return print_result("bench-rollup", began, {"ok": not (wrong or is_missed), **figures})


if __name__ == "__main__":
    sys.exit(main())
