"""Nodes without consensus or storage, on which components can run thousands of steps with exact times."""

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.runtime.maintenance import MaintenanceRunner
from iotdb_cluster.runtime.node_tasks import NodeTasks
from tests.simulator.nodes import node_settings
from tests.simulator.world import WALL_START_MS, Simulation


async def sleep_ms(duration_ms: float) -> None:
    await asyncio.sleep(duration_ms / 1000)


async def run_inline(work: Callable[..., Any], *arguments: Any, **_: Any) -> Any:
    return work(*arguments)


INLINE_WORKERS = SimpleNamespace(run=run_inline)


def simulate(scenario: Coroutine[Any, Any, None]) -> None:
    with Simulation(1) as simulation:
        simulation.run(scenario, 10**8)


class StubCluster:
    """The common meta state and clock of some nodes. With a `rate` of 0, only `skipped_ms` advances the clock."""

    def __init__(self, state: Any, rate: int = 1) -> None:
        self.state = state
        self.rate = rate
        self.skipped_ms = 10**7
        self.random = Random(1)
        self.nodes: dict[int, StubNode] = {}
        self._tasks: list[asyncio.Task[Any]] = []

    def start_task(self, work: Coroutine[Any, Any, Any], name: str = "") -> asyncio.Task[Any]:
        """Start a task and keep it. The garbage collector would destroy the waiting tasks of a replaced node."""
        self._tasks.append(asyncio.create_task(work, name=name or None))
        return self._tasks[-1]

    def monotonic_ms(self) -> int:
        return self.skipped_ms + self.rate * round(1000 * asyncio.get_running_loop().time())

    def wall_ms(self) -> int:
        return WALL_START_MS + self.monotonic_ms()


class BareNode:
    """The base of the stand-ins for `NodeContext`. It has the real deadlines and TTL rules, and calls only itself."""

    deadline = NodeContext.deadline
    write_deadline = NodeContext.write_deadline
    patient_deadline = NodeContext.patient_deadline
    valid_from = NodeContext.valid_from
    erasure_policy = NodeContext.erasure_policy
    patience_ms = float

    def __init__(self, world: Any, **settings: Any) -> None:
        self.world = world
        self.settings = node_settings("node1", **settings)
        self.tasks = NodeTasks(world.clock, Random(1), pytest.fail)
        self.calls = self
        self.handlers: dict[str, Any] = {}

    def serve(self, method: Any, handler: Any) -> None:
        self.handlers[method.name] = handler

    async def poll(self, nodes: Iterable[int], method: Any, timeout_ms: float) -> dict[int, Any]:
        return await self.collect_responses(nodes, method, None, self.deadline(timeout_ms))

    async def collect_responses(self, _: Iterable[int], method: Any, *call: Any) -> dict[int, Any]:
        """Return the response of this node as that of node 1, if it serves the method."""
        return {1: await self.handlers[method.name](*call)} if method.name in self.handlers else {}


class StubNode(BareNode):
    """A node of a `StubCluster`, which can call the others. It replaces an earlier node with the same id."""

    def __init__(self, cluster: StubCluster, number: int, **settings: Any) -> None:
        super().__init__(SimpleNamespace(clock=cluster, random=cluster.random, workers=INLINE_WORKERS), **settings)
        cluster.nodes[number] = self
        self.id = number
        self.registered = cluster.nodes
        self.meta = SimpleNamespace(state=cluster.state, leads=number == 1, barrier=lambda _: sleep_ms(1))
        self.tasks.start = cluster.start_task
        self.runner = MaintenanceRunner(cluster)

    async def call_each(self, nodes: Iterable[int], method: Any, request: Any, deadline: Deadline) -> list[Any]:
        return await asyncio.gather(*(self.registered[node].handlers[method.name](request, deadline) for node in nodes))

    async def collect_responses(self, nodes: Iterable[int], *call: Any) -> dict[int, Any]:
        return dict(zip(nodes, await self.call_each(nodes, *call), strict=True))
