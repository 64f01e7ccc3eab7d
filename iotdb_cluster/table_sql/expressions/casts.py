"""CAST and TRY_CAST with IoTDB's results, which are mostly Java's."""

from __future__ import annotations

import re
from datetime import date
from fractions import Fraction

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.sql.times import integer_of
from iotdb_cluster.table_sql.errors import shorten, unsupported
from iotdb_cluster.table_sql.expressions.monotonic import follows
from iotdb_cluster.table_sql.expressions.nodes import Cast, Compare, Integer
from iotdb_cluster.table_sql.expressions.preimages import DoubleRounding, Floor, Linear
from iotdb_cluster.table_sql.expressions.temporal.preimages import conversion
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.tree import Sql, SqlText, joined
from iotdb_cluster.table_sql.expressions.types import (
    BLOB,
    BOOLEAN,
    DATE,
    DOUBLE,
    FLOAT,
    FLOATS,
    INT32,
    INT64,
    INTEGERS,
    SQL_TYPES,
    STRING,
    STRING_TYPES,
    TIMESTAMP,
    WHOLE_NUMBERS,
    fits,
    type_name,
)
from iotdb_cluster.table_sql.expressions.values import NULL, SqlValue, bind, computed_value, constant, failure, widen
from iotdb_cluster.table_sql.expressions.variables import derive
from iotdb_cluster.tables.ambiguous_dates import COMPACT_DATE, COMPACT_PERIOD, ambiguous_date
from iotdb_cluster.tables.errors import semantic_error

_TYPES = {
    **ClientType.__members__,
    "INT": INT32,
    "INTEGER": INT32,
    "BIGINT": INT64,
    "REAL": FLOAT,
    "VARCHAR": STRING,
    "BOOL": BOOLEAN,
    "INT4": INT32,
    "INT8": INT64,
    "FLOAT4": FLOAT,
    "FLOAT8": DOUBLE,
    "TIMESTAMPTZ": TIMESTAMP,
}
INTEGER_TEXT = "[-+]?[0-9]+"
DECIMAL_TEXT = r" *[-+]?(([0-9]+\.?[0-9]*|\.[0-9]+)([eE][-+]?[0-9]+)?|NaN|Infinity) *"
_DATE_TEXT = "[0-9]{4}-[0-9]{1,2}-[0-9]{1,2}"
# What `Calendar.parse` accepts, except that the day may not exist.
_TIME_TEXT = (
    "([0-9]{4}(?:-[0-9]{1,2}-|/[0-9]{1,2}/|[.][0-9]{1,2}[.])[0-9]{1,2})"
    r"(?:[Tt\s]+((?:[01][0-9]|2[0-3]):[0-5][0-9](?::[0-5][0-9](?:[.]([0-9]{1,9}))?)?)"
    "([Zz]|([-+])([0-9]{1,2}:[0-5]?[0-9]|[0-9]{2}(?:[0-5][0-9])?))?)?"
)
_TIME_PARTS = ["day", "clock", "fraction", "zone", "sign", "offset"]


def type_named(name: str) -> ClientType:
    if name not in _TYPES:
        raise unsupported(f"the type {name}")
    return _TYPES[name]


def parse_date(text: str) -> date:
    try:
        if re.fullmatch(_DATE_TEXT, text):
            return date(*map(int, text.split("-")))
    except ValueError as error:
        raise semantic_error(f"'{text}' is not a valid date: {error}") from None
    raise semantic_error(f"'{shorten(text)}' is not a date: write it as YYYY-MM-DD")


