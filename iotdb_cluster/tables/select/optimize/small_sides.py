"""The rule that evaluates a subquery or the small side of a join first, to narrow a large scan."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from iotdb_cluster.tables.select.expressions.operators import MIRRORED
from iotdb_cluster.tables.select.expressions.types import INSTANTS, INT64, STRING_TYPES
from iotdb_cluster.tables.select.expressions.values import SqlValue
from iotdb_cluster.tables.select.plan.nodes import (
    Aggregate,
    AsofJoin,
    Compute,
    Filter,
    Join,
    PlanNode,
    Recursion,
    Select,
    SharedRead,
    SingleRow,
    TableRead,
    Window,
    defined_columns,
    subtree,
)
from iotdb_cluster.tables.select.plan.passages import passages, scanned_columns, tested_inputs
from iotdb_cluster.tables.select.plan.probes import PROBED, Probe
from iotdb_cluster.tables.select.plan.query import QueryPlan
from iotdb_cluster.tables.select.plan.scans import ScanPlan
from iotdb_cluster.tables.select.plan.subqueries import subqueries_in

PROBES_MAX = 32  # that are considered in one query; each takes a walk over the plan, and may add a small query


def probe_small_sides(plan: QueryPlan) -> None:
    """Bound the times and devices of each scan by the values with which they are compared, where those come first."""
    candidates = (
        (comparison, scan, name)
        for comparison in _comparisons(plan)
        for scan, name in scanned_columns(comparison.tested, comparison.column)
    )
    for comparison, scan, name in islice(candidates, PROBES_MAX):
        _add_probe(plan, comparison, scan, name)


class _Comparison(NamedTuple):
    """A comparison without which a row of `tested` does not matter. One of the `sources` has the columns of `value`."""

    tested: PlanNode
    column: str
    symbol: str
    value: SqlValue
    sources: Sequence[PlanNode]
    is_subquery: bool = False  # the only source is the subquery of IN or ANY
    finds_nearest: bool = False


def _comparisons(plan: QueryPlan) -> Iterator[_Comparison]:
    holders = plan.subquery_holders()
    # Each node comes with the relations whose columns it may read as those of enclosing queries.
    pending: list[tuple[PlanNode, tuple[PlanNode, ...]]] = [(plan.root, ())]
    seen = set()
    while pending:
        node, outer = pending.pop()
        inputs = node.inputs()
        for tested, condition in tested_inputs(node):
            for each in condition.facts.comparisons:
                sources = [subquery.root for subquery in subqueries_in(each.rows)] or (*inputs, *outer)
                yield _Comparison(tested, each.column, each.symbol, each.other, sources, bool(each.rows))
        if isinstance(node, AsofJoin):
            yield from _asof_comparisons(node)
        for index, source in enumerate(inputs):
            pending.append((source, (*inputs[:index], *outer) if isinstance(node, Join) else outer))
        for root in (subquery.root for subquery in plan.subqueries.of(node)):
            if root not in seen:
                seen.add(root)
                pending.append((root, (*inputs, *outer) if root in holders else ()))


def _asof_comparisons(node: AsofJoin) -> Iterator[_Comparison]:
    # Each device's nearest row is a candidate only if nothing but the device decides whether a row matches.
    scan = node.right.scan if isinstance(node.right, TableRead) else None
    has_all_rows = scan is not None and not scan.filters
    by_device = scan is not None and all(
        each.symbol != "=" or scan.is_label(each.right.name) for each in node.comparisons
    )
    for left, symbol, right, column in node.comparisons:
        finds_nearest = symbol != "=" and has_all_rows and by_device
        yield _Comparison(node.right, column or right.name, MIRRORED[symbol], left, [node.left], False, finds_nearest)


def _add_probe(plan: QueryPlan, comparison: _Comparison, scan: ScanPlan, name: str) -> None:
    value = comparison.value
    is_label = scan.is_label(name) and comparison.symbol == "=" and value.type in STRING_TYPES
    if not (is_label or (scan.is_time(name) and value.type in INSTANTS)) or value.sql.is_fixed:
        return
    columns = value.sql.columns
    candidates = comparison.sources if comparison.is_subquery else _relations_with(columns, comparison.sources)
    for source in candidates if columns else [SingleRow()]:
        query = Select(source, {PROBED: value})
        nodes = list(plan.subqueries.walk(query))
        inputs = frozenset(node.scan.name for node in nodes if isinstance(node, TableRead))
        if scan.name not in inputs and all(map(_is_repeatable, nodes)) and not plan.is_correlated(query):
            is_awaited = comparison.is_subquery or not columns or not inputs
            column, finds_nearest = scan.columns[name].name, comparison.finds_nearest
            probe = Probe(scan.name, column, comparison.symbol, value.type, inputs, is_awaited, finds_nearest)
            plan.probes[probe] = query
            return


def _relations_with(columns: Collection[str], relations: Sequence[PlanNode]) -> Iterator[PlanNode]:
    """Yield the relations that have all these columns, each followed by the parts of its joins that have them too."""
    for node in relations:
        if defined_columns(node).issuperset(columns):
            if not _multiplies_tables(node):
                yield node
            if isinstance(node, AsofJoin | Filter | Join) or (
                isinstance(node, Compute) and node.columns.keys().isdisjoint(columns)
            ):
                yield from _relations_with(columns, [passage.input for passage in passages(node)])


def _multiplies_tables(node: PlanNode) -> bool:
    """Return whether a relation pairs all rows of two tables. The query may join them by a condition further up."""
    if isinstance(node, Filter):
        return False
    is_product = isinstance(node, Join) and all(sql.is_fixed for sql in node.expressions())
    if is_product and all(any(isinstance(below, TableRead) for below in subtree(side)) for side in node.inputs()):
        return True
    return any(map(_multiplies_tables, node.inputs()))


def _is_repeatable(node: PlanNode) -> bool:
    """Return whether a node can run on its own, and returns the same rows whenever it gets the same input."""
    if isinstance(node, Window | Recursion | SharedRead) or (isinstance(node, Select) and node.skips_rows):
        return False
    if isinstance(node, AsofJoin) and not node.returns_ties:  # it may choose another of the rows with the same time
        return False
    # Sums of floats, and lists, depend on the order of the rows.
    calls = node.calls if isinstance(node, Aggregate) else ()
    is_exact = all(call.function.ignores_repeats or call.pick or call.column.type is INT64 for call in calls)
    return is_exact and not any(sql.is_random for sql in node.expressions())
