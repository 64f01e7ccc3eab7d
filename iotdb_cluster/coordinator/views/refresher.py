"""Refreshes one materialized view: claims its changes, and orders the work. Importing this loads Arrow and sqlglot."""

from __future__ import annotations

from collections import Counter

from msgspec import structs

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.time_ranges import Intervals, coarsen, complement, intersect, subtract, unite
from iotdb_cluster.coordinator.tables.view_binding import DerivedTableBinding
from iotdb_cluster.coordinator.views.changes import StaleRange, ViewChanges, clipped, stale_ranges
from iotdb_cluster.coordinator.views.dependencies import ChangedAttributes, Dependency
from iotdb_cluster.coordinator.views.frozen_readings import FrozenReadings
from iotdb_cluster.coordinator.views.gaps import Interruption, MissedWindows
from iotdb_cluster.coordinator.views.health import current_time
from iotdb_cluster.coordinator.views.joined_changes import JoinedChanges
from iotdb_cluster.coordinator.views.lasting_changes import LastingChanges
from iotdb_cluster.coordinator.views.ranges import RangeRefresher, RefreshResult
from iotdb_cluster.coordinator.views.services import RefreshServices, RefreshSuperseded
from iotdb_cluster.coordinator.views.slices import SliceWriter
from iotdb_cluster.coordinator.views.suspects import clear_empty_suspects, clear_suspects, suspect_windows
from iotdb_cluster.coordinator.views.trackers import TrackerClient, ViewClaim
from iotdb_cluster.data.change_tracking import ChangeTracker, TrackedSource
from iotdb_cluster.data.changed_devices import DeviceChange
from iotdb_cluster.data.changed_ranges import RANGES_MAX
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.scopes import GroupScope
from iotdb_cluster.tables.layout import attribute_key

CURRENT_MS = 120_000  # the windows that ended at most this long ago are refreshed first, with the current one
COUNTER_RULES = " counter dips"  # the version of 0.9.0 lacked it, so that release's windows are recomputed


