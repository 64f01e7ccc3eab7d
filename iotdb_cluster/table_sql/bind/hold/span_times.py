"""Finds out how the expressions of a bound plan depend on the start and end of the spans of one HOLD."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import Flag, auto
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.time_units import DAY_S
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.expressions.nodes import Exists, traced_column
from iotdb_cluster.table_sql.expressions.preimages import Step
from iotdb_cluster.table_sql.expressions.temporal.bins import Bins
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql
from iotdb_cluster.table_sql.expressions.variables import pinned
from iotdb_cluster.table_sql.plan.held_spans import HeldSpans, SpanPart, time_limit, window_around, window_edges
from iotdb_cluster.table_sql.plan.nodes import (
    Aggregate,
    Compute,
    Expand,
    PlanNode,
    Select,
    SetOperation,
    SharedRead,
    UnaryNode,
    Window,
    expressions_of,
)
from iotdb_cluster.table_sql.plan.subqueries import Subquery
from iotdb_cluster.table_sql.plan.window_cuts import changes_within

SAMPLE_TIMES_S = (1_736_900_000, 1_752_500_000)  # in winter and in summer
SAMPLE_DAYS = 32  # from each of those times
SAMPLE_WINDOWS_MAX = 2_000


class Use(Flag):
    """The ways in which a value can depend on where a span was cut."""

    NONE = 0
    START = auto()
    END = auto()
    PERIOD = auto()  # the hour, day or the like of its start, if a span can reach into the next
    LENGTH = auto()  # its end minus its start
    OVERLAP = auto()  # the same, after either was changed, as by `least` or `greatest`


class TracedTime(NamedTuple):
    """A value that some `steps` compute from a `part` of a span.

    Two values are of the same span if they have the same `route` through unions and shared CTEs. A value `is_late` if
    it has passed a window function or LIMIT, whose results a further cut would change.
    """

    part: SpanPart
    steps: tuple[Step, ...] = ()
    route: tuple[tuple[PlanNode, int], ...] = ()
    is_late: bool = False


class _Definition(NamedTuple):
    """The expression that a node gives to a column. `side` tells the inputs of a set operation apart."""

    node: PlanNode
    sql: Sql
    side: int = 0


class SpanTimes:
    """Follows the times of one scan's spans through a plan. The results of aggregates no longer count as such."""

    def __init__(self, workspace: Workspace, nodes: Sequence[PlanNode], form: HeldSpans) -> None:
        self._form = form
        self._periods = workspace.time_keys.steps
        self._differences = workspace.predicate_log.differences
        self._predicates = {id(predicate.sql) for predicate in workspace.predicate_log.predicates}
        self._definitions: dict[str, list[_Definition]] = defaultdict(list)
        for node in nodes:
            for name, definition in _definitions(node):
                if definition.sql.name != name:
                    self._definitions[name].append(definition)
        self._traces: dict[str, TracedTime | None] = {}
        self._uses: dict[str, Use] = {}

        windows = (each for node in nodes if isinstance(node, Window) for each in node.columns.items())
        self._neighbors = {
            name
            for name, column in windows
            if name in workspace.warnings.neighbor_times and self.uses(*expressions_of([column.sql]))
        }

    def traced(self, sql: Sql) -> TracedTime | None:
        """Return how an expression follows from a single part of a span, if it does."""
        name, steps = traced_column(sql)
        time = self._traced_column(name) if name else None
        return time and time._replace(steps=(*time.steps, *steps))

    def _traced_column(self, name: str) -> TracedTime | None:
        if name in self._form.columns:
            return TracedTime(self._form.columns[name].part)
        if name not in self._traces:
            self._traces[name] = None  # a recursive CTE leads back to its own columns
            sources = [(each, self.traced(each.sql)) for each in self._definitions.get(name, ())]
            own = [(each, time) for each, time in sources if time or self.uses(each.sql)]
            if len(own) == 1 and (time := own[0][1]) is not None:
                node, _, side = own[0][0]
                route = (*time.route, (node, side)) if isinstance(node, SetOperation | SharedRead) else time.route
                self._traces[name] = time._replace(route=route, is_late=time.is_late or _depends_on_other_rows(node))
        return self._traces[name]

    def is_neighbor(self, sql: Sql) -> bool:
        """Return whether an expression is the time of an earlier or later span, from `lag` or `lead`."""
        name = traced_column(sql)[0]
        seen = set()
        while name not in seen and len(definitions := self._definitions.get(name, [])) == 1:
            seen.add(name)
            name = traced_column(definitions[0].sql)[0]
        return name in self._neighbors

    def uses(self, *expressions: Sql) -> Use:
        """Return how some expressions depend on the cuts, apart from the predicates that they contain."""
        uses = Use.NONE
        for sql in expressions:
            if sql.columns and id(sql) not in self._predicates:
                uses |= self.own_uses(sql)
        return uses

    def own_uses(self, sql: Sql) -> Use:
        """Return the same as `uses` for an expression that may itself be a predicate."""
        interruption_point()
        if sql.name:
            return self._column_uses(sql.name)
        if isinstance(sql, Exists):
            return Use.NONE
        if isinstance(sql, Subquery):
            return self.uses(*map(ColumnRef, sql.results)) if self.uses(*map(ColumnRef, sql.columns)) else Use.NONE
        if (periods := self._periods.get(sql)) is not None and self.is_plain(periods.source, SpanPart.START):
            return Use.NONE if _divides(self._form.bins, periods) else Use.PERIOD
        if (difference := self._differences.get(id(sql))) is not None:
            later, earlier = difference.later.sql, difference.earlier.sql
            if (self.uses(later), self.uses(earlier)) == (Use.END, Use.START):
                return Use.LENGTH if self.traced(later) and self.traced(earlier) else Use.OVERLAP
            if any(self.traced(own) and self.is_neighbor(other) for own, other in ((later, earlier), (earlier, later))):
                return Use.LENGTH
        return self.uses(*sql.operands)

    def _column_uses(self, name: str) -> Use:
        if name in self._form.columns:
            return {SpanPart.START: Use.START, SpanPart.END: Use.END}.get(self._form.columns[name].part, Use.NONE)
        if name not in self._uses:
            self._uses[name] = Use.NONE
            self._uses[name] = self.uses(*(each.sql for each in self._definitions.get(name, ())))
        return self._uses[name]

    def is_shifted_period(self, sql: Sql) -> bool:
        """Return whether an expression such as `date_trunc('day', time - 6h)` can change within a span."""
        time = self.traced(sql)
        if time is None or time.part is not SpanPart.START or not time.steps or self.uses(sql) is not Use.START:
            return False
        windows = self._form.bins
        samples = [seconds * self._form.per_second for seconds in SAMPLE_TIMES_S]
        steps = [pinned(step.late()) for step in time.steps]
        if windows is None or time_limit(windows) <= 0:
            return changes_within(steps, np.array(samples))
        reach = min(windows.longest * SAMPLE_WINDOWS_MAX, SAMPLE_DAYS * DAY_S * self._form.per_second)
        return any(changes_within(steps, window_edges(windows, start, start + reach)) for start in samples)

    def is_plain(self, sql: Sql, *parts: SpanPart) -> bool:
        """Return whether an expression is a copy of one of these parts of a span."""
        time = self.traced(sql)
        return time is not None and time.part in parts and not time.steps


