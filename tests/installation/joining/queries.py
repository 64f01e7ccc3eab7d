"""Queries with joins and window functions, and their results by nested loops.

The SQL is a template: `{t}` is the present name of the table `t`, and `{t_c}` that of its column `c`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from tests.installation.joining.tables import Key, Kind, Row, Table, Tables, Windows
from tests.installation.times import HOUR

type Joined = dict[str, Row]  # a row of each table, which is empty if a LEFT JOIN has found none
type Group = list[Joined]


class Term(NamedTuple):
    """An expression, whose `value` is a function of a `Joined` row, or for an aggregate of a `Group`."""

    sql: str
    value: Callable[[Any], Any]


def column(table: str, name: str) -> Term:
    return Term(f"{table}.{{{table}_{name}}}", lambda joined: joined[table].get(name))


def strict(template: str, function: Callable[..., Any], *terms: Term) -> Term:
    """Return an expression that is null if one of its arguments is."""

    def value(item: Any) -> Any:
        arguments = [term.value(item) for term in terms]
        return None if None in arguments else function(*arguments)

    return Term(template.format(*(term.sql for term in terms)), value)


def of_values(function: Callable[[list[Any]], Any], values: Sequence[Any]) -> Any:
    present = [value for value in values if value is not None]
    return function(present) if present or function is len else None


def aggregate(name: str, function: Callable[[list[Any]], Any], term: Term) -> Term:
    return Term(f"{name}({term.sql})", lambda group: of_values(function, list(map(term.value, group))))


class Comparison(NamedTuple):
    """A window function. Its `value` is a function of a group and of all groups in the same `partition`."""

    sql: str
    partition: Sequence[Term]
    value: Callable[[Group, list[Group]], Any]


@dataclass(frozen=True)
class Join:
    table: str
    is_left: bool
    conditions: Sequence[Term]
    is_asof: bool = False
    tolerance_hours: int = 0
    windows: Windows | None = None  # of the first table's time, if the table's own time must equal their start

    @property
    def sql(self) -> str:
        tolerance = f"(TOLERANCE {self.tolerance_hours}h) " * bool(self.tolerance_hours)
        conditions = " AND ".join(term.sql for term in self.conditions) or "true"
        kind = f"{'ASOF ' * self.is_asof}{tolerance}{'LEFT ' * self.is_left}"
        return f"{kind}JOIN {{{self.table}}} {self.table} ON {conditions}"

    def extend(self, joined: Joined, time: int, rows: Sequence[Row]) -> list[Joined]:
        candidates = (joined | {self.table: row} for row in rows)
        matches = [each for each in candidates if all(term.value(each) for term in self.conditions)]
        if self.is_asof:
            matches = matches[-1:]
        if self.tolerance_hours:
            matches = [each for each in matches if time - each[self.table]["time"] <= self.tolerance_hours * HOUR]
        return matches or [joined | {self.table: {}}] * self.is_left

    def earliest_time(self, start: int) -> int:
        """Return the first time of the joined table that a window with this start can depend on."""
        return self.windows.start(start) if self.windows else start - self.tolerance_hours * HOUR

    @property
    def longest_reach(self) -> int:
        return (self.windows.hours + 2 * bool(self.windows.zone) if self.windows else self.tolerance_hours) * HOUR


@dataclass(frozen=True)
class Query:
    first: str
    windows: Windows
    keys: dict[str, Term]
    aggregates: dict[str, Term]
    joins: Sequence[Join] = ()
    comparisons: Sequence[Comparison] = ()
    where: Term | None = None
    having: Term | None = None

    @property
    def sources(self) -> list[str]:
        return [self.first, *(join.table for join in self.joins)]

    @property
    def fields(self) -> list[str]:
        return [*self.aggregates, *(f"compared{number}" for number in range(len(self.comparisons)))]

    @property
    def sql(self) -> str:
        window = self.windows.sql(column(self.first, "time").sql)
        outputs = [f"{window} AS time", *(f"{term.sql} AS {name}" for name, term in self.keys.items())]
        terms = (*self.aggregates.values(), *self.comparisons)
        outputs += (f"{term.sql} AS {name}" for name, term in zip(self.fields, terms, strict=True))
        clauses = [f"SELECT {', '.join(outputs)} FROM {{{self.first}}} {self.first}"]
        clauses += (join.sql for join in self.joins)
        clauses += [f"WHERE {self.where.sql}"] if self.where else []
        clauses.append(f"GROUP BY {', '.join(map(str, range(1, len(self.keys) + 2)))}")
        return " ".join(clauses + ([f"HAVING {self.having.sql}"] if self.having else []))

    def empty_view(self, name: str) -> Table:
        return Table(name, Kind.VIEW, tuple(self.keys), self.windows)

    def result(self, tables: Tables) -> dict[Key, Row]:
        rows = [{self.first: row} for row in tables[self.first].select()]
        for join in self.joins:
            right = tables[join.table].versions()
            rows = [longer for joined in rows for longer in join.extend(joined, joined[self.first]["time"], right)]

        groups: dict[Key, Group] = defaultdict(list)
        for joined in rows:
            if self.where is None or self.where.value(joined):
                start = self.windows.start(joined[self.first]["time"])
                groups[start, *(term.value(joined) for term in self.keys.values())].append(joined)
        groups = {key: group for key, group in groups.items() if self.having is None or self.having.value(group)}

        values = {key: [term.value(group) for term in self.aggregates.values()] for key, group in groups.items()}
        for comparison in self.comparisons:
            partitions: dict[Key, list[Key]] = defaultdict(list)
            for key, group in groups.items():
                partitions[key[0], *(term.value(group[0]) for term in comparison.partition)].append(key)
            for keys in partitions.values():
                for key in keys:
                    values[key].append(comparison.value(groups[key], [groups[other] for other in keys]))
        return {key: dict(zip(self.fields, cells, strict=True)) for key, cells in values.items()}
