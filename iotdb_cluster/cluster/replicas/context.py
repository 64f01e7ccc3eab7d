"""What all parts of a node share: each is constructed with a `NodeContext`, and what it alone needs."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from functools import cache
from typing import Protocol

from iotdb_cluster.cluster.config import NodeAddress, Settings
from iotdb_cluster.cluster.log import DurableLog
from iotdb_cluster.cluster.multiraft import Channel, Driver
from iotdb_cluster.cluster.replicas.data_replica import Machines
from iotdb_cluster.cluster.replicas.meta_access import MetaAccess
from iotdb_cluster.cluster.transport import (
    Answer,
    Calls,
    Deadline,
    Leaders,
    Method,
    Proposals,
    Question,
    RequestIds,
    Waits,
)
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.query.budget import NodeBudget
from iotdb_cluster.runtime.tasks import Tasks
from iotdb_cluster.runtime.world import World
from iotdb_cluster.tables.line_protocol.counters import LineCounters


class HasTtl(Protocol):
    """A storage group with its TTL as meta has it."""

    @property
    def path(self) -> str: ...
    @property
    def ttl_ms(self) -> int | None: ...


@dataclass(frozen=True, slots=True)
class NodeContext:
    """One node's world, settings and replicas, and its access to other nodes."""

    world: World
    settings: Settings
    log: DurableLog
    driver: Driver
    machines: Machines
    meta: MetaAccess
    calls: Calls
    leaders: Leaders
    requests: RequestIds
    proposals: Proposals
    tasks: Tasks  # a failure of one stops the node
    addresses: dict[int, NodeAddress]  # of the members, also before this node's replica of meta knows them
    fault: Callable[[BaseException], None]  # stops the node with a failure
    endings: AsyncExitStack  # callbacks for the node's stop, run in reverse order
    query_budget: NodeBudget = field(default_factory=NodeBudget)  # memory that queries and scans share
    line_counters: LineCounters = field(default_factory=LineCounters)

    @property
    def id(self) -> int:
        """The node's identifier."""
        return self.calls.node

    @property
    def registered(self) -> list[int]:
        """The members that have started at least once, this node among them."""
        return [node.id for node in self.meta.state.nodes if node.registered]

    @property
    def is_single(self) -> bool:
        """Whether the cluster has no other node."""
        return len(self.meta.state.cluster.nodes) < 2

    @property
    def has_unreported_loss(self) -> bool:
        """Whether this node may have started without part of its log, and its meta state does not say so yet."""
        if not self.settings.accept_loss or self.settings.replaces:
            return False
        known = self.meta.state.node(self.id)
        return known is None or known.start < self.requests.start

    @property
    def partition_interval(self) -> int:
        """The length of the cluster's time partitions in the unit of the timestamps."""
        return self.meta.state.partition_interval

    def valid_from(self, now_ms: int, ttl_ms: int | None) -> int:
        """The oldest timestamp that a TTL leaves at that moment."""
        return INT64_MIN if ttl_ms is None else from_ms(now_ms - ttl_ms, self.settings.timestamp_precision)

    def ttl_of(self, group: HasTtl) -> Callable[[str], int | None]:
        """Gives the TTL in ms of each device of a storage group."""
        state = self.meta.state
        rules, path, own = state.ttl_rules, group.path, state.ttl_in_force(group.ttl_ms)
        return (lambda device: rules.of(device, path, own)) if rules else (lambda _: own)

    def oldest_of(self, now_ms: int, group: HasTtl) -> Callable[[str], int]:
        """Gives the oldest timestamp that its TTL leaves to each device of a storage group at that moment."""
        ttl_of = self.ttl_of(group)
        if not self.meta.state.ttl_rules:
            oldest = self.valid_from(now_ms, ttl_of(group.path))
            return lambda _: oldest
        return cache(lambda device: self.valid_from(now_ms, ttl_of(device)))

    def deadline(self, timeout_ms: float, waits: Waits | None = None) -> Deadline:
        return Deadline(self.world, timeout_ms, waits)

    async def ask(
        self,
        node: int,
        method: Method[Question, Answer],
        question: Question,
        timeout_ms: float,
        channel: Channel = Channel.DATA,
    ) -> Answer:
        """Call a node. Raises CallerError, also where there is no answer within `timeout_ms`."""
        return await self.calls.call(node, method, question, self.deadline(timeout_ms), channel)

    async def ask_leader(
        self,
        group: int,
        method: Method[Question, Answer],
        question: Question,
        deadline: Deadline,
        *,
        repeatable: bool = True,
    ) -> Answer:
        """Call the node that leads a group; see `Leaders.run`."""

        async def attempt(node: int, within: Deadline) -> Answer:
            return await self.calls.call(node, method, question, within)

        return await self.leaders.run(group, attempt, deadline, repeatable=repeatable)
