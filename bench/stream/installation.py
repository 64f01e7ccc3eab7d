"""Runs three replicas at the fleet's pace, with two views, alerts, late rows, panels, a backup and a killed leader."""

from __future__ import annotations

import argparse
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import count
from statistics import median

from bench.harness.http import metrics
from bench.harness.measuring import Figures
from bench.harness.nodes import chunk_sizes, nodetool, replicate
from bench.harness.processes import Processes
from bench.harness.report import print_heading, print_row
from bench.harness.resources import cpu_ms, memory_mb
from bench.stream.alerts import create_alerts, webhook
from bench.stream.clients import TableSession, means_query, repeating
from bench.stream.parts import FIELDS, LAG_POLL_S, fed_cluster, fleet_since, wait_for_merges
from bench.stream.queries import PANELS, query_text
from iotdb_cluster.cli.local_cluster.loopback import LoopbackNode

NODES = 3
RETRY_S = 120
OUTAGE_SHARE = 0.1  # of a period
PERIODS = ("steady", "backup", "killed_leader", "recovery", "end")  # of equal length
HEADINGS = {
    "cores": "cores",
    "lag_s": "largest lag, s",
    "memory_mb": "largest node, MB",
    "panel_ms": "median panel, ms",
    "slowest_s": "slowest write, s",
}


def _cancellations(*members: LoopbackNode) -> float:
    """Return the number of queries that some nodes have cancelled for lack of memory since their start."""
    return sum(metrics(member)["iotdb_query_memory_cancellations_total"] for member in members)


def _disturb(period: str, cluster: Processes, duration_s: float, earlier_cancellations: list[float]) -> None:
    if period == "backup":
        with tempfile.TemporaryDirectory(prefix="stream-") as directory:
            nodetool(cluster, "backup", "--repository", f"{directory}/repository")
    elif period == "killed_leader":  # that of the meta group, which has the views' states
        leads = [metrics(member)['iotdb_raft_leader{group="0"}'] for member in cluster.members]
        leader = leads.index(1) + 1
        earlier_cancellations.append(_cancellations(cluster.member(leader)))
        cluster.kill(leader)
        time.sleep(OUTAGE_SHARE * duration_s)
        cluster.launch(leader)
        cluster.wait_for(leader)


class _NodeSamples:
    """The CPU time and the largest resident memory of the nodes since its creation, across restarts."""

    def __init__(self, cluster: Processes) -> None:
        self._cluster = cluster
        self._cpu_ms: dict[int, float] = {}
        self.memory_mb = 0.0
        self.sample()
        self._first_ms = sum(self._cpu_ms.values())
        self._began = time.monotonic()

    def sample(self) -> None:
        for pid in filter(None, map(self._cluster.pid, range(1, NODES + 1))):
            with suppress(OSError, ValueError):  # it has just been killed
                self._cpu_ms[pid] = cpu_ms(pid)
                self.memory_mb = max(self.memory_mb, memory_mb(pid))

    def cores(self) -> float:
        self.sample()
        return (sum(self._cpu_ms.values()) - self._first_ms) / 1_000 / (time.monotonic() - self._began)


def installation(options: argparse.Namespace) -> Figures:
    """Return the figures of each period. Raises WrongResult if a row is lost or a view is wrong."""
    fleet = fleet_since(60 * options.installation_hours, options)
    views = {"hourly": means_query("date_bin(1h, time)", fleet), "daily": means_query("date_bin(1d, time)", fleet)}
    duration_s = 60 * options.installation_minutes / len(PERIODS)
    runs = count()
    earlier_cancellations: list[float] = []  # of the killed node
    with (
        webhook() as (url, _),
        fed_cluster(fleet, options, RETRY_S) as (server, gateway),
        closing(TableSession(server, RETRY_S)) as observer,
        closing(TableSession(server, RETRY_S)) as dashboard,
        ThreadPoolExecutor(1) as operator,
    ):

        def panel_ms() -> float:
            run, began = next(runs), time.monotonic()
            dashboard.execute(query_text(PANELS[run % len(PANELS)], fleet, gateway.tick, run))
            return 1_000 * (time.monotonic() - began)

        def measure(period: str) -> Figures:
            nodes, lags_s, panels_ms = _NodeSamples(server.processes), [observer.lag_s()], [panel_ms()]
            gateway.slowest_s = 0
            with (
                repeating(nodes.sample, 1),
                repeating(lambda: lags_s.append(observer.lag_s()), LAG_POLL_S),
                repeating(lambda: panels_ms.append(panel_ms()), 1),
            ):
                disturbance = operator.submit(_disturb, period, server.processes, duration_s, earlier_cancellations)
                gateway.keep_pace(duration_s, with_late_rows=True)
                gateway.keep_pace_during(disturbance.result, with_late_rows=True)
            cells = nodes.cores(), max(lags_s), nodes.memory_mb, median(panels_ms), gateway.slowest_s
            print_row(period, *cells)
            return dict(zip(HEADINGS, cells, strict=True))

        def prepare() -> None:
            for name, query in views.items():
                observer.create_view(name, query)
            for name in create_alerts(observer, fleet.interval_ms, url):
                observer.execute(f"REFRESH ALERT {name}")
            replicate(server.processes, NODES)  # this takes far less time than three nodes need to store the rows
            for name in views:
                observer.execute(f"REFRESH MATERIALIZED VIEW {name}")

        # The fleet never pauses, so that the files are those of an installation that has run all the time.
        gateway.catch_up()
        wait_for_merges(gateway, server.pids)
        gateway.keep_pace_during(prepare)
        gateway.catch_up()
        print_heading("installation", *HEADINGS.values())
        figures = {period: measure(period) for period in PERIODS}
        cancelled = sum(earlier_cancellations) + _cancellations(*server.processes.members)

        gateway.check_table()
        for name, query in views.items():
            gateway.check_view(name, query, [fleet.fields[0], fleet.fields[-1]])
        bytes_per_point = sum(chunk_sizes(server).values()) / gateway.rows / FIELDS
        totals = {"rows": gateway.rows, "repeated_calls": gateway.retries, "cancelled_queries": cancelled}
        return figures | totals | {"bytes_per_point": bytes_per_point}