def cast(value: SqlValue, target: ClientType, calendar: Calendar, *, safe: bool = False) -> SqlValue:
    """Translate a cast to `target`. A value that cannot be converted gives null if `safe`, and an error otherwise."""
    source = value.type
    if source is None or SQL_TYPES[source] == SQL_TYPES[target]:
        return widen(value, target)
    if source in STRING_TYPES:
        return _cast_string(value, target, calendar, COMPACT_DATE, safe=safe)
    if source is INT32 and target in (INT64, TIMESTAMP):
        return widen(value, target)
    if source is DATE and target is TIMESTAMP and value.is_constant:
        return constant(derive(lambda day: calendar.parse(day.isoformat()), value.known), TIMESTAMP)
    if target in STRING_TYPES:
        return computed_value(_as_text(value, calendar), target)
    if target is DATE and source in INTEGERS:
        text = "concat(v // 10000, '-', v // 100 % 100, '-', v % 100)"
        attempt = f"CASE WHEN v BETWEEN 10000101 AND 99991231 THEN TRY_CAST({text} AS DATE) END"
        return _try_convert(attempt, value, target, safe=safe)
    result = SqlValue(_between_numbers(value, target, calendar, safe=safe), target)
    if {source, target} == {TIMESTAMP, DATE}:
        return follows(result, value, *conversion(source, target, calendar))
    if source in WHOLE_NUMBERS and target is DOUBLE:
        return follows(result, value, DoubleRounding())
    if source is DOUBLE and target in WHOLE_NUMBERS:
        return follows(result, value, Linear(1, Fraction(1, 2)), DoubleRounding(), Floor())
    return result


def coerce_to_time(value: SqlValue, target: ClientType, calendar: Calendar, *, safe: bool = False) -> SqlValue:
    """Convert a string or date that is used as a date or time. Unlike CAST, this does not take '2025' for a number."""
    if value.type in STRING_TYPES:
        return _cast_string(value, target, calendar, COMPACT_PERIOD, safe=safe)
    return cast(value, target, calendar, safe=safe)


def _try_convert(attempt: SqlText, value: SqlValue, target: ClientType, *, safe: bool) -> SqlValue:
    """Wrap `attempt`, SQL that converts the variable `v` or gives null, so that a failure is an error unless `safe`."""
    if not safe:
        refusal = failure(f"cannot cast this value to {target.name} (TRY_CAST gives null): ", "CAST(v AS VARCHAR)")
        attempt = Sql("coalesce({}, CASE WHEN v IS NOT NULL THEN {} END)", attempt, refusal)
    return computed_value(bind(attempt, v=value.sql), target)


def _cast_string(value: SqlValue, target: ClientType, calendar: Calendar, ambiguous: str, *, safe: bool) -> SqlValue:
    """Translate a cast from a string. Digits are a valid TIMESTAMP unless they match the pattern `ambiguous`."""
    if not value.is_constant or target not in (DATE, TIMESTAMP):
        return _try_convert(_from_text(target, calendar, ambiguous), value, target, safe=safe)
    try:
        return constant(derive(_parse_time, value.known, target, calendar, ambiguous), target)
    except CallerError:
        if not safe:
            raise
        return widen(NULL, target)


def _parse_time(text: str, target: ClientType, calendar: Calendar, ambiguous: str) -> date | int:
    if target is DATE:
        return parse_date(text)
    if re.fullmatch(ambiguous, text):
        raise ambiguous_date(f"'{text}'")
    if (number := integer_of(text)) is not None and fits(number, INT64):
        return number
    return calendar.parse(text)


def _between_numbers(value: SqlValue, target: ClientType, calendar: Calendar, *, safe: bool) -> Sql:
    source, sql = value.type, value.sql
    if source is TIMESTAMP and target is DATE:
        return Sql("(CAST({} AS DATE))", calendar.local(sql))
    if source is DATE and target is TIMESTAMP:
        return Sql("({})", calendar.instant(Sql("CAST({} AS TIMESTAMP)", sql)))
    if BLOB in (source, target) or target is DATE:
        raise semantic_error(f"cannot cast {type_name(source)} to {target.name}")
    if source is DATE:
        sql = bind("year(d) * 10000 + month(d) * 100 + day(d)", d=sql)
    if target is BOOLEAN:
        return Compare(sql, "<>", Integer(0))
    if source in FLOATS and target not in FLOATS:
        sql = Sql("floor(CAST({} AS DOUBLE) + 0.5)", sql)
    return Sql("(TRY_CAST({} AS {}))", sql, SQL_TYPES[target]) if safe else Cast(sql, SQL_TYPES[target])


