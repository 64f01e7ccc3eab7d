"""Measures what scheduled backups cost a fleet, and what a restore lacks after the loss of the node."""

from __future__ import annotations

import argparse
import tempfile
import time
from contextlib import ExitStack, closing

from bench.harness.launcher import this_server
from bench.harness.measuring import Figures, WrongResult
from bench.harness.nodes import NODE_MEMORY_MB, nodetool, peak_mb
from bench.harness.report import print_heading, print_row
from bench.harness.resources import cpu_ms, profiling
from bench.stream.clients import TableSession
from bench.stream.parts import fed_cluster, fleet_since, wait_for_merges

INTERVALS = 2  # that are measured
KEPT_SNAPSHOTS = 576  # the default 48 hours, at five minutes


def backups(options: argparse.Namespace) -> Figures:
    """Send the same rows to a node with a backup schedule and to one without. Then kill the first, and restore it.

    The first backup copies the whole history, and is not measured. The node is killed just before a backup is due.
    """
    fleet = fleet_since(options.history_minutes, options)
    interval_s = options.backup_interval_s
    with tempfile.TemporaryDirectory(prefix="repository-") as repository:
        with ExitStack() as stack:
            server, gateway = stack.enter_context(fed_cluster(fleet, options))
            control, gateway.mirror = stack.enter_context(fed_cluster(fleet, options))
            gateway.catch_up()
            wait_for_merges(gateway, [*server.pids, *control.pids])
            nodetool(server.processes, "backup", "--repository", repository)
            gateway.catch_up()
            with profiling(options.profile, server.pids[0], "backups"):
                began, before_ms = time.monotonic(), [cpu_ms(*node.pids) for node in (server, control)]
                schedule = "--every", f"{interval_s}s", "--keep-within", f"{KEPT_SNAPSHOTS * interval_s}s"
                nodetool(server.processes, "set-schedule", "--repository", repository, *schedule)
                gateway.keep_pace(INTERVALS * interval_s - 2 * fleet.interval_ms / 1_000, with_late_rows=False)
                elapsed_ms = 1_000 * (time.monotonic() - began)
                used_ms = [cpu_ms(*node.pids) - ms for node, ms in zip((server, control), before_ms, strict=True)]
            figures = {
                "cores": used_ms[0] / elapsed_ms,
                "cores_alone": used_ms[1] / elapsed_ms,
                "slowest_s": gateway.slowest_s,
                "peak_mb": peak_mb(server),
            }
            server.processes.kill(1)
        with this_server(node_memory_mb=NODE_MEMORY_MB) as replacement:
            nodetool(replacement.processes, "restore", "--repository", repository)
            with closing(TableSession(replacement)) as session:
                ((restored_rows,),) = session.numbers("SELECT count(*) AS n FROM t")
    if restored_rows > gateway.rows:
        raise WrongResult(f"the restored table has {restored_rows:.0f} rows, but only {gateway.rows} were sent")
    figures["lost_s"] = float(1 - restored_rows / gateway.rows) * gateway.tick * fleet.interval_ms / 1_000
    print_heading(f"a backup every {interval_s} s", "cores", "without", "slowest write, s", "peak MB", "lost, s")
    print_row("backups", *figures.values())
    return figures | {"interval_s": interval_s}
