"""Warns about queries that treat the spans of HOLD as readings, or as if they were cut where they are not."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from sqlglot import exp

from iotdb_cluster.common.time_units import DAY_US
from iotdb_cluster.table_sql.bind.hold.calls import Weight, weight_of
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.bind.warnings.lineage import Lineage
from iotdb_cluster.table_sql.expressions.calls import SqlAggregateFunction, SqlCall
from iotdb_cluster.table_sql.expressions.nodes import Compare
from iotdb_cluster.table_sql.expressions.temporal.bins import Bins
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql, joined
from iotdb_cluster.table_sql.parse.parser import parse
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.held_spans import HeldSpans, Method, SpanPart, time_limit, window_around
from iotdb_cluster.table_sql.plan.nodes import (
    Aggregate,
    AsofJoin,
    Filter,
    Join,
    PlanNode,
    Select,
    SharedRead,
    TableRead,
    Window,
    With,
)
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.scans import ScanPlan

_SAMPLE_TIMES_S = (1_736_900_000, 1_752_500_000)  # in winter and in summer
_SEE = "; see docs/lasting-values.md."
_UNWEIGHTED = (
    "An aggregate counts each span of HOLD once, however long it is. Use avg(x), sum(seconds) or sum(x * seconds), or "
    f"take even samples with WHERE time = window_start{_SEE}"
)
_SINGLE_SPANS = (
    "A span of HOLD ends at every row and window, even if no value changes, so its length is not that of a state. "
    f"First add up the spans of each window or episode with sum{_SEE}"
)
_OTHER_WINDOWS = (
    "A span of HOLD counts entirely for the hour or day in which it starts. Choose a SIZE and TIMEZONE whose windows "
    f"lie within those periods{_SEE}"
)
_LONG_WINDOWS = f"A window of HOLD counts entirely for the hour or month of its start. Choose a smaller SIZE{_SEE}"
_UNCUT = (
    "HOLD cuts spans only at constant times with which its WHERE compares the time, so a span that crosses another "
    f"bound counts as a whole. Compare window_start instead, or compute the overlap from time and span_end{_SEE}"
)
_PAIRED_SPANS = (
    "A join of two HOLDs also pairs spans that do not overlap. Aggregate each side first, or join samples taken with "
    f"WHERE time = window_start{_SEE}"
)
_SAMPLED_LENGTHS = (
    "A sample of HOLD is an instant, so it has almost no seconds and no growth of a counter. For totals, remove the "
    f"equality on the time, and group by window_start{_SEE}"
)
_MEANS_AS_ENDS = (
    "Outside the SELECT that has HOLD in its FROM, min, max, first and last see only each span's mean of a LINEAR "
    f"field x. Use x_start and x_end{_SEE}"
)
_LOST_GROWTH = (
    "A counter's growth is left out if two readings are more than MAX_AGE apart. To include outages, omit MAX_AGE, or "
    f"in a materialized view use counter_diff without HOLD{_SEE}"
)
_UNTIL_NOW = f"Each device's last value counts until now, however old it is. Give HOLD a MAX_AGE or a time range{_SEE}"
_UNKNOWN_AS_ZERO = f"Dividing by sum(seconds) counts the time in which a value is unknown as 0. Use avg(x){_SEE}"


class HeldScan(NamedTuple):
    """A scan of HOLD, the `conditions` that reach it, and those of them that are `cutting` its spans."""

    scan: ScanPlan
    form: HeldSpans
    conditions: Sequence[Condition]
    cutting: Sequence[Condition]


def warn_about_spans(workspace: Workspace, plan: QueryPlan, scans: Sequence[HeldScan]) -> None:
    """Add the warnings for the completed scans of HOLD in a plan."""
    nodes = plan.bottom_up()
    lineage = Lineage(nodes)
    sources = _span_sources(nodes)
    for held in scans:
        for text in _Checks(workspace, lineage, sources, held).warnings():
            workspace.warnings.add(text)


def _span_sources(bottom_up: Sequence[PlanNode]) -> dict[PlanNode, set[ScanPlan]]:
    """Return for each node the scans whose spans it returns without having grouped them. Samples do not count."""
    shared = {node.name: node.left for node in bottom_up if isinstance(node, With)}
    sources: dict[PlanNode, set[ScanPlan]] = {}
    for node in bottom_up:
        inputs = node.inputs()
        match node:
            case Aggregate() | Select(is_distinct=True):
                inputs = ()
            case With():
                inputs = (node.right,)
            case SharedRead() if node.name in shared:
                inputs = (shared[node.name],)
        sources[node] = {scan for each in inputs for scan in sources.get(each, ())}
        if isinstance(node, TableRead) and isinstance(node.scan.form, HeldSpans) and not node.scan.form.is_sampled:
            sources[node].add(node.scan)
    return sources


class _Checks:
    """Finds the warnings for one scan. Its *readers* are the nodes that get its spans as their rows."""

    def __init__(
        self, workspace: Workspace, lineage: Lineage, sources: Mapping[PlanNode, set[ScanPlan]], held: HeldScan
    ) -> None:
        self._workspace = workspace
        self._origins = lineage.origins
        self._sources = sources
        self._held = held
        self._form = held.form
        self._readers = [node for node in sources if any(held.scan in sources[each] for each in node.inputs())]
        self._groupings = [node for node in self._readers if isinstance(node, Aggregate)]
        self._calls = [
            (function, call) for function, call in workspace.warnings.span_calls if self._reads(call.sql[0], *SpanPart)
        ]

    def warnings(self) -> Iterator[str]:
        form = self._form
        has_counter = any(track.method is Method.COUNTER for track in form.tracks)
        if form.is_sampled:
            if has_counter or any(self._reads(call.sql[0], SpanPart.SECONDS) for _, call in self._calls):
                yield _SAMPLED_LENGTHS
            return

        yield from self._bound_warnings()
        yield from self._period_warnings()
        for function, call in self._calls:
            yield from self._call_warnings(function, call)
        if has_counter and form.max_age is not None:
            yield _LOST_GROWTH
        if self._totals_until_now():
            yield _UNTIL_NOW

        present = {name for condition in self._held.conditions for name in condition.present_columns}
        quotients = parse(self._workspace.statement).find_all(exp.Div)
        if present.isdisjoint(form.named_fields()) and any(map(_is_mean, quotients)):
            yield _UNKNOWN_AS_ZERO

    def _reads(self, sql: Sql, *parts: SpanPart) -> bool:
        """Return whether an expression is computed from any of these parts of the scan's spans."""
        columns = self._form.columns
        return any(columns[name].part in parts for name in self._origins(sql) & columns.keys())

    def _aggregates_lengths(self, *parts: SpanPart) -> bool:
        return any(self._reads(joined(each.call.values), *parts) for node in self._groupings for each in node.calls)

    def _bound_warnings(self) -> Iterator[str]:
        """Yield the warnings that depend on how spans are selected and joined."""
        bounds = joined(self._uncut_comparisons())
        is_looked_up = self._reads(bounds, SpanPart.END) or any(
            isinstance(node, AsofJoin) and self._held.scan in self._sources[node.right] for node in self._readers
        )
        # A query may find the spans at other times, as long as it does not use their whole lengths.
        if bounds.columns and (not is_looked_up or self._aggregates_lengths(SpanPart.SECONDS, SpanPart.SHARE)):
            yield _UNCUT
        if is_looked_up:
            return
        joins = (node for node in self._readers if isinstance(node, Join))
        if not bounds.columns and any(self._sources[node.left] and self._sources[node.right] for node in joins):
            yield _PAIRED_SPANS

        may_count_changes = any(isinstance(node, Window) for node in self._readers)
        for each in (aggregate for node in self._groupings for aggregate in node.calls):
            weight = weight_of(self._workspace, joined(each.call.values))
            is_weighted = each.function.is_weighted_mean or weight == Weight.INCLUDED
            counts_changes = may_count_changes and (weight is None or each.function.name == "count")
            if _counts_rows(each.function, each.call) and not (is_weighted or counts_changes):
                yield _UNWEIGHTED

    def _uncut_comparisons(self) -> Iterator[Sql]:
        """Yield the comparisons of a span's start or end with a time at which it is not cut."""
        cutting = {id(each.node) for each in self._held.cutting if each.node and not each.facts.comparisons}
        for node in self._readers:
            expressions = node.expressions()
            if isinstance(node, Filter | Join):
                expressions = (each.sql for each in node.conditions if id(each.node) not in cutting)
            pairs = [(each.left, each.right) for each in _comparisons(expressions)]
            if isinstance(node, AsofJoin):
                pairs += [(each.left.sql, each.right.sql) for each in node.comparisons]
            for pair in pairs:
                own = [side for side in pair if self._reads(side, *SpanPart)]
                if len(own) == 1 and self._is_edge(own[0]):
                    yield joined(pair)

    def _is_edge(self, sql: Sql) -> bool:
        """Return whether an expression follows a span's start or end, and is neither its length nor its period."""
        has_one_end = self._reads(sql, SpanPart.START) != self._reads(sql, SpanPart.END)
        return has_one_end and not self._periods(sql, SpanPart.START)

    def _periods(self, sql: Sql, part: SpanPart) -> list[Bins]:
        """Return the hours, days and other periods of one of the scan's times that an expression uses."""
        keys = self._workspace.time_keys
        time = self._form.name_of(part)
        names = {time, *(column.name for column, definition in keys.definitions.items() if definition.name == time)}
        periods = map(keys.steps.get, {*sql.walk(), *sql.replaced(keys.definitions).walk()})
        return [each for each in periods if each is not None and each.source.name in names]

    def _period_warnings(self) -> Iterator[str]:
        windows = self._form.bins
        nodes = (node for node in self._sources if isinstance(node, Aggregate | Filter | Join))
        expressions = [sql for node in nodes for sql in node.expressions()]
        if not all(_divides(windows, each) for each in self._periods(joined(expressions), SpanPart.START)):
            yield _OTHER_WINDOWS

        # A shift is named by the hour or date of its start, but neither a day by its hour nor a week by its month.
        day = self._workspace.calendar.units_of(DAY_US)
        if windows is None or _length(windows) < day:
            return
        compared = self._periods(joined(_comparisons(expressions)), SpanPart.WINDOW_START)
        months = [each for each in self._periods(joined(expressions), SpanPart.WINDOW_START) if each.months]
        if any(_length(each) < day for each in compared) or (months and _length(windows) > day and not windows.months):
            yield _LONG_WINDOWS

    def _call_warnings(self, function: SqlAggregateFunction, call: SqlCall) -> Iterator[str]:
        value = call.sql[0]
        lengths = [part for part in (SpanPart.SECONDS, SpanPart.SHARE) if self._reads(value, part)]
        if lengths:
            is_rate = len(lengths) == 2
            depends_on_cuts = _counts_rows(function, call) or (function.is_extreme and not is_rate)
            if depends_on_cuts and function.name not in ("sum", "count"):
                yield _SINGLE_SPANS
        elif call.over and function.name != "avg" and _counts_rows(function, call):
            numbers_episodes = not self._origins(value, skips_comparisons=True)  # a running sum of comparisons
            if not (numbers_episodes or self._reads(value, SpanPart.END)):
                yield _UNWEIGHTED

        if function.is_extreme or function.name in ("first", "last"):
            copies = joined(ColumnRef(name) for name in value.columns if name not in self._form.columns)
            lines = (track for track in self._form.tracks if track.method is Method.LINEAR)
            if self._origins(copies) & {self._form.name_of(SpanPart.VALUE, track) for track in lines}:
                yield _MEANS_AS_ENDS

    def _totals_until_now(self) -> bool:
        """Return whether the query adds up seconds that neither MAX_AGE, a condition nor a group limits."""
        if self._form.max_age is not None or not self._aggregates_lengths(SpanPart.SECONDS):
            return False
        limits = (
            sql for node in self._readers if not isinstance(node, Select | SharedRead) for sql in node.expressions()
        )
        times = SpanPart.START, SpanPart.END, SpanPart.WINDOW_START, SpanPart.WINDOW_END
        return not self._reads(joined(limits), *times)


def _comparisons(expressions: Iterable[Sql]) -> list[Compare]:
    return [part for part in joined(expressions).walk() if isinstance(part, Compare)]


def _counts_rows(function: SqlAggregateFunction, call: SqlCall) -> bool:
    """Return whether a call is a statistic that would change if a row were repeated."""
    lists_values = function.joins_strings or function.keeps_nulls
    return not (function.ignores_repeats or function.pick or lists_values or call.distinct)


def _length(bins: Bins) -> int:
    """Return the length of a window that has no clock change."""
    if time_limit(bins) <= 0:
        return bins.longest
    start, end = window_around(bins.simplified(), _SAMPLE_TIMES_S[0] * bins.calendar.per_second)
    return end - start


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
