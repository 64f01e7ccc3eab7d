"""Runs backups and restores on simulated clusters."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from iotdb_cluster.runtime.world import read_file, replace_file
from tests.simulator.disk import SimulatedDisk
from tests.support.simulated_cluster import Trial

SETTINGS = {"replication": 1, "partition_interval_ms": 604_800_000, "memtable_flush_age_ms": 500}
Files = dict[str, bytes]


def run_job(trial: Trial, name: str, node: int = 1, **arguments: Any) -> dict[str, Any]:
    """Run a job to its end. A restore ignores any undo of its target, unless the arguments say otherwise."""
    defaults = {"ignore_undo": True} if name == "restore" else {}
    trial.send_command(node, name, **defaults | (arguments or {"directory": "/backup"}))
    return wait_for_job(trial, node)


def wait_for_job(trial: Trial, node: int = 1) -> dict[str, Any]:
    while not (job := trial.send_command(node, "job"))["ended"]:
        trial.simulation.run_until(200)
    return job


def files_below(disk: SimulatedDisk, directory: str) -> Iterator[tuple[str, bytes]]:
    for name in disk.list(directory):
        try:
            yield f"{directory}/{name}", read_file(disk, f"{directory}/{name}")
        except IsADirectoryError:
            yield from files_below(disk, f"{directory}/{name}")


def target_with(backup: Files, nodes: int = 1) -> Trial:
    trial = Trial(2, nodes=nodes, **SETTINGS)
    for node in trial.simulation.nodes.values():
        node.clock.jump(60_000)  # windows of the continuous query are due
    for path, data in sorted(backup.items()):
        trial.disk(1).make_directories(path.rpartition("/")[0])
        replace_file(trial.disk(1), path, data)
    return trial
