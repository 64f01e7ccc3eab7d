"""SQL for PostgreSQL's numeric, in which each value has its own scale.

If the scale is known in advance, a value is a `DecimalType`, with which DuckDB computes. Otherwise it is NUMERIC, a
string in the form of `decimals.sortable_text`, for which the most common operations are written in SQL. The others,
and values that are too long for those, are left to the engine's slow function `exact_numeric`.
"""

from __future__ import annotations

from contextlib import suppress
from decimal import Decimal

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.tables.select.decimals import SIGNIFICANT_DIGITS, calculate, checked_decimal, scale_of
from iotdb_cluster.tables.select.types import (
    FLOAT,
    FLOATS,
    INT16,
    INT32,
    INTEGERS,
    NUMERIC,
    SQL_TYPES,
    DecimalType,
    Type,
)
from iotdb_cluster.tables.select.values import SqlValue, bind, computed_value, constant

DECIMAL_SCALE_MAX = 18  # leaves room for any bigint before the point
ALL_INTEGERS = (INT16, *INTEGERS)
WHOLE = DecimalType(0)
NUMERIC_TEXT = r"[-+]?(([0-9]+\.?[0-9]*|\.[0-9]+)(e[-+]?[0-9]{1,5})?|inf|infinity)|nan"  # in lower case

_ZERO = constant(0, INT32)


def numeric_constant(number: Decimal) -> SqlValue:
    number = checked_decimal(number)
    is_fixed = number.is_finite() and max(scale_of(number), number.adjusted()) <= DECIMAL_SCALE_MAX
    return constant(number, DecimalType(scale_of(number)) if is_fixed else NUMERIC)


def fixed_scale(kind: Type) -> int | None:
    """Return the scale of an integer or fixed-scale type, and None for any other."""
    return kind.scale if isinstance(kind, DecimalType) else 0 if kind in ALL_INTEGERS else None


def numeric_text(value: SqlValue) -> str:
    """Return SQL for the text of an integer or numeric."""
    return f"split_part({value.sql}, ' ', 2)" if value.type is NUMERIC else f"CAST({value.sql} AS VARCHAR)"


def _sortable(text: str) -> str:
    """Return SQL for `decimals.sortable_text`, given the repeatable text of a finite number."""
    key = (
        f"(10000 + strlen(split_part(ltrim({text}, '-'), '.', 1))) || rtrim(replace(ltrim({text}, '-'), '.', ''), '0')"
    )
    negative = f"'B' || translate({key}, '0123456789', '9876543210') || '~ '"
    return f"CASE WHEN starts_with({text}, '-') THEN {negative} ELSE 'C' || {key} || ' ' END || {text}"


def to_varying(value: SqlValue) -> SqlValue:
    """Convert any number to NUMERIC. A float keeps only its reliable digits."""
    if value.type is NUMERIC:
        return value
    if value.type in FLOATS:
        pattern = "%.6g" if value.type is FLOAT else "%.15g"
        if value.constant is not None:
            return constant(checked_decimal(Decimal(pattern % value.constant)), NUMERIC)
        is_special = "contains(t, 'e') OR contains(t, 'n') OR t = '-0'"
        body = f"CASE WHEN {is_special} THEN exact_numeric('+', t, '0') ELSE {_sortable('t')} END"
        return computed_value(bind(body, t=f"printf('{pattern}', {value.sql})"), NUMERIC)
    if value.constant is not None:
        return constant(Decimal(value.constant), NUMERIC)
    return computed_value(bind(_sortable("t"), t=numeric_text(value)), NUMERIC)


def to_fixed(value: SqlValue, scale: int) -> SqlValue:
    """Round an integer or numeric to a fixed scale."""
    kind = DecimalType(scale)
    if value.type == kind:
        return value
    if value.constant is not None:
        return constant(calculate("round", Decimal(value.constant), Decimal(scale)), kind)
    source = numeric_text(value) if value.type is NUMERIC else value.sql
    return SqlValue(f"(CAST({source} AS {SQL_TYPES[kind]}))", kind, is_repeatable=value.is_repeatable)


