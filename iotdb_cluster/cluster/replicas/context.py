"""The dependencies that all services of a node share."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from functools import cache
from typing import Protocol

from iotdb_cluster.cluster.config import NodeAddress, NodeMemory, Settings
from iotdb_cluster.cluster.log import DurableLog
from iotdb_cluster.cluster.multiraft import Channel, RaftDriver
from iotdb_cluster.cluster.replicas.cluster_clock import ClusterClock
from iotdb_cluster.cluster.replicas.copy_failures import CopyFailures
from iotdb_cluster.cluster.replicas.copy_space import CopySpace
from iotdb_cluster.cluster.replicas.data_replica import Machines
from iotdb_cluster.cluster.replicas.meta_access import MetaAccess
from iotdb_cluster.cluster.replicas.undo_space import UndoSpace
from iotdb_cluster.cluster.transport import (
    Calls,
    Deadline,
    Leaders,
    PeerMethod,
    Proposals,
    RequestIds,
    Waits,
)
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.slowdown import ClientLatencies
from iotdb_cluster.data.link_buffers import RowBufferPool
from iotdb_cluster.meta import DatabaseRecord
from iotdb_cluster.meta.ttl_policies import TtlPolicy
from iotdb_cluster.query.budget import NodeBudget
from iotdb_cluster.runtime.maintenance import MaintenanceRunner
from iotdb_cluster.runtime.node_tasks import NodeTasks
from iotdb_cluster.runtime.tasks import completes_within
from iotdb_cluster.runtime.turns import TurnGate
from iotdb_cluster.runtime.world import World
from iotdb_cluster.tables.line_protocol.counters import LineCounters
from iotdb_cluster.tables.new_devices import NewDevices


class HasTtl(Protocol):
    """A database's path and TTL, as recorded in the meta state."""

    @property
    def path(self) -> str: ...
    @property
    def ttl_ms(self) -> int | None: ...


