"""Keeps the values of fields and attributes out of logs, where an erasure would not reach them.

A literal is masked unless it is evidently compared only with times and tags, which recovery needs.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Iterator, Sequence
from typing import NamedTuple

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.lexical_rules import COMMENTS, LINE_COMMENT, UNNESTED_COMMENT, opening, unambiguous
from iotdb_cluster.common.password_masking import MASK

# Returns, for the names in a statement, those that are tags or times of its tables. All are in lower case.
type PublicColumns = Callable[[Sequence[str]], Container[str]]

_SINGLE_QUOTED, _DOUBLE_QUOTED, _BACKQUOTED = map(unambiguous, "'\"`")
_DURATION = r"(?>\d++(?:mo|ms|us|ns|[ywdhms]))++\b"
_NUMBER = r"\d{4}[-/]\d\d?[-/]\d[\w:.+-]*+(?: \d\d?:[\w:.+-]*+)?|\.?\d(?>[eE][+-]\d|[\w.])*+"
_WORD = r"[^\W\d]\w*+"


def _tokens(strings: str, names: str, comments: str) -> re.Pattern[str]:
    """Return a dialect's pattern. `rest` begins at a quote or comment whose end is cut off, or is not certain."""
    return re.compile(
        rf"(?P<parameter>\$\d++|{_DURATION})|(?P<literal>[exu]?{strings}|{_NUMBER}|(?:true|false)\b)"
        rf"|(?P<name>{names})(?P<qualifies>\.(?!\d))?(?P<calls>\s*+\()?|(?P<comment>{comments})"
        rf"""|(?P<rest>(?:['"`$]|{opening(COMMENTS)}).*)""",
        re.DOTALL | re.IGNORECASE,
    )


_TABLE_TOKEN = _tokens(
    _SINGLE_QUOTED, f"{_WORD}|{_DOUBLE_QUOTED}|{_BACKQUOTED}", f"{LINE_COMMENT.closed}|{UNNESTED_COMMENT}"
)
_TREE_TOKEN = _tokens(
    f"(?:{_SINGLE_QUOTED}|{_DOUBLE_QUOTED})",
    rf"(?:{_WORD}|{_BACKQUOTED})(?>\.(?:\w++|\*++|{_BACKQUOTED}|{_DOUBLE_QUOTED}))*+",
    "(?!)",
)
_BEFORE_CONDITION = frozenset({"where", "and", "or", "on", "when", "having"})
_BEFORE_COUNT = frozenset({"limit", "offset", "slimit", "soffset"})
_BEFORE_OTHER = frozenset(
    {"select", "from", "set", "values", "then", "else", "group", "order", "union", "join", "align"}
)
_OPERATORS = frozenset(
    {"and", "at", "between", "date", "day", "escape", "hour", "ilike", "in", "interval", "is", "like", "minute"}
    | {"month", "not", "null", "second", "timestamp", "timestamptz", "week", "year", "zone", "current_timestamp"}
)


class _Clause(NamedTuple):
    """The tokens after a keyword, up to the next one. A condition ends at AND and OR."""

    keyword: str
    tokens: list[re.Match[str]]


def _clauses(tokens: Sequence[re.Match[str]]) -> Iterator[_Clause]:
    clause, is_in_between = _Clause("", []), False
    for token in tokens:
        word = (token["name"] or "").lower()
        if word == "between" or (word == "and" and is_in_between):
            is_in_between = word == "between"
        elif word in _BEFORE_CONDITION or word in _BEFORE_COUNT or word in _BEFORE_OTHER:
            yield clause
            clause, is_in_between = _Clause(word, []), False
            continue
        clause.tokens.append(token)
    yield clause


def _name(token: re.Match[str]) -> str:
    return token["name"].strip('"`').lower()


def _is_public(clause: _Clause, public_columns: Container[str]) -> bool:
    if clause.keyword not in _BEFORE_CONDITION:
        return clause.keyword in _BEFORE_COUNT and len(clause.tokens) == 1
    names = [token for token in clause.tokens if token["name"] and not token["qualifies"] and not token["calls"]]
    # The first name is the compared column, even if it is spelled like a keyword.
    columns = [token for token in names if token["name"].lower() != "not"][:1]
    columns += [token for token in names if token["name"].lower() not in _OPERATORS]
    return bool(columns) and all(_name(column) in public_columns for column in columns)


def without_values(text: str, public_columns: PublicColumns | None) -> str:
    """Mask the values and comments of a statement, which is one of the tree if `public_columns` is None."""
    tokens = list((_TREE_TOKEN if public_columns is None else _TABLE_TOKEN).finditer(text))
    names = [_name(token) for token in tokens if token["name"]]
    public = ("time", "timestamp") if public_columns is None else public_columns(names)
    pieces, end = [], 0
    for clause in _clauses(tokens):
        is_public = _is_public(clause, public)
        for token in clause.tokens:
            if token["comment"] or token["rest"] or (token["literal"] and not is_public):
                pieces += [text[end : token.start()], " " if token["comment"] else MASK]
                end = token.end()
    return "".join([*pieces, text[end:]])


def error_without_values(error: BaseException) -> str:
    """Describe the error of a statement by its kind, because its message may quote the statement or stored rows."""
    if not isinstance(error, CallerError):
        return type(error).__name__
    return error.message if error.code is Status.NO_PERMISSION else f"error {int(error.detailed_code or error.code)}"
