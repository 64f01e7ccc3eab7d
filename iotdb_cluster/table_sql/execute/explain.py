"""Renders EXPLAIN: the coordinator's tree of operators, and the work pushed into each of its scans."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import assert_never

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.text_patterns import ANY_TEXT
from iotdb_cluster.query.explain import counter_lines
from iotdb_cluster.query.requests import Needs
from iotdb_cluster.table_sql.errors import shorten
from iotdb_cluster.table_sql.execute.inputs import OpenInput
from iotdb_cluster.table_sql.expressions.temporal.bins import Bins
from iotdb_cluster.table_sql.expressions.variables import pinned
from iotdb_cluster.table_sql.parse.parser import statement_of, to_sql
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.held_spans import HeldSpans
from iotdb_cluster.table_sql.plan.scans import (
    AllRows,
    AnyRows,
    EndRows,
    LatestValues,
    LimitedRows,
    NearestRows,
    Reduction,
    RowsWithNeighbors,
    ScanForm,
    ScanPlan,
    StateColumns,
    SystemRows,
    TimeLimit,
    TopRows,
    WindowStates,
)
from iotdb_cluster.table_sql.planner import Translation
from iotdb_cluster.tables.catalog import Category
from iotdb_cluster.tables.scans.interface import ListForm
from iotdb_cluster.tables.scans.neighbors import reach

_PARTS = {Needs.SUM: "sum", Needs.EXTREMES: "min, max", Needs.ENDS: "first, last"}


def explanation(
    query: Translation,
    inputs: Mapping[str, OpenInput],
    precision: str,
    rows: int | None,
    counters: Counter[str],
    fallbacks: Iterable[str],
) -> Iterator[str]:
    """Yield the lines of the plan. `rows` is the size of the result, if the query was run."""
    yield "Columns: " + ", ".join(f"{name} {kind.name}" for name, kind in query.columns)
    yield "Coordinator: " + (", ".join(query.operations) or "filter and project")
    yield from query.outline
    for scan in (opened.plan for opened in inputs.values()):
        yield f"Scan {scan.table.full_name}"
        yield from (f"  {line}" for line in _scan_lines(scan, query, precision))
        if probed := dict.fromkeys(probe.column for probe in query.probes if probe.target == scan.name):
            yield f"  Narrowed while running: {', '.join(probed)}"
        if not isinstance(scan.form, SystemRows):
            yield f"  Devices selected: {_device_count(inputs[scan.name])}"
        if rows is not None:
            yield f"  Rows read: {inputs[scan.name].rows}"
        if inputs[scan.name].device_batches:
            yield f"  Batches of devices: {inputs[scan.name].device_batches}"
    if rows is not None:
        yield from (f"Fallback: {reason}" for reason in fallbacks)
        yield from counter_lines(counters)
        yield f"Rows: {rows}"


def _device_count(opened: OpenInput) -> str:
    if opened.list_form is ListForm.MERGED:
        return "all, without listing them"
    return f"the first {opened.devices}" if opened.list_form is ListForm.SAMPLE else str(opened.devices)


def _spelled(conditions: Iterable[Condition], query: Translation) -> list[str]:
    nodes = (each.node for each in conditions if each.node is not None)
    return [f"({statement_of(node, query.statement).restore(to_sql(node))})" for node in nodes]


def _scan_lines(scan: ScanPlan, query: Translation, precision: str) -> Iterator[str]:
    if not isinstance(scan.form, HeldSpans | Reduction | StateColumns):
        names = dict.fromkeys(column.name for column in scan.columns.values() if column.name)
        yield "Pushed columns: " + (", ".join(names) or "none")
    bounds = [f"time >= {scan.low}"] * (scan.low > INT64_MIN) + [f"time <= {scan.high}"] * (scan.high < INT64_MAX)
    if bounds:
        yield "Pushed time range: " + " AND ".join(bounds)
    if len(scan.spans) > 1:
        yield f"Pushed time spans: {len(scan.spans)} within that range"
    if scan.events is not None:
        count, end = len(scan.events.spans), scan.events.end
        rows = "" if end is None else f"{'last' if end.newest else 'first'} {end.rows} rows at "
        yield f"Pushed lookups: {rows}{count} {'time windows' if end is None else 'times'}"
    tests = [
        shorten(f"{label} IN ({', '.join(map(repr, sorted(strings)))})") for label, strings in scan.choices.items()
    ]
    tests += _spelled((test.condition for test in scan.device_tests), query)
    if tests:
        yield "Pushed device filter: " + " AND ".join(tests)
    if scan.neighbors is not None:
        if scan.neighbors.filters:
            yield "Pushed row filter: " + " AND ".join(_spelled(scan.neighbors.filters, query))
        before, after = reach(scan.neighbors.columns)
        yield f"Pushed window{_by(scan.neighbors.partition)}: {before} preceding, {after} following"
    if scan.filters:
        yield "Pushed row filter: " + " AND ".join(_spelled(scan.filters, query))
    if scan.fragment is not None and scan.fragment.bounds:
        ranges = ("{} [{:g}, {:g}]".format(name, *pinned(span)) for name, span in scan.bounds.items())
        yield "Pushed value ranges: " + ", ".join(ranges)
    texts = [shorten(f"{name} {patterns}") for name, patterns in scan.patterns.items() if patterns != ANY_TEXT]
    if scan.fragment is not None and scan.fragment.patterns and texts:
        yield "Pushed text patterns: " + ", ".join(texts)
    yield from _form_lines(scan, scan.form, precision)


def _form_lines(scan: ScanPlan, form: ScanForm, precision: str) -> Iterator[str]:
    labels = [column.name for column in scan.columns.values() if column.category in (Category.TAG, Category.ATTRIBUTE)]
    match form:
        case SystemRows() | AllRows() | RowsWithNeighbors():
            pass
        case HeldSpans():
            window = [] if form.bins is None else [f"{_width(form.bins, precision)} window"]
            tracks = ", ".join(f"{track.field} ({track.method.name.lower()})" for track in form.tracks)
            yield f"{'Totals of spans' if form.means else 'Spans'}{_by(window)}: {tracks or 'no fields'}"
        case AnyRows():
            yield _device_limit(form.rows, newest=False)
        case EndRows():
            yield _device_limit(form.rows, newest=form.newest)
            if form.order is not None:
                yield f"Pushed early stop: after {form.rows} rows in the order of {form.order.label}"
        case LimitedRows(limit):
            if form.limits_devices:
                yield _device_limit(limit.rows, newest=limit.newest)
            yield from _early_stop(limit)
        case TopRows():
            yield f"Pushed limit: top {form.rows} rows"
        case NearestRows():
            if form.are_all:
                yield f"Pushed lookups: {'last' if form.newest else 'first'} rows at {len(form.times)} times"
            yield from _form_lines(scan, form.fallback, precision)
        case Reduction():
            inputs = scan.fragment.inputs if scan.fragment else {}
            keys = [inputs[key.name].name if key.name else "an expression" for key in form.keys]
            columns = ", ".join(column.name for column in inputs.values()) or "rows"
            yield from _early_stop(scan.limit)
            yield f"Pushed aggregates{_by([*labels, *keys])}: expressions over {columns}"
        case LatestValues():
            ends = " and ".join("latest" if end == "last" else "earliest" for end in form.ends)
            yield f"Pushed {ends} values: " + ", ".join(("time", *form.fields))
        case WindowStates():
            yield from _early_stop(form.limit)
            yield _aggregates(form, labels, precision)
        case _:
            assert_never(form)


def _device_limit(rows: int, *, newest: bool) -> str:
    return f"Pushed limit: {'last' if newest else 'first'} {rows} rows of each device"


def _early_stop(limit: TimeLimit | None) -> Iterator[str]:
    if limit is not None:
        counted = "rows" if limit.bins is None else "groups"
        yield f"Pushed early stop: after the {'newest' if limit.newest else 'oldest'} {limit.rows} {counted}"


def _by(keys: list[str]) -> str:
    return f" by {', '.join(keys)}" if keys else ""


def _aggregates(states: WindowStates, labels: list[str], precision: str) -> str:
    fields = [
        f"{name} ({', '.join(('count', *(part for need, part in _PARTS.items() if need & needs)))})"
        for name, needs in states.fields.items()
    ]
    bins = states.bins
    window = [] if bins is None else [f"{_width(bins, precision)} window"]
    return f"Pushed aggregates{_by([*labels, *window])}: " + ", ".join(("rows", *fields))


def _width(bins: Bins, precision: str) -> str:
    return f"{bins.months}mo" if bins.months else f"{bins.longest}{precision}{' local' * (not bins.width)}"