class ViewRefresher:
    """Refreshes a view for as long as its binding stays the same. Create it on a worker: that analyzes the query."""

    def __init__(self, services: RefreshServices, binding: DerivedTableBinding, counters: Counter[str]) -> None:
        node = self._node = services.node
        self.binding = binding
        self._writer = SliceWriter(services, binding, counters)
        self._reads = self._writer.reads
        self._plan = self._reads.plan
        self.windows = self._plan.windows
        self._ranges = RangeRefresher(node, self._writer)
        self._lasting = LastingChanges(node, self._reads)
        self._frozen = FrozenReadings(node, self._writer, self._ranges.parts)
        self._trackers = TrackerClient(node, binding.storage_id)
        source, used = binding.source, dict(binding.derivation.source_columns)
        attributes = tuple(attribute_key(column) for column in source.attributes if column.name in used)
        version = binding.version + self._plan.zone_rules  # other rules can move any window
        if self._plan.has_counter_function:
            version += COUNTER_RULES
        self._tracked = TrackedSource(binding.databases, attributes, *self.windows.grid, version)
        self._failed: Intervals = ()  # windows that earlier refreshes could not compute
        self._missed = MissedWindows(node, binding, self.windows, self._reads)
        self._joined = JoinedChanges(services, self._writer, self._trackers, self._missed)
        self._dependencies: tuple[Dependency, ...] = (
            ChangedAttributes(self._reads),
            self._joined,
            self._lasting,
            self._frozen,
        )
        self._outstanding: Intervals = ()  # the windows that the last refresh has listed as missed if it failed
        self._searched_suspects: Intervals = ()
        self._followed: object = None  # identifies the last claim whose changes have reached what is kept in memory

    @property
    def busy_ms(self) -> float:
        """The time that the last refresh has worked, without its waits for other views."""
        return self._writer.busy_ms

    def close(self) -> None:
        self._writer.open_windows.close()
        self._joined.close()

    async def refresh(self, interruption: Interruption) -> RefreshResult:
        """Recompute changed windows for a limited time. Raises CallerError or `RefreshSuperseded`."""
        self._reads.latest_ms = 0  # the clock may have been corrected since the last refresh
        self._writer.busy_ms = 0
        self._writer.open_windows.close_idle()
        await self._frozen.define()
        slots_version = self._node.meta.state.members_changed
        responses = await self._trackers.read()
        trackers = [response.tracker for response in responses if response.tracker is not None]
        await self._missed.record_frozen_changes(trackers, interruption)
        has_work = self._has_work(trackers, len(responses))
        claim = await self._trackers.claim(self._tracked, self._joined.tracked) if has_work else None
        if claim is not None:
            await self._missed.follow_inserts(claim.inserts, ())
        if claim is not None and intersect([claim.changes.times, self._searched_suspects]):
            self._searched_suspects = ()
        await self._writer.confirm_binding()
        # Changes that were moving between groups with their slots may have been missed.
        is_settled = slots_version == self._node.meta.state.members_changed
        result = RefreshResult(is_settled and not any(response.is_receiving for response in responses))
        if claim is not None:
            await self._refresh_claim(claim, unite([tracker.pending for tracker in trackers]), result)
        await self._narrow_suspects()
        await self._frozen.merge()
        return result

    async def _narrow_suspects(self) -> None:
        """Clear the suspect windows without rows, if they or their rows may have changed since the last search."""
        suspects = suspect_windows(self._node, self.binding.table)
        if suspects != self._searched_suspects:
            await clear_empty_suspects(self._node, self.binding.table, self._reads)
            self._searched_suspects = suspects

    def _has_work(self, trackers: list[ChangeTracker], groups: int) -> bool:
        changed = unite([ranges for tracker in trackers for ranges in (tracker.pending, tracker.claimed)])
        return (
            bool(intersect([changed, self._changeable()]))
            or any(tracker.pending for tracker in trackers)  # also if frozen, to count them as missed only once
            or bool(self._missed.computable())
            or any(dependency.has_work for dependency in self._dependencies)
            or len(trackers) < groups
            or any(item.source != self._tracked or item.pending_devices or item.claimed_devices for item in trackers)
            or any(item.joined_sources != self._joined.tracked or item.has_joined_changes for item in trackers)
        )

    def _changeable(self) -> Intervals:
        return ((self._writer.first_unfrozen(), INT64_MAX),)

    # --- from changes to work -----------------------------------------------------------------------------------------

    async def _windows_of(self, times: Intervals) -> Intervals:
        return await self._node.world.workers.run(self.windows.covering, times, pool=Pool.LONG)

    async def _stale_ranges(self, changes: ViewChanges) -> list[StaleRange]:
        arguments = (
            changes.widened(self._ranges.parts.device_count),
            self._changeable(),
            self.windows,
            self._reads.labels,
        )
        return await self._node.world.workers.run(stale_ranges, *arguments, pool=Pool.LONG)

    async def _claimed_changes(self, claim: ViewClaim) -> ViewChanges:
        """Return the changes of a claim. If attributes decide the groups of written rows, look these up."""
        changes, labels = claim.changes, self._reads.labels
        if not (labels.groups_by_attributes and self._plan.is_window_local):
            return changes
        by_device = []
        for change in changes.by_device:
            if intersect([change.times, claim.removals]) or labels.selects_view(change.selectors):
                by_device.append(change)
            else:
                by_device.append(DeviceChange.of(change.times, await self._reads.current_groups(change.selectors)))
        return ViewChanges(changes.common, tuple(by_device))

    async def _untracked_windows(self, claim: ViewClaim) -> Intervals:
        """Return the missed windows in which any group may be stale.

        The claim still names the groups that a failed refresh has left. Without this distinction, one timeout after
        the deletion of a device would cost a fill of the whole view.
        """
        if not (missed := self._missed.computable()):
            return ()
        return subtract(missed, intersect([self._outstanding, await self._windows_of(claim.changes.times)]))

    async def _consequences(self, changes: ViewChanges) -> ViewChanges:
        """Return what else some changes make stale, because it depends on rows outside its own window."""
        if self._plan.is_window_local or self._plan.hold:  # for HOLD, the claim has been extended
            return ViewChanges()
        stale = await self._stale_ranges(changes)
        whole = unite([((item.low, item.high),) for item in stale if item.groups.is_all])
        common = await self._reads.dependent_times(intersect([changes.times, whole]))
        # One change for each cause, because there can be thousands of ranges with thousands of selectors each.
        reached: dict[int, list[Intervals]] = {id(cause): [] for cause in changes.by_device}
        for item in stale:
            if item.groups and not item.groups.is_all:
                # The range itself is included, because it can have unchanged windows between the changed ones.
                times = ((item.low, item.high),)
                dependent = await self._reads.dependent_times(times, GroupScope(item.groups))
                for cause in item.causes:
                    reached[id(cause)] += [times, dependent]
        by_device = (structs.replace(cause, times=unite(reached[id(cause)])) for cause in changes.by_device)
        return ViewChanges(common, tuple(by_device))

    async def _follow(self, claim: ViewClaim, derived: ViewChanges) -> None:
        """Apply the new changes to what earlier refreshes have left in memory, or drop that if any may be unknown."""
        parts = self._ranges.parts
        losses = self._node.meta.state.losses[-1:]
        if self._followed != (claim.replaced_ids, losses):
            parts.unfinished.clear()
            self._writer.open_windows.drop_states()
        if claim.replaced_ids is not None:
            await self._writer.open_windows.follow(claim.new_changes | derived)
        parts.may_pause = claim.replaced_ids is not None
        parts.keep_only(claim.changes.times, self._writer.first_unfrozen())
        if parts.unfinished:
            new = claim.new_changes | derived
            parts.add_changes(await self._stale_ranges(new | await self._consequences(new)))
        self._followed = claim.ids, losses

    # --- the work -----------------------------------------------------------------------------------------------------

    async def _refresh_claim(self, claim: ViewClaim, new: Intervals, result: RefreshResult) -> None:
        derived = ViewChanges()
        for dependency in self._dependencies:
            derived |= await dependency.extension(claim, derived)
        await self._follow(claim, derived)
        unfrozen = self._missed.unfrozen()
        untracked = await self._untracked_windows(claim)
        changes = await self._claimed_changes(claim) | ViewChanges(untracked)
        # These join the claim when the changes that they follow from are released.
        async with self._writer.working():
            derived |= await self._consequences(changes | derived)
        changes |= derived
        stale = await self._stale_ranges(changes)
        outstanding = intersect([unite([((item.low, item.high),) for item in stale]), unfrozen])
        self._outstanding = subtract(outstanding, untracked)

        try:
            await self._refresh_in_order(stale, new, result)
        except (CallerError, RefreshSuperseded) as error:
            if result.refreshed:  # without this, frequent faults could keep a long fill from advancing
                await self._missed.follow_inserts((), result.refreshed)
                await self._clear_suspects(result)
                await self._release(claim, result.refreshed, derived)
            if isinstance(error, CallerError):  # such as a full disk, which can last until these windows freeze
                await self._missed.update(unite([result.failed, outstanding]), intersect([result.refreshed, unfrozen]))
            raise

        self._failed = coarsen(subtract(unite([self._failed, result.failed]), result.refreshed), RANGES_MAX)
        # After several failures, further windows are not attempted.
        missed = unite([result.failed, outstanding]) if result.failed else ()
        await self._missed.update(missed, intersect([result.refreshed, unfrozen]))
        await self._missed.follow_inserts((), result.refreshed)
        await self._clear_suspects(result)
        # Windows that a TTL only hides stay claimed, because a longer TTL makes them computable again.
        computable = intersect([((self._writer.expired.earliest, INT64_MAX),), (self.windows.domain,)])
        await self._release(claim, unite([result.refreshed, complement(computable)]), derived)

    async def _release(self, claim: ViewClaim, refreshed: Intervals, derived: ViewChanges) -> None:
        await self._trackers.release(claim, subtract(refreshed, self._lasting.unfinished), derived)
        for dependency in self._dependencies:
            await dependency.record_release(claim)

    async def _clear_suspects(self, result: RefreshResult) -> None:
        await clear_suspects(self._node, self.binding.table, intersect([result.refreshed, self._missed.unfrozen()]))

    async def _refresh_in_order(self, stale: list[StaleRange], new: Intervals, result: RefreshResult) -> None:
        """Refresh in phases, so that no backlog delays newer changes, and no failing window blocks the backlog."""
        if not stale:
            return
        node, ranges = self._node, self._ranges
        # Only a few failed windows are retried, which must not hold up the changes of their other groups.
        new = await self._windows_of(new)
        unfinished = tuple((item.low, item.high) for item in ranges.parts.unfinished if item.has_work)
        self._failed = subtract(self._failed, unite([new, unfinished]))
        await ranges.parts.count_devices()

        # An open window uses its states only in a slice of its own.
        open_windows = tuple(self._writer.open_windows.bounds)
        stale = clipped(stale, tuple(sorted(open_windows + complement(unite([open_windows])))))

        now = current_time(node)
        current = ((now - from_ms(CURRENT_MS, node.settings.timestamp_precision), now),)
        if stale_current := clipped(stale, await self._windows_of(current)):
            await ranges.refresh(stale_current, result)
            result.current_busy_ms = self.busy_ms
        await ranges.refresh(clipped(stale, new), result)
        is_done = await ranges.refresh(clipped(stale, complement(self._failed)), result)
        result.is_complete &= is_done and await ranges.refresh(stale, result, is_retry=True)
        result.is_complete &= not any(item.error and item.has_work for item in ranges.parts.unfinished)
