"""Translates generate_series over integers, decimal numbers and times."""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.common.time_units import DAY_US
from iotdb_cluster.table_sql.bind.arrays.expansion import SetCall, array_rows
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import (
    DATE,
    DURATION,
    INSTANTS,
    INT16,
    INT32,
    INT64,
    INTEGERS,
    INTERVAL,
    LOCAL_TIMESTAMP,
    MICRO_TIMESTAMP,
    NUMERIC,
    SQL_TYPES,
    STRING_TYPES,
    TIMESTAMP,
    ArrayType,
    DecimalType,
    Type,
    fits,
    is_numeric,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, bind, column_value, computed_value, constant, failure
from iotdb_cluster.tables.errors import semantic_error

CALENDAR_STEPS_MAX = 20_000  # rows of a series of local days or months, which are computed one at a time

_INTEGERS = (INT16, *INTEGERS)
_TIMES = (DATE, LOCAL_TIMESTAMP, *INSTANTS)
_ZERO_STEP = "the step of generate_series must not be zero"


def generate_series(workspace: Workspace, start: SqlValue, stop: SqlValue, step: SqlValue | None = None) -> SetCall:
    rules = workspace.rules
    if step is not None and (step.type in (INTERVAL, DURATION) or start.type in _TIMES or stop.type in _TIMES):
        return _time_series(workspace, start, stop, step)
    values = [start, stop, step or constant(1, INT32)]
    kind = rules.unify([*values, constant(0, INT32)], "generate_series")[0].type
    if kind in INTEGERS:
        return _integer_series(workspace, kind, [rules.cast(value, kind) for value in values])
    if not is_numeric(kind):
        raise semantic_error("generate_series needs integers, or two times and an interval", "42883")
    if not all(value.type in _INTEGERS or isinstance(value.type, DecimalType) for value in values):
        raise unsupported("generate_series over numbers without a fixed scale")
    return _decimal_series(workspace, values)


def _count(workspace: Workspace, values: Sequence[SqlValue], scale: int = 0) -> Sql:
    start, stop, step = (Sql("CAST({} * CAST({} AS HUGEINT) AS HUGEINT)", value, 10**scale) for value in values)
    zero = failure(_ZERO_STEP, sqlstate=workspace.rules.conventions.sqlstate("22023"))
    body = Sql("CASE WHEN step = 0 THEN {} WHEN span * sign(step) >= 0 THEN span // step END + 1", zero)
    return bind(body, span=Sql("{} - {}", stop, start), step=step)


def _integer_series(workspace: Workspace, kind: Type, values: Sequence[SqlValue]) -> SetCall:
    def element(position: Sql, start: SqlValue, _stop: SqlValue, step: SqlValue) -> Sql:
        return Sql("CAST({start} + CAST({position} AS HUGEINT) * {step} AS {})", start, position, step, SQL_TYPES[kind])

    return SetCall(workspace.new_column(kind), values, lambda *operands: _count(workspace, operands), element)


def _decimal_series(workspace: Workspace, values: Sequence[SqlValue]) -> SetCall:
    rules = workspace.rules
    scale = max(value.type.scale for value in values if isinstance(value.type, DecimalType))

    def element(position: Sql, start: SqlValue, _stop: SqlValue, step: SqlValue) -> Sql:
        later = rules.arithmetic("+", start, rules.arithmetic("*", column_value(position.name, INT64), step))
        # The first number keeps its own scale.
        return Sql(
            "CASE WHEN {} = 0 THEN {} ELSE {} END", position, rules.cast(start, NUMERIC), rules.cast(later, NUMERIC)
        )

    return SetCall(workspace.new_column(NUMERIC), values, lambda *operands: _count(workspace, operands, scale), element)


def _time_series(workspace: Workspace, start: SqlValue, stop: SqlValue, step: SqlValue) -> SetCall:
    rules, calendar, kinds = workspace.rules, workspace.calendar, {start.type, stop.type}
    kind: Type = MICRO_TIMESTAMP if calendar.conventions.computes_in_micros else TIMESTAMP
    if LOCAL_TIMESTAMP in kinds and kinds.isdisjoint(INSTANTS):
        kind = LOCAL_TIMESTAMP
    start, stop = rules.cast(start, kind), rules.cast(stop, kind)
    if step.type is DURATION:
        if kind is not TIMESTAMP:
            raise semantic_error("a series of wall-clock times needs an INTERVAL as its step")
        if step.months:
            return _calendar_series(workspace, start, stop, step, ascends=step.months > 0)
        return _integer_series(workspace, kind, [start, stop, step])
    if step.type in STRING_TYPES:
        step = rules.cast(step, INTERVAL)
    if step.type is not INTERVAL or not step.is_constant:
        raise semantic_error("the step of a series of times must be a constant interval")
    months, days, micros = step.constant
    length = (30 * months + days) * DAY_US + micros
    has_fixed_days = kind is LOCAL_TIMESTAMP or calendar.zone.utcoffset(None) is not None
    if length and (months or (days and not has_fixed_days)):
        return _calendar_series(workspace, start, stop, step, ascends=length > 0)
    ticks, remainder = divmod(length * (calendar.per_second if kind is TIMESTAMP else 10**6), 10**6)
    if remainder or not fits(ticks, INT64):
        raise semantic_error("the step of generate_series cannot be expressed in the timestamp precision")
    return _integer_series(workspace, kind, [start, stop, constant(ticks, INT64)])


def _calendar_series(
    workspace: Workspace, start: SqlValue, stop: SqlValue, step: SqlValue, *, ascends: bool
) -> SetCall:
    """Add the step repeatedly, like PostgreSQL: a monthly series from January 31 stays on the 28th after February."""
    rules, time = workspace.rules, workspace.new_column(start.type)
    following = rules.cast(rules.arithmetic("+", time, step), start.type).sql
    is_within = Sql("{} {} stop", time, "<=" if ascends else ">=")
    too_many = failure(f"a series of days or months may have at most {CALENDAR_STEPS_MAX:,} rows: use a shorter range")
    number = Sql("CASE WHEN n > {} THEN {} ELSE n + 1 END", CALENDAR_STEPS_MAX, too_many)
    template = "SELECT {start}, {stop}, 1 UNION ALL SELECT {following}, stop, {number} FROM steps WHERE {is_within}"
    steps = Sql(template, start, stop, following, number, is_within)
    times = Sql("SELECT list({} ORDER BY n) FROM steps WHERE {}", time, is_within)
    sql = Sql("WITH RECURSIVE steps({}, stop, n) AS ({}) {}", time, steps, times)
    return array_rows(workspace, computed_value(sql, ArrayType(start.type)))
