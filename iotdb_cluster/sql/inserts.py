"""The INSERT fast path: regular expressions for the common form of the statement.

It accepts lower-case `root`, ASCII names, and plain times and constants. Anything else, including every error, is left
to the grammar. Property tests check that both produce the same statement.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, STATEMENT_CACHE_CHARS_MAX, STATEMENT_CHARS_MAX
from iotdb_cluster.schema import Cell
from iotdb_cluster.sql.ast.statements import Insert
from iotdb_cluster.sql.times import DATE, ParseContext, remainder_of, time_of
from iotdb_cluster.sql.v012.lexer import KEYWORDS, NAME_KEYWORDS

LAYOUTS_CACHED_MAX = 1_000
_INT64_DIGITS = 19
_BLANK = r"[ \t\r\n]*+"
_COMMA = f"{_BLANK},{_BLANK}"
_NAME = r"[A-Za-z_][A-Za-z0-9_]*+"
_HEAD = re.compile(
    rf"{_BLANK}(?i:insert)[ \t\r\n]++(?i:into)[ \t\r\n]++(root(?>\.[0-9]*+{_NAME})++){_BLANK}"
    rf"\(([^)]*+)\){_BLANK}((?i:aligned)[ \t\r\n]++)?(?i:values){_BLANK}"
)
_NAME_LIST = re.compile(f"{_BLANK}{_NAME}(?>{_COMMA}{_NAME})++{_BLANK}")
_NUMBER = r"[0-9]++(?:\.(?:[0-9]++(?:[eE][+-]?[0-9]++)?)?|[eE][+-]?[0-9]++)?"
_VALUE = rf"""(?:[+-]?{_NUMBER}|'[^']*+'|"[^"]*+"|true|TRUE|false|FALSE|NaN|null|NULL)"""
_LEGACY_VALUE = rf"""(?:-?{_NUMBER}|'[^'\\]*+'|"[^"\\]*+"|(?i:true|false)|NaN)"""
_NULLS = ("null", "NULL")
_TIME_NAMES = ("TIME", "TIMESTAMP")
# Names for which the grammar has rules of its own.
_SPECIAL = frozenset(("ROOT", "TRUE", "FALSE", "NULL", "NAN", *_TIME_NAMES))
_LEGACY_SPECIAL = KEYWORDS - NAME_KEYWORDS | {"NAN"}


class _InsertFormat(NamedTuple):
    """The measurements, the time column and the regular expressions for INSERTs with one column list."""

    measurements: tuple[str, ...]
    time_index: int
    rows: re.Pattern[str]  # matches everything after VALUES
    cells: re.Pattern[str]


@cached("insert_columns", LAYOUTS_CACHED_MAX)
def _insert_format(column_list: str, legacy: bool) -> _InsertFormat | None:
    """Analyze an INSERT's column list. Return None if the fast path cannot handle it.

    A `legacy` (0.12) INSERT has one row, which starts with the time in digits.
    """
    names = column_list.replace(",", " ").split()
    index = next((index for index, name in enumerate(names) if name.upper() in _TIME_NAMES), None)
    if index is None or (legacy and index) or not _NAME_LIST.fullmatch(column_list):
        return None
    del names[index]
    if not legacy and len(set(names)) < len(names):
        return None
    if (_LEGACY_SPECIAL if legacy else _SPECIAL) & set(map(str.upper, names)):
        return None
    time, value = ("[0-9]++", _LEGACY_VALUE) if legacy else (f"(?:{DATE}|-?[0-9]++)", _VALUE)
    row = rf"\({_BLANK}(?>{value}{_COMMA}){{{index}}}+{time}(?>{_COMMA}{value}){{{len(names) - index}}}+{_BLANK}\)"
    rows = row if legacy else f"{row}(?>{_COMMA}{row})*+"
    cells = value if legacy else f"{DATE}|{value}"
    return _InsertFormat(tuple(names), index, re.compile(f"{rows}{_BLANK};?{_BLANK}"), re.compile(cells))


def scan_insert(text: str, context: ParseContext, legacy: bool) -> Insert | None:
    """Parse an INSERT of the common form, or return None for any other text. `legacy` selects the 0.12 grammar."""
    head = _HEAD.match(text)
    if head is None or len(text) > STATEMENT_CHARS_MAX:
        return None
    device, column_list, aligned = head.groups()
    analyze = _insert_format if len(column_list) <= STATEMENT_CACHE_CHARS_MAX else _insert_format.__wrapped__
    layout = analyze(column_list, legacy)
    if layout is None or (legacy and aligned):
        return None
    names, index, rows, cell_pattern = layout
    special = _LEGACY_SPECIAL if legacy else _SPECIAL
    if not special.isdisjoint(device[5:].upper().split(".")) or rows.fullmatch(text, head.end()) is None:
        return None
    cells: list[str] = cell_pattern.findall(text, head.end())
    width = len(names) + 1
    times = _parse_times(cells[index::width], context)
    if times is None:
        return None
    remainders = _remainders(cells[index::width], context) if ":" in text else ()
    del cells[index::width]
    values = cells if legacy or not ('"' in text or "null" in text or "NULL" in text) else list(map(_cell, cells))
    if len(times) == 1:
        return Insert(device, names, times, tuple(zip(values)), aligned is not None, remainders)
    columns = tuple([tuple(values[column :: width - 1]) for column in range(width - 1)])
    return Insert(device, names, times, columns, aligned is not None, remainders)


def _cell(text: str) -> Cell:
    return None if text in _NULLS else f"'{text[1:-1]}'" if text[0] == '"' else text


def _remainders(literals: list[str], context: ParseContext) -> tuple[int, ...]:
    remainders = tuple([remainder_of(literal, context.precision) for literal in literals])
    return remainders if any(remainders) else ()


def _parse_times(literals: list[str], context: ParseContext) -> tuple[int, ...] | None:
    if len(literals) == 1 and literals[0].isdecimal() and len(literals[0]) < _INT64_DIGITS:
        return (int(literals[0]),)
    try:
        times = tuple(map(int, literals))
    except ValueError:
        try:
            times = tuple(
                [int(t) if t.lstrip("-").isdecimal() else time_of(t, context, lenient=True) for t in literals]
            )
        except CallerError, ValueError:
            return None
    return times if min(times) >= INT64_MIN and max(times) <= INT64_MAX else None
