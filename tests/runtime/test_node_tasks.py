"""A background task fails alone and is retried with growing pauses, unless consensus or storage has failed."""

import asyncio
import logging
from collections.abc import Callable, Iterator
from itertools import pairwise
from random import Random

import pytest

from iotdb_cluster.common.errors import CorruptData, InvariantViolation, check
from iotdb_cluster.query.operators import joining
from iotdb_cluster.raft import log as raft_log
from iotdb_cluster.runtime import node_tasks
from iotdb_cluster.runtime.node_tasks import RETRIES, STREAK_GAP_MS, FatalTask, NodeTasks
from iotdb_cluster.runtime.tasks import cancel_and_wait, completes_within
from iotdb_cluster.storage.shards import positions
from tests.simulator.world import Simulation
from tests.support.raft_drivers import run_virtual


class Harness:
    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.clock = simulation.world("client").clock
        self.stops: list[BaseException] = []
        self.tasks = NodeTasks(self.clock, Random(1), self.stops.append)

    def run(self, begin: Callable[[], object], duration_s: float) -> None:
        async def main() -> None:
            begin()
            await asyncio.sleep(duration_s)
            await self.tasks.close()

        self.simulation.run(main(), 2_000 * duration_s)


@pytest.fixture
def harness() -> Iterator[Harness]:
    with Simulation(1) as simulation:
        yield Harness(simulation)


def test_a_failing_loop_is_restarted_with_growing_pauses(harness: Harness, caplog: pytest.LogCaptureFixture) -> None:
    starts_ms = []

    async def loop() -> None:
        starts_ms.append(harness.clock.monotonic_ms())
        if len(starts_ms) == 12:
            await asyncio.sleep(STREAK_GAP_MS / 1000)
        if len(starts_ms) < 14:
            raise KeyError("a secret")

    with caplog.at_level(logging.ERROR):
        harness.run(lambda: harness.tasks.keep_running("sweeper", loop), 3_600)
    pauses_ms = [later - earlier for earlier, later in pairwise(starts_ms)]
    pauses_ms[11] -= STREAK_GAP_MS
    limits_ms = [min(1_000 * 2**number, RETRIES.longest_ms) for number in (*range(11), 0, 1)]
    assert all(limit / 2 - 1 <= pause <= limit + 1 for pause, limit in zip(pauses_ms, limits_ms, strict=True))
    failures = harness.tasks.failures["sweeper"]
    assert (harness.stops, failures.count, failures.reason) == ([], 13, "KeyError")
    assert [record.args[1] for record in caplog.records if record.exc_info] == [1, 2, 4, 8, 1, 2]


def test_a_loop_whose_cleanup_fails_still_ends_with_its_node(harness: Harness) -> None:
    async def loop() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            raise OSError("cannot close")

    harness.run(lambda: harness.tasks.keep_running("sweeper", loop), 100)
    assert harness.tasks.failures["sweeper"].count == 1


def test_a_task_is_cancelled_although_its_own_timeout_has_just_expired() -> None:
    async def wait_and_clean_up() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.5)

    async def poll() -> None:
        while True:
            await completes_within(wait_and_clean_up(), 1_000)

    async def main() -> bool:
        task = asyncio.create_task(poll())
        await asyncio.sleep(1.2)
        assert task.cancelling()
        await cancel_and_wait(task)
        return task.cancelled()

    assert run_virtual(main)


def violation_in(module: object) -> InvariantViolation:
    """Return the error of a `check` that a function of a module has made."""
    with pytest.raises(InvariantViolation) as caught:
        eval("check(False, 'planted')", {"__name__": module.__name__, "check": check})
    return caught.value


@pytest.mark.parametrize(
    ("task", "error", "stops"),
    [
        ("a new job", RuntimeError(), False),
        ("a new job", OSError(), False),
        ("a new job", CorruptData("in a repository"), False),
        ("a new job", violation_in(joining), False),
        ("a new job", violation_in(raft_log), True),
        ("a new job", violation_in(positions), True),
        *((task, KeyError(), True) for task in FatalTask),
    ],
)
@pytest.mark.parametrize("is_loop", [False, True])
def test_only_consensus_and_storage_stop_the_node(
    harness: Harness, task: str, error: Exception, stops: bool, is_loop: bool
) -> None:
    async def fail() -> None:
        raise error

    tasks = harness.tasks
    harness.run(lambda: tasks.keep_running(task, fail) if is_loop else tasks.start(fail(), task), 0.1)
    assert (harness.stops, list(tasks.failures)) == (([error], []) if stops else ([], [task]))


def test_a_task_without_a_name_is_reported_by_its_function(harness: Harness) -> None:
    async def sweep() -> None:
        raise OSError("no such mount")

    harness.run(lambda: harness.tasks.start(sweep()), 0.1)
    ((name, failures),) = harness.tasks.failures.items()
    assert (name.rpartition(".")[2], failures.reason) == ("sweep", "no such mount")


def test_the_oldest_failures_are_forgotten(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_tasks, "FAILED_TASKS_MAX", 2)
    for name in "abac":
        harness.tasks.record_failure(name, KeyError())
    assert (list(harness.tasks.failures), harness.tasks.failure_count) == (["a", "c"], 4)
