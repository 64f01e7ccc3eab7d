"""The subqueries of expressions. Each is a leaf that refers to its own plan, which rules can still change."""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from copy import copy

from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.table_sql.expressions.tree import COORDINATOR, EMPTY, SUBQUERY, ColumnRef, Leaf, Sql, joined
from iotdb_cluster.table_sql.plan.nodes import PlanNode

SUBQUERY_SIZE = 20  # what a subquery adds to the `size` of an expression


class Subquery(Leaf):
    """The plan of a subquery, with the names of its `results`. Its `columns` are those of enclosing queries.

    Each of `renamings` replaces expressions over those columns with others, such as the keys of a grouping.
    """

    __slots__ = ("renamings", "results", "root")

    def __init__(self, number: int, root: PlanNode, results: Sequence[str], outer: Iterable[str], traits: int) -> None:
        super().__init__(str(number), SUBQUERY_SIZE, tuple(outer), traits | SUBQUERY | COORDINATOR)
        self.root = root
        self.results = results
        self.renamings: Sequence[Mapping[Sql, Sql]] = ()

    def with_outer_expressions(self, rewrite: Callable[[Sql], Sql]) -> Subquery:
        """Return the same subquery after `rewrite` has renamed columns of enclosing queries, in its plan too."""
        renamed = copy(self)
        renamed.columns = joined(rewrite(ColumnRef(name)) for name in self.columns).columns
        renamed.renamings = [{rewrite(old): rewrite(new) for old, new in each.items()} for each in self.renamings]
        return renamed


def subqueries_in(sql: Sql) -> list[Subquery]:
    """Return the subqueries of an expression, without those inside them."""
    return [node for node in sql.walk(SUBQUERY) if isinstance(node, Subquery)] if sql.traits & SUBQUERY else []


class Subqueries:
    """The subqueries of one statement."""

    def __init__(self) -> None:
        self._count = 0
        self._renamed: dict[Hashable, Subquery] = {}

    def add(
        self,
        root: PlanNode,
        results: Sequence[str],
        visible: Collection[str],
        renamings: Sequence[Mapping[Sql, Sql]] = (),
    ) -> Subquery:
        """Return a new subquery that may read the `visible` columns of enclosing queries."""
        expressions = self._expressions(root)
        for renaming in renamings:
            expressions = expressions.replaced(renaming)
        self._count += 1
        outer = (name for name in expressions.columns if name in visible)
        subquery = Subquery(self._count, root, results, outer, expressions.traits)
        subquery.renamings = renamings
        return subquery

    def of(self, node: PlanNode) -> list[Subquery]:
        """Return the subqueries in the expressions of a node."""
        return [subquery for sql in node.expressions() for subquery in subqueries_in(sql)] if self._count else []

    def written_size(self, sql: Sql) -> int:
        """Return the size of an expression and of those in its subqueries, all of which repeating it would repeat."""
        return sql.size + sum(self._expressions(subquery.root).size for subquery in subqueries_in(sql))

    def substitute(self, sql: Sql, columns: Mapping[Sql, Sql]) -> Sql:
        """Replace each expression that is a key of `columns` with its column, also inside subqueries."""
        sql = sql.replaced(columns)
        return sql.replaced({subquery: self._with_renaming(subquery, columns) for subquery in subqueries_in(sql)})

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

    def _expressions(self, root: PlanNode) -> Sql:
        """Return a list of the expressions in a tree, with those of its subqueries in place of the subqueries."""
        expressions = joined(sql for node in self.walk(root) for sql in node.expressions())
        return expressions.replaced(dict.fromkeys(subqueries_in(expressions), EMPTY))

    def _with_renaming(self, subquery: Subquery, columns: Mapping[Sql, Sql]) -> Subquery:
        outer = set(subquery.columns)
        renaming = {
            sql: column for sql, column in columns.items() if sql != column and not outer.isdisjoint(sql.columns)
        }
        if not renaming:
            return subquery
        key = subquery, *renaming.items()
        if key not in self._renamed:
            outer.update(column.name for column in renaming.values())
            self._renamed[key] = self.add(subquery.root, subquery.results, outer, (*subquery.renamings, renaming))
        return self._renamed[key]
