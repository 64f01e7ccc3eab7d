"""Splits a query without its lexer, if it differs from an earlier one only in plain strings and numbers."""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Sequence
from dataclasses import replace
from typing import NamedTuple

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.table_sql.parse.literals import LiteralToken, QueryText

KNOWN_TEXTS_BYTES = 2 * MIB
LITERAL_BYTES = 200  # estimated size of a cached literal

# Literals whose content cannot change how a lexer reads their surroundings. A number beside - or / may form a date.
_PLAIN_LITERAL = re.compile(
    r"('[^'\\\0]*+'|[0-9](?:(?<=[=<>(,].)|(?<=[^-/\s]\s.))[0-9]*+(?:\.[0-9]++)?(?![\w.:']|\s*[-/]))"
)
_MARKERS = {"string": "'marker{}'", "integer": "90807060{}", "decimal": "90807060{}.5"}


class _Layout(NamedTuple):
    """A split query, and the index among its literals of each plain one. Without `indexes`, the lexer is needed."""

    statement: QueryText
    indexes: Sequence[int] | None


_layouts: Cache[Hashable, _Layout] = Cache("table_query_texts", bytes_max=KNOWN_TEXTS_BYTES)


class KnownText:
    """The text of a query, cut at its plain literals. `split` is the lexer of its dialect."""

    def __init__(self, text: str, split: Callable[[str], QueryText]) -> None:
        self._split = split
        self._pieces = _PLAIN_LITERAL.split(text)
        self._literals = self._pieces[1::2]
        self._kinds = [
            "string" if each[0] == "'" else "decimal" if "." in each else "integer" for each in self._literals
        ]
        self._key = split, *self._pieces[::2], *self._kinds

    def recall(self) -> QueryText | None:
        """Return what the lexer would, but without the positions for errors, or None if no such text is known."""
        layout = _layouts.get(self._key)
        if layout is None or layout.indexes is None:
            return None
        literals = list(layout.statement.literals)
        for index, kind, text in zip(layout.indexes, self._kinds, self._literals, strict=True):
            literals[index] = LiteralToken(kind, text)
        return replace(layout.statement, literals=tuple(literals))

    def remember(self, statement: QueryText) -> None:
        """Keep the lexer's result for this text. A text with an unquoted time is unlikely to recur."""
        if _layouts.peek(self._key) is None and all(literal.kind != "time" for literal in statement.literals):
            size = KIB + 4 * sum(map(len, self._pieces)) + LITERAL_BYTES * (len(self._pieces) + len(statement.literals))
            _layouts.put(self._key, _Layout(replace(statement, locate=None), self._indexes(statement)), size)

    def _indexes(self, statement: QueryText) -> list[int] | None:
        """Find the plain literals by lexing markers in their place. Return None if one is not a whole literal."""
        markers = [LiteralToken(kind, _MARKERS[kind].format(number)) for number, kind in enumerate(self._kinds)]
        pieces = self._pieces.copy()
        pieces[1::2] = [marker.text for marker in markers]
        try:
            marked = self._split("".join(pieces))
        except CallerError:  # as for a number among the options of EXPLAIN
            return None
        if replace(marked, literals=statement.literals) != statement:
            return None
        indexes = [index for index, literal in enumerate(marked.literals) if literal != statement.literals[index]]
        return indexes if [marked.literals[index] for index in indexes] == markers else None
