"""Which jobs on a repository wait for each other, and for how long."""

import asyncio
from contextlib import nullcontext
from itertools import product

import pytest

from iotdb_cluster.backup.jobs import Job
from iotdb_cluster.backup.repository.layout import Repository
from iotdb_cluster.backup.repository.locks import STALE_S, check_lock, locked
from iotdb_cluster.backup.repository.stores import RetryPolicy
from iotdb_cluster.common.errors import CallerError
from tests.backup.scenario import REPOSITORY, Plant
from tests.support.raft_drivers import run_virtual, world_of

WORK_S = 45


async def check_pair(first: str, state: str, second: str) -> None:
    repository = Repository(world_of(1), REPOSITORY, RetryPolicy(), create=True)
    clock = repository.world.clock

    async def run_first() -> None:
        if state != "running":
            repository.store.put("locks", f"{first}-1-ab", b"")
            repository.store.put("heartbeats", f"{first}-1-ab", b"7")
            return
        async with locked(repository, 1, Job(1, first, 0)) as lock:
            await asyncio.sleep(WORK_S + 0.5)
            check_lock(repository, lock)

    task = asyncio.create_task(run_first())
    await asyncio.sleep(1)
    began_ms = clock.monotonic_ms()
    is_conflict = "prune" in (first, second)
    wait_s = {"running": WORK_S, "dead": STALE_S + 1, "restarted": 0}[state] if is_conflict else 0
    with (
        pytest.raises(CallerError, match=f"a {first} is") if (state, second) == ("running", "prune") else nullcontext()
    ):
        async with locked(repository, 1 if state == "restarted" else 2, Job(2, second, 0)):
            assert (clock.monotonic_ms() - began_ms) // 1000 == wait_s
    await task
    if is_conflict:
        assert [*repository.store.names("locks"), *repository.store.names("heartbeats")] == []


def test_only_a_prune_conflicts_and_only_the_lock_of_a_dead_job_is_removed() -> None:
    async def main() -> None:
        for case in product(["backup", "prune"], ["running", "dead", "restarted"], ["verify", "prune"]):
            await check_pair(*case)

    run_virtual(main, debug=False)


def test_without_its_lock_a_job_can_only_read(monkeypatch: pytest.MonkeyPatch) -> None:
    def lose_lock(job: Job, phase: str, *amount: object) -> None:
        if phase in ("copying", "reading snapshots"):
            plant.disk(1).remove(*plant.files("locks"))
        begin_phase(job, phase, *amount)

    begin_phase = Job.begin_phase
    with Plant() as plant:
        snapshots = [plant.job("backup")["snapshot"] for _ in range(2)]
        files = plant.files("objects") | plant.files("spares")
        monkeypatch.setattr(Job, "begin_phase", lose_lock)
        for command, options in (("backup", {}), ("prune", {}), ("prune", {"keep_last": 1})):
            assert "was lost" in plant.failure(command, **options)
            assert (plant.snapshots(), plant.files("pending")) == (snapshots, {})
            assert files.items() <= (plant.files("objects") | plant.files("spares")).items()
        plant.disk(1).inject("rename", f"{REPOSITORY}/locks", times=99)
        assert plant.job("verify")["ok"]
        assert plant.restored_rows() == {}
        assert all("Errno" in plant.failure(command) for command in ("backup", "prune"))