def _definitions(node: PlanNode) -> Iterable[tuple[str, _Definition]]:
    columns: Mapping[str, Sql] = {}
    match node:
        case Select():
            columns = {name: value.sql for name, value in node.outputs.items()}
        case Compute() | Expand() | SharedRead():
            columns = node.columns
        case Aggregate():
            columns = node.key_sql
        case SetOperation():
            return [
                (name, _Definition(node, value.sql, side))
                for name, sides in node.columns.items()
                for side, value in enumerate(sides)
            ]
    return [(name, _Definition(node, sql)) for name, sql in columns.items()]


def _depends_on_other_rows(node: PlanNode) -> bool:
    """Return whether a node ends a SELECT that has a window function or LIMIT."""
    return isinstance(node, Select) and (node.skips_rows or any(isinstance(each, Window) for each in _clauses(node)))


def _clauses(select: Select) -> Iterator[PlanNode]:
    node = select.input
    while isinstance(node, UnaryNode) and not isinstance(node, Select):
        yield node
        node = node.input


def _divides(windows: Bins | None, periods: Bins) -> bool:
    """Return whether some sample periods start and end where windows do."""
    if windows is None or time_limit(periods) <= 0:
        return False
    periods = periods.simplified()
    times = (seconds * periods.calendar.per_second for seconds in SAMPLE_TIMES_S)
    return all(window_around(windows, edge)[0] == edge for time in times for edge in window_around(periods, time))
