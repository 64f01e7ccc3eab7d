"""The rules that split aggregates of any expressions into a partial step for the data groups and a final merge."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.table_sql.expressions.calls import SqlAggregate, SqlCall
from iotdb_cluster.table_sql.expressions.group_windows import GroupWindow
from iotdb_cluster.table_sql.expressions.picks import Ranking, RowPick
from iotdb_cluster.table_sql.expressions.tree import EMPTY, ColumnRef, Sql, joined
from iotdb_cluster.table_sql.expressions.types import (
    BOOLEAN,
    DOUBLE,
    INT64,
    SQL_TYPES,
    STRING,
    TIMESTAMP,
    Type,
    client_type,
)
from iotdb_cluster.table_sql.expressions.values import ColumnNames, SqlValue, column_value
from iotdb_cluster.table_sql.expressions.variables import assume
from iotdb_cluster.table_sql.optimize.states import ignores_repeats, push_states
from iotdb_cluster.table_sql.plan.nodes import Aggregate, AggregateStep, TableRead, defined_columns
from iotdb_cluster.table_sql.plan.passages import source_column
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.scans import FRAGMENT_CHARS_MAX, Reduction
from iotdb_cluster.table_sql.plan.table_rows import FilteredScan, joined_parts, table_rows

PARTIAL_COLUMNS_MAX = tunable(256, tests=(2,))
ORDINARY_MICROS_MAX = 6 * 10**16  # about 1,900 years before or after 1970


def aggregate_in_fragments(plan: QueryPlan) -> None:
    """Let the data groups filter and aggregate the rows of a table, and merge their results.

    The coordinator receives sums and counts instead of the rows:

        SELECT site, avg(kw * kw) FROM readings WHERE kw > 2 GROUP BY site
    """
    for node in plan.top_down():
        if isinstance(node, Aggregate) and (rows := table_rows(node.input)) is not None:
            push_reduction(plan, node, rows)
            if isinstance(rows.scan.form, Reduction):
                node.input = TableRead(rows.scan)


def push_reduction(plan: QueryPlan, node: Aggregate, rows: FilteredScan) -> None:
    """Move the `remaining` conditions and a part of an aggregation into a fragment, if possible."""
    scan = rows.scan
    if node.step is not AggregateStep.ALL or node.windows or scan.name in plan.fallbacks.unreduced:
        return
    keys = {name: SqlValue(sql, node.keys[name].type) for name, sql in node.key_sql.items()}
    pushed = [
        *(sql for sql in node.key_sql.values() if not rows.is_per_device(sql)),
        *(call.sql for call in node.calls if not ignores_repeats(call, rows)),
        *(test.sql for test in rows.remaining),
    ]
    if sum(sql.size for sql in pushed) > FRAGMENT_CHARS_MAX or not all(map(scan.is_local, pushed)):
        return
    values = [*keys.values(), *(value for aggregate in node.calls for value in aggregate.call.values)]
    if any(value.type is None for value in values):
        return
    splitter = _Splitter(plan.names)
    key_sql = {name: _split_key(plan, rows, splitter, key, node.keys[name].sql) for name, key in keys.items()}
    merged = [call.pick or call.sql if ignores_repeats(call, rows) else splitter.split(call) for call in node.calls]
    if None in merged or len(splitter.reduction.types) > PARTIAL_COLUMNS_MAX:
        return
    scan.form = replace(splitter.reduction, source=scan.neighbors)
    scan.filters += rows.remaining
    node.key_sql = key_sql
    node.columns = dict(zip(node.columns, filter(None, merged), strict=True))
    node.windows = splitter.windows
    node.step = AggregateStep.MERGE


def _split_key(plan: QueryPlan, rows: FilteredScan, splitter: _Splitter, key: SqlValue, written: Sql) -> Sql:
    """Group a fragment's rows by a key, which the query has `written` so, and return its SQL over the results."""
    if rows.is_per_device(key.sql):
        return key.sql
    time = rows.scan.time
    if (period := plan.time_keys.named_periods.get(written)) is None or written.columns != (time,):
        return splitter.key(key)
    # Naming a period costs more than aggregating a row, so it is done after the fragment.
    splitter.key(SqlValue(period.number, INT64))
    plan.time_keys.steps[period.number] = period.bins
    return written.with_columns({time: splitter.aggregate(Sql("min({})", ColumnRef(time)), TIMESTAMP)})


def push_rewritten(
    plan: QueryPlan, node: Aggregate, rows: FilteredScan, key_sql: Mapping[str, Sql], calls: Sequence[SqlAggregate]
) -> None:
    """Split an aggregation, if possible, given equivalent keys and calls that read only the columns of a table."""
    rewritten = Aggregate(TableRead(rows.scan), node.keys, node.sets, calls)
    rewritten.key_sql = dict(key_sql)
    push_reduction(plan, rewritten, rows)
    if rewritten.step is AggregateStep.MERGE:
        node.input = rewritten.input
        node.key_sql = rewritten.key_sql
        node.columns = rewritten.columns
        node.windows = rewritten.windows
        node.step = rewritten.step


