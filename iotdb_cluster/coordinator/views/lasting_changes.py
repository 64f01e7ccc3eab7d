"""Finds the windows of a view over HOLD that changed rows or passing time make stale. Importing this loads Arrow."""

from __future__ import annotations

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.time_ranges import Intervals, subtract, unite
from iotdb_cluster.coordinator.views.changes import ViewChanges
from iotdb_cluster.coordinator.views.health import current_time
from iotdb_cluster.coordinator.views.reads import RollupReads
from iotdb_cluster.coordinator.views.trackers import ViewClaim
from iotdb_cluster.data.changed_devices import DeviceChange
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.scopes import GroupScope


class LastingChanges:
    """The dependency of a view on earlier rows and on the clock. It does nothing unless the view has HOLD.

    The `unfinished` times, from the current window on, are never released. The trackers thus tell any later leader
    from where time has passed.
    """

    def __init__(self, node: NodeContext, reads: RollupReads) -> None:
        self._node = node
        self._reads = reads
        self._extended: object = ()  # identifies the last claim whose extension has reached the trackers
        self.unfinished: Intervals = ()

    @property
    def has_work(self) -> bool:
        return self._reads.plan.hold is not None  # time has passed

    async def extension(self, claim: ViewClaim, relabeled: ViewChanges) -> ViewChanges:
        node, reads = self._node, self._reads
        if reads.plan.hold is None:
            return ViewChanges()
        passed = self.unfinished
        start, _ = await node.world.workers.run(reads.plan.windows.bounds, current_time(node), pool=Pool.SHORT)
        self.unfinished = ((start, INT64_MAX),)

        # Extending the rest of an earlier claim again could add work faster than a refresh completes it.
        changes = relabeled | (claim.new_changes if claim.replaced_ids == self._extended else claim.changes)
        by_device = []
        for change in changes.by_device:
            groups = await node.world.workers.run(reads.labels.groups, change.selectors, pool=Pool.LONG)
            if times := subtract(await reads.dependent_times(change.times, GroupScope(groups)), self.unfinished):
                by_device.append(DeviceChange.of(times, change.selectors))
        common = unite([await reads.dependent_times(changes.common), passed, self.unfinished])
        return ViewChanges(common, tuple(by_device))

    async def record_release(self, claim: ViewClaim) -> None:
        self._extended = claim.ids
