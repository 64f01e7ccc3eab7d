"""Makes a query fail if the readings of a counter do not tell its growth, and names the device and the time.

A refresh of a view only warns, so that one device cannot stop it for the others. That device's growth is NaN.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.expressions.calls import SqlAggregate, SqlAggregateFunction, SqlCall
from iotdb_cluster.table_sql.expressions.run_warnings import failure_unless_null, warning_if
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql, joined
from iotdb_cluster.table_sql.expressions.types import MICRO_TIMESTAMP, STRING
from iotdb_cluster.table_sql.expressions.values import SqlValue
from iotdb_cluster.table_sql.functions.aggregates.readings import (
    COUNTER_AGGREGATES,
    IMPOSSIBLE_PLACE,
    IMPOSSIBLE_READING_ERROR,
    IMPOSSIBLE_READING_WARNING,
    LEAST_PLACE,
)
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.nodes import Aggregate, Compute, Filter, PlanNode, Select, Window
from iotdb_cluster.table_sql.plan.query import QueryPlan

TAGS_CHARS_MAX = 200  # that an error quotes
_YEAR_9000_S = 221_845_392_000


def check_counter_ranges(workspace: Workspace, plan: QueryPlan) -> None:
    """Add the checks to a bound plan. They follow all nodes that the data groups can compute with the counter."""
    if not workspace.checks_readings:
        return
    tests = workspace.warnings.impossible_readings
    aggregates = COUNTER_AGGREGATES if workspace.checks_resets else ()
    if not (tests or aggregates):
        return
    nodes = plan.bottom_up()
    parents = {child: node for node in nodes for child in node.inputs()} if tests else {}
    places: dict[PlanNode, list[Sql]] = {}
    for node in nodes:
        if tests and (own := [test for name in node.new_columns() for test in tests.get(name, ())]):
            found = (Sql("CASE WHEN {} THEN {} END", test.sql, _place(workspace, test.call)) for test in own)
            checked, place = _carry_up(workspace, parents, node, _first_of(found))
            places.setdefault(checked, []).append(place)
        if isinstance(node, Aggregate):
            for call in [each.call for each in node.calls if each.function.name in aggregates]:
                values = [*call.values[:2], SqlValue(_place(workspace, call), STRING)]
                place = _add_aggregate(workspace, node, IMPOSSIBLE_PLACE, replace(call, values=values))
                places.setdefault(node, []).append(place)

    def with_check(node: PlanNode) -> PlanNode:
        if node not in places:
            return node
        place = _first_of(places[node])
        if workspace.checks_resets:
            return Filter(node, [Condition(failure_unless_null(place, "a counter ", IMPOSSIBLE_READING_ERROR))])
        return Filter(node, [Condition(warning_if(Sql("{} IS NOT NULL", place), IMPOSSIBLE_READING_WARNING))])

    if places:
        plan.replace_nodes(with_check)


def _first_of(places: Iterable[Sql]) -> Sql:
    return Sql("(coalesce({}))", joined(dict.fromkeys(places)))


def _place(workspace: Workspace, call: SqlCall) -> Sql:
    """Return SQL for the words that name the device and time of a row. The call starts with x and the time.

    They are empty if the statement reads a saved query, whose reader may be allowed to know neither.
    """
    if workspace.statement.views or not workspace.checks_resets:
        return Sql("('')")
    time = call.values[1]
    per_second = PER_SECOND["us"] if time.type is MICRO_TIMESTAMP else call.calendar.per_second
    date = f"strftime(epoch_ms(CAST({{t}} // {per_second // 1_000} AS BIGINT)), '%Y-%m-%dT%H:%M:%S.%gZ')"
    has_date = f"{{t}} // {per_second} BETWEEN 0 AND {_YEAR_9000_S}"
    moment = Sql(f"CASE WHEN {has_date} THEN {date} ELSE CAST({{t}} AS VARCHAR) END", time)
    if not call.device:
        return Sql("(concat('at ', {}, ' '))", moment)
    tags = joined(Sql("coalesce(CAST({} AS VARCHAR), 'null')", key) for key in call.device)
    return Sql(
        f"(concat('of the device (', left(concat_ws(', ', {{}}), {TAGS_CHARS_MAX}), ') at ', {{}}, ' '))", tags, moment
    )


def _carry_up(
    workspace: Workspace, parents: Mapping[PlanNode, PlanNode], source: PlanNode, place: Sql
) -> tuple[PlanNode, Sql]:
    """Return the aggregation of a node's rows or else their last filter, and the place in terms of its columns."""
    path: Sequence[PlanNode] = [source, *_row_by_row(parents, source)]
    grouping = parents.get(path[-1])
    if not isinstance(grouping, Aggregate):
        last = max((index for index, node in enumerate(path) if isinstance(node, Filter)), default=0)
        path = path[: last + 1]
    for node in path:
        if isinstance(node, Select):
            name = workspace.names.new()
            node.outputs[name] = SqlValue(place, STRING, is_column=bool(place.name))
            place = ColumnRef(name)
    if not isinstance(grouping, Aggregate):
        return path[-1], place
    call = SqlCall([SqlValue(place, STRING, is_column=bool(place.name))], workspace.calendar)
    return grouping, _add_aggregate(workspace, grouping, LEAST_PLACE, call)


def _row_by_row(parents: Mapping[PlanNode, PlanNode], node: PlanNode) -> Iterator[PlanNode]:
    """Yield the nodes above one, as long as they only filter its rows or compute columns."""
    parent = parents.get(node)
    while isinstance(parent, Filter | Compute | Window) or (isinstance(parent, Select) and not parent.operations()):
        yield parent
        parent = parents.get(parent)


def _add_aggregate(workspace: Workspace, node: Aggregate, function: SqlAggregateFunction, call: SqlCall) -> Sql:
    """Add an aggregate of places to a node, and return its column."""
    sql = function.translate(replace(call, values=function.check_arguments(call.values))).sql
    column = workspace.new_column(STRING)
    node.calls = [*node.calls, SqlAggregate(call, sql, column, None, function)]
    node.columns[column.name] = sql
    return column.sql
