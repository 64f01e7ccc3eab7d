"""The rule that computes aggregates of plain columns from aggregation states and latest values."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from iotdb_cluster.query.requests import Needs
from iotdb_cluster.table_sql.expressions.calls import SqlAggregate, SqlCall
from iotdb_cluster.table_sql.expressions.nodes import MeanOfState, NullTest, ValueIfFound, ValueInRow
from iotdb_cluster.table_sql.expressions.picks import RowPick
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql, joined
from iotdb_cluster.table_sql.expressions.types import DATE, NUMBERS, TIMESTAMP
from iotdb_cluster.table_sql.expressions.values import ColumnNames, SqlValue, column_value
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.nodes import Aggregate, AggregateStep, Compute, Filter, PlanNode, TableRead
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.scans import LatestValues, ScanPlan, StateColumns, WindowStates
from iotdb_cluster.table_sql.plan.table_rows import FilteredScan, table_rows
from iotdb_cluster.tables.catalog import Category

FILTERED_WINDOW_SECONDS_MIN = 3_600  # a filter by shorter windows is applied to the rows


def aggregate_from_states(plan: QueryPlan) -> None:
    """Make a scan return aggregation states or latest values, which need few or no rows, if they suffice.

    The stored sums and counts can answer this query:

        SELECT site, avg(kw) FROM readings GROUP BY site
    """
    for node in plan.top_down():
        if isinstance(node, Aggregate) and (rows := table_rows(node.input)) is not None:
            (_filter_states if rows.scan.filters else push_states)(plan, node, rows)


def _filter_states(plan: QueryPlan, node: Aggregate, rows: FilteredScan) -> None:
    """Aggregate from states if the row filters keep or drop whole windows, as a test of the local date does."""
    scan = rows.scan
    filters = scan.filters
    tests = [condition.sql for condition in filters]
    windows = None if rows.remaining else _windowed_plan(plan, rows, tests)
    if not (windows and windows.bins) or windows.bins.longest < FILTERED_WINDOW_SECONDS_MIN * plan.calendar.per_second:
        return
    scan.filters = []
    push_states(plan, node, rows, tests)
    if isinstance(scan.form, WindowStates):
        node.input = Filter(node.input, filters)
    else:
        scan.filters = filters


def push_states(plan: QueryPlan, node: Aggregate, rows: FilteredScan, tests: Sequence[Sql] = ()) -> None:
    """Rewrite an aggregation over rows to one over states, if possible. Labels and the time keep their names.

    Like the keys, the `tests` will have the same value for all rows of a state.
    """
    scan = rows.scan
    if not plan.fallbacks.uses_states or node.windows or not rows.keeps_whole_devices:
        return
    windows = [key.sql for key in node.keys.values() if not rows.is_per_device(key.sql)]
    windows += tests
    if (partials := _windowed_plan(plan, rows, windows)) is None:
        return
    states = ScanStates(plan.names, rows, partials, are_merged=True)
    merged = states.aggregates(node.calls)
    # The counts of a view's series do not show which points share a row.
    has_view_fields = scan.table.view is not None and len(scan.table.fields) > 1
    if merged is None or (has_view_fields and "rows" in partials.columns.values()):
        return
    ends = {column.partition("_")[0] for column in partials.columns.values()} or {"last"}
    form: LatestValues | WindowStates = partials
    if ends <= {"first", "last"} and not windows:
        form = LatestValues(scan.time, partials.fields, partials.columns, ends=tuple(sorted(ends)))
        form.merges_devices = not partials.fields
    node.step = AggregateStep.MERGE
    if (partials.key or not windows) and _scan_forms_groups(node, rows, form):
        node.step = AggregateStep.NONE
        form = replace(form, fields={}, columns={})
        merged = ScanStates(plan.names, rows, form, are_merged=False).aggregates(node.calls) or {}
    scan.form = form
    node.columns = merged
    if partials.label:
        label = ColumnRef(partials.label)
        node.key_sql = {name: label if sql == partials.key else sql for name, sql in node.key_sql.items()}


def ends_read(plan: QueryPlan, node: Aggregate, rows: FilteredScan) -> set[str]:
    """Return "first", "last" or both if an aggregation depends only on those values of a table, or else nothing."""
    partials = StateColumns(rows.scan.time)
    if node.windows or ScanStates(plan.names, rows, partials, are_merged=True).aggregates(node.calls) is None:
        return set()
    ends = {column.partition("_")[0] for column in partials.columns.values()}
    return ends if ends <= {"first", "last"} else set()


def _windowed_plan(plan: QueryPlan, rows: FilteredScan, keys: Sequence[Sql]) -> WindowStates | None:
    """Return a plan with windows within which the keys are constant for each device, or None if there are none."""
    time = rows.scan.time
    bins = plan.time_keys.bins.get(keys[0]) if len(keys) == 1 else None
    if bins is not None and bins.source.name == time:
        return WindowStates(time, bins=bins, key=keys[0], label="" if bins.width else plan.names.new())
    bins, rest = plan.time_keys.common_windows(joined(keys, " "), time)
    return WindowStates(time, bins=bins) if rows.is_per_device(rest) else None


def _scan_forms_groups(node: Aggregate, rows: FilteredScan, form: StateColumns) -> bool:
    """Return whether the scan has one row for each window of each of the query's groups of devices."""
    scan, keys = rows.scan, {key.sql for key in node.keys.values()}
    if not keys or node.has_subtotals or rows.joined or any(ignores_repeats(call, rows) for call in node.calls):
        return False
    if all(ColumnRef(name) in keys for name, column in scan.columns.items() if column.category is Category.TAG):
        return True
    # The scan merges the devices that agree in all labels that the query reads, so those must be exactly the keys.
    reads_labels = any(scan.is_label(name) for call in node.calls for name in call.sql.columns)
    has_plain_keys = all(key.name in scan.columns for key in keys if rows.is_per_device(key))
    merges_devices = isinstance(form, WindowStates) and form.merges_devices
    return merges_devices and has_plain_keys and not reads_labels and not rows.remaining


