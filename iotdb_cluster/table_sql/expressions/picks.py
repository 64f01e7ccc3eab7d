"""Aggregates that return a value of one row, such as `last` and `max_by`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from iotdb_cluster.table_sql.expressions.tree import EMPTY, Sql, joined


class Ranking(NamedTuple):
    """Chooses the row with the least ("min") or greatest ("max") keys, among those that have all keys."""

    side: str
    keys: tuple[Sql, ...]
    filter: Sql = EMPTY
    over: Sql = EMPTY

    def sql(self, values: Sequence[Sql]) -> Sql:
        """Return an aggregate that yields one value of the chosen row, or a struct of several.

        The values break ties, so the result does not depend on the order in which rows arrive.
        """
        conditions = joined(filter(None, (self.filter, *(Sql("{} IS NOT NULL", key) for key in self.keys))), " AND ")
        order = joined(dict.fromkeys((*self.keys, *values)))
        value = values[0] if len(values) == 1 else Sql("row({})", joined(values))
        template = "arg_{side}_null({value}, CASE WHEN {conditions} THEN row({order}) END){over}"
        return Sql(template, self.side, value, conditions, order, self.over)


class RowPick(NamedTuple):
    """An aggregate such as `last` or `max_by`: an expression evaluated in the row that a ranking chooses."""

    ranking: Ranking
    value: Sql

    def rewritten(self, rewrite: Callable[[Sql], Sql]) -> RowPick:
        """Return the same pick with a function applied to each of its expressions."""
        side, keys, test, over = self.ranking
        return RowPick(Ranking(side, tuple(map(rewrite, keys)), rewrite(test), rewrite(over)), rewrite(self.value))
