"""Recognizes the arithmetic with which dashboard tools write time windows, so that it is as fast as `date_bin`."""

from __future__ import annotations

from fractions import Fraction
from typing import NamedTuple

from sqlglot import exp

from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.table_sql.bind.expressions import SqlCompiler
from iotdb_cluster.table_sql.bind.temporal.binning import window_label
from iotdb_cluster.table_sql.expressions.temporal.bins import Bins
from iotdb_cluster.table_sql.expressions.temporal.conversions import combine, scaled_decimal
from iotdb_cluster.table_sql.expressions.temporal.units import UNIT_MICROS, UNITS
from iotdb_cluster.table_sql.expressions.types import DOUBLE, INT16, INTEGERS, TIMESTAMP, DecimalType, Interval
from iotdb_cluster.table_sql.expressions.values import SqlValue, widen
from iotdb_cluster.table_sql.parse.parser import Conversion, operands

_ENCLOSING_UNITS = {"second": "minute", "minute": "hour"}


class _FlooredField(NamedTuple):
    """The parts of `floor(extract(name FROM time) / divisor) * factor`."""

    name: str
    time: SqlValue
    divisor: Fraction
    factor: SqlValue


def _bare(node: exp.Expr) -> exp.Expr:
    return operands(node, exp.Paren)[0]


def _is_call(node: exp.Expr, name: str, arguments: int) -> bool:
    return isinstance(node, exp.Anonymous) and node.name.lower() == name and len(node.expressions) == arguments


def _is_simple(node: exp.Expr) -> bool:
    """Return whether a node is cheap to translate again if the idiom does not match."""
    node = _bare(node)
    return isinstance(node.this if isinstance(node, exp.Interval | Conversion) else node, exp.Literal | exp.Column)


def _floored_field(compiler: SqlCompiler, node: exp.Expr) -> _FlooredField | None:
    if not isinstance(node, exp.Mul):
        return None
    floor, factor = sorted((_bare(node.this), _bare(node.expression)), key=_is_simple)
    if not _is_call(floor, "floor", 1) or not isinstance(quotient := _bare(floor.expressions[0]), exp.Div):
        return None
    source = _bare(quotient.this)
    parts = source.expression, quotient.expression, factor
    if not isinstance(source, exp.Extract) or not isinstance(source.this, exp.Var) or not all(map(_is_simple, parts)):
        return None
    time, divisor, multiplier = map(compiler.value, parts)
    if time.type is not TIMESTAMP or not _is_exact(divisor) or divisor.constant <= 0:
        return None
    return _FlooredField(source.name.lower(), time, Fraction(divisor.constant), multiplier)


def _is_exact(number: SqlValue) -> bool:
    return number.is_constant and (number.type in (*INTEGERS, INT16) or isinstance(number.type, DecimalType))


def epoch_window(compiler: SqlCompiler, node: exp.Mul) -> SqlValue | None:
    """Translate Grafana's `floor(extract(epoch FROM time) / 300) * 300`, or return None for any other product."""
    floored, workspace = _floored_field(compiler, node), compiler.workspace
    if floored is None or floored.name != "epoch" or not _is_exact(floored.factor):
        return None
    calendar, kind = workspace.calendar, floored.factor.type
    width, scale = floored.divisor * calendar.per_second, kind.scale if isinstance(kind, DecimalType) else 0
    if floored.factor.constant != floored.divisor or width.denominator > 1 or width > INT64_MAX // 2 or scale > 6:
        return None
    label = window_label(workspace, floored.time, Bins(calendar, floored.time.sql, width=int(width)))
    ratio = Fraction(10**scale, calendar.per_second)
    number = combine(combine(label, "//", ratio.denominator), "*", ratio.numerator)
    seconds = scaled_decimal(number, scale) if calendar.conventions.has_decimal_fields else widen(number, DOUBLE)
    if not label.is_constant:
        workspace.time_keys.epochs[seconds.sql] = label
    return seconds


def clock_window(compiler: SqlCompiler, node: exp.Add) -> SqlValue | None:
    """Translate Superset's `date_trunc('hour', t) + INTERVAL '5 min' * floor(extract(minute FROM t) / 5)`, or None."""
    start = _bare(node.this)
    if not _is_call(start, "date_trunc", 2) or not all(map(_is_simple, start.expressions)):
        return None
    floored = _floored_field(compiler, _bare(node.expression))
    if floored is None or floored.name not in _ENCLOSING_UNITS or floored.divisor.denominator > 1:
        return None
    unit, time = map(compiler.value, start.expressions)
    span_us = int(floored.divisor) * UNIT_MICROS[floored.name]
    is_enclosing = UNITS.get(str(unit.constant).lower()) == _ENCLOSING_UNITS[floored.name] and time == floored.time
    if not is_enclosing or 60 % floored.divisor or floored.factor.constant != Interval(0, 0, span_us):
        return None
    workspace = compiler.workspace
    return window_label(workspace, time, Bins(workspace.calendar, time.sql, span_us=span_us, keeps_offset=True))
