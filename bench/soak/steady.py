"""Runs a cluster under steady load, and checks latency and the growth of memory, files and tasks.

Ten clients insert tablets of 100 rows x 10 DOUBLE columns into 500 devices, at full speed for a few seconds and then at
--share of that rate. Other clients insert single rows and query last values, raw rows and aggregates. A TTL and a log
size limit keep the amount of data constant. Finally, each writer counts its rows of the last minute.

The last line is JSON. Exits with 1 if resource use grows, a node exceeds its memory limit, rows are missing, or a
request fails or stalls.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
import time
from collections import defaultdict
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import numpy as np

from bench.harness.http import metrics
from bench.harness.processes import Processes
from bench.harness.report import finish_run
from bench.harness.resources import MIB_PER_MB, memory_mb, open_files
from bench.harness.thrift import DOUBLE, SUCCESS_CODES_0_12, THRIFT, AsyncSession, decode, encode
from bench.soak import growth
from iotdb_cluster.cli.local_cluster.loopback import LoopbackNode

CLIENTS, DEVICES, DATABASES, ROWS = 10, 500, 10, 100
NAMES = [f"s{number}" for number in range(10)]
TTL_S = 120
LOG_BYTES = 256 << 20  # the log size limit, which is reached within minutes
COUNTED_S = 60
STALL_S_MAX = 1.0
# What each measurement may grow by in addition.
ALLOWANCES = {
    "memory_mb": 0,
    "other_mib": growth.OTHER_MIB_ALLOWANCE,
    "open_files": 0,
    "tasks": 0,
    "files": 0,
    "disk_mb": 0,
}
SAMPLE_S = 5.0
SAMPLES_MIN = 6  # a short run samples more often
PAUSES_S = {"record": 0.05, "last": 0.05, "raw": 0.2, "aggregation": 0.2}  # between two calls of a kind


def device(number: int) -> str:
    return f"root.soak{number % DATABASES}.d{number}"


@dataclass
class CallStatistics:
    """The latencies of requests by type, and the count of each error."""

    seconds: dict[str, list[float]] = field(default_factory=partial(defaultdict, list))
    errors: dict[str, int] = field(default_factory=partial(defaultdict, int))

    def add(self, other: CallStatistics) -> None:
        for kind, latencies in other.seconds.items():
            self.seconds[kind] += latencies
        for text, number in other.errors.items():
            self.errors[text] += number

    async def call(self, connection: AsyncSession, kind: str, method: str, request: Any) -> Any:
        began = time.perf_counter()
        response = decode(method, await connection.send(encode(method, request)))
        self.seconds[kind].append(time.perf_counter() - began)
        status = getattr(response, "status", response)
        if status.code not in SUCCESS_CODES_0_12:
            self.errors[f"{kind}: {status.code} {status.message}"] += 1
        return response

    def summary(self) -> dict[str, dict[str, float]]:
        return {
            kind: {
                "calls": len(latencies),
                **{f"p{q}_ms": round(float(np.percentile(latencies, q)) * 1000, 1) for q in (50, 99)},
                "max_ms": round(max(latencies) * 1000, 1),
            }
            for kind, latencies in self.seconds.items()
        }


@dataclass
class PacedWriter:
    """A client that writes its own devices. A tablet ends at the current time, or later to avoid an overlap."""

    connection: AsyncSession
    devices: list[int]
    values: np.ndarray
    calls: CallStatistics
    sent: list[tuple[int, str]] = field(default_factory=list)  # (first time, device) of the last calls

    async def write(self, until_s: float, pause_s: float, wait_s: float = 0.0) -> int:
        """Wait `wait_s`, then try to write a tablet every `pause_s` until `until_s`. Return the number written."""
        await asyncio.sleep(wait_s)
        done, due = 0, time.monotonic()
        while time.monotonic() < until_s:
            name = device(self.devices[len(self.sent) % len(self.devices)])
            end = time.time_ns() // 1_000_000
            if len(self.sent) >= len(self.devices):  # an overwritten row would count as missing
                previous_first, _ = self.sent[-len(self.devices)]
                end = max(end, previous_first + 2 * ROWS)
            times = np.arange(end - ROWS, end, dtype=">i8")
            offset = int(times[0]) % (self.values.shape[1] - ROWS)
            cells = self.values[:, offset : offset + ROWS].tobytes()
            request = THRIFT.TSInsertTabletReq(
                self.connection.id, name, NAMES, cells, times.tobytes(), [DOUBLE] * len(NAMES), ROWS
            )
            await self.calls.call(self.connection, "tablet", "insertTablet", request)
            self.sent.append((int(times[0]), name))
            done += 1
            due = max(due + pause_s, time.monotonic() - 1.0)
            if due > time.monotonic():
                await asyncio.sleep(due - time.monotonic())
        return done

    async def missing(self) -> int:
        """Return by how many rows the stored data of the last minute differs from what was written."""
        since = time.time_ns() // 1_000_000 - COUNTED_S * 1_000
        written: dict[str, list[int]] = defaultdict(list)
        for first, name in self.sent:
            written[name].append(first)
        lost = 0
        for name, firsts in written.items():
            recent = [first for first in firsts if first >= since]
            if recent:
                response = await self.connection.query(f"SELECT count(s0) FROM {name} WHERE time >= {recent[0]}")
                lost += abs(len(recent) * ROWS - int.from_bytes(response.queryDataSet.valueList[0], "big"))
        return lost


def run_small_clients(ports: list[int], until_s: float) -> CallStatistics:
    """Run one client per type of small request. Call this in a separate process, since the writers keep theirs busy."""
    calls = CallStatistics()

    async def run_clients() -> None:
        await asyncio.gather(
            *(
                send_small_requests(ports[index % len(ports)], kind, until_s, calls)
                for index, kind in enumerate(PAUSES_S)
            )
        )

    asyncio.run(run_clients())
    return calls


async def send_small_requests(port: int, kind: str, until_s: float, calls: CallStatistics) -> None:
    """Send small requests of one type, with pauses, until `until_s`."""
    connection = await AsyncSession.open(port)
    rng = np.random.default_rng(len(kind))
    cell = bytes([DOUBLE]) + np.array([1.5], ">f8").tobytes()
    while time.monotonic() < until_s:
        name, now = device(int(rng.integers(DEVICES))), time.time_ns() // 1_000_000
        if kind == "record":
            request = THRIFT.TSInsertRecordReq(connection.id, f"root.soak0.r{now % 50}", ["s0"], cell, now)
            await calls.call(connection, kind, "insertRecord", request)
        else:
            statement = {
                "last": f"SELECT LAST * FROM {name}",
                "raw": f"SELECT * FROM {name} WHERE time >= {now - 20_000} LIMIT 1000",
                "aggregation": f"SELECT count(s0), avg(s0), max_value(s0) FROM {name}",
            }[kind]
            request = THRIFT.TSExecuteStatementReq(connection.id, statement, connection.statement_id, 1_000, 60_000)
            response = await calls.call(connection, kind, "executeQueryStatement", request)
            closed = THRIFT.TSCloseOperationReq(connection.id, response.queryId, connection.statement_id)
            await connection.call("closeOperation", closed)
        await asyncio.sleep(PAUSES_S[kind])
    connection.close()


def sample(member: LoopbackNode, pid: int) -> dict[str, float]:
    """Return a node's current use of memory, files, tasks and disk space."""
    values = metrics(member)
    stored = [path.stat().st_size for path in member.directory.rglob("*") if path.is_file()]
    return {
        "memory_mb": memory_mb(pid),
        "other_mib": growth.other_mib(pid, values),
        "open_files": open_files(pid),
        "tasks": values["iotdb_event_loop_tasks"],
        "files": len(stored),
        "disk_mb": sum(stored) / 1e6,
    }


