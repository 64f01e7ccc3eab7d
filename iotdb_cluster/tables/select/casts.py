"""CAST and TRY_CAST with IoTDB's results, which are mostly Java's."""

from __future__ import annotations

import re
from datetime import date

from iotdb_cluster.common.columns import ClientType
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.select.errors import shortened, unsupported
from iotdb_cluster.tables.select.times import Calendar
from iotdb_cluster.tables.select.values import (
    BLOB,
    BOOLEAN,
    DATE,
    DOUBLE,
    FLOAT,
    FLOATS,
    INT32,
    INT64,
    NULL,
    SQL_TYPES,
    STRING,
    TEXTS,
    TIMESTAMP,
    Value,
    computed,
    constant,
    failure,
    fits,
    widened,
)

_TYPES = {
    **ClientType.__members__,
    "INT": INT32,
    "INTEGER": INT32,
    "BIGINT": INT64,
    "REAL": FLOAT,
    "VARCHAR": STRING,
    "BOOL": BOOLEAN,
}
INTEGER_TEXT = "[-+]?[0-9]+"
DECIMAL_TEXT = r" *[-+]?(([0-9]+\.?[0-9]*|\.[0-9]+)([eE][-+]?[0-9]+)?|NaN|Infinity) *"
_DATE_TEXT = "[0-9]{4}-[0-9]{1,2}-[0-9]{1,2}"
_TIME_TEXT = "[T ][0-9]{2}:[0-9]{2}(:[0-9]{2}([.][0-9]+)?)?"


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
    raise semantic_error(f"'{shortened(text)}' is not a date: write it as YYYY-MM-DD")


def cast(value: Value, target: ClientType, calendar: Calendar, *, safe: bool = False) -> Value:
    """Convert a value. If that fails for a row, `safe` gives null, and otherwise the query fails."""
    source, sql = value.type, value.sql
    if source is None or SQL_TYPES[source] == SQL_TYPES[target]:
        return widened(value, target)
    if source in TEXTS and value.constant is not None and target in (DATE, TIMESTAMP):
        try:
            return _time_constant(value.constant, target, calendar)
        except CallerError:
            if not safe:
                raise
            return widened(NULL, target)
    if source in (INT32, INT64) and value.constant is not None and target in (INT64, TIMESTAMP):
        return widened(value, target)
    if target in TEXTS:
        return computed(_as_text(value, calendar), target)
    if source in TEXTS:
        attempt = _from_text(sql, target, calendar)
    elif target is DATE and source in (INT32, INT64):
        attempt = f"CAST(try_strptime(CAST({sql} AS VARCHAR), '%Y%m%d') AS DATE)"
    else:
        return computed(_between_numbers(value, target, calendar, "TRY_CAST" if safe else "CAST"), target)
    if safe:
        return computed(attempt, target)
    refusal = failure(f"cannot cast this value to {target.name} (TRY_CAST gives null): ", f"CAST({sql} AS VARCHAR)")
    return computed(f"coalesce({attempt}, CASE WHEN {sql} IS NOT NULL THEN {refusal} END)", target)


def _time_constant(text: str, target: ClientType, calendar: Calendar) -> Value:
    if target is DATE:
        return constant(parse_date(text), DATE)
    if len(text) <= 20 and re.fullmatch(INTEGER_TEXT, text) and fits(int(text), INT64):
        return constant(int(text), TIMESTAMP)
    return constant(calendar.parse(text), TIMESTAMP)


def _between_numbers(value: Value, target: ClientType, calendar: Calendar, operator: str) -> str:
    source, sql = value.type, value.sql
    if source is TIMESTAMP and target is DATE:
        return f"CAST({calendar.local(sql)} AS DATE)"
    if source is DATE and target is TIMESTAMP:
        return calendar.instant(f"CAST({sql} AS TIMESTAMP)")
    if BLOB in (source, target) or target is DATE:
        raise semantic_error(f"cannot cast {source.name if source is not None else 'NULL'} to {target.name}")
    if source is DATE:
        sql = f"(year({sql}) * 10000 + month({sql}) * 100 + day({sql}))"
    if target is BOOLEAN:
        return f"{sql} <> 0"
    if source in FLOATS and target not in FLOATS:
        sql = f"floor(CAST({sql} AS DOUBLE) + 0.5)"
    return f"{operator}({sql} AS {SQL_TYPES[target]})"


def _from_text(sql: str, target: ClientType, calendar: Calendar) -> str:
    """Return SQL that is null for invalid text. The patterns exclude spellings that only DuckDB accepts."""

    def when(pattern: str, converted: str) -> str:
        return f"WHEN regexp_full_match({sql}, '{pattern}') THEN {converted}"

    if target is BLOB:
        return f"encode({sql})"
    if target is BOOLEAN:
        return f"CASE lower({sql}) WHEN 'true' THEN true WHEN 'false' THEN false END"
    pattern = {DATE: _DATE_TEXT, FLOAT: DECIMAL_TEXT, DOUBLE: DECIMAL_TEXT}.get(target, INTEGER_TEXT)
    cases = [when(pattern, f"TRY_CAST({sql} AS {SQL_TYPES[target]})")]
    if target is TIMESTAMP:
        zoned = calendar.from_micros(f"epoch_us(TRY_CAST({sql} AS TIMESTAMPTZ))")
        cases.append(when(f"{_DATE_TEXT}({_TIME_TEXT})?", calendar.instant(f"TRY_CAST({sql} AS TIMESTAMP)")))
        cases.append(when(f"{_DATE_TEXT}{_TIME_TEXT}(Z|[-+][0-9]{{2}}:[0-9]{{2}})", zoned))
    return f"CASE {' '.join(cases)} END"


def _as_text(value: Value, calendar: Calendar) -> str:
    sql = value.sql
    if value.type is BLOB:
        return f"'0x' || lower(hex({sql}))"
    if value.type in FLOATS:
        return _float_text(sql)
    if value.type is TIMESTAMP:
        fraction = f"regexp_replace(lpad(CAST({calendar.nanos(sql)} AS VARCHAR), 9, '0'), '(000)+$', '')"
        full = f"strftime({calendar.local(sql)}, '%Y-%m-%dT%H:%M:%S.') || {fraction}"
        return f"regexp_replace({full}, '(:00)?[.]$', '')"
    return f"CAST({sql} AS VARCHAR)"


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
