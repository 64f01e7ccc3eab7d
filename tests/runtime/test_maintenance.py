"""The runner paces its jobs, and tells blocked and failing work from work that is long or no longer needed."""

import asyncio
from collections.abc import Iterator
from itertools import count, pairwise
from typing import Any

import pytest

from iotdb_cluster.runtime.job_activity import FORGET_MS, OVERDUE_MS, note_failure, note_progress
from iotdb_cluster.runtime.maintenance import MaintenanceJob, MaintenanceRunner
from tests.simulator.world import Simulation

INTERVAL_MS = 10_000


class Harness:
    """A runner with one job, in virtual time."""

    def __init__(self, simulation: Simulation) -> None:
        self.simulation = simulation
        self.clock = simulation.world("client").clock
        self.runner = MaintenanceRunner(self.clock)

    def start(self, run_round: Any, share: float = 1, **options: Any) -> None:
        self.activity = self.runner.add(MaintenanceJob("work", run_round, INTERVAL_MS, share, **options))
        self.simulation.spawn(self.runner.run("work"))

    def overdue_after(self, duration_ms: float) -> dict[str, str]:
        """Let time pass, and return the error of each overdue subject."""
        self.simulation.run(asyncio.sleep(duration_ms / 1000), 2 * duration_ms)
        return {delay.subject: delay.error for delay in self.runner.overdue().get("work", ())}


@pytest.fixture
def harness() -> Iterator[Harness]:
    with Simulation(1) as simulation:
        yield Harness(simulation)


def test_only_repeated_slow_rounds_lengthen_the_pause_and_only_up_to_a_limit(harness: Harness) -> None:
    durations_s = iter([0, 20, 0, 2, 2, 50, 50])
    starts_s = []

    async def work() -> None:
        starts_s.append(harness.clock.monotonic_ms() / 1000)
        await asyncio.sleep(next(durations_s, 0))

    harness.start(work, share=0.1)
    assert not harness.overdue_after(235_000)
    assert [later - earlier for earlier, later in pairwise(starts_s)] == pytest.approx([10, 30, 10, 12, 20, 60, 80])
    assert harness.activity.busy_ms == pytest.approx(124_000)


@pytest.mark.parametrize("is_dropped", [False, True])
def test_one_failing_subject_is_overdue_until_it_succeeds_or_is_gone(harness: Harness, is_dropped: bool) -> None:
    errors = {"bad": "no room", "good": ""}

    async def work() -> None:
        for subject, error in errors.items():
            with harness.activity.attempt(subject, OSError):
                if error:
                    raise OSError(error)

    harness.start(work)
    assert not harness.overdue_after(OVERDUE_MS + 1)
    assert harness.activity.failures == OVERDUE_MS // INTERVAL_MS
    assert harness.overdue_after(2 * INTERVAL_MS) == {"bad": "no room"}
    assert harness.activity.success_ms is None

    errors = {"good": ""} if is_dropped else {"bad": ""}
    assert not harness.overdue_after(INTERVAL_MS + (FORGET_MS if is_dropped else 0))
    assert harness.activity.success_ms is not None


def test_failures_between_successes_are_not_overdue(harness: Harness) -> None:
    rounds = count(1)

    async def work() -> None:
        if next(rounds) % 50:
            note_failure("no leader")

    harness.start(work)
    assert not harness.overdue_after(149 * INTERVAL_MS + 1)
    assert harness.activity.failures == 147


def test_a_postponed_subject_keeps_its_failures(harness: Harness) -> None:
    rounds = count()

    async def work() -> None:
        if next(rounds) % 50:
            harness.activity.postpone("large")
        else:
            with harness.activity.attempt("large"):
                note_failure("too slow")

    harness.start(work)
    assert harness.overdue_after(2 * OVERDUE_MS) == {"large": "too slow"}


def test_long_work_is_not_overdue_and_does_not_hide_a_blocked_subject(harness: Harness) -> None:
    async def search(subject: str, step_s: float) -> None:
        with harness.activity.attempt(subject):
            while True:
                await asyncio.sleep(step_s)
                note_progress()

    harness.start(lambda: asyncio.gather(search("long", 600), search("blocked", 10**6)))
    assert not harness.overdue_after(OVERDUE_MS)
    assert harness.overdue_after(10 * OVERDUE_MS) == {"blocked": ""}


def test_waiting_for_a_rate_limit_is_neither_busy_nor_blocked(harness: Harness) -> None:
    async def work() -> None:
        while True:
            await asyncio.sleep(100)
            await harness.activity.limit_rate(4_000, bytes_per_s=2)

    harness.start(work)
    assert not harness.overdue_after(6_000_000)
    assert harness.activity.busy_ms == pytest.approx(300_000)
    assert not harness.overdue_after(INTERVAL_MS + 1_000)
    assert harness.activity.busy_ms == pytest.approx(301_000)


def test_only_the_listed_errors_are_retried(harness: Harness) -> None:
    errors = iter([OSError("no room"), KeyError("a bug")])

    async def work() -> None:
        raise next(errors)

    async def main() -> None:
        with pytest.raises(KeyError):
            await harness.runner.run("work")

    activity = harness.runner.add(MaintenanceJob("work", work, INTERVAL_MS, share=1, retried=(OSError,)))
    harness.simulation.run(main())
    assert activity.failures == 2


def test_an_unexpected_error_of_one_subject_is_raised_after_the_others(harness: Harness) -> None:
    done = []

    async def work() -> None:
        for subject in ("first", "broken", "last"):
            with activity.attempt(subject, OSError):
                done.append({"first": 1, "last": 3}[subject])

    async def main() -> None:
        with pytest.raises(KeyError, match="broken"):
            await harness.runner.run("work")

    activity = harness.runner.add(MaintenanceJob("work", work, INTERVAL_MS, share=1))
    harness.simulation.run(main())
    assert done == [1, 3]
