"""Comparisons of rows, such as `(site, time) > ('north', $1)` and `(meter, time) IN (SELECT ...)`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from sqlglot import exp

from iotdb_cluster.table_sql.bind.dialects import SqlDialect
from iotdb_cluster.table_sql.bind.expressions import COMPARISONS, SqlCompiler
from iotdb_cluster.table_sql.bind.listed_types import as_operand
from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions.operators import all_of, any_of
from iotdb_cluster.table_sql.expressions.rules import TypeRules
from iotdb_cluster.table_sql.expressions.tree import Sql, joined
from iotdb_cluster.table_sql.expressions.types import BOOLEAN
from iotdb_cluster.table_sql.expressions.values import ConditionFacts, SqlValue, computed_value, evaluate_once
from iotdb_cluster.tables.errors import syntax_error

type _Translation = Callable[[SqlCompiler, Any], SqlValue]


def _row(compiler: SqlCompiler, node: exp.Expr) -> list[SqlValue]:
    if not isinstance(node, exp.Tuple) or len(node.expressions) < 2:
        raise unsupported("a comparison of a row with anything but a list of values")
    return [compiler.value(item) for item in node.expressions]


def _pairs(left: Sequence[SqlValue], right: Sequence[SqlValue]) -> list[tuple[SqlValue, SqlValue]]:
    if len(left) != len(right):
        raise syntax_error("the rows of a comparison must have the same number of values")
    return list(zip(left, right, strict=True))


def _compare(rules: TypeRules, symbol: str, left: Sequence[SqlValue], right: Sequence[SqlValue]) -> SqlValue:
    pairs = _pairs(left, right)
    if symbol in ("=", "<>"):
        return (all_of if symbol == "=" else any_of)([rules.compare(symbol, *pair) for pair in pairs])

    def first_difference(*values: SqlValue) -> Sql:
        *leading, last = zip(values[: len(left)], values[len(left) :], strict=True)
        cases = (
            Sql("WHEN {} IS NOT TRUE THEN {}", rules.compare("=", *pair), rules.compare(symbol, *pair))
            for pair in leading
        )
        return Sql("CASE {} ELSE {} END", joined(cases, " "), rules.compare(symbol, *last))

    facts = replace(all_of([rules.compare(f"{symbol[0]}=", *pairs[0])]).facts, exact=False)
    return computed_value(evaluate_once([*left, *right], first_difference), BOOLEAN, facts)


def _in_subquery(compiler: SqlCompiler, row: Sequence[SqlValue], node: exp.In) -> SqlValue:
    query = node.args.get("query") or node.expressions[0]
    relation = compiler.relation(query)
    columns = [as_operand(compiler.workspace, query, column, index) for index, column in enumerate(relation.columns)]
    test = _compare(compiler.rules, "=", row, columns)
    parent = node.parent
    while isinstance(parent, exp.And | exp.Or | exp.Paren):
        parent = parent.parent
    if isinstance(parent, exp.Where):  # null counts as false, which allows a hash join
        names = {value.name for value in row}
        comparisons = (each._replace(rows=relation.sql) for each in test.facts.comparisons if each.column in names)
        facts = ConditionFacts(comparisons=tuple(comparisons))
        return computed_value(Sql("EXISTS (SELECT 1 FROM {} WHERE {})", relation, test), BOOLEAN, facts)
    best = Sql("(SELECT max(coalesce(2 * CAST({} AS INTEGER), 1)) FROM {})", test, relation)  # false < null < true
    return computed_value(Sql("[false, NULL, true][coalesce({}, 0) + 1]", best), BOOLEAN)


def _translate(of_values: _Translation, compiler: SqlCompiler, node: exp.Expr) -> SqlValue:
    if not isinstance(node.this, exp.Tuple):
        return of_values(compiler, node)
    rules, row = compiler.rules, _row(compiler, node.this)
    if isinstance(node, exp.NullSafeEQ | exp.NullSafeNEQ):
        pairs = (rules.comparable(*pair, "=") for pair in _pairs(row, _row(compiler, node.expression)))
        same = joined((Sql("{} IS NOT DISTINCT FROM {}", left, right) for left, right in pairs), " AND ")
        return computed_value(same if isinstance(node, exp.NullSafeEQ) else Sql("NOT ({})", same), BOOLEAN)
    if not isinstance(node, exp.In):
        return _compare(rules, COMPARISONS[type(node)], row, _row(compiler, node.expression))
    if node.args.get("query") or [type(item) for item in node.expressions] == [exp.Values]:
        return _in_subquery(compiler, row, node)
    if not node.expressions:
        raise syntax_error("IN needs values or a subquery in parentheses")
    candidates = [_row(compiler, other) for other in node.expressions]

    def matches(*values: SqlValue) -> SqlValue:
        rest = iter(values[len(row) :])
        return any_of([_compare(rules, "=", values[: len(row)], [next(rest) for _ in other]) for other in candidates])

    values = [*row, *(value for other in candidates for value in other)]
    if all(value.is_repeatable for value in row):
        return matches(*values)
    return computed_value(evaluate_once(values, lambda *bound: matches(*bound).sql), BOOLEAN)


def with_row_comparisons(dialect: SqlDialect) -> SqlDialect:
    """Return a dialect whose comparisons also accept rows."""
    extended = {
        node: partial(_translate, dialect.nodes[node])
        for node in (*COMPARISONS, exp.In, exp.NullSafeEQ, exp.NullSafeNEQ)
    }
    return replace(dialect, nodes={**dialect.nodes, **extended})
