"""Translates `width_bucket`, whose arithmetic and comparisons follow the rules of the dialect."""

from __future__ import annotations

import math
from collections.abc import Callable
from decimal import Decimal

from sqlglot import exp

from iotdb_cluster.table_sql.bind.expressions import SqlCompiler, bound_function
from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions.arrays import constant_elements
from iotdb_cluster.table_sql.expressions.calls import NUMBER, Parameter
from iotdb_cluster.table_sql.expressions.rules import TypeRules
from iotdb_cluster.table_sql.expressions.tree import Sql, joined
from iotdb_cluster.table_sql.expressions.types import DOUBLE, INT32, INTEGERS, NUMBERS, ArrayType
from iotdb_cluster.table_sql.expressions.values import SqlValue, computed_value, constant, evaluate_once, failure
from iotdb_cluster.tables.errors import semantic_error

SIGNATURE = "width_bucket(x, low [, high] [, count])"


def floored_quotient(dividend: SqlValue, divisor: SqlValue) -> SqlValue:
    return computed_value(Sql("floor({} / {})", dividend, divisor), DOUBLE)


def threshold_bucket(rules: TypeRules, value: SqlValue, thresholds: SqlValue) -> SqlValue:
    """Translate width_bucket with an array of the buckets' lower bounds."""
    bounds = thresholds.constant
    if (
        not isinstance(thresholds.type, ArrayType)
        or bounds is None
        or not all(isinstance(bound, int | float | Decimal) and not math.isnan(bound) for bound in bounds)
        or list(bounds) != sorted(bounds)
    ):
        raise unsupported("width_bucket with anything but a sorted array of constant numbers")

    def bucket(x: SqlValue, *lows: SqlValue) -> Sql:
        cases = joined(
            (Sql("WHEN {} THEN {}", rules.compare("<", x, low), index) for index, low in enumerate(lows)), " "
        )
        return Sql("CASE {} WHEN {} IS NOT NULL THEN {} END", cases, x, len(lows))

    return computed_value(
        evaluate_once(rules.unify([value, *constant_elements(thresholds)], "width_bucket"), bucket), INT32
    )


def equal_bucket(
    rules: TypeRules, numbers: list[SqlValue], buckets: SqlValue, divide: Callable[[SqlValue, SqlValue], SqlValue]
) -> SqlValue:
    """Translate width_bucket with equal buckets. `numbers` are the value and both bounds, and `divide` rounds down."""

    def bucket(x: SqlValue, low: SqlValue, high: SqlValue, count: SqlValue) -> Sql:
        def test(left: SqlValue, symbol: str, right: SqlValue) -> Sql:
            return rules.compare(symbol, left, right).sql

        offset, width = rules.arithmetic("*", count, rules.arithmetic("-", x, low)), rules.arithmetic("-", high, low)
        number, span = (rules.cast(value, DOUBLE).sql for value in (x, width))
        message = "width_bucket needs a number, different finite bounds and a positive count"
        return Sql(
            "CASE WHEN {number} + {span} + {count} IS NULL THEN NULL "
            "WHEN isnan({number}) OR {span} = 0 OR NOT isfinite({span}) OR {count} <= 0 THEN {invalid} "
            "WHEN if({span} > 0, {}, {}) THEN 0 "
            "WHEN if({span} > 0, {}, {}) THEN {count} + 1 "
            "ELSE least({} + 1, {count}) END",
            number,
            span,
            count,
            failure(message, sqlstate=rules.conventions.sqlstate("2201G")),
            test(x, "<", low),
            test(x, ">", low),
            test(x, ">=", high),
            test(x, "<=", high),
            rules.cast(divide(offset, width), INT32),
        )

    return computed_value(evaluate_once([*numbers, rules.cast(buckets, INT32)], bucket), INT32)


def _argument(compiler: SqlCompiler, node: exp.Expr) -> SqlValue:
    """Translate an argument. An array that mixes constant integers and decimals becomes a constant too."""
    value = compiler.value(node)
    if isinstance(node, exp.Array) and value.type == ArrayType(DOUBLE) and not value.is_constant:
        elements = [compiler.value(element) for element in node.expressions]
        if all(element.is_constant and element.type in NUMBERS for element in elements):
            return constant(tuple(float(element.constant) for element in elements), value.type)
    return value


def _width_bucket(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    """Translate width_bucket in a table session, which has no exact decimals."""
    rules = compiler.rules
    values = [_argument(compiler, argument) for argument in node.expressions]
    kinds = [value.type for value in values]
    if len(values) == 2 and kinds[0] in (*NUMBERS, None):
        return threshold_bucket(rules, *values)
    if len(values) != 4 or not {*kinds} <= {*NUMBERS, None} or kinds[3] not in (*INTEGERS, None):
        raise semantic_error("width_bucket takes three numbers and an integer, or a number and an array of numbers")
    return equal_bucket(rules, [rules.cast(value, DOUBLE) for value in values[:3]], values[3], floored_quotient)


WIDTH_BUCKET = bound_function(
    SIGNATURE,
    _width_bucket,
    "The bucket of x, from 1, among `count` equal ones: 0 below `low`, and `count` + 1 from `high` on. "
    "With two arguments, `low` is a sorted constant array of lower bounds.",
    parameters=(
        NUMBER,
        Parameter("low"),
        Parameter("high", NUMBERS, optional=True),
        Parameter("count", INTEGERS, optional=True),
    ),
    returns=INT32,
    example="width_bucket(n, 0, 10, 5) -> 3, 3, 6",
)
