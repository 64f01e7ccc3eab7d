"""Records the windows that a materialized view has missed. A missed window that is frozen is a *gap*."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.cutoffs import Cutoffs, shifted_cutoff
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.time_ranges import Intervals, bounded, coarsen, intersect, subtract, unite
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.coordinator.tables.view_binding import DerivedTableBinding, current_derived_table, frozen_before
from iotdb_cluster.coordinator.views.health import is_stuck
from iotdb_cluster.data.change_tracking import ChangeTracker
from iotdb_cluster.data.changed_ranges import RANGES_MAX
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.changes import RecordMissed, RecordStalled

if TYPE_CHECKING:
    from iotdb_cluster.coordinator.views.reads import RollupReads
    from iotdb_cluster.table_sql.views.windows import RollupWindows


class Interruption(NamedTuple):
    """The reasons why changes may have waited for a refresh for longer than usual.

    `late_since_ms` is the wall-clock time up to which all changes were attempted, if that is too long ago.
    The source's rows before `erased_before` had been erased by then, whatever the clock showed.
    """

    is_new_leader: bool
    was_stopped: bool
    late_since_ms: int | None
    erased_before: int


def _between(low: int, end: int) -> Intervals:
    return ((low, end - 1),) if low < end else ()


async def update_stalled(node: NodeContext, view: Table, added: Intervals, removed: Intervals) -> None:
    """Add and remove windows that have a stalled row. Nothing is logged if that changes nothing."""
    recorded = current_derived_table(node.meta.state, view.database, view.id)[1].stalled or ()
    change = RecordStalled(view.database, view.id, subtract(added, recorded), intersect([removed, recorded]))
    if change.added or change.removed:
        await change_catalog(node, change, node.write_deadline())


class MissedWindows:
    """The windows of one view that lack changes, as stored in its catalog entry."""

    def __init__(
        self, node: NodeContext, binding: DerivedTableBinding, windows: RollupWindows, reads: RollupReads
    ) -> None:
        self._node = node
        self._binding = binding
        self._windows = windows
        self._reads = reads
        self._awaited_inserts: Intervals = ()  # the times of claimed rows that have not reached the view yet

    def _recorded(self) -> Intervals:
        view = self._binding.table
        return current_derived_table(self._node.meta.state, view.database, view.id)[1].missed

    def unfrozen(self) -> Intervals:
        """Return the times in which no row of the view is frozen."""
        view, _ = current_derived_table(self._node.meta.state, self._binding.table.database, self._binding.table.id)
        return ((self._windows.first_start_from(frozen_before(self._node, view)), INT64_MAX),)

    def computable(self) -> Intervals:
        """Return the missed windows that a refresh can still correct."""
        recorded = self._recorded()
        return intersect([recorded, self.unfrozen()]) if recorded else ()

    def _held_ttl_ms(self) -> int | None:
        """Return the view's own TTL, ignoring a change that can still be undone."""
        storage = self._node.meta.state.database(self._binding.storage_id)
        return self._binding.table.ttl_ms if storage is None else self._node.erasure_policy(storage).ttl_ms

    async def update(self, missed: Intervals, corrected: Intervals) -> None:
        """Add the `missed` windows and remove the `corrected` ones. Nothing is logged if that changes nothing."""
        node, view = self._node, self._binding.table
        recorded = self._recorded()
        if not (missed or recorded):
            return
        expired = _between(INT64_MIN, node.valid_from(node.world.clock.wall_ms(), self._held_ttl_ms()))
        # The stored cutoff, unlike the clock, shows that these windows can never be part of the view again.
        erased = intersect([expired, _between(INT64_MIN, self._binding.derivation.expired.earliest)])
        added = subtract(intersect([missed, (self._windows.domain,)]), unite([recorded, corrected, expired]))
        removed = intersect([recorded, unite([corrected, erased])])
        if added or removed:
            change = RecordMissed(view.database, view.id, added, removed)
            await change_catalog(node, change, node.write_deadline())

    async def record_frozen_changes(self, trackers: Sequence[ChangeTracker], interruption: Interruption) -> None:
        """Record the changed windows that froze while the view was not refreshed, or before they had ended.

        A late row in a frozen window is missed too. A delete is not, because such a window outlives its rows.
        """
        node = self._node
        now_ms = node.world.clock.wall_ms()
        view, _ = current_derived_table(node.meta.state, self._binding.table.database, self._binding.table.id)
        pending = unite([tracker.pending for tracker in trackers])
        changed = unite([pending, *(tracker.claimed for tracker in trackers)])
        lost: list[Intervals] = []
        if interruption.late_since_ms is not None:
            erased = shifted_cutoff(interruption.erased_before, self._binding.derivation.lookback)
            already_frozen = max(self._hidden(interruption.late_since_ms).latest, erased)
            starts = (already_frozen, self._hidden(now_ms).latest)
            lost.append(intersect([changed, _between(*map(self._windows.first_start_from, starts))]))
        inserts = unite([tracker.insert_times() for tracker in trackers])
        lost.append(self._in_frozen_rows(unite([inserts, self._awaited_inserts])))
        if pending and (interruption.was_stopped or is_stuck(node, view, self._windows)):
            # A release cuts "all times" down to the domain, and a slot move makes the rest of that claim pending again.
            dated = bounded(pending, self._windows.domain)
            lost.append(await self._new_windows(dated, frozen_before(node, view)))
        if self._binding.derivation.lookback and (interruption.is_new_leader or interruption.was_stopped):
            lost.append(await self._unfinished_windows(changed))
        await self.record(unite(lost))

    async def follow_inserts(self, claimed: Intervals, refreshed: Intervals) -> None:
        """Record the windows of claimed rows that are frozen, and remember the others until they are refreshed."""
        self._awaited_inserts = coarsen(subtract(unite([self._awaited_inserts, claimed]), refreshed), RANGES_MAX)
        await self.record(self._in_frozen_rows(self._awaited_inserts))

    async def record(self, times: Intervals) -> None:
        """Add the windows of these times."""
        if times:
            await self.update(await self._node.world.workers.run(self._windows.covering, times, pool=Pool.LONG), ())
            self._awaited_inserts = subtract(self._awaited_inserts, times)

    def _in_frozen_rows(self, inserts: Intervals) -> Intervals:
        """Return those times of new source rows at which their row of the view may be frozen."""
        if not inserts:
            return ()
        node, binding, windows = self._node, self._binding, self._windows
        _, derivation = current_derived_table(node.meta.state, binding.table.database, binding.table.id)
        hidden = self._hidden(max(node.world.clock.wall_ms(), self._reads.latest_ms))
        cutoffs = hidden | derivation.expired.shifted(derivation.lookback)
        if cutoffs.by_path != hidden.by_path or len(self._reads.plan.tag_columns) < len(binding.source.tags):
            return intersect([inserts, _between(INT64_MIN, windows.first_start_from(cutoffs.latest))])

        # Each device has rows of its own, and accepts inserts only from its own cutoff on.
        frozen = [
            _between(windows.bounds(shifted_cutoff(cutoff, -derivation.lookback))[0], windows.first_start_from(cutoff))
            for cutoff in set(cutoffs.by_path.values())
        ]
        return intersect([inserts, unite([_between(INT64_MIN, cutoffs.earliest), *frozen])])

    async def _new_windows(self, changes: Intervals, cutoff: int) -> Intervals:
        """Return the frozen changes that are in the view's newest window or later, and so cannot be late rows."""
        end = self._windows.first_start_from(cutoff)
        if not intersect([changes, _between(INT64_MIN, end)]):
            return ()
        newest = await self._reads.newest_stored_time(end - 1)
        return intersect([changes, _between(INT64_MIN if newest is None else newest, end)])

    async def _unfinished_windows(self, changed: Intervals) -> Intervals:
        """Return the frozen windows into which values may have lasted since a view over HOLD was last refreshed."""
        frozen = subtract(changed[-1:], self.unfrozen())  # the times since then have stayed claimed
        if not frozen:
            return ()
        start = frozen[0][0]
        if await self._reads.newest_stored_time(INT64_MAX) != start:  # no value was lasting
            return ()
        return intersect([frozen, ((start, self._windows.bounds(start)[1] + self._binding.derivation.lookback),)])

    def _hidden(self, now_ms: int) -> Cutoffs:
        """Return the times before which the source's current TTLs freeze windows at `now_ms`."""
        return self._binding.hidden_cutoffs(self._node, now_ms).shifted(self._binding.derivation.lookback)
