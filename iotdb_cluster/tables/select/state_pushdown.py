"""Computes aggregates of plain columns from aggregation states and latest values, which need few or no rows."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from iotdb_cluster.query.requests import Needs
from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.select.calls import SqlCall
from iotdb_cluster.tables.select.expressions import SelectState, SqlAggregate
from iotdb_cluster.tables.select.functions import extreme_of
from iotdb_cluster.tables.select.picks import RowPick
from iotdb_cluster.tables.select.plans import RowPredicate, StateScanPlan
from iotdb_cluster.tables.select.pushdown import is_per_device
from iotdb_cluster.tables.select.scopes import ColumnOrigin, Relation, Workspace
from iotdb_cluster.tables.select.sums import merged_integer_sum
from iotdb_cluster.tables.select.types import DATE, FLOATS, INTEGERS, NUMBERS, SQL_TYPES, TIMESTAMP
from iotdb_cluster.tables.select.values import SqlValue, column_value, names_in


def push_states(
    workspace: Workspace,
    source: Relation,
    keys: Sequence[SqlValue],
    select_state: SelectState,
    remaining: Sequence[RowPredicate],
    *,
    has_subtotals: bool = False,
) -> tuple[list[str | RowPick], bool] | None:
    """Make the scan return partial aggregates if they suffice for the query, and otherwise return None.

    Returns the SQL that merges them for each aggregate, and whether the rows must still be grouped. Tags, attributes
    and the time column keep their names. The coordinator applies the `remaining` conditions.
    """
    scan, origins = source.scan, source.origins
    time = next(name for name, origin in origins.items() if origin.is_time)
    windows = [key.sql for key in keys if not is_per_device(key.sql, origins)]
    partials = _windowed_plan(workspace, origins, windows, time)
    if scan is None or partials is None:
        return None
    aggregates = list(select_state.aggregates.values())
    by_device = [ignores_repeats(aggregate, origins) for aggregate in aggregates]
    tags = {name for name, origin in origins.items() if origin.column.category is Category.TAG}
    is_unique = tags <= {key.sql for key in keys} or (not remaining and _scan_forms_groups(keys, aggregates, origins))
    needs_grouping = not keys or any(by_device) or not is_unique or has_subtotals or bool(windows and not partials.key)
    merger = _Merger(workspace, origins, partials, needs_grouping)
    merged = [
        (aggregate.pick or aggregate.sql) if unchanged else merger.rewrite(aggregate)
        for aggregate, unchanged in zip(aggregates, by_device, strict=True)
    ]
    # The counts of a view's series do not show which points share a row.
    counts_view_rows = (
        "rows" in partials.columns.values() and scan.table.view is not None and len(scan.table.fields) > 1
    )
    if None in merged or counts_view_rows:
        return None
    ends = {column.partition("_")[0] for column in partials.columns.values()} or {"last"}
    if ends <= {"first", "last"} and not windows:
        partials.ends = tuple(sorted(ends))
    scan.partials = partials
    return list(filter(None, merged)), needs_grouping


def _windowed_plan(
    workspace: Workspace, origins: Mapping[str, ColumnOrigin], keys: Sequence[str], time: str
) -> StateScanPlan | None:
    """Return a plan with windows within which the keys are constant for each device, or None if there are none."""
    bins = workspace.time_keys.bins.get(keys[0]) if len(keys) == 1 else None
    if bins is not None and bins.source == time:
        return StateScanPlan(time, bins, key=keys[0], label="" if bins.width else workspace.new_column(TIMESTAMP).sql)
    bins, rest = workspace.time_keys.common_windows(" ".join(keys), time)
    return StateScanPlan(time, bins) if is_per_device(rest, origins) else None


def push_end_rows(workspace: Workspace, source: Relation, used: Collection[str], *, newest: bool) -> str:
    """Make a table's scan return only each device's last or first row. Return those rows with the `used` columns."""
    origins, end = source.origins, "last" if newest else "first"
    time = next(name for name, origin in origins.items() if origin.is_time)
    merger = _Merger(workspace, origins, StateScanPlan(time, None, ends=(end,)), grouped=False)
    fields = [
        f", {merger.in_end_row(end, column_value(name, origin.column.type), time)} AS {name}"
        for name, origin in origins.items()
        if name in used and origin.column.category is Category.FIELD
    ]
    origins[time].scan.partials = merger.partials
    return f"(SELECT *{''.join(fields)} FROM {source.sql})"


def _scan_forms_groups(
    keys: Sequence[SqlValue], aggregates: Sequence[SqlAggregate], origins: Mapping[str, ColumnOrigin]
) -> bool:
    """Return whether the scan merges the devices into exactly the query's groups.

    It merges those that agree in all labels that the query reads, unless it reads first or last values.
    """
    if any(is_per_device(key.sql, origins) and key.sql not in origins for key in keys):
        return False
    read = [origins[name] for aggregate in aggregates for name in names_in(aggregate.sql) if name in origins]
    if any(origin.is_label for origin in read) or any(aggregate.pick for aggregate in aggregates):
        return False
    return any(aggregate.name == "count" for aggregate in aggregates) or not all(origin.is_time for origin in read)


def unmerged_columns(
    workspace: Workspace, source: Relation, partials: StateScanPlan, aggregate: SqlAggregate
) -> tuple[str, str | None] | None:
    """Return the scan column, and any divisor column, that hold an aggregate's result if no merge is needed."""
    merger = _Merger(workspace, source.origins, partials, grouped=False)
    if aggregate.name == "avg":
        total, count = (str(merger.rewrite(replace(aggregate, name=name))) for name in ("sum", "count"))
        return (total, count) if total in partials.columns else None
    column = merger.rewrite(aggregate)
    return (column, None) if isinstance(column, str) and column in partials.columns else None


def ignores_repeats(aggregate: SqlAggregate, origins: Mapping[str, ColumnOrigin]) -> bool:
    """Return whether an aggregate has the same result over one row per device as over all rows."""
    is_idempotent = aggregate.call.distinct or aggregate.name in ("min", "max", "approx_count_distinct")
    return is_idempotent and is_per_device(aggregate.sql, origins)


class _Merger:
    """Expresses aggregates over rows as aggregates over partial aggregates."""

    def __init__(
        self, workspace: Workspace, origins: Mapping[str, ColumnOrigin], partials: StateScanPlan, grouped: bool
    ) -> None:
        self.partials = partials
        self._workspace, self._origins, self._grouped = workspace, origins, grouped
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
        elif is_per_device(value.sql, self._origins):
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
        elif is_per_device(by.sql, self._origins):
            time, key = self._column(f"{end}_time"), by.sql
        else:
            return None
        category = self._category(value)
        if value.sql == by.sql:
            result = key
        elif category is Category.TIME:
            result = time
        elif is_per_device(value.sql, self._origins):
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
        origin = self._origins.get(value.sql)
        return None if origin is None else origin.column.category

    def _merge(self, function: str, sql: str) -> str:
        return f"{function}({sql})" if self._grouped else sql

    def _column(self, part: str, of: SqlValue | None = None, needs: Needs = Needs.COUNT) -> str:
        """Request a state column such as "sum" from the scan, and return its name in the generated SQL."""
        if of is not None:
            fields, field = self.partials.fields, self._origins[of.sql].column.name
            fields[field] = fields.get(field, needs) | needs
            part = f"{part}_{list(fields).index(field)}"
        if part not in self._names:
            self._names[part] = self._workspace.new_column(None).sql
            self.partials.columns[self._names[part]] = part
        return self._names[part]
