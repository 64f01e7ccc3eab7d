"""Comparisons and logic: their types, their SQL, and the facts that conditions imply."""

from __future__ import annotations

import math
import re
import struct
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Protocol

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.text_patterns import TextPatterns, either, like_patterns, one_of, regex_patterns, stricter
from iotdb_cluster.table_sql.expressions.casts import coerce_to_time
from iotdb_cluster.table_sql.expressions.monotonic import is_exact_or_double
from iotdb_cluster.table_sql.expressions.nodes import And, CaseChange, Compare, Like, Not, Or, traced_column
from iotdb_cluster.table_sql.expressions.range_tests import AnyBranch, RangeTest, RangeTests
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.tree import EMPTY, Literal, Sql, joined
from iotdb_cluster.table_sql.expressions.types import (
    BOOLEAN,
    DATE,
    DOUBLE,
    FLOAT,
    FLOATS,
    INSTANTS,
    INT64,
    INTEGERS,
    INTERVAL,
    NUMBERS,
    STRING,
    STRING_TYPES,
    TIMESTAMP,
    Type,
    client_type,
    type_name,
)
from iotdb_cluster.table_sql.expressions.values import (
    NO_FACTS,
    ColumnComparison,
    ConditionFacts,
    SqlValue,
    bind,
    computed_value,
    condition,
    constant,
    evaluate_once,
    failure,
    pattern_facts,
    unify,
    widen,
)
from iotdb_cluster.table_sql.expressions.variables import Late, assume, derive
from iotdb_cluster.tables.ambiguous_dates import ambiguous_date
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.scans.value_tests import COMPARISONS

MIRRORED = {"=": "=", "<>": "<>", "<": ">", "<=": ">=", ">": "<", ">=": "<="}
BOUND_MAX = 1e30  # larger constants give no bounds, which must be finite as FLOAT
LOOKUP_CANDIDATES_MIN = 10
PLAIN_PATTERN_CHARS_MAX = 256  # a search for longer text may take quadratic time
_LIKE_FUNCTIONS = {
    (True, True): "contains",
    (False, True): "starts_with",
    (True, False): "ends_with",
}  # by % at each end
_DANGLING_ESCAPE = "a LIKE pattern must not end with its escape character"
FLOAT_OVERFLOW = 2.0**128 - 2.0**103  # the least DOUBLE that rounds to an infinite FLOAT


class ComparisonRules(Protocol):
    """The part of a dialect's `TypeRules` from which BETWEEN and IN are built."""

    def comparable(self, left: SqlValue, right: SqlValue, context: str) -> tuple[SqlValue, SqlValue]: ...

    def compare(self, symbol: str, left: SqlValue, right: SqlValue) -> SqlValue: ...


def comparable(left: SqlValue, right: SqlValue, calendar: Calendar, context: str) -> tuple[SqlValue, SqlValue]:
    """Convert the sides of a comparison to one type. The conversions depend only on their types."""
    first, second = unify(
        (_coerce_operand(left, right.type, calendar), _coerce_operand(right, left.type, calendar)), context
    )
    return first, second


def _coerce_operand(value: SqlValue, other: Type, calendar: Calendar) -> SqlValue:
    """Apply the implicit conversions specific to comparisons: to dates and times, and from DOUBLE to FLOAT."""
    if value.ambiguous_text and value.type is TIMESTAMP and other in NUMBERS:
        raise ambiguous_date(value.ambiguous_text)
    if value.type in (*STRING_TYPES, DATE) and other in (TIMESTAMP, DATE):
        return coerce_to_time(value, client_type(other), calendar)
    if value.type is not DOUBLE or other is not FLOAT:
        return value
    # The DOUBLE is rounded as INSERT would round it, so that a FLOAT equals the number that was stored in it.
    if value.is_constant and assume(lambda number: abs(number) < FLOAT_OVERFLOW, value.known):
        return constant(derive(lambda number: struct.unpack("f", struct.pack("f", number))[0], value.known), FLOAT)
    rounded = bind("coalesce(CAST(TRY_CAST(v AS FLOAT) AS DOUBLE), v)", v=value.sql)
    return SqlValue(Sql("({})", rounded), DOUBLE, is_repeatable=value.is_repeatable)


