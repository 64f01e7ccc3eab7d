"""The rule that splits aggregates of any expressions into a partial step for the data groups and a final merge."""

from __future__ import annotations

from dataclasses import replace

from iotdb_cluster.tables.select.calls import SqlAggregate, SqlCall
from iotdb_cluster.tables.select.functions import extreme_of
from iotdb_cluster.tables.select.group_windows import GroupWindow
from iotdb_cluster.tables.select.optimize.states import ignores_repeats
from iotdb_cluster.tables.select.picks import Ranking, RowPick
from iotdb_cluster.tables.select.plan.nodes import Aggregate, AggregateStep, TableRead
from iotdb_cluster.tables.select.plan.query import QueryPlan
from iotdb_cluster.tables.select.plan.scans import FRAGMENT_CHARS_MAX, Reduction
from iotdb_cluster.tables.select.plan.table_rows import TableRows, table_rows
from iotdb_cluster.tables.select.sums import merged_integer_sum, remainder_sql, sum_sql
from iotdb_cluster.tables.select.types import (
    BOOLEAN,
    DOUBLE,
    FLOATS,
    INT64,
    INTEGERS,
    SQL_TYPES,
    STRING,
    Type,
    client_type,
)
from iotdb_cluster.tables.select.values import ColumnNames, SqlValue, column_value, names_in, substitute

PARTIAL_COLUMNS_MAX = 256
_MOMENTS = ("variance", "var_pop", "stddev", "stddev_pop", "covar_samp", "covar_pop", "corr")


def aggregate_in_fragments(plan: QueryPlan) -> None:
    """Let the data groups filter and aggregate the rows of a table, and merge their results."""
    for node in plan.top_down():
        if isinstance(node, Aggregate) and node.step is AggregateStep.ALL and not node.windows:
            rows = table_rows(node.input)
            if rows is not None and rows.scan.name not in plan.unreduced:
                _push_reduction(plan, node, rows)


def _push_reduction(plan: QueryPlan, node: Aggregate, rows: TableRows) -> None:
    scan = rows.scan
    keys = {name: SqlValue(sql, node.keys[name].type) for name, sql in node.key_sql.items()}
    expressions = [*node.key_sql.values(), *(call.sql for call in node.calls), *(test.sql for test in rows.remaining)]
    if sum(map(len, expressions)) > FRAGMENT_CHARS_MAX or not all(map(scan.is_local, expressions)):
        return
    values = [*keys.values(), *(value for aggregate in node.calls for value in aggregate.call.values)]
    if any(value.type is None for value in values):
        return
    splitter = _Splitter(plan.names)
    key_sql = {name: key.sql if scan.is_per_device(key.sql) else splitter.key(key) for name, key in keys.items()}
    merged = [call.pick or call.sql if ignores_repeats(call, scan) else splitter.split(call) for call in node.calls]
    if None in merged or len(splitter.reduction.types) > PARTIAL_COLUMNS_MAX:
        return
    scan.reduction = splitter.reduction
    scan.filters += rows.remaining
    node.input = TableRead(scan)
    node.key_sql = key_sql
    node.columns = dict(zip(node.columns, filter(None, merged), strict=True))
    node.windows = splitter.deviations
    node.step = AggregateStep.MERGE


