"""SELECT with all series side by side: chooses between plans by series and plans by measurement set."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise, takewhile

from iotdb_cluster.query.expressions.compiler import SUBSTITUTES_MAX, too_many_substitutes
from iotdb_cluster.query.plan import Plan, QueryContext
from iotdb_cluster.query.planner.levels import compares_strings, counts_twice, is_reducible, plan_by_level
from iotdb_cluster.query.planner.matching import match_sets, reads_sets, spans_devices
from iotdb_cluster.query.planner.plain import plain_of
from iotdb_cluster.query.planner.select_list import lists_series, too_many_series
from iotdb_cluster.query.planner.series import expressions_of, match_all, plan_by_time
from iotdb_cluster.query.planner.wide import is_plain_aggregation, plan_wide
from iotdb_cluster.query.requests import SeriesInfo, Steps
from iotdb_cluster.schema import split_path
from iotdb_cluster.sql.ast.expressions import paths_of
from iotdb_cluster.sql.ast.queries import Query

WIDE_SERIES_MIN = 250  # a statement with a pattern that matches so many series is planned by set if possible


def match_few(query: Query, context: QueryContext) -> Steps[dict[str, Sequence[SeriesInfo]] | None]:
    """Return the series of each pattern, or None if one of them has many, or had the last time."""
    plain = None if context.dialect.exact_patterns else plain_of(query)
    if plain is not None and plain.matches_many:
        return None
    known = yield from match_all(query, context, WIDE_SERIES_MIN)
    if max(map(len, known.values()), default=0) < WIDE_SERIES_MIN:
        return known
    if plain is not None:
        plain.matches_many = True
    return None


def prepare_by_time(query: Query, context: QueryContext) -> Steps[Plan]:
    """Raises CallerError."""
    by_level = bool(query.levels) and is_reducible(query) and reads_sets(query, context)
    if (
        not (by_level and spans_devices(query, context))
        and (known := (yield from match_few(query, context))) is not None
    ):
        return plan_by_time(query, context, known)
    if by_level:
        matched = yield from match_sets(query, context)
        if not compares_strings(query, matched) and not counts_twice(query, context, matched):
            return plan_by_level(query, context, matched)
    by_set = _is_wide(query, context)
    if by_set and _may_overlap(query.from_):
        # Only the plan by series repeats a column for each prefix that matches it, so it is used up to its limit.
        known = yield from match_all(query, context, SUBSTITUTES_MAX + 1)
        if sum(map(len, known.values())) <= min(SUBSTITUTES_MAX, context.columns_max):
            return plan_by_time(query, context, known)
    if by_set:
        matched = yield from match_sets(query, context)
        if not compares_strings(query, matched):
            return plan_wide(query, context, matched)
    most = max(SUBSTITUTES_MAX, context.series_max) + query.soffset  # more series would only be refused
    known = yield from match_all(query, context, most + 1)
    if query.slimit is not None and query.slimit + query.soffset <= most and _has_column_per_series(query):
        known = {pattern: series[: query.soffset + query.slimit] for pattern, series in known.items()}
    if max(map(len, known.values()), default=0) > most:
        raise too_many_series(context) if context.dialect.query.limits_series else too_many_substitutes()
    return plan_by_time(query, context, known)


def _is_wide(query: Query, context: QueryContext) -> bool:
    if query.type_fills or query.without_null or (query.slimit is not None and context.dialect.query.selects_series):
        return False
    may_span = spans_devices if context.dialect.exact_patterns else reads_sets
    return may_span(query, context) and is_plain_aggregation(query)


def _may_overlap(prefixes: Sequence[str]) -> bool:
    """Return whether two prefixes may match the same series, judging by their nodes before the first wildcard."""
    literals = sorted(tuple(takewhile(lambda node: "*" not in node, split_path(prefix))) for prefix in prefixes)
    return any(longer[: len(shorter)] == shorter for shorter, longer in pairwise(literals))


def _has_column_per_series(query: Query) -> bool:
    """Return whether each matched series gives one column and has no other use."""
    others = expressions_of(query)[len(query.items) :]
    unnamed = all(item.alias is None for item in query.items)
    return lists_series(query) and unnamed and not query.levels and not any(map(paths_of, others))
