"""Translates OVER clauses and sort keys."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from sqlglot import exp

from iotdb_cluster.table_sql.errors import shorten, unsupported
from iotdb_cluster.table_sql.expressions.calls import SqlAggregateFunction, SqlCall, SqlWindowFunction, TableSqlFunction
from iotdb_cluster.table_sql.expressions.ordering import OrderTerm, order_by
from iotdb_cluster.table_sql.expressions.rules import TypeRules
from iotdb_cluster.table_sql.expressions.temporal.arithmetic import POINTS, add_interval, negate_interval
from iotdb_cluster.table_sql.expressions.temporal.conversions import duration_from, micros_of
from iotdb_cluster.table_sql.expressions.temporal.zones import fixed_offset
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.tree import EMPTY, Sql, joined
from iotdb_cluster.table_sql.expressions.types import (
    AS_NUMBER,
    DATE,
    DOUBLE,
    FLOATS,
    INSTANTS,
    INT16,
    INT64,
    INTEGERS,
    INTERVAL,
    MICRO_TIMESTAMP,
    TIMESTAMP,
    DecimalType,
    type_name,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, comparison_key
from iotdb_cluster.table_sql.parse.parser import allow_only
from iotdb_cluster.table_sql.plan.nodes import LeadingRow
from iotdb_cluster.tables.errors import semantic_error, syntax_error

_PARTS = ("partition_by", "order", "spec")
_UNITS = ("ROWS", "RANGE", "GROUPS")
_EXCLUSIONS = {"": ""} | {rows: f" EXCLUDE {rows}" for rows in ("CURRENT ROW", "GROUP", "TIES", "NO OTHERS")}
_SIDES = ("PRECEDING", "FOLLOWING")


class Over(NamedTuple):
    """An OVER clause, with its partition and sort keys, and the row offsets of its frame if they are fixed."""

    sql: Sql
    partition: Sequence[SqlValue]
    order: Sequence[OrderTerm]
    frame: tuple[int, int] | None = None
    has_first_row: bool = False  # every frame includes the first row of its partition
    has_last_row: bool = False


def leading_row(function: TableSqlFunction, call: SqlCall, over: Over) -> LeadingRow | None:
    """Return the one row of each partition from which a call takes its result, or None if there is no such row."""
    if call.filter or call.ignore_nulls or call.order:
        return None
    match function:
        case SqlAggregateFunction(extreme="min" | "max" as side) if over.has_first_row and over.has_last_row:
            (value,) = call.values
            return LeadingRow([OrderTerm(value.sql, value.type, descending=side == "max")], value.sql)
        case SqlWindowFunction(end="first") if over.has_first_row:
            return LeadingRow(over.order, call.sql[0])
        case SqlWindowFunction(end="last") if over.has_last_row:
            order = [key._replace(descending=not key.descending, nulls_first=not key.nulls_first) for key in over.order]
            return LeadingRow(order, call.sql[0])
    return None


def ordering(key: exp.Ordered, value: SqlValue) -> OrderTerm:
    allow_only(key, "this", "desc", "nulls_first")
    return OrderTerm(value.sql, value.type, bool(key.args.get("desc")), bool(key.args.get("nulls_first")))


def named_windows(select: exp.Expr) -> dict[str, dict[str, Any]]:
    """Return the parts of each window in the WINDOW clause."""
    windows: dict[str, dict[str, Any]] = {}
    for window in select.args.get("windows") or ():
        if window.name.lower() in windows:
            raise semantic_error(f"window '{shorten(window.name)}' is defined twice")
        windows[window.name.lower()] = _parts(window, windows)
    return windows


def _parts(window: exp.Expr, named: Mapping[str, dict[str, Any]]) -> dict[str, Any]:
    allow_only(window, "this", "alias", "over", *_PARTS)
    parts = {part: window.args[part] for part in _PARTS if window.args.get(part)}
    if not window.alias:
        return parts
    base = named.get(window.alias.lower())
    if base is None:
        raise semantic_error(f"window '{shorten(window.alias)}' is not defined")
    if parts.keys() & base.keys():
        raise semantic_error(f"a window cannot override a clause of window '{shorten(window.alias)}'")
    return base | parts


def over_clause(
    window: exp.Expr, named: Mapping[str, dict[str, Any]], value: Callable[[exp.Expr], SqlValue], rules: TypeRules
) -> Over:
    parts = _parts(window, named)
    partition = [value(key) for key in parts.get("partition_by", ())]
    compared = joined(comparison_key(key.sql, key.type) for key in partition)
    keys = [ordering(key, value(key.this)) for key in (parts["order"].expressions if "order" in parts else ())]
    sql = Sql("PARTITION BY {}", compared) if partition else EMPTY
    if "spec" not in parts:
        sql = Sql(" OVER ({}{})", sql, order_by(keys))
        return Over(sql, partition, keys, has_first_row=True, has_last_row=not keys)
    if rules.conventions.computes_in_micros and parts["spec"].text("kind").upper() == "RANGE":
        keys = [
            key._replace(sql=rules.calendar.to_micros(key.sql), type=MICRO_TIMESTAMP) if key.type is TIMESTAMP else key
            for key in keys
        ]
    sql = Sql(" OVER ({}{}{})", sql, order_by(keys), _frame(parts["spec"], keys, value, rules))
    return Over(sql, partition, keys, _row_offsets(parts["spec"], value), *_reached_ends(parts["spec"]))


def _reached_ends(frame: exp.Expr) -> tuple[bool, bool]:
    """Return whether a valid frame always includes the first row of its partition, and whether the last."""
    start, end = (frame.text(f"{name}_side").upper() for name in ("start", "end"))
    if frame.text("exclude") or start == "FOLLOWING" or end == "PRECEDING":  # it may be empty
        return False, False
    return frame.args.get("start") == "UNBOUNDED", frame.args.get("end") == "UNBOUNDED"


def _row_offsets(frame: exp.Expr, value: Callable[[exp.Expr], SqlValue]) -> tuple[int, int] | None:
    """Return how far a valid frame's first and last row are after the current one, if that is fixed."""
    if frame.text("kind").upper() != "ROWS" or frame.text("exclude"):
        return None
    offsets = []
    for name in ("start", "end"):
        side = frame.text(f"{name}_side").upper()
        if side and frame.args[name] == "UNBOUNDED":
            return None
        rows = value(frame.args[name]).constant if side else 0
        if not isinstance(rows, int):
            return None
        offsets.append(-rows if side == "PRECEDING" else rows)
    return offsets[0], offsets[1]


