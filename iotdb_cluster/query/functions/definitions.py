"""The classes that describe a function: its signature, implementation and documentation."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass
from types import EllipsisType
from typing import Any, NamedTuple, Protocol

from msgspec import structs

from iotdb_cluster.common.columns import Column, Int64Array, RowBatch
from iotdb_cluster.common.errors import InvariantViolation
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.query.expressions.values import NUMBERS, SEMANTIC_ERROR, CompiledValue, ValueKind, invalid_query
from iotdb_cluster.query.requests import Needs
from iotdb_cluster.sql.ast.expressions import Call, Constant, Expression
from iotdb_cluster.sql.times import integer_of
from iotdb_cluster.storage.statistics.states import Partials

type Options = tuple[Any, ...]
"""The values of a call's constant arguments, then of its attributes, in the order of the definition."""
type Transform = Callable[[RowBatch, bool], tuple[RowBatch, RowBatch | None]]
"""One step of a series function: (batch, is it the last) -> (results, rows to prepend to the next batch)."""


class FunctionInput(NamedTuple):
    """An argument that is computed for each row. Without `types` it can have any type."""

    name: str
    types: tuple[str, ...] = ()
    error: str = ""  # replaces the default message for a wrong type
    code: int = SEMANTIC_ERROR


class FunctionOption(NamedTuple):
    """A constant argument, or an attribute such as 'k'='3'. It is required unless it has a default.

    `read` converts an attribute's text or an argument's expression. It raises ValueError with what it expects.
    An attribute named `target*` is the concatenation of all attributes that start with `target`.
    """

    name: str
    read: Callable[[Any], Any] = str
    default: str | float | EllipsisType | None = ...


class ResultType(NamedTuple):
    """A result type that depends on the call: `of(type of the first argument, *options)`."""

    description: str
    of: Callable[..., ValueKind]


ANY, NUMBER, STRING = FunctionInput("x"), FunctionInput("x", NUMBERS), FunctionInput("s", ("TEXT", "STRING"))
SAME_TYPE = ResultType("the type of x", lambda kind, *_: kind)


@dataclass(frozen=True, eq=False)
class SqlFunction:
    """The signature and documentation of a built-in SQL function.

    `example` is "call -> result" on the sample data of the reference page; a test runs it.
    """

    name: str
    inputs: tuple[FunctionInput, ...]
    returns: ValueKind | ResultType
    description: str
    example: str
    _: KW_ONLY
    constants: tuple[FunctionOption, ...] = ()  # arguments after the inputs
    attributes: tuple[FunctionOption, ...] = ()
    variadic: bool = False  # the last input can be repeated
    stateful: bool = False  # a row's result can depend on earlier rows
    conflict: Callable[..., str | None] | None = None  # returns an error message if the options conflict
    label: Callable[[Call, Sequence[str]], str] | None = None  # the column name, from the names of the inputs
    legacy: bool = False  # part of the function set of the oldest dialect
    java_class: str = ""  # for SHOW FUNCTIONS, if it is not derived from the name
    built_in_scalar: bool = False  # SHOW FUNCTIONS lists it without a class

    def operands(self, call: Call) -> Sequence[Expression]:
        """Return the arguments of a call that are evaluated for each row, without the trailing constants."""
        return call.arguments[: len(self.inputs)] if self.constants else call.arguments

    def column_name(self, call: Call, inputs: Sequence[str]) -> str:
        """Return the name of a call's result column, given the names of its inputs."""
        return (self.label or default_label)(call, inputs)

    def drop_invalid_options(self, call: Call) -> Call:
        """Drop surplus constants and invalid optional attributes, which earlier releases ignored."""
        attributes = dict(call.attributes)
        for option in self.attributes:
            if option.default is not ... and option.name in attributes:
                try:
                    option.read(attributes[option.name])
                except ValueError:
                    del attributes[option.name]
        count = len(self.inputs) + len(self.constants) if self.constants else None
        return structs.replace(call, arguments=call.arguments[:count], attributes=tuple(attributes.items()))

    def bind(self, call: Call, arguments: Sequence[CompiledValue]) -> tuple[ValueKind, Options]:
        """Check a call, and return its result type and options. Raises CallerError."""
        count = len(self.inputs)
        if len(arguments) < count or (len(call.arguments) > count + len(self.constants) and not self.variadic):
            raise invalid_query(
                f"the number of the input series is not valid. expected: {count}. actual: {len(call.arguments)}."
            )
        for index, argument in enumerate(arguments):
            _, types, error, code = self.inputs[min(index, count - 1)]
            if types and argument.kind.name not in types:
                message = error.format(actual=argument.kind.name) or (
                    f"the data type of the input series (index: {index}) is not valid. "
                    f"expected: [{', '.join(types)}]. actual: {argument.kind.name}."
                )
                raise invalid_query(message, code)
        options = self._options(call) if self.constants or self.attributes else ()
        returns = self.returns
        return returns if isinstance(returns, ValueKind) else returns.of(arguments[0].kind, *options), options

    def _options(self, call: Call) -> Options:
        constants = dict(zip(self.constants, call.arguments[len(self.inputs) :], strict=False))
        attributes = dict(call.attributes)
        for name in (option.name for option in self.attributes if option.name.endswith("*")):
            attributes[name] = "".join(text for key, text in attributes.items() if key.startswith(name[:-1]))
        return (
            *(self._parse_option("argument", option, constants.get(option)) for option in self.constants),
            *(self._parse_option("attribute", option, attributes.get(option.name)) for option in self.attributes),
        )

    def _parse_option(self, role: str, option: FunctionOption, written: Expression | str | None) -> Any:
        """Parse one option, or return its default. `role` is "argument" or "attribute", for error messages."""
        if written is None:
            if option.default is ...:
                raise invalid_query(f'{role} "{option.name}" is required but was not provided.')
            return option.default
        try:
            return option.read(written)
        except ValueError as expected:
            raise invalid_query(f'{role} "{option.name}" of {self.name} must be {expected}') from None