def compare(symbol: str, left: SqlValue, right: SqlValue, calendar: Calendar) -> SqlValue:
    if left.is_constant and not right.is_constant:
        symbol, left, right = MIRRORED[symbol], right, left
    larger = left if symbol[0] == ">" else right
    may_be_nan = symbol not in ("=", "<>") and larger.type in FLOATS and not larger.is_constant
    bounds = value_bounds(symbol, left, right)
    sides = left, right
    left, right = comparable(left, right, calendar, f"the comparison {symbol}")

    def nan_guard(first: SqlValue, second: SqlValue) -> Sql:  # DuckDB orders NaN above all numbers
        high, low = (first, second) if symbol[0] == ">" else (second, first)
        return Sql(" AND (NOT isnan({}){})", high, EMPTY if low.is_constant else Sql(" OR {} IS NULL", low))

    def guarded(first: SqlValue, second: SqlValue) -> Sql:
        return Sql("{} {} {}{}", first, symbol, second, nan_guard(first, second))

    facts = comparison_facts(symbol, sides, (left, right))
    facts = replace(facts, bounds=bounds) if bounds else facts
    if may_be_nan and not (left.is_repeatable and right.is_repeatable):
        return computed_value(evaluate_once((left, right), guarded), BOOLEAN, facts)
    sql = Compare(left.sql, symbol, right.sql, nan_guard(left, right) if may_be_nan else EMPTY)
    return SqlValue(sql, BOOLEAN, facts=facts)


def between(value: SqlValue, low: SqlValue, high: SqlValue, rules: ComparisonRules) -> SqlValue:
    def both(subject: SqlValue, start: SqlValue, end: SqlValue) -> SqlValue:
        return all_of((rules.compare(">=", subject, start), rules.compare("<=", subject, end)))

    if value.is_repeatable:
        test = both(value, low, high)
        facts = replace(test.facts, between=value.name)
        return SqlValue(test.sql, BOOLEAN, facts=facts) if facts.comparisons else test
    facts = NO_FACTS
    if traced_column(value.sql)[0] and (low.is_constant or high.is_constant):
        facts = ConditionFacts(range_tests=both(value, low, high).facts.range_tests)
    if all(side.type is TIMESTAMP for side in (value, low, high)):  # DuckDB can use this form for a range join
        return computed_value(Sql("{} BETWEEN {} AND {}", value, low, high), BOOLEAN, facts)
    return computed_value(evaluate_once((value, low, high), lambda *sides: both(*sides).sql), BOOLEAN, facts)


def quantified(
    symbol: str, is_all: bool, value: SqlValue, column: SqlValue, relation: Sql, calendar: Calendar
) -> SqlValue:
    """Compare a value with ALL or ANY of the rows of a subquery."""
    converted = comparable(value, column, calendar, "a comparison with a subquery")
    if symbol in ("=", "<>") or converted[0].type not in FLOATS:
        return with_each_row(symbol, is_all, value, converted, relation)
    value, column = converted
    # One row decides. NaN fails every comparison and sorts last, so max() finds it for ALL and min() avoids it for ANY.
    sign = "-" * (symbol[0] == "<")
    deciding = Sql("{sign}{}({sign}{column})", sign, "max" if is_all else "min", column)
    summary = Sql("(SELECT row(count(*), count({}), {}) FROM {})", column, deciding, relation)
    left, right = (SqlValue(Sql(name), value.type, is_repeatable=True) for name in ("v", "s[3]"))
    test = Sql("{} {}", compare(symbol, left, right, calendar), "AND" if is_all else "OR")
    body = Sql("CASE WHEN s[1] = 0 THEN {is_all} ELSE {} CASE WHEN s[1] = s[2] THEN {is_all} END END", is_all, test)
    return computed_value(bind(body, v=value.sql, s=summary), BOOLEAN)


