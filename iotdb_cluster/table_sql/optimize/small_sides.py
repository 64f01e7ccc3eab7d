"""The rule that evaluates a subquery or the small side of a join first, to narrow a large scan."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice, product
from typing import NamedTuple

from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.table_sql.expressions.nodes import Exists
from iotdb_cluster.table_sql.expressions.operators import MIRRORED
from iotdb_cluster.table_sql.expressions.types import INSTANTS, STRING_TYPES, TIMESTAMP
from iotdb_cluster.table_sql.expressions.values import SqlValue, column_value
from iotdb_cluster.table_sql.optimize.probe_sources import is_repeatable, queries_for, row_source, scans_of, standalone
from iotdb_cluster.table_sql.optimize.states import required_field
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.nodes import Aggregate, AsofJoin, Filter, Join, PlanNode, Select, TableRead
from iotdb_cluster.table_sql.plan.passages import passages, scanned_columns, tested_inputs
from iotdb_cluster.table_sql.plan.query import PROBED, PROBED_END, Lookup, Probe, QueryPlan, WindowEnd
from iotdb_cluster.table_sql.plan.scans import AllRows, LatestValues, Reduction, ScanPlan, WindowStates
from iotdb_cluster.table_sql.plan.subqueries import Subquery, subqueries_in
from iotdb_cluster.tables.catalog import Category

# Comparisons that are considered in one query; each takes a walk over the plan, and may add probes.
PROBES_MAX = tunable(32, tests=(1,))


class _Comparison(NamedTuple):
    """A comparison without which a row of `tested` does not matter. One of the `sources` has the columns of `value`.

    Comparisons with equal `tested` and `sources` must hold for the same row of that source.
    """

    tested: PlanNode
    column: str
    symbol: str
    value: SqlValue
    sources: tuple[PlanNode, ...]
    is_subquery: bool = False  # the only source is a subquery of the condition, or a part of one
    is_asof: bool = False  # of each device, only the nearest row can match
    conditions: Sequence[Condition] = ()  # which that row of the source must satisfy too
    is_quantified: bool = False  # another ANY over the same subquery may hold for another row

    def shares_row_with(self, other: _Comparison) -> bool:
        return (self.tested, self.sources) == (other.tested, other.sources)


def probe_small_sides(plan: QueryPlan) -> None:
    """Bound the times and devices of each scan by the values with which they are compared, where those come first.

    The alarms are read first, and then only the readings of their meters:

        SELECT kw FROM readings WHERE meter IN (SELECT meter FROM alarms WHERE code > 1)
    """
    reached = (
        (comparison, scan, name)
        for comparison in _comparisons(plan)
        for scan, name in scanned_columns(comparison.tested, comparison.column)
    )
    candidates = [candidate for candidate in islice(reached, PROBES_MAX) if not candidate[0].value.sql.is_fixed]
    labels = [
        (each, scan, name)
        for each, scan, name in candidates
        if scan.is_label(name) and each.symbol == "=" and each.value.type in STRING_TYPES
    ]
    for comparison, scan, name in labels:
        _add_probe(plan, comparison, scan, name)
    times = [
        (each, scan, name) for each, scan, name in candidates if scan.is_time(name) and each.value.type in INSTANTS
    ]
    for scan in dict.fromkeys(scan for _, scan, _ in times):
        bounds = [each for each, target, _ in times if target is scan]
        _probe_times(plan, scan, bounds, [(each, name) for each, target, name in labels if target is scan])


def _probe_times(
    plan: QueryPlan, scan: ScanPlan, bounds: Sequence[_Comparison], labels: Sequence[tuple[_Comparison, str]]
) -> None:
    """Plan the probes for the comparisons of a scan's time: lookups, or else windows, or else plain bounds."""

    def keys_of(bound: _Comparison) -> list[tuple[str, SqlValue]]:
        return [(scan.columns[name].name, each.value) for each, name in labels if each.shares_row_with(bound)]

    lookups = [_lookup_of(plan, each, scan) for each in bounds]
    paired: tuple[_Comparison, ...] = ()
    for start, end in () if any(lookups) or not isinstance(scan.form, AllRows) else _windows(bounds):
        if _add_probe(plan, start, scan, scan.time, keys=keys_of(start), end=end):
            paired = start, end
            break
    for comparison, lookup in zip(bounds, lookups, strict=True):
        if lookup is not None and (keys := keys_of(comparison)):
            _add_probe(plan, comparison, scan, scan.time, lookup, keys)
        if not any(comparison is each for each in paired):
            _add_probe(plan, comparison, scan, scan.time, lookup)


