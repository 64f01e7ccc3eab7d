"""Measures the server CPU time of each request type on one node and on three, compared with other commits.

Starts a cluster for this checkout and for an export of each --base commit, and writes --rows rows to each of 50 devices
with 10 DOUBLE series. Ten connections of the 0.12 protocol then send each request type, in rounds that alternate
between the commits. Queries bypass the result cache, except in the rows marked "again", where each is sent ten times.
Prints the median ms per request, the targets and the ratios to the base, then a line of JSON.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, NamedTuple, TypeAlias

import numpy as np

from bench.harness.launcher import Server, export, this_server
from bench.harness.processes import ROOT
from bench.harness.report import print_heading, print_result, print_row
from bench.harness.resources import cpu_ms
from bench.harness.thrift import THRIFT, AsyncSession, encode
from bench.requests.load import START_MS, STEP_MS, LoadOptions, create, payloads, write
from bench.requests.sparse import FETCH_SIZES, prepare_sparse, sparse_cost
from bench.requests.sparse import TARGETS as SPARSE_TARGETS

CLIENTS, DEVICES, SENSORS = 10, 50, 10
# Calls per round, over all connections. There are enough tablets for every round to include flushes.
CALLS = {"record": 2_000, "records": 300, "tablet": 1_500}
QUERIES = 400
SLICES = 8  # per round of queries; the commits take turns, because the speed of a shared host changes within seconds
# Target CPU ms per request, on one node and on three
TARGETS = {
    "insertRecord": (0.15, 0.5),
    "insertRecords 100 x 10": (0.8, 2.5),
    "insertTablet 1,000 x 10": (0.8, 2.5),
    "raw 1,000 x 1": (0.6, 1.2),
    "raw 1,000 x 10": (0.8, 1.6),
    "count, avg, max": (0.5, 1.1),
    "GROUP BY 1 h": (1.0, 1.7),
    "LAST of 10": (0.4, 0.9),
}
WINDOWS_ROWS = 40_000  # rows of a device that GROUP BY covers
CACHED_KINDS = ("count, avg, max", "GROUP BY 1 h", "LAST of 10")
CACHED_SUFFIX = ", again"
WRITES = {"insertRecord": "record", "insertRecords 100 x 10": "records", "insertTablet 1,000 x 10": "tablet"}
PARTS = ("reads", "writes", "thin")
Clusters: TypeAlias = dict[str, Server]  # by commit
Step: TypeAlias = Callable[[str, int], Awaitable[float]]  # (commit, turn) -> ms of CPU


def options(mode: str, calls: int, seed: int = 1, clients: int = CLIENTS) -> LoadOptions:
    """Return the load generator's options for `calls` requests of all clients together."""
    return LoadOptions(mode, clients, DEVICES, SENSORS, calls=calls // clients, seed=seed)


def statements(kind: str, rows: int, rng: np.random.Generator, count: int) -> list[str]:
    end = START_MS + rows * STEP_MS
    recent = end - min(rows, WINDOWS_ROWS) * STEP_MS
    sqls = []
    for _ in range(count):
        number = int(rng.integers(DEVICES))
        name, sensor = f"root.g{number % 10}.d{number}", f"s{int(rng.integers(SENSORS))}"
        low = START_MS + int(rng.integers(max(1, rows - 1_000))) * STEP_MS
        within = f"where time >= {low} and time < {low + 1_000 * STEP_MS}"
        sqls.append(
            {
                "raw 1,000 x 1": f"select {sensor} from {name} {within}",
                "raw 1,000 x 10": f"select * from {name} {within}",
                "count, avg, max": f"select count({sensor}), avg({sensor}), max_value({sensor}) from {name}",
                "GROUP BY 1 h": f"select avg({sensor}) from {name} group by ([{recent}, {end}), 1h)",
                "LAST of 10": f"select last * from {name}",
            }[kind]
        )
    return sqls


def queries(connection: AsyncSession, sqls: list[str], *, again: bool = False) -> list[bytes]:
    """Encode queries. Unless `again` is set, each gets a distinct fetch size, which bypasses the result cache."""
    return [
        encode(
            "executeQueryStatement",
            THRIFT.TSExecuteStatementReq(
                connection.id, sql, connection.statement_id, 10_000 if again else next(FETCH_SIZES), 60_000
            ),
        )
        for sql in sqls
    ]


async def send(connections: list[AsyncSession], work: list[tuple[str, list[bytes]]]) -> None:
    """Send each connection's frames in order. Exit if the last response of a connection is an error."""

    async def run(connection: AsyncSession, method: str, frames: list[bytes]) -> None:
        replies = [await connection.send(frame) for frame in frames]
        if b"\x00\x00\x00\xc8" not in replies[-1] and b"\x00\x00\x02\xc3" not in replies[-1]:  # 200 or 707
            raise SystemExit(f"{method} was refused")

    await asyncio.gather(*(run(connection, *requests) for connection, requests in zip(connections, work, strict=True)))


class RequestCost(NamedTuple):
    """The server CPU time per request, and the request rate."""

    cpu_ms: float
    per_second: float


async def prepare(
    server: Server, kind: str, rows: int, turn: int, clients: int, count: int
) -> tuple[list[AsyncSession], list[tuple[str, list[bytes]]]]:
    """Open the connections and encode each one's requests. `count` is the number of queries of all connections."""
    ports = server.ports
    connections = [await AsyncSession.open(ports[index % len(ports)]) for index in range(clients)]
    if kind in WRITES:
        load = options(WRITES[kind], CALLS[WRITES[kind]], 100 + turn, clients)
        return connections, [payloads(load, index, connection.id)[:2] for index, connection in enumerate(connections)]
    again = kind.endswith(CACHED_SUFFIX)
    sqls = statements(kind.removesuffix(CACHED_SUFFIX), rows, np.random.default_rng(turn), count)
    if again:
        sqls = sqls[: count // 10] * 10
    return connections, [
        ("a query", queries(connection, sqls[index::clients], again=again))
        for index, connection in enumerate(connections)
    ]


async def cost(
    server: Server, kind: str, rows: int, turn: int, clients: int = CLIENTS, count: int = QUERIES
) -> RequestCost:
    """Measure one round on one cluster."""
    connections, work = await prepare(server, kind, rows, turn, clients, count)
    before, began = cpu_ms(*server.pids), time.perf_counter()
    await send(connections, work)
    seconds, spent = time.perf_counter() - began, cpu_ms(*server.pids) - before
    for connection in connections:
        connection.close()
    calls = sum(len(frames) for _, frames in work)
    return RequestCost(spent / calls, calls / seconds)


async def in_turns(names: Iterable[str], turns: range, step: Step) -> dict[str, list[float]]:
    """Run a step for each commit in every turn, in alternating order. Return the results by commit."""
    results: dict[str, list[float]] = {name: [] for name in names}
    for turn in turns:
        for name in list(results)[:: 1 if turn % 2 else -1]:
            results[name].append(await step(name, turn))
    return results


def medians(spent: dict[str, list[float]]) -> dict[str, float]:
    """Return the median of each commit's rounds, without the first, which warms up."""
    return {name: round(statistics.median(rounds[1:]), 3) for name, rounds in spent.items()}


async def query_round(clusters: Clusters, kind: str, rows: int, turn: int) -> dict[str, float]:
    """Return the CPU ms per query of one round, by commit."""
    prepared = {name: await prepare(server, kind, rows, turn, CLIENTS, QUERIES) for name, server in clusters.items()}
    size = QUERIES // CLIENTS // SLICES

    async def send_slice(name: str, slice_turn: int) -> float:
        connections, work = prepared[name]
        start, before = (slice_turn - turn) * size, cpu_ms(*clusters[name].pids)
        await send(connections, [(method, frames[start : start + size]) for method, frames in work])
        return cpu_ms(*clusters[name].pids) - before

    spent = await in_turns(clusters, range(turn, turn + SLICES), send_slice)
    for connections, _ in prepared.values():
        for connection in connections:
            connection.close()
    return {name: sum(slices) / QUERIES for name, slices in spent.items()}


async def write_round(clusters: Clusters, kind: str, rows: int, name: str, turn: int) -> float:
    """Return the CPU ms per insert of one round of one commit."""
    return (await cost(clusters[name], kind, rows, turn)).cpu_ms


async def sparse_round(clusters: Clusters, kind: str, name: str, turn: int) -> float:
    """Return the CPU ms of one round of one commit with sparse data."""
    return await sparse_cost(clusters[name], kind, turn)


async def measure(clusters: Clusters, rows: int, rounds: int, parts: Sequence[str]) -> dict[str, dict[str, float]]:
    """Load the clusters, and return the median CPU ms per request, by request type and commit."""
    for server in clusters.values():
        filling = options("tablet", rows // 1_000 * DEVICES)
        await create(filling, server.ports[0])
        await write(filling, server.ports)
    results: dict[str, dict[str, float]] = {}
    read_kinds = [kind for kind in TARGETS if kind not in WRITES] + [kind + CACHED_SUFFIX for kind in CACHED_KINDS]
    for kind in [*read_kinds, *WRITES]:  # reads come first, because writes add rows
        if ("writes" if kind in WRITES else "reads") not in parts:
            continue
        if kind in WRITES:
            spent = await in_turns(clusters, range(rounds + 1), partial(write_round, clusters, kind, rows))
        else:
            by_round = [await query_round(clusters, kind, rows, turn) for turn in range(rounds + 1)]
            spent = {name: [costs[name] for costs in by_round] for name in clusters}
        results[kind] = medians(spent)
    return results


async def measure_sparse(clusters: Clusters, rounds: int) -> dict[str, dict[str, float]]:
    """Return the median CPU ms per request on sparse data, by request type and commit."""
    for server in clusters.values():
        await prepare_sparse(server)
    return {
        kind: medians(await in_turns(clusters, range(rounds + 1), partial(sparse_round, clusters, kind)))
        for kind in reversed(SPARSE_TARGETS)  # the counts come before the flushes, which add many databases
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--base", nargs="*", default=["d08a80a"], help="the commits to compare with")
    parser.add_argument("--nodes", type=int, nargs="+", default=[1, 3])
    parser.add_argument("--rows", type=int, default=40_000, help="rows per device, a multiple of 1,000")
    parser.add_argument("--rounds", type=int, default=5, help="measured rounds, after one to warm up")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS, help="thin is only run on one node")
    parser.add_argument("--small", action="store_true", help="a short run of a minute or two")
    arguments = parser.parse_args()
    rows, rounds = (2_000, 1) if arguments.small else (arguments.rows, arguments.rounds)
    began = time.monotonic()
    figures: dict[str, Any] = {}
    with tempfile.TemporaryDirectory() as directory:
        bases = [base for base in arguments.base if base]
        trees = {"now": ROOT} | {base: export(base, directory) for base in bases}
        for nodes in arguments.nodes:
            with ExitStack() as stack:
                clusters = {
                    name: stack.enter_context(this_server(nodes, checkout=tree)) for name, tree in trees.items()
                }
                results = asyncio.run(measure(clusters, rows, rounds, arguments.parts))
                if nodes == 1 and "thin" in arguments.parts:
                    results |= asyncio.run(measure_sparse(clusters, rounds))
            figures[f"{nodes} nodes"] = results
            print_heading(
                f"CPU ms per request, {nodes} node(s)", "target", *trees, *(f"now / {base}" for base in bases)
            )
            for kind, by_commit in results.items():
                target = (
                    SPARSE_TARGETS[kind]
                    if kind in SPARSE_TARGETS
                    else TARGETS[kind.removesuffix(CACHED_SUFFIX)][nodes > 1]
                )
                print_row(
                    kind,
                    target,
                    *(by_commit[name] for name in trees),
                    *(by_commit["now"] / by_commit[base] for base in bases),
                )
    print_result("bench", began, {"ok": True, **figures})


if __name__ == "__main__":
    main()
