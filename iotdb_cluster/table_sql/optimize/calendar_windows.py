"""The rule that avoids converting each row's time to local time."""

from __future__ import annotations

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.table_sql.expressions.temporal.bins import Bins
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.variables import assume
from iotdb_cluster.table_sql.plan.nodes import Aggregate, AggregateStep, Compute, Filter, Select, Window
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.table_rows import table_rows

SOURCE_CHARS_MAX = 200  # the search repeats the expression of the time
ROUNDED_SECONDS_MAX = 100_000
ROUNDED_WINDOWS_MAX = 1_000


def _rounded(bins: Bins, low: int, high: int, now: int) -> tuple[int, int, int]:
    """Widen a time range by up to about a day, or less for short windows, so that a range that moves keeps its plan."""
    step = min(ROUNDED_SECONDS_MAX * bins.calendar.per_second, ROUNDED_WINDOWS_MAX * bins.longest)
    return max(INT64_MIN, low - low % step), min(INT64_MAX, high - high % step + step - 1), now - now % step


def unroll_calendar_windows(plan: QueryPlan) -> None:
    """Compute the calendar windows among group keys in the form that is fastest for the scan's time range."""
    windows = {label: bins for label, bins in plan.time_keys.bins.items() if not bins.width}
    for node in plan.top_down() if windows else ():
        if not isinstance(node, Aggregate) or node.step is not AggregateStep.ALL:
            continue
        source = node.input
        while isinstance(source, Compute | Filter | Select | Window):
            source = source.input
        if (rows := table_rows(source)) is not None:
            scan = rows.scan
            parts = {part for sql in node.key_sql.values() for part in sql.walk()}
            faster = {
                label: Sql(
                    "({})",
                    bins.unrolled_sql(
                        *assume(_rounded, bins, scan.late("low"), scan.late("high"), plan.now),
                        scan.is_time(bins.source.name),
                    ),
                )
                for label, bins in windows.items()
                if label in parts and bins.source.size <= SOURCE_CHARS_MAX and bins.source.is_portable
            }
            node.key_sql = {name: sql.replaced(faster) for name, sql in node.key_sql.items()}
