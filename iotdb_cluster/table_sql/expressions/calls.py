"""The types that define a SQL function and check the arguments of its calls."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import Enum, Flag, auto
from typing import Any, Literal, Protocol

from iotdb_cluster.common.text_patterns import TextPatterns
from iotdb_cluster.query.requests import Needs
from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions.group_windows import GroupWindow
from iotdb_cluster.table_sql.expressions.neighbor_rows import NeighborForm, NeighborRows
from iotdb_cluster.table_sql.expressions.nodes import CaseChange
from iotdb_cluster.table_sql.expressions.picks import Ranking, RowPick
from iotdb_cluster.table_sql.expressions.result_sizes import SizeEstimate, chosen_size, copied_size
from iotdb_cluster.table_sql.expressions.times import Calendar
from iotdb_cluster.table_sql.expressions.tree import EMPTY, Sql, joined
from iotdb_cluster.table_sql.expressions.types import (
    AS_NUMBER,
    BOOLEAN,
    DOUBLE,
    MICRO_TIMESTAMP,
    POSTGRES_STRINGS,
    SQL_TYPES,
    Type,
    common_type,
    type_name,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue, computed_value, evaluate_once, pattern_facts, widen
from iotdb_cluster.tables.errors import semantic_error


class Dialects(Flag):
    """The dialects that have a function."""

    TABLE = 1
    POSTGRES = 2
    BOTH = TABLE | POSTGRES


class Volatility(Enum):
    """What a function's result depends on, besides its arguments and the session's time zone."""

    IMMUTABLE = auto()
    STABLE = auto()  # the clock, the session or the catalog, which do not change within a query
    VOLATILE = auto()  # each call may return another value


class Ranks(Enum):
    """The numbers, from 1, that a ranking function gives to rows that tie."""

    DISTINCT = auto()
    EQUAL = auto()


class Coercion(Enum):
    """How a table session converts the arguments of a function before they are checked."""

    BY_PARAMETER = auto()
    TO_TEXT = auto()
    AS_RESULTS = auto()
    AS_COMPARED = auto()


@dataclass(frozen=True, slots=True)
class Parameter:
    """A parameter of a SQL function.

    An empty `accepts` allows any type. The argument is converted to `converted`, or if `shared`, to the common type of
    all shared arguments.
    """

    name: str
    accepts: tuple[Type, ...] = ()
    converted: Type = None
    shared: bool = False
    optional: bool = False
    default: str | None = None  # lets a call leave it out, although the time follows it

    @property
    def table_types(self) -> str:
        """The names of the accepted types that table sessions have."""
        return ", ".join(type_name(kind) for kind in self.accepts if kind not in (*POSTGRES_STRINGS, MICRO_TIMESTAMP))


X = Parameter("x")
Y = Parameter("y")
NUMBER = Parameter("x", AS_NUMBER)
REAL = Parameter("x", AS_NUMBER, DOUBLE)
TEST = Parameter("condition", (BOOLEAN,))


@dataclass(frozen=True, slots=True)
class SqlCall:
    """A call's validated arguments, with the DISTINCT, FILTER, IGNORE NULLS and OVER of an aggregate or window.

    `order` is the ORDER BY inside the call, and `descending` the direction of WITHIN GROUP. `window` returns the column
    that holds a window function over the group. The columns in `device` identify the device of the arguments.
    """

    values: Sequence[SqlValue]
    calendar: Calendar
    distinct: bool = False
    filter: Sql = EMPTY
    ignore_nulls: bool = False
    over: Sql = EMPTY
    order: Sql = EMPTY
    descending: bool = False
    window: Callable[[GroupWindow], Sql] = GroupWindow.sql
    device: tuple[Sql, ...] = ()
    neighbors: NeighborRows | None = None  # replaces `window` if the rows are read in the stored order
    is_strict: bool = True  # a counter's step is unknown after a fall that may be no reset

    @property
    def sql(self) -> list[Sql]:
        return [value.sql for value in self.values]

    def apply_filter(self, argument: Sql) -> Sql:
        """Return an argument that is null, and so skipped, in the rows that FILTER excludes.

        DuckDB's own FILTER needs memory quadratic in the number of aggregates.
        """
        return Sql("CASE WHEN {} THEN {} END", self.filter, argument) if self.filter else argument

    def filtered(self, value: SqlValue) -> SqlValue:
        """Return a value that is null in the rows that FILTER excludes."""
        return computed_value(self.apply_filter(value.sql), value.type) if self.filter else value

    def apply(self, function: str, *arguments: Sql) -> Sql:
        """Return a call of one of DuckDB's aggregate or window functions with the modifiers of this call."""
        inside = joined(map(self.apply_filter, arguments))
        return Sql(
            "{function}({}{inside}{}){over}",
            function,
            "DISTINCT " * self.distinct,
            inside,
            " IGNORE NULLS" * self.ignore_nulls,
            self.over,
        )

    def collect(self, function: str, *options: Sql) -> Sql:
        """Return a call of an aggregate that depends on the row order. It evaluates only the rows that FILTER keeps."""
        value = self.apply_filter(self.sql[0])
        order = self.order
        if self.distinct:  # the argument is the only possible sort key
            order = order.replaced({self.sql[0]: value}) or Sql(" ORDER BY {}", value)
        sql = Sql("{function}({}{}{order})", function, "DISTINCT " * self.distinct, joined((value, *options)), order)
        return Sql("{} FILTER (WHERE {})", sql, self.filter) if self.filter else sql

    def pick(self, side: str, value: Sql, *keys: Sql) -> RowPick:
        return RowPick(Ranking(side, tuple(dict.fromkeys(keys)), self.filter, self.over), value)


