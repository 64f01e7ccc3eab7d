"""Finds the columns that identify a series, within which diff, FILL and the windows by rows read neighboring rows."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cache
from itertools import takewhile

from iotdb_cluster.table_sql.bind.scopes import LostKeys, Relation, Workspace
from iotdb_cluster.table_sql.bind.warnings.lineage import Lineage
from iotdb_cluster.table_sql.expressions.nodes import Compare
from iotdb_cluster.table_sql.expressions.ordering import OrderTerm
from iotdb_cluster.table_sql.expressions.temporal.arithmetic import POINTS
from iotdb_cluster.table_sql.expressions.tree import ColumnRef, Sql
from iotdb_cluster.table_sql.expressions.types import STRING, STRING_TYPES, TIMESTAMP
from iotdb_cluster.table_sql.expressions.values import SqlValue, column_value
from iotdb_cluster.table_sql.expressions.variables import assume
from iotdb_cluster.table_sql.plan.nodes import (
    Aggregate,
    AsofJoin,
    Compute,
    Filter,
    Join,
    JoinKind,
    PlanNode,
    SharedRead,
    subtree,
)


def series_of(workspace: Workspace, value: Sql, order: Sequence[OrderTerm]) -> list[SqlValue]:
    """Return the keys of a value's series among rows in an order.

    These are the keys of its device, and the strings that lead the order: the time starts again when they change.
    """
    has_time = any(key.type is TIMESTAMP for key in order)
    leading = takewhile(lambda key: key.type in STRING_TYPES, order if has_time else ())
    names = dict.fromkeys((*(key.sql.name for key in leading if key.sql.name), *workspace.device_of(value)))
    return [column_value(name, STRING) for name in names]


def lineage_of(workspace: Workspace, node: PlanNode) -> Lineage:
    """Return the lineage of a node's columns while the statement is still being bound."""
    return Lineage([each for root in (node, *workspace.shared_rows.values()) for each in subtree(root)])


def series_of_groups(workspace: Workspace, rows: PlanNode, keys: dict[str, SqlValue]) -> list[SqlValue]:
    """Return the keys of GROUP BY that identify a series of groups.

    These are all that do not depend on the time. If none does, numbers such as that of a batch order the series.
    """
    origins = lineage_of(workspace, rows).origins
    times = {scan.time for scan in workspace.scans if scan.is_stored}
    others = {name: key for name, key in keys.items() if key.type not in POINTS and times.isdisjoint(origins(key.sql))}
    if len(others) == len(keys):
        labels = {name for scan in workspace.scans for name in scan.columns if scan.is_label(name)}
        others = {name: key for name, key in keys.items() if key.type in STRING_TYPES or origins(key.sql) <= labels}
    return [column_value(name, key.type) for name, key in others.items()]


def with_unmatched_rows(
    workspace: Workspace, result: Relation, node: Join | AsofJoin, left: Relation, right: Relation
) -> Relation:
    """Assign the unmatched rows of an outer join to the devices and times that its equalities give them."""
    partners = dict(_equalities(workspace, node))
    if node.kind is JoinKind.FULL:  # either side can be null, and a constant says nothing about unmatched rows
        pairs = {name: other.name for name, other in partners.items() if other.name and name < other.name}
        merged = {workspace.names.new(): pair for pair in pairs.items()}
        workspace.merged_keys |= {frozenset(pair): column for column, pair in merged.items()}
        partners = {name: ColumnRef(column) for column, pair in merged.items() for name in pair}
        columns = {column: Sql("coalesce({}, {})", *map(ColumnRef, pair)) for column, pair in merged.items()}
        result = replace(result, node=Compute(result.node, columns) if columns else result.node)

    lost = workspace.lost_keys[node] = []
    orders = []
    for side, is_padded in (left, node.kind.keeps_right), (right, node.kind.keeps_left):
        is_fixed = _fixed_test(lineage_of(workspace, side.node), subtree(side.node))
        # A key with one value orders nothing, but its nulls would set the unmatched rows apart from the others.
        fixed = {key.name for key in side.order if is_padded and key.name not in partners and is_fixed(key.name)}
        orders.append([key for key in side.order if key.name not in fixed])
        for name in {name for field in side.fields if is_padded for name in field.value.sql.columns}:
            keys = [key for key in workspace.device_keys.get(name, ()) if key in partners or not is_fixed(key)]
            known = (partners.get(key, ColumnRef(key)).name for key in keys)
            workspace.device_keys[name] = tuple(filter(None, known))  # a constant is the same device in all rows
            if unknown := [key for key in keys if key not in partners]:
                lost.append(LostKeys(name, unknown, only_if_null=True))

    first, second = orders[::-1] if node.kind is JoinKind.RIGHT else orders
    if node.kind is JoinKind.FULL:
        first, second = ([key._replace(sql=partners.get(key.name, key.sql)) for key in order] for order in orders)
        return _ordered_by_either_time(workspace, result, first, second)
    return replace(result, order=[*first, *second])


