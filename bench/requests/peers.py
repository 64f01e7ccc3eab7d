"""Compares the server CPU time and rate of each request type with other time-series databases.

Runs one server at a time: this one, then those that are installed of VictoriaMetrics (`apt install victoria-metrics`),
InfluxDB 1.x (`apt install influxdb`) and QuestDB (org.questdb:questdb on Maven Central, with JDK 17). Each gets --rows
rows for 50 devices of 10 DOUBLE series. Ten connections then send each request type for --seconds: over Thrift to this
server, and over HTTP with line protocol and JSON to the others. Their row counts are checked, so that losing rows
cannot make them faster. Prints tables and a line of JSON.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import shutil
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from itertools import count
from typing import Any
from urllib.parse import quote

import aiohttp
import numpy as np

from bench.harness.launcher import Server, this_server
from bench.harness.peers import influxdb, questdb, victoria_metrics
from bench.harness.report import print_heading, print_result, print_row
from bench.harness.resources import cpu_ms
from bench.harness.thrift import AsyncSession
from bench.requests.cost import CLIENTS, DEVICES, QUERIES, SENSORS, TARGETS, WRITES, options, queries, statements
from bench.requests.load import START_MS, STEP_MS, create, payloads, write

KINDS = sorted(TARGETS, key=WRITES.__contains__)  # reads come first, because writes add rows
READY_S_MAX = 60


@dataclass(frozen=True)
class Peer:
    """How to start, write to and query another database. `durable` describes the state of an acknowledged insert."""

    name: str
    durable: str
    start: Callable[[], AbstractContextManager[Server]]
    insert: str
    query_path: Callable[[str, int, int, int], str]  # (kind, device, sensor, rows) -> path of a query
    count: Callable[[dict[str, Any]], int]  # extracts the count from the response to "count, avg, max"
    prepare: str = ""


# --- VictoriaMetrics --------------------------------------------------------------------------------------------------
def _victoria_query(kind: str, device: int, sensor: int, rows: int) -> str:
    one_series, all_series = f'points_s{sensor}{{device="d{device}"}}', f'{{__name__=~"points_s.*",device="d{device}"}}'
    first, end = START_MS // 1000, (START_MS + rows * STEP_MS) // 1000
    span = f"{rows * STEP_MS // 1000 + 1}s"
    if kind.startswith("raw"):
        begin = first + (rows - 1_000) // 2
        selector = one_series if kind.endswith("x 1") else all_series
        return f"/api/v1/export?match[]={quote(selector)}&start={begin}&end={begin + 999}"
    if kind == "GROUP BY 1 h":
        return f"/api/v1/query_range?query={quote(f'avg_over_time({one_series}[1h])')}&start={first}&end={end}&step=1h"
    if kind == "LAST of 10":
        return f"/api/v1/query?query={quote(f'last_over_time({all_series}[{span}])')}&time={end}"
    parts = ", ".join(f"{name}_over_time({one_series}[{span}])" for name in ("count", "avg", "max"))
    return f"/api/v1/query?query={quote(f'({parts})')}&time={end}"


# --- InfluxDB ---------------------------------------------------------------------------------------------------------


def _influx_query(kind: str, device: int, sensor: int, rows: int) -> str:
    begin = START_MS + (rows - 1_000) // 2 * STEP_MS
    source = f"FROM points WHERE device = 'd{device}'"
    within = f"AND time >= {begin}ms AND time < {begin + 1_000_000}ms"
    whole_range = f"AND time >= {START_MS}ms AND time < {START_MS + rows * STEP_MS}ms"
    sql = {
        "raw 1,000 x 1": f"SELECT s{sensor} {source} {within}",
        "raw 1,000 x 10": f"SELECT * {source} {within}",
        "count, avg, max": f"SELECT count(s{sensor}), mean(s{sensor}), max(s{sensor}) {source}",
        "GROUP BY 1 h": f"SELECT mean(s{sensor}) {source} {whole_range} GROUP BY time(1h)",
        "LAST of 10": f"SELECT last(*) {source}",
    }[kind]
    return f"/query?db=bench&epoch=ms&q={quote(sql)}"


# --- QuestDB ----------------------------------------------------------------------------------------------------------
def _questdb_query(kind: str, device: int, sensor: int, rows: int) -> str:
    def literal(time_ms: int) -> str:
        return f"'{datetime.fromtimestamp(time_ms / 1000, UTC):%Y-%m-%dT%H:%M:%S.000000Z}'"

    begin = START_MS + (rows - 1_000) // 2 * STEP_MS
    source = f"FROM points WHERE device = 'd{device}'"
    within = f"AND timestamp >= {literal(begin)} AND timestamp < {literal(begin + 1_000_000)}"
    sql = {
        "raw 1,000 x 1": f"SELECT timestamp, s{sensor} {source} {within}",
        "raw 1,000 x 10": f"SELECT * {source} {within}",
        "count, avg, max": f"SELECT count(s{sensor}), avg(s{sensor}), max(s{sensor}) {source}",
        "GROUP BY 1 h": f"SELECT timestamp, avg(s{sensor}) {source} SAMPLE BY 1h",
        "LAST of 10": f"SELECT * {source} LATEST ON timestamp PARTITION BY device",
    }[kind]
    return f"/exec?query={quote(sql)}"


def peers(jar: str) -> Iterator[Peer]:
    """Yield the peer databases that are installed."""
    if shutil.which("victoria-metrics"):
        yield Peer(
            "VictoriaMetrics", "written every 5 s", victoria_metrics, "/write?precision=ms", _victoria_query,
            lambda response: int(float(response["data"]["result"][0]["value"][1])),
        )  # fmt: skip
    if shutil.which("influxd"):
        yield Peer(
            "InfluxDB", "synced", influxdb, "/write?db=bench&precision=ms", _influx_query,
            lambda response: int(response["results"][0]["series"][0]["values"][0][1]), "/query?q=CREATE+DATABASE+bench",
        )  # fmt: skip
    if jar:
        yield Peer(
            "QuestDB", "written, not synced", partial(questdb, jar), "/write?precision=ms", _questdb_query,
            lambda response: int(response["dataset"][0][0]),
        )  # fmt: skip


# --- running ----------------------------------------------------------------------------------------------------------


@dataclass
class PeerCosts:
    """One server's CPU ms per request and requests per second, by request type."""

    cpu: dict[str, float] = field(default_factory=dict)
    rate: dict[str, float] = field(default_factory=dict)


