"""PostgreSQL's rules for implicit conversions, comparisons and the types of operators."""

from __future__ import annotations

import math
import operator
import re
import typing
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cached_property

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.table_sql.bind.expressions import SqlCompiler
from iotdb_cluster.table_sql.errors import function_advice, shorten, unsupported
from iotdb_cluster.table_sql.expressions import operators
from iotdb_cluster.table_sql.expressions.arrays import map_elements, reserve_copy
from iotdb_cluster.table_sql.expressions.calls import TableSqlFunction
from iotdb_cluster.table_sql.expressions.conventions import Conventions
from iotdb_cluster.table_sql.expressions.monotonic import follows_arithmetic
from iotdb_cluster.table_sql.expressions.nodes import Compare, checked_arithmetic
from iotdb_cluster.table_sql.expressions.operators import MIRRORED, comparison_facts, value_bounds
from iotdb_cluster.table_sql.expressions.rules import TypeRules
from iotdb_cluster.table_sql.expressions.temporal.arithmetic import TEMPORAL_TYPES, negate_interval, time_arithmetic
from iotdb_cluster.table_sql.expressions.temporal.intervals import interval_parts
from iotdb_cluster.table_sql.expressions.tree import EMPTY, Sql
from iotdb_cluster.table_sql.expressions.types import (
    BOOLEAN,
    CHAR,
    DOUBLE,
    FLOAT,
    FLOATS,
    INSTANTS,
    INT16,
    INTERVAL,
    JSONB,
    LOCAL_TIMESTAMP,
    MICRO_TIMESTAMP,
    NUMERIC,
    OBJECT_TYPES,
    OID,
    STRING,
    STRING_TYPES,
    TIME_OF_DAY,
    TIMESTAMP,
    VARCHAR,
    ArrayType,
    DecimalType,
    Type,
    is_numeric,
)
from iotdb_cluster.table_sql.expressions.values import (
    SqlValue,
    bind,
    check_comparable,
    comparison_key,
    computed_value,
    constant,
    evaluate_once,
    failure,
    late_constant,
)
from iotdb_cluster.table_sql.expressions.variables import Late, assume, derive
from iotdb_cluster.table_sql.postgres.casts import DATE_TIMES, convert, is_number
from iotdb_cluster.table_sql.postgres.numerics import (
    ALL_INTEGERS,
    WHOLE,
    fixed_scale,
    numeric_constant,
    numeric_operation,
    numeric_text,
    to_fixed,
)
from iotdb_cluster.table_sql.postgres.text_input import LongLiterals, check_use, integer_constant
from iotdb_cluster.table_sql.postgres.type_names import sql_name
from iotdb_cluster.tables.errors import semantic_error

# Within each of these, a type converts implicitly to all that follow it.
_LADDERS: tuple[tuple[Type, ...], ...] = (
    (*ALL_INTEGERS, NUMERIC, FLOAT, DOUBLE),
    (*ALL_INTEGERS, OID),
    *((*ALL_INTEGERS, OID, kind) for kind in OBJECT_TYPES),
    DATE_TIMES,
    (TIME_OF_DAY, INTERVAL),
)
# Families of PostgreSQL's functions. Those that the dialect lacks are reported as unsupported, not as misspelled.
_MISSING_FUNCTIONS = re.compile(
    r".*(json|xml|range|uuid).*|(array|bit|convert|generate|get|justify|make|pg|regexp|regr|set|string|to|ts)_.*|sha\d+"
    r"|a?(sin|cos|tan|cot)d?|random.*|normalize|factorial|min_scale|current_time|point"
)
INFINITE_TIMES = ("infinity", "-infinity")
_SAMPLES: dict[Type, str] = {
    **dict.fromkeys(DATE_TIMES, "2000-01-01"),
    **dict.fromkeys(STRING_TYPES, ""),
    TIME_OF_DAY: "00:00",
    INTERVAL: "1 second",
}


