"""Server CPU per MQTT message on three replicas, from devices that each publish ten fields every ten seconds.

Each device has its own connection and account, and the messages are spread evenly in time and over the nodes. The
baseline is a put of the same row into three members of etcd, through its JSON gateway, if `etcd` is on the PATH. Costs
include the idle work of the servers. Afterwards the count and sum of the rows are compared with what was acknowledged.

Prints the costs, their ratios to etcd, and a line of JSON. Exits with 1 if a request fails or rows are wrong.
Missed targets are listed but do not change the exit code, because the ratios depend on the machine's load.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import random
import resource
import shutil
import tempfile
import time
from base64 import b64encode
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from bench.harness.launcher import SHIPPED_SETTINGS, Server
from bench.harness.peers import etcd
from bench.harness.processes import Processes
from bench.harness.report import print_heading, print_result, print_row
from bench.harness.resources import cpu_ms
from bench.harness.thrift import RequestFailed, Session
from bench.senders import clients
from bench.senders.clients import MqttJsonSender, MqttLineSender, MqttRuleSender, Row, Sender, Workload
from iotdb_cluster.cli.local_cluster.loopback import MQTT_PORT
from iotdb_cluster.server.ports import port_taken

NODES = 3
INTERVAL_S = 10
SETTLE_S = 2
OVERLOADED_MS = 100  # with this median latency, etcd lacks CPU time and combines more puts than usual
CONCURRENT_SENDERS = 100  # while they connect and send their first message
DEVICES_PER_REQUEST = 500  # while accounts and series are created
TARGETS = {100: 0.8, 900: 0.55}  # the highest ratio to etcd, by messages per second
READING = Workload(1, 1, 10, "whole")
FORMATS = {  # by the name of their database
    "by_rule": (MqttRuleSender, clients.rule_totals),
    "lines": (MqttLineSender, clients.table_totals),
    "tree_json": (MqttJsonSender, clients.tree_totals),
}


class Cost(NamedTuple):
    """The servers' CPU time per message, and the time until its acknowledgement."""

    cpu_ms: float
    median_ms: float
    p99_ms: float


class EtcdSender(Sender):
    """Puts each row under the name of its device."""

    async def send(self, rows: list[Row]) -> None:
        for row in rows:
            entry = {"key": row.path(self.database), "value": row.line()}
            body = json.dumps({name: b64encode(text.encode()).decode() for name, text in entry.items()})
            await self._post("/v3/kv/put", "application/json", body)

    def login_header(self) -> str:
        return ""


class Readings:
    """Sends rows with distinct times, and keeps the count and sum of the acknowledged ones."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self._ticks: dict[int, int] = {}
        self.count = 0
        self.total = 0.0

    async def send(self, sender: Sender, devices: Sequence[int] = ()) -> None:
        """Send the next row of the sender's own device, or of these devices."""
        rows = []
        for device in devices or [sender.number]:
            self._ticks[device] = self._ticks.get(device, 0) + 1
            rows += READING.request(self._random, device, self._ticks[device])
        async with asyncio.timeout(clients.TIMEOUT_S):
            await sender.send(rows)
        self.count += len(rows)
        self.total += sum(row.fields["f0"] for row in rows)


async def for_each(senders: Sequence[Sender], action: Callable[[Sender], Awaitable[None]]) -> None:
    for start in range(0, len(senders), CONCURRENT_SENDERS):
        await asyncio.gather(*map(action, senders[start : start + CONCURRENT_SENDERS]))


def in_requests(devices: range) -> list[range]:
    return [devices[start : start + DEVICES_PER_REQUEST] for start in range(0, len(devices), DEVICES_PER_REQUEST)]