def _ordered_by_either_time(
    workspace: Workspace, result: Relation, left: list[OrderTerm], right: list[OrderTerm]
) -> Relation:
    """Return a FULL JOIN in the orders of its sides. A row that only the right side has is placed by its own time."""
    first, second = (next((key for key in order if key.type is TIMESTAMP), None) for order in (left, right))
    if first is None or second is None or first.sql == second.sql:
        return replace(result, order=[*left, *right])
    name = workspace.names.new()
    rows = Compute(result.node, {name: Sql("coalesce({}, {})", first.sql, second.sql)})
    order = [key._replace(sql=ColumnRef(name)) if key is first else key for key in left]
    return replace(result, node=rows, order=[*order, *right])


def _merged_column(workspace: Workspace, sql: Sql) -> Sql:
    """Return the column for a key that an earlier FULL JOIN has merged with coalesce, or else the expression."""
    if len(sql.operands) != 2 or sql != Sql("(coalesce({}, {}))", *sql.operands):
        return sql
    name = workspace.merged_keys.get(frozenset(_merged_column(workspace, each).name for each in sql.operands))
    return ColumnRef(name) if name else sql


def _equalities(workspace: Workspace, node: Join | AsofJoin) -> Iterator[tuple[str, Sql]]:
    """Yield each column that a join's condition equates with another column or a constant, and that other side."""
    if isinstance(node, Join):
        tests = (condition.sql.unwrapped() for condition in node.conditions)
        pairs = [(test.left, test.right) for test in tests if isinstance(test, Compare) and test.symbol == "="]
    else:
        pairs = [(each.left.sql, each.right.sql) for each in node.comparisons if each.symbol == "="]
    for pair in pairs:
        sides = [_merged_column(workspace, side) for side in pair]
        for column, other in sides, sides[::-1]:
            if column.name and (other.name or other.is_fixed):
                yield column.name, other


def mixes_devices(workspace: Workspace, rows: PlanNode, value: Sql, *, fills_nulls: bool = False) -> bool:
    """Return whether some rows can have a value of several devices that no column tells apart.

    The unmatched rows of an outer join have no value, so they matter only to a caller that `fills_nulls`.
    """
    if not workspace.lost_keys:
        return False
    nodes = list(_ungrouped_nodes(workspace, rows))
    lineage = lineage_of(workspace, rows)
    below = (each for node in nodes for each in (subtree(node) if isinstance(node, Aggregate) else (node,)))
    is_fixed = _fixed_test(lineage, below)
    read = lineage.origins(value)
    # The distinct times of several devices have nothing to fill, and can be the rows to which each device is joined.
    fields = read - {scan.time for scan in workspace.scans if scan.is_stored} if fills_nulls else read
    return any(
        not (read if lost.only_if_null else fields).isdisjoint(lineage.origins(ColumnRef(lost.column)))
        and not all(map(is_fixed, lost.keys))
        for node in nodes
        for lost in workspace.lost_keys.get(node, ())
        if fills_nulls or not lost.only_if_null
    )


def _ungrouped_nodes(workspace: Workspace, root: PlanNode) -> Iterator[PlanNode]:
    """Yield the nodes whose rows reach a node. The groups of an aggregation are series of their own."""
    pending, seen = [root], set()
    while pending:
        if (node := pending.pop()) not in seen:
            seen.add(node)
            yield node
            if isinstance(node, SharedRead):
                pending.append(workspace.shared_rows[node.name])
            elif not isinstance(node, Aggregate):
                pending += node.inputs()


def _fixed_test(lineage: Lineage, nodes: Iterable[PlanNode]) -> Callable[[str], bool]:
    """Return a function that tells whether the filters among some nodes leave a key only one value."""
    conditions = [condition for node in nodes if isinstance(node, Filter) for condition in node.conditions]
    names = [name for each in conditions for name, values in each.facts.choices.items() if assume(_is_single, values)]
    names += [each.null_test[0] for each in conditions if each.null_test and each.null_test[1]]
    fixed = [lineage.origins(ColumnRef(name)) for name in names]

    @cache
    def is_fixed(key: str) -> bool:
        origins = lineage.origins(ColumnRef(key))
        return len(origins) == 1 and origins in fixed

    return is_fixed


def _is_single(values: frozenset[str]) -> bool:
    return len(values) <= 1
