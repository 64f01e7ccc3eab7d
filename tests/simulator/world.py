"""The simulator: runs whole nodes with simulated clocks, workers, disks and network, deterministically from a seed."""

from __future__ import annotations

import asyncio
import hashlib
import random
from collections import deque
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from iotdb_cluster.common.errors import check
from iotdb_cluster.runtime.cancellation import Abandoned, Work
from iotdb_cluster.runtime.tasks import shielded
from iotdb_cluster.runtime.world import Pool, World
from tests.simulator.disk import PowerCut, SimulatedDisk
from tests.simulator.loop import NODE_RUN, NodeRun, VirtualLoop
from tests.simulator.network import SimulatedNetwork
from tests.simulator.syncs import SlowSyncs

NodeMain = Callable[[World], Coroutine[Any, Any, Any]]

WALL_START_MS: Final = 1_700_000_000_000
CANCEL_TURNS: Final = 100  # a crashed node's tasks must end within this many loop turns
WORK_MS: Final = (0.05, 3.0)  # range of the delay before a worker begins
WORK_CALLBACKS: Final = 10  # on a slow CPU, a worker's job takes as long as this many callbacks
TRACE_LINES_MAX: Final = 2_000
INLINE_ABANDONED: Final = 0.2  # the share of inline work that exceeds its time limit
CANCELS_MAX: Final = 3  # a task that is cancelled more often belongs to a crashed node
INSPECTION_MS: Final = 5.0  # between two checks of the nodes' own invariants; a repair takes longer


class SimulationTimeout(Exception):
    """An awaited condition did not become true within its limit of virtual time."""


class NodeFailed(Exception):
    """A node's main function, or a callback of a node, raised an exception that was not expected."""


class SimulatedClock:
    """Implements `world.Clock`: the loop's time, running at `rate`, with a wall time that may be off and jump."""

    def __init__(self, loop: VirtualLoop, rate: float = 1.0, skew_ms: float = 0.0, start_ms: float = 0.0) -> None:
        self._loop = loop
        self.rate = rate
        self.skew_ms = skew_ms
        self._start_ms = start_ms

    def monotonic_ms(self) -> float:
        return self._start_ms + self._loop.time() * 1000.0 * self.rate

    def elapsed_ms(self) -> float:
        return self.monotonic_ms()

    def wall_ms(self) -> int:
        return WALL_START_MS + int(self._loop.time() * 1000.0 * self.rate + self.skew_ms)

    def wall_ns(self) -> int:
        return WALL_START_MS * 1_000_000 + int((self._loop.time() * 1000.0 * self.rate + self.skew_ms) * 1_000_000)

    def jump(self, ms: float) -> None:
        """Set the wall time forward or back."""
        self.skew_ms += ms


class SimulatedWorkers:
    """Implements `world.Workers` without threads: work runs on the loop, with random delays before and after."""

    has_threads = False

    def __init__(
        self,
        loop: VirtualLoop,
        rng: random.Random,
        work_ms: tuple[float, float] = WORK_MS,
        syncs: SlowSyncs | None = None,
    ) -> None:
        """Set the delays: work starts after a time in the range `work_ms`, and is reported within its lower bound."""
        self._loop = loop
        self._random = rng
        self._syncs = syncs
        self.work_ms = work_ms

    async def run[T](self, work: Callable[..., T], *args: Any, pool: Pool = Pool.UPKEEP) -> T:
        """Run work after a random delay. As with threads, a cancelled caller waits until the work has ended."""
        low, high = self.work_ms
        before = self._random.uniform(low, high) / 1000
        after = self._random.uniform(0.0, low) / 1000
        long_work = Work()
        call = partial(long_work.run, work) if pool is Pool.LONG else work
        if pool is not Pool.LOG and (run := NODE_RUN.get()) is not None:
            before += WORK_CALLBACKS * run.callback_s
        schedule = None
        if self._syncs is not None and self._syncs.delays(pool):
            schedule = partial(self._syncs.schedule, partial(call, *args))
        running: asyncio.Future[T] = self._loop.run_later(call, *args, before=before, after=after, schedule=schedule)
        try:
            return await shielded(running)
        except asyncio.CancelledError:
            long_work.abandon()
            for _ in range(CANCELS_MAX):
                with suppress(asyncio.CancelledError):
                    await asyncio.wait([running])
                    break
            else:
                running.cancel()
            if not running.cancelled():
                running.exception()
            raise

    def inline[T](self, work: Callable[[], T]) -> T:
        """Run work at once, or randomly raise `Abandoned`, as if it took too long on a busy machine."""
        if self._random.random() < INLINE_ABANDONED:
            raise Abandoned
        return Work().run(work)

    def open_tasks(self) -> Mapping[str, int]:
        return {}

    def close(self) -> None:
        """Do nothing, since there are no threads to stop."""


