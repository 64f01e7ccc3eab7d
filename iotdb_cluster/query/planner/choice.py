"""Matches the paths of a SELECT against the schema, and chooses its plan.

The text of a statement decides the form of the match: by measurement set if a plan for sets may apply, otherwise series
by series. The general plans can also list their series from sets, so `choose_plan` needs no further request.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from enum import Enum
from functools import cache
from itertools import pairwise, takewhile

from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.dialects import Dialect
from iotdb_cluster.query.functions.registry import LEGACY_FUNCTIONS, aggregate_of
from iotdb_cluster.query.plan import QueryContext
from iotdb_cluster.query.planner.compiler import EXPANSIONS_MAX, too_many_expansions
from iotdb_cluster.query.planner.devices import own_paths
from iotdb_cluster.query.planner.levels import compares_strings, counts_twice, is_reducible
from iotdb_cluster.query.planner.matching import DeviceMatch, SeriesByPattern, list_series, match_sets
from iotdb_cluster.query.planner.plain_select import plain_select_of
from iotdb_cluster.query.planner.select_list import lists_series, too_many_series
from iotdb_cluster.query.planner.series import expressions_of, match_all, written_paths
from iotdb_cluster.query.planner.tags import TAGGED_SERIES_MAX
from iotdb_cluster.query.planner.wide import is_plain_aggregation
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.schema import split_path
from iotdb_cluster.sql.ast.expressions import Between, Call, Expression, IsNull, Match, Path, children_of, paths_of
from iotdb_cluster.sql.ast.queries import Query

PREFIXES_MIN = tunable(4, tests=(2,))  # a statement that names fewer devices one by one is faster series by series
# A statement with a path that matches this many series is planned by set if possible.
WIDE_SERIES_MIN = tunable(250, tests=(4,))

type SchemaMatch = DeviceMatch | SeriesByPattern


def dialect_for(query: Query, dialect: Dialect) -> Dialect:
    """Return the dialect with the query options that apply to this statement."""
    return _variant(dialect) if dialect.query.for_newer_syntax is not None and _is_newer(query) else dialect


@cache  # dialects are cache keys, and are compared by identity
def _variant(dialect: Dialect) -> Dialect:
    return replace(dialect, query=dialect.query.for_newer_syntax or dialect.query)


def _is_newer(query: Query) -> bool:
    if query.into or query.fill is not None or any("**" in prefix for prefix in query.from_):
        return True
    nodes = [item.expression for item in query.items]
    computed = [node for node in nodes if children_of(node) and aggregate_of(node) is None]
    if computed and (any(item.alias for item in query.items) or not all(map(_is_legacy_call, computed))):
        return True
    return any(map(_has_newer_node, nodes if query.where is None else [*nodes, query.where]))


def _is_legacy_call(node: Expression) -> bool:
    return isinstance(node, Call) and all(isinstance(argument, Path) for argument in node.arguments)


def _has_newer_node(node: Expression) -> bool:
    match node:
        case Path(text):
            return "**" in text
        case Call(name) if name.upper() not in LEGACY_FUNCTIONS:
            return True
        case IsNull() | Between() | Match(negated=True):
            return True
    return any(map(_has_newer_node, children_of(node)))


class PlanKind(Enum):
    """The plans of SELECT, with their descriptions in EXPLAIN."""

    SERIES = "series joined by time"
    WIDE = "one aggregate per series, by measurement set"
    LEVELS = "aggregates merged by level, by measurement set"
    TAGS = "aggregates merged by tag"
    DEVICES = "aligned by device, by measurement set"
    LAST = "latest points"


def match_paths(query: Query, context: QueryContext) -> Steps[SchemaMatch]:
    """Match a statement's paths against the schema, by measurement set or series by series. Raises CallerError."""
    if query.by_device:
        return (yield from match_sets(query, context, own_paths(query, context)))
    if query.tags:
        return (yield from match_all(query, context, TAGGED_SERIES_MAX + 1))
    if _may_match_many(query, context) and has_plan_by_set(query, context):
        return (yield from match_sets(query, context))
    series = yield from match_all(query, context, _series_limit(query, context))
    is_subtree = not context.dialect.exact_patterns and max(map(len, series.values()), default=0) >= WIDE_SERIES_MIN
    if is_subtree and has_plan_by_set(query, context):
        # The one case that the text does not reveal: a 0.12 path without wildcards names an inner node.
        return (yield from match_sets(query, context))
    return series


