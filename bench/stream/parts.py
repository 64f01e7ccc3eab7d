"""The parts of the benchmark that run on one node. Each starts with an empty one."""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from unittest.mock import patch

from bench.harness.launcher import Server, this_server
from bench.harness.measuring import Figures
from bench.harness.nodes import NODE_MEMORY_MB, chunk_sizes, finish_background_work, peak_mb
from bench.harness.report import print_heading, print_row
from bench.harness.resources import cpu_ms, profiling
from bench.stream.clients import Gateway, TableSession, means_query, repeating
from bench.stream.fleet import DAY_MS, HOUR_MS, MINUTE_MS, Fleet
from bench.stream.queries import measure_queries

FIELDS = 10
WINDOWS_MS = {"hourly": HOUR_MS, "daily": DAY_MS}
WINDOW_AGE = 0.75  # the share of its current window that has passed when a view is created
LAG_POLL_S = 2
MERGING_CORES_MIN = 0.5
SETTLING_TICKS_MAX = 180
QUIET_S = 10  # after a load; a shard that is being written never gets the flush and the merges of an idle one
METERS_START_MS = 1_741_219_200_000  # 6 March 2025, so that the four weeks include a clock change


@contextmanager
def fed_cluster(fleet: Fleet, options: argparse.Namespace, retry_s: float = 0) -> Iterator[tuple[Server, Gateway]]:
    with (
        this_server(checkout=options.checkout, node_memory_mb=NODE_MEMORY_MB) as server,
        closing(Gateway(server, fleet, retry_s)) as gateway,
    ):
        yield server, gateway


def fleet_since(minutes: float, options: argparse.Namespace) -> Fleet:
    start_ms = round(1_000 * time.time() - minutes * MINUTE_MS)
    return Fleet(options.devices, FIELDS, options.interval_ms, start_ms, options.seed)


def queries(options: argparse.Namespace) -> Figures:
    """Load the history, and query it without a FLUSH."""
    fleet = fleet_since(options.history_minutes, options)
    with fed_cluster(fleet, options) as (server, gateway):
        before_ms = cpu_ms(*server.pids)
        gateway.load(round(options.history_minutes * MINUTE_MS / fleet.interval_ms))
        load_ms = cpu_ms(*server.pids) - before_ms + finish_background_work(server, options.quiet_s or QUIET_S)
        load = {
            "us_per_row": 1_000 * load_ms / gateway.rows,
            "bytes_per_point": sum(chunk_sizes(server).values()) / gateway.rows / FIELDS,
            "peak_mb": peak_mb(server),
        }
        print_heading("history", "µs per row", "bytes per point", "peak MB")
        print_row("load", *load.values())
        costs = measure_queries(server, fleet, gateway.tick, options)
        gateway.check_table()
        return load | {"queries": costs}


def wait_for_merges(gateway: Gateway, pids: list[int]) -> None:
    """Keep the fleet's pace until the merges that a load has left behind have ended."""
    for _ in range(SETTLING_TICKS_MAX):
        began, before_ms = time.monotonic(), cpu_ms(*pids)
        gateway.keep_pace(0, with_late_rows=False)
        if cpu_ms(*pids) - before_ms < 1_000 * MERGING_CORES_MIN * (time.monotonic() - began):
            return
    raise TimeoutError("the nodes are still merging the history")


