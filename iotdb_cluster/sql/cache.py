"""The cache of parsed queries.

Dashboards repeat a SELECT with other timestamps or device numbers. Such texts share one entry, a template: the key is
the text around those numbers, and a lookup substitutes the new ones in the syntax tree, at a tenth of a parse's cost.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from datetime import tzinfo
from typing import NamedTuple, TypeAlias

from msgspec import structs

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.limits import INT64_MAX, STATEMENT_CACHE_CHARS_MAX, STATEMENT_CACHE_ENTRIES_MAX
from iotdb_cluster.dialects import Dialect
from iotdb_cluster.sql.ast.expressions import Binary, Call, Constant, ConstantKind, Expression, Path, TimeOperand
from iotdb_cluster.sql.ast.queries import Query, SelectItem
from iotdb_cluster.sql.ast.statements import GroupByTime, Statement
from iotdb_cluster.sql.source import ParseSource
from iotdb_cluster.sql.times import ParseContext

RECENT_INSTANCES_MAX = 512
_TIMESTAMP_DIGITS_MIN = 10
_TIMESTAMP = re.compile(rf"[0-9]{{{_TIMESTAMP_DIGITS_MIN},}}")
_IN_NAME = re.compile(r"(?<=[A-Za-z_])[0-9]+")
_TEMPLATES = (re.compile(f"{_IN_NAME.pattern}|{_TIMESTAMP.pattern}"), _TIMESTAMP)  # what may vary, most general first
_Replace: TypeAlias = Callable[[str], str]  # called with each variable number of a statement, in the order of the text


class _NoTemplate(Exception):
    """Raised if a parsed statement cannot safely be reused by substituting other numeric literals into it."""


class _Entry(NamedTuple):
    statement: Statement
    zone: tzinfo | None


class StatementCache:
    """A cache of parsed queries. Those with now() are not cached, and those with dates only for their time zone."""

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
            numbers = pattern.findall(text)
            entry = self._entries.get(_template_key(text, pattern, context, dialect)) if numbers else None
            if entry is not None and all(len(n) < 19 or (len(n) == 19 and int(n) <= INT64_MAX) for n in numbers):
                statement = _instantiate(entry.statement, pattern, iter(numbers))
                if statement is not None:
                    (self._recent if _TIMESTAMP.search(text) else self._entries).put(key, _Entry(statement, None))
                return statement
        return None

    def put(self, source: ParseSource, statement: Statement) -> None:
        text, context = source.text, source.context
        if source.used_now or len(text) > STATEMENT_CACHE_CHARS_MAX:
            return
        key: tuple[object, ...] = (text, context.precision, source.dialect)
        # A date becomes a number that is not in the text.
        for pattern in _TEMPLATES if text[:1] in ("s", "S") and not source.used_zone else ():
            numbers = pattern.findall(text)
            if numbers and _variables(statement, pattern) == numbers:
                key = _template_key(text, pattern, context, source.dialect)
                break
        self._entries.put(key, _Entry(statement, context.zone if source.used_zone else None))


def _template_key(text: str, pattern: re.Pattern[str], context: ParseContext, dialect: Dialect) -> tuple[object, ...]:
    return context.precision, dialect, pattern is _TIMESTAMP, *pattern.split(text)


def _instantiate(template: Statement, pattern: re.Pattern[str], numbers: Iterator[str]) -> Statement | None:
    try:
        return _substitute(template, pattern, lambda _: next(numbers))
    except _NoTemplate:
        return None


def _variables(statement: Statement, pattern: re.Pattern[str]) -> list[str]:
    """Return the numeric literals that can be replaced in a parsed statement.

    The statement can be cached as a template if its text has no other numbers.
    """
    numbers: list[str] = []

    def record(number: str) -> str:
        numbers.append(number)
        return number

    try:
        _substitute(statement, pattern, record)
    except _NoTemplate:
        return []
    return numbers


def _substitute(query: Statement, pattern: re.Pattern[str], replace: _Replace) -> Query:
    if not isinstance(query, Query) or query.into:  # a target can be derived from the FROM path
        raise _NoTemplate
    items, from_, where, grouping = query.items, query.from_, query.where, query.grouping
    if pattern is not _TIMESTAMP:
        items = tuple([_substitute_item(item, replace) for item in items])
        from_ = tuple([_substitute_path(path, replace) for path in from_])
    if where is not None:
        where = _substitute_condition(where, replace, pattern is not _TIMESTAMP)
    if isinstance(grouping, GroupByTime):
        start = int(_substitute_number(str(grouping.start), replace))
        end = int(_substitute_number(str(grouping.end), replace))
        if start >= end:
            raise _NoTemplate
        grouping = structs.replace(grouping, start=start, end=end)
    return structs.replace(query, items=items, from_=from_, where=where, grouping=grouping)


def _substitute_item(item: SelectItem, replace: _Replace) -> SelectItem:
    match item:
        case SelectItem(Path(path), None):
            return SelectItem(Path(_substitute_path(path, replace)))
        case SelectItem(Call(name, (Path(path),), (), False), None):
            return SelectItem(Call(name, (Path(_substitute_path(path, replace)),)))
    raise _NoTemplate


def _substitute_path(path: str, replace: _Replace) -> str:
    return _IN_NAME.sub(lambda match: replace(match[0]), path)


def _substitute_number(text: str, replace: _Replace) -> str:
    return replace(text) if len(text) >= _TIMESTAMP_DIGITS_MIN and text.isdecimal() else text


def _substitute_condition(node: Expression, replace: _Replace, in_names: bool) -> Expression:
    if isinstance(node, Binary):
        left = _substitute_condition(node.left, replace, in_names)
        return Binary(node.op, left, _substitute_condition(node.right, replace, in_names))
    if in_names and isinstance(node, Path):
        return Path(_substitute_path(node.text, replace))
    if isinstance(node, Constant) and node.kind is ConstantKind.NUMBER:
        return Constant(ConstantKind.NUMBER, _substitute_number(node.text, replace))
    if isinstance(node, TimeOperand | Path):
        return node
    raise _NoTemplate
