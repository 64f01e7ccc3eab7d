"""Traces the columns of a bound plan back to those from which they are computed."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.table_sql.expressions.nodes import Compare, traced_column
from iotdb_cluster.table_sql.expressions.preimages import Step
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.plan.nodes import (
    Aggregate,
    Compute,
    PlanNode,
    Select,
    SetOperation,
    SharedRead,
    With,
)


class Lineage:
    """The definitions of a plan's columns. An *origin* is a column without one: of a table or a window function."""

    def __init__(self, nodes: Sequence[PlanNode]) -> None:
        self._shared = {node.name: node.left for node in nodes if isinstance(node, With)}
        self._definitions: dict[str, list[Sql]] = defaultdict(list)
        for node in nodes:
            for name, sql in _definitions(node):
                if sql.name != name:
                    self._definitions[name].append(sql)

    def definitions(self, name: str) -> Sequence[Sql]:
        """Return the expressions of a column. That of a set operation has one for each side."""
        return self._definitions.get(name, ())

    def origins(self, sql: Sql, *, skips_comparisons: bool = False) -> set[str]:
        """Return the origins of an expression. If it `skips_comparisons`, omit those that are only compared."""
        interruption_point()
        seen: set[str] = set()
        pending = [sql]
        while pending:
            part = pending.pop()
            if skips_comparisons and part.operands:
                pending += () if isinstance(part, Compare) else part.operands
                continue
            pending += [each for name in part.columns if name not in seen for each in self._definitions.get(name, ())]
            seen.update(part.columns)
        return {name for name in seen if name not in self._definitions}

    def steps(self, sql: Sql) -> list[Step] | None:
        """Return the steps by which an expression follows from its origins, or None if it is not monotonic."""
        steps: list[Step] = []
        seen = set()
        pending = [sql]
        while pending:
            name, own = traced_column(pending.pop())
            if not name:
                return None
            steps += own
            if name not in seen:
                seen.add(name)
                pending += self._definitions.get(name, ())
        return steps

    def below(self, root: PlanNode) -> Iterator[PlanNode]:
        """Yield the nodes from which a node gets its rows, including those of shared CTEs."""
        seen = set()
        pending = list(root.inputs())
        while pending:
            if (node := pending.pop()) not in seen:
                seen.add(node)
                yield node
                pending += node.inputs()
                if isinstance(node, SharedRead) and node.name in self._shared:
                    pending.append(self._shared[node.name])


def _definitions(node: PlanNode) -> Iterable[tuple[str, Sql]]:
    match node:
        case Select():
            return ((name, value.sql) for name, value in node.outputs.items())
        case Compute() | SharedRead():
            return node.columns.items()
        case SetOperation():
            return ((name, side.sql) for name, sides in node.columns.items() for side in sides)
        case Aggregate():
            arguments = ((each.column.name, sql) for each in node.calls for sql in each.call.sql[:1])
            return *node.key_sql.items(), *arguments
    return ()