@dataclass(frozen=True, eq=False)
class ScalarFunction(SqlFunction):
    """A function that computes one value for each row, by `compute(*columns, *options)`.

    A variadic function gets its columns as one list. For a stateful one, `compute(*options)` returns a function of the
    columns, which is called for consecutive batches.
    """

    compute: Callable[..., Any]

    def evaluator(self, options: Options) -> Callable[[Sequence[Column]], Column]:
        """Return a function from input columns to the result column, with these options bound."""
        if self.stateful:
            instance = self.compute(*options)
            return lambda columns: instance(*columns)
        if self.variadic:
            return lambda columns: self.compute(columns, *options)
        return lambda columns: self.compute(*columns, *options)


@dataclass(frozen=True, eq=False)
class LambdaFunction(SqlFunction):
    """A function that evaluates a user's expression. Its only option is (parameter names, expression)."""


@dataclass(frozen=True, eq=False)
class SeriesFunction(SqlFunction):
    """A function that maps a series' points to other points. `start(*options)` returns the `Transform` of a scan.

    The points come in the order of the result. If the function is `chronological` and that order is descending, `start`
    gets `reverse=True`, and the result must be the ascending one in reverse.
    """

    start: Callable[..., Transform]
    chronological: bool = False


class Fold(Protocol):
    """The operations that build, merge and finish the states of one aggregation, for many windows at once."""

    def aggregate(self, times: Int64Array, columns: Sequence[Column], starts: Int64Array, ends: Int64Array) -> Any:
        """Aggregate time-ordered rows into one state per window. Windows are ascending, disjoint and inclusive."""

    def reduce(self, pieces: Sequence[Any], index: Int64Array | None, window_of: Int64Array, window_count: int) -> Any:
        """Merge the states of several pieces into one state per window.

        State `index[i]` of the concatenated pieces (state i if `index` is None) goes to window `window_of[i]`, which
        must ascend.
        """

    def finish(self, state: Any) -> Column: ...
    def nbytes(self, state: Any) -> int: ...


def _needs_rows(_: Partials) -> Column:
    raise InvariantViolation("this aggregation is computed from rows")


@dataclass(frozen=True, eq=False, kw_only=True)
class AggregateFunction(SqlFunction):
    """A function that computes one value for each group of rows.

    With `finish`, it is computed from the parts of a `Partials` state that `needs` names, which data groups provide.
    Otherwise `fold(*options)` computes it from rows. If it has both, the fold is for strings.
    """

    finish: Callable[[Partials], Column] = _needs_rows
    needs: Needs = Needs.COUNT
    needs_times: bool = False  # `finish` depends on the first and last timestamps
    fold: Callable[..., Fold] | None = None
    sliding: bool = True  # windows may overlap
    counts_rows: bool = False  # takes `*`, and has one result for all series that it matches

    @property
    def is_partial(self) -> bool:
        return self.finish is not _needs_rows


def default_label(call: Call, arguments: Sequence[str]) -> str:
    attributes = [f'"{key}"="{text}"' for key, text in call.attributes]
    return f"{call.name}({', '.join([*arguments, *attributes])})"


# --- option parsers ---------------------------------------------------------------------------------------------------
def parse_number(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        raise ValueError(f'a number, not "{text[:100]}"') from None


def parse_integer(text: str) -> int:
    value = integer_of(text.strip())
    if value is None:
        raise ValueError(f'an integer, not "{text[:100]}"')
    return value


def parse_int64(text: str) -> int:
    return max(INT64_MIN, min(parse_integer(text), INT64_MAX))


def parse_flag(text: str) -> bool:
    return text.lower() == "true"


def one_of(*choices: str) -> Callable[[str], str]:
    """Return a parser that accepts only these choices, in any case."""

    def read(text: str) -> str:
        if text.lower() not in choices:
            raise ValueError(f'one of {", ".join(choices)}, not "{text[:100]}"')
        return text.lower()

    return read


def literal_text(node: Expression) -> str:
    """Return the text of a constant argument."""
    if not isinstance(node, Constant):
        raise ValueError("a constant")
    return node.text
