"""Exact decimal arithmetic with the result scales of PostgreSQL 15's numeric.

It folds constants, and computes the results that DuckDB's fixed-scale DECIMAL cannot hold.
"""

from __future__ import annotations

import decimal
import math
from collections.abc import Callable
from decimal import Decimal
from functools import partial, reduce

from iotdb_cluster.common.postgres.doubles import large_double_text
from iotdb_cluster.tables.errors import TableStatus, postgres_error, semantic_error, table_error

NUMERIC_DIGITS_MAX = 1_000  # on each side of the decimal point
SIGNIFICANT_DIGITS = 16  # the least precision of an inexact result

_EXACT = decimal.Context(5 * NUMERIC_DIGITS_MAX, decimal.ROUND_HALF_UP, traps=[])
_ESTIMATE = decimal.Context(20, traps=[])
_GUARD_DIGITS = 20
_ZERO, _ONE, _NAN = Decimal(0), Decimal(1), Decimal("NaN")
_COMPLEMENT = str.maketrans("0123456789", "9876543210")
SPECIAL_KEYS = {"-Infinity": "A", "Infinity": "D", "NaN": "E"}  # negative numbers have B, and the others C


def scale_of(number: Decimal) -> int:
    exponent = number.as_tuple().exponent
    return max(0, -exponent) if isinstance(exponent, int) else 0


def sortable_text(number: Decimal) -> str:
    """Return the form of a NUMERIC in DuckDB: a key that sorts like the number, a space, and the number's text."""
    text = f"{number:f}"
    if text in SPECIAL_KEYS:
        return f"{SPECIAL_KEYS[text]} {text}"
    whole, _, fraction = text.lstrip("-").partition(".")
    key = f"{10_000 + len(whole)}{(whole + fraction).rstrip('0')}"
    return f"B{key.translate(_COMPLEMENT)}~ {text}" if text[0] == "-" else f"C{key} {text}"


def checked_decimal(number: Decimal) -> Decimal:
    """Return a number without a positive exponent or a negative zero. Raises CallerError if it is too long."""
    if not number.is_finite():
        return _NAN if number.is_nan() else number
    scale = scale_of(number)
    _check_digits(max(scale, number.adjusted()))
    number = number if number else number.copy_abs()
    return number if scale else _EXACT.quantize(number, _ONE)


def calculate(operation: str, left: Decimal, right: Decimal = _ZERO) -> Decimal:
    """Apply an operator or function; those with one argument ignore `right`. Raises CallerError."""
    if operation != "power" and (left.is_nan() or right.is_nan()):
        return _NAN
    return checked_decimal(NUMERIC_OPERATIONS[operation](left, right))


def calculate_text(operation: str, left: str, right: str) -> str:
    """Return the text of a result. `left` may be several numbers, separated by spaces, which are added."""
    first = reduce(_EXACT.add, map(_EXACT.create_decimal, left.split()))
    return f"{calculate(operation, first, Decimal(right)):f}"


def _check_digits(digits: float) -> None:
    if digits > NUMERIC_DIGITS_MAX:
        raise semantic_error(
            f"a numeric may have at most {NUMERIC_DIGITS_MAX} digits on each side of the point: use double precision"
        )


def _round(number: Decimal, places: Decimal | int, rounding: str = decimal.ROUND_HALF_UP) -> Decimal:
    if not number.is_finite():
        return number
    _check_digits(abs(int(places)))
    return number.quantize(_ONE.scaleb(-places), rounding, _EXACT)


def _result_scale(magnitude: float, *operands: Decimal) -> int:
    return min(NUMERIC_DIGITS_MAX, max(SIGNIFICANT_DIGITS - int(magnitude), *map(scale_of, operands)))


def _context(magnitude: float, scale: int) -> decimal.Context:
    """Return a context whose results can be rounded to `scale`, if they are about 10 ** `magnitude`."""
    _check_digits(magnitude)
    return decimal.Context(max(0, int(magnitude)) + scale + _GUARD_DIGITS, decimal.ROUND_DOWN, traps=[])


def _leading_group(number: Decimal) -> tuple[int, int]:
    """Return the position and value of the first digit in base 10,000, from which PostgreSQL estimates results."""
    position = number.adjusted() // 4 if number else 0
    return position, abs(int(number.scaleb(-4 * position, _EXACT)))


def _divisor(number: Decimal) -> Decimal:
    if not number:
        raise table_error(TableStatus.DIVISION_BY_ZERO, "division by zero")
    return number


