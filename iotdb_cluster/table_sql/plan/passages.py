"""Decides where below a node a condition on its rows may be applied without changing which rows satisfy it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.table_sql.expressions.range_tests import RangeTests, carried, of_keys
from iotdb_cluster.table_sql.expressions.tree import EMPTY, ColumnRef, Sql
from iotdb_cluster.table_sql.expressions.types import BLOB, BOOLEAN, DATE, INTEGERS, STRING_TYPES, TIMESTAMP
from iotdb_cluster.table_sql.expressions.values import SqlValue
from iotdb_cluster.table_sql.plan.conditions import Condition, Renaming
from iotdb_cluster.table_sql.plan.nodes import (
    Aggregate,
    AsofJoin,
    Compute,
    Expand,
    Filter,
    GapFill,
    Join,
    PlanNode,
    Select,
    SetOperation,
    TableRead,
    Window,
    With,
)
from iotdb_cluster.table_sql.plan.scans import ScanPlan

# Equal values of other types can differ, as 0.0 and -0.0 do, so a condition could split their group.
_IDENTICAL_IF_EQUAL = frozenset((*STRING_TYPES, *INTEGERS, TIMESTAMP, DATE, BOOLEAN, BLOB))


class Passage(NamedTuple):
    """An input that a condition may enter. Without a `renaming`, all columns keep their names.

    With a `renaming`, `carry_tests` returns those range tests that hold for the input, in terms of its columns. Unlike
    whole conditions, they treat equal values alike, and so may test keys of any type.
    """

    input: PlanNode
    renaming: Renaming | None = None
    carry_tests: Callable[[RangeTests], RangeTests] = lambda _: ()

    def carry(self, condition: Condition) -> Condition:
        return condition if self.renaming is None else condition.renamed(self.renaming, self.carry_tests)


def passages(node: PlanNode) -> Sequence[Passage]:
    """Return the inputs of a node that a condition on its rows may enter."""
    match node:
        case Filter() | Compute() | Expand():
            return [Passage(node.input)]
        case Select() if not node.skips_rows:
            return [_into(node.input, node.outputs, are_compared=node.is_distinct)]
        case Aggregate() if not node.has_subtotals:
            return [_into(node.input, node.keys, are_compared=True)]
        case GapFill():
            return [_into_partitions(node.input, [node.keys])]
        case Window():
            return [_into_partitions(node.input, [column.partition for column in node.columns.values()])]
        case Join():
            # An outer join would replace the removed rows of its other side with nulls.
            sides = (node.left, node.kind.keeps_right), (node.right, node.kind.keeps_left)
            return [Passage(side) for side, is_padded in sides if not is_padded]
        case AsofJoin():
            return [Passage(node.left)]
        case SetOperation():
            return [_side_of(node, index) for index in range(2)]
        case With():
            return [Passage(node.right)]
    return ()


def matched_sides(join: Join) -> Sequence[PlanNode]:
    """Return the sides of a join whose rows are returned only if they satisfy its conditions."""
    sides = (join.left, join.kind.keeps_left), (join.right, join.kind.keeps_right)
    return [side for side, is_kept in sides if not is_kept]


def tested_inputs(node: PlanNode) -> Iterator[tuple[PlanNode, Condition]]:
    """Yield each condition of a filter or join, with each input whose rows it discards."""
    if isinstance(node, Filter):
        yield from ((node.input, condition) for condition in node.conditions)
    elif isinstance(node, Join):
        yield from ((side, condition) for condition in node.conditions for side in matched_sides(node))


def reached_nodes(node: PlanNode, condition: Condition) -> Iterator[tuple[PlanNode, Condition]]:
    """Yield the nodes that a condition on a node's rows can reach, each with the condition in terms of its columns.

    The caller may change the current node, and thereby open passages.
    """
    pending = [(node, condition)]
    while pending:
        interruption_point()
        node, condition = pending.pop()
        yield node, condition
        pending += [(passage.input, passage.carry(condition)) for passage in passages(node)]


def scanned_columns(
    node: PlanNode, name: str, is_opaque: Callable[[PlanNode], bool] = lambda _: False
) -> Iterator[tuple[ScanPlan, str]]:
    """Yield the scans that a condition on one column of a node can reach, each with its name for the column."""
    pending = [(node, name)]
    while pending:
        node, name = pending.pop()
        if isinstance(node, TableRead) and node.scan.is_stored and name in node.scan.columns:
            yield node.scan, name
        elif not is_opaque(node):
            for source, renaming, _ in passages(node):
                if column := name if renaming is None else (renaming(name) or EMPTY).name:
                    pending.append((source, column))


def source_column(node: PlanNode, name: str) -> tuple[ScanPlan, str] | None:
    """Return the scan and its column from which all values of a node's column come, if there is one."""
    return next(scanned_columns(node, name, lambda below: isinstance(below, SetOperation)), None)


def _into(source: PlanNode, outputs: Mapping[str, SqlValue], *, are_compared: bool) -> Passage:
    def renaming(name: str) -> Sql | None:
        value = outputs.get(name)
        return None if value is None or (are_compared and value.type not in _IDENTICAL_IF_EQUAL) else value.sql

    def definition(name: str) -> Sql | None:
        return outputs[name].sql if name in outputs else None

    return Passage(source, renaming, lambda tests: carried(tests, definition))


def _side_of(node: SetOperation, index: int) -> Passage:
    outputs = {name: sides[index] for name, sides in node.columns.items()}
    return _into(node.inputs()[index], outputs, are_compared=node.operator != "UNION ALL")


def _into_partitions(source: PlanNode, partitions: Sequence[Sequence[SqlValue]]) -> Passage:
    def is_shared(sql: Sql) -> bool:
        return all(any(key.sql == sql for key in partition) for partition in partitions)

    return Passage(source, _shared_keys(partitions), lambda tests: of_keys(tests, is_shared))


def _shared_keys(partitions: Iterable[Sequence[SqlValue]]) -> Renaming:
    """Return the columns by which all these partitions are formed, so that a condition on them keeps whole ones."""
    keys = [
        {key.name for key in partition if key.is_column and key.type in _IDENTICAL_IF_EQUAL} for partition in partitions
    ]
    return lambda name: ColumnRef(name) if all(name in each for each in keys) else None
