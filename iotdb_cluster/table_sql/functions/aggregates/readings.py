"""Functions that compare each reading with the previous one of the same device."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.table_sql.expressions.calls import (
    Parameter,
    Partials,
    SqlAggregateFunction,
    SqlCall,
    SqlScalarFunction,
)
from iotdb_cluster.table_sql.expressions.group_windows import GroupWindow
from iotdb_cluster.table_sql.expressions.neighbor_rows import NeighborRows, ReadingStep
from iotdb_cluster.table_sql.expressions.nodes import WithoutNan
from iotdb_cluster.table_sql.expressions.tree import Sql, joined
from iotdb_cluster.table_sql.expressions.types import (
    AS_NUMBER,
    AS_TIME,
    DOUBLE,
    FLOAT,
    FLOATS,
    INT64,
    MICRO_TIMESTAMP,
    STRING,
    Type,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, bind, computed_value, evaluate_once, failure
from iotdb_cluster.tables.errors import semantic_error

ROLLOVER_SHARE_MIN = 0.9  # a counter that falls from a smaller share of its rollover was reset
DIP_DIVISOR = 100  # a fall by less than this part of a counter's value is a dip
RETURN_SHARE = 0.9  # a counter that is back above this share of its level in one step may not have been reset
RETURN_LEVEL_MIN = 10  # a count of rare events, which is a whole number, returns to a lower level by chance
IMPOSSIBLE_READING_WARNING = WarningText(
    "A counter has a reading below 0 or above its rollover, or a fall that may be no reset, so the growth in that "
    "window is NaN. Correct the reading with UPDATE, or give counter_diff an option; see "
    "docs/counters.md#impossible-readings."
)
IMPOSSIBLE_READING_ERROR = (
    "has a reading below 0 or above its rollover, or falls and is at once back near its level. For a meter that dips "
    "or sends zeros, use sum(counter_diff(x, tolerance => t)) with t above the dip. If such falls are resets, as for "
    "a count of each day or batch, add strict => false and no tolerance. To skip negative error codes, add both. For "
    "a value that is no counter, use diff or delta. See docs/counters.md#impossible-readings"
)
COUNTER_AGGREGATES = frozenset(("increase", "rate", "irate"))
_GROUPED_INCREASE = (
    "increase would lose the growth between these groups, because they divide the readings of a device: use "
    "sum(counter_diff(x)), or increase(x, within_group => true) for the growth from each group's first reading to "
    "its last"
)
_GROUPED_MEAN = (
    "time_weighted_avg would ignore the time between these groups, because they divide the readings of a device: use "
    "avg(x) over HOLD(DATA => t, SIZE => '1 hour'), or time_weighted_avg(x, within_group => true) for the mean from "
    "each group's first reading to its last"
)
_NAN = "CAST('nan' AS DOUBLE)"
_ROUNDING: dict[Type, float] = {FLOAT: 2.0**-23, DOUBLE: 2.0**-52}  # bounds the relative errors of two readings
_METHODS = ("linear", "previous")
_VALUE, _TIME = Parameter("x", AS_NUMBER), Parameter("time", (*AS_TIME, MICRO_TIMESTAMP), optional=True)
_WINDOWED = (_VALUE, _TIME, replace(_TIME, name="start"), replace(_TIME, name="end"))
_NEAR_INTERVALS = 1.1  # a series is taken to reach the end of a window that is nearer than this many mean intervals
_TIED_READINGS = "two different readings have the same time: group the rows by device"
_EARLIER_TIMES = " RANGE BETWEEN UNBOUNDED PRECEDING AND CURRENT ROW EXCLUDE GROUP"


def without_nan(value: SqlValue) -> SqlValue:
    """Replace NaN by null. DuckDB orders NaN above all numbers, so a counter's next reading would seem a reset."""
    if value.type not in FLOATS:
        return value
    return SqlValue(evaluate_once([value], lambda x: WithoutNan(x.sql)), value.type)


def counter_reading(value: SqlValue, *, is_tolerant: bool) -> SqlValue:
    """Replace the values that a counter skips by null: NaN, and in the tolerant form all that are not above 0."""
    if not is_tolerant:
        return without_nan(value)
    sql = evaluate_once([value], lambda x: Sql("CASE WHEN {} > 0 THEN {} END", x, without_nan(x)))
    return computed_value(sql, value.type)