def _interval_offset(offset: SqlValue, key: OrderTerm, side: str, calendar: Calendar) -> Sql:
    """Return the distance from a time to a bound of its frame. With days or months, it depends on the time."""
    if not offset.is_constant or min(offset.constant) < 0:
        raise semantic_error("the offset of a window frame must be constant and not negative", "22013")
    if key.type in (DATE, INTERVAL):
        return offset.sql
    months, days, _ = offset.constant
    if not months and not (days and key.type in INSTANTS and fixed_offset(calendar.zone) is None):
        micros = micros_of(offset, calendar)
        return (duration_from(micros, calendar) if key.type is TIMESTAMP else micros).sql
    shift = negate_interval(offset) if (side == "PRECEDING") != key.descending else offset
    return Sql("coalesce(abs({} - {}), 0)", add_interval(SqlValue(key.sql, key.type), shift, calendar), key)


def _frame(frame: exp.Expr, keys: list[OrderTerm], value: Callable[[exp.Expr], SqlValue], rules: TypeRules) -> Sql:
    exclusion = ("exclude",) if rules.conventions.has_standard_frames else ()
    allow_only(frame, "kind", "start", "start_side", "end", "end_side", *exclusion)
    unit = _UNITS[_UNITS.index(frame.text("kind").upper())]

    def bound(name: str) -> Sql:
        node, side = frame.args.get(name), frame.text(f"{name}_side").upper()
        if not side and (node == "CURRENT ROW" or (node is None and name == "end")):
            return Sql("CURRENT ROW")
        if not side or node is None or node == "CURRENT ROW":
            raise syntax_error("a bound of a window frame is CURRENT ROW, or ends with PRECEDING or FOLLOWING")
        side = _SIDES[_SIDES.index(side)]
        if node == "UNBOUNDED":
            return Sql("UNBOUNDED {}", side)
        offset = value(node)
        is_over_time = unit == "RANGE" and len(keys) == 1 and keys[0].type in (*POINTS, INTERVAL)
        if is_over_time and (offset.type is INTERVAL or offset.is_untyped):
            return Sql("{} {}", _interval_offset(rules.cast(offset, INTERVAL), keys[0], side, rules.calendar), side)
        if rules.conventions.has_standard_frames:
            return Sql("{} {}", _postgres_offset(offset, keys if unit == "RANGE" else None, rules), side)
        if offset.type not in (AS_NUMBER if unit == "RANGE" else INTEGERS) or not offset.is_constant:
            raise semantic_error("the offset of a window frame must be a constant number, or a duration with RANGE")
        if offset.constant < 0:
            raise semantic_error("the offset of a window frame must not be negative")
        if unit == "RANGE" and (len(keys) != 1 or keys[0].type not in (*AS_NUMBER, TIMESTAMP)):
            raise semantic_error("RANGE with an offset needs exactly one ORDER BY key, a number or a TIMESTAMP")
        return Sql("{} {}", offset, side)

    return Sql(
        " {unit} BETWEEN {} AND {}{}", unit, bound("start"), bound("end"), _EXCLUSIONS[frame.text("exclude").upper()]
    )


def _postgres_offset(offset: SqlValue, keys: Sequence[OrderTerm] | None, rules: TypeRules) -> Sql:
    """Return SQL for the numeric offset of a frame. `keys` are given for RANGE."""
    if keys is not None and len(keys) != 1:
        raise semantic_error("RANGE with an offset needs exactly one ORDER BY key", "42P20")
    kind = INT64 if keys is None else keys[0].type
    is_whole = keys is None or offset.is_untyped or offset.type in (INT16, *INTEGERS)
    if not (kind in FLOATS or (is_whole and (kind in (INT16, *INTEGERS) or isinstance(kind, DecimalType)))):
        raise unsupported(f"RANGE over {type_name(kind)} with an offset of type {type_name(offset.type)}")
    offset = rules.cast(offset, DOUBLE if kind in FLOATS else INT64)
    if not offset.is_constant:
        raise unsupported("a frame offset that is not a constant")
    if not offset.constant >= 0:
        raise semantic_error("the offset of a window frame must not be negative", "22013")
    return offset.sql
