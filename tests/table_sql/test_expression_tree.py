"""Expression trees: templates, structural equality, replacement and inherited traits."""

from __future__ import annotations

import pytest

from iotdb_cluster.table_sql.expressions.nodes import And, Cast, Compare, Not, NullTest, null_test
from iotdb_cluster.table_sql.expressions.tree import COORDINATOR, ColumnRef, EngineFunction, Literal, Sql, joined
from iotdb_cluster.table_sql.expressions.values import failure
from iotdb_cluster.table_sql.generate.expressions import expression_sql
from tests.support.memory_tables import MemoryTables

A, B, C = map(ColumnRef, ("c1", "c2", "c12"))


def test_labels_take_arguments_in_the_order_of_their_first_use():
    sql = Sql("if({x} < {}, '{{}}' || {y}, {x})", B, 5, A)
    assert expression_sql(sql) == "if(c2 < 5, '{}' || c1, c2)"
    assert sql.columns == ("c2", "c1")
    assert sql.size == len(expression_sql(sql))


def test_equality_does_not_depend_on_how_a_tree_was_assembled():
    trees = Sql("({} + {})", A, B), Sql("({} {} {})", A, "+", B), Sql("({})", joined((A, B), " + "))
    assert len(set(trees)) == 1
    assert trees[0] != Sql("({} + {})", B, A)
    assert len({A, Sql("c1"), Literal("c1"), Literal(0.0, "DOUBLE"), Literal(-0.0, "DOUBLE")}) == 5


def test_replacement_takes_the_outermost_match_and_updates_columns_and_traits():
    checked = Sql("(coalesce({}, {}))", A, failure("missing"))
    sql = Sql("({} * {})", checked, C)
    replaced = sql.replaced({A: C, checked: B})
    assert expression_sql(replaced) == "(c2 * c12)"
    assert replaced.columns == ("c2", "c12")
    assert (sql.is_volatile, replaced.is_volatile) == (True, False)


def test_an_expression_for_the_coordinator_is_neither_fixed_nor_local():
    sql = Sql("(1 + {}())", EngineFunction("f", COORDINATOR))
    assert (sql.columns, sql.is_fixed, sql.reads_only({"c1"})) == ((), False, False)


def test_an_expression_cannot_be_formatted_as_text():
    with pytest.raises(TypeError, match="not text"):
        format(A)


@pytest.mark.parametrize("call", ["sum(random())", "max(random() + x)", "sum(random()) OVER ()"])
def test_aggregates_of_random_numbers_are_independent(call):
    db = MemoryTables().create("t", "x DOUBLE", [(1, 1.0), (2, 1.0)])
    first, second = db.postgres_query(f"SELECT {call}, {call} FROM t")[1][0]
    assert first != second


def test_a_typed_node_equals_its_template_and_survives_replacement():
    assert Cast(A, "DOUBLE") == Sql("(CAST({} AS DOUBLE))", A)
    test = Not(NullTest(A, is_null=True))
    comparison, renamed_test = And([Compare(A, "<", B), test]).with_columns({"c1": C}).operands
    assert (comparison.left, comparison.symbol, comparison.right) == (C, "<", B)
    assert null_test(renamed_test) == ("c12", False)
    assert null_test(test.with_columns({"c1": Cast(B, "DOUBLE")})) is None
