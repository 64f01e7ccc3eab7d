"""The kinds of expression that rules inspect. Every other expression is a template, whose meaning only DuckDB knows.

The accessors read `operands`, so they follow `Sql.rewritten`. All nodes but those of states are in parentheses.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from iotdb_cluster.table_sql.expressions.preimages import Step
from iotdb_cluster.table_sql.expressions.tree import EMPTY, HOLE, Sql
from iotdb_cluster.table_sql.expressions.variables import Late

PATH_NODES_MAX = 12  # between a `Monotonic` and its operand
_ARITHMETIC_SYMBOLS = {f"({HOLE} {symbol} {HOLE})": symbol for symbol in "+-*/"}
_CONSTRUCTS = re.compile(
    rf"(?P<case>\(CASE( WHEN {HOLE} THEN {HOLE})+ ELSE {HOLE} END\))"
    rf"|(?P<coalesce>\(?coalesce\({HOLE}(, {HOLE})+\)\)?)"
    rf"|(?P<in_list>\({HOLE} IN \({HOLE}(, {HOLE})*\)\))"
    rf"|(?P<abs>\(abs\({HOLE}\)\))|(?P<negative>\(-{HOLE}\))"
    rf"|(?P<null>NULL)|(?P<try_double>\(TRY_CAST\({HOLE} AS DOUBLE\)\))"
)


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


class WithoutNan(_Unary):
    """A floating-point value, or null in place of NaN."""

    __slots__ = ()

    def __init__(self, value: Sql) -> None:
        self._set(f"(nullif({HOLE}, CAST('NaN' AS FLOAT)))", (value,))


class Finite(_Unary):
    """A repeatable floating-point value, or null in place of NaN and the infinities."""

    __slots__ = ()

    def __init__(self, value: Sql) -> None:
        self._set(f"(if(isfinite({HOLE}), {HOLE}, NULL))", (value, value))


class Exists(_Unary):
    """True if a subquery has any rows."""

    __slots__ = ()

    def __init__(self, subquery: Sql) -> None:
        self._set(f"(EXISTS {HOLE})", (subquery,))


class Cast(_Unary):
    """DuckDB's own conversion to one of its types. For `steps`, see `Monotonic`."""

    __slots__ = ("sql_type", "steps")

    def __init__(self, value: Sql, sql_type: str, steps: Sequence[Step] | None = None) -> None:
        self._set(f"(CAST({HOLE} AS {sql_type}))", (value,))
        self.sql_type = sql_type
        self.steps = steps


class CheckedArithmetic(Sql):
    """An operator on two floats that fails at an overflow, an underflow to zero or a division by zero.

    It has no parentheses of its own, so that it keeps its class inside a `Monotonic`.
    """

    __slots__ = ("indexes", "symbol")

    def __init__(self, checked: Sql, symbol: str, indexes: Sequence[int]) -> None:
        self._set(checked.template, checked.operands)
        self._is_operand = True
        self.symbol = symbol
        self.indexes = indexes

    @property
    def sides(self) -> list[Sql]:
        return [self.operands[index] for index in self.indexes]


def checked_arithmetic(checked: Sql, symbol: str, *sides: Sql) -> Sql:
    """Return the SQL of an operator with its checks, as a `CheckedArithmetic` if both sides are among its operands."""
    indexes = _operand_indexes(checked, sides)
    return checked if indexes is None else CheckedArithmetic(checked, symbol, indexes)


class Rounding(Sql):
    """`round` of the table dialect. `indexes` locate the number and any places among its operands."""

    __slots__ = ("indexes",)

    def __init__(self, rounded: Sql, indexes: Sequence[int]) -> None:
        self._set(rounded.template, rounded.operands)
        self._is_operand = True
        self.indexes = indexes

    @property
    def arguments(self) -> list[Sql]:
        return [self.operands[index] for index in self.indexes]


def rounding(rounded: Sql, *arguments: Sql) -> Sql:
    """Return the SQL of `round`, as a `Rounding` if its arguments are among its operands."""
    indexes = _operand_indexes(rounded, arguments)
    return rounded if indexes is None else Rounding(rounded, indexes)


class NumericRounding(Sql):
    """PostgreSQL's `round(x::numeric, places)` of a float with `digits` reliable digits. `path` leads to x."""

    __slots__ = ("digits", "path", "places")

    def __init__(self, rounded: Sql, number: Sql, digits: int, places: int) -> None:
        self._set(rounded.template, rounded.operands)
        self.path = _path_to(number, rounded, PATH_NODES_MAX)
        self.digits = digits
        self.places = places

    @property
    def number(self) -> Sql:
        """The float, or an empty expression if it has no node of its own, or something around it was replaced."""
        return _at_path(self, self.path) if self.path else EMPTY


