"""The cache of parsed queries.

Dashboards repeat a SELECT with other timestamps or device numbers, or at another now(). They share one entry, a
template: the key is the text around those numbers, and a lookup substitutes the new ones in the syntax tree, at a tenth
of a parse's cost.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from datetime import tzinfo
from functools import partial
from typing import NamedTuple

from msgspec import structs

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN, STATEMENT_CACHE_CHARS_MAX, STATEMENT_CACHE_ENTRIES_MAX
from iotdb_cluster.dialects import Dialect
from iotdb_cluster.sql.ast.expressions import (
    Between,
    Binary,
    Call,
    Constant,
    ConstantKind,
    Expression,
    IsNull,
    Path,
    TimeOperand,
    Unary,
)
from iotdb_cluster.sql.ast.queries import Query, SelectItem
from iotdb_cluster.sql.ast.statements import GroupByTime, Statement
from iotdb_cluster.sql.source import ParseSource
from iotdb_cluster.sql.times import ParseContext

RECENT_INSTANCES_MAX = 512
_TIMESTAMP_DIGITS_MIN = 10
_TIMESTAMP = re.compile(rf"([0-9]{{{_TIMESTAMP_DIGITS_MIN},}})")
_IN_NAME = re.compile(r"((?<=[A-Za-z_])[0-9]+)")
# What may vary, most general first.
_TEMPLATES = (re.compile(f"({_IN_NAME.pattern[1:-1]}|{_TIMESTAMP.pattern[1:-1]})"), _TIMESTAMP)


class _NoTemplate(Exception):
    """Raised if a parsed statement cannot safely be reused by substituting other numeric literals into it."""


class _Entry(NamedTuple):
    statement: Statement
    zone: tzinfo | None
    now: int | None = None  # the time at which a template with now() was parsed


class StatementCache:
    """A cache of parsed queries. Those with dates are cached only for their time zone, and not if they have now()."""

    def __init__(self, entries_max: int = STATEMENT_CACHE_ENTRIES_MAX) -> None:
        self._entries = Cache[tuple[object, ...], _Entry]("statements", entries_max=entries_max)
        # Instances with timestamps. Most never recur, so they must not evict the templates.
        self._recent = Cache[tuple[object, ...], _Entry]("recent_statements", entries_max=RECENT_INSTANCES_MAX)

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, text: str, context: ParseContext, dialect: Dialect) -> Statement | None:
        if len(text) > STATEMENT_CACHE_CHARS_MAX:
            return None
        key = (text, context.precision, dialect)
        entry = self._entries.get(key) or self._recent.get(key)
        if entry is not None and (entry.zone is None or entry.zone == context.zone):
            return entry.statement
        for pattern in _TEMPLATES if text[:1] in ("s", "S") else ():
            pieces = pattern.split(text)
            entry, numbers = self._entries.get(_template_key(pieces, pattern, context, dialect)), pieces[1::2]
            if entry is not None and all(len(n) < 19 or (len(n) == 19 and int(n) <= INT64_MAX) for n in numbers):
                shift = None if entry.now is None else context.now - entry.now
                statement = _Substitution(pattern, partial(next, iter(numbers)), shift).of(entry.statement)
                if statement is not None and shift is None:
                    has_times = max(map(len, numbers)) >= _TIMESTAMP_DIGITS_MIN
                    (self._recent if has_times else self._entries).put(key, _Entry(statement, None))
                return statement
        return None

    def put(self, source: ParseSource, statement: Statement, parse: Callable[[ParseSource], Statement]) -> None:
        """Cache what `parse` has made of a source."""
        text, context = source.text, source.context
        if len(text) > STATEMENT_CACHE_CHARS_MAX:
            return
        # A date becomes a number that is not in the text.
        for pattern in _TEMPLATES if text[:1] in ("s", "S") and not source.used_zone else ():
            pieces = pattern.split(text)
            if (len(pieces) > 1 or source.used_now) and _is_template(source, statement, pattern, pieces[1::2], parse):
                entry = _Entry(statement, None, context.now if source.used_now else None)
                self._entries.put(_template_key(pieces, pattern, context, source.dialect), entry)
                return
        if not source.used_now:
            key = text, context.precision, source.dialect
            self._entries.put(key, _Entry(statement, context.zone if source.used_zone else None))


def _template_key(
    pieces: list[str], pattern: re.Pattern[str], context: ParseContext, dialect: Dialect
) -> tuple[object, ...]:
    return context.precision, dialect, pattern is _TIMESTAMP, *pieces[::2]


def _is_template(
    source: ParseSource,
    statement: Statement,
    pattern: re.Pattern[str],
    numbers: list[str],
    parse: Callable[[ParseSource], Statement],
) -> bool:
    """Return whether a statement has exactly the `numbers` of its text, and whether all its times move with now()."""
    found: list[str] = []

    def record(number: str) -> str:
        found.append(number)
        return number

    earlier = replace(source.context, now_ms=source.context.now_ms - 1)
    shifted = _Substitution(pattern, record, earlier.now - source.context.now if source.used_now else None).of(
        statement
    )
    if shifted is None or found != numbers:
        return False
    try:
        return not source.used_now or shifted == parse(ParseSource(source.text, earlier, source.dialect))
    except CallerError:  # it is valid only at this time
        return False


class _Substitution(NamedTuple):
    """Rebuilds a query with other numbers, for which it calls `number` in the order of the text.

    With a `shift`, it adds that to the times that were computed from now(), and to the ends of GROUP BY.
    """

    pattern: re.Pattern[str]
    number: Callable[[str], str]
    shift: int | None

    def of(self, query: Statement) -> Query | None:
        """Return the new query, or None if only the parser can tell what its text means."""
        if not isinstance(query, Query) or query.into:  # a target can be derived from the FROM path
            return None
        items, from_, where, grouping = query.items, query.from_, query.where, query.grouping
        try:
            if self.pattern is not _TIMESTAMP:
                items = tuple([SelectItem(self._expression(item.expression), item.alias) for item in items])
                from_ = tuple(map(self._path, from_))
            where = None if where is None else self._expression(where)
            if isinstance(grouping, GroupByTime):
                grouping = structs.replace(grouping, start=self._time(grouping.start), end=self._time(grouping.end))
                if grouping.start >= grouping.end:
                    return None
        except _NoTemplate:
            return None
        return structs.replace(query, items=items, from_=from_, where=where, grouping=grouping)

    def _path(self, path: str) -> str:
        if self.pattern is _TIMESTAMP or len(pieces := _IN_NAME.split(path)) == 1:
            return path
        pieces[1::2] = map(self.number, pieces[1::2])
        return "".join(pieces)

    def _number(self, text: str) -> str:
        return self.number(text) if len(text) >= _TIMESTAMP_DIGITS_MIN and text.isdecimal() else text

    def _time(self, time: int) -> int:
        time = int(self._number(str(time))) if self.shift is None else time + self.shift
        if not INT64_MIN <= time <= INT64_MAX:
            raise _NoTemplate
        return time

    def _expression(self, node: Expression) -> Expression:
        if isinstance(node, Binary):
            return Binary(node.op, self._expression(node.left), self._expression(node.right))
        if isinstance(node, TimeOperand):
            return node
        if isinstance(node, Path):
            return Path(self._path(node.text))
        match node:
            case Constant(ConstantKind.NUMBER, text):
                return Constant(ConstantKind.NUMBER, self._number(text))
            case Constant(ConstantKind.TIME, text) if self.shift is not None:
                return Constant(ConstantKind.TIME, str(self._time(int(text))))
            case Constant(ConstantKind.STRING | ConstantKind.BOOLEAN):
                return node
            case Call(name, arguments, (), False):
                return Call(name, tuple(map(self._expression, arguments)))
            case Between(child, low, high, negated):
                return Between(self._expression(child), self._expression(low), self._expression(high), negated)
            case Unary(child=child) | IsNull(child=child):
                return structs.replace(node, child=self._expression(child))
        raise _NoTemplate
