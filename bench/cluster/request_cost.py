"""Measures the server CPU time of each kind of insert, in rounds that alternate between several commits."""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import NamedTuple

from bench.harness.launcher import Server
from bench.harness.load import LoadOptions, create, payloads, write
from bench.harness.resources import cpu_ms
from bench.harness.thrift import AsyncSession

CLIENTS, DEVICES, SENSORS = 10, 50, 10
# Calls per round, over all connections. There are enough tablets for every round to include flushes.
CALLS = {"record": 2_000, "records": 300, "tablet": 1_500}
WRITES = {"insertRecord": "record", "insertRecords 100 x 10": "records", "insertTablet 1,000 x 10": "tablet"}
type Clusters = dict[str, Server]  # by commit
type Step = Callable[[str, int], Awaitable[float]]  # (commit, turn) -> ms of CPU


def options(mode: str, calls: int, seed: int = 1, clients: int = CLIENTS) -> LoadOptions:
    """Return the load generator's options for `calls` requests of all clients together."""
    return LoadOptions(mode, clients, DEVICES, SENSORS, calls=calls // clients, seed=seed)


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


async def cost(server: Server, kind: str, turn: int, clients: int = CLIENTS) -> RequestCost:
    """Measure one round on one cluster."""
    connections = [await AsyncSession.open(server.ports[index % len(server.ports)]) for index in range(clients)]
    load = options(WRITES[kind], CALLS[WRITES[kind]], 100 + turn, clients)
    work = [payloads(load, index, connection.id)[:2] for index, connection in enumerate(connections)]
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


async def write_round(clusters: Clusters, kind: str, name: str, turn: int) -> float:
    """Return the CPU ms per insert of one round of one commit."""
    return (await cost(clusters[name], kind, turn)).cpu_ms


async def fill(clusters: Clusters, rows: int) -> None:
    """Create the series in each cluster, and write that many rows to each device."""
    for server in clusters.values():
        filling = options("tablet", rows // 1_000 * DEVICES)
        await create(filling, server.ports[0])
        await write(filling, server.ports)


async def measure(clusters: Clusters, rounds: int) -> dict[str, dict[str, float]]:
    """Return the median CPU ms per request, by kind of insert and commit."""
    return {
        kind: medians(await in_turns(clusters, range(rounds + 1), partial(write_round, clusters, kind)))
        for kind in WRITES
    }
