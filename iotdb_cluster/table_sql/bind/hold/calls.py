"""Adapts calls to the spans of HOLD, whose lengths differ, and within which an interpolated value changes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from enum import StrEnum

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.bind.warnings.notes import ReadingTest
from iotdb_cluster.table_sql.expressions.calls import SqlAggregate, SqlAggregateFunction, SqlCall
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql, joined
from iotdb_cluster.table_sql.expressions.types import BOOLEAN, DOUBLE, INT16, is_numeric
from iotdb_cluster.table_sql.expressions.values import SqlValue, column_value, computed_value
from iotdb_cluster.table_sql.functions.aggregates.readings import (
    is_impossible_step,
    plain_growth,
    tolerant_growth,
    unless_negative,
)
from iotdb_cluster.table_sql.functions.aggregates.sums import WEIGHTED_MEAN
from iotdb_cluster.table_sql.plan.held_spans import HeldSpans, Method, SpanColumn, SpanPart, Track
from iotdb_cluster.table_sql.plan.scans import ScanPlan
from iotdb_cluster.tables.catalog import Category, TableColumn
from iotdb_cluster.tables.errors import semantic_error

_LOST_GROWTH = (
    "counter_diff over HOLD would leave out the growth between readings that are more than MAX_AGE apart: omit "
    "MAX_AGE, or in a materialized view use counter_diff without HOLD. To accept that loss, add strict => false"
)


class Weight(StrEnum):
    """The entries of `Workspace.span_weights` that name no column."""

    INCLUDED = "included"  # the value already grows with the length of its span
    LOST = "lost"  # no column has that length


def span_column(
    workspace: Workspace, scan: ScanPlan, form: HeldSpans, contents: SpanColumn, kind: ClientType
) -> SqlValue:
    """Return the column of a scan that has these contents, after adding it if necessary."""
    if not (name := form.name_of(*contents)):
        name = workspace.names.new()
        form.columns[name] = contents
        scan.columns[name] = TableColumn("", kind, Category.FIELD)
        workspace.device_keys[name] = workspace.device_keys[scan.time]
    return column_value(name, kind)


def weight_of(workspace: Workspace, sql: Sql) -> str | None:
    """Return the column with the seconds for which an expression's value lasts, a `Weight`, or None without HOLD."""
    return _common_weight(workspace.span_weights, sql)


def _common_weight(by_column: Mapping[str, str], sql: Sql) -> str | None:
    weights = {by_column[name] for name in sql.columns if name in by_column}
    if Weight.INCLUDED in weights:
        return Weight.INCLUDED
    return Weight.LOST if len(weights) > 1 else next(iter(weights), None)


def length_of_single_span(workspace: Workspace, keys: Sequence[SqlValue]) -> SqlValue | None:
    """Return the column `seconds` of a HOLD if some keys include its time and tags, and so identify one span."""
    names = {key.name for key in keys}
    for scan in workspace.scans:
        if isinstance(form := scan.form, HeldSpans) and names >= {scan.time, *workspace.device_keys[scan.time]}:
            return column_value(form.name_of(SpanPart.SECONDS), DOUBLE)
    return None


def export_group_weights(
    workspace: Workspace, outputs: dict[str, SqlValue], length: SqlValue, aggregates: Iterable[SqlAggregate]
) -> None:
    """Add the `length` of a span to the outputs of a subquery whose groups or distinct rows are single spans.

    Only `avg` uses it. To other functions, such as `time_weighted_avg`, these rows are readings.
    """
    arguments = {each.column.name: each.call.sql[0] for each in aggregates}
    copy = workspace.names.new()
    for name, value in outputs.items():
        if (weight := weight_of(workspace, value.sql.with_columns(arguments))) in (length.name, Weight.INCLUDED):
            workspace.group_weights[name] = copy if weight == length.name else Weight.INCLUDED
    outputs[copy] = length


def export_weights(workspace: Workspace, outputs: dict[str, SqlValue]) -> None:
    """Add the lengths of the spans to the outputs of a subquery, so that a mean over it is weighted too."""
    copies: dict[str, str] = {weight: weight for weight in Weight}
    for name, value in list(outputs.items()):
        if (weight := weight_of(workspace, value.sql)) is not None:
            if weight not in copies:
                copies[weight] = workspace.names.new()
                outputs[copies[weight]] = column_value(weight, DOUBLE)
            workspace.span_weights[name] = copies[weight]


def record_unweighted_copy(workspace: Workspace, originals: Sequence[SqlValue], copy: SqlValue) -> None:
    """Note that a column repeats values without the lengths of their spans."""
    if (weight := weight_of(workspace, joined(originals))) is not None:
        workspace.span_weights[copy.name] = Weight.INCLUDED if weight == Weight.INCLUDED else Weight.LOST


