"""Transfers leadership if another member should lead a group. Each leader checks this once a second.

The successor of a failed leader is chosen by an election in `raft` instead.

A leader gives up its role if it has been low on disk space for `LOW_DISK_MS`, or is about to leave the group or the
cluster. It chooses a member that stays, has space and has the longest log. Members that have applied their log are
preferred, since writes and strong reads would wait for that.

A sick leader (see `health`) hands each of its groups, including the meta group, to a member that is much faster,
unless it is only busy (see `overload`).

Otherwise a group's header should lead it, which balances the leaders. This is not urgent: the header must be healthy
and not on probation, it must have been reachable for `STEADY_MS` and have applied nearly all entries, the group must
have had its leader for `STEADY_MS`, and the last attempt must be `RETRY_MS` ago. Each round transfers at most one such
group, so that a returning node takes over its groups one by one. A group keeps its leader during a slot move, which a
new leader might have to repeat.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from iotdb_cluster.cluster.multiraft import RaftDriver, RaftGroup
from iotdb_cluster.cluster.replicas.sickness import SLOW_FACTOR
from iotdb_cluster.raft import ProgressState
from iotdb_cluster.runtime.world import World

logger = logging.getLogger(__name__)

PROBATION_MS_MAX = 16 * 60_000
FORGOTTEN_MS = 30 * 60_000  # a setback this long after the previous one counts as the first


ROUND_MS = 1_000
# Long enough for gossip to report which disks are full. Those nodes could not even store their votes for another
# leader.
LOW_DISK_MS = 3_000
STEADY_MS = 10_000
RETRY_MS = 60_000
LAG_ENTRIES_MAX = 64  # entries that a header may lack; it must fetch them before it can lead
# A node can be slow just because it leads. Unless its penalty is severe, it therefore passes over members that were
# sick themselves within this time, so that leadership does not go round in circles. An overloaded cluster makes any
# leader severely slow, so a node with a slow CPU always passes over the members that are on probation for the same.
RELAPSE_MS = 60_000
SEVERE_MS = 250


@dataclass(slots=True)
class _Record:
    since_ms: float
    duration_ms: float


class Probation:
    """The probation periods of the members, as this node has observed them."""

    def __init__(self) -> None:
        self._records: dict[int, _Record] = {}

    def begin(self, node: int, now_ms: float, first_ms: float) -> None:
        """Start a node's probation again. It lasts `first_ms`, or twice as long as one that had already ended."""
        record = self._records.get(node)
        duration_ms = first_ms
        if record is not None and now_ms - record.since_ms < FORGOTTEN_MS:
            factor = 1 if self.is_running(node, now_ms) else 2
            duration_ms = min(max(first_ms, factor * record.duration_ms), PROBATION_MS_MAX)
        self._records[node] = _Record(now_ms, duration_ms)

    def is_running(self, node: int, now_ms: float, limit_ms: float = PROBATION_MS_MAX) -> bool:
        """Return whether a node is on probation, which is taken to last at most `limit_ms`."""
        record = self._records.get(node)
        return record is not None and now_ms - record.since_ms < min(record.duration_ms, limit_ms)

    def forget(self, node: int) -> None:
        """End a node's probation and forget its history."""
        self._records.pop(node, None)


class MemberHealth(Protocol):
    """The health of the cluster's members; see `health.Health`."""

    probation: Probation

    def penalty_ms(self, node: int) -> float | None: ...
    def is_suspect(self, node: int) -> bool: ...
    def had_slow_cpu(self, node: int) -> bool: ...
    def is_only_busy(self) -> bool: ...


@dataclass(slots=True)
class _Tenure:
    """When this node became a group's leader, and when it last offered leadership to the group's header."""

    term: int
    since_ms: float
    offered_ms: float | None = None


