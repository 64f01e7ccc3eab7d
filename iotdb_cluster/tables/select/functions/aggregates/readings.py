"""Functions that compare each reading with the previous one of the same device."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import NamedTuple

from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.select.expressions.calls import Parameter, SqlCall, TableSqlFunction, aggregate_function
from iotdb_cluster.tables.select.expressions.group_windows import GroupWindow
from iotdb_cluster.tables.select.expressions.tree import Sql
from iotdb_cluster.tables.select.expressions.types import AS_NUMBER, AS_TIME, DOUBLE, FLOATS, MICRO_TIMESTAMP
from iotdb_cluster.tables.select.expressions.values import bind, failure

_METHODS = ("linear", "previous")
_VALUE, _TIME = Parameter("x", AS_NUMBER), Parameter("time", (*AS_TIME, MICRO_TIMESTAMP), optional=True)


class _Step(NamedTuple):
    """The SQL of a reading, of the previous one, and of the time between them."""

    value: Sql
    previous: Sql
    elapsed: Sql


def _step(call: SqlCall) -> _Step:
    value, time = call.apply_filter(call.sql[0]), call.sql[-1]
    value, order = Sql("CASE WHEN {} IS NOT NULL THEN {} END", time, value), Sql(" ORDER BY {}", time)
    previous, previous_time = (
        call.window(GroupWindow(Sql("lag({} IGNORE NULLS)", sql), order, call.device))
        for sql in (value, Sql("CASE WHEN {} IS NOT NULL THEN {} END", value, time))
    )
    refusal = failure("two different readings have the same time: group the rows by device")
    checked = Sql(
        "CASE WHEN {time} = {previous_time} AND {value} <> {previous} THEN {refusal} ELSE {previous} END",
        time,
        previous_time,
        value,
        previous,
        refusal,
    )
    return _Step(value, checked, Sql("CASE WHEN {} IS NOT NULL THEN {} - {} END", value, time, previous_time))


def counter_step(call: SqlCall) -> Sql:
    """Return SQL for a counter's increase since the previous reading. Integers are subtracted exactly."""
    value, previous, _ = _step(call)
    exact = "DOUBLE" if call.values[0].type in FLOATS else "HUGEINT"
    return bind(f"CAST(CASE WHEN v < p THEN v ELSE CAST(v AS {exact}) - p END AS DOUBLE)", v=value, p=previous)


def _increase(call: SqlCall) -> Sql:
    return Sql("coalesce(sum({}), CASE WHEN count({}) > 0 THEN 0 END)", counter_step(call), _step(call).value)


def _time_weighted_average(call: SqlCall) -> Sql:
    method = call.values[1].constant if len(call.values) == 3 else "linear"
    if not isinstance(method, str) or method.lower() not in _METHODS:
        raise semantic_error("the method of time_weighted_avg must be 'linear' or 'previous'")
    value, previous, elapsed = _step(call)
    height = Sql("({} + {}) / 2", previous, value) if method.lower() == "linear" else previous
    return Sql("coalesce(sum({height} * {elapsed}) / nullif(sum({elapsed}), 0), avg({value}))", height, elapsed, value)


_aggregate = partial(aggregate_function, refuses=("DISTINCT", "OVER"), is_per_device=True)
# fmt: off
READING_FUNCTIONS = (
    _aggregate("increase", (_VALUE, _TIME), DOUBLE, _increase,
               "The growth of a counter from the group's first reading to its last, added up over the devices. A "
               "decrease is a reset to 0. For periods that add up, see [daily energy](recipes.md#daily-energy).",
               "increase(n) -> 6.0"),
    _aggregate("time_weighted_avg",
               (replace(_VALUE, converted=DOUBLE), Parameter("method", optional=True, default="linear"), _TIME), DOUBLE,
               _time_weighted_average,
               "The mean over the time between each device's first and last reading in the group. The value changes "
               "evenly between readings, or is held with the method `'previous'` instead of `'linear'`.",
               "time_weighted_avg(n) -> 6.0"),
    TableSqlFunction("counter_diff", (_VALUE, _TIME), DOUBLE, counter_step,
                     "The growth of a counter since the device's previous reading among the rows that pass `WHERE`. "
                     "A decrease is a reset to 0.", "counter_diff(n) -> null, 0.0, 6.0", fallible=True,
                     is_per_device=True),
)
# fmt: on
