"""Splits aggregates of arbitrary expressions into a partial step for the data groups and a final merge."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from iotdb_cluster.tables.select.calls import SqlCall
from iotdb_cluster.tables.select.expressions import SqlAggregate
from iotdb_cluster.tables.select.functions import extreme_of
from iotdb_cluster.tables.select.group_windows import GroupWindow
from iotdb_cluster.tables.select.picks import Ranking, RowPick
from iotdb_cluster.tables.select.plans import Reduction, RowPredicate
from iotdb_cluster.tables.select.pushdown import FRAGMENT_CHARS_MAX, is_local, is_per_device
from iotdb_cluster.tables.select.scopes import Relation, Workspace
from iotdb_cluster.tables.select.state_pushdown import ignores_repeats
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
from iotdb_cluster.tables.select.values import SqlValue, column_value, names_in, substitute

PARTIAL_COLUMNS_MAX = 256
_MOMENTS = ("variance", "var_pop", "stddev", "stddev_pop", "covar_samp", "covar_pop", "corr")


class AggregateMerge(NamedTuple):
    """The coordinator's merge of partial aggregates: the SQL of each key and aggregate, and their FROM clause.

    The aggregates also read the `windows` over the rows of each group.
    """

    keys: list[str]
    aggregates: list[str | RowPick]
    body: str
    windows: Mapping[GroupWindow, str]


def push_reduction(
    workspace: Workspace,
    source: Relation,
    keys: Sequence[SqlValue],
    aggregates: Sequence[SqlAggregate],
    conditions: Sequence[RowPredicate],
) -> AggregateMerge | None:
    """Push a filtered GROUP BY into the scan's fragment. Return the coordinator's merge, or None if impossible."""
    expressions = [*(key.sql for key in keys), *(call.sql for call in aggregates), *(test.sql for test in conditions)]
    if source.scan is None or source.scan.name in workspace.unreduced:
        return None
    if sum(map(len, expressions)) > FRAGMENT_CHARS_MAX:
        return None
    values = [*keys, *(value for aggregate in aggregates for value in aggregate.call.values)]
    if not all(is_local(sql, source) for sql in expressions) or any(value.type is None for value in values):
        return None
    splitter = _Splitter(workspace)
    merged_keys = [key.sql if is_per_device(key.sql, source.origins) else splitter.key(key) for key in keys]
    merged = [
        call.pick or call.sql if ignores_repeats(call, source.origins) else splitter.split(call) for call in aggregates
    ]
    if None in merged or len(splitter.reduction.types) > PARTIAL_COLUMNS_MAX:
        return None
    source.scan.reduction = splitter.reduction
    source.scan.filters += conditions
    decoded = ", ".join(f"CAST({name} AS {kind}) AS {name}" for name, kind in splitter.reduction.sent_as_text.items())
    rows = f"(SELECT * REPLACE ({decoded}) FROM {source.sql})" if decoded else source.sql
    return AggregateMerge(merged_keys, list(filter(None, merged)), f"FROM {rows}", splitter.deviations)


class _Splitter:
    """Splits aggregates into partial columns for a fragment and the SQL that merges them.

    `deviations` maps window functions over each group's partial rows to their column names.
    """

    def __init__(self, workspace: Workspace) -> None:
        self.reduction = Reduction()
        self.deviations: dict[GroupWindow, str] = {}
        self._workspace = workspace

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
            return self.deviations.setdefault(GroupWindow(relative), self._workspace.new_column(DOUBLE).sql)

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
        name = self._workspace.new_column(kind).sql
        self.reduction.types[name] = client_type(kind)
        if SQL_TYPES[kind] != SQL_TYPES[client_type(kind)]:
            self.reduction.types[name], self.reduction.sent_as_text[name] = STRING, SQL_TYPES[kind]
        return name
