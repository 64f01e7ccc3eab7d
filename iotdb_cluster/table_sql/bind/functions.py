"""The functions from which both dialects start."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

from iotdb_cluster.table_sql.bind.arrays.set_functions import SET_FUNCTIONS
from iotdb_cluster.table_sql.bind.expressions import BoundFunction, bound_function, value_function
from iotdb_cluster.table_sql.bind.grouping_sets import GROUPING
from iotdb_cluster.table_sql.bind.temporal.binning import date_bin, date_trunc, time_bucket, time_bucket_gapfill
from iotdb_cluster.table_sql.bind.temporal.constructors import current_date, current_time, make_date
from iotdb_cluster.table_sql.bind.temporal.fields import date_part
from iotdb_cluster.table_sql.bind.temporal.gap_values import interpolate, locf
from iotdb_cluster.table_sql.bind.temporal.patterns import parse_time, to_char
from iotdb_cluster.table_sql.bind.temporal.translations import timezone_call
from iotdb_cluster.table_sql.expressions.calls import NUMBER, Parameter, Volatility, X
from iotdb_cluster.table_sql.expressions.result_sizes import expanded_size
from iotdb_cluster.table_sql.expressions.types import (
    AS_DURATION,
    AS_NUMBER,
    AS_TIME,
    BOOLEAN,
    DATE,
    INT64,
    INTEGERS,
    NUMBERS,
    STRING,
    STRING_TYPES,
    TIMESTAMP,
    Type,
)
from iotdb_cluster.table_sql.functions.arrays import ARRAY_FUNCTIONS
from iotdb_cluster.table_sql.functions.registry import VALUE_FUNCTIONS
from iotdb_cluster.table_sql.functions.strings import string_parameter

_TIME, _WIDTH = Parameter("time", AS_TIME), Parameter("width", AS_DURATION)
_ORIGIN, _ZONE = Parameter("origin", AS_TIME, optional=True), string_parameter("zone", optional=True)
_UNIT, _TEMPLATE = string_parameter("unit"), string_parameter("template")
_OFFSET = Parameter("offset", AS_DURATION, optional=True)
_PREVIOUS = Parameter("prev", optional=True)
_GAPS = "[gaps](table-time.md#filling-gaps)"
_WINDOW = "[time window](table-time.md#time-windows)"


def _entry(
    name: str, parameters: tuple[Parameter, ...], returns: Type, description: str, example: str = "", **traits: Any
) -> BoundFunction:
    return BoundFunction(name, parameters, returns, None, description, example, fallible=True, subject="Time", **traits)


# fmt: off
TIME_FUNCTIONS = (
    _entry("now", (), TIMESTAMP, "The time at which the query started. Also `current_timestamp`.",
           "least(now(), time) -> 1, 2, 4",
           binder=current_time, table_aliases=("current_timestamp",), volatility=Volatility.STABLE),
    _entry("current_date", (), DATE, "Today in the session's zone. The parentheses are optional.",
           binder=current_date, volatility=Volatility.STABLE),
    _entry("date_bin", (_WIDTH, _TIME, _ORIGIN), TIMESTAMP, f"The start of the {_WINDOW} that contains the time.",
           "date_bin(2ms, time) -> 0, 2, 4", binder=date_bin),
    _entry("date_bin_gapfill", (_WIDTH, _TIME, _ORIGIN), TIMESTAMP,
           f"As `date_bin`, for a key of GROUP BY; adds each missing {_WINDOW}.",
           binder=partial(date_bin, fills_gaps=True), fills_gaps=True),
    _entry("date_trunc", (_UNIT, _TIME, _ZONE), TIMESTAMP,
           f"The start of the local hour, day, week, month or other {_WINDOW}.",
           "date_trunc('second', time + 998) -> 0, 1000, 1000", binder=date_trunc),
    _entry("time_bucket", (_WIDTH, _TIME, _ZONE, _ORIGIN, _OFFSET), TIMESTAMP,
           f"The start of a {_WINDOW} on the wall clock of a zone, by default UTC.",
           "time_bucket('4 ms', time) -> 0, 0, 4", binder=time_bucket),
    _entry("time_bucket_gapfill", (_WIDTH, _TIME, _ZONE, _ORIGIN), TIMESTAMP,
           f"As `time_bucket`, for a key of GROUP BY; adds each missing {_WINDOW}.",
           binder=time_bucket_gapfill, variadic=True, fills_gaps=True),
    _entry("locf", (X, _PREVIOUS, Parameter("treat_null_as_missing", (BOOLEAN,), optional=True)), None,
           f"Repeats the last value in {_GAPS}.", binder=locf, fills_gaps=True),
    _entry("interpolate", (NUMBER, _PREVIOUS, Parameter("next", optional=True)), None,
           f"Interpolates linearly in {_GAPS}.", binder=interpolate, fills_gaps=True),
    _entry("date_part", (_UNIT, _TIME), INT64, "As `EXTRACT(unit FROM time)`.", "date_part('ms', time) -> 1, 2, 4",
           binder=date_part),
    _entry("make_date", tuple(Parameter(name, INTEGERS) for name in ("year", "month", "day")), DATE,
           "The date with these fields.", "make_date(2025, n, 1) -> 20250401, 20250401, 20251001", binder=make_date),
    _entry("to_char", (Parameter("x", (TIMESTAMP, DATE, *AS_NUMBER)), _TEMPLATE), STRING,
           "Formats a time, duration or number by a [template](table-time.md#templates).",
           "to_char(time, 'SS.MS') -> '00.001', '00.002', '00.004'", binder=to_char, result_size=expanded_size(4)),
    _entry("to_date", (string_parameter("s"), _TEMPLATE), DATE, "Parses a date by a template.",
           "to_date('1.3.2025', 'DD.MM.YYYY') -> 20250301, 20250301, 20250301",
           binder=partial(parse_time, as_date=True)),
    _entry("to_timestamp", (Parameter("x", (*STRING_TYPES, *NUMBERS)), replace(_TEMPLATE, optional=True)), TIMESTAMP,
           "Converts seconds since 1970, or parses a string by a template.", "to_timestamp(x) -> -500, 0, 1000",
           binder=parse_time),
    bound_function("timezone(zone, time)", timezone_call, subject="Time"),
)
# fmt: on


COMMON_FUNCTIONS = (
    *VALUE_FUNCTIONS,
    *TIME_FUNCTIONS,
    *SET_FUNCTIONS,
    *(value_function(signature, build, subject="Arrays") for signature, build in ARRAY_FUNCTIONS.items()),
    value_function("mod(x, y)", lambda rules, x, y: rules.arithmetic("%", x, y), subject="Numbers"),
    GROUPING,
)
