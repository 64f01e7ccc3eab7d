"""The rule for queries that keep only the first rows of each partition, as DISTINCT ON does."""

from __future__ import annotations

from iotdb_cluster.table_sql.expressions.calls import Ranks
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.variables import pinned
from iotdb_cluster.table_sql.optimize.states import read_end_row
from iotdb_cluster.table_sql.plan.nodes import Window
from iotdb_cluster.table_sql.plan.passages import reached_nodes, tested_inputs
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.scans import ROWS_EACH_MAX, EndRows
from iotdb_cluster.table_sql.plan.table_rows import table_rows, without_computed_columns


def read_end_rows(plan: QueryPlan) -> None:
    """Read only the first or last rows of each device, if a condition keeps only low ranks in the order of time."""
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

    by = next((key for key in column.order if not is_per_device(key.sql)), None)
    # Without the time among its keys, a rank is the same for all rows of a device.
    is_by_time = column.ranks is Ranks.DISTINCT if by is None else scan.is_time(by.name)
    if not is_by_time or not all(is_per_device(key.sql) for key in column.partition):
        return
    newest = by is None or by.descending
    if highest == 1:
        window.input = read_end_row(plan, window.input, rows, newest=newest)
    elif rows.keeps_whole_devices:
        scan.form = EndRows(highest, newest, plan.calendar.per_second)
