"""Three nodes of 1 GiB each serve well-behaved and misbehaving clients at the same time.

Prints a line per minute and a line of JSON. Exits with 1 if a valid request failed, a result was wrong, a node logged
an error or passed its memory limit, or memory or metadata was clearly higher in the last third than in the second.
"""

from __future__ import annotations

import argparse
import os
import random
import statistics
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

from bench.harness.http import metrics
from bench.harness.launcher import FAILURES, SHIPPED_SETTINGS
from bench.harness.processes import Processes
from bench.harness.report import finish_run
from bench.harness.resources import MIB_PER_MB, memory_mb, open_files
from bench.soak import mixed_clients as clients
from iotdb_cluster.cli.client.connection import Disconnected, RequestRefused

NODES, COLLECTORS, CONCURRENT_QUERIES = 3, 9, 20
LIMIT_MIB = 1_024
SETTINGS: dict[str, Any] = {"node_memory_mb": LIMIT_MIB, "memtable_memory_mb": LIMIT_MIB // 4, "partition_interval": 10}
SAMPLE_S = 5
FAILURES_MAX = 30  # the run ends early after this many
GROWTH_MAX = 0.15
# What each measurement may grow by in addition.
ALLOWANCES = {"memory_mib": 0, "devices": 5_000, "shards": 5, "directories": 5, "open_files": 10, "tasks": 10}
METRICS = {"devices": "iotdb_devices", "shards": "iotdb_listed_shards", "tasks": "iotdb_event_loop_tasks"}

Start = Callable[[], clients.Client]


def workload(cluster: Processes, seed: int) -> Iterator[tuple[str, Start]]:
    """Yield the kind of each client and a function that starts it."""
    nodes, seeds = cluster.members, random.Random(seed)
    expected = clients.prepare(nodes[0], seed)
    for number in range(COLLECTORS):
        collector = clients.Collector(f"c{number}", random.Random(seeds.random()))
        yield "collector_writes", partial(collector.write, nodes[number % NODES])
        yield "collector_checks", partial(collector.check, nodes[(number + 1) % NODES])
    for number in range(CONCURRENT_QUERIES):
        yield "queries", partial(clients.queries, nodes[number % NODES], expected, random.Random(seeds.random()))
    for client, node in ((clients.tag_churn, nodes[0]), (clients.wrong_clocks, nodes[1])):
        yield client.__name__, partial(client, node, random.Random(seeds.random()))
    for node in nodes:
        for client in (clients.tree_writes, clients.stalled_uploads, clients.abandoned_results, clients.probes):
            yield client.__name__, partial(client, node)


class MixedSoak:
    """A run of the mixed soak, which drives each client on a thread and samples the nodes."""

    def __init__(self, cluster: Processes) -> None:
        self._cluster, self._pids = cluster, cluster.pids
        self._stopped = threading.Event()
        self._failures: list[str] = []
        self._durations: dict[str, list[float]] = defaultdict(list)
        self._samples: list[dict[str, float]] = []

    def run(self, minutes: float, seed: int) -> None:
        starts = list(workload(self._cluster, seed))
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
            nodes.append(
                {
                    "memory_mib": memory_mb(pid) * MIB_PER_MB,
                    "peak_mib": memory_mb(pid, peak=True) * MIB_PER_MB,
                    **{name: values[metric] for name, metric in METRICS.items()},
                    "directories": sum(1 for _ in os.walk(member.directory / "data" / "data")),
                    "open_files": open_files(pid),
                }
            )
        return {name: max(node[name] for node in nodes) for name in nodes[0]}

    def report(self) -> dict[str, Any]:
        third = len(self._samples) // 3
        parts = self._samples[third : 2 * third], self._samples[2 * third :]
        medians = {
            name: [round(statistics.median(sample[name] for sample in part)) for part in parts]
            for name in (ALLOWANCES if third else ())
        }
        grown = [name for name, (middle, end) in medians.items() if end > middle * (1 + GROWTH_MAX) + ALLOWANCES[name]]
        failures = self._failures + self._cluster.complaints()
        return {
            "ok": not (grown or failures),
            "grown": grown,
            "second_and_last_third": medians,
            "peak_mib": round(max((sample["peak_mib"] for sample in self._samples), default=0)),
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
    with Processes(directory, NODES, **SHIPPED_SETTINGS, **SETTINGS) as cluster:
        soak = MixedSoak(cluster)
        soak.run(options.minutes, options.seed)
    return finish_run("soak-mixed", directory, soak.report(), seed=options.seed, began=began, keep=options.keep)


if __name__ == "__main__":
    sys.exit(main())