async def watch(cluster: Processes, until_s: float) -> list[dict[str, float]]:
    """Sample resource use until `until_s`. Each sample has the maximum over the nodes."""
    samples = []
    pause_s = min(SAMPLE_S, (until_s - time.monotonic()) / SAMPLES_MIN)
    while time.monotonic() < until_s:
        try:
            nodes = [
                await asyncio.to_thread(sample, member, cluster.pid(member.number) or 0) for member in cluster.members
            ]
        except FileNotFoundError:  # a file was deleted during the count
            continue
        samples.append({name: max(node[name] for node in nodes) for name in nodes[0]})
        await asyncio.sleep(pause_s)
    return samples


async def soak(cluster: Processes, minutes: float, share: float, trial_s: float) -> dict[str, Any]:
    ports, trial, calls = cluster.ports, CallStatistics(), CallStatistics()
    walk = np.round(np.cumsum(np.random.default_rng(1).normal(0, 1, (len(NAMES), 100_000)), axis=1), 2).astype(">f8")
    writers = [
        PacedWriter(
            await AsyncSession.open(ports[index % len(ports)]), list(range(index, DEVICES, CLIENTS)), walk, trial
        )
        for index in range(CLIENTS)
    ]
    for database in range(DATABASES):
        for statement in (
            f"SET STORAGE GROUP TO root.soak{database}",
            f"SET TTL TO root.soak{database} {TTL_S * 1_000}",
        ):
            request = THRIFT.TSExecuteStatementReq(writers[0].connection.id, statement, 0, 1, 60_000)
            await trial.call(writers[0].connection, "setup", "executeUpdateStatement", request)
    await asyncio.gather(*(writer.write(time.monotonic() + 2, 0) for writer in writers))  # warm up
    began = time.monotonic()
    peak_rate = sum(await asyncio.gather(*(writer.write(began + trial_s, 0) for writer in writers))) / (
        time.monotonic() - began
    )
    until_s = time.monotonic() + minutes * 60
    for writer in writers:
        writer.calls = calls
    watched = asyncio.create_task(watch(cluster, until_s))
    pause_s = CLIENTS / (peak_rate * share)
    with ProcessPoolExecutor(1, get_context("spawn")) as other:
        small_calls = asyncio.get_running_loop().run_in_executor(other, run_small_clients, ports, until_s)
        done = sum(
            await asyncio.gather(
                *(writer.write(until_s, pause_s, index / CLIENTS * pause_s) for index, writer in enumerate(writers))
            )
        )
        calls.add(await small_calls)
    medians = growth.medians_of_thirds(await watched, ALLOWANCES)
    lost = sum([await writer.missing() for writer in writers])
    stall_s = max(max(latencies) for latencies in calls.seconds.values())
    grown = growth.grown(medians, ALLOWANCES)
    peak_mib = round(max(memory_mb(pid, peak=True) for pid in cluster.pids) * MIB_PER_MB)
    has_failed = lost or calls.errors or trial.errors or cluster.complaints()
    return {
        "ok": not (has_failed or grown or stall_s > STALL_S_MAX or peak_mib > growth.NODE_MIB),
        "most_points_per_s": round(peak_rate * ROWS * len(NAMES)),
        "points_per_s": round(done * ROWS * len(NAMES) / (minutes * 60)),
        "calls": calls.summary(),
        "second_and_last_third": medians,
        "peak_mib": peak_mib,
        "grown": grown,
        "missing_rows": lost,
        "errors": {**trial.errors, **calls.errors},
        "complaints": cluster.complaints()[:5],
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=30)
    parser.add_argument("--share", type=float, default=0.7, help="the insert rate as a fraction of the peak rate")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--keep", action="store_true", help="keep data and logs")
    options = parser.parse_args()
    began, directory = time.monotonic(), Path(tempfile.mkdtemp(prefix="iotdb-soak-"))
    with Processes(
        directory, options.nodes, node_memory_mb=growth.NODE_MIB, log_bytes_max=LOG_BYTES, ttl_grace_ms=0
    ) as cluster:
        figures = asyncio.run(soak(cluster, options.minutes, options.share, min(10.0, options.minutes * 10)))
    return finish_run("soak", directory, figures, seed=1, began=began, keep=options.keep)


if __name__ == "__main__":
    sys.exit(main())
