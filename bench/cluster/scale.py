"""How one database scales with the number of nodes, measured as the CPU time of the busiest node.

    python -m bench.cluster.scale [--rows share ingest hourly writes latency ten] [--base 51cbfc0] [--small]

share    4 nodes, replication 1: the largest share of bytes and of ingest CPU, with 100,000 and with 2,000 devices
ingest   replication 3: the busiest node's ingest CPU on 6 and 12 nodes, relative to 3 nodes
hourly   the hourly mean of every device: the busiest node's CPU on 4 nodes, relative to 1
writes   3 nodes, ten clients: the CPU of small inserts, relative to the base commit
latency  3 nodes, one client: the latency of insertRecord, relative to the base commit
ten      ten devices on 12 nodes: bytes and CPU, relative to the base commit

Calls have 10,000 rows. Calls and queries go to all nodes in turn, and query results are checked. Ingest is measured
once every node has resolved its devices, and includes the flush. Prints a table, then JSON. The exit code is 1 if a
target is missed, except with --small.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import cache
from pathlib import Path
from typing import NamedTuple

import numpy as np

from bench.cluster import request_cost
from bench.harness.fleet import Batch, Fleet
from bench.harness.fleet_client import TreeClient
from bench.harness.launcher import Server, export, this_server
from bench.harness.processes import ROOT
from bench.harness.report import print_heading, print_result, print_row
from bench.harness.resources import cpu_ms, memory_mb
from bench.harness.thrift import ResultSet

ROWS = ("share", "ingest", "hourly", "writes", "latency", "ten")
TIMEOUT_S = 120
WRITE_TARGETS = dict(zip(request_cost.WRITES, (0.4, 0.4, 0.7), strict=True))
NOISE = 1.1  # the target of a measurement that must not get worse


class ScaleSize(NamedTuple):
    devices: int
    call_rows: int
    ticks: int  # measured ticks; a multiple of 12, so that every node coordinates equally many calls
    queries: int  # per node
    rounds: int


FULL, SMALL = ScaleSize(100_000, 10_000, 12, 3, 5), ScaleSize(10_000, 1_000, 12, 1, 1)
FEW_DEVICES, FEW_DEVICES_TICKS = 2_000, 240


class Figure(NamedTuple):
    name: str
    value: float
    target: float | None = None
    detail: str = ""

    @property
    def missed(self) -> bool:
        return self.target is not None and self.value > self.target


class NodeCosts(NamedTuple):
    """The costs of a fleet on each node: CPU ms of steady ingest, stored bytes, CPU ms per query, and peak MB."""

    ingest: np.ndarray
    stored: np.ndarray
    hourly: np.ndarray
    hourly_at_one_node: np.ndarray
    memory: np.ndarray


def cpu_of(pids: Sequence[int], work: Callable[[], object]) -> np.ndarray:
    """Return the ms of CPU that each process uses during some work."""
    before = np.array([cpu_ms(pid) for pid in pids])
    work()
    return np.array([cpu_ms(pid) for pid in pids]) - before


def stored_bytes(directory: Path) -> np.ndarray:
    """Return the size of each node's points and schema, without its log."""
    nodes = sorted(directory.glob("*/data/data"))
    return np.array([Server([], [], [data]).stored_bytes() for data in nodes])


@contextmanager
def clients_of(fleet: Fleet, ports: Sequence[int]) -> Iterator[list[TreeClient]]:
    with ExitStack() as stack:
        yield [stack.enter_context(closing(TreeClient(fleet, port, TIMEOUT_S))) for port in ports]