def read_end_row(plan: QueryPlan, node: PlanNode, rows: FilteredScan, *, newest: bool) -> PlanNode:
    """Make a scan at or anywhere below `node` read only each device's last or first row. Return the node's replacement.

    This is possible without a row filter, or with IS NOT NULL on the only field that is read.
    """
    scan = rows.scan
    if not isinstance(node, TableRead) or node.scan is not scan:
        node.replace_inputs(lambda source: read_end_row(plan, source, rows, newest=newest))
        return node
    used = plan.used_columns()
    fields = {
        name: column_value(name, column.type)
        for name, column in scan.columns.items()
        if name in used and column.category is Category.FIELD
    }
    required = required_field(scan)
    if scan.filters and (required is None or fields.keys() - {required}):
        return node
    if any(rows.varies_within_devices(test.sql) for test in rows.remaining):
        return node
    end = "last" if newest else "first"
    scan.form = LatestValues(scan.time if required is None else plan.names.new(), ends=(end,))
    states = ScanStates(plan.names, rows, scan.form, are_merged=False)
    if required is not None:
        field = column_value(required, scan.columns[required].type)
        time, value = (states.column(part, field, Needs.ENDS) for part in (f"{end}_time", end))
        scan.filters = []
        present = Filter(node, [Condition(NullTest(time, is_null=False))])
        return Compute(present, {scan.time: time, required: value})
    values = {name: states.in_end_row(end, field, ColumnRef(scan.time)) for name, field in fields.items()}
    return Compute(node, values) if values else node


def required_field(scan: ScanPlan) -> str | None:
    """Return a field if the scan's only row filter is that it is not null."""
    test = scan.filters[0].null_test if len(scan.filters) == 1 else None
    return test[0] if test is not None and not test[1] and scan.category_of(test[0]) is Category.FIELD else None


def unmerged_aggregates(plan: QueryPlan, scan: ScanPlan, node: Aggregate) -> dict[str, Sql | RowPick] | None:
    """Return the columns of a merge of states for groups that have a single row, if the scan has what they read."""
    if not isinstance(scan.form, StateColumns):
        return None
    partials = replace(scan.form, fields=dict(scan.form.fields), columns=dict(scan.form.columns))
    columns = ScanStates(plan.names, FilteredScan(scan, ()), partials, are_merged=False).aggregates(node.calls)
    return columns if partials == scan.form else None


