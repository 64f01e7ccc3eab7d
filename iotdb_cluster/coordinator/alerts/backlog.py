"""Evaluates the changes of an alert's past in slices, for a limited time. Importing this module loads Arrow."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.time_ranges import Intervals, coarsen, intersect, subtract, unite
from iotdb_cluster.common.time_units import HOUR_MS
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.coordinator.alerts.permits import Permits
from iotdb_cluster.coordinator.alerts.search import DeviceSearch
from iotdb_cluster.coordinator.alerts.slices import SliceEvaluator
from iotdb_cluster.coordinator.alerts.sweep import Change
from iotdb_cluster.coordinator.jobs.scheduler import is_permanent
from iotdb_cluster.coordinator.read.remote_cursors import QueryInterrupted
from iotdb_cluster.coordinator.tables.view_binding import RefreshStopped
from iotdb_cluster.coordinator.views.changes import ViewChanges
from iotdb_cluster.coordinator.views.ranges import RefreshResult
from iotdb_cluster.coordinator.views.trackers import ViewClaim
from iotdb_cluster.data.changed_devices import DeviceChange
from iotdb_cluster.query.budget import is_over_budget
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.scopes import ALL_GROUPS, GroupScope, ViewLabels
from iotdb_cluster.tables.catalog import AlertRule

BACKLOG_MS = tunable(3_000, tests=(1,))  # of each round; then the present is evaluated
SLICE_MS = 1_000  # a slice that takes less is followed by a longer one
FIRST_SLICE_LENGTH_MS = tunable(6 * HOUR_MS, tests=(15_000,))
SLICE_GROWTH_MAX = tunable(8, tests=(2,))
EMPTY_LENGTHS_MAX = 64  # a longer time without rows is a slice of its own, or its reads would often be divided
SCOPED_RANGES_MAX = 32  # changes of some devices; beyond that, the closest share their queries


class _Backlog(NamedTuple):
    """A past time range to evaluate for the devices of some selectors, or for all if these are None."""

    low: int
    high: int
    selectors: set[str] | None
    is_new: bool


class PastWork(NamedTuple):
    """What one round has for the past. The `claimed` changes include those of attributes."""

    evaluator: SliceEvaluator
    rule: AlertRule
    claim: ViewClaim
    claimed: ViewChanges
    device_count: int
    result: RefreshResult


class BacklogRunner:
    """Works through the backlog of one alert. The length of its slices carries over from round to round."""

    def __init__(self, node: NodeContext, permits: Permits, search: DeviceSearch, labels: ViewLabels) -> None:
        self._node = node
        self._permits = permits
        self._search = search
        self._labels = labels
        self._slice_length = from_ms(FIRST_SLICE_LENGTH_MS, node.settings.timestamp_precision)

    async def run(self, work: PastWork, low: int, high: int) -> bool:
        """Evaluate the changes in [low, high]: the new ones, and then the others. Return whether none is left."""
        run, left_ms = partial(self._node.world.workers.run, pool=Pool.LONG), float(BACKLOG_MS)
        is_done = True
        for is_new, changed in ((True, work.claim.new_changes), (False, work.claimed)):
            within = subtract(((low, high),), unite([work.result.refreshed, work.result.failed]))
            if not (backlogs := await run(backlogs_of, changed, work.claimed.by_device, within, is_new)):
                continue
            async with self._permits.for_past(is_new=is_new) as is_held:
                if not is_held:
                    return False
                deadline = self._node.deadline(left_ms)
                is_done &= await self._evaluate(work, backlogs, deadline)
                left_ms = deadline.left_ms
        return is_done

    async def _evaluate(self, work: PastWork, backlogs: Sequence[_Backlog], deadline: Deadline) -> bool:
        """Evaluate slices until a deadline, and return whether none is left.

        The first slice is evaluated even after the deadline. So is the first one of all devices, or a steady flow of
        late rows would keep a fill from ever ending.
        """
        result, is_done = work.result, True
        guaranteed = [backlogs[0], next((backlog for backlog in backlogs if backlog.selectors is None), None)]
        for backlog in backlogs:
            low = backlog.low
            while low <= backlog.high:
                if deadline.passed and not (low == backlog.low and backlog in guaranteed):
                    is_done = False
                    break
                try:
                    high = await self._evaluate_slice(work, backlog._replace(low=low))
                except CallerError as error:
                    if not is_permanent(error) or isinstance(error, RefreshStopped):
                        raise
                    result.add_failed(low, backlog.high, error, self._node.settings.timestamp_precision)
                    break
                done = subtract(((low, high),), () if backlog.selectors is None else work.claimed.common)
                result.refreshed = unite([result.refreshed, done])
                low = high + 1
        return is_done

    async def _evaluate_slice(self, work: PastWork, backlog: _Backlog) -> int:
        """Evaluate the beginning of a backlog, and return the last time of that slice.

        A slice ends early if it has many rows or spans. A slow one is not shortened, because most of its cost may be
        fixed, or come from other work on the machine.
        """
        node, scope, device_count = self._node, ALL_GROUPS, work.device_count
        if backlog.selectors is not None:
            scope = GroupScope(await node.world.workers.run(self._labels.groups, backlog.selectors, pool=Pool.LONG))
            device_count = min(device_count, self._labels.guess_devices(backlog.selectors))
        # A shorter slice would mostly repeat the look-back of the previous one.
        length = max(work.rule.delay, min(self._search.longest_slice(device_count), self._slice_length))
        low, high = backlog.low, backlog.high
        first = await self._search.first_row_time(scope, low, high) if high - low >= length else low
        if first is not None and first - low > EMPTY_LENGTHS_MAX * length:
            high, first = first - 1, None
        elif first is not None:
            high = min(high, first + length - 1)
        change = Change(low, high, bool(intersect([work.claim.removals, ((low, high),)])))
        is_history, timer = not (backlog.is_new or work.rule.is_filled), node.deadline(SLICE_MS)
        if is_history:
            change = change._replace(filled_until=min(backlog.high, work.rule.defined_at - 1))
        try:
            reached = await work.evaluator.evaluate_past(change, scope, device_count, is_history=is_history)
        except CallerError as error:
            if is_over_budget(error) or isinstance(error, QueryInterrupted):
                self._slice_length = max(1, length // 2)
            raise
        if first is not None and first <= reached < high:
            self._slice_length = reached + 1 - first
        elif first is not None and reached == high < backlog.high and not timer.passed:
            self._slice_length = int(length * min(SLICE_GROWTH_MAX, SLICE_MS / max(timer.elapsed_ms, 1)))
        return reached


def backlogs_of(
    changed: ViewChanges, claimed: Sequence[DeviceChange], within: Intervals, is_new: bool
) -> list[_Backlog]:
    """Return ranges that cover some changes. Each has the devices of all `claimed` changes at its times."""
    scoped = intersect([subtract(changed.times, changed.common), within])
    backlogs = []
    for low, high in coarsen(scoped, SCOPED_RANGES_MAX):
        causes = (change for change in (*changed.by_device, *claimed) if intersect([change.times, ((low, high),)]))
        backlogs.append(_Backlog(low, high, set[str]().union(*(change.selectors for change in causes)), is_new))
    common = [_Backlog(low, high, None, is_new) for low, high in intersect([changed.common, within])]
    # A range that continues a common one waits for it. Otherwise each slice would leave a small gap in the changes of
    # its devices, and a tracker with too many ranges closes the smallest gaps again.
    continuations = {backlog.high + 1 for backlog in common}
    return sorted(backlogs + common, key=lambda backlog: backlog.low in continuations)
