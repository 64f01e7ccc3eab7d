"""Decides whether a node's use of resources keeps growing during a soak test.

The first third of a run is a warm-up. A measurement has grown if its median in the last third is clearly higher than in
the second.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Mapping, Sequence

from bench.harness.resources import MIB, MIB_PER_MB, memory_mb

GROWTH_MAX = 0.15
# From docs/sizing.md. A node without a limit sizes its caches for the machine, and they may take hours to fill.
NODE_MIB = 1_024
LASTING_ACCOUNTS = ("memtables", "caches", "log")  # the others are empty when no client is connected
ACCOUNT_METRIC = 'iotdb_memory_account_bytes{account="'
# What `other_mib` may grow by in addition. It omits the largest users of memory, so 15 % of it is little.
OTHER_MIB_ALLOWANCE = 25


def accounts_mib(metrics: Mapping[str, float]) -> dict[str, float]:
    """Return the size of each memory account in a node's metrics."""
    names = (name for name in metrics if name.startswith(ACCOUNT_METRIC))
    return {name.removeprefix(ACCOUNT_METRIC).removesuffix('"}'): metrics[name] / MIB for name in names}


def other_mib(pid: int, metrics: Mapping[str, float]) -> float:
    """Return a node's resident memory outside its memtables, caches and log.

    A node near its limit makes room for a leak by shrinking these, so its total memory would not show the leak.
    """
    accounts = accounts_mib(metrics)
    return memory_mb(pid) * MIB_PER_MB - sum(accounts[name] for name in LASTING_ACCOUNTS)


def medians_of_thirds(samples: Sequence[Mapping[str, float]], names: Iterable[str]) -> dict[str, list[float]]:
    """Return each measurement's median in the second and in the last third of the samples, if there are three."""
    third = len(samples) // 3
    if not third:
        return {}
    parts = samples[third : 2 * third], samples[2 * third :]
    return {name: [round(statistics.median(sample[name] for sample in part), 1) for part in parts] for name in names}


def grown(medians: Mapping[str, Sequence[float]], allowances: Mapping[str, float]) -> list[str]:
    """Return the measurements whose median rose by more than `GROWTH_MAX` plus their allowance."""
    return [name for name, (middle, end) in medians.items() if end > middle * (1 + GROWTH_MAX) + allowances[name]]