def value_bounds(symbol: str, column: SqlValue, other: SqlValue) -> dict[str, Late[tuple[float, float]]]:
    """Return the range that a comparison with a constant implies for a numeric column.

    It is widened to hold in whichever numeric type the sides are compared, and for both signs of zero.
    """
    if not column.is_column or column.type not in NUMBERS or other.type not in NUMBERS or symbol == "<>":
        return {}
    if not other.is_constant or not assume(lambda number: abs(number) < BOUND_MAX, other.known):
        return {}
    return {column.name: derive(_number_range, symbol, other.known)}


def _number_range(symbol: str, bound: float) -> tuple[float, float]:
    margin = abs(bound) / 2**22 + 1 / BOUND_MAX  # exceeds the error of rounding to FLOAT
    return -math.inf if symbol[0] == "<" else bound - margin, math.inf if symbol[0] == ">" else bound + margin


def _integer_range(symbol: str, bound: int) -> tuple[int, int]:
    low = INT64_MIN if symbol[0] == "<" else bound + (symbol == ">")
    return low, INT64_MAX if symbol[0] == ">" else bound - (symbol == "<")


def common_range(first: tuple[Any, Any], second: tuple[Any, Any]) -> tuple[Any, Any]:
    return max(first[0], second[0]), min(first[1], second[1])


def _enclosing_range(*ranges: tuple[Any, Any]) -> tuple[Any, Any]:
    return min(low for low, _ in ranges), max(high for _, high in ranges)


def _string_set(*strings: str) -> frozenset[str]:
    return frozenset(strings)


def narrow_bounds[Bound: (int, float)](
    bounds: dict[str, Late[tuple[Bound, Bound]]], name: str, span: Late[tuple[Bound, Bound]]
) -> None:
    bounds[name] = derive(common_range, span, bounds[name]) if name in bounds else span


def narrow_patterns(patterns: dict[str, Late[TextPatterns]], name: str, others: Late[TextPatterns]) -> None:
    patterns[name] = derive(stricter, patterns[name], others) if name in patterns else others


def _excludes_zero(symbol: str, bound: object) -> bool:
    """Return whether a position in a string must be positive to satisfy a comparison with a constant."""
    return isinstance(bound, int) and not COMPARISONS[symbol](0, bound)


def comparison_facts(symbol: str, sides: Sequence[SqlValue], converted: Sequence[SqlValue]) -> ConditionFacts:
    """Return the facts of a comparison whose `sides` were `converted` to one type. A constant must be on the right."""
    column, other = converted
    tests = _range_tests(symbol, column, [sides[1] if other.type is DOUBLE and sides[1].type in INTEGERS else other])
    if not other.is_constant:
        mirrored = _column_comparisons(sides[1], other, MIRRORED[symbol], column)
        comparisons = *_column_comparisons(sides[0], column, symbol, other), *mirrored
        return ConditionFacts(comparisons=comparisons, range_tests=tests)
    if sides[0].facts_if_positive is not NO_FACTS and assume(_excludes_zero, symbol, other.known):
        return sides[0].facts_if_positive
    if isinstance(column.sql, CaseChange) and symbol == "=":
        return _case_facts(column, [other])
    bound = other.known
    if column.is_column and column.type in STRING_TYPES and symbol == "=":
        return ConditionFacts(choices={column.name: derive(_string_set, bound)}, exact=True, range_tests=tests)
    if column.is_column and column.type in (TIMESTAMP, INT64) and symbol != "<>":
        return ConditionFacts({column.name: derive(_integer_range, symbol, bound)}, exact=True, range_tests=tests)
    return ConditionFacts(range_tests=tests) if tests else NO_FACTS


def _case_facts(value: SqlValue, candidates: Sequence[SqlValue]) -> ConditionFacts:
    """Return what follows for a column if its lower or upper case equals one of some candidates."""
    if not all(each.is_constant and each.type in STRING_TYPES for each in candidates):
        return NO_FACTS
    return pattern_facts(value, lambda *texts: one_of(texts), candidates[0], *(each.known for each in candidates[1:]))


