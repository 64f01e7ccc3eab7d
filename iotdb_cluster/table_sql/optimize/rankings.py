"""The rules for window functions of which only the first or last rows of each partition decide the result."""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.table_sql.expressions.calls import Ranks
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.variables import pinned
from iotdb_cluster.table_sql.optimize.states import read_end_row
from iotdb_cluster.table_sql.plan.nodes import Filter, Select, Window, WindowColumn
from iotdb_cluster.table_sql.plan.passages import reached_nodes, tested_inputs
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.scans import ROWS_EACH_MAX, EndRows, ScanPlan
from iotdb_cluster.table_sql.plan.table_rows import first_varying_key, table_rows, without_computed_columns


def read_end_rows(plan: QueryPlan) -> None:
    """Read only the first or last rows of each device, if a condition keeps only low ranks in the order of time.

    Three rows of each meter are read:

        SELECT * FROM readings QUALIFY row_number() OVER (PARTITION BY meter ORDER BY time) <= 3
    """
    for window, highest in highest_ranks(plan).items():
        _limit_ranks(plan, window, highest)


def highest_ranks(plan: QueryPlan) -> dict[Window, int]:
    """Return the windows that only compute a rank which conditions bound, each with the highest rank that can pass."""
    ranks: dict[Window, int] = {}
    for node in plan.top_down():
        for tested, condition in tested_inputs(node):
            for below, arrived in reached_nodes(tested, condition) if condition.facts.ranges else ():
                # Any other column of the window would need all rows.
                if isinstance(below, Window) and len(below.columns) == 1:
                    for name in below.columns.keys() & arrived.facts.ranges.keys():
                        highest = pinned(arrived.facts.ranges[name])[1]
                        ranks[below] = min(highest, ranks.get(below, highest))
    return {
        window: max(highest, 1)
        for window, highest in ranks.items()
        if all(column.ranks is not None for column in window.columns.values())
    }


def _limit_ranks(plan: QueryPlan, window: Window, highest: int) -> None:
    (column,) = window.columns.values()
    source, computed = without_computed_columns(window.input)
    rows = table_rows(source)
    if highest > ROWS_EACH_MAX or rows is None:
        return
    scan = rows.scan

    def is_per_device(sql: Sql) -> bool:
        return scan.is_per_device(sql.with_columns(computed))

    by = first_varying_key(column.order, is_per_device)
    # Without the time among its keys, a rank is the same for all rows of a device.
    is_by_time = column.ranks is Ranks.DISTINCT if by is None else scan.is_time(by.name)
    if not is_by_time or not all(is_per_device(key.sql) for key in column.partition):
        return
    newest = by is None or by.descending
    if highest == 1:
        window.input = read_end_row(plan, window.input, rows, newest=newest)
    elif rows.keeps_whole_devices:
        scan.form = EndRows(highest, newest, plan.calendar.per_second)


def read_leading_rows(plan: QueryPlan) -> None:
    """Read one row of each device for `DISTINCT first_value(x) OVER ...` and for `time = max(time) OVER ...`.

    Only the first row of each meter is read:

        SELECT DISTINCT meter, first_value(kw) OVER (PARTITION BY meter ORDER BY time) FROM readings
    """
    for node in plan.top_down():
        if not (isinstance(node, Filter) or (isinstance(node, Select) and node.is_distinct)):
            continue
        projections = []
        window = node.input
        while isinstance(window, Select) and not window.operations():
            projections.append(window)
            window = window.input
        if not isinstance(window, Window) or (rows := table_rows(window.input)) is None:
            continue
        directions = {_is_newest(rows.scan, column) for column in window.columns.values()}
        if directions not in ({True}, {False}):
            continue
        if isinstance(node, Filter):
            discards_others = _keeps_leading_time(node, projections, window, rows.scan)
        else:
            discards_others = _varying_columns([node, *projections], rows.scan).isdisjoint(node.outputs)
        if discards_others:
            window.input = read_end_row(plan, window.input, rows, newest=True in directions)


def _is_newest(scan: ScanPlan, column: WindowColumn) -> bool | None:
    """Return whether a column comes from some device's last row or from its first, or None if from neither."""
    leading = column.leading
    if leading is None or leading.value.is_random or not all(scan.is_per_device(key.sql) for key in column.partition):
        return None
    key = first_varying_key(leading.order, scan.is_per_device)
    return key.descending if key is not None and scan.is_time(key.name) else None


def _varying_columns(projections: Sequence[Select], scan: ScanPlan) -> set[str]:
    """Return the columns of a table, and of the projections above it, that can differ between a device's rows."""
    varying = {name for name in scan.columns if not scan.is_label(name)}
    for projection in reversed(projections):
        for name, value in projection.outputs.items():
            if value.sql.is_random or not varying.isdisjoint(value.sql.columns):
                varying.add(name)
    return varying


def _keeps_leading_time(node: Filter, projections: Sequence[Select], window: Window, scan: ScanPlan) -> bool:
    """Return whether a filter keeps only the rows that have the time of their partition's leading row."""

    def source_of(name: str) -> str:
        for projection in projections:
            name = projection.outputs[name].name if name in projection.outputs else ""
        return name

    leading_times = {
        name
        for name, column in window.columns.items()
        # After another sort key, the leading time may be that of an earlier row of another device.
        if column.leading and scan.is_time(column.leading.value.name) and scan.is_time(column.leading.order[0].name)
    }
    return any(
        each.symbol == "=" and source_of(each.other.name) in leading_times
        for condition in node.conditions
        for each in condition.facts.comparisons
        if scan.is_time(source_of(each.converted.name))
    )
