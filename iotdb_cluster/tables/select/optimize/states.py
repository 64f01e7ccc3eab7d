"""The rule that computes aggregates of plain columns from aggregation states and latest values."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from iotdb_cluster.query.requests import Needs
from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.select.calls import SqlAggregate, SqlCall
from iotdb_cluster.tables.select.functions import extreme_of
from iotdb_cluster.tables.select.picks import RowPick
from iotdb_cluster.tables.select.plan.nodes import Aggregate, AggregateStep
from iotdb_cluster.tables.select.plan.query import QueryPlan
from iotdb_cluster.tables.select.plan.scans import ScanPlan, StateScanPlan
from iotdb_cluster.tables.select.plan.table_rows import TableRows, table_rows
from iotdb_cluster.tables.select.sums import merged_integer_sum
from iotdb_cluster.tables.select.types import DATE, FLOATS, INTEGERS, NUMBERS, SQL_TYPES, TIMESTAMP
from iotdb_cluster.tables.select.values import ColumnNames, SqlValue, column_value, names_in


def aggregate_from_states(plan: QueryPlan) -> None:
    """Make a scan return aggregation states or latest values, which need few or no rows, if they suffice."""
    for node in plan.top_down():
        if isinstance(node, Aggregate) and not node.windows:
            rows = table_rows(node.input)
            if rows is not None and rows.keeps_whole_devices:
                _push_states(plan, node, rows)


def _push_states(plan: QueryPlan, node: Aggregate, rows: TableRows) -> None:
    """Rewrite an aggregation over rows to one over states. Tags, attributes and the time keep their names."""
    scan, keys = rows.scan, list(node.keys.values())
    windows = [key.sql for key in keys if not scan.is_per_device(key.sql)]
    if (partials := _windowed_plan(plan, scan, windows)) is None:
        return
    by_device = [ignores_repeats(aggregate, scan) for aggregate in node.calls]
    tags = {name for name, column in scan.columns.items() if column.category is Category.TAG}
    is_unique = tags <= {key.sql for key in keys} or (not rows.remaining and _scan_forms_groups(keys, node.calls, scan))
    needs_grouping = (
        not keys or any(by_device) or not is_unique or node.has_subtotals or bool(windows and not partials.key)
    )
    merger = _Merger(plan.names, scan, partials, needs_grouping)
    merged = [
        (aggregate.pick or aggregate.sql) if unchanged else merger.rewrite(aggregate)
        for aggregate, unchanged in zip(node.calls, by_device, strict=True)
    ]
    # The counts of a view's series do not show which points share a row.
    counts_view_rows = (
        "rows" in partials.columns.values() and scan.table.view is not None and len(scan.table.fields) > 1
    )
    if None in merged or counts_view_rows:
        return
    ends = {column.partition("_")[0] for column in partials.columns.values()} or {"last"}
    if ends <= {"first", "last"} and not windows:
        partials.ends = tuple(sorted(ends))
    scan.partials = partials
    node.columns = dict(zip(node.columns, filter(None, merged), strict=True))
    node.key_sql = {name: partials.label or sql if sql == partials.key else sql for name, sql in node.key_sql.items()}
    node.step = AggregateStep.MERGE if needs_grouping else AggregateStep.NONE


def _windowed_plan(plan: QueryPlan, scan: ScanPlan, keys: Sequence[str]) -> StateScanPlan | None:
    """Return a plan with windows within which the keys are constant for each device, or None if there are none."""
    time = scan.time
    bins = plan.time_keys.bins.get(keys[0]) if len(keys) == 1 else None
    if bins is not None and bins.source == time:
        return StateScanPlan(time, bins, key=keys[0], label="" if bins.width else plan.names.new())
    bins, rest = plan.time_keys.common_windows(" ".join(keys), time)
    return StateScanPlan(time, bins) if scan.is_per_device(rest) else None


def end_row_fields(plan: QueryPlan, scan: ScanPlan, fields: Sequence[str], *, newest: bool) -> dict[str, str]:
    """Make a scan return only each device's last or first values. Return the expression for each field of that row."""
    end = "last" if newest else "first"
    scan.partials = StateScanPlan(scan.time, None, ends=(end,))
    merger = _Merger(plan.names, scan, scan.partials, grouped=False)
    return {name: merger.in_end_row(end, column_value(name, scan.columns[name].type), scan.time) for name in fields}


def _scan_forms_groups(keys: Sequence[SqlValue], aggregates: Sequence[SqlAggregate], scan: ScanPlan) -> bool:
    """Return whether the scan merges the devices into exactly the query's groups.

    It merges those that agree in all labels that the query reads, unless it reads first or last values.
    """
    if any(scan.is_per_device(key.sql) and key.sql not in scan.columns for key in keys):
        return False
    read = [name for aggregate in aggregates for name in names_in(aggregate.sql) if name in scan.columns]
    if any(map(scan.is_label, read)) or any(aggregate.pick for aggregate in aggregates):
        return False
    return any(aggregate.name == "count" for aggregate in aggregates) or not all(map(scan.is_time, read))


def unmerged_columns(
    plan: QueryPlan, scan: ScanPlan, partials: StateScanPlan, aggregate: SqlAggregate
) -> tuple[str, str | None] | None:
    """Return the scan column, and any divisor column, that hold an aggregate's result if no merge is needed."""
    merger = _Merger(plan.names, scan, partials, grouped=False)
    if aggregate.name == "avg":
        total, count = (str(merger.rewrite(replace(aggregate, name=name))) for name in ("sum", "count"))
        return (total, count) if total in partials.columns else None
    column = merger.rewrite(aggregate)
    return (column, None) if isinstance(column, str) and column in partials.columns else None


