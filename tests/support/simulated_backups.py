"""Runs backups and restores on simulated clusters."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from iotdb_cluster.runtime.world import read_file, replace_file
from iotdb_cluster.simulation.disk import SimulatedDisk
from tests.support.simulated_cluster import Trial

SETTINGS = {"replication": 1, "partition_interval_ms": 604_800_000, "memtable_flush_age_ms": 500}
Files = dict[str, bytes]


def run_job(trial: Trial, name: str) -> dict[str, Any]:
    job = trial.send_command(1, name, directory="/backup")
    while not job["ended"]:
        trial.simulation.run_until(200)
        job = trial.send_command(1, "job")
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