def choose_plan(query: Query, context: QueryContext, match: SchemaMatch) -> tuple[PlanKind, SchemaMatch]:
    """Choose the kind of plan, and convert the match to the form it takes. Raises CallerError for too many series."""
    if query.by_device:
        return PlanKind.DEVICES, match
    if query.tags:
        return PlanKind.TAGS, match
    if isinstance(match, DeviceMatch):
        counts = match.series_counts()
        many = max(counts, default=0) >= WIDE_SERIES_MIN
        if query.last:
            if many or len(match.selection) >= PREFIXES_MIN:
                return PlanKind.LAST, match
        elif query.levels:
            reducible = not compares_strings(query, match) and not counts_twice(query, context, match)
            if reducible and (many or _spans_devices(query)):
                return PlanKind.LEVELS, match
        elif many and not compares_strings(query, match) and not _repeats_columns(query, context, match):
            return PlanKind.WIDE, match
        match = list_series(query, context, match, _series_limit(query, context))
    return (PlanKind.LAST, match) if query.last else (PlanKind.SERIES, _apply_series_limit(query, context, match))


def _patterns(query: Query) -> Sequence[str]:
    plain = plain_select_of(query)
    return [*written_paths(query), *(f"{prefix}." for prefix in query.from_)] if plain is None else plain.patterns


def _spans_devices(query: Query) -> bool:
    """Return whether the statement lists several devices, or has a wildcard that can match them."""
    return len(query.from_) >= PREFIXES_MIN or any(
        "**" in pattern or "*" in pattern.rpartition(".")[0] for pattern in _patterns(query)
    )


def _may_match_many(query: Query, context: QueryContext) -> bool:
    """Return whether a query may match so many series that its devices should be grouped by measurement set."""
    if "*" not in "".join(_patterns(query)):
        return len(query.from_) >= PREFIXES_MIN and (query.last or bool(query.levels))
    return not context.dialect.exact_patterns or bool(query.levels) or _spans_devices(query)


def has_plan_by_set(query: Query, context: QueryContext) -> bool:
    """Return whether the statement's clauses allow a plan by measurement set."""
    options, prefixes = context.dialect.query, query.from_
    if not context.dialect.exact_patterns and prefixes[1:] and len({len(split_path(path)) for path in prefixes}) > 1:
        return False  # a device's position in FROM would depend on the item
    if query.last:
        return not options.last_in_select_order or (
            query.slimit is None and not any(item.alias for item in query.items)
        )
    if query.levels:
        return is_reducible(query)
    if query.type_fills or query.without_null or (query.slimit is not None and options.selects_series):
        return False
    return is_plain_aggregation(query)


def _repeats_columns(query: Query, context: QueryContext, matched: DeviceMatch) -> bool:
    """Return whether FROM's prefixes may overlap, and the result is small enough to repeat the shared columns."""
    limit = min(EXPANSIONS_MAX, context.columns_max)
    literals = sorted(tuple(takewhile(lambda node: "*" not in node, split_path(prefix))) for prefix in query.from_)
    return (
        any(longer[: len(shorter)] == shorter for shorter, longer in pairwise(literals))
        and sum(matched.series_counts()) <= limit
        and sum(map(len, list_series(query, context, matched, None).values())) <= limit
    )


def _series_limit(query: Query, context: QueryContext) -> int | None:
    """Return the number of series of one pattern at which the statement is refused, if there is one."""
    return None if query.last else min(max(EXPANSIONS_MAX, context.series_max) + query.soffset + 1, INT64_MAX)


def _apply_series_limit(query: Query, context: QueryContext, series: SeriesByPattern) -> SeriesByPattern:
    """Drop the series that SLIMIT excludes. Raises CallerError if too many remain."""
    limit = _series_limit(query, context)
    if limit is None or max(map(len, series.values()), default=0) < WIDE_SERIES_MIN:
        return series
    if query.slimit is not None and _has_column_per_series(query):
        series = {pattern: matches[: query.soffset + query.slimit] for pattern, matches in series.items()}
    if max(map(len, series.values())) >= limit:
        raise too_many_series(context) if context.dialect.query.limits_series else too_many_expansions()
    return series


def _has_column_per_series(query: Query) -> bool:
    """Return whether each series that a query matches yields one result column and is used by no other clause."""
    others = expressions_of(query)[len(query.items) :]
    unnamed = all(item.alias is None for item in query.items)
    return lists_series(query) and unnamed and not query.levels and not any(map(paths_of, others))
