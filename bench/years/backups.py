"""The parts that measure backups, checkpoints and memory against the number of shards."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable
from statistics import median

from bench.harness.measuring import Figures
from bench.years.builder import Builder
from bench.years.installation import Installation
from bench.years.stalls import longest_stall


def _young_and_old(builder: Builder, young: int, old: int, measure: Callable[[Installation], Figures]) -> Figures:
    """Measure installations with these numbers of shards, one after the other."""
    figures = {}
    for age, shards in (("young", young), ("old", old)):
        with builder.running(builder.with_shards(shards)) as installation:
            figures[age] = measure(installation) | {"shards": installation.shards_per_node()}
    return figures


def stalls(builder: Builder, options: Namespace) -> Figures:
    """Measure the longest stall in a first backup, and its median in checkpoints and backups after one row."""

    def measure(installation: Installation) -> Figures:
        installation.write_row()
        first = longest_stall(installation, installation.back_up)
        figures = {"first_backup_stall_ms": first.cpu_ms, "first_backup_wait_ms": first.elapsed_ms}
        for name, work in (("checkpoint", installation.flush), ("next_backup", installation.back_up)):
            rounds = []
            for _ in range(options.rounds):
                installation.write_row()
                rounds.append(longest_stall(installation, work))
            figures[f"{name}_stall_ms"] = median(stall.cpu_ms for stall in rounds)
            figures[f"{name}_wait_ms"] = median(stall.elapsed_ms for stall in rounds)
        return figures

    return _young_and_old(builder, options.young_shards, options.shards, measure)


def increment(builder: Builder, options: Namespace) -> Figures:
    """Measure the CPU time and the bytes of a backup after one row."""

    def measure(installation: Installation) -> Figures:
        installation.write_row()
        first = installation.cost(installation.back_up)
        costs = []
        added_bytes = []
        for _ in range(options.rounds):
            installation.write_row()
            costs.append(installation.cost(lambda: added_bytes.append(installation.back_up())))
        return {
            "first_backup_cpu_ms": first.cpu_ms,
            "next_backup_cpu_ms": median(cost.cpu_ms for cost in costs),
            "next_backup_bytes": median(added_bytes),
        }

    return _young_and_old(builder, options.young_shards, options.shards, measure)


def memory(builder: Builder, options: Namespace) -> Figures:
    """Measure the memory after a start and a first write, and the peak up to the end of a backup."""

    def measure(installation: Installation) -> Figures:
        installation.write_row()
        installation.settle()
        figures = {
            "start_s": installation.processes.started_s,
            "resident_mib": installation.memory_mib(),
            "start_peak_mib": installation.memory_mib(peak=True),
        }
        installation.back_up()
        return figures | {"backup_peak_mib": installation.memory_mib(peak=True)}

    return _young_and_old(builder, options.memory_young_shards, options.memory_shards, measure)


def restart(builder: Builder, options: Namespace) -> Figures:
    """Measure three full backups of three nodes: the first ever, another one, and one after a restart of all nodes."""
    figures = {}
    with builder.running(builder.with_shards(options.restart_shards, nodes=3)) as installation:
        for name in ("first_ever", "running", "restarted"):
            if name == "restarted":
                installation.restart()
            installation.write_row()
            terms = installation.terms()
            cost = installation.cost(lambda repository=name: installation.back_up(repository))
            figures[name] = {
                "cpu_ms": cost.cpu_ms,
                "elapsed_ms": cost.elapsed_ms,
                "elections": installation.elections_since(terms),
                "shards": installation.shards_per_node(),
            }
    return figures
