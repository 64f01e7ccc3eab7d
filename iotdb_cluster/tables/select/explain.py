"""EXPLAIN: what the data groups do for each mention of a table, and what is left for the coordinator."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.query.requests import Needs
from iotdb_cluster.tables.select.dialect import written
from iotdb_cluster.tables.select.errors import shortened
from iotdb_cluster.tables.select.inputs import OpenInput
from iotdb_cluster.tables.select.plans import Partials, ScanPlan
from iotdb_cluster.tables.select.translator import Translation

_PARTS = {Needs.SUM: "sum", Needs.EXTREMES: "min, max", Needs.ENDS: "first, last"}


def explanation(query: Translation, inputs: Mapping[str, OpenInput], precision: str, rows: int | None) -> Iterator[str]:
    """Yield the lines of the plan. `rows` is the size of the result, if the query was run."""
    yield "Columns: " + ", ".join(f"{name} {kind.name}" for name, kind in query.columns)
    yield "Coordinator: " + (", ".join(query.operations) or "filter and project")
    for scan in query.scans:
        yield f"Scan {scan.table.full_name}"
        yield from (f"  {line}" for line in _scan_lines(scan, query, precision))
        if not scan.table.is_system:
            yield f"  Devices selected: {inputs[scan.name].devices}"
        if rows is not None:
            yield f"  Rows read: {inputs[scan.name].rows}"
    if rows is not None:
        yield f"Rows: {rows}"


def _scan_lines(scan: ScanPlan, query: Translation, precision: str) -> Iterator[str]:
    if scan.partials is None:
        yield "Pushed columns: " + (", ".join(column.name for column in scan.columns.values()) or "none")
    bounds = [f"time >= {scan.low}"] * (scan.low > INT64_MIN) + [f"time <= {scan.high}"] * (scan.high < INT64_MAX)
    if bounds:
        yield "Pushed time range: " + " AND ".join(bounds)
    tests = [shortened(f"{label} IN ({', '.join(map(repr, sorted(texts)))})") for label, texts in scan.choices.items()]
    tests += [f"({query.statement.restore(written(test.node))})" for test in scan.device_tests]
    if tests:
        yield "Pushed device filter: " + " AND ".join(tests)
    if scan.bounds:
        yield "Pushed value ranges: " + ", ".join(f"{name} [{a:g}, {b:g}]" for name, (a, b) in scan.bounds.items())
    if scan.rows_each:
        yield f"Pushed limit: {'first' if scan.rows_each > 0 else 'last'} {abs(scan.rows_each)} rows of each device"
    if scan.partials is not None:
        yield _aggregates(scan.partials, precision)


def _aggregates(partials: Partials, precision: str) -> str:
    if partials.latest:
        return "Pushed latest values: " + ", ".join(("time", *partials.fields))
    fields = [
        f"{name} ({', '.join(('count', *(part for need, part in _PARTS.items() if need & needs)))})"
        for name, needs in partials.fields.items()
    ]
    bins = partials.bins
    window = "" if bins is None else f" and {f'{bins.months}mo' if bins.months else f'{bins.width}{precision}'} window"
    return f"Pushed aggregates per device{window}: " + ", ".join(("rows", *fields))
