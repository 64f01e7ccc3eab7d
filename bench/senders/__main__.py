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
import math
import random
import shutil
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from bench.harness.launcher import this_server
from bench.harness.peers import free_port, influxdb
from bench.harness.report import print_heading, print_result, print_row
from bench.harness.resources import cpu_ms, profiling
from bench.harness.thrift import RequestFailed
from bench.senders.clients import (
    TIMEOUT_S,
    WORKLOADS,
    MqttJsonSender,
    MqttLineSender,
    MqttRuleSender,
    RestSender,
    Sender,
    create_rule,
    influx_totals,
    influxql,
    rule_totals,
    table_totals,
    tree_totals,
)

INFLUX, LINES, LONE, PREVIOUS = "influxdb", "lines", "lone", "lone_previous"
SETTLE_SHARE = 0.2  # measuring continues for this fraction of the sending time, to include deferred work
IDLE_WINDOW_S, IDLE_WINDOWS_MAX, IDLE_SHARE = 0.2, 25, 0.1
Costs = dict[str, dict[str, float]]  # CPU ms per request, by run and workload


class Scenario(NamedTuple):
    """A cluster size and protocol to measure.

    Its cost should be at most `target` (default: the workload's) times that of the run named `reference`.
    """

    nodes: int  # 0 for InfluxDB
    sender: type[Sender]
    reference: str = ""
    target: float | None = None


RUNS = {
    INFLUX: Scenario(0, Sender),
    LINES: Scenario(1, Sender, INFLUX),
    "mqtt_lines": Scenario(1, MqttLineSender, LINES, 1),
    "mqtt_json": Scenario(1, MqttJsonSender, LINES, 1),
    "mqtt_rule": Scenario(1, MqttRuleSender, "mqtt_json", 1.5),
    "rest": Scenario(1, RestSender, LINES, 1),
    "three_nodes": Scenario(3, Sender, LINES, 2.5),
    LONE: Scenario(1, Sender, PREVIOUS, 0.5),
}


class Endpoints(NamedTuple):
    pids: list[int]
    http_ports: list[int]
    mqtt_port: int = 0


@contextmanager
def start_server(run: Scenario, checkout: Path | None) -> Iterator[Endpoints]:
    if not run.nodes:
        with influxdb() as server:
            yield Endpoints(server.pids, server.ports)
        return
    mqtt_port = free_port()
    settings: dict[str, Any] = {"enable_mqtt_service": "true", "mqtt_port": mqtt_port} if run.sender.uses_mqtt else {}
    with this_server(run.nodes, checkout=checkout, **settings) as server:
        assert server.cluster is not None
        yield Endpoints(server.pids, [member.web_port for member in server.cluster.members], mqtt_port)


async def until_idle(server: Endpoints) -> None:
    """Wait for the work that remains from the start of the server or the previous workload."""
    for _ in range(IDLE_WINDOWS_MAX):
        before = cpu_ms(*server.pids)
        await asyncio.sleep(IDLE_WINDOW_S)
        if cpu_ms(*server.pids) - before < IDLE_SHARE * IDLE_WINDOW_S * 1_000:
            return


async def measure(server: Endpoints, name: str, workload: str, options: argparse.Namespace) -> float:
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
    if kind is MqttRuleSender:
        create_rule(server.http_ports[0], database, WORKLOADS[workload])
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
    if kind is MqttRuleSender:
        totals = rule_totals
    for table, count in counts.items():
        stored, sent = totals(server.http_ports[-1], database, table), (count, sums[table] / 100)
        if stored[0] != count or not math.isclose(stored[1], sent[1], rel_tol=1e-11):
            raise RequestFailed(f"{name}, {workload}: the count and sum of {table} are {stored}, not {sent}")
    print(f"{name:12}{workload:15}{cost:7.3f} ms{rate:8,.0f} requests/s{counts.total():11,} rows verified", flush=True)
    return round(cost, 3)


def measure_run(name: str, options: argparse.Namespace, checkout: Path | None = None) -> dict[str, float]:
    run = RUNS[name]
    # Rows of the tree always have a timestamp in ms, which makes the three kinds of device the same.
    workloads = [item for item in options.workloads if not (run.sender.writes_tree and item.startswith("device_"))]
    with start_server(run, checkout) as server:
        return {workload: asyncio.run(measure(server, name, workload, options)) for workload in workloads}


def report(costs: Costs) -> list[str]:
    """Print each cost that has a reference, and return the missed targets."""
    missed = []
    print_heading("CPU ms per request", "cost", "reference", "its cost", "ratio", "target")
    for name, run in RUNS.items():
        for workload, cost in costs.get(name, {}).items() if run.reference in costs else ():
            # The tree has one kind of device; see `measure_run`.
            if (reference := costs[run.reference].get(workload, costs[run.reference].get("device"))) is None:
                continue
            target = run.target or WORKLOADS[workload].target
            if is_missed := cost > target * reference:
                missed.append(f"{name}, {workload}")
            print_row(f"{name}, {workload}", cost, run.reference, reference, cost / reference, target, missed=is_missed)
    return missed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--senders", type=int, default=200)
    add("--seconds", type=float, default=4, help="sending time for each run and workload")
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
        print(f"with {options.previous}:")
        costs[PREVIOUS] = measure_run(LONE, options, options.previous)
    result = {"ok": True, "missed": report(costs), "senders": options.senders}
    print_result("bench-senders", began, result | {"seed": options.seed, "cpu_ms": costs})


if __name__ == "__main__":
    main()
