"""How intervals, wall-clock times and string constants combine with the stored types in table sessions."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import UTC

from iotdb_cluster.table_sql.expressions.calls import Coercion, TableSqlFunction
from iotdb_cluster.table_sql.expressions.quoted_literals import starts_with_date, typed_beside
from iotdb_cluster.table_sql.expressions.rules import TypeRules
from iotdb_cluster.table_sql.expressions.temporal.arithmetic import negate_interval, time_arithmetic
from iotdb_cluster.table_sql.expressions.temporal.conversions import (
    ZERO,
    duration_from,
    micros_of,
    to_instant,
    to_local,
)
from iotdb_cluster.table_sql.expressions.temporal.intervals import interval_of, interval_text_sql, parse_interval
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import (
    BLOB,
    DATE,
    DOUBLE,
    DURATION,
    INT64,
    INTERVAL,
    LOCAL_TIMESTAMP,
    STRING,
    STRING_TYPES,
    TIMESTAMP,
    ArrayType,
    Type,
    type_name,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, computed_value, constant
from iotdb_cluster.tables.errors import semantic_error

_UNSTORED = (INTERVAL, LOCAL_TIMESTAMP)


class TableRules(TypeRules):
    """The type rules of table sessions. Beside other types, an interval is a duration."""

    def _stored(self, value: SqlValue) -> SqlValue:
        if value.type is INTERVAL:
            return duration_from(micros_of(value, self.calendar), self.calendar)
        return to_instant(value, self.calendar) if value.type is LOCAL_TIMESTAMP else value

    def _compatible(self, *values: SqlValue) -> Sequence[SqlValue]:
        """Convert string constants, intervals and wall-clock times to the types of the other values."""
        if len({value.type for value in values} - {None}) <= 1:
            return values
        other = next((value.type for value in values if value.type not in (*STRING_TYPES, None)), None)
        typed = [typed_beside(value, other, self.calendar) for value in values]
        if len({value.type for value in typed} - {None}) == 1:
            return typed
        return [self._stored(value) for value in typed]

    def _sides(self, left: SqlValue, right: SqlValue) -> tuple[SqlValue, SqlValue]:
        """Convert the sides of a comparison. A wall-clock time stays one, because the session's zone may skip it."""
        if {left.type, right.type} in ({LOCAL_TIMESTAMP, TIMESTAMP}, {LOCAL_TIMESTAMP, DATE}):
            return to_local(left, self.calendar), to_local(right, self.calendar)
        first, second = self._compatible(left, right)
        return first, second

    def _operand(self, value: SqlValue, symbol: str, other: Type) -> SqlValue:
        """Convert a string constant in arithmetic. Beside a time, it is an interval unless it starts with a date."""
        if not value.is_constant_string or (other in (DURATION, INTERVAL) and symbol not in "+-"):
            return value
        is_interval = other in (TIMESTAMP, LOCAL_TIMESTAMP) and not starts_with_date(value.constant)
        return typed_beside(value, INTERVAL if is_interval else other, self.calendar)

    def cast(self, value: SqlValue, target: Type) -> SqlValue:
        if target is INTERVAL and value.type not in (INTERVAL, None):
            return self._as_interval(value)
        if value.type not in _UNSTORED or value.type is target:
            return super().cast(value, target)
        if value.type is INTERVAL and target in STRING_TYPES:
            return computed_value(interval_text_sql(value.sql), target)
        if value.type is LOCAL_TIMESTAMP and target in (DATE, *STRING_TYPES):
            return TypeRules(Calendar(UTC, "us")).cast(replace(value, type=TIMESTAMP), target)
        return super().cast(self._stored(value), target)

    def _as_interval(self, value: SqlValue) -> SqlValue:
        if value.is_constant_string:
            return constant(parse_interval(value.constant), INTERVAL)
        if value.type is not DURATION:
            raise semantic_error(
                f"only a constant string or a duration can be an INTERVAL, not {type_name(value.type)}"
            )
        return interval_of(constant(value.months, INT64), ZERO, micros_of(value, self.calendar))

    def unify(self, values: Sequence[SqlValue], context: str) -> list[SqlValue]:
        return super().unify(self._compatible(*values), context)

    def comparable(self, left: SqlValue, right: SqlValue, context: str) -> tuple[SqlValue, SqlValue]:
        return super().comparable(*self._sides(left, right), context)

    def compare(self, symbol: str, left: SqlValue, right: SqlValue) -> SqlValue:
        return super().compare(symbol, *self._sides(left, right))

    def quantified(self, symbol: str, is_all: bool, value: SqlValue, column: SqlValue, relation: Sql) -> SqlValue:
        return super().quantified(symbol, is_all, *self._sides(value, column), relation)

    def arithmetic(self, symbol: str, left: SqlValue, right: SqlValue) -> SqlValue:
        left, right = self._operand(left, symbol, right.type), self._operand(right, symbol, left.type)
        kinds = {left.type, right.type}
        if kinds == {DATE, TIMESTAMP} and symbol == "-":
            return super().arithmetic(symbol, self.cast(left, TIMESTAMP), self.cast(right, TIMESTAMP))
        # The sum or mean of durations is a DOUBLE.
        is_ratio = symbol in "/%" and left.type in (INTERVAL, DURATION, DOUBLE) and right.type in (INTERVAL, DURATION)
        if is_ratio or (kinds.isdisjoint(_UNSTORED) and kinds != {DATE}):
            return super().arithmetic(symbol, self._stored(left), self._stored(right))
        left, right = (self._as_interval(value) if value.type is DURATION else value for value in (left, right))
        if left.type is DATE and right.type is INTERVAL:
            left = self.cast(left, TIMESTAMP)
        elif right.type is DATE and left.type is INTERVAL:
            right = self.cast(right, TIMESTAMP)
        return time_arithmetic(self, symbol, left, right)

    def negative(self, value: SqlValue) -> SqlValue:
        return negate_interval(value) if value.type is INTERVAL else super().negative(value)

    def arguments(self, function: TableSqlFunction, values: Sequence[SqlValue]) -> Sequence[SqlValue]:
        if function.coercion is Coercion.TO_TEXT:
            return [
                value if value.type in (*STRING_TYPES, BLOB, None) else self.cast(value, STRING) for value in values
            ]
        if function.coercion is Coercion.AS_RESULTS:
            return [self.output(value) for value in values]
        if not function.parameters:
            return values
        if function.coercion is Coercion.AS_COMPARED:
            return self._compatible(*values)
        pairs = function.with_parameters(values)
        shared = iter(self._compatible(*(value for parameter, value in pairs if parameter.shared)))
        return [
            next(shared) if parameter.shared else self._stored(value) if parameter.accepts else value
            for parameter, value in pairs
        ]

    def output(self, value: SqlValue) -> SqlValue:
        if isinstance(value.type, ArrayType):
            return self.cast(value, STRING)
        # A client would show a TIMESTAMP in its own zone.
        return self.cast(value, STRING) if value.type is LOCAL_TIMESTAMP else self._stored(value)
