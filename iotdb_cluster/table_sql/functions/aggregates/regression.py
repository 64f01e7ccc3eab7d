"""Linear regression, as expressions over counts, means and covariances, so that the data groups can compute it."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from iotdb_cluster.table_sql.expressions.calls import Parameter, SqlAggregateFunction
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import AS_NUMBER, DOUBLE, INT64, TIMESTAMP
from iotdb_cluster.table_sql.expressions.values import SqlValue, computed_value, widen
from iotdb_cluster.table_sql.functions.aggregates.counts import COUNT
from iotdb_cluster.table_sql.functions.aggregates.moments import COVAR_POP
from iotdb_cluster.table_sql.functions.aggregates.sums import AVG

_PAIR = (Parameter("y", AS_NUMBER, DOUBLE), Parameter("x", (*AS_NUMBER, TIMESTAMP), DOUBLE))
_SLOPE = "{xy} / nullif({xx}, 0)"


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
        _PAIR,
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
