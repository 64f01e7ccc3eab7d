"""Records the predicates of a statement while it is bound, because their SQL can hide what they compare."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from sqlglot import exp

from iotdb_cluster.table_sql.expressions.rules import TypeRules
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import BOOLEAN
from iotdb_cluster.table_sql.expressions.values import SqlValue
from iotdb_cluster.table_sql.plan.nodes import Comparison

_CONNECTIVES = (exp.And, exp.Or, exp.Not, exp.Paren)
_NULL_SAFE_SYMBOLS: dict[type, str] = {exp.NullSafeEQ: "=", exp.NullSafeNEQ: "<>"}


class Predicate(NamedTuple):
    """A boolean expression other than AND, OR and NOT, or the tests of a simple CASE.

    It is a combination of its `comparisons` under these `rules`. If it has none, only its SQL is known.
    """

    node: exp.Expr
    sql: Sql
    comparisons: Sequence[Comparison]
    rules: TypeRules

    @property
    def selects_if(self) -> bool | None:
        """The result for which a row is selected or counted, or None if either result can matter."""
        node = self.node
        result = True
        while isinstance(node.parent, _CONNECTIVES):
            node = node.parent
            result ^= isinstance(node, exp.Not)
        if isinstance(branch := node.parent, exp.If) and isinstance(case := branch.parent, exp.Case):
            later = *case.args["ifs"][(branch.index or 0) + 1 :], case.args.get("default") or exp.Null()
            return result if node is branch.this and not any(each.find(exp.Column) for each in later) else None
        return result if isinstance(node.parent, exp.Where | exp.Join | exp.Having | exp.Qualify) else None


class Difference(NamedTuple):
    """An expression whose value is `later` minus `earlier`."""

    sql: Sql
    later: SqlValue
    earlier: SqlValue


@dataclass(slots=True)
class PredicateLog:
    """The predicates and subtractions that were bound after a statement's first HOLD."""

    predicates: list[Predicate] = field(default_factory=list)
    differences: dict[int, Difference] = field(default_factory=dict)  # by the identity of their SQL
    _values: dict[int, tuple[exp.Expr, SqlValue]] = field(default_factory=dict)  # the latest of each node, by identity

    def record(self, node: exp.Expr, value: SqlValue, symbol: str | None, rules: TypeRules) -> None:
        """Record a translated node, after its operands. `symbol` is its operator if it is a comparison."""
        self._values[id(node)] = node, value
        if isinstance(node, exp.Sub) or (isinstance(node, exp.Anonymous) and node.name.lower() == "age"):
            sides = self._operands(*(node.expressions or (node.this, node.expression)))
            if len(sides) == 2:
                self.differences[id(value.sql)] = Difference(value.sql, *sides)
        if isinstance(node, exp.Case) and node.this is not None:
            tests = self._compared(node.this, [("=", branch.this) for branch in node.args["ifs"]])
            self.predicates.append(Predicate(node, Sql("({})", value), tests, rules))
        is_predicate = value.type is BOOLEAN and not isinstance(node, (*_CONNECTIVES, exp.Column))
        if is_predicate and not (symbol and _chooses_operand(node)):
            self.predicates.append(Predicate(node, value.sql, self._comparisons(node, symbol), rules))

    def _operands(self, *nodes: exp.Expr) -> list[SqlValue]:
        """Return the values of some nodes, or an empty list if one has none, as is the case for a row."""
        if any(isinstance(node, exp.Tuple) or id(node) not in self._values for node in nodes):
            return []
        return [self._values[id(node)][1] for node in nodes]

    def _compared(self, subject: exp.Expr, tests: Sequence[tuple[str, exp.Expr]]) -> list[Comparison]:
        values = self._operands(subject, *(other for _, other in tests))
        return [Comparison(values[0], symbol, other) for (symbol, _), other in zip(tests, values[1:], strict=False)]

    def _comparisons(self, node: exp.Expr, symbol: str | None) -> list[Comparison]:
        if symbol := _NULL_SAFE_SYMBOLS.get(type(node), symbol):
            return self._compared(node.this, [(symbol, node.expression)])
        if isinstance(node, exp.In):
            return self._compared(node.this, [("=", candidate) for candidate in node.expressions])
        if isinstance(node, exp.Between):
            bounds = node.args["low"], node.args["high"]
            orders = (bounds, bounds[::-1]) if node.args.get("symmetric") else (bounds,)
            return self._compared(node.this, [test for low, high in orders for test in ((">=", low), ("<=", high))])
        if isinstance(node, exp.Overlaps) and (
            ends := self._operands(*node.this.expressions, *node.expression.expressions)
        ):
            return [Comparison(ends[0], "<", ends[3]), Comparison(ends[1], ">", ends[2])]
        return []


def _chooses_operand(comparison: exp.Expr) -> bool:
    """Return whether a comparison is that of `CASE WHEN a < b THEN a ELSE b END`, which only spells `least`."""
    if not (isinstance(branch := comparison.parent, exp.If) and isinstance(case := branch.parent, exp.Case)):
        return False
    outcomes = [branch.args["true"], case.args.get("default")]
    sides = [comparison.this, comparison.expression]
    return (
        len(case.args["ifs"]) == 1 and not isinstance(comparison, exp.EQ | exp.NEQ) and outcomes in (sides, sides[::-1])
    )