def _range_tests(symbol: str, value: SqlValue, candidates: Sequence[SqlValue]) -> RangeTests:
    """Return the comparison of a value with any of some candidates, if it could bound a time."""
    is_ordered = is_exact_or_double(value.type) or value.type in (DATE, INTERVAL, *STRING_TYPES)
    if symbol == "<>" or not is_ordered or not all(each.is_constant for each in candidates):
        return ()
    constants = [each.known for each in candidates]
    return (RangeTest(value.sql, symbol, constants, value.type),) if traced_column(value.sql)[0] else ()


def _column_comparisons(
    column: SqlValue, converted: SqlValue, symbol: str, other: SqlValue, rows: Sql = EMPTY
) -> tuple[ColumnComparison, ...]:
    """Return the comparison if it can bound the times or the devices of a scan."""
    is_time = column.type is TIMESTAMP and other.type in INSTANTS and symbol != "<>"
    is_label = column.type in STRING_TYPES and converted.sql == column.sql and symbol == "="
    if not column.is_column or not (is_time or is_label):
        return ()
    return (ColumnComparison(column.name, converted, symbol, other, rows, is_whole=not rows),)


def with_each_row(symbol: str, is_all: bool, value: SqlValue, converted: Sequence[SqlValue], relation: Sql) -> SqlValue:
    """Return DuckDB's own ALL or ANY. `converted` are the value and the subquery's column in one type."""
    left, right = converted
    comparisons = () if is_all else _column_comparisons(value, left, symbol, right, relation)
    sql = Sql(
        "{left} {symbol} {} (SELECT {right} FROM {relation})", left, symbol, "ALL" if is_all else "ANY", right, relation
    )
    return computed_value(sql, BOOLEAN, ConditionFacts(comparisons=comparisons))


def is_in(value: SqlValue, candidates: Sequence[SqlValue], rules: ComparisonRules) -> SqlValue:
    """Translate IN with a list, converting the value and each candidate as `=` does."""

    def lists(subject: SqlValue, *others: SqlValue) -> list[SqlValue]:
        by_conversion: dict[Sql, tuple[SqlValue, list[SqlValue]]] = {}
        for other in others:
            converted, candidate = rules.comparable(subject, other, "IN")
            by_conversion.setdefault(converted.sql, (converted, []))[1].append(candidate)
        return [_in_list(*pair) for pair in by_conversion.values()]

    # DuckDB copies the value for each candidate, unless it can look the value up among many constants.
    is_lookup = len(candidates) >= LOOKUP_CANDIDATES_MIN and all(each.is_constant for each in candidates)
    facts = _case_facts(value, candidates) if isinstance(value.sql, CaseChange) and candidates else NO_FACTS
    if value.is_repeatable or is_lookup or traced_column(value.sql)[0]:
        tests = lists(value, *candidates)
        test = tests[0] if len(tests) == 1 else any_of(tests)
        if value.is_repeatable or (is_lookup and len(tests) == 1):
            return test
        facts = ConditionFacts(range_tests=test.facts.range_tests)
    sql = evaluate_once((value, *candidates), lambda *values: any_of(lists(*values)).sql)
    return computed_value(sql, BOOLEAN, facts)


def _in_list(value: SqlValue, candidates: Sequence[SqlValue]) -> SqlValue:
    constants, facts = [candidate.known for candidate in candidates], NO_FACTS
    if value.is_column and all(candidate.is_constant for candidate in candidates):
        if value.type in STRING_TYPES:
            facts = ConditionFacts(choices={value.name: derive(_string_set, *constants)}, exact=True)
        elif value.type is TIMESTAMP:
            facts = ConditionFacts({value.name: derive(lambda *times: (min(times), max(times)), *constants)})
    facts = replace(facts, range_tests=_range_tests("=", value, candidates))
    return computed_value(Sql("{} IN ({})", value, joined(candidates)), BOOLEAN, facts)


