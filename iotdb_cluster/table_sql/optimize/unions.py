"""Finds the relations whose rows a node receives unchanged, through plain subqueries and UNION ALL."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.plan.nodes import PlanNode, Select, SetOperation
from iotdb_cluster.table_sql.plan.scans import FRAGMENT_CHARS_MAX


class Branch(NamedTuple):
    """A `node` whose rows become those of another. `definitions` has the other's expressions over its columns."""

    node: PlanNode
    definitions: Mapping[str, Sql]


def branches(node: PlanNode, definitions: Mapping[str, Sql]) -> Iterator[Branch]:
    """Yield the lowest nodes that together have the rows of a node, with some expressions over it in their terms."""
    pending = [Branch(node, definitions)]
    while pending:
        node, definitions = branch = pending.pop()
        inputs = _inputs(node) if sum(sql.size for sql in definitions.values()) <= FRAGMENT_CHARS_MAX else []
        if not inputs:
            yield branch
        for source, outputs in inputs:
            pending.append(Branch(source, {name: sql.with_columns(outputs) for name, sql in definitions.items()}))


def _inputs(node: PlanNode) -> list[Branch]:
    if isinstance(node, Select) and not node.operations():
        return [Branch(node.input, {name: value.sql for name, value in node.outputs.items()})]
    if isinstance(node, SetOperation) and node.operator == "UNION ALL":
        return [
            Branch(side, {name: values[index].sql for name, values in node.columns.items()})
            for index, side in enumerate(node.inputs())
        ]
    return []
