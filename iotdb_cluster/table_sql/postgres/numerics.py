"""SQL for PostgreSQL's numeric, in which each value has its own scale.

If the scale is known in advance, a value is a `DecimalType`, with which DuckDB computes. Otherwise it is NUMERIC, a
string in the form of `decimals.sortable_text`, for which the most common operations are written in SQL. The others,
and values that are too long for those, are left to the engine's slow function `exact_numeric`.
"""

from __future__ import annotations

from contextlib import suppress
from decimal import Decimal

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.table_sql.expressions.decimals import (
    SIGNIFICANT_DIGITS,
    SPECIAL_KEYS,
    calculate,
    checked_decimal,
    scale_of,
)
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import (
    DOUBLE,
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
from iotdb_cluster.table_sql.expressions.values import (
    NumericDerivation,
    SqlValue,
    bind,
    computed_value,
    constant,
    late_constant,
)
from iotdb_cluster.table_sql.expressions.variables import derive

DECIMAL_SCALE_MAX = 18  # leaves room for any bigint before the point
ALL_INTEGERS = (INT16, *INTEGERS)
WHOLE = DecimalType(0)
NUMERIC_TEXT = r"[-+]?(([0-9]+\.?[0-9]*|\.[0-9]+)(e[-+]?[0-9]{1,5})?|inf|infinity)|nan"  # in lower case

_ZERO = constant(0, INT32)
_RELIABLE_DIGITS: dict[Type, int] = {FLOAT: 6, DOUBLE: 15}
# The text of a product or quotient of `a` and `b` that has the digits `q` and the scale `s`.
_SCALED_TEXT = (
    "if(q <> '0' AND starts_with(a, '-') <> starts_with(b, '-'), '-', '') || CASE WHEN s = 0 THEN q "
    "WHEN strlen(q) > s THEN concat(left(q, -s), '.', right(q, s)) ELSE '0.' || repeat('0', s - strlen(q)) || q END"
)
_WORKING_SCALE = 24  # numbers of varying scales are added at this scale, which most quotients fit


def numeric_constant(number: Decimal) -> SqlValue:
    number = checked_decimal(number)
    is_fixed = number.is_finite() and max(scale_of(number), number.adjusted()) <= DECIMAL_SCALE_MAX
    return constant(number, DecimalType(scale_of(number)) if is_fixed else NUMERIC)


def fixed_scale(kind: Type) -> int | None:
    """Return the scale of an integer or fixed-scale type, and None for any other."""
    return kind.scale if isinstance(kind, DecimalType) else 0 if kind in ALL_INTEGERS else None


def numeric_text(value: SqlValue) -> Sql:
    """Return SQL for the text of an integer or numeric."""
    if value.derivation is not None:
        return value.derivation.text
    return Sql("split_part({}, ' ', 2)", value) if value.type is NUMERIC else Sql("CAST({} AS VARCHAR)", value)


def scale_sql(text: str) -> str:
    """Return SQL for the scale of a number, given its repeatable text."""
    return f"if(contains({text}, '.'), strlen({text}) - strpos({text}, '.'), 0)"


def from_text(text: Sql) -> SqlValue:
    """Return the NUMERIC whose canonical text an expression computes."""
    return _derived(NumericDerivation(Sql("({})", text)))


def _derived(derivation: NumericDerivation) -> SqlValue:
    """Return the NUMERIC with a derivation, in the form of `decimals.sortable_text`."""
    point, digits = "strpos(t || '.', '.')", "rtrim(replace(t, '.', ''), '0')"
    specials = " ".join(f"WHEN t = '{text}' THEN '{key} {text}'" for text, key in SPECIAL_KEYS.items())
    negative = f"concat('B', 90001 - {point}, translate({digits}, '0123456789-', '9876543210'), '~ ', t)"
    positive = f"concat('C', 9999 + {point}, {digits}, ' ', t)"
    body = f"CASE {specials} WHEN t >= '0' THEN {positive} WHEN t < '0' THEN {negative} END"
    return SqlValue(derivation.marked(Sql("({})", bind(body, t=derivation.text))), NUMERIC, derivation=derivation)


def to_varying(value: SqlValue) -> SqlValue:
    """Convert any number to NUMERIC. A float keeps only its reliable digits."""
    if value.type is NUMERIC:
        return value
    if value.type not in FLOATS:
        return (
            from_text(numeric_text(value)) if not value.is_constant else constant(derive(Decimal, value.known), NUMERIC)
        )
    pattern = f"%.{_RELIABLE_DIGITS[value.type]}g"
    if value.is_constant:
        return constant(checked_decimal(Decimal(pattern % value.constant)), NUMERIC)
    body = "if(contains(t, 'e') OR contains(t, 'n') OR t = '-0', exact_numeric('+', t, '0'), t)"
    return _derived(NumericDerivation(bind(body, t=Sql("printf('{}', {})", pattern, value)), float_source=value))


def to_fixed(value: SqlValue, scale: int) -> SqlValue:
    """Round an integer or numeric to a fixed scale."""
    kind = DecimalType(scale)
    if value.type == kind:
        return value
    if value.is_constant:
        return constant(derive(calculate, "round", derive(Decimal, value.known), Decimal(scale)), kind)
    source = numeric_text(value) if value.type is NUMERIC else value.sql
    return SqlValue(Sql("(CAST({} AS {}))", source, SQL_TYPES[kind]), kind, is_repeatable=value.is_repeatable)


def numeric_operation(operation: str, left: SqlValue, right: SqlValue = _ZERO) -> SqlValue:
    """Apply an operation of `decimals.calculate` to integers or numerics."""
    if left.is_constant and right.is_constant:
        with suppress(CallerError):  # it fails at run time instead, unless a CASE skips it
            operands = derive(Decimal, left.known), derive(Decimal, right.known)
            return late_constant(numeric_constant, derive(calculate, operation, *operands))
    if (fixed := _fixed_operation(operation, left, right)) is not None:
        return fixed
    if operation == "floor" and left.derivation and left.derivation.quotient_of:
        return _floored_quotient(*left.derivation.quotient_of)
    if operation == "round" and right.constant in range(DECIMAL_SCALE_MAX):
        return _rounded(left, right.constant)
    if (attempt := _short_operation(operation, left, right)) is None:
        return python_operation(operation, left, right)
    text = bind(
        Sql("coalesce({}, exact_numeric('{}', a, b))", attempt, operation), a=numeric_text(left), b=numeric_text(right)
    )
    is_fixed_quotient = operation == "/" and None not in (fixed_scale(left.type), fixed_scale(right.type))
    return _derived(NumericDerivation(text, quotient_of=(left, right) if is_fixed_quotient else None))


def python_operation(operation: str, left: SqlValue, right: SqlValue = _ZERO) -> SqlValue:
    """Apply an operation in Python, which is slow for each row but quick to plan."""
    return from_text(Sql("exact_numeric('{}', {}, {})", operation, numeric_text(left), numeric_text(right)))


def _rounded(value: SqlValue, scale: int) -> SqlValue:
    source = None if value.derivation is None else value.derivation.float_source
    rounding = None if source is None else (source.sql, _RELIABLE_DIGITS[source.type], scale)
    return _derived(NumericDerivation(Sql("({})", _rounded_text(value, scale)), rounding=rounding))


def _rounded_text(value: SqlValue, scale: int) -> Sql:
    short = f"DECIMAL(18, {scale})"  # 18 digits are much faster than 38
    exact = f"coalesce(CAST(TRY_CAST(n AS {short}) AS VARCHAR), exact_numeric('round', n, '{scale}'))"
    if value.derivation is None or (source := value.derivation.float_source) is None:
        return bind(exact, n=numeric_text(value))
    # A float is first rounded to its reliable digits, which matters only if it is close to a half.
    scaled = f"f * 1e{scale}"
    is_clear = f"abs({scaled} - round({scaled})) + abs({scaled}) * 1e{1 - _RELIABLE_DIGITS[source.type]} < 0.5"
    near_half = bind(exact, n=numeric_text(to_varying(SqlValue(Sql("f"), source.type))))
    return bind(
        Sql("if({}, CAST(TRY_CAST(f AS {}) AS VARCHAR), {})", is_clear, short, near_half),
        f=Sql("CAST({} AS DOUBLE)", source),
    )


def _short_operation(operation: str, left: SqlValue, right: SqlValue) -> Sql | None:
    """Return SQL for the text of a result, given the texts `a` and `b`, or None if the operation has no SQL form.

    The SQL gives null if a number is not finite or needs more than 128 bits.
    """
    first, second = (
        scale_sql(name) if (scale := fixed_scale(value.type)) is None else str(scale)
        for name, value in (("a", left), ("b", right))
    )
    if operation == "abs":
        return Sql("replace(a, '-', '')")
    if operation == "/":
        return _quotient(first, second)
    if operation == "*":
        product = "TRY_CAST(replace(a, '.', '') AS HUGEINT) * TRY_CAST(replace(b, '.', '') AS HUGEINT)"
        digits = f"if(strlen(a) + strlen(b) <= 38, CAST(abs({product}) AS VARCHAR), NULL)"
        return bind(_SCALED_TEXT, q=digits, s=f"{first} + {second}")
    x, y = (f"TRY_CAST({name} AS DECIMAL(37, {_WORKING_SCALE}))" for name in "ab")
    if operation in ("+", "-", "%"):
        text = f"left(CAST({x} {operation} {y} AS VARCHAR) || ' ', if(s = 0, -1, s) - {_WORKING_SCALE + 1})"
    elif operation in ("floor", "ceil", "sign"):
        text = f"CAST({operation}({x}) AS VARCHAR)"
    elif operation == "trunc" and right.constant in range(_WORKING_SCALE):
        text = f"CAST(trunc({x}, {right.constant}) AS VARCHAR)"
    else:
        return None
    return bind(f"if(s <= {_WORKING_SCALE}, {text}, NULL)", s=f"greatest({first}, {second})")


def _fixed_operation(operation: str, left: SqlValue, right: SqlValue) -> SqlValue | None:
    """Return the operation on DuckDB's DECIMAL, or None if that would not be exact."""
    first, second = fixed_scale(left.type), fixed_scale(right.type)
    if first is None or second is None:
        return None
    operand, scale = to_fixed(left, first).sql, max(first, second)
    if operation == "*":
        sql, scale = Sql("{} * {}", operand, to_fixed(right, second)), first + second
    elif operation in ("+", "-", "%"):
        sql = Sql("{} {} {}", to_fixed(left, scale), operation, to_fixed(right, scale))
    elif operation in ("abs", "sign", "floor", "ceil"):
        sql, scale = Sql("{}({})", operation, operand), first if operation == "abs" else 0
    elif operation in ("round", "trunc") and right.constant in range(DECIMAL_SCALE_MAX + 1):
        sql, scale = Sql("{}({}, {})", operation, operand, right.constant), right.constant
    else:
        return None
    kind = DecimalType(scale)
    return computed_value(Sql("CAST({} AS {})", sql, SQL_TYPES[kind]), kind) if scale <= DECIMAL_SCALE_MAX else None


def _quotient(left_scale: str, right_scale: str) -> Sql:
    """Return SQL that divides the texts `a` and `b` as `decimals.calculate` does."""
    scales = {"x": left_scale, "y": right_scale}
    # `x` and `y` are the significant digits of the operands `a` and `b`, and `q` those of the result, with scale `s`.
    exponents = {name: f"(strlen({name}) - {scale} - 1)" for name, scale in scales.items()}
    groups = [
        f"TRY_CAST(rpad({name}, CAST({exponent} & 3 AS INTEGER) + 1, '0') AS INTEGER)"
        for name, exponent in exponents.items()
    ]
    position = (
        f"if(x = '', 0, {exponents['x']} >> 2) - ({exponents['y']} >> 2) - CAST({groups[0]} <= {groups[1]} AS INTEGER)"
    )
    dividend = f"TRY_CAST(x || repeat('0', s + {right_scale} - {left_scale} + 1) AS HUGEINT)"
    text = bind(_SCALED_TEXT, q=f"CAST(({dividend} // TRY_CAST(y AS HUGEINT) + 5) // 10 AS VARCHAR)")
    text = bind(text, s=f"greatest({SIGNIFICANT_DIGITS} - 4 * ({position}), {left_scale}, {right_scale})")
    return bind(text, x="ltrim(replace(a, '.', ''), '-0')", y="ltrim(replace(b, '.', ''), '-0')")


def _floored_quotient(left: SqlValue, right: SqlValue) -> SqlValue:
    """Return `floor(left / right)` for fixed-scale numbers, in integer arithmetic."""
    factor = 10 ** max(fixed_scale(left.type) or 0, fixed_scale(right.type) or 0)
    a, b = (
        Sql("CAST({} * {} AS HUGEINT)", to_fixed(side, fixed_scale(side.type) or 0), factor) for side in (left, right)
    )
    body = "a // b - CAST((a < 0) <> (b < 0) AND a % b <> 0 AS INTEGER)"
    return computed_value(Sql("CAST({} AS {})", bind(body, a=a, b=b), SQL_TYPES[WHOLE]), WHOLE)