class _Splitter:
    """Splits aggregates into partial columns for a fragment and the SQL that merges them.

    `deviations` maps window functions over each group's partial rows to their column names.
    """

    def __init__(self, names: ColumnNames) -> None:
        self.reduction = Reduction()
        self.deviations: dict[GroupWindow, str] = {}
        self._names = names

    def key(self, value: SqlValue) -> str:
        """Group the rows by an expression, and return its column."""
        if value.sql not in self.reduction.keys:
            self.reduction.keys[value.sql] = self._new_column(value.type)
        return self.reduction.keys[value.sql]

    def split(self, aggregate: SqlAggregate) -> str | RowPick | None:
        """Add an aggregate's partial columns and return the expression that merges them, or None if it cannot split."""
        name, function = aggregate.name, aggregate.function
        call = replace(aggregate.call, values=function.check_arguments(aggregate.call.values))
        kind = call.values[0].type
        if aggregate.pick is not None:
            return self._pick(aggregate.pick, call)
        if call.distinct or name == "approx_count_distinct":
            return function.translate(self._over_keys(call, keeps_nulls=name == "array_agg")).sql
        if name in ("count", "count_if"):
            return f"CAST(coalesce(sum({self._partial(aggregate.sql, INT64)}), 0) AS BIGINT)"
        if name == "exact_sum":
            return f"sum({self._partial(aggregate.sql, aggregate.column.type)})"
        if name in ("min", "max"):
            return self._reaggregate(name, call, kind)
        if name in ("sum", "avg"):
            total = self._sum(call)
            return total if name == "sum" else f"{total} / sum({self._partial(call.apply('count', *call.sql), INT64)})"
        if name == "extreme":
            return extreme_of(
                self._reaggregate("min", call, kind), self._reaggregate("max", call, kind), kind in FLOATS
            )
        return self._moments(name, call) if name in _MOMENTS else None

    def _over_keys(self, call: SqlCall, *, keeps_nulls: bool) -> SqlCall:
        """Group the rows by the arguments of a DISTINCT aggregate, and return the call over those keys."""
        columns = [
            value
            if index and not names_in(value.sql)
            else column_value(self.key(SqlValue(f"({call.apply_filter(value.sql)})", value.type)), value.type)
            for index, value in enumerate(call.values)
        ]
        # The key of an excluded row is null, which all other aggregates skip.
        test = self.key(SqlValue(f"({call.filter})", BOOLEAN)) if call.filter and keeps_nulls else ""
        return replace(call, values=columns, filter=test, order=substitute(call.order, {call.sql[0]: columns[0].sql}))

    def _sum(self, call: SqlCall) -> str:
        rounded = self._partial(sum_sql(call), DOUBLE)
        if call.values[0].type in INTEGERS:
            return merged_integer_sum(rounded, self._partial(remainder_sql(call), DOUBLE))
        return f"sum({rounded})"

    def _reaggregate(self, function: str, call: SqlCall, kind: Type) -> str:
        return f"{function}({self._partial(call.apply(function, *call.sql), kind)})"

    def _pick(self, pick: RowPick, call: SqlCall) -> RowPick:
        """Split a row-picking aggregate. The fragment also returns the ranking keys, so the merge can rank again."""
        types = {value.sql: value.type for value in call.values}
        *keys, value = (
            self._partial(RowPick(pick.ranking, sql), types[sql]) for sql in (*pick.ranking.keys, pick.value)
        )
        return RowPick(Ranking(pick.ranking.side, tuple(keys)), value)

    def _moments(self, name: str, call: SqlCall) -> str:
        """Split a variance, covariance or correlation into partial counts, means and second moments."""
        x, y = call.sql[0], call.sql[-1]
        if x != y:
            x, y = f"CASE WHEN {y} IS NOT NULL THEN {x} END", f"CASE WHEN {x} IS NOT NULL THEN {y} END"
        count = self._partial(call.apply("count", x), INT64)

        def deviation(sql: str) -> str:
            # Means are taken relative to that of the largest part, because sums of their squares would cancel.
            low, high, mean = (call.apply(function, sql) for function in ("min", "max", "favg"))
            column = self._partial(f"CASE WHEN {low} = {high} THEN {low} ELSE {mean} END", DOUBLE)
            relative = f"{column} - arg_max({column}, {count})"
            return self.deviations.setdefault(GroupWindow(relative), self._names.new())

        def comoment(first: str, second: str) -> str:
            within = call.apply("var_pop", first) if len(call.values) == 1 else call.apply("covar_pop", first, second)
            within, a, b = self._partial(within, DOUBLE), deviation(first), deviation(second)
            total = f"sum({count} * ({within} + {a} * {b})) - sum({count} * {a}) * (sum({count} * {b}) / sum({count}))"
            return f"CASE WHEN count({within}) = 1 THEN sum({count} * {within}) ELSE {total} END"

        if name == "corr":
            return f"{comoment(x, y)} / (sqrt({comoment(x, x)}) * sqrt({comoment(y, y)}))"
        sql = f"{comoment(x, y)} / nullif(sum({count}) - {0 if name.endswith('_pop') else 1}, 0)"
        return f"sqrt({sql})" if name.startswith("stddev") else sql

    def _partial(self, aggregate: str | RowPick, kind: Type) -> str:
        if aggregate not in self.reduction.aggregates:
            self.reduction.aggregates[aggregate] = self._new_column(kind)
        return self.reduction.aggregates[aggregate]

    def _new_column(self, kind: Type) -> str:
        name = self._names.new()
        self.reduction.types[name] = client_type(kind)
        if SQL_TYPES[kind] != SQL_TYPES[client_type(kind)]:
            self.reduction.types[name], self.reduction.sent_as_text[name] = STRING, SQL_TYPES[kind]
        return name
