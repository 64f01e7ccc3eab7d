"""Reads the rows of INSERT ... VALUES with a regular expression, which is much faster than the grammar."""

from __future__ import annotations

import re

from iotdb_cluster.common.lexical_rules import SINGLE_QUOTED
from iotdb_cluster.common.postgres.quoting import unquote
from iotdb_cluster.sql.source import syntax_error
from iotdb_cluster.sql.times import ParseContext, time_of
from iotdb_cluster.tables.ambiguous_dates import with_full_offset
from iotdb_cluster.tables.parsing.lexer import DATE, NOW, NUMBER, SPACE, STRING, TOKEN, expression_end
from iotdb_cluster.tables.statements import Cell, CellKind

_CELL = re.compile(
    rf"{SPACE}(?:\$(?P<PARAMETER>[1-9][0-9]{{0,5}})"
    rf"|(?P<DATE>{DATE})|(?P<NUMBER>[+-]?{NUMBER})|(?P<STRING>{STRING})|(?P<NULL>(?i:null))"
    rf"|(?P<BOOLEAN>(?i:true|false))|(?P<BLOB>[xX]{SINGLE_QUOTED.closed})|(?P<NOW>{NOW})){SPACE}[,)]"
)
_ROW_START = re.compile(rf"{SPACE}\(")
_NEXT_ROW = re.compile(rf"{SPACE},")
_END = re.compile(rf"{SPACE};?{SPACE}\Z")
_KINDS = dict(CellKind.__members__)
_CLOCK = re.compile(r"(.*?[Tt ])([0-9]{1,2}):([0-9]{2})(?::([0-9]{2})(?:\.([0-9]+))?)?([Zz]|[+-].*)?")
_FRACTION_DIGITS = 9


def date_time(text: str, context: ParseContext) -> int:
    """Return the timestamp of a date literal, in which seconds are optional. Raises CallerError."""
    if (clock := _CLOCK.fullmatch(with_full_offset(text))) is not None:
        day, hour, minute, second, fraction, zone = clock.groups("")
        nanoseconds = fraction[:_FRACTION_DIGITS].ljust(_FRACTION_DIGITS, "0")
        text = f"{day}{hour:0>2}:{minute}:{second or '00'}.{nanoseconds}{zone.upper().replace('Z', '+00:00')}"
    return time_of(text[:10].replace(".", "-") + text[10:], context)


def value_rows(text: str, position: int) -> list[list[Cell]]:
    """Parse the rows of a VALUES clause from `position` to the end of the statement."""
    rows: list[list[Cell]] = []
    while True:
        opening = _ROW_START.match(text, position)
        if opening is None:
            raise syntax_error(text, position, "expected '(' and the values of a row")
        position, row = opening.end(), list[Cell]()
        while not row or text[position - 1] == ",":
            cell, position = _cell(text, position)
            row.append(cell)
        rows.append(row)
        if _END.match(text, position):
            return rows
        comma = _NEXT_ROW.match(text, position)
        if comma is None:
            raise syntax_error(text, position, "expected ',' or the end of the statement")
        position = comma.end()


def _cell(text: str, position: int) -> tuple[Cell, int]:
    """Parse one value, and return it with the position after the comma or parenthesis that follows it."""
    match = _CELL.match(text, position)
    if match is None:
        end = expression_end(text, position)
        after = TOKEN.match(text, end)
        if after is None or after["SYMBOL"] not in (",", ")"):
            raise syntax_error(text, end, "expected ',' or ')'")
        return (CellKind.EXPRESSION, text[position:end].strip()), after.end()
    name = match.lastgroup or ""
    kind, value = _KINDS[name], match[name]
    if kind is CellKind.STRING:
        value = value[1:-1].replace("''", "'") if value[0] == "'" else unquote(value)
    elif kind is CellKind.BLOB:
        value = value[2:-1]
    return (kind, value), match.end()
