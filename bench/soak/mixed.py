"""Three nodes of 1 GiB each serve well-behaved and misbehaving clients on all ports at the same time.

Prints a line per minute and a line of JSON. Exits with 1 if a valid request failed, a result was wrong, a node logged
an error or passed its memory limit, its memory accounts stayed above their budget or were not released at the end, a
port was never busy, or memory or metadata was clearly higher in the last third than in the second.
"""

from __future__ import annotations

import argparse
import os
import random
import resource
import statistics
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

from bench.harness.http import metrics
from bench.harness.launcher import FAILURES, SHIPPED_SETTINGS
from bench.harness.processes import Processes
from bench.harness.report import finish_run
from bench.harness.resources import MIB_PER_MB, memory_mb, open_files
from bench.harness.thrift import RequestFailed
from bench.soak import growth, mixed_ports
from bench.soak import mixed_clients as clients
from iotdb_cluster.cli.client.connection import Disconnected, RequestRefused
from iotdb_cluster.cli.local_cluster.loopback import LoopbackNode

NODES, COLLECTORS, CONCURRENT_QUERIES = 3, 9, 20
LIMIT_MIB = 1_024
# Without a grace period, rows are erased as they are after a table's first day.
SETTINGS: dict[str, Any] = {"node_memory_mb": LIMIT_MIB, "partition_interval": 10, "ttl_grace_ms": 0}
BUDGET_MIB = 768
OPEN_FILES = 4_096  # for the clients' connections
SAMPLE_S = 2
OVER_BUDGET_SAMPLES = 2  # in a row; a single one may be taken just before the node shrinks its caches
RELEASE_S_MAX = 90  # after the last client has left
FAILURES_MAX = 30  # the run ends early after this many
# Rows expire after two minutes, and a busy node removes their shards up to three minutes later. In a shorter run, it is
# still filling up during the second third.
GROWTH_MINUTES_MIN = 15
# What each measurement may grow by in addition. The devices swing by the 30,000 that one cleanup removes, whereas a
# leak would add 200,000 in a third of 20 minutes.
ALLOWANCES = {
    "other_mib": growth.OTHER_MIB_ALLOWANCE,
    "devices": 25_000,
    "shards": 5,
    "directories": 5,
    "open_files": 10,
    "tasks": 10,
}
METRICS = {"devices": "iotdb_devices", "shards": "iotdb_listed_shards", "tasks": "iotdb_event_loop_tasks"}

Start = Callable[[], clients.Client]


def workload(ports: list[mixed_ports.NodePorts], seed: int) -> Iterator[tuple[str, Start]]:
    """Yield the kind of each client and a function that starts it."""
    nodes = [each.node for each in ports]
    seeds = random.Random(seed)
    expected = clients.prepare(nodes[0], seed)
    for node in nodes:  # a load balancer sends no requests before its first probe has succeeded
        next(clients.probes(node))
    for number in range(COLLECTORS):
        collector = clients.Collector(f"c{number}", random.Random(seeds.random()))
        yield "collector_writes", partial(collector.write, nodes[number % NODES])
        yield "collector_checks", partial(collector.check, nodes[(number + 1) % NODES])
    for number in range(CONCURRENT_QUERIES):
        yield "queries", partial(clients.queries, nodes[number % NODES], expected, random.Random(seeds.random()))
    for client, node in ((clients.tag_churn, nodes[0]), (clients.wrong_clocks, nodes[1])):
        yield client.__name__, partial(client, node, random.Random(seeds.random()))
    yield "discarding", partial(mixed_ports.discarding, nodes[2])
    for node in nodes:
        for client in (clients.tree_writes, clients.stalled_uploads, clients.abandoned_results, clients.probes):
            yield client.__name__, partial(client, node)
    for each in ports:
        writers = (
            mixed_ports.thrift_tablets,
            mixed_ports.rest_tablets,
            mixed_ports.influx_batches,
            mixed_ports.mqtt_devices,
        )
        for writer in writers:
            yield writer.__name__, partial(writer, each, random.Random(seeds.random()))
        yield "postgres_queries", partial(mixed_ports.postgres_queries, each, expected, random.Random(seeds.random()))
        for protocol in mixed_ports.PROTOCOLS:
            yield f"stalled_{protocol.account}", partial(mixed_ports.stalled_requests, each, protocol)
        for client in (mixed_ports.oversized_requests, mixed_ports.postgres_hoarding):
            yield client.__name__, partial(client, each)


