"""An unexpected exception in any background task stops no node and no write, and `iotdb doctor` names the task."""

import ast
import re
import types
from collections import Counter
from collections.abc import Coroutine, Generator, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

import iotdb_cluster
from iotdb_cluster.backup.jobs import JobRunner
from iotdb_cluster.cluster.membership.bootstrap import NodeRemoved
from iotdb_cluster.cluster.transport import peers
from iotdb_cluster.coordinator.jobs.scheduler import RecurringJob
from iotdb_cluster.node import ClusterNode
from iotdb_cluster.operations import failed_tasks
from iotdb_cluster.runtime.node_tasks import FatalTask, NodeTasks
from iotdb_cluster.runtime.tasks import Tasks
from iotdb_cluster.runtime.world import World
from tests.simulator.nodes import node_name
from tests.support.recorded_messages import RecordingMessenger
from tests.support.silent_loss import doctor
from tests.support.simulated_cluster import LoadedTrial
from tests.support.simulated_sessions import SqlSession

SOURCE = Path(iotdb_cluster.__file__).parent
HOOK = "https://hook.test/a"
ERRORS = (RuntimeError, KeyError, ZeroDivisionError, MemoryError)
STEPS_MAX = 4
# Only a real process, a forced recovery or an older release starts these. They use the same runner as the others.
NOT_SIMULATED = {
    "certificate watch", "configuration reloads", "draining of ports", "security warnings", "forced recovery",
    "upgrade watch",
}  # fmt: skip
# These serve one client's request, whose failure that client gets.
OF_REQUESTS = {"writes", "read indexes", "receipts", "release of memory", "disk test", "start checks", "spools"}


class Poison:
    """Makes each kind of task that may fail alone, or `only` one task, raise from one of its next `await`s."""

    def __init__(self, seed: int, only: str = "") -> None:
        self._random = Random(seed)
        self._only = only
        self.is_active = False
        self.raised = Counter[str]()

    def _is_due(self, name: str) -> bool:
        if self._only:
            return self.is_active and name == self._only and not self.raised
        return self.is_active and name not in set(FatalTask) and self.raised[name] < 3

    @types.coroutine
    def _drive(self, name: str, work: Coroutine[Any, Any, Any]) -> Generator[Any, Any, Any]:
        steps_left = self._random.randrange(STEPS_MAX)
        advance, value = work.send, None
        while True:
            try:
                waited = advance(value)
            except StopIteration as end:
                if advance == work.send and self._is_due(name):
                    raise self._error(name) from None
                return end.value
            try:
                advance, value = work.send, (yield waited)
            except GeneratorExit:
                work.close()
                raise
            except BaseException as error:
                advance, value = work.throw, error
                continue
            if self._is_due(name) and (steps_left := steps_left - 1) < 0:
                advance, value = work.throw, self._error(name)

    def _error(self, name: str) -> Exception:
        self.raised[name] += 1
        return self._random.choice(ERRORS)("planted secret")

    async def run(self, name: str, work: Any, *args: Any) -> Any:
        return await self._drive(name, work(*args))


def plant(poison: Poison, monkeypatch: pytest.MonkeyPatch) -> None:
    """Pass every kind of background work through the poison, below the code that must catch its exceptions."""
    start, keep_running, run_scheduled = Tasks.start, NodeTasks.keep_running, JobRunner.run_scheduled
    run_of_job = RecurringJob.run.__get__

    def poisoned_start(self: Tasks, work: Any, name: str = "") -> Any:
        is_wrapper = work.__qualname__.startswith(("NodeTasks.", "JobScheduler."))  # of work that is poisoned below
        if is_wrapper or name in OF_REQUESTS or not (name or isinstance(self, NodeTasks)):
            return start(self, work, name)
        name = name or work.__qualname__
        task = start(self, poison.run(name, lambda: work), name)
        task.add_done_callback(lambda _: work.close())
        return task

    def poisoned_loop(self: NodeTasks, name: str, run: Any) -> None:
        keep_running(self, name, partial(poison.run, name, run))

    def poisoned_backup_job(self: JobRunner, name: str, work: Any, **arguments: object) -> Any:
        return run_scheduled(self, name, partial(poison.run, name, work), **arguments)

    monkeypatch.setattr(Tasks, "start", poisoned_start)
    monkeypatch.setattr(NodeTasks, "keep_running", poisoned_loop)
    monkeypatch.setattr(RecurringJob, "run", property(lambda job: partial(poison.run, job.name, run_of_job(job))))
    monkeypatch.setattr(JobRunner, "run_scheduled", poisoned_backup_job)
    monkeypatch.setattr(peers, "SWEEP_MS", 5_000)
    monkeypatch.setattr(failed_tasks, "TASKS_SHOWN_MAX", 1_000)


