"""Frees the space of points older than any TTL in their storage group, by entries that each leader proposes.

Reads hide such points from the moment they expire (`query/fragments.py`). An `EXPIRE` entry covers points before the
median of the members' clocks minus the current TTL, so that one clock that runs ahead cannot delete points that are
still valid. If the TTL is raised while such an entry is in flight, the new TTL applies to the points that the entry
has left, and to all points written after the change was acknowledged.
"""

from __future__ import annotations

import asyncio
import logging

from iotdb_cluster.cluster.multiraft import Group
from iotdb_cluster.cluster.replicas import SETTLE_MS, Gossip, NodeContext
from iotdb_cluster.data import Expire, Header, encode
from iotdb_cluster.errors import CallerError, OutcomeUnknown
from iotdb_cluster.meta import StorageGroup
from iotdb_cluster.storage import UnitId

logger = logging.getLogger(__name__)

EXPIRY_MS = 5_000  # between two rounds
PROPOSAL_MS = 5_000
READ_TTL_MS = SETTLE_MS / 2  # at most from the start of reading the TTLs to proposing the entries based on them


class Expiry:
    """Proposes the expiry of points in the groups that this node leads."""

    def __init__(self, node: NodeContext, gossip: Gossip) -> None:
        self._node = node
        self._gossip = gossip

    async def run(self) -> None:
        """Until cancelled."""
        while True:
            await asyncio.sleep(EXPIRY_MS / 1000)
            for group in list(self._node.driver.groups.values()):
                if group.id and group.leads and self._due(group):
                    try:
                        await self._expire(group)
                    except CallerError as error:
                        logger.debug("group %d: expiry failed, will retry: %s", group.id, error)

    def _due(self, group: Group) -> list[tuple[StorageGroup, int]]:
        """(storage group, time before which its points have expired) if deleting these frees space."""
        clock = self._gossip.median_clock_ms(group.nodes.values())
        if clock is None or self._node.meta.state.restoring:
            return []
        bounds: list[tuple[StorageGroup, int]] = []
        for storage_group in self._node.meta.state.storage_groups():
            state = self._node.meta.state
            longest = state.ttl_rules.longest(storage_group.path, state.ttl_in_force(storage_group.ttl_ms))
            if longest is not None:
                bounds.append((storage_group, self._node.valid_from(clock, longest)))
        if not bounds:
            return []
        data = self._node.machines[group.id].data
        units: dict[int, list[UnitId]] = {}
        for number, partition in data.units():
            units.setdefault(number, []).append(UnitId(number, partition))
        return [
            (storage_group, before)
            for storage_group, before in bounds
            if any(data.store.expiry_pays(unit, before) for unit in units.get(storage_group.id, ()))
        ]

    async def _expire(self, group: Group) -> None:
        """Read the current TTLs behind a barrier, and append the entries at once, to this node's own log.

        The entries are neither forwarded nor retried: if the TTL were changed or unset in the meantime, a late entry
        would delete points that were written under the new TTL. A statement that changes a TTL waits for this node for
        longer than `READ_TTL_MS`, so that no entry with the former TTL follows its acknowledgement.
        """
        began_ms = self._node.world.clock.monotonic_ms()
        await self._node.meta.barrier(self._node.deadline(READ_TTL_MS))
        if self._node.world.clock.monotonic_ms() - began_ms > READ_TTL_MS or not group.leads_applied:
            return
        due = self._due(group)
        requests = [self._node.requests.take() for _ in due]
        try:
            heads = [Header(request, expired.id) for request, (expired, _) in zip(requests, due, strict=True)]
            entries = [encode(head, Expire(before)) for head, (_, before) in zip(heads, due, strict=True)]
            futures = self._node.driver.propose(group, entries) if entries else []
            if futures:
                await asyncio.wait(futures, timeout=PROPOSAL_MS / 1000)
            for (expired, before), future in zip(due, futures, strict=True):
                if not future.done():
                    raise OutcomeUnknown("the entries are not committed yet")
                outcome = future.result()
                if outcome.error is not None:
                    raise outcome.error
                logger.info("group %d: deleted expired points of %s before %d", group.id, expired.path, before)
        finally:
            for request in requests:
                self._node.requests.finish(request)