def _windows(bounds: Sequence[_Comparison]) -> Iterator[tuple[_Comparison, _Comparison]]:
    """Yield the pairs of a lower and an upper bound that come from the same row."""
    varying = [each for each in bounds if each.value.sql.columns and not each.is_quantified]
    for start, end in product(varying, repeat=2):
        if start.symbol[0] == ">" and end.symbol[0] == "<" and start.shares_row_with(end):
            yield start, end


def _comparisons(plan: QueryPlan) -> Iterator[_Comparison]:
    holders = plan.subquery_holders()
    # Each node comes with the relations whose columns it may read as those of enclosing queries.
    pending: list[tuple[PlanNode, tuple[PlanNode, ...]]] = [(plan.root, ())]
    later_conditions: dict[PlanNode, Sequence[Condition]] = {}
    seen = set()
    while pending:
        node, outer = pending.pop()
        inputs = node.inputs()
        conditions = [*later_conditions.get(node, ()), *(node.conditions if isinstance(node, Filter) else ())]
        if isinstance(node, Filter | Join):
            later_conditions |= {passage.input: conditions for passage in passages(node)}
        for tested, condition in tested_inputs(node):
            for comparison in _implied_by(condition, tested, (*inputs, *outer)):
                yield comparison._replace(conditions=conditions)
        if isinstance(node, AsofJoin):
            yield from _asof_comparisons(node)
        for index, source in enumerate(inputs):
            pending.append((source, (*inputs[:index], *outer) if isinstance(node, Join) else outer))
        for root in (subquery.root for subquery in plan.subqueries.of(node)):
            if root not in seen:
                seen.add(root)
                pending.append((root, (*inputs, *outer) if root in holders else ()))


def _implied_by(condition: Condition, tested: PlanNode, relations: tuple[PlanNode, ...]) -> Iterator[_Comparison]:
    for each in condition.facts.comparisons:
        roots = tuple(subquery.root for subquery in subqueries_in(each.rows))
        yield _Comparison(
            tested, each.column, each.symbol, each.other, roots or relations, bool(roots), is_quantified=bool(roots)
        )
        if isinstance(each.other.sql, Subquery) and each.other.sql.columns and not each.other.sql.renamings:
            yield from _with_chosen_time(tested, each.column, each.symbol, each.other.sql)
    for subquery in subqueries_in(condition.sql.operand) if isinstance(condition.sql, Exists) else ():
        if isinstance(root := subquery.root, Select) and isinstance(root.input, Filter) and not subquery.renamings:
            yield from _correlations(tested, subquery, root.input)


def _correlations(tested: PlanNode, subquery: Subquery, rows: Filter) -> Iterator[_Comparison]:
    """Yield the comparisons that an outer row must satisfy for a subquery's filter to have any rows."""
    for condition in rows.conditions:
        for each in condition.facts.comparisons:
            if each.column in subquery.columns and not each.rows:
                yield _Comparison(tested, each.column, each.symbol, each.other, (rows.input,), is_subquery=True)


def _with_chosen_time(tested: PlanNode, column: str, symbol: str, subquery: Subquery) -> Iterator[_Comparison]:
    """Yield the comparisons that follow from one with a correlated subquery, if that chooses one of a scan's times."""
    if not isinstance(root := subquery.root, Select):
        return
    rows = root.input
    name = root.outputs[subquery.results[0]].name
    if isinstance(rows, Aggregate):
        extremes = [call for call in rows.calls if call.column.name == name and call.function.is_extreme]
        name = extremes[0].call.values[0].name if extremes else ""
        rows = rows.input
    if not isinstance(rows, Filter) or (read := row_source(rows)) is None or not read.scan.is_time(name):
        return
    # Other partial aggregates lack the time of each row.
    form = read.scan.form
    if not _aggregates(read.scan) and not (isinstance(form, LatestValues) and len(form.ends) > 1):
        yield _Comparison(tested, column, symbol, column_value(name, TIMESTAMP), (rows.input,), is_subquery=True)
        yield from _correlations(tested, subquery, rows)