class Leadership:
    """Transfers leadership of groups that this node should not lead.

    `lacks_space(node)` returns whether a node is low on disk space, `has_applied(node, group)` whether it has applied
    nearly all of a group's log, `is_leaving(group, replica)` whether a replica is about to be removed, and
    `is_moving(group)` whether a group is the source or target of a slot move.
    """

    def __init__(
        self,
        world: World,
        driver: RaftDriver,
        node: int,
        health: MemberHealth,
        lacks_space: Callable[[int], bool],
        has_applied: Callable[[int, int], bool],
        is_leaving: Callable[[int, int], bool] = lambda *_: False,
        is_moving: Callable[[int], bool] = lambda _: False,
    ) -> None:
        self._world = world
        self._driver = driver
        self._node = node
        self._health = health
        self._lacks_space = lacks_space
        self._has_applied = has_applied
        self._is_leaving = is_leaving
        self._is_moving = is_moving
        self._tenures: dict[int, _Tenure] = {}
        self._led_by_header: set[int] = set()  # the groups whose header was their last known leader
        self._reachable_since_ms: dict[int, float] = {}
        self._low_disk_since_ms: float | None = None  # since when this node has been low on disk space

    async def run(self) -> None:
        """Check each second whether any group should change its leader, until cancelled."""
        while True:
            await self._driver.idle.pause(ROUND_MS)
            self._run_once(self._world.clock.monotonic_ms())

    def _run_once(self, now: float) -> None:
        self._track_reachability(now)
        self._track_headers(now)

        # The delay lets gossip report whether the disks of the possible successors are full too.
        if not self._lacks_space(self._node):
            self._low_disk_since_ms = None
        elif self._low_disk_since_ms is None:
            self._low_disk_since_ms = now
        disk_is_low = self._low_disk_since_ms is not None and now - self._low_disk_since_ms >= LOW_DISK_MS

        offered = False
        for group in list(self._driver.groups.values()):
            if not group.leads:
                self._tenures.pop(group.id, None)
                continue
            tenure = self._tenures.get(group.id)
            if tenure is None or tenure.term != group.raw.term:
                tenure = self._tenures[group.id] = _Tenure(group.raw.term, now, tenure.offered_ms if tenure else None)
            if group.raw.transferee:
                continue

            # The meta group (id 0) has no header, and is handed over here only if this node is sick.
            must_leave = bool(group.id) and (disk_is_low or self._is_leaving(group.id, group.replica))
            target = self._best_successor(group, now, must_leave)
            # Balancing can wait. A new leader might have to repeat a slot move, and each transfer pauses writes.
            if not target and group.id and not offered and not self._is_moving(group.id):
                target = self._ready_header(group, tenure, now)
                if target:
                    offered, tenure.offered_ms = True, now
            if target:
                logger.info("group %d: transferring leadership to node %d", group.id, group.nodes[target])
                self._driver.transfer_leader(group, target)

    def _is_much_faster(self, node: int, now: float) -> bool:
        """Return whether this node is sick, and another one would be a much better leader."""
        health = self._health
        own_ms, other_ms = health.penalty_ms(self._node), health.penalty_ms(node)
        if not own_ms or other_ms is None or SLOW_FACTOR * other_ms > own_ms or health.is_only_busy():
            return False
        if health.had_slow_cpu(self._node) and health.had_slow_cpu(node) and health.probation.is_running(node, now):
            return False
        return own_ms >= SEVERE_MS or not health.probation.is_running(node, now, RELAPSE_MS)

    def _best_successor(self, group: RaftGroup, now: float, must_leave: bool) -> int:
        """Return the id of the replica best suited to take over as leader, or 0 if none can or should."""
        health, raw = self._health, group.raw
        candidates = []
        for member in raw.configuration.incoming:
            node = group.nodes.get(member, self._node)
            match = raw.member_match(member)
            if (
                node != self._node
                and (must_leave or self._is_much_faster(node, now))
                and self._driver.is_recently_active(node)
                and match
                and raw.commit - match <= LAG_ENTRIES_MAX
                and not (group.id and (self._is_leaving(group.id, member) or self._lacks_space(node)))
            ):
                is_fit = not health.is_suspect(node), self._has_applied(node, group.id)
                is_proven = not health.probation.is_running(node, now)
                candidates.append((*is_fit, is_proven, match, member))
        return max(candidates)[-1] if candidates else 0

    def _ready_header(self, group: RaftGroup, tenure: _Tenure, now: float) -> int:
        """Return the id of the header's replica if it should take over as leader now, otherwise 0."""
        header = self.header_of(group)
        member = next((member for member, node in group.nodes.items() if node == header), 0)
        if header == self._node or not member or now - tenure.since_ms < STEADY_MS:
            return 0
        if tenure.offered_ms is not None and now - tenure.offered_ms < RETRY_MS:
            return 0
        reachable_since_ms = self._reachable_since_ms.get(header)
        if reachable_since_ms is None or now - reachable_since_ms < STEADY_MS or self._lacks_space(header):
            return 0
        if self._health.is_suspect(header) or self._health.probation.is_running(header, now):
            return 0
        if not self._has_applied(header, group.id):
            return 0
        progress = group.raw.status().progress.get(member)
        if progress is None or member not in group.raw.configuration.incoming or self._is_leaving(group.id, member):
            return 0
        is_caught_up = group.raw.last_index - progress.match <= LAG_ENTRIES_MAX
        return member if is_caught_up and progress.state is ProgressState.REPLICATE else 0

    @staticmethod
    def header_of(group: RaftGroup) -> int:
        """Return the node id of a data group's header, which equals the group's id."""
        return group.id

    def _track_headers(self, now: float) -> None:
        """Put a header on probation when it loses its group, so that a node that keeps stalling stops getting it."""
        before, self._led_by_header = self._led_by_header, set()
        for group in self._driver.groups.values():
            header, leader = self.header_of(group), group.leader_node
            if group.id and (leader == header or (not leader and group.id in before)):
                self._led_by_header.add(group.id)
            elif group.id in before:
                self._health.probation.begin(header, now, STEADY_MS)

    def _track_reachability(self, now: float) -> None:
        """Record since when each peer has been continuously reachable."""
        for node in {node for group in self._driver.groups.values() for node in group.nodes.values()}:
            if self._driver.is_recently_active(node):
                self._reachable_since_ms.setdefault(node, now)
            else:
                self._reachable_since_ms.pop(node, None)
