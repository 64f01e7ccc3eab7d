"""Reads, claims and releases the changes that the data groups have recorded for a materialized view."""

from __future__ import annotations

from collections.abc import Mapping

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import READ_TRACKER, ProposedEntry, ReadTracker, TrackerResponse
from iotdb_cluster.common.packing import convert_json
from iotdb_cluster.common.time_ranges import Intervals
from iotdb_cluster.data.bodies import EntryBody
from iotdb_cluster.data.change_tracking import ChangeTracker, ClaimChanges, ReleaseChanges, TrackedSource
from iotdb_cluster.data.entries import EntryHeader, encode
from iotdb_cluster.runtime.tasks import gather_all

CALL_TIMEOUT_MS = 10_000


class TrackerClient:
    """A client of one view's change trackers in all data groups. `view` is the id of its hidden database."""

    def __init__(self, node: NodeContext, view: int) -> None:
        self._node = node
        self._view = view

    async def read(self) -> list[TrackerResponse]:
        node, deadline = self._node, self._node.deadline(CALL_TIMEOUT_MS)
        return await gather_all(
            node.send_to_leader(group.id, READ_TRACKER, ReadTracker(group.id, self._view), deadline)
            for group in node.meta.state.groups
        )

    async def claim(self, source: TrackedSource) -> dict[int, ChangeTracker]:
        """Claim the pending changes, and return the resulting trackers by group."""
        groups = [group.id for group in self._node.meta.state.groups]
        trackers = await gather_all(self._propose(group, ClaimChanges(source)) for group in groups)
        return dict(zip(groups, convert_json(trackers, list[ChangeTracker]), strict=True))

    async def release(
        self, claims: Mapping[int, ChangeTracker], refreshed: Intervals, device_ranges: Intervals
    ) -> None:
        # Groups that had no changes at the claim may have received copies of some through a slot move.
        await gather_all(
            self._propose(group, ReleaseChanges(tracker.claim, refreshed, device_ranges))
            for group, tracker in claims.items()
            if self._node.meta.state.group(group) is not None
        )

    async def _propose(self, group: int, body: EntryBody) -> object:
        entry = ProposedEntry(lambda request: encode(EntryHeader(request, self._view), body))
        return await self._node.proposals.propose_once(lambda: group, entry, self._node.deadline(CALL_TIMEOUT_MS))
