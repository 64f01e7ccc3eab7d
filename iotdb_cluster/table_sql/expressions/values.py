"""Typed expressions, and the implicit conversions between their types.

The `Sql` of a value is a column or is enclosed in parentheses, so a template can use it anywhere.

A template that needs an operand twice must use `bind` or `evaluate_once`; otherwise nesting it takes exponential space
and time.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from decimal import Decimal
from operator import attrgetter
from typing import Any, NamedTuple

from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.text_patterns import TextPatterns, in_any_case, one_of
from iotdb_cluster.table_sql.errors import too_complex
from iotdb_cluster.table_sql.expressions.decimals import sortable_text
from iotdb_cluster.table_sql.expressions.nodes import CaseChange, Cast, NumericRounding
from iotdb_cluster.table_sql.expressions.preimages import DoubleRounding, Step
from iotdb_cluster.table_sql.expressions.range_tests import RangeTests
from iotdb_cluster.table_sql.expressions.tree import (
    EMPTY,
    VOLATILE,
    ColumnRef,
    EngineFunction,
    Literal,
    Sql,
    SqlText,
    as_sql,
    joined,
)
from iotdb_cluster.table_sql.expressions.types import (
    BOOLEAN,
    DOUBLE,
    FLOATS,
    JSON_ROW,
    JSON_TYPES,
    NUMERIC,
    SQL_TYPES,
    STRING_TYPES,
    TIMESTAMP,
    WHOLE_NUMBERS,
    ArrayType,
    Interval,
    Type,
    common_type,
    type_name,
)
from iotdb_cluster.table_sql.expressions.variables import Late, assume, derive, late_elements, pinned
from iotdb_cluster.tables.ambiguous_dates import ambiguous_date
from iotdb_cluster.tables.errors import semantic_error

SQL_CHARS_MAX = 2 * MIB  # length of the generated SQL

_ERROR = EngineFunction("error", VOLATILE)
_WIDENING_STEPS: dict[Type, Sequence[Step]] = {**dict.fromkeys(WHOLE_NUMBERS, ()), DOUBLE: (DoubleRounding(),)}


class ColumnComparison(NamedTuple):
    """A comparison of a time or string column with an `other` value that is not a constant.

    `converted` is the column as it is compared. With `rows`, the comparison holds for some row of that subquery. If it
    `is_whole`, the condition is nothing more.
    """

    column: str
    converted: SqlValue
    symbol: str
    other: SqlValue
    rows: Sql = EMPTY
    is_whole: bool = False


@dataclass(frozen=True, slots=True)
class ConditionFacts:
    """The constraints on columns that a condition implies, keyed by column name.

    `ranges` are inclusive. If `exact`, the ranges and choices are equivalent to the condition. `bounds` are inclusive
    limits of numeric columns, which may be wider than the condition's, as may the `patterns` of strings. If the
    condition is a BETWEEN, `between` is the column that it tests. `disjunctions` has the facts of the branches of each
    OR that must be true. `range_tests` has all comparisons with constants that can bound a time from which they follow.
    """

    ranges: Mapping[str, Late[tuple[int, int]]] = field(default_factory=dict)
    choices: Mapping[str, Late[frozenset[str]]] = field(default_factory=dict)
    exact: bool = False
    comparisons: tuple[ColumnComparison, ...] = ()
    bounds: Mapping[str, Late[tuple[float, float]]] = field(default_factory=dict)
    between: str = ""
    disjunctions: tuple[Sequence[ConditionFacts], ...] = ()
    patterns: Mapping[str, Late[TextPatterns]] = field(default_factory=dict)
    range_tests: RangeTests = ()

    def patterns_of(self, column: str) -> Late[TextPatterns]:
        """Return the patterns of a column that has `choices` or `patterns`."""
        return derive(one_of, self.choices[column]) if column in self.choices else self.patterns[column]

    def equivalent_comparisons(self, column: str) -> list[ColumnComparison]:
        """Return the comparisons of a column that together are the whole condition, or an empty list."""
        own = [each for each in self.comparisons if each.column == column]
        return own if self.between == column and len(own) == 2 else [each for each in own if each.is_whole]

    def renamed(self, columns: Mapping[str, str]) -> ConditionFacts:
        """Return the facts about some columns under new names, without `range_tests`. No comparison stays whole."""

        def kept[T](by_column: Mapping[str, T]) -> dict[str, T]:
            return {columns[name]: fact for name, fact in by_column.items() if name in columns}

        ranges = kept(self.ranges)
        choices = kept(self.choices)
        # Two columns can get the same name, of whose facts only one is then kept.
        is_exact = self.exact and len(ranges) + len(choices) == len(self.ranges) + len(self.choices)
        comparisons = tuple(
            each._replace(column=columns[each.column], is_whole=False)
            for each in self.comparisons
            if each.column in columns
        )
        return ConditionFacts(ranges, choices, is_exact, comparisons, kept(self.bounds), patterns=kept(self.patterns))

    @property
    def columns(self) -> set[str]:
        """The constrained columns, none of which is null if the condition is true."""
        return {*self.ranges, *self.choices, *self.bounds, *self.patterns, *(each.column for each in self.comparisons)}


NO_FACTS = ConditionFacts()


@dataclass(frozen=True, slots=True)
class NumericDerivation:
    """The inputs of a computed NUMERIC, with which the next operation can skip steps."""

    text: Sql  # the number without its sort key
    float_source: SqlValue | None = None
    quotient_of: tuple[SqlValue, SqlValue] | None = None  # set if both have a fixed scale
    rounding: tuple[Sql, int, int] | None = None  # the float, digits and places of a `NumericRounding`

    def marked(self, numeric: Sql) -> Sql:
        """Return the SQL of the NUMERIC, in a form by which a program recognizes it."""
        return numeric if self.rounding is None else NumericRounding(numeric, *self.rounding)


@dataclass(frozen=True, slots=True)
class SqlValue:
    """An expression with its type.

    `known` is its value if that is constant and not null, and may be a variable. `months` is the calendar part of a
    duration.

    Columns, constants and plain arithmetic on them are repeatable: a template may write them several times.
    `ambiguous_text` is the source of a number that looks like a date, or of a date that looks like arithmetic.

    A string that `is_untyped` takes the type that its context needs. While a query is only described, a parameter is
    a sample constant with the parameter's number as `placeholder`.
    """

    sql: Sql
    type: Type
    known: Late[Any] = None
    facts: ConditionFacts = NO_FACTS
    months: int = 0
    is_column: bool = False
    is_repeatable: bool = False
    ambiguous_text: str = ""
    is_untyped: bool = False
    placeholder: int = 0
    literal: SqlValue | None = None  # the untyped string in a result column, to which a UNION may still give a type
    derivation: NumericDerivation | None = None
    facts_if_positive: ConditionFacts = NO_FACTS  # of a position in a string

    def __post_init__(self) -> None:
        if self.sql.size > SQL_CHARS_MAX:
            raise too_complex()

    @property
    def name(self) -> str:
        """The name of the column if the expression is one, and otherwise an empty string."""
        return self.sql.name

    @property
    def is_constant(self) -> bool:
        return self.known is not None

    @property
    def is_constant_string(self) -> bool:
        return self.known is not None and self.type is not NUMERIC and SQL_TYPES[self.type] == "VARCHAR"

    @property
    def constant(self) -> Any:
        """The value if it `is_constant`, or else None. Reading it makes its literals part of the plan's key."""
        return pinned(self.known)