def aggregate_over_spans(
    workspace: Workspace, function: SqlAggregateFunction, call: SqlCall
) -> tuple[SqlAggregateFunction, SqlCall]:
    """Return the aggregate that gives a call its meaning over time, if it reads spans. Raises CallerError."""
    if not workspace.span_weights or not call.values:
        return function, call
    value, *others = call.values
    weight = weight_of(workspace, value.sql)
    if weight is not None:
        workspace.warnings.span_calls.append((function, call))
    elif function.name == "avg" and (of_group := _common_weight(workspace.group_weights, value.sql)) != Weight.LOST:
        weight = of_group
    if weight is None or weight == Weight.INCLUDED:
        return function, call
    if function.is_per_device:
        raise semantic_error(
            f"{function.name} compares readings, but HOLD returns spans: use avg(x) for the mean over time, and "
            "sum(counter_diff(x)) for the growth of a counter"
        )

    if function.name == "avg" and not (call.distinct or others):
        if weight == Weight.LOST:
            raise semantic_error(
                "avg cannot tell how long these values of HOLD last: select seconds too, and write "
                "sum(x * seconds) / sum(seconds) FILTER (WHERE x IS NOT NULL)"
            )
        number = workspace.rules.cast(value, DOUBLE) if is_numeric(value.type) or value.type is INT16 else value
        return WEIGHTED_MEAN, replace(call, values=[number, column_value(weight, DOUBLE)])

    # An interpolated field is its span's mean, whereas these aggregates ask for values that it has reached.
    start, end = (_at_end(workspace, value, part) for part in (SpanPart.START_VALUE, SpanPart.END_VALUE))
    if function.is_extreme and start is not value:
        extreme = Sql("{}({}, {})", "least" if function.extreme == "min" else "greatest", start, end)
        return function, replace(call, values=[computed_value(extreme, value.type), *others])
    return function, replace(call, values=[{"first": start, "last": end}.get(function.name, value), *others])


def _at_end(workspace: Workspace, value: SqlValue, part: SpanPart) -> SqlValue:
    """Return an expression with its interpolated fields taken at one end of the span."""
    ends = {}
    for name in value.sql.columns:
        if (held := _held_field(workspace, name)) is not None:
            _, form, track = held
            if track.method is Method.LINEAR:
                ends[name] = ColumnRef(form.name_of(part, track))
    return SqlValue(value.sql.with_columns(ends), value.type) if ends else value


def _held_field(workspace: Workspace, name: str) -> tuple[ScanPlan, HeldSpans, Track] | None:
    for scan in workspace.scans:
        if isinstance(form := scan.form, HeldSpans) and name in form.columns:
            part, track = form.columns[name]
            if part is SpanPart.VALUE and track is not None:
                return scan, form, track
    return None


def growth_in_span(workspace: Workspace, call: SqlCall) -> SqlValue:
    """Return a span's share of a counter's step from one reading to the next. Raises CallerError."""
    counter, time, *options = call.values
    held = _held_field(workspace, counter.name)
    if held is None or not held[0].is_time(time.name):
        raise semantic_error(
            "over HOLD, counter_diff takes a field, and belongs in the SELECT that has HOLD in its FROM: compute with "
            "its result instead, as in sum(counter_diff(wh)) / 1000"
        )
    scan, form, (field, *_) = held
    if call.is_strict and form.max_age is not None:
        raise semantic_error(_LOST_GROWTH)
    kind = scan.table.by_name[field].type
    track = Track(field, Method.COUNTER, only_positive=bool(options))
    earlier, later = (
        span_column(workspace, scan, form, SpanColumn(part, track), kind)
        for part in (SpanPart.EARLIER_READING, SpanPart.LATER_READING)
    )
    share = span_column(workspace, scan, form, SpanColumn(SpanPart.SHARE, track), DOUBLE)
    workspace.span_weights[share.name] = Weight.INCLUDED

    # All spans of a step must judge it alike.
    options = [SqlValue(option.sql.with_columns({counter.name: later.sql}), option.type) for option in options]
    if not form.columns.keys().isdisjoint(set(joined(options).columns) - {later.name}):
        raise semantic_error("over HOLD, the options of counter_diff can read tags, attributes and the counter itself")
    call = replace(call, values=[later, time, *options])
    if options:  # the track has no negative readings
        growth = Sql("{} * {}", tolerant_growth(call, later.sql, earlier.sql), share)
        skipped = span_column(workspace, scan, form, SpanColumn(SpanPart.AT_NEGATIVE, track), BOOLEAN)
        growth = unless_negative(call, skipped.sql, growth)
    else:
        last_positive = SpanColumn(SpanPart.EARLIER_READING, track._replace(only_positive=True))
        level = span_column(workspace, scan, form, last_positive, kind).sql if call.is_strict else None
        growth = Sql("{} * {}", plain_growth(call, later.sql, earlier.sql, level), share)
    workspace.warnings.impossible_readings.setdefault(share.name, []).append(
        ReadingTest(is_impossible_step(growth), call)
    )
    return computed_value(growth, DOUBLE)
