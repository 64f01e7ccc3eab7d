"""The syntax for times that both dialects list, including the arithmetic with which dashboards write time windows."""

from __future__ import annotations

from collections.abc import Callable
from fractions import Fraction
from typing import Any, NamedTuple

from sqlglot import exp

from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.table_sql.bind.constants import literal_of
from iotdb_cluster.table_sql.bind.expressions import COMMON_NODES, SqlCompiler
from iotdb_cluster.table_sql.bind.temporal.binning import window_label
from iotdb_cluster.table_sql.bind.temporal.constructors import interval_literal
from iotdb_cluster.table_sql.bind.temporal.fields import extract
from iotdb_cluster.table_sql.bind.warnings.local_times import check_zone_operand
from iotdb_cluster.table_sql.expressions.quoted_literals import is_wall_clock_time, typed_beside
from iotdb_cluster.table_sql.expressions.temporal.arguments import time_argument, zone_argument
from iotdb_cluster.table_sql.expressions.temporal.bins import Bins
from iotdb_cluster.table_sql.expressions.temporal.conversions import combine, scaled_decimal, to_instant, to_local
from iotdb_cluster.table_sql.expressions.temporal.row_zones import at_row_zone, is_row_zone
from iotdb_cluster.table_sql.expressions.temporal.units import UNIT_MICROS, UNITS
from iotdb_cluster.table_sql.expressions.types import (
    DATE,
    DOUBLE,
    INT16,
    INTEGERS,
    LOCAL_TIMESTAMP,
    STRING,
    TIMESTAMP,
    DecimalType,
    Interval,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, constant, widen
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


def _epoch_window(compiler: SqlCompiler, node: exp.Mul) -> SqlValue | None:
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


def _clock_window(compiler: SqlCompiler, node: exp.Add) -> SqlValue | None:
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


def _zone_operand(compiler: SqlCompiler, node: exp.Expr) -> SqlValue:
    """Translate the operand of AT TIME ZONE. As in standard SQL, a TIMESTAMP written without an offset is local."""
    workspace, node = compiler.workspace, operands(node, exp.Paren)[0]
    if workspace.rules.conventions.has_wall_clock_literals:
        return compiler.value(node)
    if isinstance(node, Conversion) and node.args["to"] == "TIMESTAMP" and not node.args["safe"]:
        value = typed_beside(compiler.value(node.this), LOCAL_TIMESTAMP, workspace.calendar)
        if value.type in (DATE, LOCAL_TIMESTAMP):
            return to_local(value, workspace.calendar)
        return compiler.rules.cast(value, TIMESTAMP)
    if (literal := literal_of(node, workspace)) is not None and literal.kind in ("time", "typed"):
        keyword, _, text = literal.text.rstrip("'").rpartition("'")
        if keyword.strip().upper() in ("", "TIMESTAMP") and is_wall_clock_time(text):
            return typed_beside(constant(text, STRING), LOCAL_TIMESTAMP, workspace.calendar)
    return compiler.value(node)


def _in_zone(compiler: SqlCompiler, node: exp.Expr, zone: SqlValue) -> SqlValue:
    """Convert an instant to a zone's wall-clock time, or such a time to its instant."""
    rules, value = compiler.rules, _zone_operand(compiler, node)
    value = time_argument(value, rules, "AT TIME ZONE")
    check_zone_operand(compiler.workspace, value)
    if is_row_zone(zone):
        return at_row_zone(to_instant(value, rules.calendar) if value.type is DATE else value, zone, rules.calendar)
    calendar = zone_argument(zone, rules)
    if value.type is LOCAL_TIMESTAMP:
        return to_instant(value, calendar)
    local = to_local(to_instant(value, rules.calendar), calendar)
    if value.type is TIMESTAMP:
        compiler.workspace.time_keys.local_times[local.sql] = value.sql, calendar
    return local


def _at_time_zone(compiler: SqlCompiler, node: exp.AtTimeZone) -> SqlValue:
    return _in_zone(compiler, node.this, compiler.value(node.args["zone"]))


def timezone_call(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    return _in_zone(compiler, node.expressions[1], compiler.value(node.expressions[0]))


TIME_NODES: dict[type, Callable[[SqlCompiler, Any], SqlValue]] = {
    exp.Add: lambda compiler, node: _clock_window(compiler, node) or COMMON_NODES[exp.Add](compiler, node),
    exp.Mul: lambda compiler, node: _epoch_window(compiler, node) or COMMON_NODES[exp.Mul](compiler, node),
    exp.AtTimeZone: _at_time_zone,
    exp.Extract: extract,
    exp.Interval: interval_literal,
}
