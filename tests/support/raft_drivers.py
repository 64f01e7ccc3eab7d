"""Raft drivers on several nodes in virtual time, with simulated disks and a faulty network."""

from __future__ import annotations

import asyncio
import contextvars
import random
from collections import Counter
from collections.abc import Callable, Coroutine
from dataclasses import fields
from random import Random
from types import SimpleNamespace
from typing import Any

from iotdb_cluster.cluster.config import NodeMemory, Settings
from iotdb_cluster.cluster.log import DurableLog, InstallRecord
from iotdb_cluster.cluster.log.durable_log import LogOptions
from iotdb_cluster.cluster.multiraft.driver import RaftDriver
from iotdb_cluster.cluster.multiraft.fast_path import AckRow, Acks, AppendRow, Appends
from iotdb_cluster.cluster.multiraft.group import ApplyOutcome, RaftGroup
from iotdb_cluster.cluster.multiraft.heartbeats import CommitNotices, GroupHeartbeat
from iotdb_cluster.cluster.multiraft.outbox import NodeMessage
from iotdb_cluster.cluster.replicas import CopyFailures, CopySpace, NodeContext
from iotdb_cluster.cluster.replicas.cluster_clock import ClusterClock
from iotdb_cluster.cluster.transport import Calls
from iotdb_cluster.common.limits import KIB, LOG_CACHE_BYTES_MAX
from iotdb_cluster.meta import MetaState
from iotdb_cluster.raft import (
    UNORDERED,
    Config,
    ConfState,
    Entries,
    Message,
    MessageType,
    RaftSnapshot,
    RawNode,
    decode_message,
    encode_message,
)
from iotdb_cluster.runtime.maintenance import MaintenanceRunner
from iotdb_cluster.runtime.node_tasks import NodeTasks
from iotdb_cluster.runtime.world import Pool, World
from tests.simulator.disk import SimulatedDisk
from tests.simulator.loop import NODE_RUN, NodeRun, VirtualLoop
from tests.simulator.world import SimulatedClock, SimulatedWorkers

TICK_MS = 100


def run_virtual[T](main: Callable[[], Coroutine[Any, Any, T]], limit_s: float = 600, *, debug: bool = True) -> T:
    """Run a coroutine to completion on an event loop with virtual time."""
    loop = VirtualLoop()
    loop.set_debug(debug)

    async def bounded() -> T:
        async with asyncio.timeout(limit_s):
            return await main()

    try:
        asyncio.set_event_loop(loop)
        return loop.run_until_complete(bounded())
    finally:
        for task in asyncio.all_tasks(loop):
            task.cancel()
        loop.run_until_complete(asyncio.sleep(0.01))
        loop.run_until_complete(loop.shutdown_asyncgens())
        asyncio.set_event_loop(None)
        loop.close()