NULL = SqlValue(Sql("(NULL)"), None, is_repeatable=True)


def column_name(number: int) -> str:
    return f"c{number}"


def column_value(name: str, kind: Type) -> SqlValue:
    return SqlValue(ColumnRef(name), kind, is_column=True, is_repeatable=True)


def pattern_facts(
    value: SqlValue, build: Callable[..., TextPatterns], text: SqlValue, *options: object
) -> ConditionFacts:
    """Return the fact that a value matches `build(text, *options)`, if the text is constant.

    The value must be a column, or its lower or upper case.
    """
    if value.type not in STRING_TYPES or not text.is_constant or text.type not in STRING_TYPES:
        return NO_FACTS
    if isinstance(value.sql, CaseChange) and (name := value.sql.operand.name):
        return ConditionFacts(patterns={name: derive(in_any_case, derive(build, text.known, *options))})
    return ConditionFacts(patterns={value.name: derive(build, text.known, *options)}) if value.is_column else NO_FACTS


class ColumnNames:
    """Allocates the column names of one statement."""

    def __init__(self) -> None:
        self._count = 0
        self._results = 0

    def new(self) -> str:
        return column_name(self.reserve(1))

    def reserve(self, count: int) -> int:
        """Allocate consecutive names, and return the number of the first; see `column_name`."""
        self._count += count
        return self._count - count + 1

    def new_result(self) -> str:
        """Return a name for a column of the statement's result.

        These are counted apart, so that the select list does not shift the names in fragments, which go to other nodes.
        """
        self._results += 1
        return f"c00{self._results}"


def bind(body: SqlText, **operands: SqlText) -> Sql:
    """Return SQL that evaluates each operand once, and then `body`, which refers to them by name.

    DuckDB allows no subquery in a body, and analyzes a body twice, so bodies must not nest to an unbounded depth.
    """
    return Sql("invoke(lambda {}: {}, {})", ", ".join(operands), body, joined(operands.values()))


