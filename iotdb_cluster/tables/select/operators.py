"""Comparisons and logic: their types, their SQL, and the facts that conditions imply."""

from __future__ import annotations

import math
import re
import struct
from collections.abc import Sequence
from dataclasses import replace
from typing import TypeVar

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.tables.ambiguous_dates import ambiguous_date
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.select.casts import coerced
from iotdb_cluster.tables.select.times import Calendar
from iotdb_cluster.tables.select.types import (
    BOOLEAN,
    DATE,
    DOUBLE,
    FLOAT,
    FLOATS,
    INT64,
    NUMBERS,
    STRING,
    TEXTS,
    TIMESTAMP,
    Type,
    client_type,
    type_name,
)
from iotdb_cluster.tables.select.values import (
    NO_FACTS,
    Facts,
    Value,
    bind,
    computed,
    condition,
    constant,
    once,
    text_sql,
    unified,
    widened,
)

Bound = TypeVar("Bound", int, float)
MIRRORED = {"=": "=", "<>": "<>", "<": ">", "<=": ">=", ">": "<", ">=": "<="}
BOUND_MAX = 1e30  # larger constants give no bounds, which must be finite as FLOAT
LOOKUP_CANDIDATES_MIN = 10
FLOAT_OVERFLOW = 2.0**128 - 2.0**103  # the least DOUBLE that rounds to an infinite FLOAT


def comparable(left: Value, right: Value, calendar: Calendar, context: str) -> tuple[Value, Value]:
    """Convert the sides of a comparison to one type. The conversions depend only on their types."""
    first, second = unified((_adapted(left, right.type, calendar), _adapted(right, left.type, calendar)), context)
    return first, second


def _adapted(value: Value, other: Type, calendar: Calendar) -> Value:
    """Apply the implicit conversions specific to comparisons: to dates and times, and from DOUBLE to FLOAT."""
    if value.ambiguous_text and value.type is TIMESTAMP and other in NUMBERS:
        raise ambiguous_date(value.ambiguous_text)
    if value.type in (*TEXTS, DATE) and other in (TIMESTAMP, DATE):
        return coerced(value, client_type(other), calendar)
    if value.type is not DOUBLE or other is not FLOAT:
        return value
    # The DOUBLE is rounded as INSERT would round it, so that a FLOAT equals the number that was stored in it.
    if value.constant is not None and abs(value.constant) < FLOAT_OVERFLOW:
        return constant(struct.unpack("f", struct.pack("f", value.constant))[0], FLOAT)
    rounded = bind("coalesce(CAST(TRY_CAST(v AS FLOAT) AS DOUBLE), v)", v=value.sql)
    return Value(f"({rounded})", DOUBLE, is_repeatable=value.is_repeatable)


def compare(symbol: str, left: Value, right: Value, calendar: Calendar) -> Value:
    if left.constant is not None and right.constant is None:
        symbol, left, right = MIRRORED[symbol], right, left
    larger = left if symbol[0] == ">" else right
    may_be_nan = symbol not in ("=", "<>") and larger.type in FLOATS and larger.constant is None
    bounds = _bounds(symbol, left, right)
    left, right = comparable(left, right, calendar, f"the comparison {symbol}")

    def without_nan(first: Value, second: Value) -> str:  # DuckDB orders NaN above all numbers
        high, low = (first, second) if symbol[0] == ">" else (second, first)
        unknown = f" OR {low.sql} IS NULL" if low.constant is None else ""
        return f"{first.sql} {symbol} {second.sql} AND (NOT isnan({high.sql}){unknown})"

    sql = once((left, right), without_nan) if may_be_nan else f"{left.sql} {symbol} {right.sql}"
    facts = _comparison_facts(symbol, left, right)
    return computed(sql, BOOLEAN, replace(facts, bounds=bounds) if bounds else facts)


def between(value: Value, low: Value, high: Value, calendar: Calendar) -> Value:
    def both(subject: Value, start: Value, end: Value) -> Value:
        return all_of((compare(">=", subject, start, calendar), compare("<=", subject, end, calendar)))

    if value.is_repeatable:
        return both(value, low, high)
    if all(side.type is TIMESTAMP for side in (value, low, high)):  # DuckDB can use this form for a range join
        return computed(f"{value.sql} BETWEEN {low.sql} AND {high.sql}", BOOLEAN)
    return computed(once((value, low, high), lambda *sides: both(*sides).sql), BOOLEAN)


def quantified(symbol: str, is_all: bool, value: Value, column: Value, relation: str, calendar: Calendar) -> Value:
    """Compare a value with ALL or ANY of the rows of a subquery."""
    value, column = comparable(value, column, calendar, "a comparison with a subquery")
    if symbol in ("=", "<>") or value.type not in FLOATS:
        quantifier = "ALL" if is_all else "ANY"
        return computed(f"{value.sql} {symbol} {quantifier} (SELECT {column.sql} FROM {relation})", BOOLEAN)
    # One row decides. NaN fails every comparison and sorts last, so max() finds it for ALL and min() avoids it for ANY.
    sign = "-" * (symbol[0] == "<")
    deciding = f"{sign}{'max' if is_all else 'min'}({sign}{column.sql})"
    summary = f"(SELECT row(count(*), count({column.sql}), {deciding}) FROM {relation})"
    left, right = (Value(sql, value.type, is_repeatable=True) for sql in ("v", "s[3]"))
    test = f"{compare(symbol, left, right, calendar).sql} {'AND' if is_all else 'OR'}"
    body = f"CASE WHEN s[1] = 0 THEN {is_all} ELSE {test} CASE WHEN s[1] = s[2] THEN {is_all} END END"
    return computed(bind(body, v=value.sql, s=summary), BOOLEAN)


def _bounds(symbol: str, column: Value, other: Value) -> dict[str, tuple[float, float]]:
    """Return the range that a comparison with a constant implies for a numeric column.

    It is widened to hold in whichever numeric type the sides are compared, and for both signs of zero.
    """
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
    """Translate IN with a list, converting the value and each candidate as `=` does."""

    def lists(subject: Value, *others: Value) -> list[Value]:
        by_conversion: dict[str, tuple[Value, list[Value]]] = {}
        for other in others:
            converted, candidate = comparable(subject, other, calendar, "IN")
            by_conversion.setdefault(converted.sql, (converted, []))[1].append(candidate)
        return [_in_list(*pair) for pair in by_conversion.values()]

    # DuckDB copies the value for each candidate, unless it can look the value up among many constants.
    is_lookup = len(candidates) >= LOOKUP_CANDIDATES_MIN and all(each.constant is not None for each in candidates)
    if value.is_repeatable or is_lookup:
        tests = lists(value, *candidates)
        if len(tests) == 1 or value.is_repeatable:
            return tests[0] if len(tests) == 1 else any_of(tests)
    return computed(once((value, *candidates), lambda *values: any_of(lists(*values)).sql), BOOLEAN)


def _in_list(value: Value, candidates: Sequence[Value]) -> Value:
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
    bounds = {
        name: (min(facts.bounds[name][0] for facts in each), max(facts.bounds[name][1] for facts in each))
        for name in each[0].bounds
        if all(name in facts.bounds for facts in each)
    }
    sql = " OR ".join(condition(value, "OR").sql for value in conditions)
    return computed(sql, BOOLEAN, Facts(ranges, choices, bounds=bounds))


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
