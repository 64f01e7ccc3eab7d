"""Translates the changes of a view's joined tables into its own times and groups. Importing this loads Arrow."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import positions_by_key
from iotdb_cluster.common.time_ranges import ALL_TIME, Intervals, bounded, intersect, subtract, unite
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.coordinator.views.changes import ViewChanges
from iotdb_cluster.coordinator.views.gaps import MissedWindows
from iotdb_cluster.coordinator.views.reference_copies import ReferenceCopy
from iotdb_cluster.coordinator.views.services import RefreshServices
from iotdb_cluster.coordinator.views.slices import SliceWriter
from iotdb_cluster.coordinator.views.trackers import STEPS_PER_CELL_MIN, TrackerClient, ViewClaim
from iotdb_cluster.coordinator.views.unreached_changes import JoinedChange, unreached_times
from iotdb_cluster.data.change_tracking import TrackedSource
from iotdb_cluster.data.changed_devices import DeviceChange, add_change
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.facts import FactDifferences
from iotdb_cluster.table_sql.views.joins import JoinedTable
from iotdb_cluster.table_sql.views.scopes import EVERYTHING, NOTHING, LabelChoice, ViewLabels
from iotdb_cluster.tables.arrays import integer_array
from iotdb_cluster.tables.layout import attribute_key

PERIODS_MAX = tunable(1_000, tiny_views=2)  # of the facts that differ in one claim; more count as a single one


class _Findings(NamedTuple):
    """The changes of one table that make rows `stale`, and those that are `missed` where they meet frozen windows."""

    stale: list[JoinedChange]
    missed: list[JoinedChange]


class _Side:
    """Translates the changes of one joined table. Call its methods on a worker, after those of the `earlier` ones."""

    def __init__(
        self,
        joined: JoinedTable,
        database_id: int,
        grid: tuple[int, int],
        copy: ReferenceCopy | None,
        earlier: Sequence[_Side],
    ) -> None:
        self.joined, self.copy = joined, copy
        self._earlier = earlier
        self._labels = ViewLabels.of_devices(joined.table)
        used = joined.source.column_ids
        attributes = tuple(attribute_key(column) for column in joined.table.attributes if column.id in used)
        width, origin = grid
        if joined.lasts:  # from the end of a whole window, each row would reach the next one
            width = min(width, max(joined.lasts, width // STEPS_PER_CELL_MIN))
        self.tracked = TrackedSource((database_id,), attributes, width, origin % width, "")

    def _devices(self, keys: LabelChoice) -> LabelChoice:
        """Return the devices of the first table that some keys can match, also by way of an earlier table."""
        devices = keys.renamed(self.joined.equal_labels)
        for side in self._earlier:
            if devices.is_all and side.copy and (columns := self.joined.equal_columns[side.joined.table.id]):
                found = side.copy.keys_with(keys.renamed(columns))
                devices = side._devices(found) if found else NOTHING
        return devices

    def _change(self, times: Intervals, selectors: set[str]) -> JoinedChange:
        return JoinedChange(times, self._devices(self._labels.devices(selectors)))

    def of_rows(self, claim: ViewClaim) -> _Findings:
        """Return all that the claimed writes and deletes can have changed."""
        changes, affected = claim.changes, self.joined.affected_times
        changed = [JoinedChange(changes.common, EVERYTHING)]
        changed += (self._change(change.times, change.selectors) for change in changes.by_device)
        stale = [change._replace(times=affected(change.times)) for change in changed]
        if devices := claim.relabeled:
            stale.append(self._change(ALL_TIME, devices))

        # A new tracker reports all times, and a frozen window outlives the measured rows that are deleted.
        written = unite([bounded(changes.common), claim.inserts, *(change.times for change in changes.by_device)])
        if self.joined.table.is_reference:
            written = unite([written, claim.removals])
        else:
            written = unite([subtract(written, claim.removals), claim.inserts])
        return _Findings(stale, [item._replace(times=affected(intersect([item.times, written]))) for item in changed])

    def of_facts(self, differences: FactDifferences) -> list[JoinedChange]:
        """Return the changes for exactly those keys and times whose facts differ."""
        tag_ids, changes = [tag.id for tag in self.joined.table.tags], []
        for rows in _by_period(differences):
            keys = LabelChoice.of(tag_ids, [tag.take(integer_array(rows)) for tag in differences.tags])
            times = self.joined.matching_times(((int(differences.low[rows].min()), int(differences.high[rows].max())),))
            changes.append(JoinedChange(times, self._devices(keys), bool(differences.is_new[rows[0]])))
        return changes


def _by_period(differences: FactDifferences) -> Iterator[np.ndarray]:
    """Yield the positions of the differences that have the same period, and are either all new or not."""
    columns = np.stack([differences.is_new, differences.low, differences.high], axis=1)
    periods, numbers = np.unique(columns, axis=0, return_inverse=True)
    if len(periods) > PERIODS_MAX:
        numbers = differences.is_new.astype(np.int64)
    yield from (rows for _, rows in positions_by_key(numbers))


class JoinedChanges:
    """The dependency of a view on its joined tables. `tracked` has their sources, in the order of the query.

    A write to a reference table counts only where it differs from a copy, which the slices read instead of the table.
    If the rows of the view may reflect other facts than that copy, each write of the next claim counts in full.
    """

    def __init__(
        self, services: RefreshServices, writer: SliceWriter, trackers: TrackerClient, missed: MissedWindows
    ) -> None:
        self._node = services.node
        self._run = partial(self._node.world.workers.run, pool=Pool.LONG)
        self._writer, self._reads = writer, writer.reads
        self._trackers = trackers
        self._missed = missed
        self._reads.copies = self._copies = {
            joined.table.id: ReferenceCopy(services, joined.table, joined.value_ids, self._reads.query_devices)
            for joined in self._reads.plan.joined
            if joined.table.is_reference
        }
        self._sides: list[_Side] = []
        for joined, bound in zip(self._reads.plan.joined, writer.binding.joined, strict=True):
            copy = self._copies.get(joined.table.id)
            self._sides.append(_Side(joined, bound.database_id, writer.windows.grid, copy, tuple(self._sides)))
        self.tracked = tuple(side.tracked for side in self._sides)
        self._followed: object = None  # identifies the last claim whose changes have reached the copies
        self._is_reflected = False  # whether the view and its trackers reflect the copies
        self._is_ahead = False  # whether a copy may have been loaded with changes that are still pending

    @property
    def has_work(self) -> bool:
        return bool(self._copies) and self._followed is None

    def close(self) -> None:
        for copy in self._copies.values():
            copy.close()

    async def extension(self, claim: ViewClaim, _derived: ViewChanges) -> ViewChanges:
        if not self._sides:
            return ViewChanges()
        losses = self._node.meta.state.losses[-1:]
        has_copies = self._followed == (claim.replaced_ids, losses)
        is_reflected = not self._writer.has_met_other_writers() and self._is_reflected
        was_ahead = self._is_ahead
        self._followed, self._is_reflected, self._is_ahead = None, False, False

        stale, missed = [], []
        for index, side in enumerate(self._sides):
            found = await self._findings(side, claim.of_joined(index), has_copies, is_reflected, was_ahead)
            stale += [change for change in found.stale if change.devices]
            missed += [change for change in found.missed if change.devices]
        if missed:
            unfrozen = self._missed.unfrozen()
            await self._missed.record(await unreached_times(self._node, self._reads, missed, unfrozen))
            awaited = await self._run(unite, [change.times for change in missed])
            await self._missed.follow_inserts(intersect([awaited, unfrozen]), ())  # they may freeze before their slice
        self._followed = claim.ids, losses
        return await self._run(self._of_view, stale) if stale else ViewChanges()

    async def _findings(
        self, side: _Side, claim: ViewClaim, has_copy: bool, is_reflected: bool, was_ahead: bool
    ) -> _Findings:
        """Translate a table's changes. Unless it `has_copy`, that may lack changes which others have released."""
        has_changes = any(tracker.has_changes for tracker in claim.trackers.values())
        possible = await self._run(side.of_rows, claim) if has_changes else _Findings([], [])
        if (copy := side.copy) is None or (has_copy and copy.is_loaded and not has_changes):
            return possible
        if not has_copy or (differences := await copy.update(claim.changes)) is None:
            await copy.load()
            self._is_ahead |= copy.is_loaded
            return possible
        exact = await self._run(side.of_facts, differences)
        return _Findings(
            exact if is_reflected else exact + possible.stale, exact + possible.missed if was_ahead else exact
        )

    def _of_view(self, changes: Sequence[JoinedChange]) -> ViewChanges:
        common: Intervals = ()
        by_device: list[DeviceChange] = []
        for change in changes:
            if (selectors := self._reads.labels.selectors_of(change.devices)) is None:
                common = unite([common, change.times])
            elif change.times:
                common = add_change(by_device, common, change.times, selectors)
        return ViewChanges(common, tuple(by_device))

    async def record_release(self, _claim: ViewClaim) -> None:
        self._is_ahead = self._is_ahead and await self._may_have_new_facts()
        self._is_reflected = not self._is_ahead

    async def _may_have_new_facts(self) -> bool:
        """Return whether a reference table may have changed since the claim."""
        slots_version = self._node.meta.state.members_changed
        for response in await self._trackers.read():
            if response.tracker is None or response.is_receiving or response.tracker.joined_sources != self.tracked:
                return True
            for side, tracker in zip(self._sides, response.tracker.joined or (), strict=True):
                if side.joined.table.is_reference and tracker.has_changes:
                    return True
        return slots_version != self._node.meta.state.members_changed
