"""Measures the server CPU time and latency of dashboard panels while meters write, and checks results with DuckDB.

Parts, each on a new server:
  rest       all phases on one node, over REST
  questdb    the same on QuestDB; runs by default if QUESTDB_JAR is set
  postgres   `saturated` through the PostgreSQL port
  nodes      `saturated` on three nodes
  history    `current` with ten times the history
  unflushed  `current` after --unflushed-minutes of writes without a flush

The last line is JSON. Exits with 1 if a request fails, a result is wrong or, at the default sizes, a target is missed.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, aclosing, closing
from pathlib import Path

from bench.harness.launcher import Server, this_server
from bench.harness.peers import free_port, questdb
from bench.harness.report import print_heading, print_result, print_row
from bench.harness.resources import profiling
from bench.history.clients import LineProtocolClient, QuestDbClient, TabletClient
from bench.history.run import settle
from bench.live.clients import DATABASE, PostgresPanels, QuestDbPanels, RestPanels
from bench.live.traffic import PHASES, Phase, Traffic
from bench.live.workload import GATEWAYS, TABLE, Readings

PARTS = {
    "rest": list(PHASES),
    "questdb": list(PHASES),
    "postgres": ["saturated"],
    "nodes": ["saturated"],
    "history": ["current"],
    "unflushed": ["current"],
}
SIZES = {"meters": 1_200, "weeks": 8, "seconds": 8, "unflushed_minutes": 20}
TARGETS = (  # phase, figure, part, the part that it is compared with, the highest ratio
    ("saturated", "cpu_ms", "rest", "questdb", 1.5),
    ("saturated", "cpu_ms", "postgres", "rest", 1.2),
    ("saturated", "cpu_ms", "nodes", "rest", 1.5),
    ("current", "cpu_ms", "history", "rest", 1.5),
    ("current", "cpu_ms", "unflushed", "rest", 1.5),
    ("with_reports", "panel_p99_ms", "rest", "questdb", 0.25),
    ("with_reports", "write_p99_ms", "rest", "questdb", 0.25),
)
PRINTED_FIGURES = ("cpu_ms", "panels_per_s", "cores", "panel_p99_ms", "write_p99_ms")
WRITTEN_AHEAD_S = 30  # so that short runs also read unflushed rows
PartFigures = dict[str, dict[str, float]]  # by phase


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    has_questdb = bool(os.environ.get("QUESTDB_JAR"))
    add("--parts", nargs="+", choices=PARTS, default=[part for part in PARTS if has_questdb or part != "questdb"])
    add("--phases", nargs="+", choices=PHASES, help="run these phases in every part")
    for name, default in SIZES.items():
        add(f"--{name.replace('_', '-')}", type=int, default=default, metavar="N", help=f"default: {default:,}")
    add("--seed", type=int, default=1)
    add("--checkout", type=Path, metavar="DIR", help="run the server of another source tree")
    add("--profile", metavar="COMMAND", help="run this during each phase, with {pid} and {phase} replaced")
    options = parser.parse_args()
    if options.meters < GATEWAYS or any(getattr(options, name) < 1 for name in SIZES):
        parser.error(f"sizes must be positive, with at least {GATEWAYS} meters")
    if "questdb" in options.parts and not has_questdb:
        parser.error("set QUESTDB_JAR to the path of QuestDB's jar")
    return options


def start_server(part: str, checkout: Path | None) -> AbstractContextManager[Server]:
    if part == "questdb":
        return questdb(os.environ["QUESTDB_JAR"])
    settings = {
        "postgres": {"enable_postgres_port": "true", "postgres_port": free_port()},
        "unflushed": {"memtable_size_threshold": 1 << 30, "memtable_memory_mb": 2_048},
    }
    return this_server(3 if part == "nodes" else 1, checkout=checkout, **settings.get(part, {}))


def load_history(server: Server, readings: Readings, days: int) -> None:
    """Create the table with line protocol, as a collector does, and load the other days in the fastest way."""
    creator, loader = (LineProtocolClient, TabletClient) if server.cluster else (QuestDbClient, QuestDbClient)
    history = readings.history(days)
    with closing(creator(server, DATABASE)) as client:
        client.write({TABLE: next(history)})
    with closing(loader(server, DATABASE)) as client:
        for rows in history:
            client.write({TABLE: rows})
        client.finish_load(())
    settle(server.pids, 2)


async def run_phases(
    part: str, server: Server, readings: Readings, options: argparse.Namespace
) -> tuple[PartFigures, Traffic]:
    figures = {}
    client = {"questdb": QuestDbPanels, "postgres": PostgresPanels}.get(part, RestPanels)(server)
    async with aclosing(client):
        traffic = Traffic(client, server.pids, readings)
        await traffic.write_ahead(60 * options.unflushed_minutes if part == "unflushed" else WRITTEN_AHEAD_S)
        await asyncio.sleep(client.visibility_delay_ms / 1_000)
        for duration_s in (0, options.seconds * (2.5 if part == "questdb" else 0.4)):  # imports, then caches or the JIT
            await traffic.measure(Phase(panel_clients=3), duration_s)
        for name in options.phases or PARTS[part]:
            with profiling(options.profile, server.pids[0], f"{part}-{name}"):
                figures[name] = await traffic.measure(PHASES[name], options.seconds * PHASES[name].duration_share)
            print_row(name, *map(figures[name].get, PRINTED_FIGURES))
    return figures, traffic


def targets(parts: dict[str, PartFigures]) -> Iterator[tuple[str, float, float]]:
    """Yield the name, measured ratio and limit of each target whose parts have run."""
    for phase, figure, part, base, limit in TARGETS:
        if all(phase in parts.get(name, ()) for name in (part, base)):
            yield f"{phase} {figure}: {part} / {base}", parts[part][phase][figure] / parts[base][phase][figure], limit


def main() -> int:
    options = parse_options()
    began = time.monotonic()
    readings = Readings(options.meters, options.seed)
    parts = {}
    problems = []
    for part in options.parts:
        days = 7 * options.weeks * (10 if part == "history" else 1)
        print_heading(part, *PRINTED_FIGURES)
        with start_server(part, options.checkout) as server:
            load_history(server, readings, days)
            parts[part], traffic = asyncio.run(run_phases(part, server, readings, options))
        for problem in traffic.wrong_results(days):
            problems.append(f"{part}: {problem}")
            print(f"  WRONG {problem}", flush=True)
    sizes = {name: getattr(options, name) for name in SIZES}
    print_heading("targets" if sizes == SIZES else "targets (not enforced in this run)", "measured", "target")
    for name, ratio, limit in targets(parts):
        print_row(name, ratio, limit, missed=ratio > limit)
    missed = [name for name, ratio, limit in targets(parts) if ratio > limit]
    outcome = {"ok": not problems and not (missed and sizes == SIZES), "problems": problems, "missed": missed}
    source = {"checkout": str(options.checkout), "commit": None} if options.checkout else {}
    return print_result("bench-live", began, outcome | source | {"sizes": sizes, "seed": options.seed, "parts": parts})


if __name__ == "__main__":
    sys.exit(main())
