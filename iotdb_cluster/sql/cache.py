"""Parsed statements by their text."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from datetime import tzinfo
from typing import NamedTuple

from iotdb_cluster.limits import INT64_MAX, STATEMENT_CACHE_CHARS_MAX, STATEMENT_CACHE_ENTRIES_MAX
from iotdb_cluster.sql.lexer import Source
from iotdb_cluster.sql.moments import LONG_DIGITS, NUMBERED, Fixed, Take, named_query_with, query_with
from iotdb_cluster.sql.statements import Statement
from iotdb_cluster.sql.times import ParseContext

LONG = re.compile(rf"\d{{{LONG_DIGITS},}}")
ANY = re.compile(f"{NUMBERED.pattern}|{LONG.pattern}")


class Shape(NamedTuple):
    """Numbers of a text for which others may stand, and what puts these into its statement."""

    numbers: re.Pattern[str]
    rebuilt: Callable[[Statement, Take], Statement]


SELECTS = (Shape(ANY, named_query_with), Shape(LONG, query_with))


class _Entry(NamedTuple):
    statement: Statement
    zone: tzinfo | None  # in which it was read, where that matters
    shape: Shape | None  # None: it has this text alone
    holes: int  # numbers for which others may stand


class StatementCache:
    """The statements of one dialect, at most `STATEMENT_CACHE_ENTRIES_MAX`; the oldest goes first.

    A statement with now() is not kept; one with a date is kept with the zone that it was read in. Of SELECTs that
    differ in their times alone, or in the numbers within names too, one is kept: the first of `shapes` that fits gives
    the others.
    """

    def __init__(
        self,
        entries_max: int = STATEMENT_CACHE_ENTRIES_MAX,
        shapes: Sequence[Shape] = SELECTS,
    ) -> None:
        self._entries_max = entries_max
        self._shapes = shapes
        self._entries: dict[tuple[str, str], _Entry] = {}

    def __len__(self) -> int:
        return len(self._entries)

    def find(self, text: str, context: ParseContext) -> Statement | None:
        known = self._entry(text, context, None, 0)
        if known is not None:
            return known.statement
        for shape in self._shapes_of(text):
            numbers = shape.numbers.findall(text)
            if not numbers:
                continue
            entry = self._entry(shape.numbers.sub("#", text), context, shape, len(numbers))
            if entry is not None and all(len(one) < 19 or int(one) <= INT64_MAX for one in numbers):
                return self._other(text, context, entry, iter(numbers))
        return None

    def _shapes_of(self, text: str) -> Sequence[Shape]:
        """Those of SELECTs; an INSERT is parsed in less time than it takes to look at its numbers."""
        return self._shapes if text[:1] in ("s", "S") and len(text) <= STATEMENT_CACHE_CHARS_MAX else ()

    def _other(self, text: str, context: ParseContext, entry: _Entry, numbers: Iterator[str]) -> Statement | None:
        """The entry's statement with other numbers. Without times the same text will come again: it is kept."""
        if entry.shape is None:
            return None
        try:
            statement = entry.shape.rebuilt(entry.statement, lambda _: next(numbers))
        except Fixed:
            return None
        if LONG.search(text) is None:
            self._keep(text, context, _Entry(statement, entry.zone, None, 0))
        return statement

    def _entry(self, text: str, context: ParseContext, shape: Shape | None, holes: int) -> _Entry | None:
        """`holes` tells a number from a # that somebody typed."""
        entry = self._entries.get((text, context.precision))
        if (
            entry is None
            or entry.shape is not shape
            or entry.holes != holes
            or (entry.zone is not None and entry.zone != context.zone)
        ):
            return None
        return entry

    def keep(self, source: Source, statement: Statement) -> None:
        """Remember what a source means, unless its meaning is that of a moment or the text is long."""
        text, context = source.text, source.context
        if source.used_now or len(text) > STATEMENT_CACHE_CHARS_MAX:
            return
        fitting, holes = None, 0
        for shape in () if source.used_zone else self._shapes_of(text):  # a date gives a number that is not in the text
            numbers = shape.numbers.findall(text)
            if numbers and _in_places(statement, shape) == numbers:
                fitting, holes, text = shape, len(numbers), shape.numbers.sub("#", text)
                break
        self._keep(text, context, _Entry(statement, context.zone if source.used_zone else None, fitting, holes))

    def _keep(self, text: str, context: ParseContext, entry: _Entry) -> None:
        if len(self._entries) >= self._entries_max:
            self._entries.pop(next(iter(self._entries)), None)
        self._entries[text, context.precision] = entry


def _in_places(statement: Statement, shape: Shape) -> list[str]:
    """The numbers for which others may stand; where the text has no more of them, each is one of these."""
    found: list[str] = []

    def note(number: str) -> str:
        found.append(number)
        return number

    try:
        shape.rebuilt(statement, note)
    except Fixed:
        return []
    return found