class Partials(Protocol):
    """The columns that the data groups compute for each part of a group. Each method returns a column."""

    def key(self, value: SqlValue) -> Sql:
        """Divide the parts further, by the values of an expression."""
        ...

    def aggregate(self, sql: Sql | RowPick, kind: Type) -> Sql:
        """Request an aggregate over the rows of each part."""
        ...

    def window(self, window: GroupWindow) -> Sql:
        """Request a window function over the parts of each group, which the coordinator computes."""
        ...


class States(Protocol):
    """The aggregation states that storage keeps for plain columns. Each method returns SQL, or None if it cannot.

    A group may have several states if they `are_merged`.
    """

    @property
    def are_merged(self) -> bool: ...

    def is_time(self, value: SqlValue) -> bool: ...

    def is_number_field(self, value: SqlValue) -> bool:
        """Return whether a value is a field that is stored as a number, and so has a sum and extremes."""
        ...

    def column(self, part: str, of: SqlValue | None = None, needs: Needs = Needs.COUNT) -> Sql:
        """Request a column of `scans.AggregateScan`, such as the "sum" of a field."""
        ...

    def merge(self, function: str, sql: Sql) -> Sql:
        """Combine a value of each of a group's states with one of DuckDB's aggregates."""
        ...

    def count(self, value: SqlValue) -> Sql | None:
        """Count the rows in which a value is not null."""
        ...

    def quotient(self, total: Sql, count: Sql) -> Sql: ...

    def end(self, end: str, value: SqlValue, by: SqlValue, call: SqlCall) -> Sql | RowPick | None:
        """Take `value` from the "first" or "last" row in which `by` is not null."""
        ...