def is_unknown(value: SqlValue) -> bool:
    """Return whether a value is a quoted literal, parameter or NULL that has no type yet."""
    return value.is_untyped or value.type is None


def no_operator(symbol: str, left: SqlValue, right: SqlValue) -> CallerError:
    return semantic_error(f"operator does not exist: {sql_name(left)} {symbol} {sql_name(right)}", "42883")


def no_function(name: str, values: Sequence[SqlValue]) -> CallerError:
    return semantic_error(f"function {name}({', '.join(map(sql_name, values))}) does not exist", "42883")


def shared_type(kinds: Sequence[Type]) -> Type:
    """Return the type to which all these types convert implicitly, or None."""
    if len(set(kinds)) == 1 or set(kinds) <= {*STRING_TYPES} - {CHAR}:
        return kinds[0]
    if set(kinds) <= {*STRING_TYPES}:
        return STRING
    if all(isinstance(kind, ArrayType) for kind in kinds):
        element = shared_type([kind.element for kind in kinds if isinstance(kind, ArrayType)])
        return None if element is None else ArrayType(element)
    if WHOLE in kinds and all(fixed_scale(kind) == 0 for kind in kinds):
        return WHOLE
    if {TIMESTAMP, LOCAL_TIMESTAMP} <= set(kinds):  # the cluster's unit may be too coarse
        kinds = [*kinds, MICRO_TIMESTAMP]
    general = {NUMERIC if is_numeric(kind) else kind for kind in kinds}
    return next((max(general, key=ladder.index) for ladder in _LADDERS if general <= {*ladder}), None)


def converts_implicitly(value: SqlValue, target: Type) -> bool:
    return is_unknown(value) or shared_type((target, value.type)) == target


def number_type(left: Type, right: Type) -> Type:
    """Return the type in which an operator combines two numbers. A real stays one only with another real."""
    kind = shared_type((left, right))
    return DOUBLE if kind is FLOAT and left != right else kind


