"""Gossip: once a second each node sends the others its clock, free disk space, and low-water marks of groups it leads.

It goes over the meta connection, so that bulk traffic does not delay it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import TypeAlias

from iotdb_cluster.cluster.multiraft import Channel
from iotdb_cluster.cluster.replicas.context import NodeContext
from iotdb_cluster.cluster.replicas.links import Links
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.cluster.transport.messages import GOSSIP, GossipUpdate
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.meta import META_GROUP
from iotdb_cluster.runtime.tasks import Tasks

logger = logging.getLogger(__name__)

GOSSIP_MS = 1_000
STALE_MS = 10_000  # after which a node's clock report no longer counts
APPLIED_STALE_MS = 3_000  # the same for the groups it has applied: it may have restarted since

LowWaterMarks: TypeAlias = Mapping[str, tuple[int, int]]  # by group number: (low, near)


@dataclass(frozen=True, slots=True)
class NodeFacts:
    """A node's last report: clock, free disk space, groups in which it is not behind; and when it arrived here."""

    wall_ms: int
    free_bytes: int
    applied: frozenset[int]
    heard_ms: float  # by this node's monotonic clock


class Gossip:
    """One node's gossip. `low_water_for(node)` gives the marks to send, `take_low_water(marks)` takes received ones."""

    def __init__(
        self,
        node: NodeContext,
        links: Links,
        free_bytes: Callable[[], int],
        low_water_for: Callable[[int], LowWaterMarks],
        take_low_water: Callable[[LowWaterMarks], None],
    ) -> None:
        self._node = node
        self._links = links
        self._free_bytes = free_bytes
        self._low_water_for = low_water_for
        self._take_low_water = take_low_water
        self._facts: dict[int, NodeFacts] = {}
        self._unanswered: set[int] = set()  # nodes that have not answered the last message yet
        self._tasks = Tasks(node.fault)
        node.calls.serve(GOSSIP, self._receive)

    # --- what is known ------------------------------------------------------------------------------------------------

    def facts(self, node: int) -> NodeFacts | None:
        """A node's last report, however old; None where there was none since this process started."""
        if node == self._node.id:
            clock = self._node.world.clock
            return NodeFacts(clock.wall_ms(), self._free_bytes(), frozenset(self._applied()), clock.monotonic_ms())
        return self._facts.get(node)

    def free_bytes(self, node: int) -> int | None:
        """The free disk space of its last report."""
        if node == self._node.id:
            return self._free_bytes()
        facts = self._facts.get(node)
        return None if facts is None else facts.free_bytes

    def has_applied(self, node: int, group: int) -> bool:
        """Whether a node reported recently that it has at most `APPLY_LAG_MAX` entries of a group to apply."""
        facts = self.facts(node)
        if facts is None or self._node.world.clock.monotonic_ms() - facts.heard_ms > APPLIED_STALE_MS:
            return False
        return group in facts.applied

    def median_clock_ms(self, members: Iterable[int]) -> int | None:
        """A Unix time in ms that the (lower) median of the members' wall clocks has reached.

        None without reports of a majority within `STALE_MS`. Members without one count as behind all others, so that
        the result never runs ahead of the median.
        """
        now, everyone = self._node.world.clock.monotonic_ms(), set(members)
        clocks: list[int] = []
        for node in everyone:
            facts = self.facts(node)
            if facts is not None and now - facts.heard_ms <= STALE_MS:
                clocks.append(facts.wall_ms + int(now - facts.heard_ms))
        if len(clocks) <= len(everyone) // 2:
            return None
        return sorted(clocks)[(len(everyone) - 1) // 2 - (len(everyone) - len(clocks))]

    # --- sending and receiving ----------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Send a report to every other node each second, until cancelled."""
        try:
            while True:
                for node in self._node.leaders.members(META_GROUP):
                    if node != self._node.id and node not in self._unanswered:
                        self._unanswered.add(node)
                        self._tasks.start(self._send(node))
                await asyncio.sleep(GOSSIP_MS / 1000)
        finally:
            await self._tasks.close()

    def _applied(self) -> list[int]:
        return [group.id for group in self._node.driver.groups.values() if not group.behind]

    async def _send(self, node: int) -> None:
        wall_ms, marks = self._node.world.clock.wall_ms(), self._low_water_for(node)
        update = GossipUpdate(wall_ms, self._free_bytes(), self._node.id, marks, self._applied())
        try:
            await self._node.ask(node, GOSSIP, update, GOSSIP_MS, Channel.META)
            self._links.reached(node, Channel.META)
        except CallerError as error:
            logger.debug("cannot send gossip to node %d: %s", node, error)
        finally:
            self._unanswered.discard(node)

    async def _receive(self, update: GossipUpdate, _: Deadline) -> None:
        now = self._node.world.clock.monotonic_ms()
        self._facts[update.node] = NodeFacts(update.wall_ms, update.free_bytes, frozenset(update.applied), now)
        self._links.heard(update.node, Channel.META)
        self._take_low_water(update.water)