@dataclass(frozen=True)
class TableSqlFunction:
    """What the planner knows about a SQL function of any kind. Every record belongs to a subclass.

    `returns` None means the type of x. `build` returns DuckDB's SQL; a string is the name of a DuckDB function with
    the same arguments, or a template if it has braces. `example` is "call -> results" over the sample table of the
    reference.
    """

    name: str
    parameters: tuple[Parameter, ...]
    returns: Type
    build: str | Callable[[SqlCall], Sql] | None = None
    description: str = ""
    example: str = ""
    variadic: bool = False  # the last parameter repeats
    accepts: tuple[str, ...] = ()  # of "IGNORE NULLS", "WITHIN GROUP", and the arguments "*", "ROW" and "JSON ROW"
    coercion: Coercion = Coercion.BY_PARAMETER
    dialects: Dialects = Dialects.BOTH  # a record for one dialect takes precedence over a record for both
    aliases: tuple[str, ...] = ()
    table_aliases: tuple[str, ...] = ()  # further names that only table sessions have
    result_size: SizeEstimate = copied_size
    is_per_device: bool = False  # it follows each device through time, and gets `SqlCall.device`
    from_neighbors: Callable[[SqlCall, NeighborRows], Sql] | None = None  # its window function without a sort

    def takes_default_time(self, count: int) -> bool:
        """Return whether a call with this many arguments gets the time column as its next one."""
        return any(each.name == "time" and each.optional for each in self.parameters[count : count + 1])

    @property
    def signature(self) -> str:
        names = "".join(f" [, {each.name}]" if each.optional else f", {each.name}" for each in self.parameters)
        return f"{self.name}({names.removeprefix(', ')}{', ...' * self.variadic})".replace("( [, ", "([")

    def check_count(self, count: int) -> None:
        """Raise CallerError unless the function takes this many arguments."""
        is_too_many = count > len(self.parameters) and not self.variadic
        if is_too_many or count < sum(not parameter.optional for parameter in self.parameters):
            raise semantic_error(f"wrong number of arguments for {self.signature}: {count}", "42883")

    def with_parameters(self, values: Sequence[SqlValue]) -> list[tuple[Parameter, SqlValue]]:
        """Pair each argument with its parameter."""
        return [(self.parameters[min(index, len(self.parameters) - 1)], value) for index, value in enumerate(values)]

    def check_arguments(self, values: Sequence[SqlValue]) -> list[SqlValue]:
        """Validate arguments and convert them to their parameters' types. Raises CallerError."""
        self.check_count(len(values))
        pairs = self.with_parameters(values)
        for parameter, value in pairs:
            if parameter.accepts and value.type is not None and value.type not in parameter.accepts:
                raise semantic_error(
                    f"{parameter.name} in {self.signature} cannot be {type_name(value.type)}: "
                    f"it accepts {parameter.table_types}"
                )
        shared = common_type((value.type for parameter, value in pairs if parameter.shared), self.name)
        return [widen(value, _target(parameter, value, shared)) for parameter, value in pairs]

    def translate(self, call: SqlCall) -> SqlValue:
        sql = self._sql(call)
        if self.returns is not None:
            return computed_value(sql, self.returns)
        return computed_value(sql, call.values[[parameter.name for parameter in self.parameters].index("x")].type)

    def neighbor_form(self, call: SqlCall, kind: Type) -> NeighborForm | None:
        """Return how a call with this result type is computed from neighboring rows, if it can be."""
        if (build := self.from_neighbors) is None or kind is None:
            return None
        return lambda rows: Sql("(CAST({} AS {}))", build(call, rows), SQL_TYPES[kind])

    def _sql(self, call: SqlCall) -> Sql:
        build = self.build or self.name
        if not isinstance(build, str):
            return build(call)
        return Sql(build, *call.values) if "{" in build else call.apply(build, *call.sql)