def views(options: argparse.Namespace) -> Figures:
    """Send rows at the fleet's pace to a node with each view, without and with late rows, and to a node without one.

    Merges make the cost of ingest vary widely between phases, so that of the second node is its mean over all of them.
    """
    fleet = fleet_since(options.history_minutes, options)
    figures: Figures = {}
    with (
        fed_cluster(fleet, options) as (server, gateway),
        fed_cluster(fleet, options) as (control, mirror),
        closing(TableSession(server)) as observer,
    ):

        @contextmanager
        def measured(phase: str, node: Server, sender: Gateway) -> Iterator[list[float]]:
            lags_s = [0.0]
            sender.slowest_s = 0
            with profiling(options.profile, node.pids[0], phase):
                began, before_ms = time.monotonic(), cpu_ms(*node.pids)
                yield lags_s
                cores = (cpu_ms(*node.pids) - before_ms) / 1_000 / (time.monotonic() - began)
            figures[phase] = {
                "cores": cores,
                "lag_s": max(lags_s),
                "slowest_s": sender.slowest_s,
                "peak_mb": peak_mb(node),
            }
            print_row(phase, *figures[phase].values())

        def measure(phase: str, *, with_late_rows: bool = False) -> None:
            with measured(phase, server, gateway) as lags_s:
                lags_s.append(observer.lag_s())
                with repeating(lambda: lags_s.append(observer.lag_s()), LAG_POLL_S):
                    gateway.keep_pace(options.phase_s, with_late_rows=with_late_rows)

        def measure_view(name: str) -> None:
            # The origin makes it late in the window, whatever the time of the run.
            origin_ms = round(1_000 * time.time() - WINDOW_AGE * WINDOWS_MS[name]) // MINUTE_MS * MINUTE_MS
            query = means_query(f"date_bin({WINDOWS_MS[name]}ms, time, {origin_ms})", fleet)
            gateway.create_view(name, query)
            gateway.catch_up()
            gateway.execute(f"REFRESH MATERIALIZED VIEW {name}")
            measure(name)
            measure(f"{name}_late", with_late_rows=True)
            gateway.check_view(name, query, [fleet.fields[0], fleet.fields[-1]])
            gateway.execute(f"DROP MATERIALIZED VIEW {name}")
            gateway.catch_up()

        gateway.mirror = mirror
        gateway.catch_up()
        wait_for_merges(gateway, [*server.pids, *control.pids])
        print_heading("at the fleet's pace", "cores", "largest lag, s", "slowest write, s", "peak MB")
        with measured("alone", control, mirror):
            for name in options.views:
                measure_view(name)
        gateway.check_table()
        mirror.check_table()
    return figures


def meters(options: argparse.Namespace) -> Figures:
    """Return the CPU times in ms of local days, and of one meter's changes under a view, on weeks of quarter hours."""
    fleet = Fleet(options.meters, 2, 15 * MINUTE_MS, METERS_START_MS, options.seed)
    day = f"time_bucket(1d, time, '{options.zone}')"
    query = f"SELECT {day} AS time, site, device, avg(f0) AS mean, max(f1) AS peak FROM t GROUP BY 1, 2, 3"
    figures: Figures = {}
    with patch.dict(os.environ, TZ=options.zone), fed_cluster(fleet, options) as (server, gateway):

        @contextmanager
        def measured(step: str) -> Iterator[None]:
            with profiling(options.profile, server.pids[0], step):
                before_ms = cpu_ms(*server.pids)
                yield
                figures[step] = cpu_ms(*server.pids) - before_ms
            print_row(step, figures[step])

        gateway.load(options.days * DAY_MS // fleet.interval_ms)
        gateway.execute("FLUSH")
        finish_background_work(server, options.quiet_s)
        gateway.execute(f"SELECT {day}, max(f0) FROM t WHERE site = 's01' GROUP BY 1")  # starts the query engine
        print_heading("meters", "ms")
        with measured("utc_days"):
            gateway.execute("SELECT site, date_bin(1d, time), avg(f0) FROM t GROUP BY 1, 2")
        with measured("local_days"):
            gateway.execute(f"SELECT site, {day}, avg(f1) FROM t GROUP BY 1, 2")

        with measured("first_fill"):
            gateway.create_view("daily", query)
        with measured("late_meter"):
            gateway.send(fleet.late_rows(gateway.tick, DAY_MS))
            gateway.execute("REFRESH MATERIALIZED VIEW daily")
        with measured("deleted_meter"):
            gateway.execute(f"DELETE FROM t WHERE device = '{fleet.tags['device'][fleet.size // 3]}'")
            gateway.execute("REFRESH MATERIALIZED VIEW daily")
        gateway.check_view("daily", query, ["mean", "peak"])
    return figures