def _operand_indexes(sql: Sql, operands: Sequence[Sql]) -> list[int] | None:
    indexes = {id(operand): index for index, operand in enumerate(sql.operands)}
    return [indexes[id(each)] for each in operands] if all(id(each) in indexes for each in operands) else None


class CaseChange(_Unary):
    """A dialect's conversion of a string to "lower" or "upper" `case`."""

    __slots__ = ("case",)

    def __init__(self, conversion: Sql, case: str) -> None:
        self._set(conversion.template, conversion.operands)
        self.case = case


class Like(_Unary):
    """The SQL of LIKE or ILIKE with a constant `pattern`. `escape` is one character, or empty."""

    __slots__ = ("escape", "ignores_case", "pattern")

    def __init__(self, test: Sql, pattern: Late[str], escape: str, *, ignores_case: bool) -> None:
        self._set(test.template, test.operands)
        self.pattern = pattern
        self.escape = escape
        self.ignores_case = ignores_case


class Monotonic(Sql):
    """An expression whose value is the result of some `steps` for one of its parts, and is null if that is.

    `path` leads to that part. It has the template of each node on the way, and the index of the next operand.
    """

    __slots__ = ("path", "steps")

    def __init__(self, expression: Sql, path: Sequence[tuple[str, int]], steps: Sequence[Step]) -> None:
        self._set(expression.template, expression.operands)
        self.path = path
        self.steps = steps

    @property
    def operand(self) -> Sql:
        """The part, or an empty expression if something that contained it has been replaced."""
        return _at_path(self, self.path)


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


def arithmetic_symbol(sql: Sql) -> str | None:
    """Return +, -, * or / if an expression only applies that operator of DuckDB to its two operands."""
    return _ARITHMETIC_SYMBOLS.get(sql.template)


def construct_of(sql: Sql) -> str | None:
    """Return the name in `_CONSTRUCTS` of what an expression applies to its operands, if it does nothing else."""
    return match.lastgroup if (match := _CONSTRUCTS.fullmatch(sql.template)) else None


def is_cast_to(sql: Sql, sql_type: str) -> bool:
    """Return whether an expression only casts its operand to this type, whatever its class is."""
    return sql.template == f"(CAST({HOLE} AS {sql_type}))"


def is_choice(sql: Sql) -> bool:
    """Return whether an expression is a CASE whose operands are one condition and two outcomes."""
    return sql.template == f"(CASE WHEN {HOLE} THEN {HOLE} ELSE {HOLE} END)"


def null_test(condition: Sql) -> tuple[str, bool] | None:
    """Return the column that a condition only tests for null, and whether it must be null."""
    if isinstance(condition, Not) and (negated := null_test(condition.operand)) is not None:
        return negated[0], not negated[1]
    if isinstance(condition, NullTest) and condition.operand.name:
        return condition.operand.name, condition.is_null
    return None


def traced_operands(sql: Sql) -> Iterator[Sql]:
    """Yield an expression, the operand from which it follows by some steps, the operand of that, and so on."""
    yield sql
    while isinstance(sql, Cast | Monotonic) and sql.steps is not None:
        yield (sql := sql.operand)


def traced_column(sql: Sql) -> tuple[str, list[Step]]:
    """Return the column from which some steps compute an expression, and those steps. The name may be empty."""
    *outer, innermost = traced_operands(sql)
    nodes = (node for node in reversed(outer) if isinstance(node, Cast | Monotonic))
    return innermost.name, [step for node in nodes for step in node.steps or ()]


def with_steps(result: Sql, operand: Sql, steps: Sequence[Step]) -> Sql:
    """Return an equal expression that records how it follows from an operand, if that follows from a column."""
    if result is operand or not (operand.name or isinstance(operand, Cast | Monotonic)):
        return result
    if isinstance(result, Cast) and result.operand is operand:  # rules recognize its class
        return Cast(operand, result.sql_type, steps)
    path = _path_to(operand, result, PATH_NODES_MAX)
    return result if path is None else Monotonic(result, path, steps)


def _path_to(part: Sql, node: Sql, length_max: int) -> list[tuple[str, int]] | None:
    if node is part:
        return []
    for index, operand in enumerate(node.operands if length_max and node.columns else ()):
        if (rest := _path_to(part, operand, length_max - 1)) is not None:
            return [(node.template, index), *rest]
    return None


def _at_path(node: Sql, path: Sequence[tuple[str, int]]) -> Sql:
    for template, index in path:
        if node.template != template:
            return EMPTY
        node = node.operands[index]
    return node