@dataclass(frozen=True)
class SqlScalarFunction(TableSqlFunction):
    """A function that returns a value for each row, without OVER."""

    fallible: bool = False  # it fails for some values
    repeats: bool = False  # `build` writes an argument twice
    volatility: Volatility = Volatility.IMMUTABLE
    subject: str = "General"  # its heading in the PostgreSQL reference
    has_longer_forms: bool = False  # PostgreSQL takes further arguments, which are refused as unsupported
    reads_previous_row: bool = False
    fills_gaps: bool = False
    expands_columns: bool = False
    # What the first argument matches, given the second, if the result is true or positive.
    implies: Callable[[str], TextPatterns] | None = None
    case: Literal["lower", "upper"] | None = None  # to which it converts its argument

    def translate(self, call: SqlCall) -> SqlValue:
        value = super().translate(call)
        if self.case and call.values[0].is_column:
            return replace(value, sql=CaseChange(value.sql, self.case))
        if self.implies is None:
            return value
        facts = pattern_facts(call.values[0], self.implies, call.values[1])
        return replace(value, facts=facts) if self.returns is BOOLEAN else replace(value, facts_if_positive=facts)

    def check_count(self, count: int) -> None:
        if self.has_longer_forms and count > len(self.parameters):
            raise unsupported(f"{self.name} with {count} arguments")
        super().check_count(count)

    def _sql(self, call: SqlCall) -> Sql:
        build = super()._sql
        if self.repeats:
            return evaluate_once(call.values, lambda *values: build(replace(call, values=values)))
        return build(call)


@dataclass(frozen=True)
class SqlAggregateFunction(TableSqlFunction):
    """A function of the rows of a group or frame.

    One that returns a value of one row has `pick` instead of `build`. One with `compose` is an expression over other
    aggregates. It is passed the type rules, the arguments, and a callback that applies an aggregate to values with the
    modifiers of the call.

    `split` requests partial aggregates from the data groups and returns the SQL that merges them. `from_states`
    computes the aggregate from stored states; its arguments are not yet converted. Without either, the coordinator gets
    the rows, unless there is a `pick` or DISTINCT.
    """

    pick: Callable[[SqlCall], RowPick] | None = None
    compose: Callable[[Any, Sequence[SqlValue], Callable[..., SqlValue]], SqlValue] | None = None
    refuses: tuple[str, ...] = ()  # of the modifiers "DISTINCT" and "OVER"
    split: Callable[[SqlCall, Partials], Sql] | None = None
    from_states: Callable[[SqlCall, States], Sql | RowPick | None] | None = None
    from_counts: Callable[[SqlCall, Partials], Sql] | None = None  # a `split` with a part for each distinct value
    in_memory: Callable[[SqlCall], Sql | None] | None = None  # a faster aggregate for groups that need not spill
    ignores_repeats: bool = False  # its result depends only on the distinct values
    keeps_nulls: bool = False
    compares_values: bool = False  # its arguments must have an order
    joins_strings: bool = False  # its result grows with its group
    reads_counter: bool = False  # it takes a large decrease of its argument as a reset
    is_weighted_mean: bool = False  # it replaces avg over HOLD, and takes the seconds as a second argument
    grouping_error: Callable[[SqlCall], str] | None = None  # for groups that divide the readings of a device
    extreme: Literal["min", "max"] | None = None  # it returns the least or greatest of its values

    @property
    def is_extreme(self) -> bool:
        return self.extreme is not None

    def _sql(self, call: SqlCall) -> Sql:
        if self.pick is None:
            return super()._sql(call)
        ranking, value = self.pick(call)
        return ranking.sql([value])


@dataclass(frozen=True)
class SqlWindowFunction(TableSqlFunction):
    """A function that needs OVER."""

    result_size: SizeEstimate = chosen_size
    ranks: Ranks | None = None
    end: Literal["first", "last"] | None = None  # it returns the value of that row of its frame


@dataclass(frozen=True, slots=True)
class SqlAggregate:
    """A call of an aggregate function. Expressions refer to it by `column`."""

    call: SqlCall
    sql: Sql
    column: SqlValue
    pick: RowPick | None
    function: SqlAggregateFunction


def internal_aggregate(name: str, returns: Type, build: Callable[[SqlCall], Sql] | None = None) -> SqlAggregateFunction:
    """Define an aggregate for use by `compose`, with unchecked arguments."""
    return SqlAggregateFunction(name, (X,), returns, build, variadic=True)


def _target(parameter: Parameter, value: SqlValue, shared: Type) -> Type:
    if parameter.shared:
        return shared
    if parameter.converted is not None:
        return parameter.converted
    return parameter.accepts[0] if value.type is None and parameter.accepts else value.type
