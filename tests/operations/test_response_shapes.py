"""The keys of the nodetool port's responses, their order and their types are a released format.

`response_shapes.txt` has one line for each response of `transcript`. Add new keys to it, but never change the others.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.backup.scenario import REPOSITORY, WEEK_MS, Plant
from tests.simulator.nodes import PARTITION_MS
from tests.support.simulated_backups import wait_for_job
from tests.support.simulated_cluster import Trial

Exchange = tuple[str, dict[str, Any], dict[str, Any]]  # command, arguments, response
MAPS = ("figures", "machine", "settings", "digests", "storage_groups", "table_names")  # their keys are data


def shape(value: Any, key: str = "") -> str:
    """Describe a JSON value without its data. Consecutive objects or arrays of one shape are shown once."""
    if isinstance(value, dict):
        return "map" if key in MAPS else "{" + " ".join(f"{name}:{shape(value[name], name)}" for name in value) + "}"
    if isinstance(value, list):
        items = list(map(shape, value))
        return "[" + " ".join(dict.fromkeys(items) if key else items) + "]"
    return "null" if value is None else type(value).__name__


def exchange(trial: Trial, command: str, **arguments: Any) -> Exchange:
    return command, arguments, trial.send_command(1, command, **arguments)


def job(trial: Trial, command: str, **arguments: Any) -> Exchange:
    trial.send_command(1, command, **arguments)
    return command, arguments, wait_for_job(trial)


def status_and_backups() -> Iterator[Exchange]:
    with Plant(ttl_grace_ms=3_600_000) as plant:
        plant.send_command(1, "hottest")
        plant.write(range(2))
        plant.tree("INSERT INTO root.t.d(time, x) VALUES (1, 1.0)")
        plant.tree("CREATE USER writer 'secret123'")
        plant.tree("GRANT WRITE_DATA ON root.t.** TO USER writer")
        for command in ("health", "ring", "status", "host", "header", "groups", "snapshots", "digest", "meta-digest"):
            yield exchange(plant, command)
        for command in ("hottest", "placement", "checkup", "content", "migration", "job", "unknown"):
            yield exchange(plant, command)
        yield exchange(plant, "ring", group=[1])
        yield exchange(plant, "header", group=9)
        yield exchange(plant, "partition", path="plant.m", start=0, end=WEEK_MS)
        yield exchange(plant, "partition", path="plant.m", metadata=True)
        yield exchange(plant, "partition", path="root.none")
        yield job(plant, "backup", directory="/backup", local_replicas=True)
        yield job(plant, "backup", repository=REPOSITORY)
        yield exchange(plant, "backups", repository=REPOSITORY)
        yield exchange(plant, "load")
        yield job(plant, "restore", repository=REPOSITORY, database="plant", new_database="copy")
        yield job(plant, "prune", repository=REPOSITORY, keep_last=1, dry_run=True)
        plant.sql("ALTER TABLE m SET PROPERTIES TTL = 1000")
        yield exchange(plant, "erase-expired", dry_run=True)
        yield exchange(plant, "status")
        yield exchange(plant, "checkup")
        for path in plant.chunk_objects():
            plant.disk(1).remove(path)
        yield job(plant, "verify", repository=REPOSITORY)
        for statement in ("DROP DATABASE plant", "DROP DATABASE copy"):
            plant.sql(statement)
        for statement in ("DELETE DATABASE root.t", "DROP USER writer", "PURGE UNDO"):
            plant.tree(statement)
        plant.until(lambda: not plant.state().databases(hidden=True, dropping=True))
        yield job(plant, "restore", directory="/backup")
        yield exchange(plant, "set-schedule", repository="/scheduled", interval_ms=3_600_000)
        plant.until(lambda: plant.state().backup_schedule.snapshot)
        for command in ("schedule", "resume-schedule", "end-schedule"):
            yield exchange(plant, command)


def has_estimates(migration: dict[str, Any]) -> bool:
    """Return whether the parts of a change's progress that depend on timing are all present."""
    assert migration["change"] is not None or len(migration["nodes"]) == 3, "the change has ended"
    return all(migration[key] for key in ("left_s", "steps", "waiting", "moves")) and all(
        move.get("left_s") for move in migration["moves"]
    )


def membership() -> Iterator[Exchange]:
    with Trial(1, nodes=3, migration_bytes_per_s=800, shared_shards_min=1_000) as trial:
        client = trial.client(1)
        for partition in range(40):
            trial.run(trial.written.insert(client, "root.db.d.s", partition * PARTITION_MS, 1.5))
        trial.execute("FLUSH")
        yield exchange(trial, "rebalance", by="bytes", dry_run=True)
        yield exchange(trial, "rebalance")
        yield exchange(trial, "set-replication", replication=3)
        trial.numbers.append(4)
        trial.add(4)
        while not has_estimates(trial.send_command(1, "migration")):
            trial.simulation.run_until(100)
        for command in ("migration", "pause", "resume"):
            yield exchange(trial, command)
        trial.until(lambda: trial.state().change is None, 600_000)
        yield exchange(trial, "remove-node", target=4)


def forced_recovery() -> Iterator[Exchange]:
    with Trial(1, nodes=3) as trial:
        trial.crash(2)
        trial.crash(3)
        trial.simulation.run_until(10_000)
        for command in ("status", "groups", "checkup"):
            yield exchange(trial, command)
        yield exchange(trial, "force-meta", accept_loss=True)
        trial.simulation.run_until(10_000)
        yield exchange(trial, "force-group", group=1, accept_loss=True)
        yield exchange(trial, "migration")


def transcript() -> Iterator[Exchange]:
    yield from status_and_backups()
    yield from membership()
    yield from forced_recovery()


@pytest.mark.slow
def test_responses_have_the_released_keys_order_and_types() -> None:
    released = Path(__file__).with_name("response_shapes.txt").read_text().splitlines()
    assert [f"{command} {shape(response)}" for command, _, response in transcript()] == released
