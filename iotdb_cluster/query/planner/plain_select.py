"""Caches the most common select lists: only series, or only aggregations of series."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import Any

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.limits import MATCHED_SERIES_CACHED_MAX, SELECT_LISTS_BYTES_MAX
from iotdb_cluster.query.functions.registry import aggregate_of
from iotdb_cluster.query.planner.compiler import contains_aggregate
from iotdb_cluster.sql.ast.expressions import Call, Expression, Path
from iotdb_cluster.sql.ast.queries import Query, SelectItem
from iotdb_cluster.sql.ast.statements import GroupByTime, is_full_path

END_TIME = "__endTime"
LIST_BYTES = 1_500  # estimated memory of a cached list, ...
ITEM_BYTES = 800  # ... and of each of its patterns and compiled columns

type _SelectKey = tuple[tuple[SelectItem, ...], tuple[str, ...]]  # the select list and FROM


@dataclass(slots=True)
class PlainSelect:
    """A select list of only series or only aggregations of series, with its patterns and cached compilations."""

    aggregation: bool
    patterns: tuple[str, ...]
    _key: _SelectKey
    _compiled: dict[Hashable, tuple[list[Any], Any, int]] = field(default_factory=dict)

    def get_compiled(self, key: Hashable, inputs: list[Any]) -> Any:
        """Return the compilation cached under `key` if it was made from equal inputs, otherwise None."""
        entry = self._compiled.get(key)
        return entry[1] if entry is not None and entry[0] == inputs else None

    def put_compiled(self, key: Hashable, inputs: list[Any], compiled: Any, column_count: int) -> None:
        self._compiled[key] = inputs, compiled, column_count
        self.cache()

    def cache(self) -> None:
        """Add the list to the cache with its present size, unless it is long."""
        if len(self._key[0]) <= MATCHED_SERIES_CACHED_MAX:
            items = len(self.patterns) + sum([count for _, _, count in list(self._compiled.values())])
            _select_lists.put(self._key, self, LIST_BYTES + ITEM_BYTES * items)


_select_lists = Cache[_SelectKey, PlainSelect]("select_lists", bytes_max=SELECT_LISTS_BYTES_MAX, grows=True)
# the latest lookup; it repeats, and hashing is slow
_previous: list[tuple[Query | None, PlainSelect | None]] = [(None, None)]


def plain_select_of(query: Query) -> PlainSelect | None:
    """Return the query's `PlainSelect`, or None if its select list has aliases or other expressions."""
    previous, plain = _previous[0]
    if query is previous:
        return plain
    key = query.items, query.from_
    plain = _select_lists.get(key)
    if plain is None:
        plain = _analyze(query)
        if plain is not None:
            plain.cache()
    if len(query.items) <= MATCHED_SERIES_CACHED_MAX:
        _previous[0] = query, plain
    return plain


def _analyze(query: Query) -> PlainSelect | None:
    paths = [_path_of(item.expression) for item in query.items if item.alias is None]
    kinds = {isinstance(item.expression, Call) for item in query.items}
    if len(paths) < len(query.items) or len(kinds) > 1:
        return None
    if any(path is None or path == END_TIME or is_full_path(path) for path in paths):
        return None
    patterns = dict.fromkeys(f"{prefix}.{path}" for path in paths for prefix in query.from_)
    return PlainSelect(True in kinds, tuple(patterns), (query.items, query.from_))


def _path_of(node: Expression) -> str | None:
    """Return the path of a bare series or of a single-argument aggregation, and None for any other expression."""
    if isinstance(node, Call):
        function = aggregate_of(node)
        if len(node.arguments) != 1 or function is None or function.counts_rows:
            return None
        (node,) = node.arguments
    return node.text if isinstance(node, Path) else None


def is_aggregation(query: Query) -> bool:
    plain = plain_select_of(query)
    return any(contains_aggregate(item.expression) for item in query.items) if plain is None else plain.aggregation


def is_simple_query(query: Query) -> bool:
    """Return whether a query needs no clause checks: a plain select list with at most WHERE and disjoint windows."""
    if query.having or query.order or query.levels or query.tags or query.by_device or query.into:
        return False
    if query.type_fills or query.disable_align or (query.last and (query.slimit is not None or query.soffset)):
        return False
    if query.where is not None and contains_aggregate(query.where):
        return False
    plain, grouping = plain_select_of(query), query.grouping
    if plain is None or grouping is None:
        return plain is not None
    return plain.aggregation and isinstance(grouping, GroupByTime) and grouping.step.total >= grouping.interval.total
