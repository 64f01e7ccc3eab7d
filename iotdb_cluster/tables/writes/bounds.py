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
from iotdb_cluster.tables.statements import Condition, Junction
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


def enclosing_ranges(
    table: Table, condition: str | None, context: ParseContext
) -> dict[tuple[int, int], list[PathPattern]]:
    """Return patterns by time range that have all rows that a condition can select, whatever their values."""
    parts: list[Condition] = []
    for text in _conjuncts(condition) if condition and len(condition) <= CONDITION_CHARS_MAX else ():
        with suppress(CallerError):  # it tests more than times and tags, and so bounds nothing
            deleted_ranges(table, part := parse_condition(text, context, table), context)
            parts.append(part)
    try:
        return deleted_ranges(table, Junction(True, tuple(parts)), context)
    except CallerError:  # it has too many alternatives
        return {}