def all_of(conditions: Sequence[SqlValue]) -> SqlValue:
    sql = And([condition(value, "AND").sql for value in conditions])
    return SqlValue(sql, BOOLEAN, facts=_facts_of_all([value.facts for value in conditions]))


def any_of(conditions: Sequence[SqlValue]) -> SqlValue:
    sql = Or([condition(value, "OR").sql for value in conditions])
    return SqlValue(sql, BOOLEAN, facts=_facts_of_any([value.facts for value in conditions]))


def merged_facts(facts: ConditionFacts, columns: Mapping[str, str]) -> ConditionFacts:
    """Return the facts under new names of their columns, combining those of the columns that get the same name."""
    if len(set(columns.values())) == len(columns):
        return facts.renamed(columns)
    parts = [facts.renamed({name: columns[name]}) for name in sorted(facts.columns & columns.keys())]
    parts += [_facts_of_any([merged_facts(each, columns) for each in branches]) for branches in facts.disjunctions]
    return replace(_facts_of_all(parts), exact=facts.exact and facts.columns <= columns.keys())


def _facts_of_all(parts: Sequence[ConditionFacts]) -> ConditionFacts:
    ranges: dict[str, Late[tuple[int, int]]] = {}
    choices: dict[str, Late[frozenset[str]]] = {}
    bounds: dict[str, Late[tuple[float, float]]] = {}
    patterns: dict[str, Late[TextPatterns]] = {}
    for facts in parts:
        for name, implied in facts.patterns.items():
            narrow_patterns(patterns, name, implied)
        for name, pair in facts.bounds.items():
            narrow_bounds(bounds, name, pair)
        for name, span in facts.ranges.items():
            narrow_bounds(ranges, name, span)
        for name, strings in facts.choices.items():
            choices[name] = derive(frozenset.intersection, choices[name], strings) if name in choices else strings
    exact = all(facts.exact for facts in parts)
    comparisons = tuple(each._replace(is_whole=False) for facts in parts for each in facts.comparisons)
    disjunctions = tuple(branches for facts in parts for branches in facts.disjunctions)
    tests = tuple(test for facts in parts for test in facts.range_tests)
    return ConditionFacts(
        ranges, choices, exact, comparisons, bounds, disjunctions=disjunctions, patterns=patterns, range_tests=tests
    )


def _facts_of_any(branches: Sequence[ConditionFacts]) -> ConditionFacts:
    ranges = _united([facts.ranges for facts in branches], _enclosing_range)
    choices = _united([facts.choices for facts in branches], frozenset[str]().union)
    bounds = _united([facts.bounds for facts in branches], _enclosing_range)
    patterns = {
        name: derive(either, *(facts.patterns_of(name) for facts in branches))
        for name in dict.fromkeys((*branches[0].choices, *branches[0].patterns))
        if name not in choices and all(name in facts.choices or name in facts.patterns for facts in branches)
    }
    alternatives = [facts.range_tests for facts in branches]
    tests = (AnyBranch(alternatives),) if all(alternatives) else ()
    return ConditionFacts(
        ranges, choices, bounds=bounds, disjunctions=(branches,), patterns=patterns, range_tests=tests
    )


def _united[T](branches: Sequence[Mapping[str, Late[T]]], union: Callable[..., T]) -> dict[str, Late[T]]:
    """Return the union of the constraints on each column that all branches constrain."""
    shared = [name for name in branches[0] if all(name in branch for branch in branches)]
    return {name: derive(union, *(branch[name] for branch in branches)) for name in shared}


def negation(value: SqlValue) -> SqlValue:
    return SqlValue(Not(condition(value, "NOT").sql), BOOLEAN)


