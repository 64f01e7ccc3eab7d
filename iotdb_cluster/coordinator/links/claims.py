"""Claims the changes of a link's tables from the data groups, and releases those that the center has received."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.coordinator.links.backlog import TableBacklog
from iotdb_cluster.coordinator.links.new_rows import NewRows
from iotdb_cluster.coordinator.links.trackers import GroupClaim, LinkTrackers
from iotdb_cluster.data.link_tracking import TableChanges, TrackedTable


class Claims:
    """The latest claim of one sender in each data group."""

    def __init__(
        self, node: NodeContext, trackers: LinkTrackers, new_rows: NewRows, send_rows: Callable[[], Awaitable[None]]
    ) -> None:
        self._node = node
        self._trackers = trackers
        self._new_rows = new_rows
        self._send_rows = send_rows
        self._by_group: dict[int, GroupClaim] = {}
        self._kept: dict[int, TableChanges] | None = None
        self.tables: list[TrackedTable] | None = None  # None before the first claim
        self.members_changed = -1  # what `members_changed` of the meta state was at the latest claim
        self.is_latest = False  # False once another claim may have taken changes that this sender has not seen

    def record_other_claim(self) -> None:
        self.is_latest = False

    def abandon(self) -> None:
        """Release nothing until the next claim, which returns all claimed changes again."""
        self._by_group = {}
        self.is_latest = False

    def unreleased(self) -> list[dict[int, TableChanges]] | None:
        """Return the claimed changes, in several parts by table id, or None if they are not known."""
        if not self.is_latest:
            return None
        return [claim.tables for claim in self._by_group.values()] if self._kept is None else [self._kept]

    async def claim(
        self, tracked: list[TrackedTable], members_changed: int, repeats_all: bool
    ) -> tuple[dict[int, TableChanges], dict[int, TableChanges]]:
        """Return the new changes by table: of groups whose buffered rows have all been sent, and of the others."""
        if not self._new_rows.cursors:
            await self._send_rows()  # starts the buffers, so that only the first claim has to be compared
        earlier = self._by_group
        claims = await self._trackers.claim(tracked)
        self._by_group = claims
        self._kept = None
        self.is_latest = True
        # A buffered row that is sent after a comparison would revive a row that this claim has deleted.
        while self._is_behind(claims):
            await self._send_rows()
        is_same_owner = members_changed == self.members_changed == self._node.meta.state.members_changed
        delivered: dict[int, TableChanges] = {}
        undelivered: dict[int, TableChanges] = {}
        for group, claim in claims.items():
            is_known = claim.is_continuous and group in earlier and not repeats_all
            is_unbroken = is_known and self._new_rows.is_unbroken_since(group, earlier[group].index)
            changes = delivered if is_unbroken and is_same_owner else undelivered
            for key, item in (claim.new if is_known else claim.tables).items():
                changes[key] = changes.get(key, TableChanges()) | item
        self.tables = tracked
        self.members_changed = members_changed
        return delivered, undelivered

    def _is_behind(self, claims: Mapping[int, GroupClaim]) -> bool:
        cursors = self._new_rows.cursors
        groups = [group.id for group in self._node.meta.state.groups if group.id in claims]
        return any(cursors.get(group, -1) < claims[group].index for group in groups)

    async def release(self, backlogs: Mapping[int, TableBacklog]) -> None:
        """Release the claimed changes, except those that are still in the backlog of a table."""
        if not self._by_group:
            return
        kept = {key: changes for key, table in backlogs.items() if (changes := table.outstanding())}
        if kept != self._kept:
            await self._trackers.release(self._by_group, kept)
            self._kept = kept
