"""Maintains the last readings that a view's counters have in frozen windows. Importing this module loads Arrow."""

from __future__ import annotations

import math

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.cutoffs import Cutoffs
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.time_ranges import intersect
from iotdb_cluster.common.time_units import HOUR_MS
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.coordinator.views.changes import ViewChanges
from iotdb_cluster.coordinator.views.parts import SliceParts
from iotdb_cluster.coordinator.views.services import RefreshSuperseded
from iotdb_cluster.coordinator.views.slices import SliceWriter
from iotdb_cluster.coordinator.views.trackers import ViewClaim
from iotdb_cluster.data.changed_devices import DeviceChange
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.last_readings import MERGED_TIME, is_defined_for, reading_columns
from iotdb_cluster.table_sql.views.scopes import EVERYTHING, GroupScope
from iotdb_cluster.tables.changes import DefineInternalTable

MERGE_PAUSE_MS = HOUR_MS  # each merge writes a row for every device


class FrozenReadings:
    """Defines, corrects and merges the last readings of one view. It does nothing unless the view has counters.

    While it `has_work`, the claim may have changes in frozen windows that have not been followed.
    """

    def __init__(self, node: NodeContext, writer: SliceWriter, parts: SliceParts) -> None:
        self._node = node
        self._writer = writer
        self._reads = writer.reads
        self._parts = parts
        self._followed: object = ()  # identifies the last claim whose extension has reached the trackers
        self._merged_before = INT64_MIN
        self._merge_due_ms = -math.inf
        self.has_work = writer.reads.last_readings is not None

    async def define(self) -> None:
        """Create, change or drop the table of last readings if the query needs that, and raise `RefreshSuperseded`."""
        node, binding, plan = self._node, self._writer.binding, self._reads.plan
        if not is_defined_for(plan, binding.internal_table):
            change = DefineInternalTable(binding.table.database, binding.table.id, reading_columns(plan))
            await change_catalog(node, change, node.write_deadline())
            await node.meta.settle(node.write_deadline())
            raise RefreshSuperseded

    async def extension(self, claim: ViewClaim, relabeled: ViewChanges) -> ViewChanges:
        """Follow a claim's changes in frozen windows, and return the unfrozen windows whose steps begin there."""
        writer, reads = self._writer, self._reads
        if reads.last_readings is None:
            return ViewChanges()
        self.has_work = True
        if (end := writer.frozen_before()) == INT64_MIN:
            return ViewChanges()
        frozen = ((INT64_MIN, end - 1),)
        # Times that a TTL only hides stay claimed, and must not be followed in every refresh.
        changes = relabeled | (claim.new_changes if claim.replaced_ids == self._followed else claim.changes)
        selectors = set[str]().union(*(each.selectors for each in changes.by_device if intersect([each.times, frozen])))
        groups = await self._node.world.workers.run(reads.labels.groups, selectors, pool=Pool.LONG)
        if not (groups := EVERYTHING if intersect([changes.common, frozen]) else groups):
            return ViewChanges()

        for scope in await self._parts.scopes_of(groups):
            await writer.correct_frozen_readings(scope)
        if (start := writer.first_unfrozen()) == INT64_MIN:
            return ViewChanges()
        async with writer.working():
            times = await reads.dependent_times(((INT64_MIN, start - 1),), GroupScope(groups))
        return ViewChanges(times) if groups.is_all else ViewChanges((), (DeviceChange.of(times, selectors),))

    async def record_release(self, claim: ViewClaim) -> None:
        self._followed = claim.ids
        self.has_work = False

    async def merge(self) -> None:
        """Reduce the readings to one for each device in the windows that a longer TTL cannot unfreeze."""
        node, writer = self._node, self._writer
        if self._reads.last_readings is None or node.world.clock.monotonic_ms() < self._merge_due_ms:
            return
        trusted_ms = node.clock.without_steps(node.meta.state.grace, node.clock.wall_ms())
        # The undo of a statement from before a FREEZE needs the readings that were the last frozen ones then.
        frozen = node.meta.state.grace.history.cutoffs_since(0, writer.binding.table.id, writer.expired)
        cutoff = max(frozen.earliest, node.valid_from(trusted_ms, writer.binding.table.ttl_ms))
        if (end := writer.windows.first_start_from(cutoff)) == self._merged_before or end <= MERGED_TIME + 1:
            return
        oldest = await self._reads.oldest_kept_time(MERGED_TIME + 1, end - 1)
        if oldest is not None or writer.binding.table.ttl_ms is not None:  # a TTL also ends readings that are merged
            self._merge_due_ms = node.world.clock.monotonic_ms() + MERGE_PAUSE_MS
            for scope in await self._parts.scopes_of(EVERYTHING):
                await writer.merge_readings(scope, Cutoffs.uniform(cutoff))
        if oldest is not None:
            await writer.delete_readings(oldest, end - 1)
        self._merged_before = end
