"""Claims and releases the changes of a materialized view in all data groups. Importing this module loads Arrow."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import READ_TRACKER, ReadTracker, TrackerResponse
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.time_ranges import Intervals, subtract, unite
from iotdb_cluster.coordinator.views.changes import ViewChanges
from iotdb_cluster.data.bodies import EntryBody
from iotdb_cluster.data.change_tracking import ChangeTracker, ClaimChanges, ReleaseChanges, TrackedSource
from iotdb_cluster.data.changed_devices import DeviceChange, add_change
from iotdb_cluster.runtime.tasks import gather_all

CALL_TIMEOUT_MS = 10_000
STEP_MS = 5_000  # the resolution of the time from which a window has changed
STEPS_PER_CELL_MIN = 16


@dataclass(frozen=True, slots=True)
class ViewClaim:
    """The trackers of all data groups directly after a claim, by group."""

    trackers: Mapping[int, ChangeTracker]

    @property
    def ids(self) -> dict[int, tuple[int, int, int]]:
        return {group: tracker.claim for group, tracker in self.trackers.items()}

    @property
    def replaced_ids(self) -> dict[int, tuple[int, int, int]] | None:
        """The `ids` of the previous claim, or None before cluster level 10."""
        ids = {group: tracker.detail.replaced for group, tracker in self.trackers.items() if tracker.detail}
        return ids if len(ids) == len(self.trackers) else None

    @property
    def changes(self) -> ViewChanges:
        """All changes of rows that have not been released."""
        trackers = self.trackers.values()
        by_device = (change for tracker in trackers if tracker.detail for change in tracker.detail.claimed)
        return ViewChanges(unite([tracker.claimed for tracker in trackers]), tuple(by_device))

    @property
    def new_changes(self) -> ViewChanges:
        """The changes of rows since the claim with the `replaced_ids`."""
        details = [tracker.detail for tracker in self.trackers.values() if tracker.detail]
        by_device = (change for detail in details for change in detail.new)
        return ViewChanges(unite([detail.new_common for detail in details]), tuple(by_device))

    @property
    def inserts(self) -> Intervals:
        """The times of the source's rows that were written since the claim with the `replaced_ids`."""
        return unite([tracker.insert_times() for tracker in self.trackers.values()])

    @property
    def removals(self) -> Intervals:
        return unite([tracker.detail.claimed_removals for tracker in self.trackers.values() if tracker.detail])

    @property
    def relabeled(self) -> set[str]:
        """The devices whose attributes have changed."""
        return {device for tracker in self.trackers.values() for device in tracker.claimed_devices}

    def of_joined(self, index: int) -> ViewClaim:
        """Return the claim of a further source, by its position among those that were passed to `claim`."""
        return ViewClaim({group: (tracker.joined or ())[index] for group, tracker in self.trackers.items()})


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

    async def claim(self, source: TrackedSource, joined: tuple[TrackedSource, ...] = ()) -> ViewClaim:
        """Claim the pending changes of the first source and, since cluster level 12, of any further ones."""
        state = self._node.meta.state
        step = min(from_ms(STEP_MS, self._node.settings.timestamp_precision), source.width // STEPS_PER_CELL_MIN)
        body = ClaimChanges(source, max(1, step), joined)
        groups = [group.id for group in state.groups]
        trackers = await gather_all(self._propose(group, body) for group in groups)
        return ViewClaim(dict(zip(groups, trackers, strict=True)))

    async def release(self, claim: ViewClaim, refreshed: Intervals, derived: ViewChanges) -> None:
        """Add the `derived` changes to a claim, and remove the `refreshed` times from it.

        All claimed changes of the further sources are removed, so `derived` must have what they make stale.
        """
        common = derived.times if claim.replaced_ids is None else derived.common
        kept: list[DeviceChange] = []
        for change in derived.by_device:
            common = add_change(kept, common, subtract(change.times, refreshed), change.selectors)
        by_device = tuple((change.times, tuple(sorted(change.selectors))) for change in kept)

        # Groups that had no changes at the claim may have received copies of some through a slot move.
        await gather_all(
            self._propose(group, ReleaseChanges(tracker.claim, refreshed, common, by_device))
            for group, tracker in claim.trackers.items()
            if self._node.meta.state.group(group) is not None
        )

    async def _propose[Outcome](self, group: int, body: EntryBody[Outcome]) -> Outcome:
        return await self._node.proposals.propose_body_once(
            group, body, self._node.deadline(CALL_TIMEOUT_MS), self._view
        )
