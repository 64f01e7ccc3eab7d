"""Translates the function `format` of table sessions, which has the specifiers of Java's `String.format`."""

from __future__ import annotations

import re
from dataclasses import replace
from datetime import UTC

from iotdb_cluster.common.time_units import MINUTE_US, SECOND_US
from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions.calls import SqlCall
from iotdb_cluster.table_sql.expressions.casts import cast
from iotdb_cluster.table_sql.expressions.temporal.intervals import interval_text_sql
from iotdb_cluster.table_sql.expressions.times import Calendar, floor_div
from iotdb_cluster.table_sql.expressions.tree import Literal, Sql, SqlText, joined
from iotdb_cluster.table_sql.expressions.types import (
    AS_DURATION,
    AS_NUMBER,
    BLOB,
    BOOLEAN,
    DATE,
    DECIMAL_DIGITS,
    INTERVAL,
    LOCAL_TIMESTAMP,
    SQL_TYPES,
    STRING,
    STRING_TYPES,
    TIMESTAMP,
    DecimalType,
    type_name,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, bind
from iotdb_cluster.table_sql.functions.strings import limit_growth
from iotdb_cluster.tables.errors import semantic_error

SPECIFIERS_MAX = 100
SPECIFIER_BYTES_MAX = 100  # estimated size of a formatted number or time; a width has two digits

_SPECIFIER = re.compile(
    r"%(?:(?P<index>[1-9][0-9]{0,2})\$)?(?P<flags>[-+ 0,<]{0,6})(?P<width>[1-9][0-9]?)?(?:\.(?P<precision>[0-9]{1,2}))?"
    r"(?P<conversion>[tT]?.?)",
    re.DOTALL,
)
_TIME_FORMATS = {
    **{letter: f"%{letter}" for letter in "HIMSBbAaYyjmd"},
    "k": "%-H", "l": "%-I", "e": "%-d", "h": "%b", "L": "%g", "p": "%p",
    "R": "%H:%M", "T": "%H:%M:%S", "r": "%I:%M:%S %p", "D": "%m/%d/%y", "F": "%Y-%m-%d",
}  # fmt: skip


def format_sql(call: SqlCall) -> Sql:
    template, arguments = call.values[0].constant, call.values[1:]
    if template is None or template.count("%") > SPECIFIERS_MAX:
        raise semantic_error(f"format needs a constant template with at most {SPECIFIERS_MAX} specifiers")
    pieces: list[SqlText] = []
    strings: list[SqlText] = ["0"]
    copied = ordinary = index = 0
    for specifier in _SPECIFIER.finditer(template):
        pieces.append(Literal(template[copied : specifier.start()]))
        copied = specifier.end()
        if specifier[0] in ("%%", "%n"):
            pieces.append("'%'" if specifier[0] == "%%" else "chr(10)")
            continue
        if "<" not in specifier["flags"]:
            ordinary += not specifier["index"]
            index = int(specifier["index"] or ordinary)
        if not 1 <= index <= len(arguments):
            raise semantic_error(f"format has no argument for {specifier[0]}")
        value = arguments[index - 1]
        pieces.append(_pad(_convert(value, specifier, call.calendar), specifier))
        if value.type in (*STRING_TYPES, BLOB):
            strings.append(Sql("coalesce({}({}), 0)", "octet_length" if value.type is BLOB else "strlen", value))
    sql = Sql("concat({})", joined((*pieces, Literal(template[copied:]))))
    return limit_growth("format", Sql("{} - greatest({})", joined(strings, " + "), joined(strings)), sql)


def _convert(value: SqlValue, specifier: re.Match[str], calendar: Calendar) -> Sql:
    conversion, precision, kind = specifier["conversion"], specifier["precision"], value.type
    if kind is LOCAL_TIMESTAMP:
        return _convert(replace(value, type=TIMESTAMP), specifier, Calendar(UTC, "us"))
    if conversion in ("b", "B"):
        return Sql("CAST({} IS {} AS VARCHAR)", value, "TRUE" if kind is BOOLEAN else "NOT NULL")
    if conversion in ("s", "S") or kind is None:
        text = interval_text_sql(value.sql) if kind is INTERVAL else cast(value, STRING, calendar).sql
        return text if precision is None else Sql("left({}, {})", text, int(precision))
    if conversion in ("x", "X", "o") and kind in AS_DURATION:
        return Sql("printf('%{}', CAST(CAST({} AS BIT) AS U{}))", conversion, value, SQL_TYPES[kind])
    if (conversion == "d" and kind in AS_DURATION) or (conversion in ("f", "e", "E") and kind in AS_NUMBER):
        return _number(value, conversion.lower(), int(precision or 6), specifier["flags"])
    if conversion[:1] in ("t", "T") and kind in (TIMESTAMP, DATE):
        return _time(cast(value, TIMESTAMP, calendar).sql, conversion[1:], calendar)
    raise semantic_error(f"format cannot apply {specifier[0]} to {type_name(kind)}")


def _number(value: SqlValue, conversion: str, precision: int, flags: str) -> Sql:
    if conversion == "d":
        digits = Sql("ltrim(CAST({} AS VARCHAR), '-')", value)
    else:
        magnitude = Sql("abs(CAST({} AS DOUBLE))", value)
        digits = Sql(
            "replace(replace(printf('%.{}{}', {}), 'nan', 'NaN'), 'inf', 'Infinity')", precision, conversion, magnitude
        )
        if conversion == "f" and precision < DECIMAL_DIGITS:  # Java rounds the shortest decimal form, halves upwards
            rounded = Sql("TRY_CAST(CAST({} AS VARCHAR) AS {})", magnitude, SQL_TYPES[DecimalType(precision)])
            digits = Sql(
                "coalesce(if({} BETWEEN 1e-4 AND 1e15, CAST({} AS VARCHAR), NULL), {})", magnitude, rounded, digits
            )
    if "," in flags:
        whole = r"ltrim(reverse(regexp_replace(reverse(split_part(v, '.', 1)), '([0-9]{3})', '\1,', 'g')), ',')"
        digits = bind(f"{whole} || regexp_extract(v, '[.].*')", v=digits)
    return Sql("if({} < 0, '-', '{}') || {}", value, "+" if "+" in flags else " " * (" " in flags), digits)


def _time(time: Sql, letter: str, calendar: Calendar) -> Sql:
    local, micros = calendar.local(time), calendar.to_micros(time)
    if letter in _TIME_FORMATS:
        sql = Sql("strftime({}, '{}')", local, _TIME_FORMATS[letter])
        return Sql("lower({})", sql) if letter == "p" else sql
    offset = "printf('%s%02d%02d', if(v < 0, '-', '+'), abs(v) // 60, abs(v) % 60)"
    others = {
        "N": Sql("printf('%09d', {})", calendar.nanos(time)),
        "C": Sql("printf('%02d', year({}) // 100)", local),
        "s": Sql("CAST({} AS VARCHAR)", floor_div(micros, SECOND_US)),
        "Q": Sql("CAST({} AS VARCHAR)", floor_div(micros, 1_000)),
        "z": bind(offset, v=Sql("(epoch_us({}) - {}) // {}", local, micros, MINUTE_US)),
    }
    if letter not in others:
        raise unsupported(f"the specifier %t{letter} of format")
    return others[letter]


def _pad(text: Sql, specifier: re.Match[str]) -> Sql:
    text, flags = Sql("coalesce({}, 'null')", text), specifier["flags"]
    text = Sql("upper({})", text) if specifier["conversion"][:1].isupper() else text
    if not specifier["width"]:
        return text
    missing = f"{int(specifier['width'])} - length(v)"
    padded = f"v || repeat(' ', {missing})" if "-" in flags else f"repeat(' ', {missing}) || v"
    if "0" in flags:
        zeros = f"regexp_extract(v, '^[-+ ]?') || repeat('0', {missing}) || ltrim(v, '-+ ')"
        padded = f"if(contains(lower(v), 'n'), {padded}, {zeros})"  # null, NaN and Infinity get spaces
    return bind(padded, v=text)
