"""Warns about queries that treat the spans of HOLD as if they were readings."""

from __future__ import annotations

from collections.abc import Sequence

from sqlglot import exp

from iotdb_cluster.table_sql.bind.hold.calls import Weight, weight_of
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.expressions.calls import SqlAggregate
from iotdb_cluster.table_sql.expressions.temporal.bins import Bins
from iotdb_cluster.table_sql.expressions.tree import joined
from iotdb_cluster.table_sql.functions.aggregates.sums import WEIGHTED_MEAN
from iotdb_cluster.table_sql.parse.parser import parse
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.held_spans import HeldSpans, SpanPart, time_limit, window_around
from iotdb_cluster.table_sql.plan.nodes import Aggregate, Filter, Join
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.scans import ScanPlan

_SAMPLE_TIMES_S = (1_736_900_000, 1_752_500_000)  # in winter and in summer
_SEE = "; see docs/lasting-values.md."
_UNWEIGHTED = (
    "An aggregate counts each span of HOLD once, however long it is. Use avg(x) or sum(x * seconds), or take even "
    f"samples with WHERE time = window_start{_SEE}"
)
_OTHER_WINDOWS = (
    "A span of HOLD counts entirely for the hour or day in which it starts. Choose a SIZE and TIMEZONE whose windows "
    f"lie within those periods{_SEE}"
)
_UNCUT = (
    "HOLD cuts spans only at constant times, so a span that crosses this bound is kept or dropped as a whole. Compare "
    f"span_end too, and compute the overlap{_SEE}"
)
_UNKNOWN_AS_ZERO = f"Dividing by sum(seconds) counts the time in which a value is unknown as 0. Use avg(x){_SEE}"


def warn_about_spans(
    workspace: Workspace, plan: QueryPlan, scan: ScanPlan, form: HeldSpans, conditions: Sequence[Condition]
) -> None:
    """Add the warnings for one scan of HOLD, which these conditions reach."""
    if form.is_sampled:
        return
    nodes = [node for node in plan.top_down() if isinstance(node, Aggregate | Filter | Join)]
    if any(_is_unweighted(workspace, call) for node in nodes if isinstance(node, Aggregate) for call in node.calls):
        workspace.warnings.add(_UNWEIGHTED)

    keys = workspace.time_keys
    starts = {scan.time, *(column.name for column, sql in keys.definitions.items() if sql.name == scan.time)}
    expressions = joined(sql for node in nodes for sql in node.expressions())
    for part in {*expressions.walk(), *expressions.replaced(keys.definitions).walk()}:
        periods = keys.steps.get(part)
        if periods is not None and periods.source.name in starts and not _divides(form.bins, periods):
            workspace.warnings.add(_OTHER_WINDOWS)

    compared = {each.column for condition in conditions for each in condition.facts.comparisons}
    if scan.time in compared and form.name_of(SpanPart.END) not in plan.used_columns():
        workspace.warnings.add(_UNCUT)

    present = {name for condition in conditions for name in condition.present_columns}
    if present.isdisjoint(form.named_fields()) and any(map(_is_mean, parse(workspace.statement).find_all(exp.Div))):
        workspace.warnings.add(_UNKNOWN_AS_ZERO)


def _is_unweighted(workspace: Workspace, aggregate: SqlAggregate) -> bool:
    function = aggregate.function
    if function.ignores_repeats or function.joins_strings or function.keeps_nulls or aggregate.pick:
        return False
    if function is WEIGHTED_MEAN or function.name == "count" or aggregate.call.distinct:
        return False
    return weight_of(workspace, joined(aggregate.call.values)) not in (None, Weight.INCLUDED)


def _divides(windows: Bins | None, periods: Bins) -> bool:
    """Return whether some sample periods start and end where windows do."""
    if windows is None or time_limit(periods) <= 0:
        return False
    periods = periods.simplified()
    times = (seconds * periods.calendar.per_second for seconds in _SAMPLE_TIMES_S)
    return all(window_around(windows, edge)[0] == edge for time in times for edge in window_around(periods, time))


def _is_mean(quotient: exp.Div) -> bool:
    """Return whether a quotient is written like sum(x * seconds) / sum(seconds)."""
    product, length = (
        side.expressions[0] if isinstance(side, exp.Anonymous) and side.name.lower() == "sum" else None
        for side in (quotient.this, quotient.expression)
    )
    is_seconds = isinstance(length, exp.Column) and length.name.lower().endswith("seconds")
    return is_seconds and isinstance(product, exp.Mul) and length in (product.this, product.expression)
