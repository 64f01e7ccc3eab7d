"""Translates `date_trunc`, `date_bin` and `time_bucket`, and records their windows for pushdown."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC
from fractions import Fraction
from typing import NamedTuple

from sqlglot import exp

from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.time_units import DAY_US, SECOND_US
from iotdb_cluster.table_sql.bind.expressions import SqlCompiler
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.bind.warnings.local_times import check_fixed_windows
from iotdb_cluster.table_sql.errors import shorten, unsupported
from iotdb_cluster.table_sql.expressions.monotonic import follows
from iotdb_cluster.table_sql.expressions.rules import TypeRules
from iotdb_cluster.table_sql.expressions.temporal.arguments import constant_text, time_argument, zone_argument
from iotdb_cluster.table_sql.expressions.temporal.arithmetic import truncate_interval
from iotdb_cluster.table_sql.expressions.temporal.bins import MONDAY_US, YEAR_2000_US, Bins, bucket_bins, unit_bins
from iotdb_cluster.table_sql.expressions.temporal.conversions import (
    checked_time,
    date_of,
    instant_from,
    micros_of,
    to_instant,
    to_local,
)
from iotdb_cluster.table_sql.expressions.temporal.preimages import window_steps
from iotdb_cluster.table_sql.expressions.temporal.row_zones import is_row_zone, row_zone_label
from iotdb_cluster.table_sql.expressions.temporal.units import UNITS
from iotdb_cluster.table_sql.expressions.temporal.zones import fixed_offset
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.types import (
    AS_DURATION,
    DATE,
    DURATION,
    INSTANTS,
    INT64,
    INTERVAL,
    LOCAL_TIMESTAMP,
    STRING_TYPES,
    TIMESTAMP,
    Interval,
    type_name,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, computed_value, constant, evaluate_once
from iotdb_cluster.table_sql.expressions.variables import Late, assume, derive
from iotdb_cluster.table_sql.parse.parser import named_arguments
from iotdb_cluster.tables.errors import semantic_error

WINDOW_YEARS_MAX = 10_000  # the widest calendar window
_WALL_CLOCK = Calendar(UTC, "us")  # wall-clock times have no clock changes


def window_label(workspace: Workspace, time: SqlValue, bins: Bins) -> SqlValue:
    """Return the label of the window that contains a time."""
    simple = bins.simplified()
    if time.is_constant and (
        simple.width or assume(lambda units: abs(simple.calendar.micros_of(units)) < INT64_MAX // 2, time.known)
    ):
        return checked_time(derive(simple.label_of, time.known), time.type)
    label = computed_value(evaluate_once([time], lambda source: simple.label_sql(source.sql)), time.type)
    label = follows(label, time, *window_steps(simple))
    if time.type is TIMESTAMP:
        workspace.time_keys.bins[label.sql] = simple
    return workspace.time_keys.record_steps(label, time, bins)


def _calendar_for(time: SqlValue, calendar: Calendar) -> Calendar:
    return _WALL_CLOCK if time.type is LOCAL_TIMESTAMP else calendar if time.type is TIMESTAMP else calendar.in_micros


def date_trunc(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    rules = compiler.rules
    name, time, *zone = compiler.arguments(node)
    text = constant_text(name, rules, "the unit of date_trunc", "day")
    if (unit := UNITS.get(text.lower())) is None:
        raise semantic_error(f"date_trunc has no unit '{shorten(text)}': use one such as 'hour' or 'month'", "22023")
    if time.type is DURATION or (time.type is INTERVAL and (unit == "week" or zone)):
        raise unsupported(f"date_trunc of this {type_name(time.type)}")
    if time.type is INTERVAL:
        return truncate_interval(time, unit)
    time = time_argument(time, rules, "date_trunc")
    if zone or time.type is DATE:
        time = to_instant(time, rules.calendar)
    if zone and is_row_zone(zone[0]):
        return row_zone_label(time, zone[0], unit_bins(unit, rules.calendar, time.sql), rules.calendar)
    calendar = _calendar_for(time, zone_argument(zone[0], rules) if zone else rules.calendar)
    return window_label(compiler.workspace, time, unit_bins(unit, calendar, time.sql))


def window_width(
    compiler: SqlCompiler, node: exp.Expr, function: str, *, may_be_zero: bool = False
) -> tuple[int, Fraction]:
    """Return the months and microseconds of a window's width, of which at most one is not 0."""
    width, calendar = compiler.value_or_months(node), compiler.workspace.calendar
    if isinstance(width.constant, str):
        width = compiler.rules.cast(width, INTERVAL)
    months, micros = -1, Fraction()
    if isinstance(width.constant, Interval):
        months, micros = width.constant.months, Fraction(width.constant.days * DAY_US + width.constant.micros)
    elif width.type not in (INTERVAL, None) and (
        width.type not in AS_DURATION or not calendar.conventions.has_durations
    ):
        raise semantic_error(f"the width of {function} cannot be {type_name(width.type)}: use an interval", "42883")
    elif width.is_constant:
        months, micros = width.months, Fraction(width.constant * SECOND_US, calendar.per_second)
    if months < 0 or micros < 0 or (months and micros):
        raise semantic_error(f"{function} needs a constant, positive width that does not mix months with shorter units")
    if months > 12 * WINDOW_YEARS_MAX:
        raise semantic_error(f"the width of {function} may be at most {WINDOW_YEARS_MAX} years")
    if not months and not micros and not may_be_zero:
        raise semantic_error(f"the width of {function} must not be 0", "22008")
    return months, micros