def ignores_repeats(aggregate: SqlAggregate, rows: FilteredScan) -> bool:
    """Return whether an aggregate has the same result over one row per device as over all rows."""
    return (aggregate.call.distinct or aggregate.function.ignores_repeats) and rows.is_per_device(aggregate.sql)


class ScanStates:
    """The `States` of one scan. Each column that an aggregate requests is added to `partials`."""

    def __init__(self, names: ColumnNames, rows: FilteredScan, partials: StateColumns, *, are_merged: bool) -> None:
        self.are_merged = are_merged
        self._names = names
        self._rows = rows
        self._partials = partials
        self._field_numbers = {field: number for number, field in enumerate(partials.fields)}
        self._requested = {part: name for name, part in partials.columns.items()}

    def aggregates(self, calls: Sequence[SqlAggregate]) -> dict[str, Sql | RowPick] | None:
        """Return the expression over states for the column of each call, or None if one has none."""
        columns = {}
        for call in calls:
            sql = (call.pick or call.sql) if ignores_repeats(call, self._rows) else self.aggregate(call)
            if sql is None:
                return None
            columns[call.column.name] = sql
        return columns

    def aggregate(self, aggregate: SqlAggregate) -> Sql | RowPick | None:
        call, from_states = aggregate.call, aggregate.function.from_states
        return None if from_states is None or call.distinct or call.filter else from_states(call, self)

    def is_time(self, value: SqlValue) -> bool:
        return self._rows.scan.is_time(value.name)

    def is_number_field(self, value: SqlValue) -> bool:
        return self._is_field(value) and value.type in (*NUMBERS, TIMESTAMP, DATE)

    def column(self, part: str, of: SqlValue | None = None, needs: Needs = Needs.COUNT) -> Sql:
        if of is not None and (field := self._field_name(of)) is not None:
            fields = self._partials.fields
            fields[field] = fields.get(field, needs) | needs
            part = f"{part}_{self._field_numbers.setdefault(field, len(self._field_numbers))}"
        if part not in self._requested:
            self._requested[part] = self._names.new()
            self._partials.columns[self._requested[part]] = part
        return ColumnRef(self._requested[part])

    def merge(self, function: str, sql: Sql) -> Sql:
        return Sql("{}({})", function, sql) if self.are_merged else sql

    def count(self, value: SqlValue) -> Sql | None:
        if self._is_field(value):
            count = self.column("count", value)
        elif self.is_time(value) or value.is_constant:
            count = self.column("rows")
        elif self._rows.is_per_device(value.sql):
            count = Sql("CASE WHEN {} IS NULL THEN 0 ELSE {} END", value, self.column("rows"))
        else:
            return None
        return Sql("CAST(coalesce(sum({}), 0) AS BIGINT)", count) if self.are_merged else count

    def quotient(self, total: Sql, count: Sql) -> Sql:
        return MeanOfState(total, count)

    def end(self, end: str, value: SqlValue, by: SqlValue, call: SqlCall) -> Sql | RowPick | None:
        if self._is_field(by):
            time = self.column(f"{end}_time", by, Needs.ENDS)
            key = self.column(end, by, Needs.ENDS)
        elif self.is_time(by) or self._rows.is_per_device(by.sql):
            time = self.column(f"{end}_time")
            key = time if self.is_time(by) else by.sql
        else:
            return None
        if value.sql == by.sql:
            result = key
        elif self.is_time(value):
            result = time
        elif self._rows.is_per_device(value.sql):
            result = value.sql
        elif self._is_field(value) and not self._is_field(by):
            result = self.in_end_row(end, value, time)
        else:
            return None
        if self.are_merged:
            return call.pick("min" if end == "first" else "max", result, time, key)
        return result if result == key else ValueIfFound(key, result)

    def in_end_row(self, end: str, field: SqlValue, row_time: Sql) -> Sql:
        """Return a field's value in the first or last row: null unless its own first or last value is there."""
        field_time = self.column(f"{end}_time", field, Needs.ENDS)
        return ValueInRow(field_time, row_time, self.column(end, field, Needs.ENDS))

    def _is_field(self, value: SqlValue) -> bool:
        return self._field_name(value) is not None

    def _field_name(self, value: SqlValue) -> str | None:
        """Return the name under which a value has states, or None if it has none."""
        scan = self._rows.scan
        return scan.columns[value.name].name if scan.category_of(value.name) is Category.FIELD else None
