"""Measures alerts where they are most costly: long histories, many of them, and millions of episodes.

Each part starts an empty node of 1 GiB. The last line is JSON. Exits with 1 if a request fails, a result is wrong or,
at full size, a target is missed.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import numpy as np

from bench.harness.launcher import FAILURES, Server
from bench.harness.measuring import Figures, WrongResult
from bench.harness.nodes import NODE_MEMORY_MB, finish_background_work, peak_mb
from bench.harness.report import print_heading, print_result, print_row
from bench.harness.resources import cpu_ms, profiling
from bench.stream.alerts import create_alerts, webhook
from bench.stream.clients import Gateway, TableSession
from bench.stream.fleet import CALL_ROWS, DAY_MS, MINUTE_MS, Fleet, Rows
from bench.stream.parts import FIELDS, fed_cluster

type Results = dict[str, tuple[float, float]]
"""Each figure by its name, with its target."""

QUIET_S = 3  # after a load
DEVICES = 1_000
FLEET_DEVICES, FLEET_INTERVAL_MS, FLEET_TICKS = 100_000, 10_000, 630
RUNNING_SHARE = 0.7  # of a compressor's cycle
CYCLE_MINUTES = 10, 30
HISTORY_FACTOR = 10
ALERTS_OF_ONE_TABLE = 120
SETTLING_S = 90  # a new alert rests once its first writes are certain, and it has counted its devices again
IDLE_S = 60
FILLING_ALERTS = 20
MESSAGES = 4
MESSAGE_S_MAX = 600
EPISODES = 4_000_000


def _scaled(number: float, options: argparse.Namespace) -> int:
    return max(2, round(number * options.scale))


@contextmanager
def _loaded(
    options: argparse.Namespace, interval_ms: int, ticks: int, value: Callable[[np.ndarray, np.ndarray], np.ndarray]
) -> Iterator[tuple[Server, Gateway]]:
    """Yield a node whose table has one field, with the `value` of each tick and device up to the present."""
    fleet = Fleet(_scaled(DEVICES, options), 1, interval_ms, round(1_000 * time.time()) - ticks * interval_ms, 1)
    with fed_cluster(fleet, options) as (server, gateway):
        for first in range(0, ticks * fleet.size, CALL_ROWS):
            tick, devices = np.divmod(np.arange(first, min(first + CALL_ROWS, ticks * fleet.size)), fleet.size)
            gateway.send(Rows(devices, fleet.start_ms + tick * interval_ms, {"f0": value(tick, devices).astype(float)}))
        _settle(server, gateway)
        yield server, gateway


def _settle(server: Server, gateway: Gateway) -> None:
    gateway.execute("FLUSH")
    gateway.execute("SELECT avg(f0 * f0) FROM t WHERE device = 'm000000'")  # starts the query engine
    finish_background_work(server, QUIET_S)


def _is_running(minutes: np.ndarray, devices: np.ndarray) -> np.ndarray:
    """Return whether each compressor runs. None does for an hour."""
    rng = np.random.default_rng(1)
    periods, phases = rng.uniform(*CYCLE_MINUTES, DEVICES), rng.random(DEVICES)
    return (minutes / periods[devices] + phases[devices]) % 1 < RUNNING_SHARE


def _cpu_s(options: argparse.Namespace, server: Server, phase: str, work: Callable[[], object]) -> float:
    with profiling(options.profile, server.pids[0], phase):
        before_ms = cpu_ms(*server.pids)
        work()
        return (cpu_ms(*server.pids) - before_ms) / 1_000


def _fill_s(options: argparse.Namespace, server: Server, session: TableSession, condition: str, count: int) -> float:
    """Return the CPU time of a new alert's first evaluation. Raises WrongResult unless it finds so many episodes."""
    statements = f"CREATE ALERT a ON t WHEN {condition}", "REFRESH ALERT a"
    used_s = _cpu_s(options, server, "fill", lambda: list(map(session.execute, statements)))
    if (found := session.numbers("SELECT count(end_time) AS n FROM a").item()) != count:
        raise WrongResult(f"{condition} has {found} closed episodes instead of {count}")
    return used_s


def first(options: argparse.Namespace) -> Results:
    """Evaluate the six alerts of the live fleet on its history, while no rows arrive."""
    start_ms = round(1_000 * time.time()) - FLEET_TICKS * FLEET_INTERVAL_MS
    fleet = Fleet(_scaled(FLEET_DEVICES, options), FIELDS, FLEET_INTERVAL_MS, start_ms, 1)
    with webhook() as (url, _), fed_cluster(fleet, options) as (server, gateway):
        gateway.catch_up()
        _settle(server, gateway)
        gateway.catch_up()

        def evaluate() -> None:
            for name in create_alerts(gateway, fleet.interval_ms, url):
                gateway.execute(f"REFRESH ALERT {name}")

        return {"first evaluation of six alerts, CPU s": (_cpu_s(options, server, "first", evaluate), 20)}


