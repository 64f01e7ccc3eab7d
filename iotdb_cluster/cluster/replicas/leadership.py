"""Hands leadership over while a leader lives: it looks once a second whether another member should lead.

Who follows a dead leader is decided by election, in `raft`.

A leader that has been short of disk for `SHORT_MS`, or is about to leave the group or the cluster, hands over: to
the member that stays, has space and has most of the log, preferably one that has applied it, since writes and strong
reads would wait for that.

Otherwise the node that heads a group should lead it, so that every node leads about its share (`_head`). That has time:
the head must have been heard from without a break for `STEADY_MS`, have nearly all entries and have applied them, the
group must have had its leader for `STEADY_MS`, and the last attempt must be `RETRY_MS` ago. Each round hands over one
such group at most, so that a node that comes back takes over its groups one by one.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass

from iotdb_cluster.cluster.multiraft import Driver, Group
from iotdb_cluster.raft import ProgressState
from iotdb_cluster.runtime.world import World

logger = logging.getLogger(__name__)

ROUND_MS = 1_000
SHORT_MS = 3_000  # by then all know whose disks are full: full ones could not even store the votes for another leader
STEADY_MS = 10_000
RETRY_MS = 60_000
LAG_ENTRIES_MAX = 64  # that a group's head may lack: it has to fetch them before it can lead


@dataclass(slots=True)
class _Led:
    """A group that this node leads: since when, and when leadership was last offered to the group's head."""

    term: int
    since_ms: float
    offered_ms: float | None = None


class Leadership:
    """Transfers leadership of groups that this node should not lead.

    `lacks_space(node)` says whether a node is short of disk, `has_applied(node, group)` whether it has applied nearly
    all of a group's log, `leaves(group, replica)` whether a replica is about to be removed.
    """

    def __init__(
        self,
        world: World,
        driver: Driver,
        node: int,
        lacks_space: Callable[[int], bool],
        has_applied: Callable[[int, int], bool],
        leaves: Callable[[int, int], bool] = lambda *_: False,
    ) -> None:
        self._world = world
        self._driver = driver
        self._node = node
        self._lacks_space = lacks_space
        self._has_applied = has_applied
        self._leaves = leaves
        self._led: dict[int, _Led] = {}
        self._heard_since_ms: dict[int, float] = {}
        self._short_since_ms: float | None = None  # this node of disk space

    async def run(self) -> None:
        """Look at all groups each second, until cancelled."""
        while True:
            await asyncio.sleep(ROUND_MS / 1000)
            self._round(self._world.clock.monotonic_ms())

    def _round(self, now: float) -> None:
        self._listen(now)
        if not self._lacks_space(self._node):
            self._short_since_ms = None
        elif self._short_since_ms is None:
            self._short_since_ms = now
        short = self._short_since_ms is not None and now - self._short_since_ms >= SHORT_MS
        offered = False
        for group in list(self._driver.groups.values()):
            if not group.leads:
                self._led.pop(group.id, None)
                continue
            led = self._led.get(group.id)
            if led is None or led.term != group.raw.term:
                led = self._led[group.id] = _Led(group.raw.term, now, led.offered_ms if led else None)
            if not group.id or group.raw.transferee:
                continue
            target = self._substitute(group) if short or self._leaves(group.id, group.replica) else 0
            if not target and not offered:
                target = self._head(group, led, now)
                if target:
                    offered, led.offered_ms = True, now
            if target:
                logger.info("group %d: transferring leadership to node %d", group.id, group.nodes[target])
                self._driver.transfer_leader(group, target)

    def _substitute(self, group: Group) -> int:
        """The replica to take over from this one; 0 where none can."""
        able = [
            (self._has_applied(group.nodes.get(member, self._node), group.id), progress.match, member)
            for member, progress in sorted(group.raw.status().progress.items())
            if member in group.raw.configuration.incoming
            and progress.active
            and not self._leaves(group.id, member)
            and progress.match >= group.raw.commit
            and not self._lacks_space(group.nodes.get(member, self._node))
        ]
        return max(able)[2] if able else 0

    def _head(self, group: Group, led: _Led, now: float) -> int:
        """The replica on the node that heads the group, if that should take over now; else 0."""
        head = self.head_of(group)
        member = next((member for member, node in group.nodes.items() if node == head), 0)
        if head == self._node or not member or now - led.since_ms < STEADY_MS:
            return 0
        if led.offered_ms is not None and now - led.offered_ms < RETRY_MS:
            return 0
        heard_ms = self._heard_since_ms.get(head)
        if heard_ms is None or now - heard_ms < STEADY_MS or self._lacks_space(head):
            return 0
        if not self._has_applied(head, group.id):
            return 0
        progress = group.raw.status().progress.get(member)
        if progress is None or member not in group.raw.configuration.incoming or self._leaves(group.id, member):
            return 0
        near = group.raw.last_index - progress.match <= LAG_ENTRIES_MAX
        return member if near and progress.state is ProgressState.REPLICATE else 0

    @staticmethod
    def head_of(group: Group) -> int:
        """A data group has the number of the node that heads it."""
        return group.id

    def _listen(self, now: float) -> None:
        for node in {node for group in self._driver.groups.values() for node in group.nodes.values()}:
            if self._driver.heard_lately(node):
                self._heard_since_ms.setdefault(node, now)
            else:
                self._heard_since_ms.pop(node, None)