class MixedSoak:
    """A run of the mixed soak, which drives each client on a thread and samples the nodes."""

    def __init__(self, cluster: Processes) -> None:
        self._cluster, self._pids = cluster, cluster.pids
        self._stopped = threading.Event()
        self._failures: list[str] = []
        self._durations: dict[str, list[float]] = defaultdict(list)
        self._samples: list[dict[str, float]] = []
        self._quiet_samples: list[dict[str, float]] = []  # without stalled clients; these show growth
        self._account_peaks: dict[str, float] = defaultdict(float)  # in MiB, over all nodes
        self._over_budget: dict[int, int] = defaultdict(int)  # consecutive samples, by node

    def run(self, ports: list[mixed_ports.NodePorts], minutes: float, seed: int) -> None:
        starts = list(workload(ports, seed))
        with ThreadPoolExecutor(len(starts)) as pool:
            futures = [pool.submit(self._drive, kind, start) for kind, start in starts]
            try:
                self._watch(60 * minutes)
            except FAILURES as error:
                self._fail(f"sampling the nodes: {error!r}")
            finally:
                self._stopped.set()
        for future in futures:
            future.result()
        if not self._failures:
            self._check_busy({kind for kind, _ in starts})
            self._check_released()

    def _check_busy(self, kinds: set[str]) -> None:
        """Check that every kind of client has run, and that the node has counted the uploads of every port."""
        if idle := sorted(kinds - self._durations.keys()):
            self._fail(f"clients that completed no step: {idle}")
        if unused := [each.account for each in mixed_ports.PROTOCOLS if not self._account_peaks[each.account]]:
            self._fail(f"memory accounts that were never used: {unused}")

    def _check_released(self) -> None:
        """Check that the accounts of ports and queries are empty once the clients have left."""
        end_s = time.monotonic() + RELEASE_S_MAX
        for member in self._cluster.members:
            while held := self._held_for_clients(member):
                if time.monotonic() > end_s:
                    self._fail(f"node {member.number} still holds these MiB without clients: {held}")
                    break
                time.sleep(1)

    @staticmethod
    def _held_for_clients(member: LoopbackNode) -> dict[str, float]:
        accounts = growth.accounts_mib(metrics(member))
        return {name: size for name, size in accounts.items() if size and name not in growth.LASTING_ACCOUNTS}

    def _check_accounts(self, member: LoopbackNode, accounts: dict[str, float]) -> None:
        for name, size in accounts.items():
            self._account_peaks[name] = max(self._account_peaks[name], size)
        is_over = sum(accounts.values()) > BUDGET_MIB
        self._over_budget[member.number] = self._over_budget[member.number] + 1 if is_over else 0
        if self._over_budget[member.number] >= OVER_BUDGET_SAMPLES or min(accounts.values()) < 0:
            self._fail(f"the accounts of node {member.number} are outside its budget of {BUDGET_MIB} MiB: {accounts}")

    def _fail(self, text: str) -> None:
        print(f"FAILED at {time.strftime('%X')}: {text}", flush=True)
        self._failures.append(text)
        if len(self._failures) >= FAILURES_MAX:
            self._stopped.set()

    def _drive(self, kind: str, start: Start) -> None:
        """Run a client until the end, and start it again after a failure."""
        while not self._stopped.wait(1):
            try:
                with closing(start()) as client:
                    while not self._stopped.is_set():
                        began = time.monotonic()
                        pause_s = next(client)
                        duration_s = time.monotonic() - began
                        self._durations[kind].append(duration_s)
                        self._stopped.wait(pause_s - duration_s)
            except (*FAILURES, RequestRefused, Disconnected) as error:
                self._fail(f"{kind}: {error!r}")

    def _watch(self, seconds: float) -> None:
        began, printed_minutes = time.monotonic(), 0
        while time.monotonic() - began < seconds and not self._stopped.wait(SAMPLE_S):
            self._samples.append(sample := self._sample())
            if mixed_ports.is_quiet():
                self._quiet_samples.append(sample)
            if sample["peak_mib"] > LIMIT_MIB:
                self._fail(f"a node used {sample['peak_mib']:.0f} MiB")
                return
            if (minutes := int(time.monotonic() - began) // 60) > printed_minutes:
                printed_minutes = minutes
                print(f"{minutes:3} min", *(f"{name}={value:.0f}" for name, value in sample.items()), flush=True)

    def _sample(self) -> dict[str, float]:
        """Return each measurement's maximum over the nodes."""
        nodes = []
        for member, pid in zip(self._cluster.members, self._pids, strict=True):
            values = metrics(member)
            accounts = growth.accounts_mib(values)
            if not accounts:
                raise RequestFailed(f"node {member.number} did not report its metrics in time")
            self._check_accounts(member, accounts)
            nodes.append(
                {
                    "memory_mib": memory_mb(pid) * MIB_PER_MB,
                    "peak_mib": memory_mb(pid, peak=True) * MIB_PER_MB,
                    "other_mib": growth.other_mib(pid, values),
                    "accounts_mib": sum(accounts.values()),
                    **{name: values[metric] for name, metric in METRICS.items()},
                    "directories": sum(1 for _ in os.walk(member.directory / "data" / "data")),
                    "open_files": open_files(pid),
                }
            )
        return {name: max(node[name] for node in nodes) for name in nodes[0]}

    def report(self, minutes: float) -> dict[str, Any]:
        medians = growth.medians_of_thirds(self._quiet_samples, ALLOWANCES)
        grown = growth.grown(medians, ALLOWANCES)
        failures = self._failures + self._cluster.complaints()
        return {
            "ok": not failures and (not grown or minutes < GROWTH_MINUTES_MIN),
            "grown": grown,
            "second_and_last_third": medians,
            "peak_mib": round(max((sample["peak_mib"] for sample in self._samples), default=0)),
            "accounts_peak_mib": round(max((sample["accounts_mib"] for sample in self._samples), default=0)),
            "account_peaks_mib": {name: round(size) for name, size in self._account_peaks.items()},
            "steps": {
                kind: {
                    "count": len(times),
                    "median_s": round(statistics.median(times), 2),
                    "max_s": round(max(times), 2),
                }
                for kind, times in sorted(self._durations.items())
            },
            "failed": failures[:5],
        }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=20)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--keep", action="store_true", help="keep data and logs even if the run passes")
    options, began = parser.parse_args(), time.monotonic()
    directory = Path(tempfile.mkdtemp(prefix="iotdb-mixed-"))
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, OPEN_FILES), hard))
    with ExitStack() as stack:
        cluster = Processes(directory, NODES, **SHIPPED_SETTINGS, **SETTINGS)
        ports = [mixed_ports.configure_ports(member, stack) for member in cluster.members]
        soak = MixedSoak(stack.enter_context(cluster))
        soak.run(ports, options.minutes, options.seed)
    report = soak.report(options.minutes)
    return finish_run("soak-mixed", directory, report, seed=options.seed, began=began, keep=options.keep)


if __name__ == "__main__":
    sys.exit(main())
