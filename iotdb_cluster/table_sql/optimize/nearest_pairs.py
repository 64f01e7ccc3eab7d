"""The rule for queries that pair other rows with a table's history, but keep only the newest or oldest pairs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.table_sql.expressions.ordering import OrderTerm
from iotdb_cluster.table_sql.expressions.tree import ColumnRef
from iotdb_cluster.table_sql.optimize.rankings import highest_ranks
from iotdb_cluster.table_sql.optimize.states import ends_read
from iotdb_cluster.table_sql.optimize.unions import Branch, branches
from iotdb_cluster.table_sql.plan.nodes import (
    Aggregate,
    AggregateStep,
    Filter,
    Join,
    PlanNode,
    Select,
    TableRead,
    UnaryNode,
    Window,
    defined_columns,
)
from iotdb_cluster.table_sql.plan.passages import matched_sides, source_column
from iotdb_cluster.table_sql.plan.query import Lookup, QueryPlan
from iotdb_cluster.table_sql.plan.scans import ROWS_EACH_MAX, AllRows, EndRows, NearestRows
from iotdb_cluster.table_sql.plan.table_rows import FilteredScan, first_varying_key, joined_parts, table_rows
from iotdb_cluster.tables.catalog import Category, TableColumn

_COMPUTED = TableColumn("", ClientType.STRING, Category.FIELD)


class _Choice(NamedTuple):
    """The rows that matter among those of a device with the same partner: the `newest` or oldest few.

    So does, for each of the `fields`, the nearest row in which that is not null.
    """

    newest: bool
    rows: int
    fields: frozenset[str] = frozenset()


def read_nearest_pairs(plan: QueryPlan) -> None:
    """Look up the nearest rows of a joined table instead of its history, if the query keeps only the newest matches.

    A LIMIT, a low rank or an aggregate such as `max(time)` discards the other matches. It then suffices to read each
    device's last rows, or its last before the time of each row on the other side. The same holds for the oldest
    matches, and for the tables of a union.

    One reading is looked up for each alarm:

        SELECT code, max(r.time) FROM alarms a JOIN readings r ON r.meter = a.meter AND r.time < a.time GROUP BY code
    """
    ranks = highest_ranks(plan)
    for node in plan.top_down():
        if not isinstance(node, Aggregate | Select | Window):
            continue
        if isinstance(node.input, Filter | Join):
            _reduce_joined_tables(plan, node, ranks)
        elif isinstance(node, Aggregate) or node in ranks:
            columns = {name: ColumnRef(name) for sql in node.expressions() for name in sql.columns}
            for branch in branches(node.input, columns):
                if branch.node is not node.input:
                    _reduce_branch(plan, node, ranks, branch)


def _reduce_joined_tables(plan: QueryPlan, node: UnaryNode, ranks: Mapping[Window, int]) -> None:
    parts = list(joined_parts(node.input))
    scans = (part.scan for part in parts if isinstance(part, TableRead) and isinstance(part.scan.form, AllRows))
    for scan in scans:
        rows = FilteredScan(scan, (), frozenset(defined_columns(node.input) - scan.columns.keys()))
        choice = _choice(plan, node, ranks, rows)
        if choice is None or len(choice.fields) > 1 or choice.rows > ROWS_EACH_MAX:
            continue
        if (symbols := _time_comparisons(plan, parts, rows)) is None or "=" in symbols:
            continue
        # A bound on the far side removes the nearest rows last.
        near_bounds = sum(symbol[0] == ("<" if choice.newest else ">") for symbol in symbols)
        if near_bounds == 1:
            plan.lookups[scan, choice.newest] = Lookup(choice.rows, min(choice.fields, default=""))
        elif not (near_bounds or choice.fields or scan.filters):
            scan.form = _end_rows(plan, choice)


def _reduce_branch(plan: QueryPlan, node: UnaryNode, ranks: Mapping[Window, int], branch: Branch) -> None:
    """Reduce a table whose rows reach a node through subqueries and unions."""
    rows = table_rows(branch.node)
    if rows is None or not isinstance(rows.scan.form, AllRows) or not rows.keeps_whole_devices:
        return
    scan = rows.scan
    # The node's expressions see a table with other names, in which a computed column counts as a field.
    per_device = frozenset(name for name, sql in branch.definitions.items() if scan.is_per_device(sql))
    columns = {
        name: scan.columns.get(sql.name, _COMPUTED)
        for name, sql in branch.definitions.items()
        if name not in per_device
    }
    renamed = scan.changed(columns=columns)
    if not any(map(renamed.is_time, columns)):
        return
    choice = _choice(plan, node, ranks, FilteredScan(renamed, (), per_device))
    if choice is None or choice.rows > ROWS_EACH_MAX or (choice.fields and _COMPUTED in columns.values()):
        return
    scan.form = _end_rows(plan, choice)


def _choice(plan: QueryPlan, node: UnaryNode, ranks: Mapping[Window, int], rows: FilteredScan) -> _Choice | None:
    """Return the rows of a table that decide a node's result, or None if all may."""
    if isinstance(node, Aggregate):
        return _of_aggregate(plan, node, rows)
    if isinstance(node, Select) and node.limit and not node.is_distinct:
        return _of_order(rows, node.order, node.limit + node.offset)
    if isinstance(node, Window) and node in ranks:
        (column,) = node.columns.values()
        if not any(rows.varies_within_devices(key.sql) for key in column.partition):
            return _of_order(rows, column.order, ranks[node])
    return None


