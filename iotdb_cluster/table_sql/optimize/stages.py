"""The rule that finds the windows, percentiles and joins that can run on a few devices at a time."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.table_sql.expressions.calls import SqlAggregate
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.optimize.probe_sources import scans_of
from iotdb_cluster.table_sql.plan.conditions import Condition
from iotdb_cluster.table_sql.plan.nodes import (
    Aggregate,
    AsofJoin,
    Compute,
    Filter,
    GapFill,
    Join,
    PlanNode,
    Recursion,
    Select,
    SharedRead,
    TableRead,
    UnaryNode,
    Window,
    defined_columns,
    subtree,
)
from iotdb_cluster.table_sql.plan.query import Division, QueryPlan, Stage
from iotdb_cluster.table_sql.plan.scans import AllRows, LatestValues, Reduction, ScanForm, WindowStates
from iotdb_cluster.table_sql.plan.table_rows import table_rows

KEYS_MAX = 64  # that are tracked for one node; joins multiply them
STAGES_MAX = tunable(4, tests=(1,))  # in one query; each may hold a batch of rows


class _Key(NamedTuple):
    """A label of each of some scans, for whose values a node can run separately, and the columns that have it."""

    labels: Mapping[str, str]
    columns: frozenset[str]


def run_by_devices(plan: QueryPlan) -> None:
    """Make a stage of each largest subtree whose sorts and joins stay within the devices that share some labels.

    A large table is sorted a few meters at a time, which needs less memory:

        SELECT meter, time, rank() OVER (PARTITION BY meter ORDER BY kw) FROM readings
    """
    nodes = list(subtree(plan.root))
    if not any(_sorts(node) or isinstance(node, Join) for node in nodes):
        return
    keys: dict[PlanNode, list[_Key]] = {}
    _find_keys(plan.root, (), keys)
    parents = {source: node for node in nodes for source in node.inputs()}
    pending = [plan.root]
    while pending and len(plan.stages) < STAGES_MAX:
        node = pending.pop()
        divisions = _useful_divisions(node, keys[node])
        if divisions and _is_independent(plan, root := _widened(node, parents, keys)):
            columns = sorted({*defined_columns(root), *_partial_columns(root)} & plan.columns_read_above(root))
            plan.stages[root] = Stage(f"stage{len(plan.stages)}", scans_of(plan, root), columns, divisions)
            _keep_labels(root, divisions)
            if isinstance(node, Aggregate) and (rows := table_rows(node.input)) and isinstance(rows.scan.form, AllRows):
                rows.scan.form.is_unordered = all(map(_ignores_order, node.calls))
        elif not isinstance(node, Recursion):
            pending += node.inputs()


def _keep_labels(root: PlanNode, divisions: Sequence[Division]) -> None:
    """Make the scans of a stage list the labels by which it may divide them."""
    for scan in (node.scan for node in subtree(root) if isinstance(node, TableRead)):
        scan.batch_labels = frozenset(label for division in divisions for label in division.get(scan.name, ()))


def _partial_columns(root: PlanNode) -> Iterator[str]:
    """Yield the columns in which the scans of a subtree return partial aggregates."""
    for scan in (node.scan for node in subtree(root) if isinstance(node, TableRead)):
        match scan.form:
            case Reduction(types=types):
                yield from types
            case LatestValues(columns=columns):
                yield from columns
            case WindowStates(columns=columns, label=label):
                yield from (*columns, label)


def _is_divisible(form: ScanForm) -> bool:
    """Return whether a scan is cheap to read a few devices at a time, and then gives the same rows."""
    return isinstance(form, AllRows) or (isinstance(form, WindowStates) and form.limit is None)


def _sorts(node: PlanNode) -> bool:
    if isinstance(node, AsofJoin):
        return not node.is_hashed
    return isinstance(node, Window) or (isinstance(node, Aggregate) and bool(node.windows))


def _ignores_order(call: SqlAggregate) -> bool:
    return bool(call.function.in_memory or call.function.split or call.pick) and not call.function.is_per_device


def _useful_divisions(node: PlanNode, keys: Sequence[_Key]) -> list[Division]:
    """Return the divisions that save a node from sorting or hashing a large input at once."""
    if not _sorts(node):
        is_plain_join = isinstance(node, Join) and not any(map(_sorts, subtree(node)))
        keys = [key for key in keys if is_plain_join and len(key.labels) > 1]
    by_scans: dict[frozenset[str], list[_Key]] = {}
    for key in keys:
        by_scans.setdefault(frozenset(key.labels), []).append(key)
    return [{scan: [key.labels[scan] for key in same] for scan in sorted(scans)} for scans, same in by_scans.items()]


def _widened(node: PlanNode, parents: Mapping[PlanNode, PlanNode], keys: Mapping[PlanNode, list[_Key]]) -> PlanNode:
    """Return the highest filter or aggregation above a node that keeps all its keys, or else the node."""
    root = node
    while isinstance(parent := parents.get(node), UnaryNode) and len(keys[parent]) == len(keys[node]):
        node = parent
        root = node if isinstance(node, Aggregate | Filter) else root
    return root


def _is_independent(plan: QueryPlan, root: PlanNode) -> bool:
    """Return whether a subtree can run on its own, and its undivided parts give the same rows in each run."""
    return not plan.is_correlated(root) and not any(
        isinstance(node, SharedRead) or any(sql.is_random for sql in node.expressions())
        for node in plan.subqueries.walk(root)
    )


def _find_keys(node: PlanNode, later: Sequence[Condition], keys: dict[PlanNode, list[_Key]]) -> None:
    """Add the keys of a node and of all below it. `later` are the conditions of the filters directly above it."""
    for source in node.inputs():
        _find_keys(source, (*node.conditions, *later) if isinstance(node, Filter) else (), keys)
    own: Iterable[_Key] = ()
    if isinstance(node, TableRead) and _is_divisible(node.scan.form):
        scan = node.scan
        labels = filter(scan.is_label, scan.columns)
        own = (_Key({scan.name: scan.columns[name].name}, frozenset([name])) for name in labels)
    elif isinstance(node, AsofJoin | Join):
        own = _join_keys(node, _equal_columns(node, later), keys[node.left], keys[node.right])
    elif isinstance(node, UnaryNode):
        own = (
            key._replace(columns=columns)
            for key in keys[node.input]
            if (columns := _key_columns(node, key.columns)) is not None
        )
    keys[node] = list(own)[:KEYS_MAX]


def _key_columns(node: UnaryNode, columns: frozenset[str]) -> frozenset[str] | None:
    """Return the columns of a node that have a key of its input, or None if it combines rows of different keys."""

    def copies(definitions: Iterable[tuple[str, object]]) -> frozenset[str]:
        return frozenset(name for name, sql in definitions if isinstance(sql, Sql) and sql.name in columns)

    match node:
        case Filter():
            return columns
        case Compute():
            return columns | copies(node.columns.items())
        case Select() if not node.operations():
            return copies((name, value.sql) for name, value in node.outputs.items())
        case Window() if not node.sorted_by and all(
            any(key.name in columns for key in column.partition) for column in node.columns.values()
        ):
            return columns | copies((name, column.sql) for name, column in node.columns.items())
        case Aggregate():
            return copies(node.key_sql.items()).intersection(*node.sets) or None
        case GapFill():
            return columns.intersection(key.name for key in node.keys) or None
    return None


def _equal_columns(node: AsofJoin | Join, later: Sequence[Condition]) -> set[tuple[str, str]]:
    """Return the pairs of columns, in both orders, that are equal in each pair of rows that matters."""
    if isinstance(node, AsofJoin):
        pairs = {(each.left.name, each.right.name) for each in node.comparisons if each.symbol == "="}
    else:
        is_outer = node.kind.keeps_left or node.kind.keeps_right
        pairs = {
            (each.converted.name, each.other.name)
            for condition in (*node.conditions, *(() if is_outer else later))
            for each in condition.facts.comparisons
            if each.symbol == "=" and not each.rows
        }
    return pairs | {(second, first) for first, second in pairs}


def _join_keys(
    node: AsofJoin | Join, equal: Collection[tuple[str, str]], lefts: Sequence[_Key], rights: Sequence[_Key]
) -> Iterator[_Key]:
    """Yield the keys that divide both sides of a join, and those that divide one and repeat the other."""
    kind = node.kind

    def partners(key: _Key) -> frozenset[str]:
        return frozenset(other for name, other in equal if name in key.columns and other)

    for left in lefts:
        for right in rights:
            if not partners(left).isdisjoint(right.columns):
                # The nulls with which a side is padded belong to no key.
                sides = (left, kind.keeps_right), (right, kind.keeps_left)
                columns = frozenset(name for key, is_padded in sides if not is_padded for name in key.columns)
                yield _Key({**left.labels, **right.labels}, columns)
    if not kind.keeps_right:
        yield from (key if kind.keeps_left else key._replace(columns=key.columns | partners(key)) for key in lefts)
    if not kind.keeps_left and isinstance(node, Join):
        yield from (key if kind.keeps_right else key._replace(columns=key.columns | partners(key)) for key in rights)