def evaluate_once(values: Sequence[SqlValue], template: Callable[..., Sql]) -> Sql:
    """Return `template(*values)` without repeating the SQL of any value that is not repeatable."""
    if all(value.is_repeatable for value in values):
        return template(*values)
    parameters, operands = list(values), {}
    for index, value in enumerate(values):
        if not value.is_constant:
            parameters[index] = SqlValue(
                Sql("p{}", index), value.type, is_repeatable=True, ambiguous_text=value.ambiguous_text
            )
            operands[f"p{index}"] = value.sql
    return bind(template(*parameters), **operands)


def computed_value(sql: SqlText, kind: Type, facts: ConditionFacts = NO_FACTS) -> SqlValue:
    return SqlValue(Sql("({})", sql), kind, facts=facts)


def constant(value: Late[Any], kind: Type) -> SqlValue:
    if isinstance(kind, ArrayType) and not isinstance(value, str):
        elements = ("NULL" if each is None else constant(each, kind.element).sql for each in late_elements(value))
        sql = Sql("CAST([{}] AS {})", joined(elements), SQL_TYPES[kind])
    elif isinstance(value, Interval):
        sql = Sql("to_months({}) + to_days({}) + to_microseconds({})", *value)
    elif kind is NUMERIC and assume(isinstance, value, Decimal):
        sql = Literal(derive(sortable_text, value))
    else:
        sql = Literal(value, SQL_TYPES[kind])
    return SqlValue(Sql("({})", sql), kind, value, is_repeatable=True)


def late_constant(build: Callable[..., SqlValue], *arguments: object) -> SqlValue:
    """Call a pure function that returns a plain constant, given arguments that may be variables."""
    result = derive(build, *arguments)
    if isinstance(result, SqlValue):
        return result
    return constant(derive(attrgetter("known"), result), assume(attrgetter("type"), result))


class Failure(Sql):
    """A call that fails the query. It stays a node of its own, so that a plan can replace it."""

    __slots__ = ()

    def _set(self, template: str, operands: Sequence[Sql]) -> Sql:
        super()._set(template, operands)
        self._is_operand = True
        return self


def failure(message: str, shown: str = "", sqlstate: str = "") -> Sql:
    """Return SQL that fails the query with `message` and the start of the expression `shown`.

    The status is 701, unless there is a `sqlstate`, which only the PostgreSQL dialect may pass.
    """
    text = Literal(f"iotdb{sqlstate}: {message}")
    return Failure("{}({}{})", _ERROR, text, f" || left({shown}, 100)" if shown else "")


def check_comparable(*kinds: Type) -> None:
    """Refuse the types whose values DuckDB would compare incorrectly. Raises CallerError."""
    if any((kind.element if isinstance(kind, ArrayType) else kind) in (*JSON_TYPES, JSON_ROW) for kind in kinds):
        raise semantic_error("JSON cannot be compared, grouped or sorted: extract text with ->>, or cast it to text")


def comparison_key(sql: SqlText, kind: Type) -> Sql:
    """Return SQL under which equal values are identical. Only NUMERIC has several forms of a value, as 1 and 1.0."""
    check_comparable(kind)
    if kind == ArrayType(NUMERIC):
        return Sql("(list_transform({}, lambda e: {}))", sql, comparison_key("e", NUMERIC))
    return Sql("(split_part({}, ' ', 1))", sql) if kind is NUMERIC else as_sql(sql)


def widen(value: SqlValue, kind: Type) -> SqlValue:
    """Convert a value to a type that `common_type` has returned for it."""
    if value.type == kind or kind is None:
        return value
    if value.ambiguous_text and (kind is TIMESTAMP) != (value.type is TIMESTAMP):
        raise ambiguous_date(value.ambiguous_text)
    if value.type is not None and SQL_TYPES[value.type] == SQL_TYPES[kind]:
        return replace(value, type=kind)
    if kind not in FLOATS and assume(isinstance, value.known, int):
        return constant(value.known, kind)
    source = Sql("NULL") if value.type is None else value.sql
    steps = _WIDENING_STEPS.get(kind) if value.type in WHOLE_NUMBERS else None
    return SqlValue(Cast(source, SQL_TYPES[kind], steps), kind, is_repeatable=value.is_repeatable)


def unify(values: Sequence[SqlValue], context: str) -> list[SqlValue]:
    kind = common_type((value.type for value in values), context)
    return [widen(value, kind) for value in values]


def condition(value: SqlValue, context: str) -> SqlValue:
    if value.type not in (BOOLEAN, None):
        raise semantic_error(f"{context} needs a BOOLEAN, not {type_name(value.type)}", "42804")
    return widen(value, BOOLEAN)
