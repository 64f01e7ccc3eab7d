"""Measures what alerts cost a fleet, and how a receiver hears of a failure of a tenth of its devices."""

from __future__ import annotations

import argparse
import json
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import numpy as np

from bench.harness.measuring import Figures, WrongResult
from bench.harness.nodes import peak_mb
from bench.harness.report import print_heading, print_row
from bench.harness.resources import cpu_ms, profiling
from bench.stream.clients import Gateway, TableSession
from bench.stream.parts import fed_cluster, fleet_since, wait_for_merges

FAILURE_DELAY_TICKS = 3
FAILED_VALUE = 500.0
FAILURE_TICKS_MAX = 60


def create_alerts(session: TableSession, interval_ms: int, url: str) -> list[str]:
    """Create five alerts on values and one on silence, and return their names. Each has some open episodes."""
    conditions = {
        "high": f"f0 > 74 FOR {30 * interval_ms}ms",
        "low": f"f1 < -3.5 FOR {12 * interval_ms}ms UNTIL f1 > -2.5",
        "above_own_limit": f"f2 > max_f2 FOR {30 * interval_ms}ms",
        "out_of_range": f"f3 NOT BETWEEN -4 AND 74.5 FOR {FAILURE_DELAY_TICKS * interval_ms}ms",
        "both": f"f4 > 66 AND f5 < 4 FOR {30 * interval_ms}ms",
        "silent": f"SILENT(f6) FOR {60 * interval_ms}ms",
    }
    session.execute("ALTER TABLE t ADD COLUMN max_f2 ATTRIBUTE")
    session.execute("UPDATE t SET max_f2 = CASE WHEN site < 's50' THEN '74' ELSE '74.5' END")
    session.execute(f"CREATE RECEIVER hook URL '{url}'")
    for name, condition in conditions.items():
        session.execute(f"CREATE ALERT {name} ON t WHEN {condition} NOTIFY hook")
    return list(conditions)


@contextmanager
def webhook() -> Iterator[tuple[str, list[tuple[float, Any]]]]:
    """Yield the URL of a webhook on loopback, and the list to which it adds the time and body of each message."""
    messages: list[tuple[float, Any]] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            messages.append((time.time(), json.loads(self.rfile.read(int(self.headers["Content-Length"])))))
            self.send_response(204)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            """Print nothing."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/", messages
        finally:
            server.shutdown()


def _fail_a_tenth(gateway: Gateway, messages: list[tuple[float, Any]]) -> Figures:
    """Let a tenth of the devices send a wrong value, until the receiver has heard of all of them."""
    fleet, first_message = gateway.fleet, len(messages)
    due_s = np.full(fleet.size // 10, np.inf)  # when each one's delay is complete
    told: dict[int, float] = {}
    message_count = 0
    for tick in range(FAILURE_TICKS_MAX):
        for rows in gateway.calls(1):
            has_failed = rows.devices < len(due_s)
            time.sleep(max(0, rows.times[-1] / 1_000 - time.time()))
            gateway.send(
                replace(rows, values=rows.values | {"f3": np.where(has_failed, FAILED_VALUE, rows.values["f3"])})
            )
            if not tick:
                due_s[rows.devices[has_failed]] = (
                    rows.times[has_failed] + FAILURE_DELAY_TICKS * fleet.interval_ms
                ) / 1_000
        for arrived_s, body in messages[first_message:]:
            failed = [episode for episode in body.get("episodes", ()) if episode["worst"] == FAILED_VALUE]
            told |= {int(episode["tags"]["device"][1:]): arrived_s for episode in failed if episode["state"] == "open"}
            message_count += bool(failed)
            first_message += 1
        # Silent devices send no wrong value, and a few others were out of range before.
        if len(told) >= 0.97 * np.isfinite(due_s).sum() and tick > 2 * FAILURE_DELAY_TICKS:
            break
    else:
        raise WrongResult(f"the receiver has heard of only {len(told)} of {len(due_s)} failed devices")
    delays_s = [arrived_s - due_s[device] for device, arrived_s in told.items() if np.isfinite(due_s[device])]
    return {"failed_devices": len(told), "messages": message_count, "delay_s": max(delays_s)}


def _check_episodes(session: TableSession, names: list[str], messages: list[tuple[float, Any]]) -> int:
    """Raise WrongResult unless the receiver knows of about as many open episodes as there are. Return their number."""
    latest = {episode["id"]: episode["state"] for _, body in messages for episode in body.get("episodes", ())}
    counts = [session.numbers(f"SELECT count(*) AS n, count(end_time) AS e FROM {name}").ravel() for name in names]
    open_count = int(sum(total - ended for total, ended in counts))
    told_count = sum(state == "open" for state in latest.values())
    if abs(told_count - open_count) > 0.1 * open_count + 5:  # some are on their way
        raise WrongResult(f"{open_count} episodes are open, but the receiver knows of {told_count}")
    return open_count


def alerts(options: argparse.Namespace) -> Figures:
    """Send the same rows to a node with six alerts and to one without. The alerts first evaluate the history."""
    fleet = fleet_since(options.history_minutes, options)
    with (
        webhook() as (url, messages),
        fed_cluster(fleet, options) as (server, gateway),
        fed_cluster(fleet, options) as (control, mirror),
        closing(TableSession(server)) as observer,
    ):
        gateway.mirror = mirror
        gateway.catch_up()
        wait_for_merges(gateway, [*server.pids, *control.pids])
        names: list[str] = []

        def prepare() -> None:
            names.extend(create_alerts(observer, fleet.interval_ms, url))
            for name in names:
                observer.execute(f"REFRESH ALERT {name}")

        with profiling(options.profile, server.pids[0], "history"):
            before_ms = cpu_ms(*server.pids)
            gateway.keep_pace_during(prepare)
            history_s = (cpu_ms(*server.pids) - before_ms) / 1_000
        gateway.catch_up()
        gateway.keep_pace(options.phase_s / 8, with_late_rows=False)
        gateway.slowest_s = 0
        with profiling(options.profile, server.pids[0], "alerts"):
            began, all_before_ms = time.monotonic(), [cpu_ms(*node.pids) for node in (server, control)]
            gateway.keep_pace(options.phase_s, with_late_rows=False)
            elapsed_ms = 1_000 * (time.monotonic() - began)
            used_ms = [cpu_ms(*node.pids) - ms for node, ms in zip((server, control), all_before_ms, strict=True)]
        figures = {
            "cores": used_ms[0] / elapsed_ms,
            "cores_alone": used_ms[1] / elapsed_ms,
            "open_episodes": _check_episodes(observer, names, messages),
            "history_s": history_s,
        }
        print_heading("six alerts", "cores", "without", "open episodes", "history, CPU s")
        print_row("alerts", *figures.values())
        with profiling(options.profile, server.pids[0], "failure"):
            failure = _fail_a_tenth(gateway, messages) | {"slowest_s": gateway.slowest_s, "peak_mb": peak_mb(server)}
        print_heading("a tenth fails", "devices", "messages", "longest delay, s", "slowest write, s", "peak MB")
        print_row("failure", *failure.values())
    return figures | failure
