"""Makes a query fail if a counter has a reading below 0 or above its rollover.

A refresh of a view only warns, so that one device cannot stop it for the others. That device's growth is NaN.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial

from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.expressions.calls import SqlAggregate, SqlAggregateFunction, SqlCall
from iotdb_cluster.table_sql.expressions.nodes import Or
from iotdb_cluster.table_sql.expressions.run_warnings import failure_if, warning_if
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql
from iotdb_cluster.table_sql.expressions.types import BOOLEAN
from iotdb_cluster.table_sql.expressions.values import SqlValue
from iotdb_cluster.table_sql.functions.aggregates.readings import (
    ANY_ROW,
    COUNTER_AGGREGATES,
    HAS_IMPOSSIBLE_STEP,
    IMPOSSIBLE_READING_ERROR,
    IMPOSSIBLE_READING_WARNING,
    NEGATIVE_READING_WARNING,
)
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.nodes import Aggregate, Compute, Filter, PlanNode, Select, Window
from iotdb_cluster.table_sql.plan.query import QueryPlan


def check_counter_ranges(workspace: Workspace, plan: QueryPlan) -> None:
    """Add the checks to a bound plan. They follow all nodes that the data groups can compute with the counter."""
    if not workspace.checks_readings:
        return
    notes = workspace.warnings
    _add_checks(workspace, plan, notes.negative_readings, (), partial(warning_if, text=NEGATIVE_READING_WARNING))
    if workspace.checks_resets:
        refusal = partial(failure_if, message=IMPOSSIBLE_READING_ERROR)
        _add_checks(workspace, plan, notes.impossible_readings, COUNTER_AGGREGATES, refusal)
    else:
        _add_checks(
            workspace, plan, notes.impossible_readings, (), partial(warning_if, text=IMPOSSIBLE_READING_WARNING)
        )


def _add_checks(
    workspace: Workspace,
    plan: QueryPlan,
    tests: Mapping[str, Sequence[Sql]],
    aggregates: Collection[str],
    condition_of: Callable[[Sql], Sql],
) -> None:
    """Add a condition for the `tests` of some columns, and for impossible steps in the named aggregates."""
    if not (tests or aggregates):
        return
    nodes = plan.bottom_up()
    parents = {child: node for node in nodes for child in node.inputs()} if tests else {}
    checks: dict[PlanNode, list[Sql]] = {}
    for node in nodes:
        if tests and (own := [test for name in node.new_columns() for test in tests.get(name, ())]):
            checked, test = _carry_up(workspace, parents, node, Or(list(dict.fromkeys(own))))
            checks.setdefault(checked, []).append(test)
        if isinstance(node, Aggregate):
            for call in [each.call for each in node.calls if each.function.name in aggregates]:
                test = _add_aggregate(workspace, node, HAS_IMPOSSIBLE_STEP, replace(call, values=call.values[:2]))
                checks.setdefault(node, []).append(test)

    def with_check(node: PlanNode) -> PlanNode:
        if node not in checks:
            return node
        return Filter(node, [Condition(condition_of(Or(checks[node])))])

    if checks:
        plan.replace_nodes(with_check)


def _carry_up(
    workspace: Workspace, parents: Mapping[PlanNode, PlanNode], source: PlanNode, test: Sql
) -> tuple[PlanNode, Sql]:
    """Return the aggregation of a node's rows or else their last filter, and a test of those rows in its columns."""
    path: Sequence[PlanNode] = [source, *_row_by_row(parents, source)]
    grouping = parents.get(path[-1])
    if not isinstance(grouping, Aggregate):
        last = max((index for index, node in enumerate(path) if isinstance(node, Filter)), default=0)
        path = path[: last + 1]
    for node in path:
        if isinstance(node, Select):
            name = workspace.names.new()
            node.outputs[name] = SqlValue(test, BOOLEAN, is_column=bool(test.name))
            test = ColumnRef(name)
    if not isinstance(grouping, Aggregate):
        return path[-1], test
    call = SqlCall([SqlValue(test, BOOLEAN, is_column=bool(test.name))], workspace.calendar)
    return grouping, _add_aggregate(workspace, grouping, ANY_ROW, call)


def _row_by_row(parents: Mapping[PlanNode, PlanNode], node: PlanNode) -> Iterator[PlanNode]:
    """Yield the nodes above one, as long as they only filter its rows or compute columns."""
    parent = parents.get(node)
    while isinstance(parent, Filter | Compute | Window) or (isinstance(parent, Select) and not parent.operations()):
        yield parent
        parent = parents.get(parent)


def _add_aggregate(workspace: Workspace, node: Aggregate, function: SqlAggregateFunction, call: SqlCall) -> Sql:
    """Add a boolean aggregate to a node, and return its column."""
    sql = function.translate(replace(call, values=function.check_arguments(call.values))).sql
    column = workspace.new_column(BOOLEAN)
    node.calls = [*node.calls, SqlAggregate(call, sql, column, None, function)]
    node.columns[column.name] = sql
    return column.sql
