"""Translates the condition of a DELETE into time ranges and path patterns in a table's hidden database."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import islice, product
from typing import NamedTuple

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.time_ranges import ALL_TIME, Intervals, complement, intersect, unite
from iotdb_cluster.schema import PathPattern, split_path
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.tables.catalog import Category, Table
from iotdb_cluster.tables.errors import semantic_error, unknown_column
from iotdb_cluster.tables.granted_devices import ALL_DEVICES, GrantedDevices, granted_in
from iotdb_cluster.tables.layout import NULL_NODE, tag_node
from iotdb_cluster.tables.parsing.values import date_time
from iotdb_cluster.tables.statements import Condition, DeleteComparison, Junction

TERMS_MAX = 2_000  # terms of a condition in disjunctive normal form


class _Term(NamedTuple):
    """One conjunction of a DELETE condition: time intervals, and the required path node for each tag position."""

    nodes: Mapping[int, str]
    intervals: Intervals


def _times(operator: str, time: int) -> Intervals:
    low = {">": time + 1, "<": INT64_MIN, "<=": INT64_MIN}.get(operator, time)
    high = {"<": time - 1, ">": INT64_MAX, ">=": INT64_MAX}.get(operator, time)
    low, high = max(low, INT64_MIN), min(high, INT64_MAX)
    intervals = ((low, high),) if low <= high else ()
    return complement(intervals) if operator == "!=" else intervals


def _term(table: Table, comparison: DeleteComparison, context: ParseContext) -> _Term:
    name, operator, value = comparison
    column = table.by_name.get(name)
    if column is None:
        raise unknown_column(name)
    if column.category is Category.TIME and value is not None:
        return _Term({}, _times(operator, date_time(value, context) if isinstance(value, str) else value))
    if column.category is not Category.TAG:
        raise semantic_error(f"DELETE can only compare the time and tags with constants, not test the column '{name}'")
    if operator != "=" or isinstance(value, int):
        raise semantic_error(f"DELETE can only test the tag '{name}' with = 'text', IN or IS NULL")
    return _Term({table.tags.index(column): tag_node(value)}, ALL_TIME)


def _terms(table: Table, condition: Condition, context: ParseContext) -> list[_Term]:
    """Convert a condition to disjunctive normal form."""
    if isinstance(condition, DeleteComparison):
        return [_term(table, condition, context)]
    terms = [_Term({}, ALL_TIME)] if condition.is_and else []
    for part in condition.parts:
        others = _terms(table, part, context)
        if (len(terms) * len(others) if condition.is_and else len(terms) + len(others)) > TERMS_MAX:
            raise semantic_error(f"the condition has more than {TERMS_MAX} alternatives: use several statements")
        if not condition.is_and:
            terms += others
            continue
        terms = [
            _Term({**left.nodes, **right.nodes}, intersect([left.intervals, right.intervals]))
            for left in terms
            for right in others
            if all(left.nodes.get(position, node) == node for position, node in right.nodes.items())
        ]
    return terms


def _granted_terms(terms: Iterable[_Term], granted: GrantedDevices) -> Iterator[_Term]:
    """Yield terms for those of the selected devices that are granted."""
    for (nodes, intervals), alternative in product(terms, granted.path_nodes):
        choices = [sorted(values & {nodes[tag]} if tag in nodes else values) for tag, values in alternative.items()]
        for chosen in product(*choices):
            yield _Term({**nodes, **dict(zip(alternative, chosen, strict=True))}, intervals)


def _patterns(table: Table, nodes: Mapping[int, str]) -> Iterator[PathPattern]:
    """Yield patterns for all series of the devices with these nodes; paths lack their trailing nulls."""
    root = split_path(table.storage_path)
    tags = [nodes.get(position, "*") for position in range(max(nodes, default=-1) + 1)]
    yield PathPattern((*root, *tags, "*"))
    while tags and tags[-1] in ("*", NULL_NODE):
        tags.pop()
        yield PathPattern((*root, *tags, "*"), below=False)


def deleted_ranges(
    table: Table, condition: Condition | None, context: ParseContext
) -> dict[tuple[int, int], list[PathPattern]]:
    """Return the patterns whose points are deleted in each inclusive time range. Raises CallerError."""
    ranges: dict[tuple[int, int], dict[PathPattern, None]] = {}
    terms = [_Term({}, ALL_TIME)] if condition is None else _terms(table, condition, context)
    if (granted := granted_in(table)) is not ALL_DEVICES:
        terms = list(islice(_granted_terms(terms, granted), TERMS_MAX + 1))
        if len(terms) > TERMS_MAX:
            raise semantic_error(f"with your grants, the condition has more than {TERMS_MAX} alternatives: narrow it")
    for nodes, intervals in terms:
        for interval in intervals:
            ranges.setdefault(interval, {}).update(dict.fromkeys(_patterns(table, nodes)))
    return {interval: list(patterns) for interval, patterns in ranges.items()}


def selected_times(condition: Condition, context: ParseContext, column: str, reason: str) -> Intervals:
    """Return the times that a condition on the time `column` selects. Raises CallerError if it tests another one."""
    if isinstance(condition, Junction):
        parts = [selected_times(part, context, column, reason) for part in condition.parts]
        return intersect(parts) if condition.is_and else unite(parts)
    name, operator, value = condition
    if name != column or value is None:
        raise semantic_error(f"{reason}: compare only '{column}' with constants")
    return _times(operator, date_time(value, context) if isinstance(value, str) else value)


def device_pattern(device: str) -> PathPattern:
    return PathPattern((*split_path(device), "*"), below=False)


def tagged_pattern(table: Table, position: int) -> PathPattern:
    """Return a pattern for all series of the devices whose tag at this position is not null."""
    return PathPattern((*split_path(table.storage_path), *["*"] * position, f"{tag_node('')}*", "*"))


def field_patterns(table: Table, name: str) -> list[PathPattern]:
    root = split_path(table.storage_path)
    return [PathPattern((*root, *["*"] * depth, name), below=False) for depth in range(len(table.tags) + 1)]
