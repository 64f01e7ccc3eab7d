"""The rule that aggregates a table before it is joined."""

from __future__ import annotations

from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.table_sql.expressions.types import DOUBLE
from iotdb_cluster.table_sql.expressions.values import SqlValue
from iotdb_cluster.table_sql.expressions.variables import assume
from iotdb_cluster.table_sql.optimize.reductions import push_reduction
from iotdb_cluster.table_sql.optimize.states import ignores_repeats, push_states
from iotdb_cluster.table_sql.plan.nodes import Aggregate, AggregateStep, TableRead, defined_columns
from iotdb_cluster.table_sql.plan.passages import source_column
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.table_rows import TableRows, joined_parts, table_rows

ORDINARY_MICROS_MAX = 6 * 10**16  # about 1,900 years before or after 1970


def aggregate_before_joins(plan: QueryPlan) -> None:
    """Let a table return partial aggregates if it is joined only by tags and attributes.

    The join then repeats or drops each of them just as it would all the rows that it stands for.
    """
    for node in plan.top_down():
        if not isinstance(node, Aggregate) or table_rows(node.input) is not None:
            continue
        for read in (part for part in joined_parts(node.input) if isinstance(part, TableRead) and part.scan.is_stored):
            rows = TableRows(read.scan, (), frozenset(defined_columns(node.input) - read.scan.columns.keys()))
            expressions = (sql for below in plan.subqueries.walk(node.input) for sql in below.expressions())
            is_padded = source_column(node.input, read.scan.time) is None
            if is_padded and not _skips_padding(node, rows):
                continue
            if not any(map(rows.varies_within_devices, expressions)):
                push_states(plan, node, rows)
                if not is_padded and _reads_plain_columns(plan, node, rows):
                    push_reduction(plan, node, rows)
            if node.step is not AggregateStep.ALL:
                break


def _reads_plain_columns(plan: QueryPlan, node: Aggregate, rows: TableRows) -> bool:
    """Return whether a fragment would compute nothing that could fail for a row that the join drops."""
    scan = rows.scan
    # Computing the window of an extreme time overflows.
    time_max = min(INT64_MAX // 2, plan.calendar.units_of(ORDINARY_MICROS_MAX))
    is_ordinary = assume(lambda low, high: max(-low, high) < time_max, scan.late("low"), scan.late("high"))
    windows = {label for label, bins in plan.time_keys.bins.items() if is_ordinary and scan.is_time(bins.source.name)}
    keys = [key for key in node.keys.values() if key.sql not in windows and not rows.is_per_device(key.sql)]
    values = [*keys, *(value for call in node.calls for value in call.call.values)]
    has_filter = any(call.call.filter for call in node.calls)
    return not has_filter and all(
        value.is_column or value.is_constant or _is_float_arithmetic(value, rows) for value in values
    )


def _is_float_arithmetic(value: SqlValue, rows: TableRows) -> bool:
    """Return whether a value is plain arithmetic on a table's DOUBLE fields, which gives infinity instead of errors."""
    doubles = {name for name, column in rows.scan.columns.items() if column.type is DOUBLE}
    return value.type is DOUBLE and value.is_repeatable and not value.sql.is_volatile and value.sql.reads_only(doubles)


def _skips_padding(node: Aggregate, rows: TableRows) -> bool:
    """Return whether the aggregates ignore a row that an outer join adds with nulls in place of the table's columns."""
    return all(
        ignores_repeats(call, rows)
        or (call.call.values and all(value.name in rows.scan.columns for value in call.call.values))
        for call in node.calls
    )