def ignores_repeats(aggregate: SqlAggregate, scan: ScanPlan) -> bool:
    """Return whether an aggregate has the same result over one row per device as over all rows."""
    is_idempotent = aggregate.call.distinct or aggregate.name in ("min", "max", "approx_count_distinct")
    return is_idempotent and scan.is_per_device(aggregate.sql)


class _Merger:
    """Expresses aggregates over rows as aggregates over partial aggregates."""

    def __init__(self, names: ColumnNames, scan: ScanPlan, partials: StateScanPlan, grouped: bool) -> None:
        self.partials = partials
        self._column_names = names
        self._scan = scan
        self._grouped = grouped
        self._names = {part: name for name, part in partials.columns.items()}

    def rewrite(self, aggregate: SqlAggregate) -> str | RowPick | None:
        """Return the expression that computes an aggregate from partial states, or None if there is none."""
        name, call = aggregate.name, aggregate.call
        if call.distinct or call.filter:
            return None
        if name in ("first", "last", "first_by", "last_by"):
            is_by_time = self._category(call.values[-1]) is Category.TIME
            return self._end(name.removesuffix("_by"), call.values[0], call.values[-2], call) if is_by_time else None
        value, category = call.values[0], self._category(call.values[0])
        if name in ("min_by", "max_by") and self._category(call.values[1]) is Category.TIME:
            return self._end("first" if name == "min_by" else "last", value, call.values[1], call)
        if name == "count":
            return self._count(value)
        if name in ("min", "max") and category is Category.TIME:
            return self._merge(name, self._column("first_time" if name == "min" else "last_time"))
        if category is not Category.FIELD or value.type not in (*NUMBERS, TIMESTAMP, DATE):
            return None
        if name in ("min", "max"):
            return self._merge(name, self._column(name, value, Needs.EXTREMES))
        if name == "extreme":
            low, high = (self._merge(side, self._column(side, value, Needs.EXTREMES)) for side in ("min", "max"))
            return extreme_of(low, high, value.type in FLOATS)
        if name == "exact_sum":
            parts = (f"CAST({self._column(part, value, Needs.SUM)} AS HUGEINT)" for part in ("sum", "remainder"))
            return f"CAST({self._merge('sum', ' + '.join(parts))} AS {SQL_TYPES[aggregate.column.type]})"
        if name in ("sum", "avg"):
            total = self._sum(value)
            return total if name == "sum" else f"{total} / {self._count(value)}"
        return None

    def _sum(self, value: SqlValue) -> str:
        rounded = self._column("sum", value, Needs.SUM)
        if self._grouped and value.type in INTEGERS:
            return merged_integer_sum(rounded, self._column("remainder", value, Needs.SUM))
        return self._merge("sum", rounded)

    def _count(self, value: SqlValue) -> str | None:
        category = self._category(value)
        if category is Category.FIELD:
            count = self._column("count", value)
        elif category is Category.TIME or value.constant is not None:
            count = self._column("rows")
        elif self._scan.is_per_device(value.sql):
            count = f"CASE WHEN {value.sql} IS NULL THEN 0 ELSE {self._column('rows')} END"
        else:
            return None
        return f"CAST(coalesce(sum({count}), 0) AS BIGINT)" if self._grouped else count

    def _end(self, end: str, value: SqlValue, by: SqlValue, call: SqlCall) -> str | RowPick | None:
        """Return an expression for `value` in the first or last row with a non-null `by`, or None if unsupported."""
        if self._category(by) is Category.FIELD:
            time, key = self._column(f"{end}_time", by, Needs.ENDS), self._column(end, by, Needs.ENDS)
        elif self._category(by) is Category.TIME:
            time = key = self._column(f"{end}_time")
        elif self._scan.is_per_device(by.sql):
            time, key = self._column(f"{end}_time"), by.sql
        else:
            return None
        category = self._category(value)
        if value.sql == by.sql:
            result = key
        elif category is Category.TIME:
            result = time
        elif self._scan.is_per_device(value.sql):
            result = value.sql
        elif category is Category.FIELD and self._category(by) is not Category.FIELD:
            result = self.in_end_row(end, value, time)
        else:
            return None
        if self._grouped:
            return call.pick("min" if end == "first" else "max", result, time, key)
        return result if result == key else f"CASE WHEN {key} IS NOT NULL THEN {result} END"

    def in_end_row(self, end: str, field: SqlValue, row_time: str) -> str:
        """Return a field's value in the first or last row: null unless its own first or last value is there."""
        field_time, value = self._column(f"{end}_time", field, Needs.ENDS), self._column(end, field, Needs.ENDS)
        return f"CASE WHEN {field_time} = {row_time} THEN {value} END"

    def _category(self, value: SqlValue) -> Category | None:
        return self._scan.category_of(value.sql)

    def _merge(self, function: str, sql: str) -> str:
        return f"{function}({sql})" if self._grouped else sql

    def _column(self, part: str, of: SqlValue | None = None, needs: Needs = Needs.COUNT) -> str:
        """Request a state column such as "sum" from the scan, and return its name in the generated SQL."""
        if of is not None:
            fields, field = self.partials.fields, self._scan.columns[of.sql].name
            fields[field] = fields.get(field, needs) | needs
            part = f"{part}_{list(fields).index(field)}"
        if part not in self._names:
            self._names[part] = self._column_names.new()
            self.partials.columns[self._names[part]] = part
        return self._names[part]
