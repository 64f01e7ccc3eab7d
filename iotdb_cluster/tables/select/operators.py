"""Arithmetic, comparisons and logic: their types, their SQL, and the facts that conditions imply."""

from __future__ import annotations

import math
import operator
import re
from collections.abc import Sequence
from dataclasses import replace
from typing import TypeVar

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.tables.errors import TableStatus, semantic_error, table_error
from iotdb_cluster.tables.select.casts import cast
from iotdb_cluster.tables.select.times import Calendar, floor_mod
from iotdb_cluster.tables.select.values import (
    BOOLEAN,
    DATE,
    FLOATS,
    INT32,
    INT64,
    INTEGERS,
    NO_FACTS,
    NUMBERS,
    STRING,
    TEXTS,
    TIMESTAMP,
    Facts,
    Value,
    common_type,
    computed,
    condition,
    constant,
    fits,
    text_sql,
    type_name,
    unified,
    widened,
)

Bound = TypeVar("Bound", int, float)
MIRRORED = {"=": "=", "<>": "<>", "<": ">", "<=": ">=", ">": "<", ">=": "<="}
BOUND_MAX = 1e30  # larger constants give no bounds, which must be finite as FLOAT
_FOLDED = {"+": operator.add, "-": operator.sub, "*": operator.mul}


def arithmetic(symbol: str, left: Value, right: Value, calendar: Calendar) -> Value:
    if symbol == "+" and (left.months or (right.type is DATE and left.type in INTEGERS)):
        left, right = right, left
    if left.months or right.months:
        return _with_months(symbol, left, right, calendar)
    if left.type is DATE and symbol in "+-" and right.type in INTEGERS:
        return computed(f"{left.sql} {symbol} CAST({right.sql} AS INTEGER)", DATE)
    if not {left.type, right.type} <= {*NUMBERS, TIMESTAMP, None}:
        raise semantic_error(f"cannot apply {symbol} to {type_name(left.type)} and {type_name(right.type)}")
    kind = common_type((left.type, right.type), symbol) or INT32
    is_shift = symbol in "+-" and left.type is not right.type and (symbol == "+" or left.type is TIMESTAMP)
    if kind is TIMESTAMP and not is_shift:
        kind = INT64
    if kind not in FLOATS and symbol in _FOLDED and None not in (left.constant, right.constant):
        number = _FOLDED[symbol](left.constant, right.constant)
        if not fits(number, kind):
            message = f"{left.constant} {symbol} {right.constant} overflows {kind.name}"
            raise table_error(TableStatus.NUMERIC_OVERFLOW, message)
        return constant(number, kind)
    symbol = "//" if symbol == "/" and kind not in FLOATS else symbol
    return computed(f"{widened(left, kind).sql} {symbol} {widened(right, kind).sql}", kind)


def _with_months(symbol: str, time: Value, duration: Value, calendar: Calendar) -> Value:
    if symbol not in "+-" or time.months or time.type not in (TIMESTAMP, *INTEGERS):
        raise semantic_error("a duration in months or years can only be added to or subtracted from a timestamp")
    months = duration.months if symbol == "+" else -duration.months
    time = widened(time, TIMESTAMP)
    if time.constant is not None:
        moved = constant(calendar.add_months(time.constant, months), TIMESTAMP)
    else:
        sql = calendar.instant(f"({calendar.local(time.sql)} + to_months({months}))")
        moved = computed(f"{sql} + {floor_mod(time.sql, 1000)}" if calendar.precision == "ns" else sql, TIMESTAMP)
    return arithmetic(symbol, moved, constant(duration.constant, INT64), calendar)


def negative(value: Value) -> Value:
    if value.type not in (*NUMBERS, TIMESTAMP, None):
        raise semantic_error(f"cannot apply - to {type_name(value.type)}")
    kind = value.type or INT32
    if value.constant is not None and (kind in FLOATS or fits(-value.constant, kind)):
        return constant(-value.constant, kind)
    return computed(f"-{widened(value, kind).sql}", kind)


def comparable(values: Sequence[Value], calendar: Calendar, context: str) -> list[Value]:
    """Convert values to one type. A string literal stands for a date or time if it is compared with one."""
    for kind in (TIMESTAMP, DATE):
        if any(value.type is kind for value in values):
            values = [
                cast(value, kind, calendar) if value.constant is not None and value.type in (STRING, DATE) else value
                for value in values
            ]
    return unified(values, context)


def compare(symbol: str, left: Value, right: Value, calendar: Calendar) -> Value:
    if left.constant is not None and right.constant is None:
        symbol, left, right = MIRRORED[symbol], right, left
    larger = left if symbol[0] == ">" else right
    may_be_nan = larger.type in FLOATS and larger.constant is None and "SELECT" not in larger.sql
    bounds = _bounds(symbol, left, right)
    left, right = comparable((left, right), calendar, f"the comparison {symbol}")
    sql = f"{left.sql} {symbol} {right.sql}"
    if may_be_nan and symbol not in ("=", "<>"):  # DuckDB orders NaN above all numbers
        sql += f" AND NOT isnan({larger.sql})"
    facts = _comparison_facts(symbol, left, right)
    return computed(sql, BOOLEAN, replace(facts, bounds=bounds) if bounds else facts)


