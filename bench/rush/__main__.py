"""Measures what a cluster still gets done when more requests arrive than it can serve.

Each part runs a light load, which shows the capacity, and then a heavy one of the same requests:
  wall       screens refresh a costly panel, and give up after 30 s, as Grafana does
  backlog    gateways deliver buffered rows, and give up after 5 s, as Telegraf does
  reconnect  MQTT devices return at once, each with a queue of messages

The last line is JSON. Exits with 1 if acknowledged rows are missing, a node logs an error or, at the default sizes, a
target is missed.
"""

from __future__ import annotations

import argparse
import asyncio
import resource
import socket
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, aclosing
from pathlib import Path
from typing import NamedTuple

import uvloop

from bench.harness.launcher import SHIPPED_SETTINGS
from bench.harness.mqtt import configure_mqtt_port
from bench.harness.processes import Processes
from bench.harness.report import finish_run, print_heading, print_row
from bench.harness.resources import profiling
from bench.rush.clients import WebClient
from bench.rush.traffic import CHEAP_SQL, COSTLY_SQL, Traffic

PARTS = ("wall", "backlog", "reconnect")
SAME_WORK_PARTS = ("wall", "backlog")  # the heavy load of `reconnect` also logs in and creates far more devices
SIZES = {"nodes": 3, "seconds": 40, "history": 3_000_000, "screens": 150, "gateways": 200, "devices": 3_000}
SETTINGS = {"node_memory_mb": 1_024, "enable_mqtt_service": "true"}
LIGHT_DEVICES_PER_NODE = 20
WARM_UP_SHARE = 1 / 8  # of the duration of a load
SPARE_FILES = 1_000
PANEL_RATIO_MAX = 3
THROUGHPUT_RATIO_MIN = 0.9
PRINTED_FIGURES = ("per_s", "failed", "panel_ms", "other_panel_ms", "write_ms", "elections")
PartFigures = dict[str, dict[str, float]]  # by load, which is `light` or `heavy`


class Target(NamedTuple):
    """A measured figure beside its limit."""

    name: str
    measured: float
    limit: float
    is_missed: bool


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--margin", type=float, default=1, help="the factor by which the throughput may miss its target")
    add("--parts", nargs="+", choices=PARTS, default=PARTS)
    for name, default in SIZES.items():
        add(f"--{name}", type=int, default=default, metavar="N", help=f"default: {default:,}")
    add("--cheap-sql", default=CHEAP_SQL, metavar="SQL", help="the cheap panel; {device} is replaced")
    add("--costly-sql", default=COSTLY_SQL, metavar="SQL", help="the costly panel; {number} is replaced by 0 to 10")
    add("--seed", type=int, default=1)
    add("--checkout", type=Path, metavar="DIR", help="run the server of another source tree")
    add("--profile", metavar="COMMAND", help="run this during each load, with {pid} and {phase} replaced")
    add("--keep", action="store_true", help="keep data and logs even if the run passes")
    options = parser.parse_args()
    if any(getattr(options, name) < 1 for name in SIZES):
        parser.error("sizes must be positive")
    files = options.screens + options.gateways + options.devices + SPARE_FILES
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= hard < files:
        parser.error(f"these clients need {files} open files, but the limit is {hard} (ulimit -Hn)")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(files, soft), hard))
    return options


async def run_part(part: str, traffic: Traffic, pid: int, options: argparse.Namespace) -> PartFigures:
    load, light, heavy = {
        "wall": (traffic.wall, options.nodes, options.screens),
        "backlog": (traffic.backlog, options.nodes, options.gateways),
        "reconnect": (traffic.reconnect, LIGHT_DEVICES_PER_NODE * options.nodes, options.devices),
    }[part]
    figures = {}
    for name, clients in ("light", light), ("heavy", heavy):
        with profiling(options.profile, pid, f"{part}-{name}"):
            figures[name] = await traffic.measure(load, clients, options.seconds)
        print_row(f"{part}, {clients:,} clients", *map(figures[name].get, PRINTED_FIGURES))
    return figures


async def run(
    cluster: Processes, mqtt_ports: Sequence[int], options: argparse.Namespace
) -> tuple[dict[str, PartFigures], int, list[str]]:
    """Return the figures of each part, the number of elections since the set-up, and the rows that are missing."""
    async with aclosing(WebClient([member.web_port for member in cluster.members])) as web:
        traffic = Traffic(web, mqtt_ports, cluster.pids, options)
        await traffic.set_up()
        async with traffic.steady_requests():
            await asyncio.sleep(WARM_UP_SHARE * options.seconds)
            terms = await traffic.terms()
            print_heading("load", *PRINTED_FIGURES)
            parts = {part: await run_part(part, traffic, cluster.pids[0], options) for part in options.parts}
        return parts, await traffic.terms() - terms, await traffic.lost_rows()


def targets(parts: dict[str, PartFigures], elections: int, margin: float = 1) -> Iterator[Target]:
    """Yield the targets of the parts that have run. That of the throughput is lowered by the factor `margin`."""
    if "wall" in parts:
        ratio = parts["wall"]["heavy"]["panel_ms"] / parts["wall"]["heavy"]["other_panel_ms"]
        yield Target("wall: cheap panel, same / other account", ratio, PANEL_RATIO_MAX, ratio > PANEL_RATIO_MAX)
    for part in filter(parts.__contains__, SAME_WORK_PARTS):
        figures = parts[part]
        ratio = figures["heavy"]["per_s"] / figures["light"]["per_s"] if figures["light"]["per_s"] else 0
        limit = THROUGHPUT_RATIO_MIN / margin
        yield Target(f"{part}: per second, heavy / light", ratio, limit, ratio < limit)
    yield Target("elections", elections, 0, elections > 0)


def main() -> int:
    options = parse_options()
    began = time.monotonic()
    directory = Path(tempfile.mkdtemp(prefix="iotdb-rush-"))
    with ExitStack() as stack:
        cluster = Processes(directory, options.nodes, checkout=options.checkout, **SHIPPED_SETTINGS, **SETTINGS)
        mqtt_ports = [configure_mqtt_port(member, stack.enter_context(socket.socket())) for member in cluster.members]
        parts, elections, problems = uvloop.run(run(stack.enter_context(cluster), mqtt_ports, options))
        problems += cluster.complaints()
    for problem in problems:
        print(f"  WRONG {problem}", flush=True)

    sizes = {name: getattr(options, name) for name in SIZES}
    print_heading("targets" if sizes == SIZES else "targets (not enforced in this run)", "measured", "target")
    results = list(targets(parts, elections, options.margin))
    for target in results:
        print_row(target.name, target.measured, target.limit, missed=target.is_missed)
    missed = [target.name for target in results if target.is_missed]
    outcome = {"ok": not problems and not (missed and sizes == SIZES), "problems": problems, "missed": missed}
    source = {"checkout": str(options.checkout), "commit": None} if options.checkout else {}
    figures = outcome | source | {"sizes": sizes, "elections": elections, "parts": parts}
    return finish_run("bench-rush", directory, figures, seed=options.seed, began=began, keep=options.keep)


if __name__ == "__main__":
    sys.exit(main())
