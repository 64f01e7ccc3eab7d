"""Sends inserts or queries to a running cluster over Thrift. Inserts are encoded before the measurement starts.

In mode `tablet`, each client writes --calls tablets of --rows rows to its devices. Values are full-precision random
walks with sigma 1. Mode `verify` then counts every device's rows through every port.

Prints one line of JSON with calls and points per second, latency percentiles and errors.
"""

from __future__ import annotations

import argparse
import asyncio
import struct
import sys
import time
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from bench.harness.report import print_result
from bench.harness.thrift import DOUBLE, SUCCESS_CODES_0_12, THRIFT, AsyncSession, decode, encode

START_MS, STEP_MS = 1_600_000_000_000, 1_000
GORILLA, SNAPPY = 8, 1


@dataclass(frozen=True)
class LoadOptions:
    """The request type and the sizes of a load."""

    mode: str = "tablet"
    clients: int = 10
    devices: int = 50
    sensors: int = 10
    rows: int = 1_000  # per tablet
    calls: int = 50  # per client
    batch: int = 100  # rows per insertRecords request
    groups: int = 10  # databases
    seed: int = 1
    total: int = 0  # rows per device that reads expect; 0 derives them from the other sizes


@dataclass
class Tally:
    """The counts, latencies and errors of a set of requests."""

    seconds: float = 0.0
    calls: int = 0
    points: int = 0
    latencies: list[float] = field(default_factory=list)
    errors: dict[str, int] = field(default_factory=dict)

    def record_status(self, status: Any) -> None:
        if status.code in SUCCESS_CODES_0_12:
            return
        message = status.message or next(
            (sub.message for sub in status.subStatus or [] if sub.code not in SUCCESS_CODES_0_12), "no message"
        )
        self.errors[f"{status.code} {message}"] = self.errors.get(f"{status.code} {message}", 0) + 1

    def summary(self) -> dict[str, Any]:
        quantiles = np.percentile(self.latencies, [50, 95, 99, 100]) * 1000 if self.latencies else [0.0] * 4
        return {
            "seconds": round(self.seconds, 3),
            "calls": self.calls,
            "calls_per_s": round(self.calls / self.seconds, 1) if self.seconds else 0,
            "points": self.points,
            "points_per_s": round(self.points / self.seconds) if self.seconds else 0,
            **{f"p{name}_ms": round(float(q), 2) for name, q in zip((50, 95, 99, 100), quantiles, strict=True)},
            "errors": self.errors,
        }


def device(options: LoadOptions, number: int) -> str:
    return f"root.g{number % options.groups}.d{number}"


