"""The rule that lets the data groups compute counters and short windows in the stored order."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TypeAlias

from iotdb_cluster.table_sql.expressions.calls import SqlAggregate
from iotdb_cluster.table_sql.expressions.neighbor_rows import NeedsSortError
from iotdb_cluster.table_sql.expressions.temporal.keys import TimeKeys
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.variables import assume
from iotdb_cluster.table_sql.optimize.neighbor_columns import CallNeighbors, NeighborScan
from iotdb_cluster.table_sql.optimize.reductions import push_rewritten
from iotdb_cluster.table_sql.plan.nodes import (
    Aggregate,
    AggregateStep,
    Compute,
    Filter,
    PlanNode,
    Select,
    TableRead,
    Window,
)
from iotdb_cluster.table_sql.plan.query import Probe, QueryPlan
from iotdb_cluster.table_sql.plan.scans import AllRows, ScanPlan
from iotdb_cluster.table_sql.plan.table_rows import TableRows

CHAIN_NODES_MAX = 16
_RowNode: TypeAlias = Compute | Filter | Select | Window


def push_neighbors(plan: QueryPlan) -> None:
    """Move functions of a few neighboring rows into a fragment, with the aggregation or the filter above them."""
    for node in plan.top_down():
        with suppress(NeedsSortError):  # nothing has been changed
            if isinstance(node, Aggregate) and node.step is AggregateStep.ALL:
                _push_aggregate(plan, node)
            elif isinstance(node, Filter) and node.conditions:
                _push_filter(plan, node)


def _push_aggregate(plan: QueryPlan, node: Aggregate) -> None:
    source = _inline_chain(plan, node)
    calls = [_inline_call(plan, source, node, call) for call in node.calls]
    key_sql = {name: source.inline(sql) for name, sql in node.key_sql.items()}
    push_rewritten(plan, node, TableRows(source.scan, ()), key_sql, calls)
    if node.step is AggregateStep.MERGE:
        _drop_probes_below(plan, node, source.scan)


def _push_filter(plan: QueryPlan, node: Filter) -> None:
    source = _inline_chain(plan, node)
    node.input = Compute(TableRead(source.scan), source.definitions)
    node.conditions = []
    _drop_probes_below(plan, node, source.scan)
    for name in source.definitions.keys() - plan.columns_read_above(node):
        del source.definitions[name]


def _probes_below(plan: QueryPlan, top: PlanNode, scan: ScanPlan) -> list[Probe]:
    """Return the probes that read the rows of a scan before they reach a node. A pushed scan no longer has those."""
    return [
        probe
        for probe, query in plan.probes.items()
        if scan.name in probe.inputs and top not in plan.subqueries.walk(query)
    ]


def _drop_probes_below(plan: QueryPlan, top: PlanNode, scan: ScanPlan) -> None:
    for probe in _probes_below(plan, top, scan):
        del plan.probes[probe]


def _inline_chain(plan: QueryPlan, top: Aggregate | Filter) -> NeighborScan:
    """Merge the operators from a node down to its table into one scan. They must include a window, or feed readings."""
    has_readings = isinstance(top, Aggregate) and any(call.function.is_per_device for call in top.calls)
    node = top.input if isinstance(top, Aggregate) else top
    chain: list[_RowNode] = []
    while isinstance(node, Compute | Filter | Window) or (isinstance(node, Select) and not node.operations()):
        chain.append(node)
        node = node.input
    if len(chain) > CHAIN_NODES_MAX or not (has_readings or any(isinstance(each, Window) for each in chain)):
        raise NeedsSortError
    if not isinstance(node, TableRead) or not isinstance(node.scan.form, AllRows):
        raise NeedsSortError
    if node.scan.name in plan.fallbacks.unreduced:
        raise NeedsSortError
    is_looked_up = any(probe.finds_nearest and probe.target == node.scan.name for probe in plan.probes)
    if is_looked_up or any(probe.is_exact or probe.finds_nearest for probe in _probes_below(plan, top, node.scan)):
        raise NeedsSortError
    source = NeighborScan(node.scan, plan.names)
    for step in reversed(chain):
        if isinstance(step, Filter):
            conditions = source.scan.filters if source.neighbors.columns else source.neighbors.filters
            conditions += [replace(condition, sql=source.inline(condition.sql)) for condition in step.conditions]
        elif isinstance(step, Select):
            source.definitions |= {name: source.inline(value.sql) for name, value in step.outputs.items()}
        elif isinstance(step, Compute):
            source.definitions |= {name: source.inline(sql) for name, sql in step.columns.items()}
        else:
            _inline_window(source, step)
    return source


def _inline_window(source: NeighborScan, node: Window) -> None:
    for name, column in node.columns.items():
        if column.from_neighbors is None:
            raise NeedsSortError
        source.partition_by([key.sql for key in column.partition])
        sql = column.from_neighbors(CallNeighbors(source, column.order, column.frame))
        source.definitions[name] = source.inline(sql)


def _inline_call(plan: QueryPlan, source: NeighborScan, node: Aggregate, aggregate: SqlAggregate) -> SqlAggregate:
    function = aggregate.function
    call = aggregate.call
    values = list(map(source.inline_value, call.values))
    call = replace(call, values=values, filter=source.inline(call.filter), order=source.inline(call.order))
    if not function.is_per_device:
        pick = aggregate.pick and aggregate.pick.rewritten(source.inline)
        return replace(aggregate, call=call, sql=source.inline(aggregate.sql), pick=pick)
    source.partition_by(call.device)
    call = replace(call, neighbors=CallNeighbors(source, periods=_periods(plan.time_keys, source, node)))
    sql = function.translate(replace(call, values=function.check_arguments(values))).sql
    return replace(aggregate, call=call, sql=sql)


def _periods(time_keys: TimeKeys, source: NeighborScan, node: Aggregate) -> Sequence[Sql]:
    """Return the group keys that vary within a device. Each group must be one stretch of the device's rows."""
    periods = []
    for name, key in node.keys.items():
        if not source.scan.is_per_device(sql := source.inline(node.key_sql[name])):
            bins = (time_keys.steps if key.sql in time_keys.dates else time_keys.bins).get(key.sql)
            if (period := time_keys.named_periods.get(key.sql)) is not None:
                bins = period.bins
                sql = source.inline(period.number)
            if bins is None or not source.is_time(bins.source) or node.has_subtotals:
                raise NeedsSortError
            if assume(bins.may_recur, source.scan.late("low"), source.scan.late("high")):
                raise NeedsSortError
            periods.append(sql)
    return periods
