"""Functions that compare each reading with the previous one of the same device."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from iotdb_cluster.table_sql.expressions.calls import (
    Parameter,
    Partials,
    SqlAggregateFunction,
    SqlCall,
    SqlScalarFunction,
)
from iotdb_cluster.table_sql.expressions.group_windows import GroupWindow
from iotdb_cluster.table_sql.expressions.neighbor_rows import ReadingStep
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import AS_NUMBER, AS_TIME, DOUBLE, FLOATS, INT64, MICRO_TIMESTAMP
from iotdb_cluster.table_sql.expressions.values import bind, failure
from iotdb_cluster.tables.errors import semantic_error

_METHODS = ("linear", "previous")
_VALUE, _TIME = Parameter("x", AS_NUMBER), Parameter("time", (*AS_TIME, MICRO_TIMESTAMP), optional=True)
_TIED_READINGS = "two different readings have the same time: group the rows by device"
_EARLIER_TIMES = " RANGE BETWEEN UNBOUNDED PRECEDING AND CURRENT ROW EXCLUDE GROUP"


def _reading(call: SqlCall) -> Sql:
    """Return the value of a row, or null if the row has no time or FILTER excludes it."""
    return Sql("CASE WHEN {} IS NOT NULL THEN {} END", call.sql[-1], call.apply_filter(call.sql[0]))


def _step(call: SqlCall) -> ReadingStep:
    """Compare a reading with the previous row of its group. Of several copies, only the first has a step."""
    if call.neighbors is not None:
        return call.neighbors.step(call.filtered(call.values[0]), call.values[-1])
    value = _reading(call)
    time = call.sql[-1]
    previous, previous_time = (
        call.window(GroupWindow(Sql("lag({} IGNORE NULLS)", sql), Sql(" ORDER BY {}", time), call.device))
        for sql in (value, Sql("CASE WHEN {} IS NOT NULL THEN {} END", value, time))
    )
    template = "CASE WHEN {time} = {previous_time} AND {value} <> {previous} THEN {refusal} ELSE {previous} END"
    checked = Sql(template, time, previous_time, value, previous, failure(_TIED_READINGS))
    return ReadingStep(value, checked, Sql("CASE WHEN {} IS NOT NULL THEN {} - {} END", value, time, previous_time))


def _growth(call: SqlCall, value: Sql, previous: Sql) -> Sql:
    """Return SQL for a counter's increase from one reading to the next. Integers are subtracted exactly."""
    exact = "DOUBLE" if call.values[0].type in FLOATS else "HUGEINT"
    step = partial(Sql, "CAST(CASE WHEN {v} < {p} THEN {v} ELSE CAST({v} AS {exact}) - {p} END AS DOUBLE)")
    if value.name and previous.name:
        return step(value, previous, exact)
    return bind(step("v", "p", exact), v=value, p=previous)


def _counter_diff(call: SqlCall) -> Sql:
    """Return the growth since the last reading with an earlier time, which is the same for all copies of a row."""
    if call.neighbors is not None:  # stored rows have no copies
        value, previous, _ = _step(call)
        return _growth(call, value, previous)
    value = _reading(call)
    latest = GroupWindow(Sql("last_value({} IGNORE NULLS)", value), Sql(" ORDER BY {}", call.sql[-1]), call.device)
    earlier = latest._replace(order=latest.order + _EARLIER_TIMES)
    # The default frame ends with the last row that has the current time.
    template = "CASE WHEN {} <> {} THEN {} ELSE {} END"
    previous = Sql(template, value, call.window(latest), failure(_TIED_READINGS), call.window(earlier))
    return _growth(call, value, previous)


def _increase(call: SqlCall, partials: Partials | None = None) -> Sql:
    value, previous, _ = _step(call)
    growth = _total("sum", _growth(call, value, previous), partials)
    return Sql("coalesce({}, CASE WHEN {} > 0 THEN 0 END)", growth, _total("count", value, partials))


def _time_weighted_average(call: SqlCall, partials: Partials | None = None) -> Sql:
    method = call.values[1].constant if len(call.values) == 3 else "linear"
    if not isinstance(method, str) or method.lower() not in _METHODS:
        raise semantic_error("the method of time_weighted_avg must be 'linear' or 'previous'")
    value, previous, elapsed = _step(call)
    height = Sql("({} + {}) / 2", previous, value) if method.lower() == "linear" else previous
    duration = Sql("CAST({} AS DOUBLE)", elapsed)
    if call.neighbors is None:  # if no time elapses, each device counts once, however often its reading is repeated
        value = Sql("CASE WHEN {} IS NULL THEN {} END", elapsed, value)
    return Sql(
        "coalesce({} / nullif({}, 0), {} / {})",
        _total("sum", Sql("{} * {}", height, duration), partials),
        _total("sum", duration, partials),
        _total("sum", value, partials),
        _total("count", value, partials),
    )


def _total(function: str, value: Sql, partials: Partials | None) -> Sql:
    """Return the sum or count of a value, over the rows or over the partial results of the data groups."""
    sql = Sql("{}({})", function, value)
    return sql if partials is None else Sql("sum({})", partials.aggregate(sql, DOUBLE if function == "sum" else INT64))


_aggregate = partial(SqlAggregateFunction, refuses=("DISTINCT", "OVER"), is_per_device=True)
# fmt: off
READING_AGGREGATES = (
    _aggregate("increase", (_VALUE, _TIME), DOUBLE, _increase,
               "The growth of a counter from the group's first reading to its last, added up over the devices. A "
               "decrease is a reset to 0. For periods that add up, see [daily energy](recipes.md#daily-energy).",
               "increase(n) -> 6.0", split=_increase),
    _aggregate("time_weighted_avg",
               (replace(_VALUE, converted=DOUBLE), Parameter("method", optional=True, default="linear"), _TIME), DOUBLE,
               _time_weighted_average,
               "The mean over the time between each device's first and last reading in the group. The value changes "
               "evenly between readings, or is held with the method `'previous'` instead of `'linear'`.",
               "time_weighted_avg(n) -> 6.0", split=_time_weighted_average),
)
COUNTER_DIFF = SqlScalarFunction(
    "counter_diff", (_VALUE, _TIME), DOUBLE, _counter_diff,
    "The growth of a counter since the device's previous reading among the rows that pass `WHERE`. A decrease is a "
    "reset to 0. All [copies of a row](table-select.md#counters-in-joins-and-unions) get the same result.",
    "counter_diff(n) -> null, 0.0, 6.0", fallible=True, is_per_device=True,
    from_neighbors=lambda call, rows: _counter_diff(replace(call, neighbors=rows)))
# fmt: on
