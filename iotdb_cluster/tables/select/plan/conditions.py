"""The conditions of filters and joins."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TypeAlias, TypeVar

from sqlglot import exp

from iotdb_cluster.tables.select.values import NO_FACTS, ConditionFacts, names_in, substitute

T = TypeVar("T")
Renaming: TypeAlias = Callable[[str], str | None]
"""Returns the column of an input that holds the values of an output column, or None if there is none."""


@dataclass(frozen=True, slots=True)
class Condition:
    """One of the conditions that a row must all satisfy. `node` is its syntax for EXPLAIN, if the query spells it.

    A condition that `is_movable` cannot fail, so it may run for rows that the query would never test. Of any other,
    only the `facts` may be applied early.
    """

    sql: str
    facts: ConditionFacts = NO_FACTS
    node: exp.Expr | None = None
    is_movable: bool = False

    def renamed(self, renaming: Renaming) -> Condition:
        """Return what the condition says about the columns of an input. It stays movable if they are all there."""
        mentioned = names_in(self.sql)
        names = {name: column for name in mentioned if (column := renaming(name)) is not None}
        is_whole = names.keys() >= set(mentioned)

        def kept(facts: Mapping[str, T]) -> dict[str, T]:
            return {column: fact for name, fact in facts.items() if (column := renaming(name)) is not None}

        facts = self.facts
        ranges, choices = kept(facts.ranges), kept(facts.choices)
        # Two outputs can be the same input column, of whose facts only one is then kept.
        is_exact = facts.exact and len(ranges) + len(choices) == len(facts.ranges) + len(facts.choices)
        equal = (names[facts.equal[0]], names[facts.equal[1]]) if facts.equal and is_whole else None
        return Condition(
            substitute(self.sql, names),
            ConditionFacts(ranges, choices, is_exact, equal, kept(facts.bounds)),
            self.node,
            self.is_movable and is_whole,
        )
