"""The syntax for times that both dialects list."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from sqlglot import exp

from iotdb_cluster.table_sql.bind.constants import literal_of
from iotdb_cluster.table_sql.bind.expressions import COMMON_NODES, SqlCompiler
from iotdb_cluster.table_sql.bind.temporal.constructors import (
    interval_literal,
)
from iotdb_cluster.table_sql.bind.temporal.fields import extract
from iotdb_cluster.table_sql.bind.temporal.idioms import clock_window, epoch_window
from iotdb_cluster.table_sql.expressions.quoted_literals import is_wall_clock_time, typed_beside
from iotdb_cluster.table_sql.expressions.temporal.arguments import time_argument, zone_argument
from iotdb_cluster.table_sql.expressions.temporal.conversions import to_instant, to_local
from iotdb_cluster.table_sql.expressions.temporal.row_zones import (
    at_row_zone,
    is_row_zone,
)
from iotdb_cluster.table_sql.expressions.types import DATE, LOCAL_TIMESTAMP, STRING, TIMESTAMP
from iotdb_cluster.table_sql.expressions.values import SqlValue, constant
from iotdb_cluster.table_sql.parse.parser import Conversion, operands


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
    if is_row_zone(zone):
        converted = at_row_zone(
            to_instant(value, rules.calendar) if value.type is DATE else value, zone, rules.calendar
        )
        if value.type is TIMESTAMP:
            compiler.workspace.time_keys.dates[converted.sql] = value.sql
        return converted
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
    exp.Add: lambda compiler, node: clock_window(compiler, node) or COMMON_NODES[exp.Add](compiler, node),
    exp.Mul: lambda compiler, node: epoch_window(compiler, node) or COMMON_NODES[exp.Mul](compiler, node),
    exp.AtTimeZone: _at_time_zone,
    exp.Extract: extract,
    exp.Interval: interval_literal,
}