async def measure(pids: list[int], senders: Sequence[Sender], readings: Readings, rate: int, rounds: int) -> Cost:
    """Let the senders take turns at this total rate, after a message from each that is not measured."""
    await for_each(senders, readings.send)
    began_s = time.monotonic() + SETTLE_S
    count = rate * INTERVAL_S * rounds
    latencies_ms = []

    async def send_in_turn(sender: Sender) -> None:
        for message in range(sender.number, count, len(senders)):
            due_s = began_s + message / rate
            await asyncio.sleep(due_s - time.monotonic())
            await readings.send(sender)
            latencies_ms.append(1000 * (time.monotonic() - due_s))

    sending = asyncio.gather(*map(send_in_turn, senders))
    await asyncio.sleep(began_s - time.monotonic())
    before_ms = cpu_ms(*pids)
    await sending
    latencies_ms.sort()
    return Cost((cpu_ms(*pids) - before_ms) / count, latencies_ms[count // 2], latencies_ms[count * 99 // 100])


async def measure_etcd(server: Server, rate: int, options: argparse.Namespace) -> Cost:
    senders = [EtcdSender("fleet", number) for number in range(rate)]
    for sender in senders:
        await sender.connect(server.ports[sender.number % NODES])
    cost = await measure(server.pids, senders, Readings(options.seed), rate, options.rounds)
    for sender in senders:
        sender.writer.close()
    return cost


class Fleet:
    """A growing number of devices that are connected to a cluster, and can publish in each format."""

    def __init__(self, cluster: Processes, options: argparse.Namespace) -> None:
        self._cluster = cluster
        self._options = options
        self._mqtt_ports = [int(member.mqtt_port or "") for member in cluster.members]
        self._web_port = port = cluster.member(1).web_port
        self._readings = {name: Readings(options.seed) for name in options.formats}
        self.devices: list[MqttLineSender] = []

        clients.execute(port, "CREATE ROLE devices")
        clients.execute(port, "GRANT WRITE_DATA ON root.tree_json.** TO ROLE devices", "v2")
        for database, table in ("by_rule", "readings"), ("lines", "m0"):
            clients.execute(port, f"CREATE DATABASE {database}")
            clients.execute(port, f"CREATE TABLE {database}.{table} (id TAG, f0 DOUBLE)")
            clients.execute(port, f"GRANT INSERT ON TABLE {database}.{table} WHERE id = current_user TO ROLE devices")
        clients.create_rule(port, "by_rule", READING)

    async def grow(self, size: int) -> None:
        """Add devices with their accounts, columns and series, and connect them."""
        for numbers in in_requests(range(len(self.devices), size)):
            devices = [MqttLineSender("device", number) for number in numbers]
            if not self._options.as_root:
                self._create_accounts(devices)
            await for_each(devices, lambda device: device.connect(self._mqtt_ports[device.number % NODES]))
            self.devices += devices
            for name, readings in self._readings.items():
                for node, port in enumerate(self._mqtt_ports):
                    administrator = FORMATS[name][0](name, numbers[0])
                    await administrator.connect(port)
                    await readings.send(administrator, [number for number in numbers if number % NODES == node])
                    administrator.writer.close()

    def _create_accounts(self, devices: Sequence[MqttLineSender]) -> None:
        by_user = {f"d{device.number}_0": device for device in devices}  # the tag `id` of its rows
        with closing(Session(self._cluster.ports[0])) as root:
            root.execute(f"CREATE USERS {', '.join(by_user)} WITH ROLE devices")
            _, columns = root.execute(f"CREATE SECRET factory FOR USER {', '.join(by_user)}").decode()
        for user, secret in zip(*columns.values(), strict=True):
            device = by_user[user.decode()]
            device.user, device.password = user.decode(), secret.decode()

    async def measure(self, name: str) -> Cost:
        """Measure one format. Raises RequestFailed if the stored rows are not the acknowledged ones."""
        kind, totals = FORMATS[name]
        readings = self._readings[name]
        senders = [kind(name, device.number) for device in self.devices]
        for sender, device in zip(senders, self.devices, strict=True):
            sender.reader, sender.writer = device.reader, device.writer
        cost = await measure(self._cluster.pids, senders, readings, len(senders) // INTERVAL_S, self._options.rounds)
        count, total = totals(self._web_port, name, "m0")
        if count != readings.count or not math.isclose(total, readings.total, rel_tol=1e-9):
            raise RequestFailed(f"{name}: the count and sum are {count, total}, not {readings.count, readings.total}")
        return cost


async def run(options: argparse.Namespace) -> dict[str, object]:
    """Print each measurement, and return the figures of the result."""
    costs: dict[str, Cost] = {}
    missed = []
    print_heading("Format, messages per second", "CPU ms", "median ms", "p99 ms", "ratio", "target")
    with tempfile.TemporaryDirectory(prefix="iotdb-bench-") as directory:
        # This reserves the cluster's ports, which the connections to etcd could otherwise take.
        cluster = Processes(Path(directory), NODES, checkout=options.checkout, **SHIPPED_SETTINGS)
        cluster.loopback.enables_mqtt = True
        if any(port_taken(MQTT_PORT + cluster.loopback.offset + node) for node in range(NODES)):
            raise RequestFailed("another program uses one of the cluster's MQTT ports: run the benchmark again")

        if shutil.which("etcd"):
            with etcd(NODES) as server:
                for rate in options.rates:
                    cost = costs[f"etcd, {rate}"] = await measure_etcd(server, rate, options)
                    print_row(f"etcd, {rate}", *cost, note="overloaded" if cost.median_ms > OVERLOADED_MS else "")
        else:
            print("etcd is not on the PATH, so there are no ratios to it; Debian's package is etcd-server")

        with cluster:
            fleet = Fleet(cluster, options)
            for rate in sorted(options.rates):
                await fleet.grow(rate * INTERVAL_S)
                for name in options.formats:
                    label = f"{name}, {rate}"
                    cost = costs[label] = await fleet.measure(name)
                    ratio = cost.cpu_ms / baseline.cpu_ms if (baseline := costs.get(f"etcd, {rate}")) else None
                    if is_missed := ratio is not None and ratio > TARGETS.get(rate, math.inf):
                        missed.append(label)
                    print_row(label, *cost, ratio, TARGETS.get(rate), missed=is_missed)
            for device in fleet.devices:
                device.writer.close()
    figures = {key: {label: round(getattr(cost, key), 3) for label, cost in costs.items()} for key in Cost._fields}
    return {"ok": True, "missed": missed, "rates": sorted(options.rates), **figures}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--rates", type=int, nargs="+", default=list(TARGETS), help="messages per second")
    add("--rounds", type=int, default=3, help="measured messages of each device")
    add("--formats", nargs="+", choices=FORMATS, default=list(FORMATS))
    add("--as-root", action="store_true", help="all devices use the administrator's account")
    add("--checkout", type=Path, metavar="DIRECTORY", help="measure this source tree instead")
    add("--seed", type=int, default=1)
    options = parser.parse_args()
    if min(options.rounds, *options.rates) < 1:
        parser.error("--rates and --rounds must be positive")
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    began = time.monotonic()
    print_result("bench-occasional", began, asyncio.run(run(options)) | {"seed": options.seed})


if __name__ == "__main__":
    main()
