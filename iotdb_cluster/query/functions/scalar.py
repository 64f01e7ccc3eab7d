"""Scalar functions of numbers, and those that take any type."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.expressions.values import (
    BLOB,
    BOOLEAN,
    DATE,
    DOUBLE,
    KINDS,
    ValueKind,
    constant_column,
    doubles,
    invalid_query,
)
from iotdb_cluster.query.functions.definitions import (
    ANY,
    NUMBER,
    SAME_TYPE,
    FunctionInput,
    FunctionOption,
    LambdaFunction,
    ResultType,
    ScalarFunction,
    SqlFunction,
    literal_text,
    parse_flag,
    parse_integer,
    parse_number,
)
from iotdb_cluster.schema.cells import read_binary, read_date
from iotdb_cluster.sql import parse_expression
from iotdb_cluster.sql.ast.expressions import Call, Constant, Expression

PLACES_MAX = 308  # a larger power of ten is not a DOUBLE
_LAMBDA = re.compile(r"\s*\(?([\w\s,]*?)\)?\s*->\s*\{(.*)\}\s*", re.DOTALL)


def _math_function(
    name: str, apply: Callable[[Any], Any], description: str, example: str, **fields: Any
) -> ScalarFunction:
    """Define a function from one number to a DOUBLE."""

    def compute(column: Column) -> Column:
        with np.errstate(all="ignore"):
            return Column(DataType.DOUBLE, apply(doubles(column)), column.valid)

    return ScalarFunction(name, (NUMBER,), DOUBLE, description, example, compute, **fields)


def _abs(column: Column) -> Column:
    return Column(column.type, np.abs(np.asarray(column.values)), column.valid)


def _round(column: Column, places: int) -> Column:
    with np.errstate(all="ignore"):
        scale = 10.0 ** max(-PLACES_MAX, min(places, PLACES_MAX))
        return Column(DataType.DOUBLE, np.rint(doubles(column) * scale) / scale, column.valid)


def _round_label(call: Call, inputs: Sequence[str]) -> str:
    return f"ROUND({','.join([*inputs, *(node.text for node in call.arguments[1:] if isinstance(node, Constant))])})"


def _in_range(column: Column, lower: float, upper: float = math.inf) -> Column:
    numbers = doubles(column)
    return Column(DataType.BOOLEAN, (numbers >= lower) & (numbers <= upper), column.valid)


def _parse_type(text: str) -> ValueKind:
    if text.upper() not in KINDS:
        raise ValueError(f'one of {", ".join(KINDS)}, not "{text[:100]}"')
    return KINDS[text.upper()]


def _parse_constant(text: str, kind: ValueKind) -> Any:
    """Parse the `value` attribute of CONST as the given type. Raises CallerError if it is invalid."""
    if kind == BLOB:
        return read_binary(f"X'{text.encode().hex()}'")
    if kind.is_text or kind == BOOLEAN:
        return text.encode() if kind.is_text else parse_flag(text)
    try:
        if kind == DATE and not text.isdecimal():
            return read_date(text)
        with np.errstate(over="ignore"):
            return kind.type.dtype.type(float(text) if kind.type.dtype.kind == "f" else int(text))
    except OverflowError, ValueError, CallerError:
        raise invalid_query(f'attribute "value" of CONST must be a valid {kind.name}, not "{text[:100]}"') from None


def _constant(columns: Sequence[Column], text: str, kind: ValueKind) -> Column:
    present = np.logical_or.reduce([column.mask() for column in columns])
    values = constant_column(kind, _parse_constant(text, kind), len(present)).values
    return Column(kind.type, values, None if present.all() else present)


def _constant_type(_: ValueKind, text: str, kind: ValueKind) -> ValueKind:
    _parse_constant(text, kind)  # fail before any row is read
    return kind


class _Diff:
    """The DIFF function: subtracts the previous value from each value, across batches."""

    def __init__(self, ignore_null: bool) -> None:
        self._ignore_null = ignore_null
        self._previous: float | None = None

    @np.errstate(all="ignore")
    def __call__(self, column: Column) -> Column:
        numbers, present = doubles(column), column.mask()
        rows = np.flatnonzero(present) if self._ignore_null else np.arange(len(numbers))
        differences, valid = np.zeros(len(numbers)), np.zeros(len(numbers), np.bool_)
        if not len(rows):
            return Column(DataType.DOUBLE, differences, valid)
        has_value = present[rows]
        differences[rows[1:]] = numbers[rows[1:]] - numbers[rows[:-1]]
        valid[rows[1:]] = has_value[1:] & has_value[:-1]
        if self._previous is not None and has_value[0]:
            differences[rows[0]], valid[rows[0]] = numbers[rows[0]] - self._previous, True
        self._previous = float(numbers[rows[-1]]) if has_value[-1] else None
        return Column(DataType.DOUBLE, differences, valid)


def _parse_lambda(text: str) -> tuple[list[str], Expression]:
    """Return the parameters and the body of `(x, y) -> {x + y}`. The body is an SQL expression."""
    match = _LAMBDA.fullmatch(text)
    if match is None:
        raise ValueError("an expression such as (x, y) -> {x + y}")
    return [name.strip() for name in match[1].split(",")], parse_expression(match[2])


# fmt: off
FUNCTIONS: tuple[SqlFunction, ...] = (
    _math_function("SIN", np.sin, "Sine of an angle in radians.", "SIN(x) -> -0.479, 0, 0.841", legacy=True),
    _math_function("COS", np.cos, "Cosine of an angle in radians.", "COS(x) -> 0.878, 1, 0.54", legacy=True),
    _math_function("TAN", np.tan, "Tangent of an angle in radians.", "TAN(x) -> -0.546, 0, 1.557", legacy=True),
    _math_function("ASIN", np.arcsin, "Inverse sine, in radians.", "ASIN(x) -> -0.524, 0, 1.571", legacy=True),
    _math_function("ACOS", np.arccos, "Inverse cosine, in radians.", "ACOS(x) -> 2.094, 1.571, 0", legacy=True),
    _math_function("ATAN", np.arctan, "Inverse tangent, in radians.", "ATAN(x) -> -0.464, 0, 0.785", legacy=True),
    _math_function("SINH", np.sinh, "Hyperbolic sine.", "SINH(x) -> -0.521, 0, 1.175"),
    _math_function("COSH", np.cosh, "Hyperbolic cosine.", "COSH(x) -> 1.128, 1, 1.543"),
    _math_function("TANH", np.tanh, "Hyperbolic tangent.", "TANH(x) -> -0.462, 0, 0.762"),
    _math_function("DEGREES", np.degrees, "Converts radians to degrees.", "DEGREES(x) -> -28.648, 0, 57.296",
        legacy=True),
    _math_function("RADIANS", np.radians, "Converts degrees to radians.", "RADIANS(n) -> 0.07, 0.07, 0.175",
        legacy=True),
    _math_function("SIGN", np.sign, "-1, 0 or 1, by the sign of x.", "SIGN(x) -> -1, 0, 1", legacy=True),
    _math_function("CEIL", np.ceil, "Rounds up to an integer.", "CEIL(n / 3) -> 2, 2, 4", legacy=True),
    _math_function("FLOOR", np.floor, "Rounds down to an integer.", "FLOOR(x) -> -1, 0, 1", legacy=True),
    _math_function("EXP", np.exp, "e to the power of x.", "EXP(x) -> 0.607, 1, 2.718", legacy=True),
    _math_function("LN", np.log, "Natural logarithm.", "LN(n) -> 1.386, 1.386, 2.303", legacy=True,
        java_class="UDTFLog"),
    _math_function("LOG10", np.log10, "Base 10 logarithm.", "LOG10(n) -> 0.602, 0.602, 1", legacy=True),
    _math_function("SQRT", np.sqrt, "Square root.", "SQRT(n) -> 2, 2, 3.162", legacy=True),
    ScalarFunction(
        "PI", (ANY,), DOUBLE, "The number pi in each row that has any argument.", "PI(x) -> 3.142, 3.142, 3.142",
        lambda columns: _constant(columns, str(math.pi), DOUBLE), variadic=True, java_class="UDTFConstPi"),
    ScalarFunction(
        "E", (ANY,), DOUBLE, "The number e in each row that has any argument.", "E(x) -> 2.718, 2.718, 2.718",
        lambda columns: _constant(columns, str(math.e), DOUBLE), variadic=True, java_class="UDTFConstE"),
    ScalarFunction("ABS", (NUMBER,), SAME_TYPE, "Absolute value.", "ABS(x) -> 0.5, 0, 1", _abs, legacy=True),
    ScalarFunction(
        "ROUND", (NUMBER,), DOUBLE, "Rounds to a number of decimal places; halves go to the even neighbor.",
        "ROUND(n / 3, 1) -> 1.3, 1.3, 3.3", _round, label=_round_label, legacy=True, built_in_scalar=True,
        constants=(FunctionOption("places", lambda node: parse_integer(literal_text(node)), 0),)),
    ScalarFunction(
        "ON_OFF", (NUMBER,), BOOLEAN, "Whether x is at least the threshold.",
        "ON_OFF(x, 'threshold'='0') -> false, true, true", _in_range,
        attributes=(FunctionOption("threshold", parse_number),)),
    ScalarFunction(
        "IN_RANGE", (NUMBER,), BOOLEAN, "Whether x is between the bounds, inclusive.",
        "IN_RANGE(x, 'lower'='-1', 'upper'='0') -> true, true, false", _in_range,
        attributes=(FunctionOption("lower", parse_number), FunctionOption("upper", parse_number)),
        conflict=lambda lower, upper: "Upper can not be smaller than lower." if upper < lower else None),
    ScalarFunction(
        "DIFF", (NUMBER,), DOUBLE, "x minus the previous x. With `ignoreNull`, rows without x are skipped.",
        "DIFF(n) -> null, 0, 6", _Diff, attributes=(FunctionOption("ignoreNull", parse_flag, True),), stateful=True,
        built_in_scalar=True),
    ScalarFunction(
        "CONST", (ANY,), ResultType("`type`", _constant_type), "A constant in each row that has any argument.",
        "CONST(x, 'value'='7', 'type'='INT32') -> 7, 7, 7", _constant, variadic=True,
        attributes=(FunctionOption("value"), FunctionOption("type", _parse_type))),
    LambdaFunction(
        "JEXL", (ANY,), ResultType("the expression's type", SAME_TYPE.of),
        "Evaluates an expression of the arguments. The body uses SQL syntax; JEXL statements are not supported.",
        "JEXL(x, n, 'expr'='(a, b) -> {a * b}') -> -2, 0, 10", attributes=(FunctionOption("expr", _parse_lambda),),
        variadic=True, stateful=True),
    SqlFunction(
        "CAST", (FunctionInput("x AS type"),), ResultType("`type`", SAME_TYPE.of),
        "Converts to another type. A cast to an integer rounds halves up; a value that does not fit is an error.",
        "CAST(x AS INT32) -> 0, 0, 1", built_in_scalar=True),
)
# fmt: on
