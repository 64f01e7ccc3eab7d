"""Plots the cost of queries against the number of clients, series and stored points.

Starts one node and writes 50 devices of 10 DOUBLE series. Adds rows in steps up to --points, then devices up to
--series, and measures queries after each step. The medians of the rounds are drawn in clients.svg, series.svg and
points.svg. A billion points take 15 minutes. The last line is JSON with all figures.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import statistics
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

from bench.harness.launcher import Server, this_server
from bench.harness.report import print_result
from bench.harness.resources import cpu_ms
from bench.harness.thrift import THRIFT, AsyncSession, decode
from bench.requests.charts import Panel, draw
from bench.requests.cost import CLIENTS, DEVICES, SENSORS, RequestCost, cost
from bench.requests.load import tablet, walk

BLOCK = 1_000  # rows of a tablet
KINDS = ("raw 1,000 x 1", "raw 1,000 x 10", "count, avg, max", "GROUP BY 1 h", "LAST of 10")
QUERIES = 400  # minimum per round
QUERIES_PER_CLIENT = 20  # minimum per client and round
IDLE_MS = 60  # a server that uses less CPU per second is idle
SETTLE_S = 600
MANY_POINTS = 100_000_000  # larger runs grow tenfold in each step
Curve = dict[str, list[RequestCost]]


def growing_sizes(first: int, last: int, factors: Sequence[float]) -> list[int]:
    """Return sizes from `first` to `last`, each the previous one times the next of the cycling `factors`."""
    sizes, factor = [first], itertools.cycle(factors)
    while (following := round(sizes[-1] * next(factor))) < last:
        sizes.append(following)
    return [*sizes, last] if last > first else sizes


async def fill(server: Server, targets: Iterator[tuple[int, int]], rows: int) -> None:
    """Write a tablet per (device, block) pair, flush, and wait until the server is idle.

    Tablets are encoded as they are sent, because there may be many.
    """
    rng = np.random.default_rng(1)

    async def run(connection: AsyncSession) -> None:
        for device, block in targets:
            name = f"root.g{device % 10}.d{device}"
            frame = tablet(connection.id, name, SENSORS, block, walk(rng, (SENSORS, rows)))
            response = decode("insertTablet", await connection.send(frame))
            if response.code != 200:
                raise SystemExit(f"an insert failed: {response.message}")

    connections = [await AsyncSession.open(server.ports[0]) for _ in range(CLIENTS)]
    await asyncio.gather(*map(run, connections))
    flush = THRIFT.TSExecuteStatementReq(connections[0].id, "flush", connections[0].statement_id)
    response = await connections[0].call("executeUpdateStatement", flush)
    if response.status.code != 200:
        raise SystemExit(f"FLUSH failed: {response.status.message}")
    for connection in connections:
        connection.close()
    until = time.monotonic() + SETTLE_S
    while time.monotonic() < until:
        before = cpu_ms(*server.pids)
        await asyncio.sleep(1)
        if cpu_ms(*server.pids) - before < IDLE_MS:
            return


async def extend_curve(server: Server, curve: Curve, rows: int, rounds: int, clients: int = CLIENTS) -> None:
    """Measure each query type and append its median cost to the curve. The first round only warms up."""
    costs: dict[str, list[RequestCost]] = {kind: [] for kind in KINDS}
    for turn in range(rounds + 1):
        for kind in KINDS:
            count = max(QUERIES, QUERIES_PER_CLIENT * clients)
            costs[kind].append(await cost(server, kind, rows, turn, clients, count))
    for kind, samples in costs.items():
        median = RequestCost(*(statistics.median(column) for column in zip(*samples[1:], strict=True)))
        curve.setdefault(kind, []).append(median)
    summary = ", ".join(f"{kind} {curve[kind][-1].cpu_ms:.2f}" for kind in KINDS)
    print(f"{clients} clients, {rows} rows of a device; ms of CPU: {summary}", flush=True)


async def measure(
    server: Server, points: Sequence[int], series: Sequence[int], clients: Sequence[int], rounds: int
) -> dict[str, Curve]:
    """Measure the three curves. Clients vary at the smallest number of points, and series at the largest."""
    curves: dict[str, Curve] = {"clients": {}, "points": {}, "series": {}}
    blocks = 0
    for number in points:
        rows = number // (DEVICES * SENSORS)
        await fill(server, itertools.product(range(DEVICES), range(blocks, rows // BLOCK)), BLOCK)
        blocks = rows // BLOCK
        await extend_curve(server, curves["points"], rows, rounds)
        if number == points[0]:
            for client_count in clients:
                await extend_curve(server, curves["clients"], rows, rounds, client_count)
    devices = DEVICES
    for number in series:
        await fill(server, ((device, 0) for device in range(devices, number // SENSORS)), 1)
        devices = number // SENSORS
        await extend_curve(server, curves["series"], blocks * BLOCK, rounds)
    return curves


NAMES = {
    "clients": ("Concurrent clients", "clients"),
    "series": ("Series in the database", "series"),
    "points": ("Points in the database", "points"),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--points", type=int, default=20_000_000, help="the largest number of points")
    parser.add_argument("--series", type=int, default=200_000, help="the largest number of series")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--into", type=Path, help="directory for the plots (default: a new temporary one)")
    parser.add_argument("--small", action="store_true", help="a short run of a minute or two")
    options = parser.parse_args()
    first, series, rounds = DEVICES * SENSORS * BLOCK, DEVICES * SENSORS, options.rounds
    sizes = {
        "clients": [1, 2, 5, 10, 20, 50, 100],
        "points": growing_sizes(4 * first, options.points, (2.5, 2, 2) if options.points <= MANY_POINTS else (10,)),
        "series": growing_sizes(series, options.series, (2, 2, 2.5)),
    }
    if options.small:
        sizes, rounds = {"clients": [1, 10], "points": [first, 2 * first], "series": [series, 2 * series]}, 1
    into = options.into or Path(tempfile.mkdtemp(prefix="curves-"))
    began = time.monotonic()
    with this_server() as server:
        curves = asyncio.run(measure(server, sizes["points"], sizes["series"], sizes["clients"], rounds))
    for name, curve in curves.items():
        cpu = Panel(
            "ms of server CPU per query", {kind: [sample.cpu_ms for sample in line] for kind, line in curve.items()}
        )
        rate = Panel(
            "queries per second", {kind: [sample.per_second for sample in line] for kind, line in curve.items()}
        )
        draw(into / f"{name}.svg", NAMES[name][0], sizes[name], NAMES[name][1], [cpu, rate])
    figures = {name: {"places": sizes[name], **curve} for name, curve in curves.items()}
    print_result("curves", began, {"ok": True, "into": str(into), **figures})


if __name__ == "__main__":
    main()