def call_targets(options: LoadOptions, client: int) -> list[tuple[str, int]]:
    """Return the device and row block number of each call of a client, which cycles through its own devices."""
    own = list(range(client, options.devices, options.clients)) or [client % options.devices]
    return [(device(options, own[call % len(own)]), call // len(own)) for call in range(options.calls)]


def rows_written(options: LoadOptions) -> dict[str, int]:
    """Return the expected row count of each device after a `tablet` run, or `options.total` if it is set."""
    blocks = {target for client in range(options.clients) for target in call_targets(options, client)}
    return {name: options.total or count * options.rows for name, count in Counter(name for name, _ in blocks).items()}


def walk(rng: np.random.Generator, shape: tuple[int, int]) -> np.ndarray:
    return np.cumsum(rng.normal(0.0, 1.0, shape), axis=1)


def tablet(session: int, name: str, sensors: int, block: int, values: np.ndarray) -> bytes:
    """Encode an insertTablet call for a device's row block number `block`, from values[sensor, row]."""
    rows = values.shape[1]
    times = START_MS + (np.arange(rows) + block * rows) * STEP_MS
    request = THRIFT.TSInsertTabletReq(
        session, name, [f"s{i}" for i in range(sensors)], values.astype(">f8").tobytes(),
        times.astype(">i8").tobytes(), [DOUBLE] * sensors, rows,
    )  # fmt: skip
    return encode("insertTablet", request)


def payloads(options: LoadOptions, client: int, session: int) -> tuple[str, list[bytes], int]:
    """Encode one client's inserts. Return the method name, the frames and the number of points per frame."""
    rng = np.random.default_rng(options.seed * 1000 + client)
    names = [f"s{i}" for i in range(options.sensors)]
    frames = []
    if options.mode == "tablet":
        for name, block in call_targets(options, client):
            values = walk(rng, (options.sensors, options.rows))
            frames.append(tablet(session, name, options.sensors, block, values))
        return "insertTablet", frames, options.rows * options.sensors
    record = struct.Struct(">" + "bd" * options.sensors)

    def cells() -> bytes:
        return record.pack(*(x for value in rng.normal(0, 10, options.sensors) for x in (DOUBLE, value)))

    if options.mode == "record":
        for name, row in call_targets(options, client):
            timestamp = START_MS + row * STEP_MS
            frames.append(encode("insertRecord", THRIFT.TSInsertRecordReq(session, name, names, cells(), timestamp)))
        return "insertRecord", frames, options.sensors
    for call in range(options.calls):
        devices = [device(options, index % options.devices) for index in range(options.batch)]
        row = (call * options.clients + client) * max(1, options.batch // options.devices)
        times = [START_MS + (row + index // options.devices) * STEP_MS for index in range(options.batch)]
        values = [cells() for _ in range(options.batch)]
        request = THRIFT.TSInsertRecordsReq(session, devices, [names] * options.batch, values, times)
        frames.append(encode("insertRecords", request))
    return "insertRecords", frames, options.batch * options.sensors


async def create(options: LoadOptions, port: int) -> None:
    connection = await AsyncSession.open(port)
    paths = [f"{device(options, d)}.s{i}" for d in range(options.devices) for i in range(options.sensors)]
    for start in range(0, len(paths), 1000):
        batch = paths[start : start + 1000]
        request = THRIFT.TSCreateMultiTimeseriesReq(
            connection.id, batch, [DOUBLE] * len(batch), [GORILLA] * len(batch), [SNAPPY] * len(batch)
        )
        await connection.call("createMultiTimeseries", request)  # errors for existing series are harmless


async def write(options: LoadOptions, ports: list[int]) -> Tally:
    await create(options, ports[0])
    connections = [await AsyncSession.open(ports[i % len(ports)]) for i in range(options.clients)]
    work = [payloads(options, i, connection.id) for i, connection in enumerate(connections)]
    tally = Tally()
    replies: list[tuple[str, bytes]] = []

    async def run(connection: AsyncSession, method: str, frames: list[bytes]) -> None:
        for frame in frames:
            began = time.perf_counter()
            reply = await connection.send(frame)
            tally.latencies.append(time.perf_counter() - began)
            replies.append((method, reply))

    began = time.perf_counter()
    await asyncio.gather(*(run(c, method, frames) for c, (method, frames, _) in zip(connections, work, strict=True)))
    tally.seconds = time.perf_counter() - began
    tally.calls = len(replies)
    tally.points = sum(len(frames) * points for _, frames, points in work)
    for method, reply in replies:
        tally.record_status(decode(method, reply))
    return tally


async def read(options: LoadOptions, ports: list[int]) -> dict[str, Any]:
    """Measure raw reads, aggregations, GROUP BY and LAST on random devices, and return a summary of each."""
    rng = np.random.default_rng(options.seed)
    written = rows_written(options)
    names, total = list(written), min(written.values())
    end = START_MS + total * STEP_MS

    def statement(kind: str) -> str:
        name = names[int(rng.integers(len(names)))]
        sensor = f"s{int(rng.integers(options.sensors))}"
        if kind == "raw":
            low = START_MS + int(rng.integers(max(1, total - 1000))) * STEP_MS
            return f"select * from {name} where time >= {low} and time < {low + 1000 * STEP_MS}"
        if kind == "aggregation":
            return f"select count({sensor}), avg({sensor}), max_value({sensor}) from {name}"
        if kind == "windows":
            return f"select avg({sensor}) from {name} group by ([{START_MS}, {end}), 1h)"
        return f"select last * from {name}"

    results: dict[str, Any] = {}
    for kind in ("raw", "aggregation", "windows", "last"):
        tally = Tally()
        connections = [await AsyncSession.open(ports[i % len(ports)]) for i in range(options.clients)]
        work = [[statement(kind) for _ in range(options.calls)] for _ in connections]

        async def run(connection: AsyncSession, statements: list[str], tally: Tally = tally) -> None:
            for sql in statements:
                began = time.perf_counter()
                response = await connection.query(sql)
                tally.latencies.append(time.perf_counter() - began)
                tally.record_status(response.status)
                tally.points += len(response.queryDataSet.time) // 8 if response.queryDataSet else 0

        began = time.perf_counter()
        await asyncio.gather(*(run(c, s) for c, s in zip(connections, work, strict=True)))
        tally.seconds = time.perf_counter() - began
        tally.calls = options.calls * len(connections)
        results[kind] = tally.summary()
    return results


async def verify(options: LoadOptions, ports: list[int]) -> dict[str, Any]:
    wrong = []
    written = rows_written(options)
    for port in ports:
        connection = await AsyncSession.open(port)
        for name, rows in written.items():
            response = await connection.query(f"select count(s0) from {name}")
            if response.status.code != 200 or not response.queryDataSet.valueList:
                wrong.append(f"port {port} {name}: {response.status.message}")
                continue
            (count,) = struct.unpack(">q", response.queryDataSet.valueList[0])
            if count != rows:
                wrong.append(f"port {port} {name}: {count} of {rows}")
    return {"checked": len(ports) * len(written), "wrong": len(wrong), "examples": wrong[:5]}


async def run_load(options: LoadOptions, ports: list[int]) -> dict[str, Any]:
    result: dict[str, Any] = {"mode": options.mode, "seed": options.seed}
    if options.mode == "query":
        result.update(await read(options, ports))
        ok = not any(result[kind]["errors"] for kind in ("raw", "aggregation", "windows", "last"))
    elif options.mode == "verify":
        result.update(await verify(options, ports))
        ok = not result["wrong"]
    else:
        result.update((await write(options, ports)).summary())
        ok = not result["errors"]
    return result | {"ok": ok}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mode", default="tablet", choices=["tablet", "records", "record", "query", "verify"])
    parser.add_argument("--ports", default="55560,55561,55562")
    for name, default in vars(LoadOptions()).items():
        if name != "mode":
            parser.add_argument(f"--{name}", type=int, default=default)
    arguments, began = vars(parser.parse_args(sys.argv[1:] or ["--help"])), time.monotonic()
    ports = [int(port) for port in arguments.pop("ports").split(",")]
    return print_result("load", began, asyncio.run(run_load(LoadOptions(**arguments), ports)))


if __name__ == "__main__":
    sys.exit(main())
