"""Completes the scans of HOLD from the query above them: its fields, and its conditions on times.

Both decide where spans are cut, so this is a part of binding, and not a rule that could be left out.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from operator import itemgetter, sub

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.time_ranges import Intervals
from iotdb_cluster.table_sql.bind.hold.bounds import SpanBounds, span_bounds
from iotdb_cluster.table_sql.bind.hold.readers import SpanReaders
from iotdb_cluster.table_sql.bind.hold.warnings import HeldScan, warn_about_spans
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.expressions.range_tests import RangeTests, boundary_times, carried, satisfying_times
from iotdb_cluster.table_sql.expressions.temporal.bins import Bins
from iotdb_cluster.table_sql.expressions.tree import ColumnRef
from iotdb_cluster.table_sql.expressions.variables import Late, assume, derive
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.held_spans import HeldSpans, SpanPart, window_around
from iotdb_cluster.table_sql.plan.nodes import Filter, Join, PlanNode, TableRead, defined_columns
from iotdb_cluster.table_sql.plan.passages import reached_nodes, tested_inputs
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.scans import ScanPlan

_TIME_PARTS = (SpanPart.START, SpanPart.WINDOW_START, SpanPart.WINDOW_END)


def complete_held_scans(workspace: Workspace, plan: QueryPlan) -> None:
    """Give each scan of HOLD its tracks and its time range, and drop the conditions that the range replaces."""
    conditions: dict[ScanPlan, list[Condition]] = {scan: [] for scan in plan.scans()}
    for node in plan.top_down():
        for tested, condition in tested_inputs(node):
            for scan, arrived in _reached_scans(tested, condition):
                conditions[scan].append(arrived)

    used = plan.used_columns()
    nodes = plan.bottom_up()
    held = []
    for scan, own in conditions.items():
        if isinstance(form := scan.form, HeldSpans):
            tracks = (track for name, (_, track) in form.columns.items() if track and name in used)
            form.tracks = tuple(dict.fromkeys(tracks))
            _select_times(scan, form, own)
            readers = SpanReaders(workspace, nodes, form, own)
            bounds = SpanBounds() if form.is_sampled else span_bounds(workspace, readers)
            _cut_at_bounds(scan, form, own, bounds)
            # Spans end at now, but that instant has a value.
            scan.narrow(INT64_MIN, plan.now if form.is_sampled else derive(sub, plan.now, 1))
            held.append(HeldScan(readers, bounds.effects))
    warn_about_spans(workspace, held)
    plan.replace_nodes(_without_applied_conditions)


def _reached_scans(node: PlanNode, condition: Condition) -> Iterator[tuple[ScanPlan, Condition]]:
    """Yield the scans that a condition reaches, also through an outer join whose unmatched rows it discards."""
    for below, arrived in reached_nodes(node, condition):
        if isinstance(below, TableRead):
            yield below.scan, arrived
        elif isinstance(below, Join):
            for side, is_padded in ((below.left, below.kind.keeps_right), (below.right, below.kind.keeps_left)):
                if is_padded and not arrived.present_columns.isdisjoint(defined_columns(side)):
                    yield from _reached_scans(side, arrived)


def _select_times(scan: ScanPlan, form: HeldSpans, conditions: list[Condition]) -> None:
    for part in _TIME_PARTS:
        name = form.name_of(part)
        ranges = [condition.facts.ranges[name] for condition in conditions if name in condition.facts.ranges]
        if tests := _tests_of(name, conditions):
            times = satisfying_times(tests, INT64_MIN, INT64_MAX, form.per_second)
            ranges.append(derive(_extent, times))
            if part is SpanPart.START:
                scan.cuts = boundary_times(tests)
                form.is_sampled = assume(_are_instants, times)
        for bounds in ranges:
            if part is SpanPart.START:
                form.is_sampled |= assume(lambda pair: _are_instants((pair,)), bounds)
            covered: Late[tuple[int, int]] = derive(_covered_times, form.bins, part, bounds)
            scan.narrow(derive(itemgetter(0), covered), derive(itemgetter(1), covered))


def _cut_at_bounds(scan: ScanPlan, form: HeldSpans, conditions: list[Condition], bounds: SpanBounds) -> None:
    form.window_cuts = tuple(dict.fromkeys(bounds.in_windows))
    if bounds.constants:
        times = scan.late("cuts"), boundary_times(tuple(bounds.constants))
        scan.cuts = derive(_times_within, scan.late("low"), scan.late("high"), *times)
    form.is_sampled |= any(bounds.selects_instants(each.node) for each in conditions if each.node and each.is_whole)


def _times_within(low: int, high: int, *lists: Sequence[int]) -> list[int]:
    return sorted({time for times in lists for time in times if low < time <= high})


def _tests_of(name: str, conditions: list[Condition]) -> RangeTests:
    """Return the tests of a column with constants, except those that are exactly a range."""
    tests = tuple(test for each in conditions if not each.facts.exact for test in each.facts.range_tests)
    return carried(tests, {name: ColumnRef(name)}.get) if name else ()


def _extent(times: Intervals) -> tuple[int, int]:
    return (times[0][0], times[-1][1]) if times else (1, 0)


def _are_instants(times: Intervals) -> bool:
    return all(low == high for low, high in times)


def _covered_times(bins: Bins | None, part: SpanPart, bounds: tuple[int, int]) -> tuple[int, int]:
    """Return the inclusive range of the spans whose start, or whose window's start or end, is within the bounds."""
    low, high = bounds
    if bins is None or part is SpanPart.START or low > high:
        return bounds
    side = 1 if part is SpanPart.WINDOW_START else 0
    return (
        low if low == INT64_MIN else window_around(bins, low - 1)[side],
        high if high == INT64_MAX else window_around(bins, high)[side] - 1,
    )


def _without_applied_conditions(node: PlanNode) -> PlanNode:
    if not (isinstance(node, Filter) and isinstance(node.input, TableRead)):
        return node
    if not isinstance(form := node.input.scan.form, HeldSpans):
        return node
    times = set(map(form.name_of, _TIME_PARTS))
    node.conditions = [
        condition
        for condition in node.conditions
        if not condition.facts.exact or condition.facts.choices or not times.issuperset(condition.facts.ranges)
    ]
    return node if node.conditions else node.input
