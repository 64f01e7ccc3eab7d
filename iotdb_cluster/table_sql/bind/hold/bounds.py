"""Decides for each predicate on the start or end of a span whether the spans are cut for it, or need a warning.

Only the forms that are listed here are cut or harmless. Any other use of `time` or `span_end` is reported.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from sqlglot import exp

from iotdb_cluster.table_sql.bind.hold.predicates import Difference, Predicate
from iotdb_cluster.table_sql.bind.hold.readers import SpanReaders
from iotdb_cluster.table_sql.bind.hold.span_times import SpanTimes, Use
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.expressions.nodes import Compare, Exists
from iotdb_cluster.table_sql.expressions.operators import MIRRORED
from iotdb_cluster.table_sql.expressions.preimages import Arithmetic, Floor, Step
from iotdb_cluster.table_sql.expressions.range_tests import RangeTest, has_exact_boundaries
from iotdb_cluster.table_sql.expressions.rules import TypeRules
from iotdb_cluster.table_sql.expressions.temporal.conversions import ZERO, micros_of
from iotdb_cluster.table_sql.expressions.temporal.intervals import interval_of
from iotdb_cluster.table_sql.expressions.tree import ColumnRef
from iotdb_cluster.table_sql.expressions.types import DURATION, INSTANTS, INTERVAL
from iotdb_cluster.table_sql.expressions.variables import pinned
from iotdb_cluster.table_sql.parse.parser import operands
from iotdb_cluster.table_sql.plan.held_spans import SpanPart
from iotdb_cluster.table_sql.plan.nodes import AsofJoin, Comparison, Join, PlanNode, SetOperation
from iotdb_cluster.table_sql.plan.subqueries import subqueries_in
from iotdb_cluster.table_sql.plan.window_cuts import WindowCut

_NEGATED = {"=": "<>", "<>": "=", "<": ">=", "<=": ">", ">": "<=", ">=": "<"}
_INFINITIES = "infinity", "-infinity"
_WINDOW_PARTS = SpanPart.WINDOW_START, SpanPart.WINDOW_END
# These comparisons of `span_end` select the last span of a window, or all spans.
_HARMLESS_FOR_END = {
    ("=", SpanPart.WINDOW_END),
    ("<=", SpanPart.WINDOW_END),
    (">", SpanPart.WINDOW_START),
    (">=", SpanPart.WINDOW_START),
}


class Effect(Enum):
    """What a predicate does to the spans that are not cut for it."""

    HARMLESS = auto()
    STARTS_BEFORE = auto()  # with the next, it selects the spans that overlap a period
    ENDS_AFTER = auto()
    NO_OVERLAP = auto()  # a subquery's overlap may exclude a whole span
    BY_LAST_SPAN = auto()  # it tells the last span of a window from the others
    BY_PERIOD = auto()
    UNKNOWN = auto()


class _Cut(NamedTuple):
    """The cuts for one comparison, and its `effect` without them. If it `is_instant`, it holds only at single times."""

    constants: Sequence[RangeTest]
    in_windows: Sequence[WindowCut]
    effect: Effect
    is_instant: bool


@dataclass(slots=True)
class SpanBounds:
    """The cuts that a query's predicates need, and the `effects` of the others.

    `instants` has the identities of the predicates that hold only at single times, at which spans start.
    """

    constants: list[RangeTest] = field(default_factory=list)
    in_windows: list[WindowCut] = field(default_factory=list)
    effects: set[Effect] = field(default_factory=set)
    instants: set[int] = field(default_factory=set)

    def selects_instants(self, condition: exp.Expr) -> bool:
        """Return whether a condition holds only at single times."""
        for connective, combine in (exp.Or, all), (exp.And, any):
            if len(parts := operands(condition, connective)) > 1:
                return combine(map(self.selects_instants, parts))
        return id(parts[0]) in self.instants and not isinstance(parts[0], exp.Case)


def span_bounds(workspace: Workspace, readers: SpanReaders) -> SpanBounds:
    """Examine all predicates of a plan for one scan."""
    judge = _Judge(readers, workspace.predicate_log.differences)
    bounds = SpanBounds(effects=set(_implied_effects(readers.plan_nodes, readers.times)))
    cuts: list[_Cut] = []
    for predicate in workspace.predicate_log.predicates:
        outcomes = list(judge.outcomes(predicate))
        cuts += [each for each in outcomes if isinstance(each, _Cut)]
        bounds.effects.update(each for each in outcomes if isinstance(each, Effect))
        if outcomes and all(isinstance(each, _Cut) and each.is_instant for each in outcomes):
            bounds.instants.add(id(predicate.node))

    # A query that lists the spans around a time asks for their own starts and ends.
    lists_overlaps = Effect.ENDS_AFTER in bounds.effects and not readers.is_aggregated
    for cut in cuts:
        if (cut.constants or cut.in_windows) and not (lists_overlaps and cut.effect is Effect.STARTS_BEFORE):
            bounds.constants += cut.constants
            bounds.in_windows += cut.in_windows
        else:
            bounds.effects.add(cut.effect)
    bounds.effects.discard(Effect.HARMLESS)
    return bounds


def _implied_effects(nodes: Sequence[PlanNode], times: SpanTimes) -> Iterator[Effect]:
    """Yield the effects of the comparisons that ASOF, USING, INTERSECT and EXCEPT make."""
    for node in nodes:
        if isinstance(node, AsofJoin):
            for left, symbol, right, _ in node.comparisons:
                finds_span = (times.uses(right.sql), symbol[0]) in ((Use.START, ">"), (Use.END, "<"))
                yield Effect.ENDS_AFTER if finds_span and times.traced(right.sql) else _effect_of(times.uses(right.sql))
                yield _effect_of(times.uses(left.sql))
        elif isinstance(node, Join):
            yield _effect_of(times.uses(*(each.sql for each in node.conditions if each.node is None)))
        elif isinstance(node, SetOperation) and not node.operator.startswith("UNION"):
            yield _effect_of(times.uses(*node.expressions()))


def _effect_of(uses: Use) -> Effect:
    """Return the effect of a predicate of which nothing is known but its uses."""
    # A condition on the length is one on `seconds`, which selects spans like one on a field.
    return {Use.NONE: Effect.HARMLESS, Use.PERIOD: Effect.BY_PERIOD}.get(uses & ~Use.LENGTH, Effect.UNKNOWN)


class _Judge:
    """Finds the cuts or the effects of single predicates."""

    def __init__(self, readers: SpanReaders, differences: Mapping[int, Difference]) -> None:
        self._differences = differences
        self._times = readers.times
        self._readers = readers
        whole = (each.node for each in readers.conditions if each.node and each.is_whole)
        self._reaching = {id(part) for condition in whole for part in condition.walk()}

    def outcomes(self, predicate: Predicate) -> Iterator[_Cut | Effect]:
        """Yield the outcome of each comparison in a predicate, or that of the whole."""
        times = self._times
        node = predicate.node
        outer = (ColumnRef(name) for subquery in subqueries_in(predicate.sql) for name in subquery.columns)
        if times.uses(*outer) and not (isinstance(predicate.sql, Exists) and predicate.selects_if):
            yield Effect.NO_OVERLAP
        if predicate.comparisons:
            yield from (self._outcome(predicate, self._solved(each, predicate.rules)) for each in predicate.comparisons)
        elif not (isinstance(node, exp.Is) and isinstance(node.expression, exp.Null) and node.this.key == "column"):
            yield _effect_of(times.own_uses(predicate.sql))

    def _solved(self, comparison: Comparison, rules: TypeRules) -> Comparison:
        """Rewrite a comparison such as `time - window_start < 6h` so that the span's time stands alone."""
        left, symbol, right, _ = comparison
        if left.is_constant:
            left, symbol, right = right, MIRRORED[symbol], left
        difference = self._differences.get(id(left.sql))
        if difference is None or not right.is_constant or right.type not in (INTERVAL, DURATION):
            return comparison
        _, later, earlier = difference
        uses = self._times.uses(later.sql), self._times.uses(earlier.sql)
        if uses not in ((Use.START, Use.NONE), (Use.NONE, Use.START)) or not {later.type, earlier.type} <= {*INSTANTS}:
            return comparison
        elapsed = interval_of(ZERO, ZERO, micros_of(right, rules.calendar))
        if uses[0]:
            return Comparison(later, symbol, rules.arithmetic("+", earlier, elapsed))
        return Comparison(earlier, MIRRORED[symbol], rules.arithmetic("-", later, elapsed))

    def _outcome(self, predicate: Predicate, comparison: Comparison) -> _Cut | Effect:
        times = self._times
        left, symbol, right, _ = comparison
        uses = [times.uses(side.sql) & ~Use.LENGTH for side in (left, right)]
        if not any(uses):
            return Effect.HARMLESS
        if not uses[0] or uses == [Use.END, Use.START]:
            comparison = Comparison(right, MIRRORED[symbol], left)
            uses.reverse()
        selects_if = predicate.selects_if
        if selects_if is None and not self._readers.is_aggregated:  # the result is only shown
            selects_if = True
        selecting = {True: comparison.symbol, False: _NEGATED[comparison.symbol], None: ""}[selects_if]
        effect = self._effect(comparison._replace(symbol=selecting), *uses)

        time = times.traced(comparison.left.sql)
        if effect is Effect.HARMLESS or uses[1] or time is None or time.part is not SpanPart.START:
            return effect
        is_late = time.is_late or predicate.node.find_ancestor(exp.Qualify) is not None
        if isinstance(predicate.node, exp.Overlaps) or (is_late and id(predicate.node) not in self._reaching):
            return self._at_window_edge(comparison, selecting, predicate) or effect
        if comparison.right.is_constant:
            return self._constant_cut(predicate, comparison, effect)
        return self._window_cut(predicate, comparison, selecting, effect)

    def _effect(self, comparison: Comparison, own_uses: Use, other_uses: Use) -> Effect:
        """Return the effect of a comparison that selects rows if it is true. Its symbol is empty if that is unknown."""
        times = self._times
        own, other = times.traced(comparison.left.sql), times.traced(comparison.right.sql)
        symbol = comparison.symbol
        is_same_span = own is not None and other is not None and own.route == other.route
        are_plain = is_same_span and own is not None and other is not None and not (own.steps or other.steps)
        if comparison.right.type is None or (own is not None and times.is_neighbor(comparison.right.sql)):
            return Effect.HARMLESS
        if (own_uses, other_uses) == (Use.START, Use.END):
            if is_same_span:  # it compares the length
                return Effect.HARMLESS
            return Effect.ENDS_AFTER if symbol[:1] == "<" and symbol != "<>" and not (own and other) else Effect.UNKNOWN
        if own_uses is Use.OVERLAP and not other_uses and symbol not in ("<", "<=", "="):
            return Effect.ENDS_AFTER
        if own_uses is Use.END and are_plain and other is not None and other.part in _WINDOW_PARTS:
            return Effect.HARMLESS if (symbol, other.part) in _HARMLESS_FOR_END else Effect.BY_LAST_SPAN
        if own is not None and not other_uses and not any(map(_is_mirrored, own.steps)):
            if own_uses is Use.START and symbol in ("<", "<="):
                return Effect.STARTS_BEFORE
            if own_uses is Use.END and symbol in (">", ">="):
                return Effect.ENDS_AFTER
        return _effect_of(own_uses | other_uses)

    def _constant_cut(self, predicate: Predicate, comparison: Comparison, effect: Effect) -> _Cut | Effect:
        if comparison.right.is_untyped and comparison.right.known in _INFINITIES:
            return Effect.HARMLESS
        tests = []
        for symbol in _boundary_symbols(comparison.symbol):
            compared = predicate.rules.compare(symbol, comparison.left, comparison.right)
            test = next(iter(compared.facts.range_tests), None)
            if not isinstance(test, RangeTest) or (time := self._times.traced(test.operand)) is None:
                return effect
            tests.append(test._replace(steps=time.steps))
        if not all(has_exact_boundaries(test, self._readers.form.per_second) for test in tests):
            return effect
        return _Cut(tests, (), effect, is_instant=comparison.symbol == "=" and not tests[0].steps)

    def _at_window_edge(self, comparison: Comparison, selecting: str, predicate: Predicate) -> _Cut | None:
        """Return the outcome of comparing the time with its window's own start or end, unless a cut is needed."""
        time, bound = self._times.traced(comparison.left.sql), self._times.traced(comparison.right.sql)
        if not (time and bound and time.route == bound.route and bound.part in _WINDOW_PARTS):
            return None
        if time.steps or bound.steps:
            return None
        if bound.part is SpanPart.WINDOW_END or comparison.symbol in ("<", ">="):
            return _Cut((), (), Effect.HARMLESS, is_instant=False)
        if self._readers.is_aggregated and self._readers.needs_exact_spans:
            return None
        # A cut after the first instant would add a row that looks like a reading.
        is_shown = predicate.selects_if is None and not self._readers.is_aggregated
        effect = Effect.HARMLESS if is_shown or selecting in ("=", "<=") else Effect.UNKNOWN
        return _Cut((), (), effect, is_instant=comparison.symbol == "=")

    def _window_cut(
        self, predicate: Predicate, comparison: Comparison, selecting: str, effect: Effect
    ) -> _Cut | Effect:
        if (at_edge := self._at_window_edge(comparison, selecting, predicate)) is not None:
            return at_edge
        # A bound that follows from the time has no uses, so it is the same throughout each window.
        bound = self._times.traced(comparison.right.sql)
        if bound is None or bound.part not in (*_WINDOW_PARTS, SpanPart.START):
            return effect
        compared = predicate.rules.compare(">=", comparison.left, comparison.right).sql
        if not isinstance(compared, Compare):
            return effect
        time, bound = self._times.traced(compared.left), self._times.traced(compared.right)
        if time is None or bound is None or time.route != bound.route:
            return effect
        time_steps, bound_steps = (tuple(pinned(step.late()) for step in each.steps) for each in (time, bound))
        cuts = [
            WindowCut(time_steps, bound_steps, from_end=bound.part is SpanPart.WINDOW_END, after=symbol == ">")
            for symbol in _boundary_symbols(comparison.symbol)
        ]
        is_instant = comparison.symbol == "=" and all(step.width == 1 for step in time_steps if isinstance(step, Floor))
        return _Cut((), cuts, effect, is_instant) if cuts[0].is_computable else effect


def _is_mirrored(step: Step) -> bool:
    return isinstance(step, Arithmetic) and step.is_mirrored


def _boundary_symbols(symbol: str) -> tuple[str, ...]:
    """Return the lower bounds whose results change wherever that of a comparison does."""
    return (">=",) if symbol in ("<", ">=") else (">",) if symbol in ("<=", ">") else (">=", ">")