def _asof_comparisons(node: AsofJoin) -> Iterator[_Comparison]:
    # Each device's nearest row is a candidate only if nothing but the device decides whether a row matches.
    scan = node.right.scan if isinstance(node.right, TableRead) else None
    by_device = scan is not None and all(
        each.symbol != "=" or scan.is_label(each.right.name) for each in node.comparisons
    )
    for left, symbol, right, column in node.comparisons:
        if node.versions is not None and node.versions.is_time(column or right.name) and symbol[0] != ">":
            continue  # the earlier rows fill the nulls of the matching one
        is_asof = symbol != "=" and by_device and node.versions is None
        yield _Comparison(node.right, column or right.name, MIRRORED[symbol], left, (node.left,), is_asof=is_asof)


def _lookup_of(plan: QueryPlan, comparison: _Comparison, scan: ScanPlan) -> Lookup | None:
    """Return the lookups that find all rows that a comparison of times needs, if any do."""
    is_precise = comparison.value.type is TIMESTAMP or plan.calendar.precision != "ns"
    if comparison.symbol == "=":
        lookup = Lookup() if is_precise else None
    else:
        lookup = Lookup() if comparison.is_asof else plan.lookups.get((scan, comparison.symbol[0] == "<"))
    if lookup is None or not isinstance(scan.form, AllRows):
        return None
    field = required_field(scan) if scan.filters else lookup.field
    if field == "":
        return lookup
    # The states of one field do not have the other values of its row, nor any earlier ones.
    read = {name for name in plan.used_columns() if scan.category_of(name) is Category.FIELD}
    return Lookup(1, field) if field and read == {field} and lookup.rows == 1 else None


def _add_probe(
    plan: QueryPlan,
    comparison: _Comparison,
    scan: ScanPlan,
    name: str,
    lookup: Lookup | None = None,
    keys: Sequence[tuple[str, SqlValue]] = (),
    end: _Comparison | None = None,
) -> bool:
    """Plan a probe, and return whether some relation can supply its values."""
    value = comparison.value
    values = {PROBED: value} | ({PROBED_END: end.value} if end else {})
    values |= {f"{PROBED}{index}": key for index, (_, key) in enumerate(keys)}
    # Without its windows, the first request of the scan would cover the whole history.
    lists_windows = end is not None or (lookup is not None and lookup.rows > 1)
    for select in queries_for(values, comparison.sources):
        if isinstance(source := select.input, Select):  # conditions may not have reached its scans
            select.input = Filter(source, [each for each in comparison.conditions if _tests_only(each, source)])
        if (query := standalone(plan, select)) is None:
            continue
        inputs = scans_of(plan, query)
        nodes = list(plan.subqueries.walk(query))
        if scan.name not in inputs and all(map(is_repeatable, nodes)):
            is_costlier = _is_costlier(scan, [node.scan for node in nodes if isinstance(node, TableRead)])
            probe = Probe(
                scan.name,
                scan.columns[name].name,
                comparison.symbol,
                value.type,
                inputs,
                is_awaited=comparison.is_subquery
                or not value.sql.columns
                or not inputs
                or is_costlier
                or lists_windows,
                lookup=lookup,
                end=end and WindowEnd(end.symbol, end.value.type),
                keys=tuple(label for label, _ in keys),
            )
            plan.probes[probe] = query
            return True
    return False


def _tests_only(condition: Condition, rows: Select) -> bool:
    return condition.sql.reads_only(rows.outputs) and not condition.sql.is_random


def _is_costlier(scan: ScanPlan, sources: Sequence[ScanPlan]) -> bool:
    """Return whether a scan should wait for others, because it has done all its work before its size is known."""
    is_selective = any(source.filters or source.device_tests for source in sources)
    if any(map(_aggregates, sources)):
        return _aggregates(scan) and is_selective and not scan.filters
    return _aggregates(scan) or (isinstance(scan.form, LatestValues) and is_selective)


def _aggregates(scan: ScanPlan) -> bool:
    return isinstance(scan.form, Reduction | WindowStates)