async def drive(
    pids: Sequence[int], seconds: float, send: Callable[[int, int], Awaitable[None]]
) -> tuple[float, float]:
    """Call `send(connection, number)` repeatedly on all connections. Return the CPU ms per request and the rate."""
    numbers, until = count(), time.monotonic() + seconds

    async def send_until_deadline(connection: int) -> int:
        sent = 0
        while time.monotonic() < until:
            await send(connection, next(numbers))
            sent += 1
        return sent

    before, began = cpu_ms(*pids), time.monotonic()
    sent = sum(await asyncio.gather(*map(send_until_deadline, range(CLIENTS))))
    return (cpu_ms(*pids) - before) / sent, sent / (time.monotonic() - began)


def lines(rng: np.random.Generator, devices: Sequence[int], times: Sequence[int]) -> bytes:
    """Encode random rows as line protocol."""
    cells = np.cumsum(rng.normal(0.0, 1.0, (len(times), SENSORS)), axis=0).tolist()
    return "\n".join(
        f"points,device=d{device} {','.join(f's{index}={value!r}' for index, value in enumerate(row))} {timestamp}"
        for device, timestamp, row in zip(devices, times, cells, strict=True)
    ).encode()


def inserts(kind: str, rows: int, requests: int) -> list[bytes]:
    """Return request bodies whose rows are newer than the `rows` rows that each device already has."""
    rng, bodies = np.random.default_rng(7), []
    for number in range(requests):
        if kind.startswith("insertTablet"):
            first, device = rows + number // DEVICES * 1_000, number % DEVICES
            times = [START_MS + (first + index) * STEP_MS for index in range(1_000)]
            bodies.append(lines(rng, [device] * 1_000, times))
        else:
            batch = 100 if kind.startswith("insertRecords") else 1
            positions = [number * batch + index for index in range(batch)]
            times = [START_MS + (10 * rows + position // DEVICES) * STEP_MS for position in positions]
            bodies.append(lines(rng, [position % DEVICES for position in positions], times))
    return bodies


async def measure_peer(peer: Peer, rows: int, seconds: float) -> PeerCosts:
    costs = PeerCosts()
    with peer.start() as server:
        connector = aiohttp.TCPConnector(limit=CLIENTS)
        async with aiohttp.ClientSession(f"http://127.0.0.1:{server.ports[0]}", connector=connector) as session:

            async def send(path: str, body: bytes | None = None) -> bytes:
                async with session.request("GET" if body is None else "POST", path, data=body) as response:
                    data = await response.read()
                    if response.status >= 300:
                        raise SystemExit(f"{peer.name} returned {response.status}: {data[:200]!r}")
                    return data

            await _until_ready(peer, send)
            rng = np.random.default_rng(1)
            for first in range(0, rows, 1_000):
                times = [START_MS + (first + index) * STEP_MS for index in range(1_000)]
                for device in range(DEVICES):
                    await send(peer.insert, lines(rng, [device] * 1_000, times))
            await _until_complete(peer, rows, send)
            for kind in KINDS[: -len(WRITES)]:
                paths = [
                    peer.query_path(kind, number % DEVICES, number % SENSORS, rows)
                    for number in range(DEVICES * SENSORS)
                ]

                async def query(_: int, number: int, paths: list[str] = paths) -> None:
                    await send(paths[number % len(paths)])

                costs.cpu[kind], costs.rate[kind] = await drive(server.pids, seconds, query)
            for kind in WRITES:
                bodies = inserts(kind, rows, 300 if kind.startswith("insertTablet") else 3_000)

                async def insert(_: int, number: int, bodies: list[bytes] = bodies) -> None:
                    await send(peer.insert, bodies[number % len(bodies)])

                costs.cpu[kind], costs.rate[kind] = await drive(server.pids, seconds, insert)
    return costs


async def _until_ready(peer: Peer, send: Callable[..., Awaitable[bytes]]) -> None:
    deadline = time.monotonic() + READY_S_MAX
    while True:
        try:
            await (
                send(peer.prepare, b"") if peer.prepare else send(peer.insert, lines(np.random.default_rng(), [0], [0]))
            )
            return
        except aiohttp.ClientError:
            if time.monotonic() > deadline:
                raise SystemExit(f"{peer.name} did not respond within {READY_S_MAX} s") from None
            await asyncio.sleep(0.2)


async def _until_complete(peer: Peer, rows: int, send: Callable[..., Awaitable[bytes]]) -> None:
    """Wait until the written rows are visible, which some databases delay."""
    deadline = time.monotonic() + READY_S_MAX
    while True:
        counts = set()
        for device in (1, DEVICES - 1):
            try:
                counts.add(peer.count(json.loads(await send(peer.query_path("count, avg, max", device, 0, rows)))))
            except (KeyError, IndexError):
                counts.add(0)
        if counts == {rows}:
            return
        if time.monotonic() > deadline:
            raise SystemExit(f"{peer.name} counts {counts} rows of a device, {rows} were written")
        await asyncio.sleep(0.5)


async def measure_here(rows: int, seconds: float) -> PeerCosts:
    costs = PeerCosts()
    with this_server() as server:
        (port,), pids = server.ports, server.pids
        filling = options("tablet", rows // 1_000 * DEVICES)
        await create(filling, port)
        await write(filling, server.ports)
        connections = [await AsyncSession.open(port) for _ in range(CLIENTS)]
        for kind in KINDS:
            frames = []
            for index, session in enumerate(connections):
                if kind in WRITES:
                    load = options(WRITES[kind], CLIENTS * (30 if kind.startswith("insertTablet") else 300), 100)
                    frames.append(payloads(load, index, session.id)[1])
                else:
                    frames.append(
                        queries(session, statements(kind, rows, np.random.default_rng(index), QUERIES // CLIENTS))
                    )

            async def send(connection: int, number: int, frames: list[list[bytes]] = frames) -> None:
                own = frames[connection]
                await connections[connection].send(own[number % len(own)])

            costs.cpu[kind], costs.rate[kind] = await drive(pids, seconds, send)
        for session in connections:
            session.close()
    return costs


def print_table(title: str, by_server: dict[str, dict[str, float]]) -> None:
    print_heading(title, *by_server)
    for kind in KINDS:
        print_row(kind, *(values[kind] for values in by_server.values()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=8_000, help="rows per device, a multiple of 1,000")
    parser.add_argument("--seconds", type=float, default=3.0, help="duration of each request type")
    parser.add_argument("--questdb", default=os.environ.get("QUESTDB_JAR", ""), help="the path of QuestDB's jar")
    parser.add_argument("--only", nargs="+", help="names of databases")
    parser.add_argument("--small", action="store_true", help="a short run of about a minute")
    arguments, began = parser.parse_args(), time.monotonic()
    rows, seconds = (1_000, 0.3) if arguments.small else (arguments.rows, arguments.seconds)
    costs: dict[str, PeerCosts] = {}
    if not arguments.only or "IoTDB" in arguments.only:
        costs["IoTDB"] = asyncio.run(measure_here(rows, seconds))
    durable = {"IoTDB": "synced"}
    for peer in peers(arguments.questdb):
        if not arguments.only or peer.name in arguments.only:
            costs[peer.name] = asyncio.run(measure_peer(peer, rows, seconds))
            durable[peer.name] = peer.durable
    print_table("ms of server CPU per request", {name: result.cpu for name, result in costs.items()})
    print_table(
        "requests per second, clients on the same machine", {name: result.rate for name, result in costs.items()}
    )
    print("an acknowledged insert is: " + "; ".join(f"{name} {durable[name]}" for name in costs))
    print_result("bench-peers", began, {"ok": True, **{name: vars(result) for name, result in costs.items()}})


if __name__ == "__main__":
    main()
