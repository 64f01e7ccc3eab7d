"""A fleet that sends a row per device every 10 s for a long time: memory and backlogs must stay flat.

After each tick one fleet query runs, and during each tick small ones; all results are compared with numpy's. Prints a
line per minute and a line of JSON. Exits with 1 if a result was wrong, a request failed, a node used more memory than
docs/sizing.md recommends, or a measurement was clearly higher in the last third of the run than in the second third.
"""

from __future__ import annotations

import argparse
import itertools
import sys
import time
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import numpy as np

from bench.harness.fleet import KINDS, MODELS, START_MS, Fleet
from bench.harness.http import metrics
from bench.harness.launcher import Server, this_server
from bench.harness.report import print_result
from bench.harness.resources import MIB, cpu_ms, memory_mb, open_files
from bench.soak import growth
from bench.soak.fleet_run import FleetRun

ROUND_TICKS = 6  # the expected data is only kept for the current round
DEVICE_BYTES = 330  # what docs/sizing.md adds to the memory of a node
# What each measurement may grow by in addition. Tiered compaction adds a few files whenever the data doubles.
ALLOWANCES = {
    "memory_mb": 0,
    "other_mib": growth.OTHER_MIB_ALLOWANCE,
    "flush_queue": 1,
    "data_files": 8,
    "open_files": 8,
    "tasks": 5,
    "lag_s": 5,
}
METRICS = {
    "memtable_mb": ("iotdb_memtable_bytes", 1e6),
    "flush_queue": ("iotdb_flush_queue", 1),
    "flushes": ("iotdb_flush_seconds_count", 1),
    "compactions": ("iotdb_compaction_seconds_count", 1),
    "log_mb": ("iotdb_log_pinned_bytes", 1e6),
    "tasks": ("iotdb_event_loop_tasks", 1),
}


class FleetSoak(FleetRun):
    """Writes round after round of a fleet at a fixed pace, and samples the nodes after every tick."""

    def __init__(self, server: Server, options: argparse.Namespace) -> None:
        super().__init__(server, self._round_data(options, 0), options)
        self.samples: list[dict[str, float]] = []
        self.outcome.points = 0
        self._kinds = itertools.cycle(KINDS)

    @staticmethod
    def _round_data(options: argparse.Namespace, number: int) -> Fleet:
        return Fleet(options.devices, ROUND_TICKS, options.seed, untidy=options.fleet == "untidy", part=number)

    def soak(self) -> None:
        rounds = max(1, round(60 * self.options.minutes / (ROUND_TICKS * self.options.tick_seconds)))
        began = time.monotonic()
        with self._noting_failure("soak"):
            for number in range(rounds):
                self.fleet = self._round_data(self.options, number)
                self._round(number, began + number * ROUND_TICKS * self.options.tick_seconds)
                worst = {name: max(row[name] for row in self.samples[-ROUND_TICKS:]) for name in self.samples[0]}
                cells = " ".join(f"{name}={value:.0f}" for name, value in worst.items())
                print(f"{(time.monotonic() - began) / 60:5.1f} min  {cells}", flush=True)
        self.outcome.failed += self.server.processes.complaints()[:5]

    def _round(self, number: int, began: float) -> None:
        with ExitStack() as stack:
            control = stack.enter_context(self._connect(number))
            writers = [stack.enter_context(self._connect(index)) for index in range(self.options.clients)]
            for tick in range(ROUND_TICKS):
                due = began + tick * self.options.tick_seconds
                time.sleep(max(0.0, due - time.monotonic()))
                lag_s = time.monotonic() - due
                self._write_ticks("ingest" if number or tick else "create", range(tick, tick + 1), control, writers)
                self.samples.append(self._sample() | {"lag_s": lag_s})
                query = self.fleet.query(next(self._kinds))
                with self._probing(query.kind):
                    result = control.run(query)
                self._check(control, query, result, f"round {number}")
            self._count_everything(control)

    def _count_everything(self, client: Any) -> None:
        self.outcome.points += int(np.count_nonzero(self.fleet.stored))
        query = replace(self.fleet.query("count"), begin=START_MS)
        with self._probing("count of all rounds"):
            result = client.run(query)
        (counted,) = client.decode(query, result)["value"]
        self.outcome.checked += 1
        if counted != self.outcome.points:
            self._note_wrong(f"the fleet has {counted:.0f} points instead of {self.outcome.points}")

    def _sample(self) -> dict[str, float]:
        """Return each measurement's maximum over the nodes."""
        nodes = []
        for member, pid in zip(self.server.processes.members, self.server.pids, strict=True):
            values = metrics(member)
            nodes.append(
                {
                    "memory_mb": memory_mb(pid),
                    "peak_mb": memory_mb(pid, peak=True),
                    "other_mib": growth.other_mib(pid, values),
                    "caches_mib": growth.accounts_mib(values)["caches"],
                    **{name: values[metric] / unit for name, (metric, unit) in METRICS.items()},
                    "data_files": sum(1 for _ in (member.directory / "data" / "data").rglob("*.chunk")),
                    "open_files": open_files(pid),
                    "cpu_s": cpu_ms(pid) / 1_000,
                }
            )
        return {name: max(node[name] for node in nodes) for name in nodes[0]}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--minutes", type=float, default=30)
    add("--devices", type=int, default=100_000)
    add("--tick-seconds", type=float, default=10, help="the pace; timestamps are always 10 s apart")
    add("--fleet", choices=("tidy", "untidy"), default="tidy")
    add("--nodes", type=int, default=1)
    add("--seed", type=int, default=1)
    parser.set_defaults(batch=1_000, clients=4, timeout=60)
    options, began = parser.parse_args(), time.monotonic()
    if options.devices < 2 * MODELS or options.tick_seconds <= 0:
        parser.error(f"a fleet needs at least {2 * MODELS} devices, and a positive time between ticks")
    limit_bytes = growth.NODE_MIB * MIB + DEVICE_BYTES * options.devices
    with this_server(options.nodes, node_memory_mb=limit_bytes >> 20) as server:
        soak = FleetSoak(server, options)
        soak.soak()
    peak_mb = round(max((row["peak_mb"] for row in soak.samples), default=0))
    outcome = soak.outcome
    medians = growth.medians_of_thirds(soak.samples, ALLOWANCES)
    grown = growth.grown(medians, ALLOWANCES)
    result = {
        "ok": not (grown or outcome.wrong or outcome.failed or peak_mb * 1e6 > limit_bytes),
        "grown": grown,
        "second_and_last_third": medians,
        "memory_mb_max": peak_mb,
        "slowest_small_query_ms": {phase: round(wait) for phase, wait in outcome.waits_ms.items()},
        "points": outcome.points,
        "checked": outcome.checked,
        "wrong": outcome.wrong[:5],
        "failed": outcome.failed,
    }
    return print_result("soak-fleet", began, result | {"seed": options.seed})


if __name__ == "__main__":
    sys.exit(main())