def like(value: SqlValue, pattern: SqlValue, escape: SqlValue | None, *, ignores_case: bool = False) -> SqlValue:
    if not {value.type, pattern.type} <= {*STRING_TYPES, None}:
        raise semantic_error(f"LIKE needs strings, not {type_name(value.type)} and {type_name(pattern.type)}")
    if escape is not None and not (isinstance(escape.constant, str) and len(escape.constant) == 1):
        raise semantic_error("ESCAPE needs a string of one character")
    text = widen(value, STRING).sql
    escape_text = escape.constant if escape else ""
    facts = pattern_facts(value, like_patterns, pattern, escape_text, ignores_case)
    sql = _like_sql(text, pattern, escape_text, ignores_case)
    if pattern.is_constant and sql.operands[0] is text:
        sql = Like(sql, pattern.known, escape_text, ignores_case=ignores_case)
    return SqlValue(sql, BOOLEAN, facts=facts)


def _like_sql(text: Sql, pattern: SqlValue, escape_text: str, ignores_case: bool) -> Sql:
    if pattern.is_constant and not ignores_case and (function := assume(_like_function, pattern.known, escape_text)):
        return Sql("({}({}, {}))", function, text, Literal(derive(str.strip, pattern.known, "%")))
    # DuckDB's LIKE backtracks and cannot be interrupted; its regular expressions run in linear time.
    if pattern.is_constant:
        expression: Sql = Literal(derive(_like_expression, pattern.known, escape_text))
    else:
        expression = _like_expression_sql(widen(pattern, STRING).sql, escape_text)
    if ignores_case:
        text, expression = Sql("lower({})", text), Sql("lower({})", expression)
    return Sql("(regexp_full_match({}, {}))", text, expression)


def _like_function(pattern: str, escape: str) -> str:
    """Return DuckDB's function for a pattern that is short plain text with % at its ends, or else an empty string."""
    part = pattern.strip("%")
    if not 0 < len(part) <= PLAIN_PATTERN_CHARS_MAX or "%" in part or "_" in part or (escape and escape in pattern):
        return ""
    return _LIKE_FUNCTIONS.get((pattern[0] == "%", pattern[-1] == "%"), "")


def regex_search(symbol: str, value: SqlValue, pattern: SqlValue) -> SqlValue:
    """Translate ~, ~*, !~ or !~* with a pattern in RE2's syntax."""
    if not {value.type, pattern.type} <= {*STRING_TYPES, None}:
        raise semantic_error(f"{symbol} needs strings, not {type_name(value.type)} and {type_name(pattern.type)}")
    arguments = Sql("{}, {}", widen(value, STRING), widen(pattern, STRING)) + ", 'i'" * ("*" in symbol)
    facts = NO_FACTS if "!" in symbol else pattern_facts(value, regex_patterns, pattern, "*" in symbol)
    return computed_value(Sql("{}regexp_matches({})", "NOT " * ("!" in symbol), arguments), BOOLEAN, facts)


def _like_expression_sql(pattern: Sql, escape: str) -> Sql:
    if not escape:
        return Sql(r"'(?s)' || replace(replace(regexp_escape({}), '\%', '.*'), '_', '.')", pattern)
    tokens = Sql("regexp_extract_all(p, {})", Literal(f"(?s){re.escape(escape)}?."))
    cases = Sql("WHEN {} THEN {} WHEN '%' THEN '.*' WHEN '_' THEN '.'", Literal(escape), failure(_DANGLING_ESCAPE))
    parts = Sql("list_transform({}, lambda t: CASE t {} ELSE regexp_escape(right(t, 1)) END)", tokens, cases)
    return bind(Sql("'(?s)' || array_to_string({}, '')", parts), p=pattern)


def _like_expression(pattern: str, escape: str) -> str:
    parts = ["(?s)"]
    characters = iter(pattern)
    for character in characters:
        if character == escape:
            escaped = next(characters, None)
            if escaped is None:
                raise semantic_error(_DANGLING_ESCAPE, "22025")
            parts.append(re.escape(escaped))
        else:
            parts.append({"%": ".*", "_": "."}.get(character) or re.escape(character))
    return "".join(parts)