def world_of(seed: int, disk: SimulatedDisk | None = None) -> World:
    """Create a simulated world without a network on the running loop."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    rng = random.Random(seed)
    workers = SimulatedWorkers(loop, random.Random(seed + 1))
    files = (disk or SimulatedDisk(random.Random(seed + 2))).mount()
    return World(SimulatedClock(loop), rng, files, None, workers)  # type: ignore[arg-type]


def watch_reads(log: DurableLog, on_the_loop: list[int]) -> None:
    """Append to `on_the_loop` the first index of each log read that runs outside a worker."""
    workers, read = log._workers, log._reads.read
    assert workers is not None
    run_work = workers.run
    working = False

    async def run(work: Any, *args: Any, pool: Pool = Pool.UPKEEP) -> Any:
        def in_worker() -> Any:
            nonlocal working
            working = True
            try:
                return work(*args)
            finally:
                working = False

        return await run_work(in_worker, pool=pool)

    def recording_read(run: Any) -> Any:
        if not working:
            on_the_loop.append(run.first)
        return read(run)

    workers.run = run  # type: ignore[method-assign]
    log._reads.read = recording_read  # type: ignore[method-assign]


class RecordingMachine:
    """A state machine that records the applied entries."""

    def __init__(self) -> None:
        self.applied: list[bytes] = []
        self.index = 1
        self.term = 1
        self.members = ConfState()
        self.runs: list[int] = []

    def apply(self, entries: Entries) -> list[ApplyOutcome]:
        self.runs.append(sum(map(len, entries.data)))
        self.index, self.term = entries.last, entries.terms[-1]
        outcomes = []
        for data in entries.data:
            if data:
                self.applied.append(data)
            outcomes.append(ApplyOutcome(data.decode() if len(data) < 100 else len(data)))
        return outcomes

    def configured(self, configuration: ConfState, index: int) -> None:
        del index
        self.members = configuration

    def snapshot(self) -> RaftSnapshot:
        return RaftSnapshot(self.index, self.term, self.members, b"\n".join(self.applied))

    def require_staged(self, snapshot: RaftSnapshot) -> None:
        """Do nothing, because these tests never restart from a snapshot."""

    def install(self, snapshot: RaftSnapshot) -> None:
        self.applied = snapshot.data.split(b"\n")
        self.index, self.term = snapshot.index, snapshot.term


class Outbox:
    def __init__(self, cluster: RaftCluster, node: int) -> None:
        self._cluster = cluster
        self._node = node
        self.parts: list[tuple[int, int, bytes | NodeMessage, MessageType]] = []

    def post(self, node: int, group: RaftGroup, message: Message, unordered: bool) -> None:
        assert unordered == (message.type in UNORDERED)
        self.parts.append((node, group.id, b"".join([encode_message(message)]), message.type))

    def committed(self, node: int, group: RaftGroup, notice: GroupHeartbeat) -> None:
        assert notice.group == group.id
        self.parts.append((node, group.id, CommitNotices((notice,)), MessageType.APP))

    def append(self, node: int, group: RaftGroup, row: AppendRow, payload: bytes) -> None:
        self.parts.append((node, group.id, Appends((row,), (payload,)), MessageType.APP))

    def acknowledge(self, node: int, group: RaftGroup, row: AckRow) -> None:
        self.parts.append((node, group.id, Acks((row,)), MessageType.APP_RESP))

    def send(self, node: int, message: NodeMessage) -> None:
        self.parts.append((node, 0, message, MessageType.HEARTBEAT))

    def flush(self) -> list[tuple[RaftGroup, int]]:
        parts, self.parts = self.parts, []
        for node, group, data, kind in parts:
            self._cluster.carry(self._node, node, group, data, kind)
        return []


class RaftCluster:
    """A cluster of Raft drivers on nodes 1 to `count`. Node n's replica of the k-th group has the id 100 * k + n.

    Group ids start at 7. `groups` and `machines` hold the replicas of group 7 by node, and `every` holds all replicas
    by node and group. `plain` disables heartbeat coalescing, `promise_ms` enables leader leases, and `drift` is the
    largest relative error of a clock's rate. `paired` enables paired reads.
    """

    def __init__(
        self,
        seed: int,
        count: int = 3,
        apply_bytes_max: int = 256 * KIB,
        group_count: int = 1,
        plain: bool = False,
        log_cache_bytes: int = LOG_CACHE_BYTES_MAX,
        promise_ms: int = 0,
        drift: float = 0.0,
        paired: bool = False,
    ) -> None:
        self.random = random.Random(seed)
        self.loss = 0.0
        self.reorder = False
        self.cut: set[frozenset[int]] = set()
        self.drop: Callable[[MessageType], bool] = lambda _: False
        self.faults: list[BaseException] = []
        self.drivers: dict[int, RaftDriver] = {}
        self.outboxes: dict[int, Outbox] = {}
        self.groups: dict[int, RaftGroup] = {}
        self.machines: dict[int, RecordingMachine] = {}
        self.every: dict[int, dict[int, RaftGroup]] = {}
        self.logs: dict[int, DurableLog] = {}
        self.workers: dict[int, SimulatedWorkers] = {}
        self.delivered: Counter[str] = Counter()
        self.leader_changed: Callable[[int, RaftGroup], None] = lambda *_: None
        self.delivered_in: dict[int, NodeRun] = {}  # for nodes whose message delivery can be paused
        self.disks: dict[int, SimulatedDisk] = {}
        self._lives: Counter[int] = Counter()
        self._apply_bytes_max = apply_bytes_max
        self._group_count = group_count
        self._plain = plain
        self._paired = paired
        self._log_cache_bytes = log_cache_bytes
        self.promise_ms = promise_ms
        self._drift = drift
        self._seed = seed
        self._tasks: list[asyncio.Task[None]] = []
        self._nodes = list(range(1, count + 1))

    async def start(self) -> None:
        for node in self._nodes:
            self.disks[node] = self.disk_of(node)
            await self.start_node(node)

    def disk_of(self, node: int) -> SimulatedDisk:
        return SimulatedDisk(random.Random(self._seed * 100 + node + 2))

    async def start_node(self, node: int) -> None:
        """Start a node, or restart it after `crash`."""
        self._lives[node] += 1
        world = world_of(self._seed * 100 + node + 1000 * (self._lives[node] - 1), self.disks[node])
        options = LogOptions(segment_bytes=1024 * KIB, cache_bytes_max=self._log_cache_bytes)
        fault = self.faults.append
        log = DurableLog.open(world.files, "/log", world.random, options, workers=world.workers, on_fault=fault)
        self._tasks.append(asyncio.get_running_loop().create_task(log.run()))
        outbox = self.outboxes[node] = Outbox(self, node)
        assert isinstance(world.workers, SimulatedWorkers)
        self.workers[node] = world.workers
        assert isinstance(world.clock, SimulatedClock)
        world.clock.rate = 1 + random.Random(self._seed + node).uniform(-self._drift, self._drift)
        driver = RaftDriver(world, log, outbox, node, TICK_MS, fault)
        driver.paired_reads.is_enabled = lambda: self._paired
        if self._plain:
            driver.timers.try_coalesce = lambda *_: False  # type: ignore[method-assign]
        self.drivers[node], self.logs[node], self.every[node] = driver, log, {}
        for number in range(self._group_count):
            self.every[node][7 + number] = await self._open(node, number)
        self.groups[node] = self.every[node][7]
        machine = self.groups[node].machine
        assert isinstance(machine, RecordingMachine)
        self.machines[node] = machine
        driver.start()

    async def _open(self, node: int, number: int) -> RaftGroup:
        log = self.logs[node]
        voters = ConfState(tuple(100 * (number + 1) + member for member in self._nodes))
        replica = 100 * (number + 1) + node
        view = log.view(replica)
        if view.last_index() == 0:
            done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            log.submit([InstallRecord(replica, 1, 1, voters)], lambda: done.set_result(None))
            await done
        machine = RecordingMachine()
        machine.members = voters
        view.snapshot_source = machine.snapshot
        raw = RawNode(
            Config(
                replica,
                view,
                random.Random(self._seed + node + 10 * number),
                applied=1,
                election_tick=5,
                committed_bytes_per_ready_max=self._apply_bytes_max,
                async_storage_writes=True,
                disable_proposal_forwarding=True,
                requester_confirms_reads=True,
                promise_ms=self.promise_ms,
                initial_promise_ticks=5 if self.promise_ms else 0,
            )
        )
        nodes = {100 * (number + 1) + member: member for member in self._nodes}
        group = RaftGroup(7 + number, 1, replica, raw, view, machine, nodes, applied=1)
        group.leader_changed = lambda group: self.leader_changed(node, group)
        self.drivers[node].add(group)
        return group

    async def crash(self, node: int) -> None:
        """Stop a node and discard all of its state except the log."""
        self.drivers.pop(node).stop()
        del self.every[node], self.groups[node], self.machines[node]
        await self.logs.pop(node).close()

    def carry(self, source: int, target: int, group: int, data: bytes | NodeMessage, kind: MessageType) -> None:
        rng = self.random
        if frozenset((source, target)) in self.cut or rng.random() < self.loss or self.drop(kind):
            return
        delay = rng.uniform(0.0005, 0.08) if self.reorder else 0.001
        for _ in range(2 if self.reorder and rng.random() < 0.05 else 1):
            context = contextvars.copy_context()
            context.run(NODE_RUN.set, self.delivered_in.get(target))
            asyncio.get_running_loop().call_later(delay, self.deliver, source, target, group, data, context=context)

    def deliver(self, source: int, target: int, group: int, data: bytes | NodeMessage) -> None:
        driver = self.drivers.get(target)
        if driver is None:
            return
        if not isinstance(data, bytes):
            self.delivered[type(data).__name__] += 1
            driver.receive(source, type(data).decode(memoryview(data.encode())))
        else:
            message = decode_message(data)
            self.delivered[message.type.name] += 1
            if group in driver.groups:
                driver.step(driver.groups[group], message)

    def isolate(self, node: int) -> None:
        self.cut = {frozenset((node, other)) for other in self._nodes if other != node}

    def heal(self) -> None:
        self.cut = set()

    async def leader(self) -> int:
        """Wait for a leader that has committed an entry in its term, and return its node."""
        while True:
            leading = [n for n, group in self.groups.items() if group.leads and group.raw.committed_in_term]
            if leading:
                return max(leading, key=lambda node: self.groups[node].raw.term)
            await asyncio.sleep(0.05)

    async def settle(self) -> None:
        """Heal the network and wait until every member has applied the whole log."""
        self.heal()
        self.loss, self.reorder = 0.0, False
        self.drop = lambda _: False
        while True:
            await asyncio.sleep(1)
            node = await self.leader()
            last = self.groups[node].raw.last_index
            if all(group.applied == last for group in self.groups.values()):
                return

    async def close(self) -> None:
        for driver in self.drivers.values():
            driver.stop()
        for log in self.logs.values():
            await log.close()
        await asyncio.wait(self._tasks)
        assert not self.faults, self.faults


def _raise(error: BaseException) -> None:
    raise error


def context_of(world: Any, **parts: Any) -> NodeContext:
    """Build a `NodeContext` that has only the given parts, to test one component in isolation.

    If `settings` is given, the default meta state holds its cluster-wide values.
    """
    if isinstance(parts.get("settings"), Settings):
        state = MetaState()
        state.cluster.settings = parts["settings"].fixed_values()
        parts.setdefault("meta", SimpleNamespace(state=state))
        parts.setdefault("memory", NodeMemory(parts["settings"]))
    defaults = dict.fromkeys(field.name for field in fields(NodeContext))
    calls = parts.pop("calls", None) or Calls(1, None)  # type: ignore[arg-type]
    parts.setdefault("proposals", SimpleNamespace())
    parts.setdefault("tasks", NodeTasks(world.clock, Random(1), parts.get("fault", _raise), is_fatal=lambda *_: True))
    parts.setdefault("runner", MaintenanceRunner(world.clock))
    parts.setdefault("copy_failures", CopyFailures(world))
    parts.setdefault("copy_space", CopySpace(1, getattr(world, "files", None), parts.get("settings")))
    del defaults["write_latencies"], defaults["query_latencies"], defaults["new_devices"]
    return NodeContext(**{**defaults, "world": world, "clock": ClusterClock(world.clock), "calls": calls, **parts})
