"""Finds the parts of a bound plan that get the spans of a HOLD as their rows, and what they compute from them."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property

from iotdb_cluster.table_sql.bind.hold.span_times import SpanTimes, Use
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.bind.warnings.lineage import Lineage
from iotdb_cluster.table_sql.expressions.tree import Sql, joined
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.held_spans import HeldSpans, Method, SpanPart
from iotdb_cluster.table_sql.plan.nodes import Aggregate, PlanNode, Select, SharedRead, TableRead, With


class SpanReaders:
    """The `nodes` that read the spans of one scan. The `sources` return them, and the `conditions` reach the scan.

    `groupings` are the aggregations among those nodes, and `calls` the aggregates of values of the spans, as written.
    """

    def __init__(
        self, workspace: Workspace, bottom_up: Sequence[PlanNode], form: HeldSpans, conditions: Sequence[Condition]
    ) -> None:
        self.plan_nodes = bottom_up
        self.form = form
        self.conditions = conditions
        self.times = SpanTimes(workspace, bottom_up, form)
        self.origins = Lineage(bottom_up).origins
        self.sources = self._sources()
        self.nodes = [node for node in bottom_up if not self.sources.isdisjoint(node.inputs())]
        self.groupings = [node for node in self.nodes if isinstance(node, Aggregate)]
        self.calls = [
            (function, call) for function, call in workspace.warnings.span_calls if self.reads(call.sql[0], *SpanPart)
        ]

    def _sources(self) -> set[PlanNode]:
        """Return the nodes that have a row for each span. Grouping by the time keeps those rows apart."""
        shared = {node.name: node.left for node in self.plan_nodes if isinstance(node, With)}
        sources: set[PlanNode] = set()
        for node in self.plan_nodes:
            inputs = node.inputs()
            match node:
                case TableRead() if node.scan.form is self.form:
                    sources.add(node)
                case Aggregate() | Select(is_distinct=True):
                    keys = node.keys if isinstance(node, Aggregate) else node.outputs
                    if not any(self.times.is_plain(key.sql, SpanPart.START, SpanPart.END) for key in keys.values()):
                        inputs = ()
                case With():
                    inputs = (node.right,)
                case SharedRead() if node.name in shared:
                    inputs = (shared[node.name],)
            if not sources.isdisjoint(inputs):
                sources.add(node)
        return sources

    def reads(self, sql: Sql, *parts: SpanPart) -> bool:
        """Return whether an expression is computed from any of these parts of the scan's spans."""
        columns = self.form.columns
        return any(columns[name].part in parts for name in self.origins(sql) & columns.keys())

    @property
    def is_aggregated(self) -> bool:
        return bool(self.groupings or self.calls)

    @cached_property
    def aggregated_values(self) -> Sql:
        """A list of the arguments of the aggregates that group spans."""
        return joined(value for node in self.groupings for each in node.calls for value in each.call.values)

    @cached_property
    def needs_exact_spans(self) -> bool:
        """Whether a result depends on all of a span: on its length, or on the course of an interpolated field."""
        windowed = [(function, call) for function, call in self.calls if call.over]
        values = joined([self.aggregated_values, *(call.sql[0] for _, call in windowed)])
        if self.reads(values, SpanPart.SECONDS, SpanPart.SHARE) or Use.LENGTH in self.times.uses(values):
            return True
        if any(function.name == "avg" for function, _ in windowed):
            return True
        evaluated = [sql for node in self.nodes for sql in node.expressions()]
        lines = (track for track in self.form.tracks if track.method is Method.LINEAR)
        means = {self.form.name_of(SpanPart.VALUE, track) for track in lines}
        return not means.isdisjoint(joined([*evaluated, *(call.sql[0] for _, call in self.calls)]).columns)
