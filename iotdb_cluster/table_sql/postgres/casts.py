"""PostgreSQL's casts. Those of constants are folded, so that conditions with them can be pushed down."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import timedelta
from decimal import Decimal
from fractions import Fraction
from functools import partial
from typing import Any

from iotdb_cluster.common.postgres.doubles import MIDPOINT_RANGE
from iotdb_cluster.common.time_units import DAY_US
from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions.casts import INTEGER_TEXT
from iotdb_cluster.table_sql.expressions.decimals import NUMERIC_DIGITS_MAX, calculate
from iotdb_cluster.table_sql.expressions.monotonic import follows, is_exact_or_double
from iotdb_cluster.table_sql.expressions.nodes import Cast
from iotdb_cluster.table_sql.expressions.preimages import Deviation, DoubleRounding, Floor, Linear
from iotdb_cluster.table_sql.expressions.temporal.arithmetic import add_interval
from iotdb_cluster.table_sql.expressions.temporal.intervals import interval_text_sql, parse_interval
from iotdb_cluster.table_sql.expressions.temporal.preimages import conversion
from iotdb_cluster.table_sql.expressions.times import Calendar, floor_div, floor_mod
from iotdb_cluster.table_sql.expressions.tree import Literal, Sql
from iotdb_cluster.table_sql.expressions.types import (
    BLOB,
    BOOLEAN,
    CHAR,
    DATE,
    DOUBLE,
    FLOAT,
    FLOATS,
    INT16,
    INT32,
    INTERVAL,
    LOCAL_TIMESTAMP,
    MICRO_TIMESTAMP,
    NUMBERS,
    NUMERIC,
    OID,
    SQL_TYPES,
    STRING,
    STRING_TYPES,
    TIME_OF_DAY,
    TIMESTAMP,
    VARCHAR,
    DecimalType,
    Type,
    is_numeric,
)
from iotdb_cluster.table_sql.expressions.values import (
    SqlValue,
    bind,
    computed_value,
    constant,
    failure,
    late_constant,
    widen,
)
from iotdb_cluster.table_sql.expressions.variables import assume, derive
from iotdb_cluster.table_sql.postgres.numerics import (
    ALL_INTEGERS,
    NUMERIC_TEXT,
    fixed_scale,
    from_text,
    numeric_operation,
    numeric_text,
    to_fixed,
    to_varying,
)
from iotdb_cluster.table_sql.postgres.text_input import (
    BLANKS,
    EPOCH_DATE,
    FALSE_WORDS,
    TRUE_WORDS,
    float_constant,
    instant_of,
    integer_constant,
    out_of_range,
    parse_input,
    wall_clock_of,
)
from iotdb_cluster.table_sql.postgres.type_names import postgres_type, sql_name
from iotdb_cluster.tables.errors import semantic_error

DATE_TIMES = (DATE, LOCAL_TIMESTAMP, TIMESTAMP, MICRO_TIMESTAMP)

_ISO_LOCAL = r"[1-9]\d{3}-\d\d?-\d\d?([ t]([01]\d|2[0-3]):\d\d(:\d\d(\.\d{1,6})?)?)?"
_CLOCK = r"([01]?\d|2[0-3]):[0-5]\d(:[0-5]\d(\.\d{1,6})?)?"
_ISO_OFFSET = r"z|[-+](0\d|1[0-5])(:[0-5]\d)?"


def is_number(kind: Type) -> bool:
    return kind in (INT16, *NUMBERS) or is_numeric(kind)


def convert(value: SqlValue, target: Type, calendar: Calendar) -> SqlValue:
    """Cast a value to exactly the type `target`. Raises CallerError."""
    source = value.type
    if source == target or source is None or target is None:
        return widen(value, target)
    if source in STRING_TYPES:
        return _from_string(value, target, calendar)
    if target in STRING_TYPES:
        if source in ALL_INTEGERS and value.is_constant:
            return _from_string(constant(str(value.constant), STRING), target, calendar)
        if source is INTERVAL:
            return _from_string(computed_value(interval_text_sql(value.sql), STRING), target, calendar)
        value = convert(value, MICRO_TIMESTAMP, calendar) if source is TIMESTAMP else value
        return _from_string(computed_value(_text_of(value, calendar), STRING), target, calendar)
    if (is_number(source) and is_number(target)) or {source, target} <= {OID, *ALL_INTEGERS}:
        return _traced_number(value, target)
    if {source, target} == {INT32, BOOLEAN}:
        return SqlValue(Cast(value.sql, SQL_TYPES[target]), target)
    if source in DATE_TIMES and (target in DATE_TIMES or (target is TIME_OF_DAY and source is not DATE)):
        return _time(value, target, calendar)
    if source is TIME_OF_DAY and target is INTERVAL:
        return computed_value(Sql("to_microseconds({})", value), INTERVAL)
    if source is INTERVAL and target is TIME_OF_DAY:
        return add_interval(constant(0, TIME_OF_DAY), value, calendar)
    raise semantic_error(f"cannot cast type {sql_name(value)} to {postgres_type(target).sql_name}", "42846")


def apply_modifiers(value: SqlValue, modifiers: Sequence[int]) -> SqlValue:
    """Apply the length or precision of a type, as in varchar(10) or numeric(8, 2), to a value of that type."""
    size, scale = (*modifiers, 0)[:2]
    if value.type is VARCHAR and len(modifiers) == 1 and size > 0:
        if value.is_constant:
            return constant(value.constant[:size], VARCHAR)
        return computed_value(Sql("left({}, {})", value, size), VARCHAR)
    if is_numeric(value.type) and len(modifiers) <= 2 and size > 0 and 0 <= scale <= size <= NUMERIC_DIGITS_MAX:
        rounded = numeric_operation("round", value, constant(scale, INT32))
        overflow = failure("numeric field overflow", sqlstate="22003")
        is_long = f"strlen(split_part(ltrim(t, '-0Na'), '.', 1)) > {size - scale} OR ends_with(t, 'y')"
        may_be_long = f"strlen(t) > {size} OR NOT contains(t, '.')"
        text = bind(Sql("if(({}) AND ({}), {}, t)", may_be_long, is_long, overflow), t=numeric_text(rounded))
        return _number(from_text(text), rounded.type)
    if value.type in (MICRO_TIMESTAMP, LOCAL_TIMESTAMP, TIME_OF_DAY) and len(modifiers) == 1 and size >= 0:
        if size >= 6:
            return value
        # Halves are rounded away from PostgreSQL's epoch, the year 2000.
        unit, epoch = 10 ** (6 - size), 0 if value.type is TIME_OF_DAY else 946_684_800 * 10**6
        body = f"(v + sign(v) * CAST({unit // 2} AS BIGINT)) // {unit} * {unit} + {epoch}"
        return computed_value(bind(body, v=Sql("{} - {}", value, epoch)), value.type)
    raise unsupported(f"the type {sql_name(value)} with these modifiers")


def _traced_number(value: SqlValue, target: Type) -> SqlValue:
    result = _number(value, target)
    if not (is_exact_or_double(value.type) and is_exact_or_double(target)):
        return result
    if target is DOUBLE:
        return follows(result, value, DoubleRounding())
    source_scale, target_scale = fixed_scale(value.type), fixed_scale(target)
    if source_scale is not None and target_scale is not None and source_scale <= target_scale:
        return follows(result, value)
    if target not in ALL_INTEGERS:
        return result
    return follows(result, value, Deviation(Fraction(1, 4)), Linear(1, Fraction(1, 2)), Floor())  # halves go either way


def _number(value: SqlValue, target: Type) -> SqlValue:
    source, number = value.type, value.known
    if target is NUMERIC:
        return to_varying(value)
    if isinstance(target, DecimalType):
        return to_fixed(to_varying(value) if source in FLOATS else value, target.scale)
    if number is not None and target in FLOATS:
        return late_constant(float_constant, derive(Decimal, number), target)
    if number is not None and assume(math.isfinite, number):
        rounded = derive(lambda exact: int(calculate("round", exact)) if is_numeric(source) else round(exact), number)
        return integer_constant(rounded, target)
    overflow = failure(out_of_range(target).message, sqlstate="22003")
    attempt = f"TRY_CAST(v AS {SQL_TYPES[target]})"
    if source in (NUMERIC, DOUBLE) and target in FLOATS:
        is_ordinary = "regexp_matches(v, '^[^e]*[1-9]')" if source is NUMERIC else "isfinite(v) AND v <> 0"
        is_lost = f"coalesce(abs({attempt}) IN (0, 'inf'::DOUBLE), true) AND {is_ordinary}"
        body = Sql("CASE WHEN {} THEN {} ELSE {} END", is_lost, overflow, attempt)
        return computed_value(bind(body, v=numeric_text(value) if source is NUMERIC else value.sql), target)
    if source is NUMERIC:
        special = failure("cannot convert NaN or infinity to an integer", sqlstate="0A000")
        template = "coalesce({}, CASE WHEN regexp_matches(v, '[NI]') THEN {} WHEN v <> '' THEN {} END)"
        body = Sql(template, attempt, special, overflow)
        return computed_value(bind(body, v=numeric_text(value)), target)
    # DuckDB rounds twice when it converts a long DECIMAL directly.
    sql = numeric_text(value) if is_numeric(source) and target in FLOATS else value.sql
    return SqlValue(Cast(sql, SQL_TYPES[target]), target, is_repeatable=value.is_repeatable)


def _time(value: SqlValue, target: Type, calendar: Calendar) -> SqlValue:
    """Take one step along TIMESTAMP, MICRO_TIMESTAMP, LOCAL_TIMESTAMP, and DATE or TIME_OF_DAY, and then the others."""
    source, sql, micros = value.type, value.sql, replace(calendar, precision="us")
    fold: Callable[[Any], object]
    kind: Type
    if source is TIMESTAMP or (source is MICRO_TIMESTAMP and target is TIMESTAMP):
        old, new = (calendar.per_second, 10**6) if source is TIMESTAMP else (10**6, calendar.per_second)
        kind, fold = MICRO_TIMESTAMP if source is TIMESTAMP else TIMESTAMP, lambda time: time * new // old
        sql = Sql("{} * {}", sql, new // old) if new >= old else floor_div(sql, old // new)
    elif source is MICRO_TIMESTAMP:
        kind, fold = LOCAL_TIMESTAMP, partial(wall_clock_of, zone=calendar.zone)
        sql = Sql("epoch_us({})", micros.local(sql))
    elif source is DATE:
        kind, fold, sql = LOCAL_TIMESTAMP, lambda day: (day - EPOCH_DATE).days * DAY_US, Sql("epoch_us({})", sql)
    elif target is DATE:
        kind, fold = DATE, lambda time: EPOCH_DATE + timedelta(time // DAY_US)
        sql = Sql("CAST(make_timestamp({}) AS DATE)", sql)
    elif target is TIME_OF_DAY:
        kind, fold, sql = TIME_OF_DAY, lambda time: time % DAY_US, floor_mod(sql, DAY_US)
    else:
        kind, fold = MICRO_TIMESTAMP, partial(instant_of, zone=calendar.zone)
        sql = micros.instant(Sql("make_timestamp({})", sql))
    try:
        step = computed_value(sql, kind) if not value.is_constant else constant(derive(fold, value.known), kind)
    except OverflowError:
        raise unsupported("a time outside the years 1 to 9999") from None
    if kind is not TIME_OF_DAY:
        step = follows(step, value, *conversion(source, kind, calendar))
    return convert(step, target, calendar)


def _from_string(value: SqlValue, target: Type, calendar: Calendar) -> SqlValue:
    text = value.known
    if target is CHAR:
        return computed_value(Sql("left({}, 1)", value), CHAR) if text is None else constant(value.constant[:1], CHAR)
    if target in STRING_TYPES:
        return replace(value, type=target)
    kind = MICRO_TIMESTAMP if target is TIMESTAMP else NUMERIC if is_numeric(target) else target
    if text is not None and kind is INTERVAL:
        return constant(parse_interval(value.constant), INTERVAL)
    if text is not None:
        return convert(parse_input(text, kind, calendar.zone, calendar.date_order), target, calendar)
    if kind is BLOB:
        escapes = failure("a cast to bytea of text with backslashes is only supported for constants")
        return computed_value(
            bind(Sql(r"CASE WHEN contains(v, '\') THEN {} ELSE encode(v) END", escapes), v=value.sql), BLOB
        )
    word = Sql("lower(trim({}, {}))", value, Literal(BLANKS))
    if kind in DATE_TIMES:
        return convert(computed_value(bind(_time_from_text(kind, calendar), v=word), kind), target, calendar)
    if kind is TIME_OF_DAY:
        invalid = failure("this text is not a time in the format HH:MM:SS: ", "v")
        body = Sql("if(NOT regexp_full_match(v, '{}'), {}, epoch_us(CAST(v AS TIME)))", _CLOCK, invalid)
        return computed_value(bind(body, v=word), kind)
    if kind is BOOLEAN:
        valid = Sql("WHEN v IN {} THEN true WHEN v IN {} THEN false", str(TRUE_WORDS), str(FALSE_WORDS))
    elif kind is NUMERIC:
        valid = Sql("WHEN regexp_full_match(v, '{}') THEN exact_numeric('+', v, '0')", NUMERIC_TEXT)
    elif is_number(kind) or kind is OID:
        number = _number(SqlValue(Sql("(' ' || v)"), NUMERIC), kind).sql  # a cast does not read the key of a NUMERIC
        valid = Sql("WHEN regexp_full_match(v, '{}') THEN {}", NUMERIC_TEXT if kind in FLOATS else INTEGER_TEXT, number)
    else:
        raise unsupported(f"a cast to {postgres_type(kind).sql_name} of text that is not a constant")
    invalid = failure(f"invalid input syntax for type {postgres_type(kind).sql_name}: ", "v", "22P02")
    parsed = computed_value(bind(Sql("CASE {} WHEN v IS NOT NULL THEN {} END", valid, invalid), v=word), kind)
    return convert(from_text(parsed.sql) if kind is NUMERIC else parsed, target, calendar)


def _time_from_text(kind: Type, calendar: Calendar) -> Sql:
    """Return SQL that parses the lower-case string `v` as a date or time."""
    local = f"epoch_us(TRY_CAST(upper(regexp_extract(v, '^({_ISO_LOCAL})({_ISO_OFFSET})?$', 1)) AS TIMESTAMP))"
    sql = convert(computed_value(local, LOCAL_TIMESTAMP), kind, calendar).sql
    if kind is MICRO_TIMESTAMP:
        zoned = f"WHEN {local} IS NOT NULL THEN epoch_us(TRY_CAST(upper(v) AS TIMESTAMPTZ))"
        sql = Sql("CASE WHEN regexp_full_match(v, '{}') THEN {} {} END", _ISO_LOCAL, sql, zoned)
    invalid = failure("this text is not a time in the format YYYY-MM-DD HH:MM:SS+HH: ", "v")
    return Sql("coalesce({}, CASE WHEN v IS NOT NULL THEN {} END)", sql, invalid)


def _text_of(value: SqlValue, calendar: Calendar) -> Sql:
    """Return SQL for the text of a value that is not an interval or array. Instants must be in microseconds."""
    kind = value.type
    if kind is BLOB:
        return Sql(r"'\x' || lower(hex({}))", value)
    if kind in FLOATS:
        digits = _real_digits(value.sql) if kind is FLOAT else _double_digits(value.sql)
        return bind(_float_text(6 if kind is FLOAT else 15), t=digits)
    if kind is LOCAL_TIMESTAMP:
        return Sql("CAST(make_timestamp({}) AS VARCHAR)", value)
    if kind is TIME_OF_DAY:
        return Sql("CAST(to_microseconds({}) AS VARCHAR)", value)
    if kind is MICRO_TIMESTAMP:
        offset = "regexp_replace(CAST(to_microseconds(abs(epoch_us(w) - t)) AS VARCHAR), '(:00)+$', '')"
        text = f"CAST(w AS VARCHAR) || CASE WHEN epoch_us(w) < t THEN '-' ELSE '+' END || {offset}"
        return bind(bind(text, w=replace(calendar, precision="us").local("t")), t=value.sql)
    return numeric_text(value) if kind is NUMERIC else Sql("CAST({} AS VARCHAR)", value)


def _double_digits(double: Sql) -> Sql:
    (low, high), text = MIDPOINT_RANGE, "CAST(d AS VARCHAR)"
    large = f"exact_numeric('double_digits', {text}, '0') || '.0'"
    return bind(f"if(abs(d) BETWEEN {low} AND {high}, {large}, {text})", d=double)


def _real_digits(real: Sql) -> Sql:
    """Return SQL for the shortest text that is nearer to a real than to any other.

    For the difficult cases, DuckDB's own cast prints all the digits of the equal double.
    """
    roundings = ", ".join(f"CAST(printf('%.{digits}g', r) AS DOUBLE)" for digits in range(6, 10))
    is_nearest = " AND ".join(f"TRY_CAST(d * (1 {sign} 2e-16) AS FLOAT) = r" for sign in "+-")
    shortest = f"CAST(list_filter([{roundings}], lambda d: {is_nearest})[1] AS VARCHAR)"
    text = "CAST(r AS VARCHAR)"
    return bind(f"if(strlen({text}) > 7 AND CAST({text} AS DOUBLE) = r, {shortest}, {text})", r=real)


def _float_text(plain_digits: int) -> str:
    """Return SQL that rewrites DuckDB's text `t`, which uses an exponent only from 17 digits before the point."""
    exponent = "strpos(ltrim(t, '-'), '.') - 2"
    mantissa = r"rtrim(regexp_replace(rtrim(replace(t, '.', ''), '0'), '[0-9]', '\0.'), '.')"
    return (
        "CASE WHEN contains(t, 'nan') THEN 'NaN' WHEN contains(t, 'inf') THEN replace(t, 'inf', 'Infinity') "
        f"WHEN {exponent} >= {plain_digits} THEN {mantissa} || printf('e+%02d', {exponent}) "
        "ELSE regexp_replace(t, '[.]0$', '') END"
    )
