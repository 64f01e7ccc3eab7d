"""MQTT devices publish one row at a time with QoS 1 to three nodes, one of which is killed and later restarted.

Each device has its own connection; half send JSON and half line protocol. Prints progress and a line of JSON. Exits
with 1 if the 99th percentile of the acknowledgements in the steady state is 250 ms or more, a device of the killed node
has no acknowledgement within 30 s, an acknowledged row is missing, or a node logged an error or used more than 1 GiB.
The steady state excludes the first two intervals, which create the series, and the 30 s after the kill and the restart.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import random
import resource
import socket
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import numpy as np
import uvloop

from bench.harness.launcher import SHIPPED_SETTINGS
from bench.harness.mqtt import CONNACK, RECONNECT_S, RESPONSE_S_MAX, configure_mqtt_port, packet, string
from bench.harness.processes import Processes
from bench.harness.report import finish_run
from bench.harness.resources import MIB_PER_MB, cpu_ms, memory_mb
from iotdb_cluster.cli.client.connection import LoginOptions, RemoteResultSet
from iotdb_cluster.dialects import CURRENT_DIALECT

NODES = 3
LIMIT_MIB = 1_024
SETTINGS: dict[str, Any] = {
    "node_memory_mb": LIMIT_MIB,
    "enable_mqtt_service": "true",
}
P99_MS_MAX, RECOVERY_S_MAX = 250, 30
JSON = b'{"device":"root.soak.d%d","timestamp":%d,"measurements":["v","a","b","c"],"values":[%d,1.5,20.25,0.5]}'
LINE = b"probe,id=d%d v=%d,a=1.5,b=20.25,c=0.5 %d000000"
QUERIES = {False: "SELECT v FROM root.soak.* ALIGN BY DEVICE", True: "SELECT time, id, v FROM soak.probe"}


class MqttSoak:
    """The simulated MQTT devices and the record of their messages. Times are seconds since the start."""

    def __init__(self, cluster: Processes, ports: list[int], options: argparse.Namespace) -> None:
        self._cluster, self._ports = cluster, ports
        self._devices, self._interval_s, self._seconds = options.devices, options.interval, 60 * options.minutes
        self._rounds = int(self._seconds / self._interval_s)
        seeds = random.Random(options.seed)
        self._victim = seeds.randrange(NODES)
        phases = np.array([seeds.random() for _ in range(self._devices)])
        self._due_s = (phases[:, None] + np.arange(self._rounds)) * self._interval_s  # by device and round
        self._acknowledged_s = np.full_like(self._due_s, math.inf)
        self._began, self._began_ms = time.monotonic(), time.time_ns() // 1_000_000
        self._killed_s = self._restarted_s = math.inf
        self._recovered_s: dict[int, float] = {}  # of the killed node's devices
        self._node_of = [device % NODES for device in range(self._devices)]
        self._reconnects = 0
        self._peak_mib = self._cores = 0.0

    def _now_s(self) -> float:
        return time.monotonic() - self._began

    def _row(self, device: int, number: int) -> tuple[int, int]:
        """Return the timestamp and value of a message."""
        return self._began_ms + int(1000 * self._due_s[device, number]), device * self._rounds + number

    async def _device(self, device: int) -> None:
        """Publish every message until it is acknowledged, and try the next node after each failure."""
        login = string("MQTT") + b"\x04\xc2" + math.ceil(6 * self._interval_s).to_bytes(2)
        login += string(f"d{device}") + string("root") + string("root")
        number = 0
        while number < self._rounds:
            try:
                reader, writer = await asyncio.open_connection("127.0.0.1", self._ports[self._node_of[device]])
                with closing(writer):
                    writer.write(packet(0x10, login))
                    if await reader.readexactly(4) != CONNACK:
                        raise ConnectionRefusedError
                    while number < self._rounds:
                        await self._publish(device, number, reader, writer)
                        number += 1
            except OSError, asyncio.IncompleteReadError:
                self._reconnects += 1
                self._node_of[device] = (self._node_of[device] + 1) % NODES
                await asyncio.sleep(RECONNECT_S)

    async def _publish(
        self, device: int, number: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        timestamp, value = self._row(device, number)
        payload = LINE % (device, value, timestamp) if device % 2 else JSON % (device, timestamp, value)
        packet_id = (number % 65_535 + 1).to_bytes(2)
        message = packet(0x32, string("soak") + packet_id + payload)
        # Reading starts before the message is due, so that a device notices at once when its node dies.
        delay_s = float(self._due_s[device, number]) - self._now_s()
        timer = asyncio.get_running_loop().call_later(delay_s, lambda: writer.is_closing() or writer.write(message))
        try:
            response = await reader.readexactly(4)
        finally:
            timer.cancel()
        if response != b"\x40\x02" + packet_id:
            raise ValueError(f"device {device} received {response!r} instead of PUBACK {packet_id!r}")
        self._acknowledged_s[device, number] = now_s = self._now_s()
        if self._recovered_s.get(device) == math.inf and self._node_of[device] != self._victim:
            self._recovered_s[device] = now_s

    def _sample_memory(self) -> None:
        pids = filter(None, map(self._cluster.pid, range(1, NODES + 1)))
        self._peak_mib = max(self._peak_mib, *(memory_mb(pid, peak=True) * MIB_PER_MB for pid in pids))

    async def _kill_and_restart(self) -> None:
        await asyncio.sleep(2 * self._interval_s)
        pids = self._cluster.pids
        before_ms, before_s = cpu_ms(*pids), self._now_s()
        await asyncio.sleep(0.6 * self._seconds - self._now_s())
        self._cores = (cpu_ms(*pids) - before_ms) / 1000 / (self._now_s() - before_s)
        self._sample_memory()
        self._recovered_s = {device: math.inf for device, node in enumerate(self._node_of) if node == self._victim}
        self._killed_s = self._now_s()
        await asyncio.to_thread(self._cluster.kill, self._victim + 1)
        print(f"{self._killed_s:4.0f} s  killed node {self._victim + 1}", flush=True)
        await asyncio.sleep(max(0.2 * self._seconds, RECOVERY_S_MAX))
        self._restarted_s = self._now_s()
        await asyncio.to_thread(self._cluster.launch, self._victim + 1)

    async def _print_progress(self) -> None:
        while True:
            since_s = self._now_s()
            await asyncio.sleep(self._seconds / 10)
            recent = (self._acknowledged_s >= since_s) & np.isfinite(self._acknowledged_s)
            print(f"{self._now_s():4.0f} s ", self._latencies(recent), f"reconnects={self._reconnects}", flush=True)

    def _latencies(self, selected: np.ndarray) -> dict[str, float]:
        """Summarize latencies from the time when each message was due, which includes waiting for its predecessor."""
        times_ms = 1000 * (np.minimum(self._acknowledged_s[selected], self._now_s()) - self._due_s[selected])
        p50, p99, slowest = np.percentile(times_ms, (50, 99, 100)).round(1).tolist() if len(times_ms) else (0, 0, 0)
        return {"messages": len(times_ms), "p50_ms": p50, "p99_ms": p99, "max_ms": slowest}

    async def run(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            progress = tasks.create_task(self._print_progress())
            tasks.create_task(self._kill_and_restart())
            devices = [tasks.create_task(self._device(device)) for device in range(self._devices)]
            _, unfinished = await asyncio.wait(devices, timeout=self._seconds + RESPONSE_S_MAX)
            for task in (progress, *unfinished):
                task.cancel()

    def _stored(self) -> np.ndarray:
        """Return which messages the restarted node returns with the correct device, timestamp and value."""
        self._cluster.wait()
        stored = np.zeros(self._due_s.shape, np.bool_)
        login = LoginOptions("127.0.0.1", self._cluster.ports[self._victim], "root", "root", "UTC")
        for tables, query in QUERIES.items():
            with closing(login.connect(CURRENT_DIALECT, tables=tables)) as connection:
                results = connection.execute(query)
                assert isinstance(results, RemoteResultSet), results
                for page in results.pages():
                    for timestamp, name, value in zip(*(column.cells.tolist() for column in page.columns), strict=True):
                        device, number = int(name.rpartition(b"d")[2]), int(value) % self._rounds
                        stored[device, number] |= (timestamp, value) == self._row(device, number)
        return stored

    def report(self) -> dict[str, Any]:
        is_steady, is_acknowledged = self._due_s >= 2 * self._interval_s, np.isfinite(self._acknowledged_s)
        for event_s in (self._killed_s, self._restarted_s):  # messages in flight at the event are excluded too
            is_steady &= (self._due_s < event_s - P99_MS_MAX / 1000) | (self._due_s > event_s + RECOVERY_S_MAX)
        steady = self._latencies(is_steady)
        recovery_s = min(max(self._recovered_s.values(), default=math.inf), self._now_s()) - self._killed_s
        lost, unacknowledged = int((is_acknowledged & ~self._stored()).sum()), int((~is_acknowledged).sum())
        self._sample_memory()
        errors = self._cluster.complaints()
        is_fast = steady["p99_ms"] < P99_MS_MAX and recovery_s < RECOVERY_S_MAX
        return {
            "ok": is_fast and self._peak_mib <= LIMIT_MIB and not (lost or unacknowledged or errors),
            "devices": self._devices,
            "steady": steady,
            "recovery_s": round(recovery_s, 1),
            "reconnects": self._reconnects,
            "acknowledged": int(is_acknowledged.sum()),
            "unacknowledged": unacknowledged,
            "lost": lost,
            "peak_mib": round(self._peak_mib),
            "cores": round(self._cores, 2),
            "errors": errors[:5],
        }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--devices", type=int, default=10_000)
    parser.add_argument("--interval", type=float, default=10, help="seconds between the messages of a device")
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--keep", action="store_true", help="keep data and logs even if the run passes")
    options, began = parser.parse_args(), time.monotonic()
    if options.devices < NODES or not 0 < 5 * options.interval <= 60 * options.minutes:
        parser.error(f"the run needs at least {NODES} devices and five intervals")
    files, (soft, hard) = options.devices + 1_000, resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= hard < files:
        parser.error(f"{options.devices} devices need {files} open files, but the limit is {hard} (ulimit -Hn)")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(files, soft), hard))
    directory = Path(tempfile.mkdtemp(prefix="iotdb-mqtt-"))
    with ExitStack() as stack:
        cluster = Processes(directory, NODES, **SHIPPED_SETTINGS, **SETTINGS)
        ports = [configure_mqtt_port(member, stack.enter_context(socket.socket())) for member in cluster.members]
        soak = MqttSoak(stack.enter_context(cluster), ports, options)
        uvloop.run(soak.run())
        report = soak.report()
    return finish_run("soak-mqtt", directory, report, seed=options.seed, began=began, keep=options.keep)


if __name__ == "__main__":
    sys.exit(main())