def _divide(left: Decimal, right: Decimal) -> Decimal:
    if not (_divisor(right).is_finite() and left.is_finite()):
        return _ZERO if left.is_finite() else _EXACT.divide(left, right)
    (left_position, left_group), (right_position, right_group) = _leading_group(left), _leading_group(right)
    magnitude = 4 * (left_position - right_position - (left_group <= right_group))
    scale = _result_scale(magnitude, left, right)
    return _round(_context(magnitude, scale).divide(left, right), scale)


def _sqrt(number: Decimal, scale: int | None = None) -> Decimal:
    if number < 0:
        raise postgres_error("cannot take square root of a negative number", "2201F")
    if not number.is_finite():
        return number
    magnitude = 2 * _leading_group(number)[0] + 1
    scale = _result_scale(magnitude, number) if scale is None else scale
    return _round(_context(magnitude, scale).sqrt(number), scale)


def _exp(number: Decimal) -> Decimal:
    if not number.is_finite():
        return _EXACT.exp(number)
    magnitude = float(number) / math.log(10)
    _check_digits(abs(magnitude))
    scale = _result_scale(magnitude, number)
    return _round(_context(magnitude, scale).exp(number), scale)


def _ln_magnitude(number: Decimal) -> int:
    if number <= 0:
        raise postgres_error(f"cannot take logarithm of {'a negative number' if number else 'zero'}", "2201E")
    if number == 1 or not number.is_finite():
        return 0
    if Decimal("0.9") <= number <= Decimal("1.1"):
        return _EXACT.subtract(number, 1).adjusted()
    return int(math.log10(abs(_ESTIMATE.ln(number))))


def _ln(number: Decimal) -> Decimal:
    scale = _result_scale(_ln_magnitude(number), number)
    return _round(_context(0, scale).ln(number), scale)


def _log(base: Decimal, number: Decimal) -> Decimal:
    magnitude = _ln_magnitude(number) - _ln_magnitude(base)
    if not (base.is_finite() and number.is_finite()):
        return _divide(number, base)
    scale = _result_scale(magnitude, base, number)
    context = _context(magnitude, scale)
    return _round(context.divide(context.ln(number), _divisor(context.ln(base))), scale)


def _power(base: Decimal, exponent: Decimal) -> Decimal:
    if base.is_nan() or exponent.is_nan():
        return _ONE if base == 1 or exponent == 0 else _NAN
    is_whole = exponent == exponent.to_integral_value()
    if (not base and exponent < 0) or (base < 0 and not is_whole):
        raise postgres_error("the power is undefined or a complex number", "2201F")
    if not (base.is_finite() and exponent.is_finite()):
        return Decimal(float(base) ** float(exponent))
    magnitude = float(_ESTIMATE.multiply(exponent, _ESTIMATE.log10(base.copy_abs()))) if base else 0
    _check_digits(abs(magnitude))
    scale = _result_scale(0, base) if is_whole or not base else _result_scale(magnitude, base, exponent)
    return _round(_context(magnitude, scale).power(base, exponent) if exponent else _ONE, scale)


NUMERIC_OPERATIONS: dict[str, Callable[[Decimal, Decimal], Decimal]] = {
    "+": _EXACT.add,
    "-": _EXACT.subtract,
    "*": _EXACT.multiply,
    "/": _divide,
    "%": lambda left, right: _EXACT.remainder(left, _divisor(right)),
    "div": lambda left, right: _EXACT.divide_int(left, _divisor(right)),
    "round": _round,
    "trunc": partial(_round, rounding=decimal.ROUND_DOWN),
    "floor": partial(_round, rounding=decimal.ROUND_FLOOR),
    "ceil": partial(_round, rounding=decimal.ROUND_CEILING),
    "abs": lambda number, _: number.copy_abs(),
    "sign": _EXACT.compare,
    "double_digits": lambda number, _: Decimal(large_double_text(float(number))),
    "trim_scale": lambda number, _: _EXACT.normalize(number),
    "sqrt": lambda number, _: _sqrt(number),
    "deviation": lambda variance, _: _sqrt(variance, scale_of(variance)),
    "variance": lambda spread, weight: _divide(spread, weight) if spread else _ZERO,
    "exp": lambda number, _: _exp(number),
    "ln": lambda number, _: _ln(number),
    "log": _log,
    "power": _power,
}