def _skipping_nan(call: SqlCall) -> SqlCall:
    return replace(call, values=[without_nan(call.values[0]), *call.values[1:]])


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


def plain_growth(call: SqlCall, value: Sql, previous: Sql, level: Sql | None) -> Sql:
    """Return SQL for a counter's step from one reading to the next, which is NaN if the readings do not tell it.

    `level` is the last earlier reading above 0, or None to take each fall of 1% or more as a reset.

    Integers are subtracted exactly. A dip is a negative step, which the recovery offsets. Holding the highest reading
    instead would make a step depend on any number of earlier readings.
    """
    is_unknown = "{v} < 0" if level is None else f"{{v}} < 0 OR {_is_return('{v}', '{p}')}"
    after_zero = "" if level is None else f" WHEN {{p}} = 0 AND {_is_return('{v}', '{q}')} THEN {_NAN}"
    template = (
        f"CASE WHEN {_is_fall(call)} THEN CASE WHEN {is_unknown} THEN {_NAN} ELSE CAST({{v}} AS DOUBLE) END"
        f"{after_zero} ELSE CAST(CAST({{v}} AS {_exact_type(call)}) - {{p}} AS DOUBLE) END"
    )
    readings = {"v": value, "p": previous} | ({} if level is None else {"q": level})
    if all(reading.name for reading in readings.values()):
        return Sql(template, *readings.values())
    return bind(Sql(template, *readings), **readings)


def _is_return(value: str, level: str) -> str:
    """Return SQL that tests whether a value is too near the level before a fall for that to be a certain reset."""
    number = f"CAST({level} AS DOUBLE)"
    is_measured = f"({level} >= {RETURN_LEVEL_MIN} OR {number} > greatest(floor({number}), 0))"
    return f"{is_measured} AND {value} > {number} * {RETURN_SHARE}"


def _exact_type(call: SqlCall) -> str:
    return "DOUBLE" if call.values[0].type in FLOATS else "HUGEINT"


def _is_fall(call: SqlCall) -> str:
    """Return a template that tests whether the reading {v} is below {p} by more than a dip."""
    previous = f"CAST({{p}} AS {_exact_type(call)})"
    return f"{{v}} < {{p}} AND ({previous} - {{v}}) * {DIP_DIVISOR} >= abs({previous})"


def _is_dip(kind: Type, fall: str, level: str) -> str:
    """Return SQL that tests whether a fall from a level is within the tolerance t, or small if t is not 0."""
    # In binary, 25001 - 25000.999 exceeds 0.001.
    allowed = f"coalesce(t, 0) + CAST(greatest(v, p) AS DOUBLE) * {_ROUNDING.get(kind, 0)}"
    return f"({fall} <= {allowed} OR coalesce(t, 1) > 0 AND ({fall}) * {DIP_DIVISOR} < {level})"


def tolerant_growth(call: SqlCall, value: Sql, previous: Sql) -> Sql:
    """Return SQL for a step that can be a rollover, or NaN above it. The last two arguments are the options."""
    kind = call.values[0].type
    exact = _exact_type(call)
    change = f"CAST(v AS {exact}) - p"
    turn = f"CAST(r AS {exact})"
    step = (
        f"CASE WHEN v > p AND v <= r AND {_is_dip(kind, 'r - v + p', 'r')} THEN {change} - {turn}"  # back over it
        f" WHEN v >= p THEN {change}"
        f" WHEN {_is_dip(kind, f'-({change})', 'p')} THEN {change}"
        f" WHEN p BETWEEN r * {ROLLOVER_SHARE_MIN} AND r THEN {change} + {turn}"
        f" WHEN v < p THEN CAST(v AS {exact}) END"
    )
    is_unknown = "r > 0 AND v IS NOT NULL AND greatest(v, p) > r"
    if call.is_strict:  # a tolerance of 0 says that every fall is a reset
        is_dip = _is_dip(kind, f"-({change})", "p")
        is_unknown += f" OR v < p AND coalesce(t, 1) > 0 AND {_is_return('v', 'p')} AND NOT {is_dip}"
    checked = f"CASE WHEN {is_unknown} THEN {_NAN} ELSE CAST({step} AS DOUBLE) END"
    return bind(checked, v=value, p=previous, t=call.sql[-2], r=call.sql[-1])


