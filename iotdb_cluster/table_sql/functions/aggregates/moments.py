"""Variances, covariances, correlation and linear regression.

Their partial aggregates are counts, means and second moments. A regression is an expression over other aggregates.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from iotdb_cluster.table_sql.expressions.calls import REAL, Parameter, Partials, SqlAggregateFunction, SqlCall
from iotdb_cluster.table_sql.expressions.group_windows import GroupWindow
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import AS_NUMBER, DOUBLE, INT64, TIMESTAMP
from iotdb_cluster.table_sql.expressions.values import SqlValue, computed_value, widen
from iotdb_cluster.table_sql.functions.aggregates.counts import COUNT
from iotdb_cluster.table_sql.functions.aggregates.sums import AVG

_PAIR = (replace(REAL, name="y"), REAL)
_REGRESSION_PAIR = (Parameter("y", AS_NUMBER, DOUBLE), Parameter("x", (*AS_NUMBER, TIMESTAMP), DOUBLE))
_CORRELATED_PAIR = tuple(Parameter(name, (*AS_NUMBER, TIMESTAMP), DOUBLE) for name in "yx")
_SLOPE = "{xy} / nullif({xx}, 0)"


def _paired(call: SqlCall) -> tuple[Sql, Sql]:
    """Return a call's first and last argument, each null in the rows that lack the other."""
    x, y = call.sql[0], call.sql[-1]
    template = "CASE WHEN {} IS NOT NULL THEN {} END"
    return (x, y) if x == y else (Sql(template, y, x), Sql(template, x, y))


class _Moments:
    """The partial aggregates of a call's arguments `x` and `y`, over the rows that have both."""

    def __init__(self, call: SqlCall, partials: Partials) -> None:
        self._call = call
        self._partials = partials
        self.x, self.y = _paired(call)
        self.count = partials.aggregate(call.apply("count", self.x), INT64)

    def comoment(self, first: Sql, second: Sql) -> Sql:
        """Return SQL for the sum of the products of two arguments' deviations from their means."""
        call, count = self._call, self.count
        within = call.apply("var_pop", first) if len(call.values) == 1 else call.apply("covar_pop", first, second)
        within = self._partials.aggregate(within, DOUBLE)
        a, b = self._deviation(first), self._deviation(second)
        template = "sum({count} * ({within} + {a} * {b})) - sum({count} * {a}) * (sum({count} * {b}) / sum({count}))"
        total = Sql(template, count, within, a, b)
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


def _correlation(call: SqlCall) -> Sql:
    spreads = (Sql("{} - {}", call.apply("max", side), call.apply("min", side)) for side in _paired(call))
    return Sql("CASE WHEN {} <> 0 AND {} <> 0 THEN {} END", *spreads, call.apply("corr", *call.sql))


def _merged_correlation(call: SqlCall, partials: Partials) -> Sql:
    moments = _Moments(call, partials)
    x, y = moments.x, moments.y
    template = "{} / (sqrt(nullif({}, 0)) * sqrt(nullif({}, 0)))"
    return Sql(template, moments.comoment(x, y), moments.comoment(x, x), moments.comoment(y, y))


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
        "corr", _CORRELATED_PAIR, DOUBLE, _correlation,
        "Pearson correlation coefficient; null if x or y is constant.",
        "corr(n, x) -> 0.945", split=_merged_correlation),
    COVAR_POP,
    SqlAggregateFunction(
        "covar_samp", _PAIR, DOUBLE, "covar_samp", "Sample covariance.", "covar_samp(n, x) -> 2.5",
        split=partial(_covariance, 1)),
)
# fmt: on


def _regression(formula: str, _rules: Any, values: Sequence[SqlValue], apply: Callable[..., SqlValue]) -> SqlValue:
    def paired(value: SqlValue, other: SqlValue) -> SqlValue:
        return computed_value(Sql("CASE WHEN {} IS NOT NULL THEN {} END", other, widen(value, DOUBLE)), DOUBLE)

    sides = {"y": paired(*values), "x": paired(*reversed(values))}
    if formula == "{n}":
        return apply(COUNT, sides["x"])

    def term(name: str) -> Sql:
        if name == "n":
            return apply(COUNT, sides["x"]).sql
        function = AVG if len(name) == 1 else COVAR_POP
        return apply(function, *(sides[letter] for letter in name)).sql

    labels = dict.fromkeys(re.findall(r"\{(\w+)\}", formula))
    return computed_value(Sql(formula, *map(term, labels)), DOUBLE)


def _entry(name: str, formula: str, description: str, result: float) -> SqlAggregateFunction:
    """Define an aggregate by a formula over the count `n`, the means `x` and `y`, and covariances such as `xy`."""
    return SqlAggregateFunction(
        f"regr_{name}",
        _REGRESSION_PAIR,
        INT64 if name == "count" else DOUBLE,
        None,
        description,
        f"regr_{name}(n, x) -> {result}",
        compose=partial(_regression, formula),
        refuses=("DISTINCT",),
    )


REGRESSIONS = (
    _entry("slope", _SLOPE, "Slope of the least-squares line; null if x is constant.", 4.286),
    _entry("intercept", "{y} - {x} * " + _SLOPE, "Value of the least-squares line at x = 0.", 5.286),
    _entry(
        "r2",
        "CASE WHEN {xx} = 0 THEN NULL WHEN {yy} = 0 THEN 1 ELSE {xy} * {xy} / ({xx} * {yy}) END",
        "Square of the correlation coefficient.",
        0.893,
    ),
    _entry("count", "{n}", "Number of pairs: the rows that have both values.", 3),
    _entry("avgx", "{x}", "Mean of x over the pairs.", 0.167),
    _entry("avgy", "{y}", "Mean of y over the pairs.", 6.0),
    _entry("sxx", "{n} * {xx}", "Sum of the squared deviations of x over the pairs.", 1.167),
    _entry("syy", "{n} * {yy}", "Sum of the squared deviations of y over the pairs.", 24.0),
    _entry("sxy", "{n} * {xy}", "Sum of the products of the deviations over the pairs.", 5.0),
)
