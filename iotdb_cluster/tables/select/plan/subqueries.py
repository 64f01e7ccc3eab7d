"""The subqueries of expressions.

An expression holds a reference in place of a subquery, so that rules can still change the subquery's plan. The
reference lists the columns of enclosing queries that it reads, and a name like that of a column that no scan has.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.tables.select.expressions.values import ColumnNames, is_volatile, names_in, substitute
from iotdb_cluster.tables.select.plan.nodes import PlanNode

_REFERENCE = re.compile(r"\((?:volatile_)?subquery\((c[0-9]+)[c0-9, ]*\)\)")


@dataclass(frozen=True, slots=True)
class Subquery:
    """The plan of a subquery, with its result `columns` and the `outer` columns that it reads.

    Each of `renamings` replaces expressions over outer columns with columns, such as the keys of a grouping.
    """

    name: str
    root: PlanNode
    columns: Sequence[str]
    outer: Sequence[str]
    is_volatile: bool
    renamings: Sequence[Mapping[str, str]] = ()

    @property
    def reference(self) -> str:
        return f"({'volatile_' if self.is_volatile else ''}subquery({', '.join((self.name, *self.outer))}))"


class Subqueries:
    """The subqueries of one statement."""

    def __init__(self, names: ColumnNames) -> None:
        self._names = names
        self._by_name: dict[str, Subquery] = {}
        self._renamed: dict[Hashable, Subquery] = {}

    def add(self, root: PlanNode, columns: Sequence[str], visible: Collection[str]) -> Subquery:
        """Register a subquery that may read the `visible` columns of enclosing queries."""
        expressions = list(self._expressions(root))
        outer = _columns_among(expressions, visible)
        subquery = Subquery(self._names.new(), root, columns, outer, any(map(is_volatile, expressions)))
        self._by_name[subquery.name] = subquery
        return subquery

    def used_in(self, sql: str) -> list[Subquery]:
        return [self._by_name[name] for name in _REFERENCE.findall(sql)]

    def of(self, node: PlanNode) -> list[Subquery]:
        """Return the subqueries in the expressions of a node."""
        return [subquery for sql in node.expressions() for subquery in self.used_in(sql)] if self._by_name else []

    def expand(self, sql: str, expansion: Callable[[Subquery], str]) -> str:
        """Replace each reference in an expression."""
        return _REFERENCE.sub(lambda match: expansion(self._by_name[match[1]]), sql) if self._by_name else sql

    def with_expressions(self, sql: str) -> str:
        """Return an expression followed by those of its subqueries, all of which repeating it would repeat."""
        return " ".join((sql, *(each for subquery in self.used_in(sql) for each in self._expressions(subquery.root))))

    def substitute(self, sql: str, names: Mapping[str, str]) -> str:
        """Replace each expression that is a key of `names` with its column, also inside subqueries."""
        return self.expand(substitute(sql, names), lambda subquery: self._with_renaming(subquery, names).reference)

    def walk(self, root: PlanNode) -> Iterator[PlanNode]:
        """Yield each node of a tree and of its subqueries once, before all nodes whose columns it reads.

        The caller may change the node that it was just given.
        """
        pending, seen = [root], {root}
        while pending:
            interruption_point()
            yield (node := pending.pop())
            pending += node.inputs()
            for subquery in self.of(node):
                if subquery.root not in seen:
                    seen.add(subquery.root)
                    pending.append(subquery.root)

    def _expressions(self, root: PlanNode) -> Iterator[str]:
        return (_REFERENCE.sub("", sql) for node in self.walk(root) for sql in node.expressions())

    def _with_renaming(self, subquery: Subquery, names: Mapping[str, str]) -> Subquery:
        outer = set(subquery.outer)
        renaming = {sql: name for sql, name in names.items() if sql != name and not outer.isdisjoint(names_in(sql))}
        if not renaming:
            return subquery
        key = subquery.name, *renaming.items()
        if key not in self._renamed:
            renamings = *subquery.renamings, renaming
            expressions = list(self._expressions(subquery.root))
            for each in renamings:
                expressions = [substitute(sql, each) for sql in expressions]
            read = _columns_among(expressions, {*outer, *renaming.values()})
            renamed = replace(subquery, name=self._names.new(), outer=read, renamings=renamings)
            self._renamed[key] = self._by_name[renamed.name] = renamed
        return self._renamed[key]


def _columns_among(expressions: Sequence[str], columns: Collection[str]) -> list[str]:
    return list(dict.fromkeys(name for sql in expressions for name in names_in(sql) if name in columns))
