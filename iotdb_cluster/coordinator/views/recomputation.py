"""Recomputes a time range of a materialized view, including its frozen windows. Importing this module loads Arrow."""

from __future__ import annotations

from collections import Counter
from contextlib import closing
from dataclasses import dataclass

from iotdb_cluster.cluster.maintenance import erased_cutoffs
from iotdb_cluster.common.cutoffs import Cutoffs
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.time_ranges import Intervals, intersect, subtract, unite
from iotdb_cluster.coordinator.tables.definitions import change_catalog
from iotdb_cluster.coordinator.tables.view_binding import DerivedTableBinding, bind_derived_table
from iotdb_cluster.coordinator.views.changes import StaleRange
from iotdb_cluster.coordinator.views.gaps import MissedWindows, update_stalled
from iotdb_cluster.coordinator.views.ranges import RangeRefresher, RefreshResult
from iotdb_cluster.coordinator.views.services import RefreshServices, RefreshSuperseded
from iotdb_cluster.coordinator.views.slices import SliceWriter
from iotdb_cluster.coordinator.views.suspects import clear_suspects
from iotdb_cluster.query.budget import MemoryAccount
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.differences import RowDifferences, StepPolicy, compare_rows
from iotdb_cluster.table_sql.views.joins import JoinedTable
from iotdb_cluster.table_sql.views.scopes import EVERYTHING, GroupScope
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.changes import UnfreezeWindows


@dataclass(slots=True)
class RecomputedRange:
    """The outcome of a recomputation.

    `kept_rows` counts the frozen rows with values that the query no longer returns, and `newest_kept` is the time of
    the last one. `incomplete` are the windows that were left alone because the source has lost their first rows.
    """

    written_rows: int = 0
    kept_rows: int = 0
    newest_kept: int | None = None
    incomplete: Intervals = ()


