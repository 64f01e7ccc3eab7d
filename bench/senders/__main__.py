"""Server CPU per small write, from many senders that each have a connection and one request in flight.

Runs each workload as line protocol, MQTT (QoS 1) and REST on one node, as line protocol on three nodes and from a lone
sender, and on InfluxDB 1.x if `influxd` is on the PATH. The first request of each sender, which creates its series, is
not measured. Afterwards the count and sum of each table are compared with what was acknowledged.

Prints the costs, their ratios to the targets, and a line of JSON. Exits with 1 if a request fails or rows are wrong.
Missed targets are listed but do not change the exit code, because the ratios depend on the machine's load.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import math
import os
import random
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from cpu import cpu_ms
from fleet_servers import running_process, this_server
from measuring import commit
from peer_commands import free_port
from senders_clients import (
    TIMEOUT_S,
    WORKLOADS,
    MqttJsonSender,
    MqttLineSender,
    RestSender,
    Sender,
    influx_totals,
    influxql,
    table_totals,
    tree_totals,
)
from thrift_session import RequestFailed

INFLUX, LINES, LONE, PREVIOUS = "influxdb", "lines", "lone", "lone_previous"
SETTLE_SHARE = 0.2  # of the sending time is also measured afterwards, for deferred work
IDLE_WINDOW_S, IDLE_WINDOWS_MAX, IDLE_SHARE = 0.2, 25, 0.1
Costs = dict[str, dict[str, float]]  # CPU ms per request, by run and workload


class Run(NamedTuple):
    """A column of the report. Its cost should be at most `target` (None: the workload's) times that of `reference`."""

    nodes: int  # 0 for InfluxDB
    sender: type[Sender]
    reference: str = ""
    target: float | None = None


RUNS = {
    INFLUX: Run(0, Sender),
    LINES: Run(1, Sender, INFLUX),
    "mqtt_lines": Run(1, MqttLineSender, LINES, 1),
    "mqtt_json": Run(1, MqttJsonSender, LINES, 1),
    "rest": Run(1, RestSender, LINES, 1),
    "three_nodes": Run(3, Sender, LINES, 2.5),
    LONE: Run(1, Sender, PREVIOUS, 0.5),
}


class Server(NamedTuple):
    pids: list[int]
    http_ports: list[int]
    mqtt_port: int = 0


@contextmanager
def influxdb() -> Iterator[Server]:
    with tempfile.TemporaryDirectory(prefix="influxdb-") as directory:
        port, configuration = free_port(), Path(directory, "influxdb.conf")
        configuration.write_text(
            f'reporting-enabled = false\nreporting-disabled = true\nbind-address = "127.0.0.1:{free_port()}"\n'
            f'[meta]\ndir = "{directory}/meta"\n'
            f'[data]\ndir = "{directory}/data"\nwal-dir = "{directory}/wal"\n'
            "[monitor]\nstore-enabled = false\n"
            f'[http]\nbind-address = "127.0.0.1:{port}"\nlog-enabled = false\n'
        )
        with running_process(["influxd", "-config", str(configuration)], {}, directory, port) as pid:
            yield Server([pid], [port])


@contextmanager
def cluster(run: Run) -> Iterator[Server]:
    mqtt_port = free_port()
    settings = {"enable_mqtt_service": "true", "mqtt_port": mqtt_port} if run.sender.uses_mqtt else {}
    with this_server(run.nodes, **settings) as server:
        assert server.cluster is not None
        yield Server(server.pids, [member.web_port for member in server.cluster.members], mqtt_port)


@contextmanager
def profiling(command: str | None, pid: int, phase: str) -> Iterator[None]:
    if not command:
        yield
        return
    with subprocess.Popen(shlex.split(command.format(pid=pid, phase=phase)), stdout=subprocess.DEVNULL) as profiler:
        try:
            yield
        finally:
            profiler.send_signal(signal.SIGINT)


async def until_idle(server: Server) -> None:
    """Wait for the work that remains from the start of the server or the previous workload."""
    for _ in range(IDLE_WINDOWS_MAX):
        before = cpu_ms(*server.pids)
        await asyncio.sleep(IDLE_WINDOW_S)
        if cpu_ms(*server.pids) - before < IDLE_SHARE * IDLE_WINDOW_S * 1_000:
            return


async def measure(server: Server, name: str, workload: str, options: argparse.Namespace) -> float:
    """Return the CPU ms per request. Raises RequestFailed if the stored rows are not the acknowledged ones."""
    kind, database, rng = RUNS[name].sender, f"site_{workload}", random.Random(options.seed)
    senders = [kind(database, number) for number in range(1 if name == LONE else options.senders)]
    counts, sums = Counter[str](), Counter[str]()

    async def send(sender: Sender, tick: int) -> None:
        await sender.send(rows := WORKLOADS[workload].request(rng, sender.number, tick))
        for row in rows:
            counts[row.table] += 1
            sums[row.table] += round(100 * row.fields["f0"])

    async def send_until(sender: Sender, end: float) -> int:
        tick = 0
        while not tick or time.monotonic() < end:
            await send(sender, tick := tick + 1)
        return tick

    if not kind.writes_tree:
        influxql(server.http_ports[0], "", f"CREATE DATABASE {database}")
    async with asyncio.timeout(TIMEOUT_S + 2 * options.seconds):
        for sender, port in zip(senders, itertools.cycle([server.mqtt_port] if kind.uses_mqtt else server.http_ports)):
            await sender.connect(port)
        await send(senders[0], 0)
        await asyncio.gather(*(send(sender, 0) for sender in senders[1:]))
        await until_idle(server)
        with profiling(options.profile, server.pids[0], f"{name}-{workload}"):
            before, began = cpu_ms(*server.pids), time.monotonic()
            requests = sum(await asyncio.gather(*(send_until(sender, began + options.seconds) for sender in senders)))
            rate = requests / (time.monotonic() - began)
            await asyncio.sleep(SETTLE_SHARE * options.seconds)
            cost = (cpu_ms(*server.pids) - before) / requests
    for sender in senders:
        sender.writer.close()
    totals = influx_totals if name == INFLUX else tree_totals if kind.writes_tree else table_totals
    for table, count in counts.items():
        stored, sent = totals(server.http_ports[-1], database, table), (count, sums[table] / 100)
        if stored[0] != count or not math.isclose(stored[1], sent[1], rel_tol=1e-11):
            raise RequestFailed(f"{name}, {workload}: the count and sum of {table} are {stored}, not {sent}")
    print(f"{name:12}{workload:15}{cost:7.3f} ms{rate:8,.0f} requests/s{counts.total():11,} rows verified", flush=True)
    return round(cost, 3)


def measure_run(name: str, options: argparse.Namespace) -> dict[str, float]:
    run = RUNS[name]
    # Rows of the tree always have a timestamp in ms, which makes the three kinds of device the same.
    workloads = [item for item in options.workloads if not (run.sender.writes_tree and item.startswith("device_"))]
    with cluster(run) if run.nodes else influxdb() as server:
        return {workload: asyncio.run(measure(server, name, workload, options)) for workload in workloads}


def measure_previous(options: argparse.Namespace) -> dict[str, float]:
    """Measure the lone sender with the package of another checkout."""
    command = [sys.executable, str(Path(__file__).resolve()), "--only", LONE, "--workloads", *options.workloads]
    command += ["--seconds", str(options.seconds), "--seed", str(options.seed)]
    environment = {**os.environ, "PYTHONPATH": str(options.previous.resolve())}
    output = subprocess.check_output(command, cwd=options.previous, env=environment, text=True)
    return dict(json.loads(output.splitlines()[-1])["cpu_ms"][LONE])


def report(costs: Costs) -> list[str]:
    """Print each cost that has a reference, and return the missed targets."""
    missed = []
    print(f"\n{'CPU ms per request':27}{'cost':>7}  {'reference':21}{'ratio':>7}{'target':>8}")
    for name, run in RUNS.items():
        for workload, cost in costs.get(name, {}).items() if run.reference in costs else ():
            reference, target = costs[run.reference][workload], run.target or WORKLOADS[workload].target
            if is_missed := cost > target * reference:
                missed.append(f"{name}, {workload}")
            ratios = f"{cost / reference:7.2f}{target:8}{'  missed' * is_missed}"
            print(f"{name:12}{workload:15}{cost:7.3f}  {run.reference:14}{reference:7.3f}{ratios}")
    return missed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--senders", type=int, default=200)
    add("--seconds", type=float, default=4, help="of sending, for each run and workload")
    add("--seed", type=int, default=1)
    add("--only", nargs="+", choices=RUNS, default=list(RUNS))
    add("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    add("--previous", type=Path, metavar="DIRECTORY", help="a checkout to compare the lone sender with")
    add("--profile", metavar="COMMAND", help="run this during each measurement; {pid} and {phase} are replaced")
    options, began = parser.parse_args(), time.monotonic()
    if options.senders < 1 or options.seconds <= 0:
        parser.error("--senders and --seconds must be positive")
    if INFLUX in options.only and not shutil.which("influxd"):
        print("influxd is not on the PATH, so there are no ratios to it; Debian's package is influxdb")
        options.only.remove(INFLUX)
    costs = {name: measure_run(name, options) for name in options.only}
    if options.previous:
        costs[PREVIOUS] = measure_previous(options)
    facts = {"load": round(os.getloadavg()[0], 1), "commit": commit(), "seconds": round(time.monotonic() - began)}
    result = {"target": "bench-senders", "ok": True, "missed": report(costs), "senders": options.senders}
    print(json.dumps({**result, "seed": options.seed, **facts, "cpu_ms": costs}))


if __name__ == "__main__":
    main()