def _origin(value: SqlValue, time: SqlValue, rules: TypeRules, function: str) -> SqlValue:
    if value.is_untyped and time.type is LOCAL_TIMESTAMP:
        value = rules.cast(value, LOCAL_TIMESTAMP)
    value = time_argument(value, rules, function)
    if not value.is_constant:
        raise semantic_error(f"the origin of {function} must be a constant time")
    return value


def _precise_enough(time: SqlValue, calendar: Calendar, *micros: Fraction | int) -> SqlValue:
    """Convert a time to microseconds if the cluster's unit cannot express the bounds of its windows."""
    if time.type is not TIMESTAMP or not any(length * calendar.per_second % SECOND_US for length in micros):
        return time
    if not calendar.conventions.computes_in_micros:
        raise semantic_error(f"the width and origin of a time window must be whole {calendar.precision}")
    return instant_from(micros_of(time, calendar), calendar)


def date_bin(compiler: SqlCompiler, node: exp.Anonymous, *, fills_gaps: bool = False) -> SqlValue:
    name, rules, calendar = node.name.lower(), compiler.rules, compiler.workspace.calendar
    is_lenient = calendar.conventions.date_bin_takes_any_width
    months, micros = window_width(compiler, node.expressions[0], name, may_be_zero=is_lenient and not fills_gaps)
    time, *given = map(compiler.value, node.expressions[1:])
    if time.is_untyped and given and given[0].type is LOCAL_TIMESTAMP:
        time = rules.cast(time, LOCAL_TIMESTAMP)
    time = time_argument(time, rules, name)
    default = constant(0, LOCAL_TIMESTAMP if time.type is LOCAL_TIMESTAMP else TIMESTAMP)
    origin = _origin(given[0], time, rules, name) if given else default
    kinds = {time.type, origin.type}
    convert = to_local if LOCAL_TIMESTAMP in kinds and kinds.isdisjoint(INSTANTS) else to_instant
    time, origin = convert(time, calendar), convert(origin, calendar)
    if months and not is_lenient:
        raise semantic_error("date_bin does not take months or years: use date_trunc or time_bucket")
    if months:
        bins = Bins(_calendar_for(time, calendar), time.sql, months, origin=to_local(origin, calendar).constant)
    elif micros:
        if time.type is not LOCAL_TIMESTAMP:
            check_fixed_windows(compiler.workspace, int(micros), has_origin=bool(given))
        start = Fraction(origin.constant * SECOND_US, _calendar_for(origin, calendar).per_second)
        time = _precise_enough(time, calendar, micros, start)
        calendar = _calendar_for(time, calendar)
        width, shift = (length * calendar.per_second // SECOND_US for length in (micros, start))
        bins = Bins(calendar, time.sql, width=checked_time(width, INT64).constant, origin=shift)
    else:
        return time
    return _label_or_gap_fill(compiler, name, time, bins, fills_gaps=fills_gaps)


def _is_zone(option: SqlValue) -> bool:
    return option.type in STRING_TYPES and assume(lambda text: not re.match("[0-9]{4}-", text or ""), option.known)


class _BucketCall(NamedTuple):
    """The arguments of `time_bucket` or `time_bucket_gapfill`. The `options` have TimescaleDB's names."""

    name: str
    width: exp.Expr
    time: exp.Expr
    options: Mapping[str, SqlValue]


def _unnamed_options(compiler: SqlCompiler, node: exp.Anonymous) -> list[SqlValue]:
    return [compiler.value(option) for option in node.expressions[2:] if not isinstance(option, exp.Kwarg)]


def _bucket_call(
    compiler: SqlCompiler, node: exp.Anonymous, unnamed: Sequence[SqlValue], names: Sequence[str]
) -> _BucketCall:
    """Collect a call's arguments. `names` has those of all options, starting with those of the `unnamed` ones."""
    given = named_arguments(node, ("bucket_width", "ts", *names))
    if "bucket_width" not in given or "ts" not in given:
        raise semantic_error(f"{node.name} needs a width and a time, whose names are bucket_width and ts", "42883")
    named = {name: compiler.value(given[name]) for name in names[len(unnamed) :] if name in given}
    return _BucketCall(
        node.name.lower(), given["bucket_width"], given["ts"], dict(zip(names, unnamed, strict=False)) | named
    )


def _option_names(unnamed: Sequence[SqlValue]) -> tuple[str, ...]:
    """Return the names of the options of `time_bucket`, in the order in which a call with these types passes them."""
    zone = ("timezone",) if unnamed and _is_zone(unnamed[0]) else ()
    is_offset = len(unnamed) == len(zone) + 1 and unnamed[-1].type in (INTERVAL, DURATION)
    names = (*zone, "offset", "origin") if is_offset else (*zone, "origin", "offset")
    return names if zone else (*names, "timezone")


def time_bucket(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    """Translate `time_bucket(width, time [, zone] [, origin] [, offset])`, whose windows follow UTC by default."""
    unnamed = _unnamed_options(compiler, node)
    return _bucket(compiler, _bucket_call(compiler, node, unnamed, _option_names(unnamed)), fills_gaps=False)


def time_bucket_gapfill(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    """Translate a call with the arguments of `time_bucket`, or with TimescaleDB's `[, timezone] [, start, finish]`."""
    unnamed = _unnamed_options(compiler, node)
    has_zone = bool(unnamed) and _is_zone(unnamed[0])
    if len(unnamed) == 2 and unnamed[0].placeholder and unnamed[0].is_untyped:  # before a time, it is the start
        has_zone = unnamed[1].type is INTERVAL
    bounds = ("start", "finish")
    has_named_bound = any(isinstance(each, exp.Kwarg) and each.this.name.lower() in bounds for each in node.expressions)
    if not has_named_bound and len(unnamed) <= has_zone + 1:
        return _bucket(compiler, _bucket_call(compiler, node, unnamed, _option_names(unnamed)), fills_gaps=True)
    names = ("timezone", *bounds) if has_zone else (*bounds, "timezone")
    call = _bucket_call(compiler, node, unnamed, (*names, "origin", "offset"))
    if len(unnamed) > len(names):
        raise semantic_error("after start and finish, origin and offset of time_bucket_gapfill need names", "42883")
    start, finish = (_gap_bound(compiler, call.options.get(name)) for name in bounds)
    compiler.select_state.gap_bounds = start, None if finish is None else derive(lambda end: end - 1, finish)
    return _bucket(compiler, call, fills_gaps=True)


def _gap_bound(compiler: SqlCompiler, value: SqlValue | None) -> Late[int] | None:
    if value is None or value.type is None:
        return None
    time = compiler.rules.cast(time_argument(value, compiler.rules, "time_bucket_gapfill"), TIMESTAMP).known
    if time is None:
        raise semantic_error("start and finish of time_bucket_gapfill must be constant times")
    return derive(int, time)


def offset_micros(offset: SqlValue, rules: TypeRules, function: str) -> int:
    if offset.type in STRING_TYPES and offset.is_constant:
        offset = rules.cast(offset, INTERVAL)
    if offset.type not in (INTERVAL, DURATION):
        raise semantic_error(f"the offset of {function} cannot be {type_name(offset.type)}: use an interval", "42883")
    if offset.constant is None or (isinstance(offset.constant, Interval) and offset.constant.months):
        raise semantic_error(f"the offset of {function} must be a constant without months")
    return int(micros_of(offset, rules.calendar).constant)


def _bucket(compiler: SqlCompiler, call: _BucketCall, *, fills_gaps: bool) -> SqlValue:
    name, rules, session = call.name, compiler.rules, compiler.workspace.calendar
    months, micros = window_width(compiler, call.width, name)
    time = time_argument(compiler.value(call.time), rules, name)
    calendar = replace(session, zone=UTC)
    options = call.options
    row_zone = start = None
    if (zone := options.get("timezone")) is not None:
        options = {key: value for key, value in options.items() if value.type is not None}  # null is the default
        time = to_instant(time, session)
        if is_row_zone(zone) and not fills_gaps:
            row_zone = zone
        else:
            calendar = zone_argument(zone, rules)
    if micros.denominator > 1 or micros > WINDOW_YEARS_MAX * 366 * DAY_US:
        raise semantic_error(f"the width of {name} must be whole microseconds, and at most {WINDOW_YEARS_MAX} years")
    is_date, origin = time.type is DATE, YEAR_2000_US if months else MONDAY_US
    time = to_local(time, session) if is_date else time
    if "origin" in options:
        start = _origin(options["origin"], time, rules, name)
        is_local = time.type is LOCAL_TIMESTAMP
        origin = (to_local(start, session) if is_local else to_local(to_instant(start, session), calendar)).constant
    if "offset" in options:
        if start is not None and row_zone is not None:
            raise unsupported(f"{name} with an origin, an offset and a zone that is not constant")
        origin += offset_micros(options["offset"], rules, name)
    time = _precise_enough(time, session, micros, origin)
    bins = Bins(_calendar_for(time, calendar), time.sql, months, origin=origin, span_us=int(micros))
    if row_zone is not None or fixed_offset(bins.calendar.zone) is None:
        bins = bucket_bins(bins)
    if row_zone is not None:
        return row_zone_label(time, row_zone, bins, session, start and to_instant(start, session))
    label = _label_or_gap_fill(compiler, name, time, bins, fills_gaps=fills_gaps)
    return date_of(label) if is_date else label


def _label_or_gap_fill(
    compiler: SqlCompiler, function: str, time: SqlValue, bins: Bins, *, fills_gaps: bool
) -> SqlValue:
    label = window_label(compiler.workspace, time, bins)
    if fills_gaps:
        if compiler.order is None:
            raise semantic_error(f"{function} is not allowed in {compiler.clause}")
        if label.sql not in compiler.workspace.time_keys.bins:
            raise semantic_error(f"{function} needs a time column with constant lower and upper bounds in WHERE")
        compiler.select_state.gap_filled.add(label.sql)
    return label