def unless_negative(call: SqlCall, is_negative: Sql, step: Sql) -> Sql:
    """Make the step of a call with options NaN at a negative reading, unless that may be skipped as an error code."""
    is_impossible = is_negative if call.is_strict else Sql("{} AND {} > 0", is_negative, call.sql[-1])
    return Sql(f"(CASE WHEN {{}} THEN {_NAN} ELSE {{}} END)", is_impossible, step)


def is_impossible_step(step: Sql) -> Sql:
    """Return whether a step comes from a reading that contradicts its counter. Readings of NaN are skipped."""
    return Sql("isnan({})", step)


def _growth_in_group(call: SqlCall) -> Sql:
    """Return the step of a row from the previous one of its group. The call starts with x and the time."""
    counter, time = call.values[:2]

    def step(*, is_tolerant: bool) -> ReadingStep:
        return _step(replace(call, values=[counter_reading(counter, is_tolerant=is_tolerant), time]))

    value, previous, _ = step(is_tolerant=False)
    return plain_growth(call, value, previous, step(is_tolerant=True).previous if call.is_strict else None)


def _impossible_place(call: SqlCall, partials: Partials | None = None) -> Sql:
    return _least(Sql("CASE WHEN {} THEN {} END", is_impossible_step(_growth_in_group(call)), call.sql[2]), partials)


def _least_text(call: SqlCall, partials: Partials | None = None) -> Sql:
    return _least(call.sql[0], partials)


def _least(text: Sql, partials: Partials | None) -> Sql:
    sql = Sql("min({})", text)
    return sql if partials is None else Sql("min({})", partials.aggregate(sql, STRING))


def _with_previous(call: SqlCall, rows: NeighborRows | None, *, is_tolerant: bool) -> tuple[Sql, Sql]:
    """Return a row's reading and the last one that has an earlier time, which is the same for all copies of a row."""
    counter, time = call.values[:2]
    readings = replace(call, values=[counter_reading(counter, is_tolerant=is_tolerant), time], neighbors=rows)
    if rows is not None:  # stored rows have no copies
        return _step(readings)[:2]
    value = _reading(readings)
    latest = GroupWindow(Sql("last_value({} IGNORE NULLS)", value), Sql(" ORDER BY {}", time), call.device)
    earlier = latest._replace(order=latest.order + _EARLIER_TIMES)
    # The default frame ends with the last row that has the current time.
    template = "CASE WHEN {} <> {} THEN {} ELSE {} END"
    return value, Sql(template, value, call.window(latest), failure(_TIED_READINGS), call.window(earlier))


def _counter_diff(call: SqlCall, rows: NeighborRows | None = None) -> Sql:
    """Return the step of a row. The call has x and the time, and may have a tolerance and a rollover."""
    if len(call.values) == 2:
        level = _with_previous(call, rows, is_tolerant=True)[1] if call.is_strict else None
        return plain_growth(call, *_with_previous(call, rows, is_tolerant=False), level)
    step = tolerant_growth(call, *_with_previous(call, rows, is_tolerant=True))
    return unless_negative(call, Sql("{} < 0", call.sql[0]), step)


def _increase(call: SqlCall, partials: Partials | None = None) -> Sql:
    if len(call.values) > 2:
        return _Series("increase", call, partials).increase()
    value = _step(_skipping_nan(call)).value
    growth = _total("sum", _growth_in_group(call), partials)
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


