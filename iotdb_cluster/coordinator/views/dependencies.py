"""What the rows of a materialized view depend on beyond the rows of their own windows in its first table."""

from __future__ import annotations

from typing import Protocol

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.coordinator.views.changes import ViewChanges
from iotdb_cluster.coordinator.views.reads import RollupReads
from iotdb_cluster.coordinator.views.trackers import ViewClaim
from iotdb_cluster.data.changed_devices import DeviceChange


class Dependency(Protocol):
    """Extends each claim of one view by the times and groups that its changes also make stale."""

    @property
    def has_work(self) -> bool:
        """Whether it needs a claim even if the trackers have no changes."""

    async def extension(self, claim: ViewClaim, derived: ViewChanges, /) -> ViewChanges:
        """Return what else is stale, given what earlier dependencies have `derived`. No slice has been read yet."""

    async def record_release(self, claim: ViewClaim, /) -> None:
        """Note that the extension has reached the trackers."""


class ChangedAttributes:
    """The dependency on the attributes of the first table, whose values apply to all times of a device."""

    has_work = False

    def __init__(self, reads: RollupReads) -> None:
        self._reads = reads

    async def extension(self, claim: ViewClaim, _derived: ViewChanges) -> ViewChanges:
        if not (devices := claim.relabeled):
            return ViewChanges()
        extent = await self._reads.source_extent(INT64_MIN, INT64_MAX, devices)
        return ViewChanges((), (DeviceChange.of(extent, devices),))

    async def record_release(self, _claim: ViewClaim) -> None:
        """It remembers nothing between claims."""
