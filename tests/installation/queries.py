"""Generates conditions and queries, each as SQL and as a plain computation on rows.

The SQL has placeholders such as `{temp}`, because the table and its columns can be renamed at any time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from random import Random
from typing import Any, NamedTuple

from tests.installation.expressions import draw_expression
from tests.installation.model import DOORS, TEMPS, Row
from tests.installation.times import DAY, HOUR, MINUTE, Times

Result = list[tuple[Any, ...]]
GroupKey = tuple[Any, ...]


class Condition(NamedTuple):
    sql: str
    holds: Callable[[Row], bool]

    def __and__(self, other: Condition) -> Condition:
        return Condition(f"{self.sql} AND {other.sql}", lambda row: self.holds(row) and other.holds(row))


class Query(NamedTuple):
    sql: str
    result: Callable[[Sequence[Row]], Result]

    def where(self, condition: Condition) -> Query:
        sql = self.sql.replace("FROM {table}", f"FROM {{table}} WHERE {condition.sql}")
        return Query(sql, lambda rows: self.result(list(filter(condition.holds, rows))))


def of_unit(unit: str) -> Condition:
    return Condition(f"{{unit}} = '{unit}'", lambda row: row.unit == unit)


def draw_range(rng: Random, times: Times, example: Row) -> Condition:
    """Return a condition on times and tags that selects the example, or rows near it."""
    low = times.bound(rng, example.time - rng.choice((0, 1, MINUTE)))
    high = times.bound(rng, example.time + rng.choice((0, MINUTE, 5 * MINUTE, HOUR)))
    low, high = sorted((low, high))
    period = rng.choice(
        (
            Condition(f"time >= {low} AND time <= {high}", lambda row: low <= row.time <= high),
            Condition(f"time BETWEEN {low} AND {high}", lambda row: low <= row.time <= high),
            Condition(f"time >= {low} AND time < {high}", lambda row: low <= row.time < high),
            Condition(f"{low} < time AND {high} >= time", lambda row: low < row.time <= high),
            Condition(f"(time = {low} OR time = {high})", lambda row: row.time in (low, high)),
        )
    )
    site = Condition(f"{{site}} = '{example.site}'", lambda row: row.site == example.site)
    other_units = Condition(f"{{unit}} <> '{example.unit}'", lambda row: row.unit != example.unit)
    return rng.choice((period, period & site, period & of_unit(example.unit), period & site & other_units))


def draw_value_test(rng: Random, times: Times, example: Row) -> Condition:
    """Return a condition on fields that selects a small part of the rows."""
    if rng.random() < 0.3:
        return Condition(*draw_expression(rng, "BOOLEAN")) & draw_range(rng, times, example)
    limit = rng.choice(TEMPS[-100:])
    door = rng.choice(DOORS)
    listed = [example.temp or 0, *rng.sample(TEMPS, rng.choice((1, 5, 70)))]
    return rng.choice(
        (
            Condition(f"{{temp}} > {limit}", lambda row: row.temp is not None and row.temp > limit),
            Condition(f"{{temp}} IN {tuple(listed)}", lambda row: row.temp in listed),
            Condition("{temp} IS NULL", lambda row: row.temp is None) & of_unit(example.unit),
            Condition(f"{{door}} = '{door}'", lambda row: row.door == door) & draw_range(rng, times, example),
        )
    )


def draw_condition(rng: Random, times: Times, example: Row) -> Condition:
    return rng.choice((draw_range, draw_value_test))(rng, times, example)


def _of_temps(function: Callable[[list[float]], float]) -> Callable[[Sequence[Row]], float | None]:
    return lambda rows: function(temps) if (temps := [row.temp for row in rows if row.temp is not None]) else None


KEYS: dict[str, tuple[str, Callable[[Row], Any]]] = {
    "time": ("date_bin(1h, time)", lambda row: row.time - row.time % HOUR),
    "day": ("date_bin(1d, time)", lambda row: row.time - row.time % DAY),
    "site": ("{site}", attrgetter("site")),
    "unit": ("{unit}", attrgetter("unit")),
    "door": ("{door}", attrgetter("door")),
}
AGGREGATES: dict[str, tuple[str, Callable[[Sequence[Row]], Any]]] = {  # of rows in order of time
    "readings": ("count(*)", len),
    "doors": ("count({door})", lambda rows: sum(row.door is not None for row in rows)),
    "total": ("sum({temp})", _of_temps(sum)),
    "coldest": ("min({temp})", _of_temps(min)),
    "warmest": ("max({temp})", _of_temps(max)),
    "newest": ("max(time)", lambda rows: rows[-1].time if rows else None),
    "earliest": ("first({temp})", _of_temps(lambda temps: temps[0])),
    "latest": ("last({temp})", _of_temps(lambda temps: temps[-1])),
}
PER_UNIT = ("earliest", "latest")  # ambiguous if two units have the same time


def group_rows[AnyRow](rows: Iterable[AnyRow], key_of: Callable[[AnyRow], GroupKey]) -> dict[GroupKey, list[AnyRow]]:
    """Return the rows of each key, in their given order."""
    groups: dict[GroupKey, list[AnyRow]] = {}
    for row in rows:
        groups.setdefault(key_of(row), []).append(row)
    return groups


def aggregation(keys: Sequence[str], aggregates: Sequence[str]) -> Query:
    def result(rows: Sequence[Row]) -> Result:
        groups = group_rows(sorted(rows), lambda row: tuple(KEYS[name][1](row) for name in keys))
        if not keys:
            groups.setdefault((), [])  # without GROUP BY, even no rows give a result
        return [(*key, *(AGGREGATES[name][1](group) for name in aggregates)) for key, group in groups.items()]

    columns = ", ".join(f"{(KEYS | AGGREGATES)[name][0]} AS {name}" for name in (*keys, *aggregates))
    positions = ", ".join(str(position + 1) for position in range(len(keys)))
    return Query(f"SELECT {columns} FROM {{table}}" + (f" GROUP BY {positions}" if keys else ""), result)


ALL_ROWS = Query("SELECT time, {site} AS site, {unit} AS unit, {temp} AS temp, {door} AS door FROM {table}", list)
NEWEST_ROWS = Query(
    f"{ALL_ROWS.sql} ORDER BY 1 DESC, 3 LIMIT 5", lambda rows: sorted(rows, key=lambda row: (-row.time, row.unit))[:5]
)


def draw_query(rng: Random, times: Times, rows: Sequence[Row]) -> Query:
    keys = rng.sample(list(KEYS), rng.randrange(3))
    aggregates = [name for name in AGGREGATES if "unit" in keys or name not in PER_UNIT]
    grouped = aggregation(keys, rng.sample(aggregates, rng.randint(1, 4)))
    query = rng.choice((grouped, grouped, grouped, aggregation(["unit"], ["latest"]), ALL_ROWS, NEWEST_ROWS))
    return query.where(draw_condition(rng, times, rng.choice(rows))) if rows and rng.random() < 0.5 else query