def _end_rows(plan: QueryPlan, choice: _Choice) -> EndRows | NearestRows:
    """Return the form for the chosen rows. A single one is looked up, since latest values are cheaper than rows."""
    rows = EndRows(choice.rows, choice.newest, plan.calendar.per_second)
    if choice.rows > 1:
        return rows
    end = INT64_MAX if choice.newest else INT64_MIN
    fallback = AllRows() if choice.fields else rows
    return NearestRows(fallback, [end], choice.newest, are_all=True, finds_values=bool(choice.fields))


def _of_order(rows: FilteredScan, order: Sequence[OrderTerm], count: int) -> _Choice | None:
    key = first_varying_key(order, lambda sql: not rows.varies_within_devices(sql))
    return _Choice(key.descending, count) if key is not None and rows.scan.is_time(key.name) else None


def _of_aggregate(plan: QueryPlan, node: Aggregate, rows: FilteredScan) -> _Choice | None:
    if node.step is not AggregateStep.ALL or any(rows.varies_within_devices(key.sql) for key in node.keys.values()):
        return None
    ends = ends_read(plan, node, rows)
    keys = (key.name for call in node.calls if call.pick for key in call.pick.ranking.keys)
    fields = frozenset(name for name in keys if rows.scan.category_of(name) is Category.FIELD)
    return _Choice("last" in ends, 1, fields) if len(ends) == 1 else None


def _time_comparisons(plan: QueryPlan, parts: Sequence[PlanNode], rows: FilteredScan) -> list[str] | None:
    """Return the symbols with which conditions compare a table's time, or None if anything else reads its rows."""
    time = rows.scan.time
    symbols = []
    for part in parts:
        if not isinstance(part, Filter | Join):
            expressions = (sql for below in plan.subqueries.walk(part) for sql in below.expressions())
            if any(map(rows.varies_within_devices, expressions)):
                return None
            continue
        tested = matched_sides(part) if isinstance(part, Join) else part.inputs()
        for condition in (each for each in part.conditions if rows.varies_within_devices(each.sql)):
            bounds = condition.facts.equivalent_comparisons(time)
            discards_rows = any(source_column(side, time) for side in tested)
            if not bounds or not discards_rows or any(rows.varies_within_devices(each.other.sql) for each in bounds):
                return None
            symbols += [each.symbol for each in bounds]
    return symbols
