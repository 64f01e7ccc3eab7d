"""Aggregates that find the least or greatest value, or return a value of the row that has it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Literal

from iotdb_cluster.query.requests import Needs
from iotdb_cluster.table_sql.expressions.calls import (
    NUMBER,
    TEST,
    Dialects,
    Parameter,
    Partials,
    SqlAggregateFunction,
    SqlCall,
    States,
    X,
    Y,
)
from iotdb_cluster.table_sql.expressions.picks import RowPick
from iotdb_cluster.table_sql.expressions.result_sizes import chosen_size
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import AS_TIME, BOOLEAN, FLOATS, MICRO_TIMESTAMP, TIMESTAMP
from iotdb_cluster.table_sql.expressions.values import SqlValue, widen
from iotdb_cluster.table_sql.functions.moving import moving_aggregate

_TIME = Parameter("time", (*AS_TIME, MICRO_TIMESTAMP), TIMESTAMP, optional=True)
_ENDS = {"min": "first", "max": "last"}


def _split(side: str, call: SqlCall, partials: Partials) -> Sql:
    return Sql("{}({})", side, partials.aggregate(call.apply(side, *call.sql), call.values[0].type))


def _from_states(side: str, call: SqlCall, states: States) -> Sql | None:
    (value,) = call.values
    if states.is_time(value):
        return states.merge(side, states.column("first_time" if side == "min" else "last_time"))
    return states.merge(side, states.column(side, value, Needs.EXTREMES)) if states.is_number_field(value) else None


def _farthest(call: SqlCall, lowest: Sql, highest: Sql) -> Sql:
    opposite = Sql("-{}", lowest) if call.values[0].type in FLOATS else Sql("-CAST({} AS HUGEINT)", lowest)
    return Sql("CASE WHEN {highest} >= {opposite} THEN {highest} ELSE {lowest} END", highest, opposite, lowest)


def _extreme(call: SqlCall) -> Sql:
    return _farthest(call, call.apply("min", *call.sql), call.apply("max", *call.sql))


def _split_extreme(call: SqlCall, partials: Partials) -> Sql:
    return _farthest(call, _split("min", call, partials), _split("max", call, partials))


def _extreme_from_states(call: SqlCall, states: States) -> Sql | None:
    lowest, highest = (_from_states(side, call, states) for side in ("min", "max"))
    return _farthest(call, lowest, highest) if lowest and highest else None


def _side(name: Literal["min", "max"], description: str, example: str, *table_aliases: str) -> SqlAggregateFunction:
    return SqlAggregateFunction(
        name,
        (X,),
        None,
        name,
        description,
        example,
        split=partial(_split, name),
        from_states=partial(_from_states, name),
        from_neighbors=partial(moving_aggregate, name),
        ignores_repeats=True,
        compares_values=True,
        result_size=chosen_size,
        extreme=name,
        table_aliases=table_aliases,
    )


def _of_conditions(
    side: SqlAggregateFunction, _rules: Any, values: Sequence[SqlValue], apply: Callable[..., SqlValue]
) -> SqlValue:
    return apply(side, widen(values[0], BOOLEAN))


_MIN = _side("min", "Least value. Also `any_value`.", "min(s) -> 'Fan'", "any_value")
_MAX = _side("max", "Greatest value. NaN is greater than all numbers.", "max(n) -> 10")
# fmt: off
EXTREMES = (
    _MIN,
    _MAX,
    SqlAggregateFunction(
        "extreme", (NUMBER,), None, _extreme, "The value farthest from 0; the positive one in a tie.",
        "extreme(x - 1) -> -1.5", split=_split_extreme, from_states=_extreme_from_states, dialects=Dialects.TABLE),
    SqlAggregateFunction(
        "bool_and", (TEST,), BOOLEAN, None, "Whether all values are true. Also `every`.", "bool_and(n = 4) -> false",
        compose=partial(_of_conditions, _MIN), aliases=("every",)),
    SqlAggregateFunction(
        "bool_or", (TEST,), BOOLEAN, None, "Whether any value is true.", "bool_or(n = 4) -> true",
        compose=partial(_of_conditions, _MAX)),
)
# fmt: on


def _by_time(
    side: str, name: str, parameters: tuple[Parameter, ...], description: str, example: str
) -> SqlAggregateFunction:
    def pick(call: SqlCall) -> RowPick:
        return call.pick(side, call.sql[0], call.sql[-1], call.sql[-2])

    def from_states(call: SqlCall, states: States) -> Sql | RowPick | None:
        *values, time = call.values
        return states.end(_ENDS[side], values[0], values[-1], call) if states.is_time(time) else None

    return SqlAggregateFunction(
        name, (*parameters, _TIME), None, None, description, example, pick=pick, from_states=from_states
    )


def _by_value(side: str, description: str, example: str) -> SqlAggregateFunction:
    def pick(call: SqlCall) -> RowPick:
        return call.pick(side, *call.sql)

    def from_states(call: SqlCall, states: States) -> Sql | RowPick | None:
        value, key = call.values
        return states.end(_ENDS[side], value, key, call) if states.is_time(key) else None

    return SqlAggregateFunction(
        f"{side}_by", (X, Y), None, None, description, example, pick=pick, from_states=from_states
    )


# fmt: off
CHOSEN_ROWS = (
    _by_time("min", "first", (X,), "The earliest value that is not null; the least one if times are equal.",
             "first(s) -> 'pump'"),
    _by_time("max", "last", (X,), "The latest value that is not null; the greatest one if times are equal.",
             "last(s) -> 'Fan'"),
    _by_time("min", "first_by", (X, Y), "x, even if null, in the row that `first(y)` takes.", "first_by(n, s) -> 4"),
    _by_time("max", "last_by", (X, Y), "x, even if null, in the row that `last(y)` takes.", "last_by(s, time) -> null"),
    _by_value("min", "x, even if null, in the row with the least y.", "min_by(s, x) -> 'pump'"),
    _by_value("max", "x, even if null, in the row with the greatest y.", "max_by(time, x) -> 4"),
)
# fmt: on