class _Splitter:
    """The `Partials` of one fragment. `windows` maps window functions over each group's parts to their columns."""

    def __init__(self, names: ColumnNames) -> None:
        self.reduction = Reduction()
        self.windows: dict[GroupWindow, str] = {}
        self._names = names

    def key(self, value: SqlValue) -> Sql:
        if value.sql not in self.reduction.keys:
            self.reduction.keys[value.sql] = self._new_column(value.type)
        return ColumnRef(self.reduction.keys[value.sql])

    def split(self, aggregate: SqlAggregate) -> Sql | RowPick | None:
        """Add an aggregate's partial columns and return the expression that merges them, or None if it cannot split."""
        function = aggregate.function
        call = replace(aggregate.call, values=function.check_arguments(aggregate.call.values))
        if aggregate.pick is not None:
            return self._pick(aggregate.pick, call)
        if call.distinct or (function.ignores_repeats and function.split is None):
            return function.translate(self._over_keys(call, keeps_nulls=function.keeps_nulls)).sql
        return None if function.split is None else function.split(call, self)

    def aggregate(self, sql: Sql | RowPick, kind: Type) -> Sql:
        if sql not in self.reduction.aggregates:
            self.reduction.aggregates[sql] = self._new_column(kind)
        return ColumnRef(self.reduction.aggregates[sql])

    def window(self, window: GroupWindow) -> Sql:
        return ColumnRef(self.windows.setdefault(window, self._names.new()))

    def _over_keys(self, call: SqlCall, *, keeps_nulls: bool) -> SqlCall:
        """Group the rows by the arguments of a DISTINCT aggregate, and return the call over those keys."""
        columns = list(call.values)
        for index, value in enumerate(call.values):
            if index == 0 or not value.sql.is_fixed:
                key = self.key(SqlValue(Sql("({})", call.apply_filter(value.sql)), value.type))
                columns[index] = column_value(key.name, value.type)
        # The key of an excluded row is null, which all other aggregates skip.
        test = self.key(SqlValue(Sql("({})", call.filter), BOOLEAN)) if call.filter and keeps_nulls else EMPTY
        return replace(call, values=columns, filter=test, order=call.order.replaced({call.sql[0]: columns[0].sql}))

    def _pick(self, pick: RowPick, call: SqlCall) -> RowPick:
        """Split a row-picking aggregate. The fragment also returns the ranking keys, so the merge can rank again."""
        types = {value.sql: value.type for value in call.values}
        *keys, value = (
            self.aggregate(RowPick(pick.ranking, sql), types[sql]) for sql in (*pick.ranking.keys, pick.value)
        )
        return RowPick(Ranking(pick.ranking.side, tuple(keys)), value)

    def _new_column(self, kind: Type) -> str:
        name = self._names.new()
        self.reduction.types[name] = client_type(kind)
        if SQL_TYPES[kind] != SQL_TYPES[client_type(kind)]:
            self.reduction.types[name], self.reduction.sent_as_text[name] = STRING, SQL_TYPES[kind]
        return name


# --- tables that are joined -------------------------------------------------------------------------------------------


def aggregate_before_joins(plan: QueryPlan) -> None:
    """Let a table return partial aggregates if it is joined only by tags and attributes.

    The join then repeats or drops each of them just as it would all the rows that it stands for.

    Each alarm is joined with one sum of its meter, not with every reading:

        SELECT code, sum(kw) FROM alarms JOIN readings USING (meter) GROUP BY code
    """
    for node in plan.top_down():
        if not isinstance(node, Aggregate) or table_rows(node.input) is not None:
            continue
        for read in (part for part in joined_parts(node.input) if isinstance(part, TableRead) and part.scan.is_stored):
            rows = FilteredScan(read.scan, (), frozenset(defined_columns(node.input) - read.scan.columns.keys()))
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


def _reads_plain_columns(plan: QueryPlan, node: Aggregate, rows: FilteredScan) -> bool:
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


def _is_float_arithmetic(value: SqlValue, rows: FilteredScan) -> bool:
    """Return whether a value is plain arithmetic on a table's DOUBLE fields, which gives infinity instead of errors."""
    doubles = {name for name, column in rows.scan.columns.items() if column.type is DOUBLE}
    return value.type is DOUBLE and value.is_repeatable and not value.sql.is_volatile and value.sql.reads_only(doubles)


def _skips_padding(node: Aggregate, rows: FilteredScan) -> bool:
    """Return whether the aggregates ignore a row that an outer join adds with nulls in place of the table's columns."""
    return all(
        ignores_repeats(call, rows)
        or (call.call.values and all(value.name in rows.scan.columns for value in call.call.values))
        for call in node.calls
    )


# --- percentiles from the counts of distinct values -------------------------------------------------------------------


def count_values(plan: QueryPlan) -> None:
    """Let the data groups count each value of a percentile whose groups are not divided by a tag or attribute.

    Sensors have a limited resolution, so a large group repeats its values. If it does not, the fragment is declined.

    The coordinator receives the distinct values with their counts:

        SELECT median(kw) FROM readings
    """
    for node in plan.top_down():
        if not isinstance(node, Aggregate) or node.step is not AggregateStep.ALL:
            continue
        if not node.windows or (rows := table_rows(node.input)) is None:
            continue
        shared_keys = set(node.keys).intersection(*node.sets)
        if any(rows.scan.is_label(node.key_sql[name].name) for name in shared_keys):
            continue
        calls = [
            replace(each, function=replace(each.function, split=split), sql=joined((*each.call.sql, each.call.filter)))
            if (split := each.function.from_counts) and len(each.call.values) == 1 and not each.call.distinct
            else each
            for each in node.calls
        ]
        push_rewritten(plan, node, rows, node.key_sql, calls)
