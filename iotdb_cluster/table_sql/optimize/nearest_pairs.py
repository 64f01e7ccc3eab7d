"""The rule for queries that pair other rows with a table's history, but keep only the newest or oldest pairs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.table_sql.expressions.ordering import OrderTerm
from iotdb_cluster.table_sql.optimize.rankings import highest_ranks
from iotdb_cluster.table_sql.optimize.states import ends_read
from iotdb_cluster.table_sql.plan.nodes import (
    Aggregate,
    AggregateStep,
    Filter,
    Join,
    PlanNode,
    Select,
    TableRead,
    Window,
    defined_columns,
)
from iotdb_cluster.table_sql.plan.passages import matched_sides, source_column
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.scans import ROWS_EACH_MAX, AllRows, EndRows, NearestRows
from iotdb_cluster.table_sql.plan.table_rows import TableRows, first_varying_key, joined_parts
from iotdb_cluster.tables.catalog import Category


class _Choice(NamedTuple):
    """The rows that matter among those of a device with the same partner: the `newest` or oldest few.

    With a `field`, so does the nearest one in which that is not null.
    """

    newest: bool
    rows: int
    field: str = ""


def read_nearest_pairs(plan: QueryPlan) -> None:
    """Read only each device's last rows, or its last before each partner's time, if all earlier pairs lose.

    They lose to a LIMIT, a low rank, or aggregates such as `max(time)`. The same holds for the first rows.
    """
    ranks = highest_ranks(plan)
    for node in plan.top_down():
        if not isinstance(node, Aggregate | Select | Window) or not isinstance(node.input, Filter | Join):
            continue
        parts = list(joined_parts(node.input))
        scans = (part.scan for part in parts if isinstance(part, TableRead) and isinstance(part.scan.form, AllRows))
        for scan in scans:
            rows = TableRows(scan, ())
            choice = None
            if isinstance(node, Aggregate):
                choice = _of_aggregate(plan, node, rows)
            elif isinstance(node, Select) and node.limit and not node.is_distinct:
                choice = _of_order(rows, node.order, node.limit + node.offset)
            elif isinstance(node, Window) and node in ranks:
                (column,) = node.columns.values()
                if not any(rows.varies_within_devices(key.sql) for key in column.partition):
                    choice = _of_order(rows, column.order, ranks[node])
            if choice is None or (symbols := _time_comparisons(plan, parts, rows)) is None or "=" in symbols:
                continue
            # A bound on the far side removes the nearest rows last.
            near_bounds = sum(symbol[0] == ("<" if choice.newest else ">") for symbol in symbols)
            if near_bounds == 1 and choice.rows == 1:
                plan.lookups[scan, choice.newest] = choice.field
            elif not (near_bounds or choice.field or scan.filters) and choice.rows <= ROWS_EACH_MAX:
                scan.form = _end_rows(plan, choice)


def _end_rows(plan: QueryPlan, choice: _Choice) -> EndRows | NearestRows:
    """Return the form for the chosen rows. A single one is looked up, since latest values are cheaper than rows."""
    rows = EndRows(choice.rows, choice.newest, plan.calendar.per_second)
    end = INT64_MAX if choice.newest else INT64_MIN
    return NearestRows(rows, [end], choice.newest, are_all=True) if choice.rows == 1 else rows


def _of_order(rows: TableRows, order: Sequence[OrderTerm], count: int) -> _Choice | None:
    key = first_varying_key(order, lambda sql: not rows.varies_within_devices(sql))
    return _Choice(key.descending, count) if key is not None and rows.scan.is_time(key.name) else None


def _of_aggregate(plan: QueryPlan, node: Aggregate, rows: TableRows) -> _Choice | None:
    scan = rows.scan
    if node.step is not AggregateStep.ALL or any(rows.varies_within_devices(key.sql) for key in node.keys.values()):
        return None
    ends = ends_read(plan, node, TableRows(scan, (), frozenset(defined_columns(node.input) - scan.columns.keys())))
    keys = (key.name for call in node.calls if call.pick for key in call.pick.ranking.keys)
    fields = {name for name in keys if scan.category_of(name) is Category.FIELD}
    return _Choice("last" in ends, 1, min(fields, default="")) if len(ends) == 1 and len(fields) <= 1 else None


def _time_comparisons(plan: QueryPlan, parts: Sequence[PlanNode], rows: TableRows) -> list[str] | None:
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
