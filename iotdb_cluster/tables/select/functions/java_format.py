"""Translates the function `format` of table sessions, which has the specifiers of Java's `String.format`."""

from __future__ import annotations

import re
from dataclasses import replace
from datetime import UTC

from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.select.errors import unsupported
from iotdb_cluster.tables.select.expressions.calls import SqlCall
from iotdb_cluster.tables.select.expressions.casts import cast
from iotdb_cluster.tables.select.expressions.temporal.intervals import interval_text_sql
from iotdb_cluster.tables.select.expressions.temporal.units import MINUTE_US, SECOND_US
from iotdb_cluster.tables.select.expressions.times import Calendar, floor_div
from iotdb_cluster.tables.select.expressions.types import (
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
from iotdb_cluster.tables.select.expressions.values import SqlValue, bind, text_sql
from iotdb_cluster.tables.select.functions.strings import limit_growth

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


def format_sql(call: SqlCall) -> str:
    template, arguments = call.values[0].constant, call.values[1:]
    if template is None or template.count("%") > SPECIFIERS_MAX:
        raise semantic_error(f"format needs a constant template with at most {SPECIFIERS_MAX} specifiers")
    pieces, strings, copied, ordinary, index = [], ["0"], 0, 0, 0
    for specifier in _SPECIFIER.finditer(template):
        pieces.append(text_sql(template[copied : specifier.start()]))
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
            strings.append(f"coalesce({'octet_length' if value.type is BLOB else 'strlen'}({value.sql}), 0)")
    sql = f"concat({', '.join((*pieces, text_sql(template[copied:])))})"
    return limit_growth("format", f"{' + '.join(strings)} - greatest({', '.join(strings)})", sql)


def _convert(value: SqlValue, specifier: re.Match[str], calendar: Calendar) -> str:
    conversion, precision, kind = specifier["conversion"], specifier["precision"], value.type
    if kind is LOCAL_TIMESTAMP:
        return _convert(replace(value, type=TIMESTAMP), specifier, Calendar(UTC, "us"))
    if conversion in ("b", "B"):
        return f"CAST({value.sql} IS {'TRUE' if kind is BOOLEAN else 'NOT NULL'} AS VARCHAR)"
    if conversion in ("s", "S") or kind is None:
        text = interval_text_sql(value.sql) if kind is INTERVAL else cast(value, STRING, calendar).sql
        return text if precision is None else f"left({text}, {int(precision)})"
    if conversion in ("x", "X", "o") and kind in AS_DURATION:
        return f"printf('%{conversion}', CAST(CAST({value.sql} AS BIT) AS U{SQL_TYPES[kind]}))"
    if (conversion == "d" and kind in AS_DURATION) or (conversion in ("f", "e", "E") and kind in AS_NUMBER):
        return _number(value, conversion.lower(), int(precision or 6), specifier["flags"])
    if conversion[:1] in ("t", "T") and kind in (TIMESTAMP, DATE):
        return _time(cast(value, TIMESTAMP, calendar).sql, conversion[1:], calendar)
    raise semantic_error(f"format cannot apply {specifier[0]} to {type_name(kind)}")


def _number(value: SqlValue, conversion: str, precision: int, flags: str) -> str:
    if conversion == "d":
        digits = f"ltrim(CAST({value.sql} AS VARCHAR), '-')"
    else:
        magnitude = f"abs(CAST({value.sql} AS DOUBLE))"
        digits = f"replace(replace(printf('%.{precision}{conversion}', {magnitude}), 'nan', 'NaN'), 'inf', 'Infinity')"
        if conversion == "f" and precision < DECIMAL_DIGITS:  # Java rounds the shortest decimal form, halves upwards
            rounded = f"TRY_CAST(CAST({magnitude} AS VARCHAR) AS {SQL_TYPES[DecimalType(precision)]})"
            digits = f"coalesce(if({magnitude} BETWEEN 1e-4 AND 1e15, CAST({rounded} AS VARCHAR), NULL), {digits})"
    if "," in flags:
        whole = r"ltrim(reverse(regexp_replace(reverse(split_part(v, '.', 1)), '([0-9]{3})', '\1,', 'g')), ',')"
        digits = bind(f"{whole} || regexp_extract(v, '[.].*')", v=digits)
    return f"if({value.sql} < 0, '-', '{'+' if '+' in flags else ' ' * (' ' in flags)}') || {digits}"


def _time(time: str, letter: str, calendar: Calendar) -> str:
    local, micros = calendar.local(time), calendar.to_micros(time)
    if letter in _TIME_FORMATS:
        sql = f"strftime({local}, '{_TIME_FORMATS[letter]}')"
        return f"lower({sql})" if letter == "p" else sql
    offset = "printf('%s%02d%02d', if(v < 0, '-', '+'), abs(v) // 60, abs(v) % 60)"
    others = {
        "N": f"printf('%09d', {calendar.nanos(time)})",
        "C": f"printf('%02d', year({local}) // 100)",
        "s": f"CAST({floor_div(micros, SECOND_US)} AS VARCHAR)",
        "Q": f"CAST({floor_div(micros, 1_000)} AS VARCHAR)",
        "z": bind(offset, v=f"(epoch_us({local}) - {micros}) // {MINUTE_US}"),
    }
    if letter not in others:
        raise unsupported(f"the specifier %t{letter} of format")
    return others[letter]


def _pad(text: str, specifier: re.Match[str]) -> str:
    text, flags = f"coalesce({text}, 'null')", specifier["flags"]
    text = f"upper({text})" if specifier["conversion"][:1].isupper() else text
    if not specifier["width"]:
        return text
    missing = f"{int(specifier['width'])} - length(v)"
    padded = f"v || repeat(' ', {missing})" if "-" in flags else f"repeat(' ', {missing}) || v"
    if "0" in flags:
        zeros = f"regexp_extract(v, '^[-+ ]?') || repeat('0', {missing}) || ltrim(v, '-+ ')"
        padded = f"if(contains(lower(v), 'n'), {padded}, {zeros})"  # null, NaN and Infinity get spaces
    return bind(padded, v=text)
