"""The rule that recognizes queries whose result is the rows of their scan."""

from __future__ import annotations

from iotdb_cluster.tables.select.expressions.ordering import OrderTerm
from iotdb_cluster.tables.select.expressions.tree import ColumnRef, Sql
from iotdb_cluster.tables.select.expressions.types import DOUBLE, TIMESTAMP, DecimalType
from iotdb_cluster.tables.select.optimize.states import unmerged_columns
from iotdb_cluster.tables.select.plan.nodes import Aggregate, AggregateStep, Select, TableRead
from iotdb_cluster.tables.select.plan.query import QueryPlan
from iotdb_cluster.tables.select.plan.scans import DirectRead, ScanPlan, WindowRead


def bypass_engine(plan: QueryPlan) -> None:
    """Return the rows of a scan without DuckDB, if the query only selects its columns or lists its windows."""
    root = plan.root
    if not isinstance(root, Select) or root.skips_rows or root.is_distinct:
        return
    source = root.input
    if isinstance(source, TableRead) and source.scan.is_stored and not plan.converts_results:
        plan.direct = _direct_read(root, source.scan)
    elif isinstance(source, Aggregate) and isinstance(source.input, TableRead):
        # The only result that can need a conversion is a window in whole seconds, which Arrow formats in the same way.
        plan.direct = _window_read(plan, root, source, source.input.scan)


def _direct_read(root: Select, scan: ScanPlan) -> DirectRead | None:
    order, columns = root.order, tuple(value.name for value in root.outputs.values())
    by_time = len(order) == 1 and not order[0].descending and scan.is_time(order[0].name)
    if (order and (scan.filters or not by_time)) or not all(name in scan.columns for name in columns):
        return None
    return DirectRead(columns, by_time)


def _window_read(plan: QueryPlan, root: Select, groups: Aggregate, scan: ScanPlan) -> WindowRead | None:
    partials = scan.partials
    if partials is None or partials.bins is None or not partials.key or groups.has_subtotals:
        return None
    names = {key.sql: name for name, key in groups.keys.items()}
    labels = {key.name for key in names if key != partials.key}
    is_unmerged = groups.step is AggregateStep.NONE and not root.order
    if labels and not (is_unmerged and labels <= scan.columns.keys()):
        return None
    window = ColumnRef(names[partials.key])
    time = partials.label or partials.time
    seconds = [
        value.sql
        for sql, label in plan.time_keys.epochs.items()
        for value in root.outputs.values()
        if label.sql == partials.key
        and value.type in (DOUBLE, DecimalType(0))
        and value.sql == sql.replaced({partials.key: window})
    ]
    columns: dict[Sql, tuple[str, str | None] | None] = {
        next(iter(seconds), window): (time, None),
        **{call.column.sql: unmerged_columns(plan, scan, partials, call) for call in groups.calls},
        **{ColumnRef(label): (label, None) for label in labels},
    }
    selected = tuple(filter(None, [columns.get(value.sql) for value in root.outputs.values()]))
    if len(selected) < len(root.outputs) or any(key != OrderTerm(window, TIMESTAMP) for key in root.order):
        return None
    time_divisor = partials.bins.calendar.per_second if seconds else 1
    return WindowRead(selected, time, partials.bins, time_divisor, is_unmerged)
