"""The fast way of INSERT: a scanner for its plain form, of any number of rows.

It takes lower-case `root`, ASCII names that begin with a letter, times as whole numbers and dates, and plain constants;
anything else, also everything wrong, it leaves to the grammar. What it takes means the same there (tested).
"""

from __future__ import annotations

import re
from functools import lru_cache

from iotdb_cluster.errors import CallerError
from iotdb_cluster.limits import INT64_MAX, INT64_MIN, STATEMENT_CHARS_MAX
from iotdb_cluster.schema import Cell
from iotdb_cluster.sql.ast.queries import InsertRows
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.sql.tree.lexer import DATE
from iotdb_cluster.sql.tree.times import moment_of

_BLANK = r"[ \t\r\n]*+"
_SPACE = r"[ \t\r\n]++"
_NAME = r"[A-Za-z_][A-Za-z0-9_]*+"
_HEAD = re.compile(
    rf"{_BLANK}(?i:insert){_SPACE}(?i:into){_SPACE}(root(?:\.{_NAME})++){_BLANK}"
    rf"\(({_BLANK}{_NAME}{_BLANK}(?:,{_BLANK}{_NAME}{_BLANK})*+)\){_BLANK}((?i:aligned){_SPACE})?(?i:values){_BLANK}"
)
_NAMES = re.compile(_NAME)
_TIME = rf"(?:{DATE}|-?[0-9]++)"
_VALUE = (
    r"(?:[+-]?[0-9]++(?:\.(?:[0-9]++(?:[eE][+-]?[0-9]++)?)?|[eE][+-]?[0-9]++)?"
    r"|'[^']*+'|\"[^\"]*+\"|true|TRUE|false|FALSE|NaN|null|NULL)"
)
_CELLS = re.compile(rf"{DATE}|{_VALUE}")
_NULLS = ("null", "NULL")
_TIME_NAMES = ("TIME", "TIMESTAMP")
_NO_NAMES = frozenset(("ROOT", "TRUE", "FALSE", "NULL", "NOT", "CASE", "CAST", "SELECT", "NAN"))


@lru_cache(maxsize=1_000)
def _rows(width: int, time: int) -> re.Pattern[str]:
    """Rows of so many cells, each with a comma before it; the one at `time` (-1: none) is a moment."""
    cells = [_TIME if at == time else _VALUE for at in range(width)]
    row = f"{_BLANK},{_BLANK}".join(cells)
    return re.compile(rf"(?:,{_BLANK}\({_BLANK}{row}{_BLANK}\){_BLANK})++;?{_BLANK}")


def scan_rows(text: str, context: ParseContext) -> InsertRows | None:
    """The statement if the text is an INSERT of the plain form and right, else None."""
    head = _HEAD.match(text)
    if head is None or len(text) > STATEMENT_CHARS_MAX:
        return None
    device, listed, aligned = head.groups()
    names: list[str] = _NAMES.findall(listed)
    words = [name.upper() for name in names]
    times = [at for at, word in enumerate(words) if word in _TIME_NAMES]
    if len(times) != 1 or len(names) < 2 or len(set(names)) < len(names) or not _NO_NAMES.isdisjoint(words):
        return None
    if any(node.upper() in ("ROOT", *_TIME_NAMES) for node in device.split(".")[1:]):
        return None
    width, time = len(names), times[0]
    body = "," + text[head.end() :]
    if _rows(width, time).fullmatch(body) is None:
        return None
    cells: list[str] = _CELLS.findall(body)
    moments = _moments(cells[time::width], context)
    if moments is None:
        return None
    plain = not any(word in body for word in ('"', *_NULLS))
    columns = tuple(
        tuple(cells[at::width]) if plain else tuple(map(_cell, cells[at::width])) for at in range(width) if at != time
    )
    return InsertRows(device, (*names[:time], *names[time + 1 :]), moments, columns, aligned is not None)


def _cell(text: str) -> Cell:
    return None if text in _NULLS else f"'{text[1:-1]}'" if text[0] == '"' else text


def _moments(texts: list[str], context: ParseContext) -> tuple[int, ...] | None:
    try:
        moments = tuple(map(int, texts))
    except ValueError:
        try:
            moments = tuple(
                [
                    moment_of(text, context) if "-" in text[1:] or "/" in text or "." in text else int(text)
                    for text in texts
                ]
            )
        except (CallerError, ValueError):
            return None
    return moments if min(moments) >= INT64_MIN and max(moments) <= INT64_MAX else None
