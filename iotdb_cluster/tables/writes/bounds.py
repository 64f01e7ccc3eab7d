"""Finds the times and tags within which any condition selects its rows."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.schema import PathPattern
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.parsing.lexer import TOKEN
from iotdb_cluster.tables.parsing.parser import parse_condition
from iotdb_cluster.tables.statements import Condition, DeleteComparison, Junction
from iotdb_cluster.tables.writes.deletes import deleted_ranges

CONDITION_CHARS_MAX = 8_192  # a longer one has no bounds
_NESTING = {"(": 1, "case": 1, ")": -1, "end": -1}


def _conjuncts(condition: str) -> Iterator[str]:
    """Yield the operands of a condition's outermost AND, or else the condition."""
    cuts: list[tuple[int, int]] = []
    depth = open_ranges = 0
    for match in TOKEN.finditer(condition):
        token = match[match.lastgroup or 0].lower()
        depth += _NESTING.get(token, 0)
        if depth < 0 or (not depth and token == "or"):  # a column can be called end
            cuts.clear()
            break
        if not depth and token == "between":
            open_ranges += 1
        elif not depth and token == "and":
            cuts += [] if open_ranges else [match.span()]
            open_ranges = max(0, open_ranges - 1)
    starts, ends = [0, *(end for _, end in cuts)], [*(start for start, _ in cuts), len(condition)]
    return (condition[start:end] for start, end in zip(starts, ends, strict=True))


def _bounding_condition(table: Table, condition: str | None, context: ParseContext) -> Junction:
    """Return the conjuncts of a condition that only compare times and tags with constants."""
    parts: list[Condition] = []
    for text in _conjuncts(condition) if condition and len(condition) <= CONDITION_CHARS_MAX else ():
        with suppress(CallerError):  # it tests more than times and tags, and so bounds nothing
            deleted_ranges(table, part := parse_condition(text, context, table), context)
            parts.append(part)
    return Junction(True, tuple(parts))


def _tag_values(table: Table, condition: Condition) -> dict[str, set[str]]:
    if isinstance(condition, DeleteComparison):
        name, _, value = condition
        return {name: {value}} if table.by_name[name] in table.tags and isinstance(value, str) else {}
    parts = [_tag_values(table, part) for part in condition.parts]
    by_tag = {tag.name: [part[tag.name] for part in parts if tag.name in part] for tag in table.tags}
    if condition.is_and:
        return {name: set.intersection(*values) for name, values in by_tag.items() if values}
    return {name: set.union(*values) for name, values in by_tag.items() if len(values) == len(parts)}


def enclosing_tags(table: Table, condition: str | None, context: ParseContext) -> dict[str, set[str]]:
    """Return the values that some tags have in all devices that a condition can select."""
    return _tag_values(table, _bounding_condition(table, condition, context))


def enclosing_ranges(
    table: Table, condition: str | None, context: ParseContext
) -> dict[tuple[int, int], list[PathPattern]]:
    """Return patterns by time range that have all rows that a condition can select, whatever their values."""
    try:
        return deleted_ranges(table, _bounding_condition(table, condition, context), context)
    except CallerError:  # it has too many alternatives
        return {}