class Plant(LoadedTrial):
    """Three nodes as they run in production, with writers and one of every background job."""

    removes = True

    def __init__(self, seed: int) -> None:
        self.messenger = RecordingMessenger()
        super().__init__(seed, cleanup_interval_ms=1_000, scrub_interval_ms=5_000)
        self.sql = SqlSession(self)
        for statement in (
            "CREATE DATABASE plant",
            "CREATE TABLE rooms (room STRING TAG, temp DOUBLE) WITH (TTL = 30d)",
            "INSERT INTO rooms VALUES (now(), 'a', -20), (now(), 'b', -20)",
            "CREATE MATERIALIZED VIEW daily AS SELECT date_bin(1d, time) AS time, room, count(temp) AS n "
            "FROM rooms GROUP BY 1, 2",
            f"CREATE RECEIVER hook URL '{HOOK}' WITH (problems = true)",
            "CREATE ALERT warm ON rooms WHEN temp > 0 FOR 1s NOTIFY hook",
            "CREATE ALERT quiet ON rooms WHEN SILENT(temp) FOR 1h NOTIFY hook",
        ):
            self.sql(statement)
        self.tree = SqlSession(self, tables=False)
        self.tree("CREATE CQ means BEGIN SELECT avg(s1) INTO root.means.d(s1) FROM root.shape0.d0 GROUP BY(10s) END")
        assert "error" not in self.send_command(
            1, "set-schedule", repository="/backups", interval_ms=10_000, keep_last=3
        )

    def add(self, number: int) -> None:
        async def main(world: World) -> None:
            node = self.nodes[number] = ClusterNode(replace(world, messenger=self.messenger), self.settings(number))
            await node.run()

        self.simulation.add_node(node_name(number), main)

    def settle(self, members: int) -> None:
        self.poll(lambda: len(self.state().nodes) == members and self.state().change is None, 900_000)

    def ends(self) -> list[BaseException | None]:
        return [error for node in self.simulation.nodes.values() for error in node.ended]


def task_names_in_source() -> Iterator[str]:
    for path in SOURCE.rglob("*.py"):
        if "tasks." not in (text := path.read_text()):
            continue
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.Call) and re.search(r"tasks\.(start|keep_running)$", ast.unparse(node.func)):
                yield from (argument.value for argument in node.args if isinstance(argument, ast.Constant))


def named_by_doctor(plant: Plant) -> set[str]:
    findings = doctor(plant, "the task '")
    assert all(finding.wrong for finding in findings)
    assert not [item for item in findings if "planted secret" in item.what]
    return {finding.what.split("'")[1] for finding in findings}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 4))
def test_every_kind_of_task_fails_alone(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    poison = Poison(seed)
    plant(poison, monkeypatch)
    with Plant(seed) as site:
        poison.is_active = True
        site.sql("DELETE FROM rooms WHERE room = 'b'")
        site.sql("UNDO 1")
        site.sql("UPDATE rooms SET temp = temp - 1")
        site.sql("CREATE LINK center FOR DATABASE plant TO 'https://center.test' USER north PASSWORD 'secret-1843'")
        site.add(4)
        site.numbers.append(4)
        for _ in range(6):
            acknowledged = site.written.count()
            site.simulation.run_until(10_000)
            assert site.written.count() > acknowledged
            doctor(site, "")
        site.stop = True
        site.settle(4)
        site.numbers.remove(4)
        site.send_command(1, "remove-node", target=f"{node_name(4)}:9003")
        site.settle(3)
        poison.is_active = False

        assert named_by_doctor(site) | site.nodes[4].tasks.failures.keys() >= poison.raised.keys()
        assert all(isinstance(error, NodeRemoved) for error in site.ends())
        assert set(task_names_in_source()) - NOT_SIMULATED - OF_REQUESTS <= poison.raised.keys()
        assert {
            "backup schedule",
            "backup",
            "UNDO 1",
            "link center",
            "receiver hook",
            "slot move",
        } <= poison.raised.keys()

        # Every job has resumed.
        site.sql("INSERT INTO rooms VALUES (now() - 5s, 'c', 4), (now(), 'c', 5)")
        site.sql("REFRESH MATERIALIZED VIEW daily")
        assert sorted(site.sql("SELECT room, sum(n) FROM daily GROUP BY 1")) == [("a", 1), ("b", 1), ("c", 2)]
        assert site.sql("SELECT DISTINCT temp FROM rooms WHERE room < 'c'") == [(-21,)]
        site.poll(lambda: bool(site.messenger.episodes(HOOK, "plant.warm")), 180_000)
        snapshot, windows = site.state().backup_schedule.snapshot, site.state().continuous.get("means").done
        site.poll(lambda: site.state().backup_schedule.snapshot != snapshot, 180_000)
        site.poll(lambda: site.state().continuous.get("means").done > windows, 180_000)
        site.verify()


@pytest.mark.slow
@pytest.mark.parametrize("task", [FatalTask.CHECKPOINTS, FatalTask.COMPACTION, FatalTask.REPAIRS, FatalTask.POSITIONS])
def test_a_failure_of_the_nodes_own_storage_stops_it(task: FatalTask, monkeypatch: pytest.MonkeyPatch) -> None:
    poison = Poison(1, only=task)
    plant(poison, monkeypatch)
    with Plant(1) as site:
        site.simulation.expected = lambda _, error: "planted" in str(error)
        poison.is_active = True
        site.poll(lambda: len(site.running()) == 2, 600_000)


def test_only_the_listed_places_stop_a_node() -> None:
    stopping = {path.name for path in SOURCE.rglob("*.py") if re.search(r"node\.fault\b", path.read_text())}
    assert stopping == {"admin_api.py"}  # after the node's removal
    manual = (SOURCE.parent / "docs/design/maintenance.md").read_text()
    assert [task for task in FatalTask if f"`{task}`" not in manual] == []