def numeric_operation(operation: str, left: SqlValue, right: SqlValue = _ZERO) -> SqlValue:
    """Apply an operation of `decimals.calculate` to integers or numerics."""
    if left.constant is not None and right.constant is not None:
        with suppress(CallerError):  # it fails at run time instead, unless a CASE skips it
            return numeric_constant(calculate(operation, Decimal(left.constant), Decimal(right.constant)))
    if (fixed := _fixed_operation(operation, left, right)) is not None:
        return fixed
    if operation == "/" and None not in (fixed_scale(left.type), fixed_scale(right.type)):
        return SqlValue(f"({_quotient(left, right)})", NUMERIC, quotient_of=(left, right))
    if operation == "round" and right.constant in range(DECIMAL_SCALE_MAX):  # 18 digits are much faster than 38
        rounded = bind(_sortable("t"), t=f"CAST(TRY_CAST(n AS DECIMAL(18, {right.constant})) AS VARCHAR)")
        body = f"coalesce({rounded}, exact_numeric('round', n, '{right.constant}'))"
        return computed_value(bind(body, n=numeric_text(left)), NUMERIC)
    return computed_value(f"exact_numeric('{operation}', {numeric_text(left)}, {numeric_text(right)})", NUMERIC)


def _fixed_operation(operation: str, left: SqlValue, right: SqlValue) -> SqlValue | None:
    """Return the operation on DuckDB's DECIMAL, or None if that would not be exact."""
    first, second = fixed_scale(left.type), fixed_scale(right.type)
    if first is None or second is None:
        return None
    operand, scale = to_fixed(left, first).sql, max(first, second)
    if operation == "*":
        sql, scale = f"{operand} * {to_fixed(right, second).sql}", first + second
    elif operation in ("+", "-", "%"):
        sql = f"{to_fixed(left, scale).sql} {operation} {to_fixed(right, scale).sql}"
    elif operation in ("abs", "sign", "floor", "ceil"):
        sql, scale = f"{operation}({operand})", first if operation == "abs" else 0
    elif operation in ("round", "trunc") and right.constant in range(DECIMAL_SCALE_MAX + 1):
        sql, scale = f"{operation}({operand}, {right.constant})", right.constant
    else:
        return None
    kind = DecimalType(scale)
    return computed_value(f"CAST({sql} AS {SQL_TYPES[kind]})", kind) if scale <= DECIMAL_SCALE_MAX else None


def _quotient(left: SqlValue, right: SqlValue) -> str:
    """Return SQL that divides fixed-scale numbers as `decimals.calculate` does, in 128 bits if they suffice."""
    scales = {"x": fixed_scale(left.type) or 0, "y": fixed_scale(right.type) or 0}
    # `x` and `y` are the significant digits of the operands `a` and `b`, and `q` those of the result, with scale `s`.
    exponents = {name: f"(strlen({name}) - {scale + 1})" for name, scale in scales.items()}
    groups = [
        f"CAST(rpad({name}, CAST({exponent} & 3 AS INTEGER) + 1, '0') AS INTEGER)"
        for name, exponent in exponents.items()
    ]
    position = (
        f"if(x = '', 0, {exponents['x']} >> 2) - ({exponents['y']} >> 2) - CAST({groups[0]} <= {groups[1]} AS INTEGER)"
    )
    dividend = f"TRY_CAST(x || repeat('0', s + {scales['y'] - scales['x'] + 1}) AS HUGEINT)"
    sign = "if(x <> '' AND starts_with(a, '-') <> starts_with(b, '-'), '-', '')"
    text = f"{sign} || if(strlen(q) > s, left(q, -s), '0') || '.' || repeat('0', s - strlen(q)) || right(q, s)"
    text = bind(text, q=f"CAST(({dividend} // TRY_CAST(y AS HUGEINT) + 5) // 10 AS VARCHAR)")
    text = bind(text, s=f"nullif(greatest({SIGNIFICANT_DIGITS} - 4 * ({position}), {max(scales.values())}), 0)")
    text = bind(text, x="ltrim(replace(a, '.', ''), '-0')", y="ltrim(replace(b, '.', ''), '-0')")
    body = f"coalesce({bind(_sortable('t'), t=text)}, exact_numeric('/', a, b))"
    return bind(body, a=numeric_text(left), b=numeric_text(right))


def floored_quotient(left: SqlValue, right: SqlValue) -> SqlValue:
    """Return `floor(left / right)` for fixed-scale numbers, in integer arithmetic."""
    factor = 10 ** max(fixed_scale(left.type) or 0, fixed_scale(right.type) or 0)
    a, b = (f"CAST({to_fixed(side, fixed_scale(side.type) or 0).sql} * {factor} AS HUGEINT)" for side in (left, right))
    body = "a // b - CAST((a < 0) <> (b < 0) AND a % b <> 0 AS INTEGER)"
    return computed_value(f"CAST({bind(body, a=a, b=b)} AS {SQL_TYPES[WHOLE]})", WHOLE)
