"""Computes some windows and groups of a materialized view, and stores the difference. Importing this loads Arrow."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from functools import partial
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import Int64Array, RowBatch
from iotdb_cluster.common.cutoffs import Cutoffs, shifted_cutoff
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, MIB
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.time_ranges import Intervals, coarsen
from iotdb_cluster.coordinator.tables.view_binding import DerivedTableBinding, bind_derived_table
from iotdb_cluster.coordinator.views.gaps import update_stalled
from iotdb_cluster.coordinator.views.job_io import store_differences
from iotdb_cluster.coordinator.views.open_windows import OpenWindows
from iotdb_cluster.coordinator.views.reads import RollupReads
from iotdb_cluster.coordinator.views.services import RefreshServices, RefreshSuperseded
from iotdb_cluster.data.changed_ranges import RANGES_MAX
from iotdb_cluster.query.budget import MemoryAccount
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.differences import (
    RowDifferences,
    StepPolicy,
    compare_rows,
    keep_expired_steps,
    keep_frozen_rows,
    with_kept_readings,
)
from iotdb_cluster.table_sql.views.last_readings import MERGED_TIME
from iotdb_cluster.table_sql.views.scopes import GroupScope
from iotdb_cluster.table_sql.views.settled_scans import Settlement
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.writes.deletes import field_patterns

SLICE_BYTES, SLICE_MS = 48 * MIB, 5_000  # the targets for the rows that are computed together
SLOW_SLICE_MS = 4 * SLICE_MS  # a slice that fails after this time is probably too large
COUNTER_READS_MAX = 3  # of a slice during which the stored cutoffs advance


class ReadTimeout(CallerError):
    """Raised if a slice times out before it has written anything, so that smaller slices can replace it at once.

    After a write has timed out, they must wait for the next claim. Only then is that write noticed if it arrives late.
    """


class SliceOutcome(NamedTuple):
    """The result of computing a slice. The windows before `valid_from` were frozen, and have been left alone."""

    valid_from: int
    has_rows: bool  # now or before
    load: float  # its memory or its time, relative to the targets


class _SliceRows(NamedTuple):
    """What a slice has read: the computed and stored rows of the view, and those of its last readings."""

    computed: list[RowBatch]
    stored: list[RowBatch]
    computed_readings: list[RowBatch]
    stored_readings: list[RowBatch]


class SliceWriter:
    """Writes to a view for as long as its binding stays the same. Create it on a worker: that analyzes the query.

    `expired` are the view's stored cutoffs at the last confirmation. `busy_ms` adds up the time of its work.
    """

    def __init__(self, services: RefreshServices, binding: DerivedTableBinding, counters: Counter[str]) -> None:
        self._node = services.node
        self._services = services
        self._counters = counters
        self.binding = binding
        self.reads = RollupReads(services.node, services.executor, services.queries, services.next_query_id, binding)
        self._plan = self.reads.plan
        self.windows = self._plan.windows
        self.expired = binding.derivation.expired
        self._ignored = Cutoffs.uniform(INT64_MIN)  # the stored cutoffs that a recomputation leaves out of `expired`
        self.open_windows = OpenWindows(services.node, services.states, self._plan, self.reads.labels)
        self.busy_ms = 0.0
        self._lock = services.slice_lock(binding.table.id)
        self._last_turn = self._lock.turns
        self._explained_turns = 0  # its own, and those of others that had ended at the last `has_met_other_writers`

    def has_met_other_writers(self) -> bool:
        """Return whether a statement on this node has computed rows of the view since the last call."""
        has_met = self._explained_turns != self._lock.turns
        self._explained_turns = self._lock.turns - self._lock.locked()
        return has_met

    async def confirm_binding(self) -> None:
        """Raise unless this node still leads the meta group, and the view's definition and privileges are unchanged."""
        await self._node.meta.barrier(self._node.write_deadline())
        if not self._services.scheduler.is_active:
            raise RefreshSuperseded
        if (binding := bind_derived_table(self._node.meta.state, self.binding.table)) != self.binding:
            raise RefreshSuperseded
        self.expired = binding.derivation.expired

    def _cutoffs(self) -> Cutoffs:
        """Return the times from which no window, and no row that it needs, had expired at the last confirmation."""
        return self._cutoffs_at(max(self._node.world.clock.wall_ms(), self.reads.latest_ms))

    def _cutoffs_at(self, now_ms: int, /) -> Cutoffs:
        node = self._node
        of_source = self.expired | self.binding.hidden_cutoffs(node, now_ms)
        own = Cutoffs.uniform(node.valid_from(now_ms, self.binding.ttl_ms))
        return of_source.shifted(self.binding.derivation.lookback) | own

    def _reading_cutoffs(self, low: int, now_ms: int) -> Cutoffs:
        """Return the times before which the kept readings apply to the windows from `low` on."""
        ignored = Cutoffs({path: min(cutoff, low) for path, cutoff in self._ignored.by_path.items()})
        return self._cutoffs_at(now_ms) | ignored

    def _step_policy(self) -> StepPolicy:
        return StepPolicy(self._cutoffs())

    def frozen_before(self) -> int:
        """Return the start of the first window in which no row of the view is frozen."""
        return self.windows.first_start_from(self._cutoffs().latest)

    def first_unfrozen(self) -> int:
        """Return the start of the first window in which any row of the view can still change."""
        cutoffs = self._cutoffs()
        return self.windows.first_start_from(cutoffs.earliest if self._plan.tag_columns else cutoffs.latest)

    async def confirm_read(self) -> int:
        """Confirm that a finished read is valid, and return the first time from which it saw complete windows."""
        await self.confirm_binding()
        return self.first_unfrozen()

    @asynccontextmanager
    async def working(self) -> AsyncIterator[None]:
        """Wait for the view's turn, and count its part of a block's duration as its work."""
        clock = self._node.world.clock
        async with self._services.permits:
            began_ms = self._services.work_clock.begin(clock.monotonic_ms())
            try:
                yield
            finally:
                self.busy_ms += self._services.work_clock.end(clock.monotonic_ms()) - began_ms

    async def refresh(self, low: int, high: int, scope: GroupScope, *, recurs: bool) -> SliceOutcome:
        """Recompute some groups in the windows [low, high]. Raises CallerError or `RefreshSuperseded`.

        The states of an open window are kept only for a scope that `recurs` in later refreshes.
        """
        node = self._node
        async with self._lock, self.working():
            if self._lock.turns != self._last_turn:  # the trackers do not report the writes of this process
                self.open_windows.drop_states()
            self._last_turn = self._lock.turns = self._lock.turns + 1
            self._explained_turns += 1
            with closing(MemoryAccount(node.query_budget, node.settings)) as account:
                return await self._refresh(low, high, scope, account, recurs)

    async def _refresh(
        self, low: int, high: int, scope: GroupScope, account: MemoryAccount, recurs: bool
    ) -> SliceOutcome:
        node = self._node
        timer = node.deadline(SLICE_MS)
        settlement = self.open_windows.settlement(low, high, scope) if recurs else None
        try:
            computed, stored, *readings = await self._read(low, high, scope, account, settlement)
        except CallerError as error:
            # A lost leader has the same code, but sooner.
            patience_ms = min(SLOW_SLICE_MS, node.settings.query_timeout_ms / 2)
            if error.code is Status.TIME_OUT and timer.elapsed_ms >= patience_ms:
                await self.confirm_binding()  # a former leader's smaller slices would only compete with the next one's
                raise ReadTimeout(error.code, error.message) from error
            raise
        bytes_max = min(SLICE_BYTES, node.settings.query_memory_bytes // 2)
        load = max(account.used_bytes / bytes_max, timer.elapsed_ms / SLICE_MS)

        # Rows may have expired during the reads, so what is frozen is decided only now.
        if (low := max(low, await self.confirm_read())) > high:
            return SliceOutcome(low, False, load)
        view = self.reads.view
        cutoffs = self._cutoffs()
        if settlement is not None and cutoffs.latest <= low:  # hidden rows can reappear without a tracked change
            self.open_windows.keep(low, high, scope, settlement)
        if (kept := self.reads.last_readings) is not None:  # no row may rely on a reading that is not kept yet
            changes = await node.world.workers.run(
                kept.window_differences, *readings, low, high, cutoffs, pool=Pool.LONG
            )
            await self._apply_to_readings(kept.table, changes)
        if cutoffs.latest > low:
            computed = await node.world.workers.run(
                keep_frozen_rows, self._plan, cutoffs, computed, stored, pool=Pool.LONG
            )
        if self._plan.counters:
            computed, stalled = await node.world.workers.run(
                keep_expired_steps, self._plan, view, self._step_policy(), computed, stored, pool=Pool.LONG
            )
            if len(stalled := stalled[stalled >= low]):
                await self._report_stalled(await node.world.workers.run(self._windows_of, stalled, pool=Pool.LONG))

        # A center removes all that the deletes select, and may have rows that this view never had.
        is_linked = node.meta.state.links.sends(node.meta.state.tables, view)
        arguments = view, computed, stored, low, high, self.windows.length if is_linked else None, scope.is_all
        stored_from = await self._apply(await node.world.workers.run(compare_rows, *arguments, pool=Pool.LONG))
        if settlement is not None and max(cutoffs.latest, stored_from) <= low:
            self.open_windows.keep_written(low, high, scope, computed)
        self._counters["computed"] += sum(map(len, computed))
        return SliceOutcome(max(low, stored_from), bool(computed or stored), load)

    async def _read(
        self, low: int, high: int, scope: GroupScope, account: MemoryAccount, settlement: Settlement | None
    ) -> _SliceRows:
        reads = self.reads
        if (kept := reads.last_readings) is None:
            computed = await reads.computed_rows(low, high, account, scope, settlement)
            if (stored := self.open_windows.take_written(low, high, scope)) is None:
                stored = await reads.stored_rows(low, high, account, scope)
            return _SliceRows(computed, stored, [], [])

        for _ in range(COUNTER_READS_MAX):
            expired, cutoffs_at = self.expired, partial(self._reading_cutoffs, low)
            has_frozen = cutoffs_at(self._node.world.clock.wall_ms()).latest > INT64_MIN
            computed = await reads.computed_rows(low, high, account, scope, None, cutoffs_at if has_frozen else None)
            await self.confirm_binding()
            if expired.covers(self.expired):  # otherwise a previous reading may have been erased during the query
                break
        stored = await reads.stored_rows(low, high, account, scope)
        computed_readings = await reads.computed_readings(low, high, account, scope)
        stored_readings = await reads.stored_readings(kept, low, high, account, scope)
        return _SliceRows(with_kept_readings(computed), stored, computed_readings, stored_readings)

    def _windows_of(self, times: Int64Array) -> Intervals:
        return self.windows.covering(coarsen(self.windows.cells_of(times), RANGES_MAX))

    async def _report_stalled(self, windows: Intervals) -> None:
        await update_stalled(self._node, self.binding.table, windows, ())

    # --- the last readings in frozen windows --------------------------------------------------------------------------

    async def correct_frozen_readings(self, scope: GroupScope, low: int = INT64_MAX) -> None:
        """Let the kept readings that precede the unfrozen windows from `low` on follow the source's rows."""
        has_uncovered = True
        while has_uncovered and (kept := self.reads.last_readings) is not None:
            async with self._lock, self.working():
                changes = await self.reads.frozen_differences(kept, scope, partial(self._reading_cutoffs, low))
                await self.confirm_binding()
                await self._store(kept.table, changes)
            has_uncovered = bool(changes.deletes)

    async def merge_readings(self, scope: GroupScope, cutoffs: Cutoffs) -> None:
        """Store each device's last readings before the cutoffs in its merged row."""
        node = self._node
        if (kept := self.reads.last_readings) is None:
            return
        # A retired device is forgotten when the view has outlived its rows in the source by its own TTL.
        ttl_ms, erased = self.binding.table.ttl_ms, self.expired.earliest
        oldest = (
            INT64_MIN if ttl_ms is None else shifted_cutoff(erased, -from_ms(ttl_ms, node.settings.timestamp_precision))
        )
        async with self._lock, self.working():
            with closing(MemoryAccount(node.query_budget, node.settings)) as account:
                merged = await self.reads.merged_readings(kept, scope, cutoffs, oldest)
                stored = await self.reads.stored_readings(kept, MERGED_TIME, MERGED_TIME, account, scope)
                await self.confirm_binding()
                compare = partial(compare_rows, kept.table, [merged], stored, MERGED_TIME, MERGED_TIME)
                await self._store(kept.table, await node.world.workers.run(compare, None, False, pool=Pool.LONG))

    async def delete_readings(self, low: int, high: int) -> None:
        """Delete the last readings of the windows in [low, high], which have been merged."""
        if (kept := self.reads.last_readings) is not None:
            deletes = {(low, high): field_patterns(kept.table, "*")}
            await self._store(kept.table, RowDifferences([], deletes, np.empty(0, np.int64)))

    # --- writing ------------------------------------------------------------------------------------------------------

    async def _apply(self, differences: RowDifferences) -> int:
        """Store a slice's rows of the view. Return the time before which its own TTL may have rejected rows."""
        return await self._store(self.binding.table, differences)

    async def _apply_to_readings(self, table: Table, differences: RowDifferences) -> None:
        await self._store(table, differences)

    async def _store(self, table: Table, differences: RowDifferences) -> int:
        ignores_ttl = self.binding.has_pending_ttl
        stored_from = await store_differences(self._services, table, differences, ignores_ttl=ignores_ttl)
        self._counters["written"] += 0 if table.is_internal else sum(map(len, differences.tablets))
        return stored_from
