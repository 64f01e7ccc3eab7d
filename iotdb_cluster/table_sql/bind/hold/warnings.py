"""Finds queries that treat the spans of HOLD as readings, or as if they were cut where they are not.

One is refused if it leaves the weights to HOLD, and these would be wrong. Any other use of the spans has its standard
meaning over those rows, and gets a warning.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from sqlglot import exp

from iotdb_cluster.common.time_units import DAY_US
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.table_sql.bind.hold.bounds import Effect
from iotdb_cluster.table_sql.bind.hold.calls import Weight, weight_of
from iotdb_cluster.table_sql.bind.hold.readers import SpanReaders
from iotdb_cluster.table_sql.bind.hold.span_times import SAMPLE_TIMES_S, Use
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.expressions.calls import SqlAggregateFunction, SqlCall
from iotdb_cluster.table_sql.expressions.nodes import Compare
from iotdb_cluster.table_sql.expressions.temporal.bins import Bins
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql, joined
from iotdb_cluster.table_sql.parse.parser import parse
from iotdb_cluster.table_sql.plan.held_spans import Method, SpanPart, time_limit, window_around
from iotdb_cluster.table_sql.plan.nodes import (
    Aggregate,
    AsofJoin,
    Filter,
    Join,
    PlanNode,
    Select,
    SharedRead,
    Window,
)
from iotdb_cluster.tables.errors import semantic_error

_SEE = "; see docs/lasting-values.md."
_UNWEIGHTED = WarningText(
    "An aggregate counts each span of HOLD once, however long it is. Use avg(x), sum(seconds) or sum(x * seconds), or "
    f"take even samples with WHERE time = window_start{_SEE}"
)
_SINGLE_SPANS = WarningText(
    "A span of HOLD ends at every row and window, even if no value changes, so its length is not that of a state. "
    f"First add up the spans of each window or episode with sum{_SEE}"
)
_OTHER_WINDOWS = WarningText(
    "A span of HOLD counts entirely for the hour or day in which it starts. Choose a SIZE and TIMEZONE whose windows "
    f"lie within those periods{_SEE}"
)
_LONG_WINDOWS = WarningText(
    f"A window of HOLD counts entirely for the hour or month of its start. Choose a smaller SIZE{_SEE}"
)
_UNCUT = WarningText(
    "HOLD cuts spans only at constant times and at window_start or window_end plus a constant, where the time is "
    "compared with them before any window function or LIMIT. A span that crosses another bound counts as a whole. "
    f"Compare window_start instead, or select and compute the overlap from time and span_end{_SEE}"
)
_PAIRED_SPANS = WarningText(
    "A join of two HOLDs also pairs spans that do not overlap. Aggregate each side first, or join samples taken with "
    f"WHERE time = window_start{_SEE}"
)
_SAMPLED_LENGTHS = WarningText(
    "A sample of HOLD is an instant, so it has almost no seconds and no growth of a counter. For totals, remove the "
    f"equality on the time, and group by window_start{_SEE}"
)
_MEANS_AS_ENDS = WarningText(
    "Outside the SELECT that has HOLD in its FROM, min, max, first and last see only each span's mean of a LINEAR "
    f"field x. Use x_start and x_end{_SEE}"
)
_UNTIL_NOW = WarningText(
    f"Each device's last value counts until now, however old it is. Give HOLD a MAX_AGE or a time range{_SEE}"
)
_UNKNOWN_AS_ZERO = WarningText(
    f"Dividing by sum(seconds) counts the time in which a value is unknown as 0. Use avg(x){_SEE}"
)
_UNWEIGHTED_ERROR = (
    "this aggregate would count the value of each span of HOLD once, however long it lasts: use avg(x) or "
    "sum(x * seconds), take even samples with WHERE time = window_start, or aggregate the table to count each reading"
)
_OTHER_WINDOWS_ERROR = (
    "a span of HOLD would count entirely for the hour or day in which it starts: choose a SIZE and TIMEZONE whose "
    "windows lie within those periods. To use the whole length of such spans, write span_end - time"
)
_UNCUT_ERROR = (
    "HOLD cannot cut its spans for this condition on time or span_end, so one that crosses the bound would count as "
    "a whole: compare time with constants before any window function or LIMIT, compare window_start, or compute the "
    "length from time and span_end, as in least(span_end, finish) - greatest(time, start)"
)


class HeldScan(NamedTuple):
    """The `readers` of a scan of HOLD, and the `effects` of the predicates for which its spans are not cut."""

    readers: SpanReaders
    effects: set[Effect]


def warn_about_spans(workspace: Workspace, scans: Sequence[HeldScan]) -> None:
    """Add the warnings for the completed scans of HOLD in a plan. Raises CallerError."""
    span_sources = {node for readers, _ in scans if not readers.form.is_sampled for node in readers.sources}
    for held in scans:
        for text in _Checks(workspace, span_sources, held).warnings():
            workspace.warnings.add(text)


class _Checks:
    """Finds the warnings for one scan. The `span_sources` return the spans of any scan that is not sampled."""

    def __init__(self, workspace: Workspace, span_sources: set[PlanNode], held: HeldScan) -> None:
        self._workspace = workspace
        self._span_sources = span_sources
        self._readers, self._effects = held
        self._form = held.readers.form
        self._origins = held.readers.origins
        self._reads = held.readers.reads

    def warnings(self) -> Iterator[WarningText]:
        form = self._form
        has_counter = any(track.method is Method.COUNTER for track in form.tracks)
        if form.is_sampled:
            if has_counter or any(self._reads(call.sql[0], SpanPart.SECONDS) for _, call in self._readers.calls):
                yield _SAMPLED_LENGTHS
            return

        yield from self._bound_warnings()
        yield from self._period_warnings()
        for function, call in self._readers.calls:
            yield from self._call_warnings(function, call)
        if self._totals_until_now():
            yield _UNTIL_NOW

        present = {name for condition in self._readers.conditions for name in condition.present_columns}
        quotients = parse(self._workspace.statement).find_all(exp.Div)
        if present.isdisjoint(form.named_fields()) and any(map(_is_mean, quotients)):
            yield _UNKNOWN_AS_ZERO

    def _bound_warnings(self) -> Iterator[WarningText]:
        """Yield the warnings that depend on how spans are selected and joined."""
        readers = self._readers
        bounds = self._effects - {Effect.BY_PERIOD, Effect.NO_OVERLAP}
        if not bounds <= self._harmless_effects():
            if self._relies_on_cuts():
                raise semantic_error(_UNCUT_ERROR)
            yield _UNCUT
        if Effect.ENDS_AFTER in bounds or any(
            isinstance(node, AsofJoin) and node.right in readers.sources for node in readers.nodes
        ):
            return
        joins = (node for node in readers.nodes if isinstance(node, Join))
        if not bounds and any(self._span_sources.issuperset(node.inputs()) for node in joins):
            yield _PAIRED_SPANS

        may_count_changes = any(isinstance(node, Window) for node in readers.nodes)
        for each in (aggregate for node in readers.groupings for aggregate in node.calls):
            values = joined(each.call.values)
            weight = weight_of(self._workspace, values)
            is_total = weight is None and self._reads(values, SpanPart.SECONDS, SpanPart.SHARE, SpanPart.END)
            is_weighted = each.function.is_weighted_mean or weight == Weight.INCLUDED or is_total
            counts_changes = may_count_changes and (weight is None or each.function.name == "count")
            if _counts_rows(each.function, each.call) and not (is_weighted or counts_changes):
                if weight is not None and self._is_statistic_of_all_spans(each.function, each.call):
                    raise semantic_error(_UNWEIGHTED_ERROR)
                yield _UNWEIGHTED

    def _relies_on_cuts(self) -> bool:
        """Return whether a total or mean uses the whole length of each span, and computes nothing from its ends."""
        ends = {self._form.name_of(SpanPart.START), self._form.name_of(SpanPart.END)}
        return any(
            (each.function.is_weighted_mean or each.function.name == "sum")
            and self._reads(values := joined(each.call.values), SpanPart.SECONDS, SpanPart.SHARE)
            and ends.isdisjoint(self._origins(values, skips_comparisons=True))
            for node in self._readers.groupings
            for each in node.calls
        )

    def _is_statistic_of_all_spans(self, function: SqlAggregateFunction, call: SqlCall) -> bool:
        """Return whether a call adds up or ranks lasting values, and nothing can have chosen samples among them."""
        nodes = self._readers.nodes
        if function.name.startswith(("count", "bit")) or self._effects:
            return False
        if not all(isinstance(node, Aggregate | Filter) or not node.operations() for node in nodes):
            return False
        choices = [*call.sql, call.filter, *(key for node in self._readers.groupings for key in node.key_sql.values())]
        tests = joined(sql for node in nodes if isinstance(node, Filter) for sql in node.expressions())
        if self._reads(joined(filter(None, choices)), SpanPart.START) or self._reads(tests, SpanPart.END):
            return False
        columns = self._form.columns
        read = self._origins(call.sql[0], skips_comparisons=True) & columns.keys()
        return any(columns[name].part is SpanPart.VALUE for name in read) and not self._reads(call.filter, SpanPart.END)

    def _harmless_effects(self) -> set[Effect]:
        """Return the effects that only find the spans at some times, if the query uses no more than their values."""
        if self._readers.needs_exact_spans:
            return set()
        if Effect.ENDS_AFTER in self._effects and Effect.NO_OVERLAP not in self._effects:
            return {Effect.BY_LAST_SPAN, Effect.STARTS_BEFORE, Effect.ENDS_AFTER}
        return {Effect.BY_LAST_SPAN}

    def _window_periods(self, sql: Sql) -> list[Bins]:
        """Return the hours, days and other periods of `window_start` that an expression uses."""
        keys = self._workspace.time_keys
        time = self._form.name_of(SpanPart.WINDOW_START)
        names = {time, *(column.name for column, definition in keys.definitions.items() if definition.name == time)}
        periods = map(keys.steps.get, {*sql.walk(), *sql.replaced(keys.definitions).walk()})
        return [each for each in periods if each is not None and each.source.name in names]

    def _period_warnings(self) -> Iterator[WarningText]:
        windows = self._form.bins
        nodes = (node for node in self._readers.plan_nodes if isinstance(node, Aggregate | Filter | Join))
        expressions = [sql for node in nodes for sql in node.expressions()]
        grouped = (sql for node in self._readers.groupings for sql in node.expressions())
        keys = (sql for node in self._readers.groupings for sql in node.key_sql.values())
        times = self._readers.times
        if (
            Effect.BY_PERIOD in self._effects
            or Use.PERIOD in times.uses(*grouped)
            or any(map(times.is_shifted_period, keys))
        ):
            if self._relies_on_cuts():
                raise semantic_error(_OTHER_WINDOWS_ERROR)
            yield _OTHER_WINDOWS

        # A shift is named by the hour or date of its start, but neither a day by its hour nor a week by its month.
        day = self._workspace.calendar.units_of(DAY_US)
        if windows is None or _length(windows) < day:
            return
        compared = self._window_periods(joined(_comparisons(expressions)))
        months = [each for each in self._window_periods(joined(expressions)) if each.months]
        if any(_length(each) < day for each in compared) or (months and _length(windows) > day and not windows.months):
            yield _LONG_WINDOWS

    def _call_warnings(self, function: SqlAggregateFunction, call: SqlCall) -> Iterator[WarningText]:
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
        if self._form.max_age is not None or not self._reads(self._readers.aggregated_values, SpanPart.SECONDS):
            return False
        limits = (
            sql
            for node in self._readers.nodes
            if not isinstance(node, Select | SharedRead)
            for sql in node.expressions()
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
    start, end = window_around(bins.simplified(), SAMPLE_TIMES_S[0] * bins.calendar.per_second)
    return end - start


def _is_mean(quotient: exp.Div) -> bool:
    """Return whether a quotient is written like sum(x * seconds) / sum(seconds)."""
    product, length = (
        side.expressions[0] if isinstance(side, exp.Anonymous) and side.name.lower() == "sum" else None
        for side in (quotient.this, quotient.expression)
    )
    is_seconds = isinstance(length, exp.Column) and length.name.lower().endswith("seconds")
    return is_seconds and isinstance(product, exp.Mul) and length in (product.this, product.expression)
