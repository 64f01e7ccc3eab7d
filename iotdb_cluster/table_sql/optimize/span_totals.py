"""The rule that lets a scan of HOLD add up its spans."""

from __future__ import annotations

from iotdb_cluster.table_sql.expressions.calls import SqlAggregate
from iotdb_cluster.table_sql.expressions.nodes import MeanOfState
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql, joined
from iotdb_cluster.table_sql.expressions.types import DOUBLE
from iotdb_cluster.table_sql.plan.held_spans import HeldSpans, SpanColumn, SpanPart, Track
from iotdb_cluster.table_sql.plan.nodes import Aggregate, AggregateStep, TableRead
from iotdb_cluster.table_sql.plan.query import QueryPlan
from iotdb_cluster.table_sql.plan.scans import ScanPlan
from iotdb_cluster.tables.catalog import Category, TableColumn


def total_spans(plan: QueryPlan) -> None:
    """Compute the means of held fields from one row for each device and window, instead of one for each span.

    The scan returns each meter's integral and known time:

        SELECT meter, avg(kw) FROM HOLD(DATA => readings) GROUP BY meter
    """
    for node in plan.top_down():
        if isinstance(node, Aggregate) and isinstance(node.input, TableRead):
            scan = node.input.scan
            if isinstance(scan.form, HeldSpans):
                _total(plan, node, scan, scan.form)


def _total(plan: QueryPlan, node: Aggregate, scan: ScanPlan, form: HeldSpans) -> None:
    windows = form.name_of(SpanPart.WINDOW_START), form.name_of(SpanPart.WINDOW_END)
    keys = joined(node.key_sql.values())
    if keys.is_random or not all(scan.is_label(name) or name in windows for name in keys.columns):
        return
    tracks = {call.column.name: _averaged_track(form, call) for call in node.calls}
    if not tracks or None in tracks.values():
        return

    def total(part: SpanPart, track: Track | None) -> Sql:
        name = plan.names.new()
        form.columns[name] = SpanColumn(part, track)
        scan.columns[name] = TableColumn("", DOUBLE, Category.FIELD)
        return ColumnRef(name)

    for result, track in tracks.items():
        integral = total(SpanPart.INTEGRAL, track)
        seconds = total(SpanPart.KNOWN_SECONDS, track)
        node.columns[result] = Sql("(sum({}) / sum({}))", integral, seconds)
        form.means[result] = MeanOfState(integral, seconds)
    node.step = AggregateStep.MERGE


def _averaged_track(form: HeldSpans, aggregate: SqlAggregate) -> Track | None:
    """Return the track of which an aggregate is the unfiltered mean, if there is one."""
    if not aggregate.function.is_weighted_mean or aggregate.call.filter:
        return None
    column = form.columns.get(aggregate.call.values[0].name)
    return column.track if column is not None and column.part is SpanPart.VALUE else None