def _from_text(target: ClientType, calendar: Calendar, ambiguous: str) -> Sql:
    """Return SQL that converts the string `v` or gives null. The patterns exclude what only DuckDB accepts."""

    def when(pattern: str, converted: SqlText) -> Sql:
        return Sql("WHEN regexp_full_match(v, '{}') THEN {}", pattern, converted)

    if target is BLOB:
        return Sql("encode(v)")
    if target is BOOLEAN:
        return Sql("CASE lower(v) WHEN 'true' THEN true WHEN 'false' THEN false END")
    pattern = {DATE: _DATE_TEXT, FLOAT: DECIMAL_TEXT, DOUBLE: DECIMAL_TEXT}.get(target, INTEGER_TEXT)
    cases = [when(pattern, f"TRY_CAST(v AS {SQL_TYPES[target]})")]
    if target is TIMESTAMP:
        cases = [when(ambiguous, "NULL"), *cases, when(_TIME_TEXT, _time_from_text(calendar))]
    if target in (DATE, TIMESTAMP):
        cases.insert(0, when("0000[-/.].*", "NULL"))
    return Sql("CASE {} END", joined(cases, " "))


def _time_from_text(calendar: Calendar) -> Sql:
    """Return SQL for the timestamp of the string `v`, which matches `_TIME_TEXT`."""
    local = "TRY_CAST(rtrim(translate(g['day'], '/.', '--') || ' ' || left(g['clock'], 8)) AS TIMESTAMP)"
    digits = "rtrim(left(g['offset'], 2), ':')", "ltrim(substr(g['offset'], 3), ':')"
    hours, minutes = (f"CAST(g['sign'] || '0' || {part} AS BIGINT)" for part in digits)
    offset = f"({hours} * 60 + {minutes})"
    zoned = calendar.from_micros(f"(epoch_us({local}) - {offset} * 60000000)")
    seconds = Sql(
        "CASE WHEN g['zone'] = '' THEN {} WHEN abs({}) <= 18 * 60 THEN {} END", calendar.instant(local), offset, zoned
    )
    fraction = f"CAST(rpad(g['fraction'], 9, '0') AS BIGINT) // {10**9 // calendar.per_second}"
    # Nanoseconds overflow after the year 2262.
    return bind(Sql("TRY({} + {})", seconds, fraction), g=f"regexp_extract(v, '^{_TIME_TEXT}$', {_TIME_PARTS})")


def _as_text(value: SqlValue, calendar: Calendar) -> Sql:
    sql = value.sql
    if value.type is BLOB:
        return Sql("'0x' || lower(hex({}))", sql)
    if value.type in FLOATS:
        return bind(_float_text("v"), v=sql)
    if value.type is TIMESTAMP:
        fraction = Sql("regexp_replace(lpad(CAST({} AS VARCHAR), 9, '0'), '(000)+$', '')", calendar.nanos("v"))
        full = Sql("strftime({}, '%Y-%m-%dT%H:%M:%S.') || {}", calendar.local("v"), fraction)
        return bind(Sql("regexp_replace({}, '(:00)?[.]$', '')", full), v=sql)
    return Sql("CAST({} AS VARCHAR)", sql)


def _float_text(sql: str) -> str:
    """Return SQL that rewrites DuckDB's shortest digits in Java's notation: 1.0E7 outside of [0.001, 10^7)."""
    plain = f"CAST(abs({sql}) AS VARCHAR)"
    digits = f"trim(replace(split_part({plain}, 'e', 1), '.', ''), '0')"
    mantissa = rf"regexp_replace(regexp_replace({digits}, '^(.)', '\1.'), '[.]$', '.0')"
    exponent = (
        f"coalesce(TRY_CAST(split_part({plain}, 'e', 2) AS INTEGER), "
        f"CASE WHEN abs({sql}) < 1 THEN -4 ELSE strpos({plain}, '.') - 2 END)"
    )
    return (
        f"CASE WHEN isnan({sql}) THEN 'NaN' "
        f"WHEN {sql} = 0 OR abs({sql}) >= 0.001 AND abs({sql}) < 1e7 THEN CAST({sql} AS VARCHAR) "
        f"ELSE CASE WHEN {sql} < 0 THEN '-' ELSE '' END || "
        f"CASE WHEN isinf({sql}) THEN 'Infinity' ELSE {mantissa} || 'E' || {exponent} END END"
    )
