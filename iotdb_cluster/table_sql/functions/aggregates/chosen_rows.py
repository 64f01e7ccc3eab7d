"""Aggregates that return a value of the first or last row, by time or by another value."""

from __future__ import annotations

from iotdb_cluster.table_sql.expressions.calls import Parameter, SqlAggregateFunction, SqlCall, States, X, Y
from iotdb_cluster.table_sql.expressions.picks import RowPick
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import AS_TIME, MICRO_TIMESTAMP, TIMESTAMP

_TIME = Parameter("time", (*AS_TIME, MICRO_TIMESTAMP), TIMESTAMP, optional=True)
_ENDS = {"min": "first", "max": "last"}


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
