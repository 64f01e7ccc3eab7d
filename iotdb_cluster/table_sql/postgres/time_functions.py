"""The time functions that only the PostgreSQL dialect has."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from sqlglot import exp

from iotdb_cluster.table_sql.bind.expressions import SqlCompiler, bound_function, value_function
from iotdb_cluster.table_sql.bind.temporal.constructors import (
    age,
    current_time,
    justify,
    local_time,
    local_timestamp,
    make_interval,
    make_timestamp,
    statement_time,
)
from iotdb_cluster.table_sql.expressions.calls import Volatility
from iotdb_cluster.table_sql.expressions.rules import TypeRules
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import (
    BOOLEAN,
    DATE,
    INT32,
    INT64,
    INTERVAL,
    MICRO_TIMESTAMP,
    TIME_OF_DAY,
    TIMESTAMP,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, bind, computed_value, constant, evaluate_once
from iotdb_cluster.table_sql.functions.registry import postgres_functions
from iotdb_cluster.table_sql.postgres.casts import DATE_TIMES, apply_modifiers
from iotdb_cluster.table_sql.postgres.rules import no_function
from iotdb_cluster.tables.errors import syntax_error

# The periods run from `s` to `e` and from `t` to `f`. Only the end is null if one bound is.
_OVERLAPS = (
    "CASE WHEN s > t THEN s < f OR nullif(e IS NULL, true) WHEN s < t THEN t < e OR nullif(f IS NULL, true) "
    "WHEN e IS NOT NULL AND f IS NOT NULL THEN true END"
)


def overlaps(compiler: SqlCompiler, node: exp.Overlaps) -> SqlValue:
    """Translate `(start, end or length) OVERLAPS (start, end or length)`."""
    rules, periods = compiler.rules, (node.this, node.expression)
    if not all(isinstance(period, exp.Tuple) and len(period.expressions) == 2 for period in periods):
        raise syntax_error("OVERLAPS needs a pair of values on each side")
    values = [compiler.value(bound) for period in periods for bound in period.expressions]

    def test(*given: SqlValue) -> Sql:
        bounds: list[SqlValue] = []
        for start, end in (given[:2], given[2:]):
            bounds += start, rules.arithmetic("+", start, end) if end.type is INTERVAL else end
        if all(bound.type is DATE or bound.is_untyped for bound in bounds):
            bounds = [rules.cast(bound, MICRO_TIMESTAMP) for bound in bounds]
        a, b, c, d = rules.unify(bounds, "OVERLAPS")
        if a.type not in (*DATE_TIMES, TIME_OF_DAY):
            raise no_function("overlaps", values)
        ordered = bind(_OVERLAPS, s="least(a, b)", e=_later("a", "b"), t="least(c, d)", f=_later("c", "d"))
        return bind(ordered, a=a.sql, b=b.sql, c=c.sql, d=d.sql)

    return computed_value(evaluate_once(values, test), BOOLEAN)


def _later(first: str, second: str) -> str:
    return f"CASE WHEN {first} < {second} THEN {second} WHEN {first} >= {second} THEN {first} END"


def _clock(
    read: Callable[[SqlCompiler, exp.Anonymous], SqlValue], compiler: SqlCompiler, node: exp.Anonymous
) -> SqlValue:
    """Translate a function such as `current_timestamp(0)`, whose argument is a precision."""
    now = read(compiler, node)
    digits = compiler.arguments(node)
    if not digits:
        return now
    if digits[0].type is not INT32 or not digits[0].is_constant:
        raise syntax_error(f"the precision of {node.name} must be an integer")
    now = compiler.rules.cast(now, MICRO_TIMESTAMP) if now.type is TIMESTAMP else now
    return apply_modifiers(now, [digits[0].constant])


def _age(compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    """Translate the age of a time, or of a transaction id, which is a bigint here."""
    rules = compiler.rules
    values = compiler.arguments(node)
    if [value.type for value in values] != [INT64]:
        return age(compiler, node, values)
    return rules.arithmetic("-", constant(rules.system.read_catalog().transaction_id, INT64), values[0])


def _is_finite(_rules: TypeRules, value: SqlValue) -> SqlValue:
    if value.type not in (*DATE_TIMES, INTERVAL):
        raise no_function("isfinite", [value])
    return computed_value(Sql("nullif({} IS NOT NULL, false)", value), BOOLEAN)  # no time here can be infinite


_stable = partial(bound_function, volatility=Volatility.STABLE)
_FIELDS = "year, month, mday, hour, min, sec"
POSTGRES_TIME_FUNCTIONS = postgres_functions(
    "Time",
    _stable("current_timestamp([precision])", partial(_clock, current_time), "The start of the transaction."),
    _stable("localtimestamp([precision])", partial(_clock, local_timestamp), "The wall-clock time of `now()`."),
    _stable("localtime([precision])", partial(_clock, local_time), "The time of day of `now()`."),
    *(_stable(f"{name}()", current_time, "The start of the transaction.") for name in ("now", "transaction_timestamp")),
    _stable("statement_timestamp()", statement_time, "The start of the statement.", aliases=("clock_timestamp",)),
    _stable("age(time [, start])", _age, "The difference in months, days and time; without start, until today."),
    value_function("isfinite(time)", _is_finite, "True, because no time here is infinite.", fallible=False),
    bound_function("justify_days(interval)", partial(justify, carries_hours=False), "Turns 30 days into a month."),
    bound_function("justify_hours(interval)", partial(justify, carries_days=False), "Turns 24 hours into a day."),
    bound_function("justify_interval(interval)", justify, "Applies both `justify_hours` and `justify_days`."),
    bound_function(
        "make_interval([years], ...)", make_interval, "Takes years, months, weeks, days, hours, mins, secs."
    ),
    bound_function(f"make_timestamp({_FIELDS})", make_timestamp, "The wall-clock time with these fields."),
    bound_function(
        f"make_timestamptz({_FIELDS} [, zone])",
        partial(make_timestamp, as_instant=True),
        "The instant with these fields.",
    ),
)
