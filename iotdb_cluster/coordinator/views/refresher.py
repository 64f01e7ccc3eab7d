"""Recomputes the changed windows of one materialized view. Importing this module loads Arrow and sqlglot."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass
from itertools import islice

from iotdb_cluster.cluster.replicas import NodeContext, confirm_databases
from iotdb_cluster.cluster.transport import READ_TRACKER, ReadTracker, TrackerResponse
from iotdb_cluster.common.cutoffs import Cutoffs
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, MIB
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.time_ranges import Intervals, coarsen, complement, intersect, subtract, unite
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.coordinator.jobs.scheduler import is_permanent
from iotdb_cluster.coordinator.tables.steps import range_steps
from iotdb_cluster.coordinator.tables.view_binding import RollupBinding, bind_rollup
from iotdb_cluster.coordinator.views.gaps import Interruption, MissedWindows
from iotdb_cluster.coordinator.views.reads import RollupReads
from iotdb_cluster.coordinator.views.services import RefreshServices, RefreshSuperseded
from iotdb_cluster.coordinator.views.suspects import clear_empty_suspects, clear_suspects
from iotdb_cluster.coordinator.write.ttl import OutOfTtl
from iotdb_cluster.data.bodies import EntryBody, Outcome_co
from iotdb_cluster.data.change_tracking import ChangeTracker, ClaimChanges, ReleaseChanges, TrackedSource
from iotdb_cluster.data.changed_ranges import RANGES_MAX
from iotdb_cluster.dialects.write_outcomes import most_severe
from iotdb_cluster.query.budget import MemoryAccount, is_over_budget
from iotdb_cluster.runtime.tasks import gather_all
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.differences import RowDifferences, compare_rows, keep_expired_steps, keep_frozen_rows
from iotdb_cluster.tables.layout import attribute_key

CALL_TIMEOUT_MS = 10_000

PHASE_MS = 10_000  # of each refresh, for new changes, for the backlog, and for windows that failed before
FAILED_WINDOWS_MAX = 8  # per phase
SLICE_BYTES, SLICE_MS = 48 * MIB, 5_000  # the targets for the windows that are computed together
SLICE_SPAN_MS_MAX = 7 * DAY_MS
SLICE_GROWTH = 8
DELETES_RUNNING_MAX = 8  # concurrent deletes share their log syncs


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
        return dict(zip(groups, trackers, strict=True))

    async def release(
        self, claims: Mapping[int, ChangeTracker], refreshed: Intervals, device_ranges: Intervals
    ) -> None:
        # Groups that had no changes at the claim may have received copies of some through a slot move.
        await gather_all(
            self._propose(group, ReleaseChanges(tracker.claim, refreshed, device_ranges))
            for group, tracker in claims.items()
            if self._node.meta.state.group(group) is not None
        )

    async def _propose(self, group: int, body: EntryBody[Outcome_co]) -> Outcome_co:
        return await self._node.proposals.propose_body_once(
            group, body, self._node.deadline(CALL_TIMEOUT_MS), self._view
        )


@dataclass(slots=True)
class RefreshResult:
    """The outcome of one refresh. If it `is_complete`, it has attempted all changes that preceded it.

    `window_error` is the error of the first window that could not be computed.
    """

    is_complete: bool
    refreshed: Intervals = ()
    failed: Intervals = ()
    window_error: CallerError | None = None


class ViewRefresher:
    """Refreshes a view for as long as its binding stays the same. Create it on a worker: that analyzes the query."""

    def __init__(self, services: RefreshServices, binding: RollupBinding, counters: Counter[str]) -> None:
        node = self._node = services.node
        self._services, self.binding, self._counters = services, binding, counters
        self._reads = RollupReads(node, services.executor, services.queries, services.next_query_id, binding)
        self._plan = self._reads.plan
        self.windows = self._plan.windows
        self._trackers = TrackerClient(node, binding.storage_id)
        source, used = binding.source, dict(binding.rollup.source_columns)
        attributes = tuple(attribute_key(column) for column in source.attributes if column.name in used)
        version = binding.version + self._plan.zone_rules  # other rules can move any window
        self._tracked = TrackedSource(binding.databases, attributes, *self.windows.grid, version)
        self._span = self.windows.length  # the length of the next slice
        self._span_max = from_ms(SLICE_SPAN_MS_MAX, node.settings.timestamp_precision)
        self._failed: Intervals = ()  # windows that earlier refreshes could not compute
        self._missed = MissedWindows(node, binding, self.windows, self._reads)
        self._expired = binding.rollup.expired

    async def refresh(self, interruption: Interruption) -> RefreshResult:
        """Recompute changed windows for a limited time. Raises CallerError or `RefreshSuperseded`."""
        self._reads.latest_ms = 0  # the clock may have been corrected since the last refresh
        slots_version = self._node.meta.state.members_changed
        responses = await self._trackers.read()
        trackers = [response.tracker for response in responses if response.tracker is not None]
        await self._missed.record_frozen_changes(trackers, interruption)
        claims = await self._trackers.claim(self._tracked) if self._has_work(trackers, len(responses)) else {}
        await self._confirm_binding()
        # Changes that were moving between groups with their slots may have been missed.
        is_settled = slots_version == self._node.meta.state.members_changed
        result = RefreshResult(is_settled and not any(response.is_receiving for response in responses))
        if claims:
            await self._refresh_claims(claims, unite([tracker.pending for tracker in trackers]), result)
        await clear_empty_suspects(self._node, self.binding.view, self._reads)
        return result

    def _has_work(self, trackers: list[ChangeTracker], groups: int) -> bool:
        changed = unite([ranges for tracker in trackers for ranges in (tracker.pending, tracker.claimed)])
        return (
            bool(intersect([changed, ((self._first_unfrozen(), INT64_MAX),)]))
            or any(tracker.pending for tracker in trackers)  # also if frozen, so that they count as missed only once
            or bool(self._missed.computable())
            or len(trackers) < groups
            or any(item.source != self._tracked or item.pending_devices or item.claimed_devices for item in trackers)
        )

    async def _confirm_binding(self) -> None:
        """Raise unless this node still leads the meta group, and the view's definition and privileges are unchanged."""
        await self._node.meta.barrier(self._node.write_deadline())
        if not self._services.scheduler.is_active:
            raise RefreshSuperseded
        if (binding := bind_rollup(self._node.meta.state, self.binding.view)) != self.binding:
            raise RefreshSuperseded
        self._expired = binding.rollup.expired

    def _cutoffs(self) -> Cutoffs:
        """Return the times from which no rows of the source or the view had expired at the last confirmation."""
        node, now_ms = self._node, max(self._node.world.clock.wall_ms(), self._reads.latest_ms)
        hidden = self.binding.source_ttls.cutoffs(now_ms, node.settings.timestamp_precision)
        return self._expired | Cutoffs.uniform(node.valid_from(now_ms, self.binding.ttl_ms)) | hidden

    def _step_cutoffs(self) -> Cutoffs:
        """Return the times before which a counter's missing reading counts as expired, and not as deleted."""
        return self._cutoffs()

    def _first_unfrozen(self) -> int:
        """Return the start of the first window in which any row of the view can still change."""
        cutoffs = self._cutoffs()
        return self.windows.first_start_from(cutoffs.earliest if self._plan.tag_columns else cutoffs.latest)

    async def _refresh_claims(self, claims: Mapping[int, ChangeTracker], new: Intervals, result: RefreshResult) -> None:
        devices = {device for tracker in claims.values() for device in tracker.claimed_devices}
        derived = await self._reads.source_extent(INT64_MIN, INT64_MAX, devices) if devices else ()
        unfrozen = self._missed.unfrozen()
        claimed = unite([derived, self._missed.computable(), *(tracker.claimed for tracker in claims.values())])
        changeable = intersect([claimed, ((self._first_unfrozen(), INT64_MAX),)])
        # These ranges join the claim when the changes that they follow are released.
        derived = unite([derived, await self._reads.next_readings(changeable)])
        claimed = unite([claimed, derived])
        outstanding = intersect([claimed, unfrozen])
        try:
            # A long backlog must not delay new changes, and windows that keep failing must not block the backlog.
            await self._refresh_ranges(new, result)
            if await self._refresh_ranges(subtract(claimed, self._failed), result):
                result.is_complete &= await self._refresh_ranges(intersect([claimed, self._failed]), result)
            else:
                result.is_complete = False
        except (CallerError, RefreshSuperseded) as error:
            if result.refreshed:  # without this, frequent faults could keep a long fill from advancing
                await self._clear_suspects(result)
                await self._trackers.release(claims, result.refreshed, derived)
            if isinstance(error, CallerError):  # such as a full disk, which can last until these windows freeze
                await self._missed.update(unite([result.failed, outstanding]), intersect([result.refreshed, unfrozen]))
            raise
        self._failed = coarsen(subtract(unite([self._failed, result.failed]), result.refreshed), RANGES_MAX)
        # After several failures, further windows are not attempted.
        missed = unite([result.failed, outstanding]) if result.failed else ()
        await self._missed.update(missed, intersect([result.refreshed, unfrozen]))
        await self._clear_suspects(result)
        # Windows that a TTL only hides stay claimed, because a longer TTL makes them computable again.
        computable = intersect([((self._expired.earliest, INT64_MAX),), (self.windows.domain,)])
        await self._trackers.release(claims, unite([result.refreshed, complement(computable)]), derived)

    async def _clear_suspects(self, result: RefreshResult) -> None:
        await clear_suspects(self._node, self.binding.view, intersect([result.refreshed, self._missed.unfrozen()]))

    async def _refresh_ranges(self, changed: Intervals, result: RefreshResult) -> bool:
        """Refresh the windows of some ranges slice by slice, the shortest range first. Return False if time ran out."""
        unfrozen = intersect([changed, ((self._first_unfrozen(), INT64_MAX),)])
        windows = (
            await self._node.world.workers.run(self.windows.covering, unfrozen, pool=Pool.LONG) if unfrozen else ()
        )
        ranges = subtract(windows, unite([result.refreshed, result.failed]))
        if ranges:
            databases = (*self.binding.databases, self.binding.storage_id)
            await confirm_databases(self._node, databases, ranges[0][0], ranges[-1][1])
        phase, failures = self._node.deadline(PHASE_MS), 0
        for first, last in sorted(ranges, key=lambda bounds: bounds[1] - bounds[0]):
            low, may_be_empty = first, True
            while low <= last and failures < FAILED_WINDOWS_MAX:
                if phase.passed:
                    return False
                if may_be_empty and last - low >= self._span:
                    low = await self._skip_empty(low, last, result)
                if low > last:
                    break
                high = self._slice_end(low, last)
                try:
                    async with self._services.slice_lock(self.binding.view.id), self._services.permits:
                        may_be_empty = not await self._refresh_slice(low, high, result)
                except CallerError as error:
                    self._span = max(1, (high - low) // SLICE_GROWTH)
                    if not (is_permanent(error) or is_over_budget(error)):
                        raise
                    await self._confirm_binding()
                    if high > self.windows.bounds(low)[1]:
                        continue
                    failures, result.failed = failures + 1, unite([result.failed, ((low, high),)])
                    text = f"the window that starts at {low} cannot be computed: {error.message}"
                    result.window_error = result.window_error or CallerError(error.code, text)
                low = high + 1
        return True

    def _slice_end(self, low: int, last: int) -> int:
        """Return the end of the slice that starts at `low`. It avoids reading a small part of another partition."""
        end = low + self._span
        partition_start = end - end % self._node.partition_interval
        return self.windows.bounds(min(last, (partition_start if partition_start > low else end) - 1))[1]

    async def _skip_empty(self, low: int, last: int, result: RefreshResult) -> int:
        """Skip the windows in which neither the source nor the view has rows, and return the start of the next one."""
        time = await self._reads.next_row_time(low, last)
        start = last + 1 if time is None else self.windows.bounds(time)[0]
        if (low := max(low, await self._confirm_read())) < start:
            result.refreshed = unite([result.refreshed, ((low, start - 1),)])
        return max(low, start)

    async def _confirm_read(self) -> int:
        """Confirm that a finished read is valid, and return the first time from which it saw complete windows."""
        await self._confirm_binding()
        return self._first_unfrozen()

    async def _refresh_slice(self, low: int, high: int, result: RefreshResult) -> bool:
        """Recompute the windows in [low, high]. Return whether they have or had any rows."""
        node, timer = self._node, self._node.deadline(SLICE_MS)
        with closing(MemoryAccount(node.query_budget, node.settings)) as account:
            computed = await self._reads.computed_rows(low, high, account)
            stored = await self._reads.stored_rows(low, high, account)
            self._adapt_span(high - low + 1, account.used_bytes, timer.elapsed_ms)
            if (low := max(low, await self._confirm_read())) > high:
                return False
            view = self._reads.view
            cutoffs = self._cutoffs()
            if self._plan.counters:
                computed = await node.world.workers.run(
                    keep_expired_steps, self._plan, view, self._step_cutoffs(), computed, stored, pool=Pool.LONG
                )
            if cutoffs.latest > low:
                computed = await node.world.workers.run(
                    keep_frozen_rows, self._plan, cutoffs, computed, stored, pool=Pool.LONG
                )
            # A center removes all that the deletes select, and may have rows that this view never had.
            is_linked = node.meta.state.links.sends(node.meta.state.tables, view)
            arguments = view, computed, stored, low, high, self.windows.length if is_linked else None
            stored_from = await self._apply(await node.world.workers.run(compare_rows, *arguments, pool=Pool.LONG))
        result.refreshed = unite([result.refreshed, intersect([((low, high),), ((stored_from, INT64_MAX),)])])
        self._counters["computed"] += sum(map(len, computed))
        return bool(computed or stored)

    def _adapt_span(self, span: int, size: int, duration_ms: float) -> None:
        """Choose the length of the next slice from the memory and time that one of length `span` took."""
        size_max = min(SLICE_BYTES, self._node.settings.query_memory_bytes // 2)
        load = max(size / size_max, duration_ms / SLICE_MS, 1 / SLICE_GROWTH)
        self._span = min(self._span_max, max(int(span / load), 1 if load > 1 else self._span))

    async def _apply(self, differences: RowDifferences) -> int:
        """Store the differences. Return the time before which the view's own TTL may have rejected rows."""
        services = self._services
        stored_from = INT64_MIN
        for tablet in differences.tablets:
            failures = await services.writes.write_table_rows(
                [tablet], self._node.write_deadline(), compared=False, ignores_ttl=self.binding.has_pending_ttl
            )
            # A row can pass the view's own TTL between its computation and this write.
            if error := most_severe(item.error for item in failures if item.error.code is not Status.OUT_OF_TTL):
                raise error
            stored_from = max(
                [stored_from, *(item.error.oldest for item in failures if isinstance(item.error, OutOfTtl))]
            )
            self._counters["written"] += len(tablet)
        intents = range_steps(differences.deletes, self._node.partition_interval)
        while batch := list(islice(intents, DELETES_RUNNING_MAX)):
            storage = services.catalog.table_storage(self.binding.view.storage_path)
            await gather_all(
                services.schema.delete_in(storage, intent, self._node.write_deadline()) for intent in batch
            )
        return stored_from