def history(options: argparse.Namespace) -> Results:
    """Evaluate one day and ten days of compressors that meet the condition most of the time."""
    used_s = []
    for days in (1, HISTORY_FACTOR):
        with _loaded(options, MINUTE_MS, days * DAY_MS // MINUTE_MS, _is_running) as (server, gateway):
            used_s.append(_fill_s(options, server, gateway, "f0 > 0 FOR 1h", 0))
            print_row(f"history of {days}d, CPU s", used_s[-1])
    return {"ten times the history, to its CPU time": (used_s[1] / used_s[0], 12)}


def idle(options: argparse.Namespace) -> Results:
    """Compare two nodes at the same time. One has many alerts, and neither gets rows."""
    with (
        _loaded(options, MINUTE_MS, 3, _is_running) as (server, gateway),
        _loaded(options, MINUTE_MS, 3, _is_running) as (control, _),
    ):
        for number in range(_scaled(ALERTS_OF_ONE_TABLE, options)):
            gateway.execute(f"CREATE ALERT a{number} ON t WHEN f0 > {100 + number} FOR 1m")
        time.sleep(_scaled(SETTLING_S, options))
        duration_s, before_ms = _scaled(IDLE_S, options), cpu_ms(*control.pids)
        used_s = _cpu_s(options, server, "idle", lambda: time.sleep(duration_s))
        alone_s = (cpu_ms(*control.pids) - before_ms) / 1_000
        print_row("cores with and without alerts", used_s / duration_s, alone_s / duration_s)
        return {"alerts without new rows, to an idle node": (used_s / alone_s, 1.5)}


def delay(options: argparse.Namespace) -> Results:
    """Send wrong readings to a small table while new alerts evaluate ten days of another."""
    with (
        webhook() as (url, messages),
        _loaded(options, MINUTE_MS, HISTORY_FACTOR * DAY_MS // MINUTE_MS, _is_running) as (server, gateway),
    ):
        gateway.execute("CREATE TABLE rooms (room TAG, temp DOUBLE)")
        gateway.execute(f"CREATE RECEIVER hook URL '{url}'")
        gateway.execute("CREATE ALERT fire ON rooms WHEN temp > 90 NOTIFY hook")

        def create(number: int) -> None:
            with closing(TableSession(server)) as session:
                session.execute(f"CREATE ALERT a{number} ON t WHEN f0 > 0 FOR {60 + 10 * number}m")

        with ThreadPoolExecutor(FILLING_ALERTS) as pool:
            list(pool.map(create, range(_scaled(FILLING_ALERTS, options))))
        delays_s = []
        for number in range(_scaled(MESSAGES, options)):
            sent_s = time.time()
            gateway.execute(f"INSERT INTO rooms VALUES (now(), 'r{number}', 99)")
            while len(messages) <= number:
                if time.time() > sent_s + MESSAGE_S_MAX:
                    raise WrongResult(f"no message has arrived within {MESSAGE_S_MAX} s")
                time.sleep(0.1)
            delays_s.append(messages[number][0] - sent_s)
        filling = gateway.numbers("SELECT count(*) AS n FROM information_schema.alerts WHERE state <> 'CURRENT'")
        print_row("alerts that still fill", filling.item())
        return {"longest delay of a message during fills, s": (max(delays_s), 30)}


def episodes(options: argparse.Namespace) -> Results:
    """Preview and store the episodes of devices that flap at every reading."""
    ticks = 2 * _scaled(EPISODES // DEVICES, options)
    with _loaded(options, FLEET_INTERVAL_MS, ticks, lambda tick, _: tick % 2 == 0) as (server, gateway):
        count, began = ticks // 2 * gateway.fleet.size, time.monotonic()
        try:
            previewed = len(next(iter(gateway.execute("PREVIEW ALERT ON t WHEN f0 > 0").decode()[1].values())))
        except FAILURES as error:
            if "episodes" not in str(error):
                raise
        else:
            if previewed != count:
                raise WrongResult(f"the preview has {previewed} of {count} episodes")
        preview_s = time.monotonic() - began
        print_row(f"{count:,} episodes, CPU s", _fill_s(options, server, gateway, "f0 > 0", count))
        return {"refusing a preview, s": (preview_s, 5), "peak MB with the episodes": (peak_mb(server), NODE_MEMORY_MB)}


PARTS = {part.__name__: part for part in (first, history, idle, delay, episodes)}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    add("--scale", type=float, default=1, help="of devices, alerts and waits; a smaller one enforces no target")
    add("--checkout", type=Path, metavar="DIR", help="run the server of another source tree")
    add("--profile", metavar="COMMAND", help="run this during each measurement, with {pid} and {phase} replaced")
    options = parser.parse_args()
    if not 0 < options.scale <= 1:
        parser.error("--scale must be above 0, and at most 1")
    began, problems = time.monotonic(), []
    results: Results = {}
    for name in options.parts:
        try:
            results |= PARTS[name](options)
        except (*FAILURES, WrongResult) as error:
            problems.append(f"{name}: {error}")
            print(problems[-1], file=sys.stderr)

    print_heading("targets" if options.scale == 1 else "targets (not enforced in this run)", "measured", "target")
    missed = [name for name, (figure, target) in results.items() if figure > target]
    for name, (figure, target) in results.items():
        print_row(name, figure, target, missed=name in missed)
    figures: Figures = {name: figure for name, (figure, _) in results.items()}
    outcome = {"ok": not problems and not (missed and options.scale == 1), "problems": problems, "missed": missed}
    return print_result("bench-alerts", began, outcome | {"scale": options.scale, "figures": figures})


if __name__ == "__main__":
    sys.exit(main())
