"""Variances, covariances and correlation. Their partial aggregates are counts, means and second moments."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from iotdb_cluster.table_sql.expressions.calls import REAL, Partials, SqlAggregateFunction, SqlCall
from iotdb_cluster.table_sql.expressions.group_windows import GroupWindow
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import DOUBLE, INT64

_PAIR = (replace(REAL, name="y"), REAL)


class _Moments:
    """The partial aggregates of a call's arguments `x` and `y`, over the rows that have both."""

    def __init__(self, call: SqlCall, partials: Partials) -> None:
        self._call = call
        self._partials = partials
        x, y = call.sql[0], call.sql[-1]
        self.x = x if x == y else Sql("CASE WHEN {} IS NOT NULL THEN {} END", y, x)
        self.y = y if x == y else Sql("CASE WHEN {} IS NOT NULL THEN {} END", x, y)
        self.count = partials.aggregate(call.apply("count", self.x), INT64)

    def comoment(self, first: Sql, second: Sql) -> Sql:
        """Return SQL for the sum of the products of two arguments' deviations from their means."""
        call, count = self._call, self.count
        within = call.apply("var_pop", first) if len(call.values) == 1 else call.apply("covar_pop", first, second)
        within = self._partials.aggregate(within, DOUBLE)
        a, b = self._deviation(first), self._deviation(second)
        total = Sql(
            "sum({count} * ({within} + {a} * {b})) - sum({count} * {a}) * (sum({count} * {b}) / sum({count}))",
            count,
            within,
            a,
            b,
        )
        return Sql("CASE WHEN count({within}) = 1 THEN sum({count} * {within}) ELSE {total} END", within, count, total)

    def _deviation(self, sql: Sql) -> Sql:
        # Means are taken relative to that of the largest part, because sums of their squares would cancel.
        low, high, mean = (self._call.apply(function, sql) for function in ("min", "max", "favg"))
        column = self._partials.aggregate(
            Sql("CASE WHEN {low} = {high} THEN {low} ELSE {mean} END", low, high, mean), DOUBLE
        )
        return self._partials.window(GroupWindow(Sql("{column} - arg_max({column}, {})", column, self.count)))


def _covariance(correction: int, call: SqlCall, partials: Partials) -> Sql:
    """Merge a variance or covariance. The `correction` of the count is 1 for a sample, and 0 for a population."""
    moments = _Moments(call, partials)
    return Sql("{} / nullif(sum({}) - {}, 0)", moments.comoment(moments.x, moments.y), moments.count, correction)


def _standard_deviation(correction: int, call: SqlCall, partials: Partials) -> Sql:
    return Sql("sqrt({})", _covariance(correction, call, partials))


def _correlation(call: SqlCall, partials: Partials) -> Sql:
    moments = _Moments(call, partials)
    x, y = moments.x, moments.y
    return Sql("{} / (sqrt({}) * sqrt({}))", moments.comoment(x, y), moments.comoment(x, x), moments.comoment(y, y))


# fmt: off
COVAR_POP = SqlAggregateFunction(
    "covar_pop", _PAIR, DOUBLE, "covar_pop", "Population covariance.", "covar_pop(n, x) -> 1.667",
    split=partial(_covariance, 0))
MOMENTS = (
    SqlAggregateFunction(
        "stddev", (REAL,), DOUBLE, "stddev_samp", "Sample standard deviation. Also `stddev_samp`.",
        "stddev(n) -> 3.464", split=partial(_standard_deviation, 1), aliases=("stddev_samp",)),
    SqlAggregateFunction(
        "stddev_pop", (REAL,), DOUBLE, "stddev_pop", "Population standard deviation.", "stddev_pop(n) -> 2.828",
        split=partial(_standard_deviation, 0)),
    SqlAggregateFunction(
        "variance", (REAL,), DOUBLE, "var_samp", "Sample variance. Also `var_samp`.", "variance(n) -> 12.0",
        split=partial(_covariance, 1), aliases=("var_samp",)),
    SqlAggregateFunction(
        "var_pop", (REAL,), DOUBLE, "var_pop", "Population variance.", "var_pop(n) -> 8.0",
        split=partial(_covariance, 0)),
    SqlAggregateFunction(
        "corr", _PAIR, DOUBLE, "corr", "Pearson correlation coefficient.", "corr(n, x) -> 0.945", split=_correlation),
    COVAR_POP,
    SqlAggregateFunction(
        "covar_samp", _PAIR, DOUBLE, "covar_samp", "Sample covariance.", "covar_samp(n, x) -> 2.5",
        split=partial(_covariance, 1)),
)
# fmt: on
