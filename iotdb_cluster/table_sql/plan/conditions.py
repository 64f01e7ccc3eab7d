"""The conditions of filters and joins."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from sqlglot import exp

from iotdb_cluster.table_sql.expressions.nodes import null_test
from iotdb_cluster.table_sql.expressions.range_tests import RangeTests, tested_columns
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.values import NO_FACTS, ConditionFacts

type Renaming = Callable[[str], Sql | None]
"""Returns the expression over an input that has the values of an output column, or None if there is none."""
RENAMED_CHARS_MAX = 65_536  # length of a condition in which columns were replaced with their expressions


@dataclass(frozen=True, slots=True)
class Condition:
    """One of the conditions that a row must all satisfy. `node` is its syntax for EXPLAIN, if the query spells it.

    A condition that `can_fail` must not decide the result for rows that the query would never test. Unless it
    `is_whole`, only its `facts` are valid.
    """

    sql: Sql
    facts: ConditionFacts = NO_FACTS
    node: exp.Expr | None = None
    can_fail: bool = True
    is_whole: bool = True

    @property
    def null_test(self) -> tuple[str, bool] | None:
        """The column that it only tests for null, and whether that must be null."""
        return null_test(self.sql) if self.is_whole else None

    @property
    def present_columns(self) -> set[str]:
        """The columns that are not null if it is true."""
        test = self.null_test
        columns = {*self.facts.columns, *tested_columns(self.facts.range_tests)}
        return columns if test is None or test[1] else {*columns, test[0]}

    def renamed(self, renaming: Renaming, carry: Callable[[RangeTests], RangeTests]) -> Condition:
        """Return what the condition says about the rows of an input. It stays whole if all its columns are there."""
        mentioned = self.sql.columns
        replaced = {name: sql for name in {*mentioned, *self.facts.columns} if (sql := renaming(name)) is not None}
        columns = {name: sql.name for name, sql in replaced.items() if sql.name}
        computes = any(name in replaced and name not in columns for name in mentioned)
        is_whole = self.is_whole and self.sql.reads_only(replaced)
        renamed = self.sql.with_columns(replaced) if is_whole else self.sql
        is_whole &= not computes or renamed.size <= RENAMED_CHARS_MAX
        sql = renamed if is_whole else self.sql
        facts = self.facts.renamed(columns)
        facts = replace(facts, range_tests=carry(self.facts.range_tests)) if self.facts.range_tests else facts
        return Condition(sql, facts, self.node, self.can_fail or computes, is_whole)
