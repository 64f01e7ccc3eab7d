"""Divides the stale ranges of a materialized view into slices, by time. Importing this module loads Arrow."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from iotdb_cluster.cluster.replicas import NodeContext, confirm_databases
from iotdb_cluster.cluster.transport import Deadline, UnjudgedDevices
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.time_ranges import Intervals, subtract, unite
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.coordinator.views.changes import StaleRange, clipped
from iotdb_cluster.coordinator.views.health import time_text
from iotdb_cluster.coordinator.views.parts import SliceParts, SliceProgress, is_caused_by_rows
from iotdb_cluster.coordinator.views.rests import Rest
from iotdb_cluster.coordinator.views.slices import ReadTimeout, SliceWriter

PHASE_MS = 10_000  # of each refresh, for current windows, other new changes, the backlog, and windows that failed
FAILED_WINDOWS_MAX = 8  # per phase; those in which other groups succeed count only when they are retried
SLICE_SPAN_MS_MAX = 7 * DAY_MS
SLICE_GROWTH = 8  # also the factor by which a slice of few groups may exceed the longest span


@dataclass(slots=True)
class RefreshResult:
    """The outcome of one refresh. If it `is_complete`, it has attempted all changes that preceded it.

    `window_error` is the error of the first window that could not be computed for all of its groups.
    `current_busy_ms` is the time that it had worked when the current windows were done, or None if none had changed.
    `pause_ms` is the pause that an alert asks for before its next round. If it `has_present`, the alert has evaluated
    the newest rows, whatever its backlog. With a `rest`, it needs no further round until that ends.
    """

    is_complete: bool
    refreshed: Intervals = ()
    failed: Intervals = ()
    window_error: CallerError | None = None
    current_busy_ms: float | None = None
    pause_ms: float = 0
    has_present: bool = False
    unjudged: UnjudgedDevices | None = None
    rest: Rest | None = None

    def add_refreshed(self, low: int, high: int) -> None:
        if low <= high:
            self.refreshed = unite([self.refreshed, ((low, high),)])

    def add_failed(self, low: int, high: int, error: CallerError, precision: str) -> None:
        self.failed = unite([self.failed, ((low, high),)])
        text = f"the window that starts at {low} ({time_text(low, precision)}) cannot be computed: {error.message}"
        self.window_error = self.window_error or CallerError(error.code, text)


@dataclass(slots=True)
class _Phase:
    deadline: Deadline
    result: RefreshResult
    is_retry: bool
    failures: int = 0


class RangeRefresher:
    """Refreshes ranges of a view in slices, whose length adapts to the time and memory that they take."""

    def __init__(self, node: NodeContext, writer: SliceWriter) -> None:
        self._node = node
        self._writer = writer
        self._windows = writer.windows
        self._span = writer.windows.length  # the length of the next slice of all groups
        self._span_max = from_ms(SLICE_SPAN_MS_MAX, node.settings.timestamp_precision)
        self.parts = SliceParts(node, writer)

    async def refresh(self, stale: Sequence[StaleRange], result: RefreshResult, *, is_retry: bool = False) -> bool:
        """Refresh what `result` lacks of some ranges, the shortest range first. Return False if time ran out."""
        unfrozen = ((self._writer.first_unfrozen(), INT64_MAX),)
        ranges = clipped(stale, subtract(unfrozen, unite([result.refreshed, result.failed])))
        if not ranges:
            return True
        binding = self._writer.binding
        databases = (*binding.databases, binding.storage_id)
        extent = min(item.low for item in ranges), max(item.high for item in ranges)
        await confirm_databases(self._node, databases, *extent)
        for bound, joined in zip(binding.joined, self._writer.reads.plan.joined, strict=True):
            await confirm_databases(self._node, [bound.database_id], *joined.read_range(*extent))

        phase = _Phase(self._node.deadline(PHASE_MS), result, is_retry)
        for item in sorted(ranges, key=lambda item: item.high - item.low):
            if phase.failures < FAILED_WINDOWS_MAX and not await self._refresh_range(item, phase):
                return False
        return True

    async def _refresh_range(self, stale: StaleRange, phase: _Phase) -> bool:
        share = await self.parts.share_of(stale.groups)
        span_max = int(self._span_max * min(SLICE_GROWTH, 1 / share))
        span = min(span_max, int(self._span / share))
        low = stale.low
        may_be_empty = True
        while low <= stale.high and phase.failures < FAILED_WINDOWS_MAX:
            if phase.deadline.passed:
                return False
            if may_be_empty and stale.high > self._slice_end(low, stale.high, span):
                low = await self._skip_empty(low, stale.high, phase.result)
            if low > stale.high:
                break

            progress = self.parts.slice_at(low, self._slice_end(low, stale.high, span), stale.groups)
            length = progress.high - progress.low + 1
            try:
                await self.parts.advance(progress, phase.deadline)
            except CallerError as error:
                span = max(1, (length - 1) // SLICE_GROWTH)
                self._span = max(1, int(span * share))
                if not (is_caused_by_rows(error) or isinstance(error, ReadTimeout)):
                    raise
                await self._writer.confirm_binding()
                if progress.is_one_window:
                    raise
                continue

            load = max(progress.load, 1 / SLICE_GROWTH)
            span = min(span_max, max(int(length / load), 1 if load > 1 else span))
            is_open = (progress.low, progress.high) in self._writer.open_windows.bounds  # unusually cheap
            if stale.groups.is_all and progress.load and not is_open:
                self._span = span
            self._record(progress, phase)
            if progress.has_work:
                return False
            may_be_empty = not progress.has_rows
            low = progress.high + 1
        return True

    def _record(self, progress: SliceProgress, phase: _Phase) -> None:
        if (error := progress.error) is not None:
            phase.failures += phase.is_retry or not progress.has_rows
            phase.result.add_failed(progress.low, progress.high, error, self._node.settings.timestamp_precision)
        elif not progress.has_work:
            phase.result.add_refreshed(progress.valid_from, progress.high)

    def _slice_end(self, low: int, last: int, span: int) -> int:
        """Return the end of the slice that starts at `low`. It avoids reading a small part of another partition."""
        end = low + span
        partition_start = end - end % self._node.partition_interval
        return self._windows.bounds(min(last, (partition_start if partition_start > low else end) - 1))[1]

    async def _skip_empty(self, low: int, last: int, result: RefreshResult) -> int:
        """Skip the windows in which neither the source nor the view has rows, and return the start of the next one."""
        time = await self._writer.reads.next_row_time(low, last)
        start = last + 1 if time is None else self._windows.bounds(time)[0]
        low = max(low, await self._writer.confirm_read())
        result.add_refreshed(low, start - 1)
        return max(low, start)