@dataclass(slots=True, eq=False)
class _Node:
    name: str
    main: NodeMain
    disk: SimulatedDisk
    clock: SimulatedClock
    syncs: SlowSyncs
    workers: SimulatedWorkers | None = None
    pace: tuple[float, float] = WORK_MS
    callback_ms: float = 0.0
    starts: int = 0
    run: NodeRun | None = None
    task: asyncio.Task[Any] | None = None
    ended: list[BaseException | None] = field(default_factory=list)  # how each run ended; None if it returned


class Simulation:
    """A deterministic simulation of a cluster. Call `add_node`, then `run_until`; use it as a context manager.

    A node is a `main(world)` that serves until it is cancelled. Its exceptions end `run_until` with `NodeFailed`,
    unless `expected` accepts them. `check_turn` is called before every turn of the loop, to check invariants.
    """

    def __init__(self, seed: int, *, debug: bool = False, skew_ms: float = 0.0, drift: float = 0.0) -> None:
        self.seed = seed
        self.random = random.Random(seed)
        self.loop = VirtualLoop(lambda: self.random.uniform(*WORK_MS) / 1000)
        self.loop.set_debug(debug)
        self.loop.set_exception_handler(self._loop_exception)
        self.network = SimulatedNetwork(self.loop, self._derive_random("network"), self.trace)
        self.nodes: dict[str, _Node] = {}
        self.expected: Callable[[str, BaseException], bool] = lambda name, error: False  # noqa: ARG005
        self.check_turn: Callable[[], None] | None = None
        self.lines: deque[str] = deque(maxlen=TRACE_LINES_MAX)  # the newest events, as text
        self.events = 0
        self._digest = hashlib.blake2b(digest_size=16)
        self._skew_ms = skew_ms
        self._drift = drift
        self._failures: list[BaseException] = []
        self._condition: Callable[[], bool] | None = None
        self._reached = False
        self._inspection_ms = 0.0
        self._spawned: dict[asyncio.Task[Any], None] = {}  # the loop has only weak references to them
        self.loop.set_turn(self._turn)

    def __enter__(self) -> Simulation:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # --- the world ----------------------------------------------------------------------------------------------------
    @property
    def now_ms(self) -> float:
        return self.loop.time() * 1000.0

    def trace(self, *event: object) -> None:
        """Add an event to the trace and its digest. The event's text must be the same in every run of a seed."""
        line = f"{self.loop.time():.6f} {' '.join(map(str, event))}"
        self.events += 1
        self._digest.update(f"{line}\n".encode())
        self.lines.append(line)

    def digest(self) -> str:
        """Return the hash of all events so far."""
        return self._digest.hexdigest()

    def _derive_random(self, *name: object) -> random.Random:
        """Return a random generator derived from the seed and a name, so that consumers do not affect each other."""
        return random.Random(":".join(map(str, (self.seed, *name))))

    def world(self, name: str) -> World:
        """Return a world for a client or a fault script. It has its own disk and never crashes."""
        rng = self._derive_random("client", name)
        disk = SimulatedDisk(rng, trace=self.trace)
        workers = SimulatedWorkers(self.loop, rng)
        return World(SimulatedClock(self.loop), rng, disk, self.network.for_node(name), workers)

    # --- nodes --------------------------------------------------------------------------------------------------------
    def add_node(self, name: str, main: NodeMain, *, start: bool = True) -> SimulatedDisk:
        """Add a node, start it unless `start` is false, and return its disk. `main` gets a new world at each start."""
        check(name not in self.nodes, "node %s already exists", name)
        rng = self._derive_random("node", name)
        disk = SimulatedDisk(rng, trace=lambda *event: self.trace(name, *event))
        clock = SimulatedClock(
            self.loop,
            1.0 + rng.uniform(-self._drift, self._drift),
            rng.uniform(-self._skew_ms, self._skew_ms),
            rng.uniform(0.0, 1e6),
        )
        syncs = SlowSyncs(self.loop, disk, self._derive_random("syncs", name))
        self.nodes[name] = _Node(name, main, disk, clock, syncs)
        self.network.servers.add(name)
        disk.on_cut = lambda: self._on_crash(name)
        if start:
            self.restart(name)
        return disk

    def restart(self, name: str) -> None:
        """Start a node that is not running."""
        node = self.nodes[name]
        check(node.run is None, "node %s is already running", name)
        node.starts += 1
        node.disk.power_on()
        self.trace(name, "starts", node.starts)
        run = node.run = NodeRun(name, node.starts)
        run.callback_s = node.callback_ms / 1000
        rng = self._derive_random("node", name, node.starts)
        node.workers = SimulatedWorkers(self.loop, rng, node.pace, node.syncs)
        world = World(node.clock, rng, node.disk.mount(), self.network.for_node(name), node.workers)
        context = copy_context()
        context.run(NODE_RUN.set, run)
        node.task = self.loop.create_task(node.main(world), name=f"{name} main", context=context)
        node.task.add_done_callback(lambda task: self._on_main_done(node, run, task))

    def is_running(self, name: str) -> bool:
        return self.nodes[name].run is not None

    def set_pace(self, name: str, work_ms: tuple[float, float] | None) -> None:
        """Set the delay range of a node's workers, and thus the speed of its disk. None restores the default."""
        node = self.nodes[name]
        node.pace = WORK_MS if work_ms is None else work_ms
        if node.workers is not None:
            node.workers.work_ms = node.pace

    def set_callback_time(self, name: str, callback_ms: float) -> None:
        """Slow down a node's CPU, also after restarts, so that each callback takes this long. The default is 0."""
        node = self.nodes[name]
        node.callback_ms = callback_ms
        if node.run is not None:
            self.loop.set_callback_time(node.run, callback_ms / 1000)

    def run_as(self, name: str, work: Callable[..., Any], *args: Any) -> None:
        """Call a function in a running node's context, so that a crash of the node cancels what it schedules."""
        run = self.nodes[name].run
        check(run is not None, "node %s is not running", name)
        context = copy_context()
        context.run(NODE_RUN.set, run)
        context.run(work, *args)

    def task_count(self, name: str) -> int:
        """Return the number of a node's unfinished tasks."""
        run = self.nodes[name].run
        return 0 if run is None else len(run.tasks)

    def pause(self, name: str) -> None:
        """Pause a node's process: none of its callbacks run until `resume`, or until it crashes."""
        run = self.nodes[name].run
        check(run is not None, "node %s is not running", name)
        if run is not None and not run.paused:
            self.trace(name, "pauses")
            run.paused = True

    def resume(self, name: str) -> None:
        """Resume a node's process if it is paused."""
        run = self.nodes[name].run
        if run is not None and run.paused:
            self.trace(name, "resumes")
            self.loop.resume(run)

    def crash(self, name: str, *, power_cut: bool = True) -> None:
        """Crash a node, ending its tasks and connections. With `power_cut`, unsynced data may be lost too."""
        node = self.nodes[name]
        check(node.run is not None, "node %s is not running", name)
        node.syncs.write_unsynced()
        if power_cut:
            node.disk.power_cut()
        else:
            node.disk.process_crash()
        self._on_crash(name)

    def _on_crash(self, name: str) -> None:
        node = self.nodes[name]
        run = node.run
        if run is None:
            return
        self.trace(name, "crashes")
        node.run = None
        node.syncs.forget()
        self.network.kill(name)
        self.loop.set_callback_time(run, 0.0)
        self.loop.resume(run)
        self._cancel(run, CANCEL_TURNS)

    def _cancel(self, run: NodeRun, turns: int) -> None:
        """Cancel a crashed node's tasks, for up to `turns` turns. Their cleanup cannot reach the disk or network."""
        pending = [task for task in list(run.tasks) if not task.done()]
        if pending and turns > 0:
            for task in pending:
                task.cancel()
            self._context_outside_nodes().run(self.loop.call_soon, self._cancel, run, turns - 1)
            return
        if pending:
            self._failures.append(NodeFailed(f"{run}: {pending} did not end when the node crashed"))
        self.loop.terminate_run(run)

    @staticmethod
    def _context_outside_nodes() -> Any:
        context = copy_context()
        context.run(NODE_RUN.set, None)
        return context

    def _on_main_done(self, node: _Node, run: NodeRun, task: asyncio.Task[Any]) -> None:
        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        node.ended.append(error)
        if node.run is not run:
            return
        self.trace(node.name, "ends", type(error).__name__)
        if error is not None and not isinstance(error, asyncio.CancelledError | PowerCut):
            self._record_failure(node.name, error)
        node.disk.process_crash()
        self._on_crash(node.name)

    def _record_failure(self, name: str, error: BaseException) -> None:
        if not self.expected(name, error):
            failure = NodeFailed(f"seed {self.seed}, {self.loop.time():.3f} s, {name}: {error!r}")
            failure.__cause__ = error
            self._failures.append(failure)

    def _loop_exception(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:  # noqa: ARG002
        error = context.get("exception")
        run = NODE_RUN.get()
        if isinstance(error, PowerCut) or (
            run is not None and run.name in self.nodes and self.nodes[run.name].run is not run
        ):
            return
        if not isinstance(error, BaseException):
            error = RuntimeError(str(context.get("message")))
        self._record_failure(run.name if run is not None else "the simulation", error)

    # --- running ------------------------------------------------------------------------------------------------------
    def spawn[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task outside the nodes, such as a client or a fault script. Its exceptions end `run_until`."""
        task = self.loop.create_task(coroutine, context=self._context_outside_nodes())
        self._spawned[task] = None
        task.add_done_callback(self._on_spawned_done)
        return task

    def spawn_on[T](self, name: str, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task inside a running node. It pauses with the node, and a crash cancels it."""
        context = copy_context()
        context.run(NODE_RUN.set, self.nodes[name].run)
        return self.loop.create_task(coroutine, context=context)

    def _on_spawned_done(self, task: asyncio.Task[Any]) -> None:
        self._spawned.pop(task, None)
        if not task.cancelled() and task.exception() is not None:
            error = task.exception()
            if error is not None:
                self._failures.append(error)

    def run_until(self, until: float | Callable[[], bool], limit_ms: float = 600_000.0) -> None:
        """Run for `until` virtual milliseconds, or until a condition holds.

        Raises SimulationTimeout if the condition does not hold within `limit_ms`, and re-raises failures of nodes and
        spawned tasks.
        """
        condition: Callable[[], bool] | None = None
        if callable(until):
            condition, duration_ms = until, limit_ms
        else:
            duration_ms = until
        self._condition = condition
        self._reached = False
        stop = self.loop.call_later(duration_ms / 1000, self.loop.stop)
        try:
            self.loop.run_forever()
        finally:
            stop.cancel()
            self._condition = None
        if self._failures:
            raise self._failures.pop(0)
        if condition is not None and not self._reached:
            raise SimulationTimeout(f"seed {self.seed}: not reached within {limit_ms:.0f} virtual ms")

    def run[T](self, coroutine: Coroutine[Any, Any, T], limit_ms: float = 600_000.0) -> T:
        """Run the simulation until a client's coroutine has finished, and return its result."""
        task = self.spawn(coroutine)
        self.run_until(task.done, limit_ms)
        return task.result()

    def _turn(self) -> None:
        try:
            if self.check_turn is not None:
                self.check_turn()
            if self.now_ms >= self._inspection_ms:
                self._inspect_nodes()
        except Exception as error:
            self._failures.append(error)
        if self._failures or (self._condition is not None and self._condition()):
            self._reached = not self._failures
            self.loop.stop()

    def _inspect_nodes(self) -> None:
        self._inspection_ms = self.now_ms + INSPECTION_MS
        for name, node in self.nodes.items():
            if node.run is not None and node.run.inspect is not None:
                self.run_as(name, node.run.inspect, node.disk)

    def close(self) -> None:
        """End every node and task, and the loop."""
        self.check_turn = None
        for name, node in self.nodes.items():
            if node.run is not None:
                self.crash(name, power_cut=False)
        self._failures.clear()
        for _ in range(CANCEL_TURNS):
            # A test that calls a node's handler directly can start tasks that no node owns.
            for task in asyncio.all_tasks(self.loop):
                task.cancel()
            self.loop.call_soon(self.loop.stop)
            self.loop.run_forever()
            if not asyncio.all_tasks(self.loop):
                break
        self.loop.set_turn(None)
        self.loop.run_until_complete(self.loop.shutdown_asyncgens())
        self.loop.close()