class PostgresRules(TypeRules):
    """The type rules of the PostgreSQL dialect."""

    conventions = Conventions(
        computes_in_micros=True,
        has_durations=False,
        has_wall_clock_literals=True,
        prefers_later_instant=True,
        west_is_positive=True,
        has_decimal_fields=True,
        has_year_zero=False,
        date_bin_takes_any_width=False,
        has_standard_frames=True,
        interpolates_infinity=False,
        abbreviates_booleans=True,
        reports_sqlstates=True,
    )

    @cached_property
    def relative_times(self) -> dict[str, SqlValue]:
        """The values of the query's strings such as 'today', in case they are cast to a time."""
        return {}

    @cached_property
    def long_literals(self) -> LongLiterals:
        return LongLiterals()

    def cast(self, value: SqlValue, target: Type) -> SqlValue:
        check_use(value, target)
        if value.type in STRING_TYPES and target in DATE_TIMES and self.relative_times:
            value = self.relative_times.get(value.constant, value)
        if (number := value.placeholder) and value.type in STRING_TYPES:
            if value.is_untyped:
                self.parameter_types.setdefault(number, target)
            sample = "{}" if isinstance(target, ArrayType) else _SAMPLES.get(target, "1")
            return replace(self.cast(constant(sample, STRING), target), placeholder=number)
        if isinstance(value.type, ArrayType) or isinstance(target, ArrayType):
            return super().cast(value, target)
        return convert(replace(value, is_untyped=False) if value.is_untyped else value, target, self.calendar)

    def adapt(self, value: SqlValue, target: Type) -> SqlValue:
        """Cast a value to the PostgreSQL type of `target`, in the cheapest representation that holds it exactly."""
        if target in INSTANTS:
            return value if value.type in INSTANTS else self.cast(value, MICRO_TIMESTAMP)
        if not is_numeric(target):
            return self.cast(value, target)
        if (scale := fixed_scale(value.type)) is not None:
            return to_fixed(value, scale)
        value = self.cast(value, NUMERIC)
        return value if not value.is_constant else late_constant(numeric_constant, value.known)

    def unify(self, values: Sequence[SqlValue], context: str) -> list[SqlValue]:
        ranked = [values[-1], *values[:-1]] if context == "CASE" else values  # ELSE decides between text and varchar
        known = [value for value in ranked if not is_unknown(value)]
        kind = shared_type([value.type for value in known] or [STRING])
        if kind is None:
            names = " and ".join(dict.fromkeys(map(sql_name, known)))
            raise semantic_error(f"{context} types {names} cannot be matched", "42804")
        if any(value.is_untyped for value in values):
            return self.unify([self.adapt(value, kind) if value.is_untyped else value for value in values], context)
        return [self.cast(value, kind) for value in values]

    def typed_operands(self, left: SqlValue, right: SqlValue) -> tuple[SqlValue, SqlValue]:
        """Give an operand without a type that of the other one, or text."""
        if is_unknown(left):
            left = self.adapt(left, STRING if right.type in (None, VARCHAR) else right.type)
        return left, self.adapt(right, STRING if left.type is VARCHAR else left.type) if is_unknown(right) else right

    def comparable(self, left: SqlValue, right: SqlValue, context: str) -> tuple[SqlValue, SqlValue]:
        left, right = self.typed_operands(left, right)
        kind = number_type(left.type, right.type)
        if kind is None:
            raise no_operator(context if context in MIRRORED else "=", left, right)
        check_comparable(kind)
        scales = [scale for value in (left, right) if (scale := fixed_scale(value.type)) is not None]
        if kind is NUMERIC and len(scales) == 2:
            kind = DecimalType(max(scales))
        if kind is MICRO_TIMESTAMP and left.type is TIMESTAMP and right.is_constant:
            first, last = self._stored_range(right)
            kind = TIMESTAMP if first == last else kind
        elif kind is TIMESTAMP and left.type != right.type:
            return self.comparable(self.adapt(left, kind), self.adapt(right, kind), context)
        left, right = self.cast(left, kind), self.cast(right, kind)
        if kind in (NUMERIC, ArrayType(NUMERIC)):
            return SqlValue(comparison_key(left.sql, kind), STRING), SqlValue(comparison_key(right.sql, kind), STRING)
        return left, right

    def compare(self, symbol: str, left: SqlValue, right: SqlValue) -> SqlValue:
        if left.type in DATE_TIMES and right.is_untyped and right.known in INFINITE_TIMES:
            is_true = ("<" if right.constant == "infinity" else ">") in symbol  # every time here is finite
            return computed_value(Sql("CASE WHEN {} IS NOT NULL THEN {} END", left, is_true), BOOLEAN)
        left, right = self.typed_operands(left, right)
        if left.is_constant and not right.is_constant:
            symbol, left, right = MIRRORED[symbol], right, left
        if left.type is TIMESTAMP and right.type in DATE_TIMES and right.is_constant:
            return self._compare_time(symbol, left, right)
        first, second = self.comparable(left, right, symbol)
        facts = comparison_facts(symbol, (left, right), (first, second))
        if is_number(right.type) and right.is_constant:
            facts = replace(facts, bounds=value_bounds(symbol, left, constant(derive(float, right.known), DOUBLE)))
        return SqlValue(Compare(first.sql, symbol, second.sql), BOOLEAN, facts=facts)

    def _stored_range(self, time: SqlValue) -> tuple[Late[int], Late[int]]:
        """Return the first and last stored times that read as a constant. If there are none, the last is the lesser."""
        micros = self.cast(time, MICRO_TIMESTAMP).known
        per_second = self.calendar.per_second

        def edge(bound: int, following: int) -> int:
            stored = -(-(bound + following) * per_second // 10**6) - following
            return max(INT64_MIN + 1, min(stored, INT64_MAX - 1))

        return derive(edge, micros, 0), derive(edge, micros, 1)

    def _compare_time(self, symbol: str, time: SqlValue, bound: SqlValue) -> SqlValue:
        """Compare a stored time with a constant in the cluster's unit, so that the scan can apply the condition."""
        first, last = (constant(edge, TIMESTAMP) for edge in self._stored_range(bound))
        if symbol not in ("=", "<>") or first == last:
            return super().compare(symbol, time, first if symbol in (">=", "<") else last)
        is_within = operators.between(time, first, last, TypeRules(self.calendar))
        return is_within if symbol == "=" else operators.negation(is_within)

    def quantified(self, symbol: str, is_all: bool, value: SqlValue, column: SqlValue, relation: Sql) -> SqlValue:
        return operators.with_each_row(symbol, is_all, value, self.comparable(value, column, symbol), relation)

    def condition(self, value: SqlValue, context: str) -> SqlValue:
        if not converts_implicitly(value, BOOLEAN):
            raise semantic_error(f"argument of {context} must be type boolean, not type {sql_name(value)}", "42804")
        return self.cast(value, BOOLEAN)

    def arithmetic(self, symbol: str, left: SqlValue, right: SqlValue) -> SqlValue:
        if is_unknown(left) and is_unknown(right):
            raise semantic_error(f"operator is not unique: unknown {symbol} unknown", "42725")
        if left.type is JSONB:
            raise unsupported(f"the operator {symbol} of jsonb")
        if left.type in TEMPORAL_TYPES or right.type in TEMPORAL_TYPES:
            return time_arithmetic(self, symbol, left, right)
        left, right = self.typed_operands(left, right)
        kind = number_type(left.type, right.type)
        if not is_number(kind) or (symbol == "%" and kind in FLOATS):
            raise no_operator(symbol, left, right)
        if is_numeric(kind):
            return follows_arithmetic(numeric_operation(symbol, left, right), symbol, left, right)
        apply = float_arithmetic if kind in FLOATS else integer_arithmetic
        left, right = self.cast(left, kind), self.cast(right, kind)
        return follows_arithmetic(apply(symbol, left, right), symbol, left, right)

    def negative(self, value: SqlValue) -> SqlValue:
        if value.type is INTERVAL:
            return negate_interval(value)
        if not is_number(value.type):
            raise semantic_error(
                f"operator does not exist: - {sql_name(value)}", "42725" if is_unknown(value) else "42883"
            )
        return super().negative(value) if value.type in FLOATS else self.arithmetic("-", constant(0, INT16), value)

    def arguments(self, function: TableSqlFunction, values: Sequence[SqlValue]) -> Sequence[SqlValue]:
        if len(values) > len(function.parameters) and not function.variadic:
            raise no_function(function.name, values)
        pairs = function.with_parameters(values)
        shared = iter(self.unify([value for parameter, value in pairs if parameter.shared], function.name.upper()))
        arguments = []
        for parameter, value in pairs:
            if parameter.shared:
                arguments.append(next(shared))
            elif not is_unknown(value) and (not parameter.accepts or value.type in parameter.accepts):
                arguments.append(value)
            else:
                accepted = parameter.accepts or (STRING,)
                targets = [
                    kind
                    for kind in (STRING, DOUBLE, *accepted)
                    if kind in accepted and converts_implicitly(value, kind)
                ]
                if not targets and value.type in DATE_TIMES and TIMESTAMP in accepted:
                    targets = [TIMESTAMP]  # to a client, a time in microseconds has the same type as a stored one
                if not targets:
                    raise no_function(function.name, values)
                arguments.append(self.cast(value, targets[0]))
        return arguments

    def unknown_function(self, name: str) -> CallerError:
        if _MISSING_FUNCTIONS.fullmatch(name):
            return unsupported(f"the function {name}")
        message = f"function {shorten(name)} does not exist or is not supported{function_advice(name)}"
        return semantic_error(f"{message}; see docs/postgres-functions.md", "42883")

    def output(self, value: SqlValue) -> SqlValue:
        kind = value.type
        if is_numeric(kind):
            return computed_value(numeric_text(value), NUMERIC)
        if kind is INTERVAL:  # Arrow's intervals count nanoseconds, which overflow after 292 years
            months, days, micros = (
                part.sql for part in interval_parts(SqlValue(Sql("i"), INTERVAL, is_repeatable=True))
            )
            fields = Sql("struct_pack(months := {}, days := {}, micros := {})", months, days, micros)
            return computed_value(bind(Sql("CASE WHEN i IS NOT NULL THEN {} END", fields), i=value.sql), INTERVAL)
        if isinstance(kind, ArrayType):
            shown = (
                self.cast(value, ArrayType(MICRO_TIMESTAMP))
                if kind.element is TIMESTAMP
                else map_elements(value, self.output)
            )
            return computed_value(reserve_copy(shown), shown.type)
        return value


def rules_of(compiler: SqlCompiler) -> PostgresRules:
    """Return the rules of a compiler that translates the PostgreSQL dialect."""
    return typing.cast("PostgresRules", compiler.rules)


# --- arithmetic on integers and floats --------------------------------------------------------------------------------
# Floats report overflow, underflow and division by zero.


def _quotient(left: int, right: int) -> int:
    return abs(left) // abs(right) * (1 if (left < 0) == (right < 0) else -1)


_FLOAT_FOLDS = {"+": operator.add, "-": operator.sub, "*": operator.mul, "/": operator.truediv}
_INTEGER_FOLDS: dict[str, Callable[[int, int], int]] = {
    **_FLOAT_FOLDS,
    "/": _quotient,
    "%": lambda left, right: left - right * _quotient(left, right),
}
FLOAT_RANGE_FAILURE = failure("value out of range: overflow or underflow", sqlstate="22003")


def integer_arithmetic(symbol: str, left: SqlValue, right: SqlValue) -> SqlValue:
    """Apply an operator to two integers of the same type."""
    if left.is_constant and right.is_constant and (symbol in "+-*" or right.known):
        return integer_constant(derive(_INTEGER_FOLDS[symbol], left.known, right.known), left.type)
    sql = Sql("({} {} {})", left, "//" if symbol == "/" else symbol, right)
    return SqlValue(sql, left.type, is_repeatable=left.is_repeatable and right.is_repeatable)


def float_arithmetic(symbol: str, left: SqlValue, right: SqlValue) -> SqlValue:
    """Apply an operator to two floats of the same type."""
    if left.type is DOUBLE and left.known and right.known:
        number = derive(_FLOAT_FOLDS[symbol], left.known, right.known)
        if number and assume(math.isfinite, number):
            return constant(number, DOUBLE)

    def checked(first: SqlValue, second: SqlValue) -> Sql:
        a, b = first.sql, second.sql
        result, cases = Sql("{} {} {}", a, symbol, b), EMPTY
        if symbol == "/" and not second.known:
            cases = Sql("WHEN {} = 0 AND NOT isnan({}) THEN {} ", b, a, failure("division by zero", sqlstate="22012"))
        underflow = Sql(" OR {} = 0 AND {} <> 0 AND {} <> 0", result, a, b) if symbol in "*/" else EMPTY
        is_lost = Sql("(isinf({result}){underflow}) AND isfinite({a}) AND isfinite({b})", result, underflow, a, b)
        return Sql("CASE {cases}WHEN {is_lost} THEN {} ELSE {result} END", cases, is_lost, FLOAT_RANGE_FAILURE, result)

    sql = checked_arithmetic(evaluate_once((left, right), checked), symbol, left.sql, right.sql)
    return computed_value(sql, left.type)
