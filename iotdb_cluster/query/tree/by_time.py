"""SELECT with all series side by side: chooses between plans by series and plans by measurement set."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise, takewhile

from iotdb_cluster.query.expressions.compiler import SUBSTITUTES_MAX
from iotdb_cluster.query.plan import Plan, QueryContext
from iotdb_cluster.query.requests import Steps
from iotdb_cluster.query.tree.levels import compares_strings, is_reducible, plan_by_level
from iotdb_cluster.query.tree.matching import match_sets, spans_devices
from iotdb_cluster.query.tree.plain import plain_of
from iotdb_cluster.query.tree.planner import expressions_of, match_all, plan_by_time
from iotdb_cluster.query.tree.wide import is_plain_aggregation, plan_wide
from iotdb_cluster.schema import split_path
from iotdb_cluster.sql.ast.expressions import paths_of
from iotdb_cluster.sql.ast.queries import Query

WIDE_SERIES_MIN = 250  # a plain aggregation with a pattern that matches so many series is planned by set


def prepare_by_time(query: Query, context: QueryContext) -> Steps[Plan]:
    """Raises CallerError."""
    if query.levels and spans_devices(query, context) and is_reducible(query):
        matched = yield from match_sets(query, context)
        if not compares_strings(query, matched):
            return plan_by_level(query, context, matched)
    known = yield from match_all(query, WIDE_SERIES_MIN)
    if max(map(len, known.values()), default=0) < WIDE_SERIES_MIN:
        return plan_by_time(query, context, known)
    by_set = spans_devices(query, context) and is_plain_aggregation(query)
    if by_set and _may_overlap(query.from_):
        # Only the plan by series repeats a column for each prefix that matches it, so it is used up to its limit.
        known = yield from match_all(query, SUBSTITUTES_MAX + 1)
        if sum(map(len, known.values())) <= min(SUBSTITUTES_MAX, context.columns_max):
            return plan_by_time(query, context, known)
    if by_set:
        matched = yield from match_sets(query, context)
        if not compares_strings(query, matched):
            return plan_wide(query, context, matched)
    known = yield from match_all(query, SUBSTITUTES_MAX + 1)  # more series would only be refused
    if query.slimit is not None and _has_column_per_series(query):
        known = {pattern: series[: query.soffset + query.slimit] for pattern, series in known.items()}
    return plan_by_time(query, context, known)


def _may_overlap(prefixes: Sequence[str]) -> bool:
    """Return whether two prefixes may match the same series, judging by their nodes before the first wildcard."""
    literals = sorted(tuple(takewhile(lambda node: "*" not in node, split_path(prefix))) for prefix in prefixes)
    return any(longer[: len(shorter)] == shorter for shorter, longer in pairwise(literals))


def _has_column_per_series(query: Query) -> bool:
    """Return whether each matched series gives one column and has no other use."""
    others = expressions_of(query)[len(query.items) :]
    return plain_of(query) is not None and not query.levels and not any(map(paths_of, others))