def prepare_writes(fleet: Fleet, clients: Sequence[TreeClient], ticks: range, call_rows: int) -> Callable[[], None]:
    """Encode the calls of some ticks, and return a function that sends them. Each gateway has fixed devices."""
    gateways = np.array_split(np.random.default_rng(1).permutation(fleet.devices), -(-fleet.devices // call_rows))
    frames: dict[TreeClient, list[bytes]] = defaultdict(list)
    for tick in ticks:
        for number, devices in enumerate(gateways, tick * len(gateways)):
            batch = Batch(fleet.rng.permutation(devices), np.full(len(devices), tick), aligned=False)
            client = clients[number % len(clients)]
            frames[client].append(client.encode(batch))
            fleet.acknowledge(batch)

    def send(client: TreeClient) -> None:
        for frame in frames[client]:
            client.write(frame)

    def send_all() -> None:
        with ThreadPoolExecutor(len(clients)) as pool:
            list(pool.map(send, clients))
        clients[0].flush()

    return send_all


def query_cpu(fleet: Fleet, clients: Sequence[TreeClient], pids: Sequence[int], kind: str) -> np.ndarray:
    """Send a new query through each of these clients and check its result. Return each node's ms of CPU per query."""
    queries = [(client, fleet.query(kind)) for client in clients]
    results: list[ResultSet] = []
    spent = cpu_of(pids, lambda: results.extend(client.run(query) for client, query in queries))
    for (client, query), result in zip(queries, results, strict=True):
        if difference := fleet.difference(query, client.decode(query, result)):
            raise SystemExit(f"wrong result of {client.statement(query)}: {difference}")
    return spent / len(queries)


@cache
def fleet_costs(nodes: int, replication: int, size: ScaleSize) -> NodeCosts:
    """Write a fleet to a new cluster. With one copy, also measure the hourly mean."""
    calls = -(-size.devices // size.call_rows)
    warm = 1 + math.lcm(calls, nodes) // calls  # ticks until each node has seen all gateways that it will see
    fleet = Fleet(size.devices, 13 + size.ticks, 1, untidy=False)  # the same data for every cluster
    measured = range(fleet.ticks - size.ticks, fleet.ticks)
    with this_server(nodes, replication=replication) as server, clients_of(fleet, server.ports) as clients:
        prepare_writes(fleet, clients, range(1), size.call_rows)()
        prepare_writes(fleet, clients, range(measured.start - warm + 1, measured.start), size.call_rows)()
        ingest = cpu_of(server.pids, prepare_writes(fleet, clients, measured, size.call_rows))
        stored = stored_bytes(server.processes.directory)
        query_cpu(fleet, clients[:1], server.pids, "count")
        hourly = at_one_node = np.zeros(nodes)
        if replication == 1:
            four_turns = clients * (4 // nodes)
            query_cpu(fleet, four_turns, server.pids, "hourly")
            hourly = query_cpu(fleet, four_turns * size.queries, server.pids, "hourly")
            at_one_node = query_cpu(fleet, clients[:1] * size.queries, server.pids, "hourly")
        memory = np.array([memory_mb(pid, peak=True) for pid in server.pids])
    return NodeCosts(ingest, stored, hourly, at_one_node, memory)


def format_values(values: np.ndarray, unit: str) -> str:
    return f"{' '.join(f'{value:,.0f}' for value in values)} {unit}"


def share_figures(size: ScaleSize) -> Iterator[Figure]:
    few = size._replace(devices=FEW_DEVICES, call_rows=FEW_DEVICES, ticks=FEW_DEVICES_TICKS)
    for fleet in (size, few):
        costs, name = fleet_costs(4, 1, fleet), f"4 nodes, {fleet.devices:,} devices: largest share of"
        yield Figure(
            f"{name} bytes", costs.stored.max() / costs.stored.sum(), 0.32, format_values(costs.stored / 1e3, "kB")
        )
        yield Figure(
            f"{name} ingest CPU", costs.ingest.max() / costs.ingest.sum(), 0.32, format_values(costs.ingest, "ms")
        )


def ingest_figures(size: ScaleSize) -> Iterator[Figure]:
    three = fleet_costs(3, 3, size).ingest
    for nodes, target in ((6, 0.6), (12, 0.35)):
        spent = fleet_costs(nodes, 3, size).ingest
        detail = f"{format_values(spent, 'ms')}; 3 nodes: {format_values(three, 'ms')}"
        yield Figure(f"busiest node's ingest CPU, {nodes} nodes / 3 nodes", spent.max() / three.max(), target, detail)


def hourly_figures(size: ScaleSize) -> Iterator[Figure]:
    (single_node,), four = fleet_costs(1, 1, size).hourly, fleet_costs(4, 1, size)
    detail = f"{format_values(four.hourly, 'ms')}; 1 node: {single_node:,.0f} ms"
    detail += f"; peak memory: {format_values(four.memory, 'MB')}"
    yield Figure("hourly mean: busiest node's CPU, 4 nodes / 1 node", four.hourly.max() / single_node, 0.45, detail)
    pinned = four.hourly_at_one_node
    yield Figure("  if one node coordinates all queries", pinned.max() / single_node, None, format_values(pinned, "ms"))


def request_figures(size: ScaleSize, base: Path, rows: Sequence[str]) -> Iterator[Figure]:
    with this_server(3) as now, this_server(3, checkout=base) as before:
        clusters = {"now": now, "base": before}
        asyncio.run(request_cost.fill(clusters, 2_000))
        costs = asyncio.run(request_cost.measure(clusters, size.rounds)) if "writes" in rows else {}
        for kind, spent in costs.items():
            detail = f"{spent['now']:.2f} ms; base: {spent['base']:.2f} ms"
            yield Figure(f"3 nodes: CPU of {kind} / base", spent["now"] / spent["base"], WRITE_TARGETS[kind], detail)
        if "latency" in rows:
            latencies = defaultdict(list)
            for turn in range(size.rounds):
                for name, server in clusters.items():
                    cost = asyncio.run(request_cost.cost(server, "insertRecord", 50 + turn, clients=1))
                    latencies[name].append(1_000 / cost.per_second)
            ours, theirs = (statistics.median(latencies[name]) for name in clusters)
            detail = f"{ours:.2f} ms; base: {theirs:.2f} ms"
            yield Figure("3 nodes: latency of a lone insertRecord / base", ours / theirs, 1.0, detail)


def ten_device_costs(tree: Path, size: ScaleSize) -> dict[str, float]:
    """Return the bytes of a ten-device database on 12 nodes, and the ms of CPU of all nodes per request."""
    ticks = 120 * size.rounds
    fleet = Fleet(10, 12 + ticks, 1, untidy=False)
    with this_server(12, checkout=tree) as server, clients_of(fleet, server.ports) as clients:
        pids = server.pids
        prepare_writes(fleet, clients, range(12), 10)()
        costs = {
            "CPU of an insert": cpu_of(pids, prepare_writes(fleet, clients, range(12, fleet.ticks), 10)).sum() / ticks
        }
        for kind, name in (("history", "a device's history"), ("hourly", "the hourly mean")):
            query_cpu(fleet, clients, pids, kind)
            costs[f"CPU of {name}"] = query_cpu(fleet, clients * 2 * size.rounds, pids, kind).sum()
        return costs | {"bytes": stored_bytes(server.processes.directory).sum()}


def ten_device_figures(size: ScaleSize, base: Path) -> Iterator[Figure]:
    ours, theirs = ten_device_costs(ROOT, size), ten_device_costs(base, size)
    for name, value in ours.items():
        detail = f"{value:,.2f}; base: {theirs[name]:,.2f}"
        yield Figure(
            f"ten devices on 12 nodes: {name} / base", value / theirs[name], 1 if name == "bytes" else NOISE, detail
        )


def figures(rows: Sequence[str], size: ScaleSize, commit: str) -> Iterator[Figure]:
    for name, measure in (("share", share_figures), ("ingest", ingest_figures), ("hourly", hourly_figures)):
        if name in rows:
            yield from measure(size)
    if not {"writes", "latency", "ten"}.isdisjoint(rows):
        with tempfile.TemporaryDirectory() as directory:
            base = export(commit, directory)
            if "writes" in rows or "latency" in rows:
                yield from request_figures(size, base, rows)
            if "ten" in rows:
                yield from ten_device_figures(size, base)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS, help="the measurements to run")
    parser.add_argument("--base", default="51cbfc0", help="the commit to compare with")
    parser.add_argument("--small", action="store_true", help="a tenth of the fleet; targets are not enforced")
    options = parser.parse_args()
    began, measured = time.monotonic(), []
    print_heading("scaling", "measured", "target")
    for figure in figures(options.rows, SMALL if options.small else FULL, options.base):
        print_row(figure.name, figure.value, figure.target or "", missed=figure.missed, note=f"({figure.detail})")
        measured.append(figure)
    ok = options.small or not any(figure.missed for figure in measured)
    values = {figure.name.strip(): round(float(figure.value), 3) for figure in measured}
    return print_result("bench-scale", began, {"ok": ok, **values})


if __name__ == "__main__":
    sys.exit(main())
