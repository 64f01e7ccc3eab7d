"""Aggregates that return a value of one row, such as `last` and `max_by`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple


class Ranking(NamedTuple):
    """Chooses the row with the least ("min") or greatest ("max") keys, among those that have all keys."""

    side: str
    keys: tuple[str, ...]
    filter: str = ""
    over: str = ""

    def sql(self, values: Sequence[str]) -> str:
        """Return an aggregate that yields one value of the chosen row, or a struct of several.

        The values break ties, so the result does not depend on the order in which rows arrive.
        """
        conditions = " AND ".join(filter(None, (self.filter, *(f"{key} IS NOT NULL" for key in self.keys))))
        order = ", ".join(dict.fromkeys((*self.keys, *values)))
        value = values[0] if len(values) == 1 else f"row({', '.join(values)})"
        return f"arg_{self.side}_null({value}, CASE WHEN {conditions} THEN row({order}) END){self.over}"


class RowPick(NamedTuple):
    """An aggregate such as `last` or `max_by`: an expression evaluated in the row that a ranking chooses."""

    ranking: Ranking
    value: str

    def rewritten(self, rewrite: Callable[[str], str]) -> RowPick:
        """Return the same pick with a function applied to each of its expressions."""
        side, keys, test, over = self.ranking
        return RowPick(Ranking(side, tuple(map(rewrite, keys)), rewrite(test), rewrite(over)), rewrite(self.value))


def select_with_picks(leading: Sequence[str], columns: Mapping[str, str | RowPick], clauses: str) -> str:
    """Build a SELECT of the `leading` items and the named `columns`, followed by `clauses`.

    Picks with the same ranking share one aggregate, so they take the same row in a tie.
    """
    items, shared, extracted = list(leading), dict[Ranking, dict[str, str]](), list[str]()
    for name, column in columns.items():
        if isinstance(column, str):
            items.append(f"{column} AS {name}")
        else:
            shared.setdefault(column.ranking, {})[name] = column.value
    for ranking, values in shared.items():
        name = next(iter(values))
        if len(values) > 1:
            name += "_row"
            extracted += [f"struct_extract_at({name}, {index}) AS {part}" for index, part in enumerate(values, 1)]
        items.append(f"{ranking.sql(list(values.values()))} AS {name}")
    sql = f"SELECT {', '.join(items) or 'count(*)'} {clauses}"
    return f"SELECT *, {', '.join(extracted)} FROM ({sql})" if extracted else sql