@dataclass(frozen=True, slots=True)
class NodeContext:
    """One node's world, settings and replicas, and its access to other nodes."""

    world: World
    clock: ClusterClock  # the same as `world.clock`
    settings: Settings
    memory: NodeMemory
    log: DurableLog
    driver: RaftDriver
    machines: Machines
    meta: MetaAccess
    calls: Calls
    leaders: Leaders
    requests: RequestIds
    proposals: Proposals
    tasks: NodeTasks
    runner: MaintenanceRunner
    addresses: dict[int, NodeAddress]  # by member; available before the meta state lists the member
    fault: Callable[[BaseException], None]  # stops the node with a failure
    exit_stack: AsyncExitStack  # callbacks for the node's stop, run in reverse order
    copy_space: CopySpace
    copy_failures: CopyFailures
    inline_turns: TurnGate  # of the queries that run on the event loop
    query_budget: NodeBudget = field(default_factory=NodeBudget)  # memory that queries and scans share
    link_buffers: RowBufferPool = field(default_factory=RowBufferPool)
    undo_space: UndoSpace = field(default_factory=UndoSpace)
    line_counters: LineCounters = field(default_factory=LineCounters)
    new_devices: NewDevices = field(default_factory=NewDevices)
    write_latencies: ClientLatencies = field(default_factory=ClientLatencies)  # one sample per insert call
    query_latencies: ClientLatencies = field(default_factory=ClientLatencies)  # until a query's first rows

    @property
    def id(self) -> int:
        """The node's identifier."""
        return self.calls.node

    def run_inline[T](self, work: Callable[[], T]) -> Awaitable[T]:
        """Run a query's work on the event loop, in turns with other tasks. Raises Abandoned if it takes too long."""
        return self.inline_turns.run(self.world.workers.inline, work)

    @property
    def registered(self) -> list[int]:
        """The ids of the members that have started at least once, including this node."""
        return [node.id for node in self.meta.state.nodes if node.registered]

    @property
    def is_single(self) -> bool:
        """Whether the cluster has no other node."""
        return len(self.meta.state.cluster.nodes) < 2

    @property
    def has_unreported_loss(self) -> bool:
        """Whether this node may have started without part of its log, and the meta state does not record that yet."""
        if not self.settings.accepts_log_loss:
            return False
        record = self.meta.state.node(self.id)
        return record is None or record.start < self.requests.start

    @property
    def partition_interval(self) -> int:
        """The length of the cluster's time partitions in the unit of the timestamps."""
        return self.meta.state.partition_interval

    def partition_at(self, wall_ms: int) -> int:
        """Return the time partition of a moment. The cluster's stored interval may differ from the configured one."""
        return from_ms(wall_ms, self.settings.timestamp_precision) // self.partition_interval

    def valid_from(self, now_ms: int, ttl_ms: int | None) -> int:
        """Return the oldest timestamp that has not expired at `now_ms` under a TTL."""
        return INT64_MIN if ttl_ms is None else from_ms(now_ms - ttl_ms, self.settings.timestamp_precision)

    def ttl_of(self, database: HasTtl) -> Callable[[str], int | None]:
        """Return a function that maps each device of a database to its TTL in ms, or to None."""
        state = self.meta.state
        if state.ttl_rules and state.is_staged(database.path):
            return lambda _: None
        rules, path, database_ttl = state.ttl_rules, database.path, state.effective_ttl(database.ttl_ms)
        return (lambda device: rules.of(device, path, database_ttl)) if rules else (lambda _: database_ttl)

    def valid_from_by_device(self, now_ms: int, database: HasTtl) -> Callable[[str], int]:
        """Return a function that maps each device of a database to its oldest unexpired timestamp at `now_ms`."""
        ttl_of = self.ttl_of(database)
        if not self.meta.state.ttl_rules:
            oldest = self.valid_from(now_ms, ttl_of(database.path))
            return lambda _: oldest
        return cache(lambda device: self.valid_from(now_ms, ttl_of(device)))

    def erasure_policy(self, database: DatabaseRecord) -> TtlPolicy:
        """Return the TTLs under which a database's points may be erased: those before any pending change."""
        state = self.meta.state
        current = state.ttl_policy(database)
        return state.grace.held_policy(database.id, current) if self.settings.ttl_grace_ms else current

    def write_time_ms(self, now_ms: int, database_id: int | None) -> int:
        """Return the time at which inserts apply a database's TTL.

        It ignores a pending step of the clock, and stands still while a shorter TTL is pending. New rows are thus
        stored, and appear if the mistake is corrected.
        """
        grace = self.meta.state.grace
        if not self.settings.ttl_grace_ms or grace.trusted_ms is None:
            return now_ms
        now_ms = self.clock.without_steps(grace, now_ms)
        holds = grace.holds.get(database_id or 0)
        return min(now_ms, holds[0].since_ms or now_ms) if holds else now_ms

    async def confirm_clock(self) -> None:
        """Wait until a node that has just started has compared its clock with a majority. Raises CallerError (705)."""
        if self.clock.confirmed.is_set() or self.settings.consistency == "weak":
            return
        if not await completes_within(self.clock.confirmed.wait(), self.settings.read_timeout_ms):
            raise CallerError(
                Status.CONSISTENCY_FAILURE, "this node cannot reach a majority to check its clock: try again"
            )

    def deadline(self, timeout_ms: float, waits: Waits | None = None) -> Deadline:
        return Deadline(self.world, timeout_ms, waits)

    def write_deadline(self) -> Deadline:
        """Return the deadline of a write that starts now."""
        return Deadline(self.world, self.settings.write_timeout_ms)

    def patient_deadline(self, timeout_ms: float) -> Deadline:
        """Return a deadline for a short wait on other nodes, which is later if the network is slow."""
        return Deadline(self.world, self.calls.patience_ms(timeout_ms))

    async def send[RequestT, ResponseT](
        self,
        node: int,
        method: PeerMethod[RequestT, ResponseT],
        request: RequestT,
        timeout_ms: float,
        channel: Channel = Channel.DATA,
    ) -> ResponseT:
        """Send a request to a node and return the response. Raises CallerError on failure or timeout."""
        return await self.calls.call(node, method, request, self.deadline(timeout_ms), channel)

    async def poll[ResponseT](
        self, nodes: Iterable[int], method: PeerMethod[None, ResponseT], ms: float
    ) -> dict[int, ResponseT]:
        """Call nodes without an argument. Return the responses that arrive by `patient_deadline(ms)`, by node."""
        return await self.calls.collect_responses(nodes, method, None, self.patient_deadline(ms))

    async def send_to_leader[RequestT, ResponseT](
        self,
        group: int,
        method: PeerMethod[RequestT, ResponseT],
        request: RequestT,
        deadline: Deadline,
        *,
        repeatable: bool = True,
    ) -> ResponseT:
        """Send a request to a group's leader and return the response. See `Leaders.run` for retries."""

        async def attempt(node: int, attempt_deadline: Deadline) -> ResponseT:
            return await self.calls.call(node, method, request, attempt_deadline)

        return await self.leaders.run(group, attempt, deadline, repeatable=repeatable)