def _bounds(symbol: str, column: Value, other: Value) -> dict[str, tuple[float, float]]:
    """Return limits that hold in whichever numeric type the sides are compared, and for both signs of zero."""
    if not column.is_column or column.type not in NUMBERS or other.type not in NUMBERS or symbol == "<>":
        return {}
    if other.constant is None or not abs(other.constant) < BOUND_MAX:
        return {}
    margin = abs(other.constant) / 2**22 + 1 / BOUND_MAX  # exceeds the error of rounding to FLOAT
    low = -math.inf if symbol[0] == "<" else other.constant - margin
    return {column.sql: (low, math.inf if symbol[0] == ">" else other.constant + margin)}


def narrow_bounds(bounds: dict[str, tuple[Bound, Bound]], name: str, low: Bound, high: Bound) -> None:
    known = bounds.get(name, (low, high))
    bounds[name] = max(low, known[0]), min(high, known[1])


def _comparison_facts(symbol: str, column: Value, other: Value) -> Facts:
    if not column.is_column or symbol == "<>":
        return NO_FACTS
    if other.is_column and symbol == "=":
        return Facts(equal=(column.sql, other.sql))
    bound = other.constant
    if bound is not None and column.type in TEXTS and symbol == "=":
        return Facts(choices={column.sql: frozenset((bound,))}, exact=True)
    if bound is None or column.type not in (TIMESTAMP, INT64):
        return NO_FACTS
    low = {"=": bound, ">=": bound, ">": bound + 1}.get(symbol, INT64_MIN)
    high = {"=": bound, "<=": bound, "<": bound - 1}.get(symbol, INT64_MAX)
    return Facts({column.sql: (low, high)}, exact=True)


def is_in(value: Value, candidates: Sequence[Value], calendar: Calendar) -> Value:
    value, *candidates = comparable((value, *candidates), calendar, "IN")
    constants, facts = [candidate.constant for candidate in candidates], NO_FACTS
    if value.is_column and None not in constants:
        if value.type in TEXTS:
            facts = Facts(choices={value.sql: frozenset(constants)}, exact=True)
        elif value.type is TIMESTAMP:
            facts = Facts({value.sql: (min(constants), max(constants))})
    return computed(f"{value.sql} IN ({', '.join(candidate.sql for candidate in candidates)})", BOOLEAN, facts)


def all_of(conditions: Sequence[Value]) -> Value:
    ranges: dict[str, tuple[int, int]] = {}
    choices: dict[str, frozenset[str]] = {}
    bounds: dict[str, tuple[float, float]] = {}
    for facts in (value.facts for value in conditions):
        for name, pair in facts.bounds.items():
            narrow_bounds(bounds, name, *pair)
        for name, span in facts.ranges.items():
            narrow_bounds(ranges, name, *span)
        for name, texts in facts.choices.items():
            choices[name] = choices.get(name, texts) & texts
    sql = " AND ".join(condition(value, "AND").sql for value in conditions)
    exact = all(value.facts.exact for value in conditions)
    return computed(sql or "true", BOOLEAN, Facts(ranges, choices, exact, bounds=bounds))


def any_of(conditions: Sequence[Value]) -> Value:
    each = [value.facts for value in conditions]
    ranges = {
        name: (min(facts.ranges[name][0] for facts in each), max(facts.ranges[name][1] for facts in each))
        for name in each[0].ranges
        if all(name in facts.ranges for facts in each)
    }
    choices = {
        name: frozenset[str]().union(*(facts.choices[name] for facts in each))
        for name in each[0].choices
        if all(name in facts.choices for facts in each)
    }
    return computed(" OR ".join(condition(value, "OR").sql for value in conditions), BOOLEAN, Facts(ranges, choices))


def like(value: Value, pattern: Value, escape: Value | None) -> Value:
    if not {value.type, pattern.type} <= {*TEXTS, None}:
        raise semantic_error(f"LIKE needs strings, not {type_name(value.type)} and {type_name(pattern.type)}")
    if escape is not None and not (isinstance(escape.constant, str) and len(escape.constant) == 1):
        raise semantic_error("ESCAPE needs a string of one character")
    text = widened(value, STRING).sql
    # DuckDB's LIKE backtracks and cannot be interrupted; its regular expressions run in linear time.
    if pattern.constant is not None:
        expression = text_sql(_like_expression(pattern.constant, escape.constant if escape else ""))
    elif escape is None:
        escaped = f"regexp_escape({widened(pattern, STRING).sql})"
        expression = rf"'(?s)' || replace(replace({escaped}, '\%', '.*'), '_', '.')"
    else:
        raise semantic_error("LIKE with ESCAPE needs a constant pattern")
    return computed(f"regexp_full_match({text}, {expression})", BOOLEAN)


def _like_expression(pattern: str, escape: str) -> str:
    parts = ["(?s)"]
    characters = iter(pattern)
    for character in characters:
        if character == escape:
            escaped = next(characters, None)
            if escaped is None:
                raise semantic_error("a LIKE pattern must not end with its escape character")
            parts.append(re.escape(escaped))
        else:
            parts.append({"%": ".*", "_": "."}.get(character) or re.escape(character))
    return "".join(parts)
