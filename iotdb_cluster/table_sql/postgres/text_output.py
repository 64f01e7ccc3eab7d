"""SQL that casts values to text in PostgreSQL's formats."""

from __future__ import annotations

from dataclasses import replace

from iotdb_cluster.common.postgres.doubles import MIDPOINT_RANGE
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import (
    BLOB,
    FLOAT,
    FLOATS,
    LOCAL_TIMESTAMP,
    MICRO_TIMESTAMP,
    NUMERIC,
    TIME_OF_DAY,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, bind
from iotdb_cluster.table_sql.postgres.numerics import numeric_text


def text_of(value: SqlValue, calendar: Calendar) -> Sql:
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
