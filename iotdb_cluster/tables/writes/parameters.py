"""Binds the parameters of INSERT ... VALUES. A whole value gets the result of `SELECT ?`, without a query."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from datetime import date
from functools import partial

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.lexical_rules import TABLE, open_ended
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.postgres.queries import BoundParameter
from iotdb_cluster.common.postgres.types import TYPES_BY_NAME
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.tables.parsing.lexer import DATE
from iotdb_cluster.tables.parsing.values import date_time
from iotdb_cluster.tables.statements import Cell, CellKind
from iotdb_cluster.tables.writes.inserts import DATE_YEARS

_MARKER = re.compile(rf"{open_ended(TABLE.quotes + TABLE.comments)}|\$(?P<number>[0-9]{{1,6}})")
_DATE = re.compile(DATE)
_TIMESTAMP_OID = TYPES_BY_NAME["timestamptz"].oid


# Each of these returns the text of a literal. It raises ValueError or CallerError to leave the value to a query.


def _integer(text: str) -> str:
    if not INT64_MIN <= (number := int(text)) <= INT64_MAX:
        raise ValueError(text)
    return str(number)


def _date(text: str) -> str:
    day = date.fromisoformat(text)
    if day.isoformat() != text or day.year not in DATE_YEARS:
        raise ValueError(text)
    return text


def _timestamp(context: ParseContext, text: str) -> str:
    if not _DATE.fullmatch(text):
        raise ValueError(text)
    return str(date_time(text, context))


_LITERALS: dict[int, tuple[CellKind, Callable[[str], str]]] = {
    TYPES_BY_NAME["bool"].oid: (CellKind.NUMBER, str),
    TYPES_BY_NAME["int4"].oid: (CellKind.NUMBER, _integer),
    TYPES_BY_NAME["int8"].oid: (CellKind.NUMBER, _integer),
    TYPES_BY_NAME["float4"].oid: (CellKind.NUMBER, str),
    TYPES_BY_NAME["float8"].oid: (CellKind.NUMBER, lambda text: str(float(text))),
    TYPES_BY_NAME["text"].oid: (CellKind.STRING, str),
    TYPES_BY_NAME["bytea"].oid: (CellKind.BLOB, lambda text: bytes.fromhex(text[2:]).hex()),
    TYPES_BY_NAME["date"].oid: (CellKind.STRING, _date),
}


def parameter_cells(
    rows: Sequence[Sequence[Cell]], parameters: Sequence[BoundParameter], context: ParseContext
) -> tuple[dict[str, Cell], list[str]]:
    """Return the cell for the number of each whole parameter in the rows, and the expressions among these cells.

    An unusual or invalid value becomes an expression, so that a query evaluates or refuses it.
    """
    literals = _LITERALS | {_TIMESTAMP_OID: (CellKind.NUMBER, partial(_timestamp, context))}
    marker = CellKind.PARAMETER
    cells: dict[str, Cell] = {}
    expressions: dict[str, None] = {}
    for number in [text for row in rows for kind, text in row if kind is marker]:
        try:
            if number in cells:  # the total size of repeated values is limited, like that of expressions
                raise LookupError(number)
            oid, text = parameters[int(number) - 1]
            if text is None:
                cells[number] = CellKind.NULL, ""
            else:
                kind, convert = literals[oid]
                cells[number] = kind, convert(text)
        except LookupError, ValueError, CallerError:
            cells[number] = CellKind.EXPRESSION, f"${number}"
            expressions[f"${number}"] = None
    return cells, list(expressions)


def with_own_parameters(query: str, parameters: Sequence[BoundParameter]) -> tuple[str, tuple[BoundParameter, ...]]:
    """Renumber the markers in a query that has some expressions of a statement, and return it with their values."""
    used: list[BoundParameter] = []

    def renumber(token: re.Match[str]) -> str:
        if token["number"] is None or not 1 <= int(token["number"]) <= len(parameters):
            return token[0]
        used.append(parameters[int(token["number"]) - 1])
        return f"${len(used)}"

    return _MARKER.sub(renumber, query) if parameters else query, tuple(used)