class _Series:
    """Builds the aggregates over a group that holds the readings of one device.

    The arguments are the value, its time and optionally the bounds of a window, to which results are extrapolated by
    the rule of Prometheus.
    """

    def __init__(self, name: str, call: SqlCall, partials: Partials | None) -> None:
        if len(call.values) == 3:
            raise semantic_error(f"write {name}(x, time, start, end), or leave out both start and end", "42883")
        self._name = name
        self._call = call
        self._partials = partials
        self._bounds = call.values[2:]
        self._value, _, elapsed = _step(_skipping_nan(replace(call, values=call.values[:2])))
        self._elapsed = self._if_reading(elapsed)
        self._steps = _total("count", Sql("nullif({}, 0)", self._elapsed), partials)
        self._first_ns, self._last_ns = self._range_ns(call.values[1])
        self._span = _seconds(self._first_ns, self._last_ns)

    def increase(self) -> Sql:
        growth = _total("sum", _growth_in_group(self._call), self._partials)
        if not self._bounds:
            return self._checked(growth)
        before, after = self._margins()
        first = self._at_end("min", Sql("CAST({} AS DOUBLE)", self._value), DOUBLE)
        # A counter cannot have started below zero.
        template = "{growth} * (1 + {after}) + least({growth} * {before}, CASE WHEN {first} >= 0 THEN {first} END)"
        return self._checked(Sql(template, growth, after, before, first))

    def rate(self) -> Sql:
        return Sql("{} / {}", self.increase(), _seconds(*self._window_ns()) if self._bounds else self._span)

    def irate(self) -> Sql:
        growth = _growth_in_group(self._call)
        slope = Sql("{} * {} / nullif({}, 0)", growth, self._per_second(self._call.values[1]), self._elapsed)
        return self._checked(self._at_end("max", slope, DOUBLE))

    def delta(self) -> Sql:
        kind = self._call.values[0].type
        first, last = (self._at_end(side, self._value, kind) for side in ("min", "max"))
        change = Sql("CAST(CAST({} AS {}) - {} AS DOUBLE)", last, "DOUBLE" if kind in FLOATS else "HUGEINT", first)
        return self._checked(Sql("{} * (1 + {} + {})", change, *self._margins()) if self._bounds else change)

    def _margins(self) -> list[Sql]:
        """Return how far the series extends before its first reading and after its last, as fractions of its span."""
        start, end = self._window_ns()
        template = "CASE WHEN {gap} < {span} / {steps} * {} THEN {gap} / {span} ELSE 0.5 / {steps} END"
        gaps = _seconds(start, self._first_ns), _seconds(self._last_ns, end)
        return [Sql(template, gap, self._span, self._steps, str(_NEAR_INTERVALS)) for gap in gaps]

    def _checked(self, result: Sql) -> Sql:
        """Make a result null for fewer than two readings, and an error if the group is not one series in one window."""
        devices = _total("count", Sql("CASE WHEN {} IS NULL THEN {} END", self._elapsed, self._value), self._partials)
        problems = {"the readings of one device: group the rows by all tags": Sql("{} > 1", devices)}
        if self._bounds:
            starts, ends = map(self._range_ns, self._bounds)
            problems["one window for each group: group the rows by its start and end"] = Sql(
                "{} <> {} OR {} <> {}", *starts, *ends
            )
            problems["readings between start and end: select them with WHERE"] = Sql(
                "{} < {} OR {} > {}", self._first_ns, starts[0], self._last_ns, ends[0]
            )
            result = Sql("CASE WHEN {} < {} THEN {} END", starts[0], ends[0], result)  # either may be null
        cases = (Sql("WHEN {} THEN {}", test, failure(f"{self._name} needs {need}")) for need, test in problems.items())
        return Sql("CASE {} WHEN {} > 0 THEN {} END", joined(cases, " "), self._steps, result)

    def _if_reading(self, sql: Sql) -> Sql:
        return Sql("CASE WHEN {} IS NOT NULL THEN CAST({} AS BIGINT) END", self._value, sql)

    def _per_second(self, time: SqlValue) -> int:
        return PER_SECOND["us"] if time.type is MICRO_TIMESTAMP else self._call.calendar.per_second

    def _window_ns(self) -> list[Sql]:
        return [self._range_ns(bound)[0] for bound in self._bounds]

    def _range_ns(self, time: SqlValue) -> list[Sql]:
        """Return the least and the greatest value of a time among the readings, in nanoseconds."""
        ends = []
        for side in ("min", "max"):
            end = Sql("{}({})", side, self._if_reading(time.sql))
            if self._partials is not None:
                end = Sql("{}({})", side, self._partials.aggregate(end, INT64))
            ends.append(Sql("(CAST({} AS HUGEINT) * {})", end, PER_SECOND["ns"] // self._per_second(time)))
        return ends

    def _at_end(self, side: str, value: Sql, kind: Type) -> Sql:
        """Return the earliest ("min") or latest ("max") value that is not null."""
        time = Sql("CASE WHEN {} IS NOT NULL THEN CAST({} AS BIGINT) END", value, self._call.sql[1])
        if self._partials is not None:
            value = self._partials.aggregate(Sql("{}({}, {})", f"arg_{side}", value, time), kind)
            time = self._partials.aggregate(Sql("{}({})", side, time), INT64)
        return Sql("{}({}, {})", f"arg_{side}", value, time)


def _seconds(start_ns: Sql, end_ns: Sql) -> Sql:
    return Sql("(CAST({} - {} AS DOUBLE) / 1e9)", end_ns, start_ns)


def _of_series(
    name: str, parameters: tuple[Parameter, ...], method: Callable[[_Series], Sql], description: str, example: str
) -> SqlAggregateFunction:
    def build(call: SqlCall, partials: Partials | None = None) -> Sql:
        return method(_Series(name, call, partials))

    description += " See [rates](table-select.md#rates)."
    return _aggregate(name, parameters, DOUBLE, build, description, example, split=build)


_aggregate = partial(SqlAggregateFunction, refuses=("DISTINCT", "OVER"), is_per_device=True)
# fmt: off
READING_AGGREGATES = (
    _aggregate("increase", _WINDOWED, DOUBLE, _increase,
               "The growth of a counter from the group's first reading to its last, added up over the devices. A "
               "fall of 1% or more is a reset to 0. [Groups by time or by a field](counters.md#groups) need "
               "`counter_diff`. For `start` and `end`, see [rates](table-select.md#rates).",
               "increase(n) -> 6.0", split=_increase, reads_counter=True,
               grouping_error=lambda call: "" if len(call.values) > 2 else _GROUPED_INCREASE),
    _of_series("rate", _WINDOWED, _Series.rate, "The growth of one device's counter per second.", "rate(n) -> 2000.0"),
    _of_series("irate", (_VALUE, _TIME), _Series.irate,
               "The growth of one device's counter per second, between its last two readings.", "irate(n) -> 3000.0"),
    _of_series("delta", _WINDOWED, _Series.delta, "One device's last reading minus its first.", "delta(x) -> 1.5"),
    _aggregate("time_weighted_avg",
               (replace(_VALUE, converted=DOUBLE), Parameter("method", optional=True, default="linear"), _TIME), DOUBLE,
               _time_weighted_average,
               "The mean over the time between each device's first and last reading in the group. The value changes "
               "evenly between readings, or is held with the method `'previous'` instead of `'linear'`. "
               "[Groups by time or by a field](counters.md#groups) need `HOLD`.",
               "time_weighted_avg(n) -> 6.0", split=_time_weighted_average, grouping_error=lambda _: _GROUPED_MEAN),
)
COUNTER_DIFF = SqlScalarFunction(
    "counter_diff", (_VALUE, _TIME), DOUBLE, _counter_diff,
    "The growth of a counter since the device's previous reading among the rows that pass `WHERE`. A fall of 1% or "
    "more is a reset to 0; see [`tolerance`, `rollover` and `strict`](counters.md#dips-zeros-and-rollovers). "
    "All [copies of a row](table-select.md#counters-in-joins-and-unions) get the same result.",
    "counter_diff(n) -> null, 0.0, 6.0", fallible=True, is_per_device=True,
    from_neighbors=_counter_diff)
# The binder adds these two to a query. They return the place of an impossible reading, or null.
_PLACE = Parameter("place", (STRING,))
LEAST_PLACE = SqlAggregateFunction("least_place", (_PLACE,), STRING, _least_text, split=_least_text)
IMPOSSIBLE_PLACE = _aggregate("impossible_place", (_VALUE, replace(_TIME, optional=False), _PLACE), STRING,
                              _impossible_place, split=_impossible_place)
# fmt: on
