"""The kinds of expression that rules inspect. Every other expression is a template, whose meaning only DuckDB knows.

The accessors read `operands`, so they follow `Sql.rewritten`. All nodes but those of states are in parentheses.
"""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.table_sql.expressions.tree import EMPTY, HOLE, Sql


class Integer(Sql):
    """A number that the planner writes itself, and so is neither a literal nor a variable."""

    __slots__ = ("value",)

    def __init__(self, value: int) -> None:
        self._set(str(value), ())
        self.value = value


class Compare(Sql):
    """A comparison of two values of one type. A `nan_guard` is the rest of an AND that makes it false for NaN."""

    __slots__ = ("symbol",)

    def __init__(self, left: Sql, symbol: str, right: Sql, nan_guard: Sql = EMPTY) -> None:
        operands = (left, right, nan_guard) if nan_guard else (left, right)
        self._set(f"({HOLE} {symbol} {HOLE}{HOLE if nan_guard else ''})", operands)
        self.symbol = symbol

    @property
    def left(self) -> Sql:
        return self.operands[0]

    @property
    def right(self) -> Sql:
        return self.operands[1]

    @property
    def excludes_nan(self) -> bool:
        return len(self.operands) > 2


class And(Sql):
    """True if all its operands are."""

    __slots__ = ()

    def __init__(self, conditions: Sequence[Sql]) -> None:
        self._set(f"({' AND '.join(HOLE * len(conditions)) or 'true'})", conditions)


class Or(Sql):
    """True if any of its operands is. It has at least one."""

    __slots__ = ()

    def __init__(self, conditions: Sequence[Sql]) -> None:
        self._set(f"({' OR '.join(HOLE * len(conditions))})", conditions)


class _Unary(Sql):
    __slots__ = ()

    @property
    def operand(self) -> Sql:
        return self.operands[0]


class Not(_Unary):
    """The negation of a condition."""

    __slots__ = ()

    def __init__(self, condition: Sql) -> None:
        self._set(f"(NOT {HOLE})", (condition,))


class NullTest(_Unary):
    """IS NULL if `is_null`, and otherwise IS NOT NULL."""

    __slots__ = ("is_null",)

    def __init__(self, value: Sql, *, is_null: bool) -> None:
        self._set(f"({HOLE} IS {'' if is_null else 'NOT '}NULL)", (value,))
        self.is_null = is_null


class Exists(_Unary):
    """True if a subquery has any rows."""

    __slots__ = ()

    def __init__(self, subquery: Sql) -> None:
        self._set(f"(EXISTS {HOLE})", (subquery,))


class Cast(_Unary):
    """DuckDB's own conversion to one of its types."""

    __slots__ = ("sql_type",)

    def __init__(self, value: Sql, sql_type: str) -> None:
        self._set(f"(CAST({HOLE} AS {sql_type}))", (value,))
        self.sql_type = sql_type


class MeanOfState(Sql):
    """The sum of an aggregation state divided by its count."""

    __slots__ = ()

    def __init__(self, total: Sql, count: Sql) -> None:
        self._set(f"{HOLE} / {HOLE}", (total, count))


class ValueInRow(Sql):
    """The first or last value of a state if it has the time of a row, and otherwise null."""

    __slots__ = ()

    def __init__(self, value_time: Sql, row_time: Sql, value: Sql) -> None:
        self._set(f"CASE WHEN {HOLE} = {HOLE} THEN {HOLE} END", (value_time, row_time, value))


class ValueIfFound(Sql):
    """A value of the first or last row that has a key, or null if the state has no such row."""

    __slots__ = ()

    def __init__(self, key: Sql, value: Sql) -> None:
        self._set(f"CASE WHEN {HOLE} IS NOT NULL THEN {HOLE} END", (key, value))


def null_test(condition: Sql) -> tuple[str, bool] | None:
    """Return the column that a condition only tests for null, and whether it must be null."""
    if isinstance(condition, Not) and (negated := null_test(condition.operand)) is not None:
        return negated[0], not negated[1]
    if isinstance(condition, NullTest) and condition.operand.name:
        return condition.operand.name, condition.is_null
    return None
