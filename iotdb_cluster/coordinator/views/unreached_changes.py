"""Decides which frozen windows of a view a change of a joined table would have altered. Importing this loads Arrow."""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce
from operator import or_
from typing import NamedTuple

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.time_ranges import Intervals, intersect, subtract, unite
from iotdb_cluster.coordinator.views.health import current_time
from iotdb_cluster.coordinator.views.reads import RollupReads
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.table_sql.views.scopes import EVERYTHING, LabelChoice

SEARCHES_MAX = 16  # of one claim; with more changes in frozen windows, they are searched for together


class JoinedChange(NamedTuple):
    """A change that affects some `devices` of a view's first table. If it `is_new`, they had no fact at these times."""

    times: Intervals
    devices: LabelChoice
    is_new: bool = False


def _united(changes: Sequence[JoinedChange]) -> list[JoinedChange]:
    kinds = ([change for change in changes if change.is_new is is_new] for is_new in (False, True))
    return [
        JoinedChange(unite([item.times for item in kind]), reduce(or_, (item.devices for item in kind)), kind[0].is_new)
        for kind in filter(None, kinds)
    ]


async def unreached_times(
    node: NodeContext, reads: RollupReads, changes: Sequence[JoinedChange], unfrozen: Intervals
) -> Intervals:
    """Return the frozen times at which the view has rows that these changes affect, or may lack rows.

    The source's rows of those times are usually gone, so a device counts as too new for them if all its rows are in
    the newer half of the unfrozen past. Otherwise the registration of each new device would be reported as a gap.
    """
    frozen = [change._replace(times=times) for change in changes if (times := subtract(change.times, unfrozen))]
    if len(frozen) > SEARCHES_MAX:
        frozen = await node.world.workers.run(_united, frozen, pool=Pool.LONG)
    middle = max(unfrozen[0][0], (unfrozen[0][0] + current_time(node)) // 2)
    found = []
    for times, devices, is_new in frozen:
        groups = await node.world.workers.run(reads.labels.groups_of, devices, pool=Pool.LONG)
        extent = () if is_new and groups.is_all else await _stored_windows(node, reads, times, groups)
        may_lack_rows = reads.plan.omits_rows or not extent
        if may_lack_rows and await reads.has_source_rows(INT64_MIN, middle, devices):
            extent = await _source_history(node, reads, times, unfrozen[0][0])
        found.append(intersect([times, extent]))
    return unite(found)


async def _source_history(node: NodeContext, reads: RollupReads, times: Intervals, frozen_end: int) -> Intervals:
    """Return the frozen windows in which the first table may have had rows."""
    if not reads.plan.omits_rows:
        return await _stored_windows(node, reads, times, EVERYTHING)

    # The view's rows do not show when those of the source began, but only whether any have reached a frozen window.
    _, last = await node.world.workers.run(reads.plan.windows.bounds, frozen_end, pool=Pool.LONG)
    has_begun = await reads.has_source_rows(INT64_MIN, last, EVERYTHING)
    return times if has_begun or await reads.stored_extent(INT64_MIN, frozen_end - 1) else ()


async def _stored_windows(node: NodeContext, reads: RollupReads, times: Intervals, groups: LabelChoice) -> Intervals:
    """Return the windows from the first to the last row that some groups have in the windows of these times."""

    async def covering(ranges: Intervals) -> Intervals:
        return await node.world.workers.run(reads.plan.windows.covering, ranges, pool=Pool.LONG)

    hull = await covering(((times[0][0], times[-1][1]),))
    return await covering(await reads.stored_extent(*hull[0], groups)) if hull else ()