class RangeRecomputer(SliceWriter):
    """Executes one REFRESH with a time range, on the node of its client.

    The data groups take its writes for changes of the view, so the leader corrects any that a newer change overtakes.
    """

    def __init__(self, services: RefreshServices, binding: DerivedTableBinding) -> None:
        super().__init__(services, binding, Counter())
        self._ranges = RangeRefresher(self._node, self)
        self._missed = MissedWindows(self._node, binding, self.windows, self.reads)
        self._lookback = binding.derivation.lookback
        self._stored = binding.derivation.expired.shifted(
            self._lookback
        )  # as the times before which windows are frozen
        self._is_overriding = True  # while it is set, the stored cutoffs are ignored and nothing is deleted
        self._outcome = RecomputedRange()
        self._released = (1, 0)  # a stalled window that was selected alone, and so is computed from what is left
        self._stalled: Intervals = ()

    async def confirm_binding(self) -> None:
        """Raise unless the cluster accepts writes, and the view's definition and privileges are unchanged."""
        await self._node.meta.barrier(self._node.write_deadline())
        state = self._node.meta.state
        binding = bind_derived_table(state, self.binding.table)
        if state.read_only or state.restoring or binding != self.binding:
            raise RefreshSuperseded
        self.expired = Cutoffs.uniform(INT64_MIN) if self._is_overriding else binding.derivation.expired
        self._ignored = self._stored if self._is_overriding else Cutoffs.uniform(INT64_MIN)

    def _step_policy(self) -> StepPolicy:
        return StepPolicy(self._cutoffs() | self._stored, self._stored.latest, self._released)

    async def _report_stalled(self, windows: Intervals) -> None:
        self._stalled = unite([self._stalled, windows])
        await super()._report_stalled(windows)

    async def _apply_to_readings(self, table: Table, differences: RowDifferences) -> None:
        await self._store(table, differences._replace(deletes={}) if self._is_overriding else differences)

    async def _apply(self, differences: RowDifferences) -> int:
        if self._is_overriding:
            times, outcome = differences.reduced_times, self._outcome
            if len(frozen := times[times < self._stored.latest]):
                outcome.kept_rows += len(frozen)
                earlier = INT64_MIN if outcome.newest_kept is None else outcome.newest_kept
                outcome.newest_kept = max(int(frozen.max()), earlier)
            differences = differences._replace(deletes={})
        return await super()._apply(differences)

    async def recompute(self, starts: Intervals) -> RecomputedRange:
        """Recompute the windows that start at these times. Raises CallerError or `RefreshSuperseded`."""
        await self.confirm_binding()
        selected = await self._node.world.workers.run(self.windows.starting_in, starts, pool=Pool.LONG)
        outcome = self._outcome
        outcome.incomplete = await self._incomplete_windows(selected)
        stalled = self.binding.derivation.stalled or ()
        if self._is_one_window(selected) and intersect([selected, stalled]):
            self._released = selected[0]
        complete = subtract(selected, outcome.incomplete)
        for low in (low for low, _ in complete if low < self._stored.latest):
            for scope in await self._scopes_of_readings():
                await self.correct_frozen_readings(scope, low)
        computed = await self._compute(complete)
        gaps = intersect([unite([self.binding.derivation.missed, stalled]), computed])
        corrected = [await self._extent_in_source(*gap) for gap in gaps]
        unfrozen = await self._unfreeze(computed)
        # The leader has ignored the changes that arrived in these windows since they were read.
        self._is_overriding = False
        await self.confirm_binding()
        for scope in await self._scopes_of_readings() if unfrozen else ():  # merged readings may be unfrozen now
            await self.merge_readings(scope, self.expired)
        await self._compute(unite([unfrozen, await self.reads.dependent_times(computed)]))
        await self._missed.update((), unite(corrected))
        await update_stalled(self._node, self.binding.table, (), subtract(unite(corrected), self._stalled))
        await clear_suspects(self._node, self.binding.table, self._after_kept_rows(computed))
        outcome.written_rows = self._counters["written"]
        return outcome

    def _is_one_window(self, selected: Intervals) -> bool:
        return bool(selected) and self.windows.bounds(selected[0][0])[1] == selected[-1][1]

    async def _scopes_of_readings(self) -> list[GroupScope]:
        return [] if self.reads.last_readings is None else await self._ranges.parts.scopes_of(EVERYTHING)

    async def _compute(self, ranges: Intervals) -> Intervals:
        """Refresh these ranges without a time limit, and return those that no TTL hides."""
        result = RefreshResult(is_complete=True)
        windows = await self._node.world.workers.run(self.windows.covering, ranges, pool=Pool.LONG)
        await self._ranges.parts.count_devices()
        is_done = False
        while not is_done:
            is_done = await self._ranges.refresh([StaleRange(*bounds) for bounds in windows], result)
            if result.window_error is not None:
                raise result.window_error
        return result.refreshed

    async def _incomplete_windows(self, selected: Intervals) -> Intervals:
        """Return the selected windows from which a cutoff has removed the first rows, unless only one is selected."""
        if not selected or self._is_one_window(selected):
            return ()
        incomplete = [await self._without_partners(joined, selected) for joined in self.reads.plan.joined]
        for cutoff in sorted(set(self._stored.by_path.values())):
            if self._lookback:
                incomplete.append(await self._without_earlier_values(cutoff, selected))
                continue
            first, last = self.windows.bounds(cutoff)
            is_cut = self.first_unfrozen() <= first < cutoff <= last and intersect([selected, ((first, last),)])
            if is_cut and await self._lacks_first_rows(first, cutoff, last):
                incomplete.append(((first, last),))
        return unite(incomplete)

    async def _without_partners(self, joined: JoinedTable, selected: Intervals) -> Intervals:
        """Return the selected windows for which expiry has erased rows of a joined table, unless these are back."""
        if (erased_before := erased_cutoffs(self._node, joined.table).latest) <= self.windows.domain[0]:
            return ()
        end = self.windows.first_start_from(erased_before + joined.source.reach)
        if not (affected := intersect([selected, ((self.first_unfrozen(), INT64_MAX),), ((INT64_MIN, end - 1),)])):
            return ()
        oldest = await self.reads.oldest_joined_time(joined, affected[0][0], affected[-1][1])
        if oldest is None or oldest >= erased_before:
            return affected
        return subtract(affected, ((self.windows.bounds(oldest)[0], INT64_MAX),))

    async def _without_earlier_values(self, frozen_before: int, selected: Intervals) -> Intervals:
        """Return the selected windows into which erased values of HOLD may have lasted, unless their rows are back."""
        if (erased_before := frozen_before - self._lookback) <= self.windows.domain[0]:
            return ()
        windows = self.windows.covering(((erased_before, frozen_before - 1),))
        affected = intersect([windows, selected, ((self.first_unfrozen(), INT64_MAX),)])
        first, last = self.windows.bounds(erased_before - 1)
        return affected if affected and await self._lacks_first_rows(first, erased_before, last) else ()

    async def _lacks_first_rows(self, first: int, cutoff: int, last: int) -> bool:
        """Return whether a window has rows, but the source has none before `cutoff` for the window or for a group."""
        node = self._node
        async with self.working():
            with closing(MemoryAccount(node.query_budget, node.settings)) as account:
                restored = await self.reads.computed_rows(first, cutoff - 1, account)
                if not sum(map(len, restored)):
                    return await self.reads.next_row_time(first, last) is not None
                stored = await self.reads.stored_rows(first, last, account)
                arguments = self.reads.view, restored, stored, first, last
                differences = await node.world.workers.run(compare_rows, *arguments, pool=Pool.LONG)
        return bool(len(differences.reduced_times))

    async def _extent_in_source(self, low: int, high: int) -> Intervals:
        """Return the windows from the first to the last row that the source has in a range."""
        return self.windows.covering(await self.reads.source_extent(low, high))

    def _after_kept_rows(self, computed: Intervals) -> Intervals:
        if self._outcome.newest_kept is None:
            return computed
        return intersect([computed, ((self.windows.bounds(self._outcome.newest_kept)[1] + 1, INT64_MAX),)])

    async def _unfreeze(self, computed: Intervals) -> Intervals:
        """Lower the cutoffs past the windows that now equal the query, and return these windows.

        A window with a kept row stays frozen, as do all earlier ones: a later refresh would delete that row.
        """
        computed = self._after_kept_rows(computed)

        def lowered(cutoff: int) -> int:
            start = next((low for low, high in computed if low < cutoff <= high + 1), cutoff)
            return start if start > self.windows.domain[0] else INT64_MIN

        await self.confirm_binding()
        targets = Cutoffs({path: lowered(cutoff) for path, cutoff in self._stored.by_path.items()})
        targets |= self._cutoffs()  # expiry may be deleting the rows that a TTL hides
        if targets.covers(self._stored):
            return ()
        view = self.binding.table
        cutoffs = [tuple(each.shifted(-self._lookback).by_path.items()) for each in (self._stored, targets)]
        change = UnfreezeWindows(view.database, view.id, self.binding.derivation.revision, *cutoffs)
        await change_catalog(self._node, change, self._node.write_deadline())
        return intersect([computed, ((targets.earliest, self.windows.bounds(self._stored.latest)[1]),)])
