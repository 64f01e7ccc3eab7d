"""Computes some windows and groups of a materialized view, and stores the difference. Importing this loads Arrow."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from itertools import islice
from typing import NamedTuple

from iotdb_cluster.common.cutoffs import Cutoffs
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import INT64_MIN, MIB
from iotdb_cluster.coordinator.tables.steps import range_steps
from iotdb_cluster.coordinator.tables.view_binding import RollupBinding, bind_rollup
from iotdb_cluster.coordinator.views.open_windows import OpenWindows
from iotdb_cluster.coordinator.views.reads import RollupReads
from iotdb_cluster.coordinator.views.services import RefreshServices, RefreshSuperseded
from iotdb_cluster.coordinator.write.ttl import OutOfTtl
from iotdb_cluster.dialects.write_outcomes import most_severe
from iotdb_cluster.query.budget import MemoryAccount
from iotdb_cluster.runtime.tasks import gather_all
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.differences import RowDifferences, compare_rows, keep_expired_steps, keep_frozen_rows
from iotdb_cluster.table_sql.views.scopes import GroupScope

SLICE_BYTES, SLICE_MS = 48 * MIB, 5_000  # the targets for the rows that are computed together
SLOW_SLICE_MS = 4 * SLICE_MS  # a slice that fails after this time is probably too large
DELETES_RUNNING_MAX = 8  # concurrent deletes share their log syncs


class ReadTimeout(CallerError):
    """Raised if a slice times out before it has written anything, so that smaller slices can replace it at once.

    After a write has timed out, they must wait for the next claim. Only then is that write noticed if it arrives late.
    """


class SliceOutcome(NamedTuple):
    """The result of computing a slice. The windows before `valid_from` were frozen, and have been left alone."""

    valid_from: int
    has_rows: bool  # now or before
    load: float  # its memory or its time, relative to the targets


class SliceWriter:
    """Writes to a view for as long as its binding stays the same. Create it on a worker: that analyzes the query.

    `expired` are the view's stored cutoffs at the last confirmation. `busy_ms` adds up the time of its work.
    """

    def __init__(self, services: RefreshServices, binding: RollupBinding, counters: Counter[str]) -> None:
        self._node = services.node
        self._services = services
        self._counters = counters
        self.binding = binding
        self.reads = RollupReads(services.node, services.executor, services.queries, services.next_query_id, binding)
        self._plan = self.reads.plan
        self.windows = self._plan.windows
        self.expired = binding.rollup.expired
        self.open_windows = OpenWindows(services.node, services.states, self._plan, self.reads.labels)
        self.busy_ms = 0.0
        self._lock = services.slice_lock(binding.view.id)
        self._last_turn = self._lock.turns

    async def confirm_binding(self) -> None:
        """Raise unless this node still leads the meta group, and the view's definition and privileges are unchanged."""
        await self._node.meta.barrier(self._node.write_deadline())
        if not self._services.scheduler.is_active:
            raise RefreshSuperseded
        if (binding := bind_rollup(self._node.meta.state, self.binding.view)) != self.binding:
            raise RefreshSuperseded
        self.expired = binding.rollup.expired

    def _cutoffs(self) -> Cutoffs:
        """Return the times from which no window, and no row that it needs, had expired at the last confirmation."""
        node, now_ms = self._node, max(self._node.world.clock.wall_ms(), self.reads.latest_ms)
        hidden = self.binding.source_ttls.cutoffs(now_ms, node.settings.timestamp_precision)
        of_source = self.expired | hidden | Cutoffs.uniform(node.valid_from(now_ms, self.binding.source_ttl_ms))
        own = Cutoffs.uniform(node.valid_from(now_ms, self.binding.ttl_ms))
        return of_source.shifted(self.binding.rollup.lookback) | own

    def _step_cutoffs(self) -> Cutoffs:
        """Return the times before which a counter's missing reading counts as expired, and not as deleted."""
        return self._cutoffs()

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
            with closing(MemoryAccount(node.query_budget, node.settings)) as account:
                return await self._refresh(low, high, scope, account, recurs)

    async def _refresh(
        self, low: int, high: int, scope: GroupScope, account: MemoryAccount, recurs: bool
    ) -> SliceOutcome:
        node = self._node
        timer = node.deadline(SLICE_MS)
        settlement = self.open_windows.settlement(low, high, scope) if recurs else None
        try:
            computed = await self.reads.computed_rows(low, high, account, scope, settlement)
            if (stored := self.open_windows.take_written(low, high, scope)) is None:
                stored = await self.reads.stored_rows(low, high, account, scope)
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
        arguments = view, computed, stored, low, high, self.windows.length if is_linked else None, scope.is_all
        stored_from = await self._apply(await node.world.workers.run(compare_rows, *arguments, pool=Pool.LONG))
        if settlement is not None and max(cutoffs.latest, stored_from) <= low:
            self.open_windows.keep_written(low, high, scope, computed)
        self._counters["computed"] += sum(map(len, computed))
        return SliceOutcome(max(low, stored_from), bool(computed or stored), load)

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
