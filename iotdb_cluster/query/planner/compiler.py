"""Compiles expressions: resolves paths, expands wildcards, checks types and names the columns."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from itertools import product
from typing import Any

import numpy as np

from iotdb_cluster.common.columns import BoolArray, Column
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.budget import Reservation, column_bytes
from iotdb_cluster.query.expressions import arithmetic
from iotdb_cluster.query.expressions.casts import cast, cast_truncating, cast_with_overflow
from iotdb_cluster.query.expressions.constants import constant_value, convert_constant, date_of, round_to_float32
from iotdb_cluster.query.expressions.patterns import compile_regex, like_pattern
from iotdb_cluster.query.expressions.values import (
    BLOB,
    BOOLEAN,
    DATE,
    DOUBLE,
    EXECUTE_ERROR,
    INT64,
    KINDS,
    NUMBERS,
    SEMANTIC_ERROR,
    STRING,
    TEXT,
    TIMESTAMP,
    CompiledValue,
    ExpressionSource,
    InputFrame,
    Leaf,
    ValueKind,
    compute_all,
    doubles,
    invalid_query,
    wrong_type,
)
from iotdb_cluster.query.functions.aggregates import AggregateCall
from iotdb_cluster.query.functions.definitions import (
    AggregateFunction,
    LambdaFunction,
    Options,
    ScalarFunction,
    SeriesFunction,
    SqlFunction,
    default_label,
)
from iotdb_cluster.query.functions.registry import FUNCTIONS, UNSUPPORTED, aggregate_of, function_of, unknown_function
from iotdb_cluster.query.functions.series import SeriesCall
from iotdb_cluster.query.requests import SeriesInfo
from iotdb_cluster.runtime.cancellation import interruptible, interruption_point
from iotdb_cluster.sql.ast.expressions import (
    Between,
    Binary,
    Call,
    Case,
    Cast,
    Constant,
    Expression,
    IsNull,
    Match,
    Member,
    Path,
    TimeOperand,
    Unary,
    children_of,
)
from iotdb_cluster.sql.source import QUOTED_DATE

type NamedSeries = tuple[SeriesInfo, str]
type SeriesFinder = Callable[[str], Sequence[NamedSeries]]
"""A function that returns the series that a path matches, each with its name in results."""
type NameMerger = Callable[[SeriesInfo, str], str]
"""A function that returns a series' name in a merged aggregation, given the series and the path as written."""

_PRECEDENCE = {"|": 20, "&": 30, "+": 70, "-": 70, "*": 80, "/": 80, "%": 80} | dict.fromkeys(arithmetic.RELATIONS, 60)
_PREDICATE_PRECEDENCE, _UNARY_PRECEDENCE = 50, 90  # precedence of IN, BETWEEN, LIKE and IS NULL, and of unary operators
EXPANSIONS_MAX = 10_000  # the most columns that the wildcards of one expression may expand to
LONG_NAME_CHARS = 1_000  # longer names of columns count against the memory budget


def too_many_expansions() -> CallerError:
    return invalid_query(
        f"the wildcards of one expression expand to more than {EXPANSIONS_MAX} columns: use ALIGN BY DEVICE, GROUP "
        "BY LEVEL with fewer groups, SLIMIT, or a narrower pattern"
    )


def is_aggregate(node: Expression) -> bool:
    return aggregate_of(node) is not None


def contains_aggregate(node: Expression) -> bool:
    """Return whether the expression is or contains an aggregation."""
    if type(node) is Binary:
        return contains_aggregate(node.left) or contains_aggregate(node.right)
    if type(node) in (Constant, Path, TimeOperand):
        return False
    return is_aggregate(node) or any(map(contains_aggregate, children_of(node)))


def keeps_state(node: Expression) -> bool:
    """Return whether a row's value can depend on earlier rows."""
    function = function_of(node)
    return (function is not None and function.stateful) or any(map(keeps_state, children_of(node)))


def input_paths(node: Expression) -> list[str]:
    """Return the series paths in an expression. Keywords such as `keep` in COUNT_IF(x, keep > 1) are left out."""
    if isinstance(node, Path):
        return [node.text]
    function = function_of(node)
    children = function.operands(node) if function and isinstance(node, Call) else children_of(node)
    return [path for child in children for path in input_paths(child)]


def _can_fail(node: Expression) -> bool:
    """Return whether evaluating the expression can raise an error for some input values."""
    return isinstance(node, Cast) or any(map(_can_fail, children_of(node)))


@dataclass(eq=False)
class ExpressionCompiler:
    """Compiles the expressions of one query.

    * `nested`: names have parentheses around every nested operation, and casts are those of the older dialects.
    * `filtering`: a constant takes the type of the series that it is compared with, as in WHERE.
    * `merge`: aggregations of series with the same merged name become one (GROUP BY LEVEL and TAGS).
    * `bound`: paths that refer to given values instead of series.
    * `cast_error_code`: the status code for a constant of IN that has the wrong type.
    * `stored`: the query is a stored continuous query, which must not fail checks added after it was created.
    * `pushdown`: arguments of aggregations get a `source`, so that data groups can evaluate them.
    """

    find: SeriesFinder
    _: KW_ONLY
    nested: bool = False
    filtering: bool = False
    merge: NameMerger | None = None
    bound: Mapping[str, CompiledValue] = field(default_factory=dict)
    precision: str = "ms"
    cast_error_code: int = SEMANTIC_ERROR
    functions: Mapping[str, SqlFunction] = field(default_factory=lambda: FUNCTIONS)
    stored: bool = False
    pushdown: bool = False

    def values(self, node: Expression) -> list[CompiledValue]:
        """Compile an expression once for each combination of series that its paths match (possibly none).

        Raises CallerError (701).
        """
        values = []
        with Reservation("the names of its columns") as reservation:
            for value in self._expand(node):
                values.append(value)
                if len(values) > EXPANSIONS_MAX:
                    raise too_many_expansions()
                if len(value.name) > LONG_NAME_CHARS:
                    interruption_point()
                    reservation.add(len(value.name))
        return values

    def _expand(self, node: Expression) -> Iterator[CompiledValue]:
        match node:
            case Constant():
                yield constant_value(node)
            case TimeOperand():
                yield CompiledValue("Time", INT64, lambda frame: Column(DataType.INT64, frame.times), reads_time=True)
            case Path(text) if text in self.bound:
                yield self.bound[text]
            case Path(text):
                for series, name in self.find(text):
                    kind = ValueKind(series.type, series.declared_type)
                    yield CompiledValue(name, kind, _leaf_reader(series), (series,), series=series)
            case Call():
                yield from self._calls(node)
            case _:
                yield from self._operations(node)

    def _operations(self, node: Any) -> Iterator[CompiledValue]:
        match node:
            case Unary(op, child):
                for value in self.values(child):
                    yield self._unary(op, value)
            case Binary(op, left, right):
                for a, b in product(self.values(left), self.values(right)):
                    yield self._binary(op, a, b)
            case Between(child, low, high, negated):
                for value, lower, upper in product(*map(self.values, (child, low, high))):
                    yield self._between(value, lower, upper, negated)
            case Member(child, constants, negated):
                for value in self.values(child):
                    yield self._member(value, constants, negated)
            case IsNull(child, negated):
                for value in self.values(child):
                    yield _null_test(value, negated)
            case Match(child):
                for value in self.values(child):
                    yield _match(value, node)
            case Case(branches, otherwise):
                yield from self._cases(branches, otherwise)
            case Cast(child, type_name, word):
                target = KINDS.get(type_name.upper())
                if target is None:
                    raise invalid_query(f"{type_name} is not a type: use one of {', '.join(KINDS)}")
                for value in self.values(child):
                    name = f"{word or 'CAST'}({value.name} AS {type_name})"
                    if self.nested:
                        name = f'{word}({value.name}, "type"="{type_name}")'
                    convert = cast_truncating if self.nested else cast_with_overflow if self.stored else cast
                    yield _cast(value, name, target, self.precision, convert)

    # --- operators ----------------------------------------------------------------------------------------------------

    def _operand_name(self, value: CompiledValue, precedence: int) -> str:
        """Return the name of an operand, in parentheses if its operator has a lower precedence."""
        needs_parentheses = value.precedence < 100 if self.nested else value.precedence < precedence
        return f"({value.name})" if needs_parentheses else value.name

    def _unary(self, op: str, value: CompiledValue) -> CompiledValue:
        name = op + (f"({value.name})" if value.precedence < 100 else value.name)
        if op == "!":
            if value.kind != BOOLEAN:
                raise wrong_type(value, "BOOLEAN")
            return _derive(
                name, BOOLEAN, (value,), lambda columns: arithmetic.logical_not(columns[0]), _UNARY_PRECEDENCE
            )
        if not value.kind.is_number:
            raise wrong_type(value, *NUMBERS)
        return _derive(name, value.kind, (value,), lambda columns: arithmetic.negate(columns[0]), _UNARY_PRECEDENCE)

    def _binary(self, op: str, left: CompiledValue, right: CompiledValue) -> CompiledValue:
        precedence = _PRECEDENCE[op]
        name = f"{self._operand_name(left, precedence)} {op} {self._operand_name(right, precedence)}"
        if op in "&|":
            for side in (left, right):
                if side.kind != BOOLEAN:
                    raise wrong_type(side, "BOOLEAN")
            combine = arithmetic.conjunction if op == "&" else arithmetic.disjunction
            return _derive(name, BOOLEAN, (left, right), lambda columns: combine(*columns), precedence)
        if op in arithmetic.RELATIONS:
            left, right = self._make_comparable(op, left, right)
            return _derive(name, BOOLEAN, (left, right), lambda columns: arithmetic.compare(op, *columns), precedence)
        for side in (left, right):
            if not side.kind.is_number:
                raise wrong_type(side, *NUMBERS)
        return _derive(name, DOUBLE, (left, right), lambda columns: arithmetic.arithmetic(op, *columns), precedence)

    def _make_comparable(
        self, op: str, left: CompiledValue, right: CompiledValue
    ) -> tuple[CompiledValue, CompiledValue]:
        """Convert the operands of a comparison to comparable types. Raises CallerError if that is impossible."""
        kinds = (left.kind, right.kind)
        if BOOLEAN in kinds:
            if kinds != (BOOLEAN, BOOLEAN):
                raise wrong_type(right if left.kind == BOOLEAN else left, "BOOLEAN")
            if op not in ("=", "!="):
                raise invalid_query("Unsupported Type", EXECUTE_ERROR)
        elif left.kind == DATE and right.constant is not None and right.kind == TEXT:
            right = date_of(right)
        elif left.kind.is_text != right.kind.is_text:
            string, other = (left, right) if left.kind.is_text else (right, left)
            if string.constant is not None and (other.reads_time or other.kind.name == "TIMESTAMP"):
                raise invalid_query(f"{other.name} cannot be compared with the string {string.name}. {QUOTED_DATE}")
            raise wrong_type(other, "TEXT", "STRING")
        elif not _are_comparable(left.kind, right.kind):
            raise wrong_type(right, left.kind.name)
        elif self.filtering and left.kind.name == "FLOAT" and right.constant is not None:
            right = round_to_float32(right)
        return left, right

    def _between(self, value: CompiledValue, low: CompiledValue, high: CompiledValue, negated: bool) -> CompiledValue:
        name = f"{value.name} {'NOT ' if negated else ''}BETWEEN {low.name} AND {high.name}"
        _, lower = self._make_comparable("=", value, low)
        _, upper = self._make_comparable("=", value, high)

        def compute(columns: Sequence[Column]) -> Column:
            above = arithmetic.compare(">=", columns[0], columns[1])
            below = arithmetic.compare("<=", columns[0], columns[2])
            return arithmetic.conjunction(above, below)

        return _predicate(name, (value, lower, upper), compute, negated)

    def _member(self, value: CompiledValue, constants: Sequence[Constant], negated: bool) -> CompiledValue:
        constant_list = ",".join(constant.text for constant in constants)
        operand = self._operand_name(value, _PREDICATE_PRECEDENCE + 50)
        name = f"{operand} {'NOT ' if negated else ''}IN ({constant_list})"
        candidates = [convert_constant(constant, value.kind, self.cast_error_code) for constant in constants]
        return _predicate(name, (value,), lambda columns: arithmetic.is_in(columns[0], candidates), negated)

    def _cases(
        self, branches: Sequence[tuple[Expression, Expression]], otherwise: Expression | None
    ) -> Iterator[CompiledValue]:
        nodes = [node for branch in branches for node in branch] + ([] if otherwise is None else [otherwise])
        lazy = [_can_fail(node) and not keeps_state(node) for node in nodes]
        for values in product(*map(self.values, nodes)):
            yield _case(values, lazy)

    # --- calls --------------------------------------------------------------------------------------------------------

    def _calls(self, node: Call) -> Iterator[CompiledValue]:
        function = self.functions.get(node.name.upper())
        if node.name.upper() in UNSUPPORTED:
            raise invalid_query(
                f"{node.name.upper()} is not supported by this server; SHOW FUNCTIONS lists the functions"
            )
        if isinstance(function, AggregateFunction):
            yield from self._aggregates(function, node)
            return
        for arguments in product(*map(self.values, node.arguments if function is None else function.operands(node))):
            yield self._call(function, node, arguments)

    def _call(self, function: SqlFunction | None, node: Call, arguments: Sequence[CompiledValue]) -> CompiledValue:
        if not isinstance(function, ScalarFunction | SeriesFunction | LambdaFunction):
            raise unknown_function(node.name)
        node = function.drop_invalid_options(node) if self.stored else node
        kind, options = function.bind(node, arguments)
        names = [argument.name for argument in arguments]
        name = default_label(node, names) if self.nested else function.column_name(node, names)
        if not function.constants and not any(argument.leaves or argument.reads_time for argument in arguments):
            raise invalid_query(f"Invalid function expression, all the arguments are constant operands: {name}")
        if function.conflict is not None and not self.stored and (reason := function.conflict(*options)):
            raise invalid_query(f"{function.name}: {reason}")
        if isinstance(function, ScalarFunction):
            return _derive(name, kind, arguments, function.evaluator(options))
        if isinstance(function, LambdaFunction):
            return self._lambda(name, arguments, *options[0])
        leaves = arguments[0].leaves
        if not leaves or not all(isinstance(leaf, SeriesInfo | SeriesCall) for leaf in leaves):
            raise invalid_query(
                f"the argument of {function.name} must contain a series, and no aggregation (DIFF can take one)"
            )
        function.start(*options)  # checks the combination of options
        call = SeriesCall(name, leaves, arguments[0], function, kind, options)
        return CompiledValue(name, kind, _leaf_reader(call), (call,))

    def _lambda(
        self, name: str, arguments: Sequence[CompiledValue], parameters: Sequence[str], body: Expression
    ) -> CompiledValue:
        """Compile the body of a JEXL lambda with its parameters bound to the arguments."""
        if len(parameters) != len(arguments):
            raise invalid_query(f"{name}: the expression must have one parameter for each argument")
        if contains_aggregate(body) or not set(input_paths(body)) <= set(parameters):
            raise invalid_query(f"{name}: the expression can only use its parameters, and no aggregation")
        bound = dict(zip(parameters, arguments, strict=True))
        compiler = ExpressionCompiler(lambda _: (), bound=bound, precision=self.precision, stored=self.stored)
        (value,) = compiler.values(body)
        leaves = value.leaves or tuple(dict.fromkeys(leaf for argument in arguments for leaf in argument.leaves))
        return replace(value, name=name, leaves=leaves, precedence=100, series=None, constant=None)

    def _aggregates(self, function: AggregateFunction, node: Call) -> Iterator[CompiledValue]:
        if any(map(contains_aggregate, node.arguments)):
            raise invalid_query("Aggregation results cannot be as input of the aggregation function.")
        if function.counts_rows:
            if node.arguments != (Path("*"),):
                raise invalid_query(f"The parameter of {function.name.lower()} aggregation can only be '*'.")
            if all_series := self.values(node.arguments[0]):
                call = AggregateCall.of(function, all_series, *function.bind(node, all_series[:1]))
                yield _aggregate(f"{function.name.lower()}(*)", call)
        elif self.merge is not None:
            yield from self._merged_aggregates(function, node, self.merge)
        else:
            for arguments in product(*map(self._arguments, function.operands(node))):
                call = AggregateCall.of(function, arguments, *function.bind(node, arguments))
                yield _aggregate(function.column_name(node, call.names), call)

    def _arguments(self, node: Expression) -> list[CompiledValue]:
        """Compile an argument of an aggregation."""
        values = self.values(node)
        if isinstance(node, Path) or not self.pushdown or not self._is_portable(node):
            return values
        matches = {path: {series for series, _ in self.find(path)} for path in input_paths(node)}
        for index, value in enumerate(interruptible(values)):
            bound = {path: tuple(series.intersection(value.leaves)) for path, series in matches.items()}
            if bound and all(len(series) == 1 for series in bound.values()):  # else its wildcards are ambiguous
                values[index] = replace(value, source=ExpressionSource(node, bound))
        return values

    def _is_portable(self, node: Expression) -> bool:
        """Return whether an expression is row-wise, and means the same to a compiler with the default settings."""
        if isinstance(node, Cast) and (self.stored or self.nested or self.precision != "ms"):
            return False
        if isinstance(node, Call):
            function = self.functions.get(node.name.upper())
            is_row_wise = isinstance(function, ScalarFunction) and not function.stateful
            if self.stored or not is_row_wise or function is not function_of(node):
                return False
        return all(map(self._is_portable, children_of(node)))

    def _merged_aggregates(self, function: AggregateFunction, node: Call, merge: NameMerger) -> Iterator[CompiledValue]:
        """Compile an aggregation, combining the calls that have the same name after `merge` renames their series."""
        renamed = ExpressionCompiler(
            lambda path: [(series, merge(series, path)) for series, _ in self.find(path)],
            nested=self.nested,
            precision=self.precision,
            stored=self.stored,
            pushdown=self.pushdown,
        )
        groups: dict[str, dict[tuple[Leaf, ...], tuple[CompiledValue, ...]]] = {}  # by leaves: a series may match twice
        types: dict[str, tuple[ValueKind, Options]] = {}
        for arguments in product(*map(renamed._arguments, function.operands(node))):
            bound = function.bind(node, arguments)
            name = function.column_name(node, [argument.name for argument in arguments])
            if types.setdefault(name, bound) != bound:
                raise invalid_query(
                    f"GROUP BY LEVEL: the data types of the same output column[{name}] should be the same."
                )
            groups.setdefault(name, {})[tuple(leaf for value in arguments for leaf in value.leaves)] = arguments
        for name, calls in groups.items():
            all_arguments = [value for arguments in calls.values() for value in arguments]
            yield _aggregate(name, AggregateCall.of(function, all_arguments, *types[name], merged=True))


def _aggregate(name: str, call: AggregateCall) -> CompiledValue:
    return CompiledValue(name, call.kind, _leaf_reader(call), (call,), aggregate=call)


def _are_comparable(left: ValueKind, right: ValueKind) -> bool:
    """Return whether values of these types can be compared."""
    if left == right or (left.is_text and right.is_text) or (left.is_number and right.is_number):
        return True
    return {left, right} == {INT64, TIMESTAMP}


# --- builders of compiled expressions ---------------------------------------------------------------------------------


def _leaf_reader(leaf: Leaf) -> Callable[[InputFrame], Column]:
    return lambda frame: frame.columns[leaf]


def _derive(
    name: str,
    kind: ValueKind,
    inputs: Sequence[CompiledValue],
    compute: Callable[[Sequence[Column]], Column],
    precedence: int = 100,
) -> CompiledValue:
    """Return a compiled expression that applies `compute` to the columns of its inputs."""
    leaves = tuple(dict.fromkeys(leaf for value in inputs for leaf in value.leaves))
    reads_time = any(value.reads_time for value in inputs)
    parts = tuple(value.compute for value in inputs)
    return CompiledValue(
        name, kind, lambda frame: compute(compute_all(parts, frame)), leaves, precedence, None, reads_time
    )


def _predicate(
    name: str, inputs: Sequence[CompiledValue], test: Callable[[Sequence[Column]], Column], negated: bool
) -> CompiledValue:
    compute = (lambda columns: arithmetic.logical_not(test(columns))) if negated else test
    return _derive(name, BOOLEAN, inputs, compute, _PREDICATE_PRECEDENCE)


def _null_test(value: CompiledValue, negated: bool) -> CompiledValue:
    name = f"{value.name} IS {'NOT ' if negated else ''}NULL"
    return _derive(
        name, BOOLEAN, (value,), lambda columns: arithmetic.is_null(columns[0], negated), _PREDICATE_PRECEDENCE
    )


def _with_backslashes(pattern: str, escape: str) -> str:
    """Return a LIKE pattern with the default escape character in place of `escape`."""
    if len(escape) != 1:
        raise invalid_query("the ESCAPE string must be a single character")

    def translate(match: re.Match[str]) -> str:
        if match[1] is not None and match[1] not in ("%", "_", escape):
            raise invalid_query(f"in a LIKE pattern, the escape character {escape} must be followed by %, _ or itself")
        return "\\" + (match[1] or "\\")

    return re.sub(rf"{re.escape(escape)}(.?)|\\", translate, pattern, flags=re.DOTALL)


def _match(value: CompiledValue, node: Match) -> CompiledValue:
    if not value.kind.is_text:
        raise wrong_type(value, "TEXT", "STRING")
    pattern, negated = node.pattern, node.negated
    name = f"{value.name} {'NOT ' if negated else ''}{'LIKE pattern =' if node.like else 'REGEXP'} '{pattern}'"
    if node.escape is not None:
        name, pattern = f"{name} escape = '{node.escape}'", _with_backslashes(pattern, node.escape)
    compiled = compile_regex(like_pattern(pattern) if node.like else pattern)
    return _predicate(name, (value,), lambda columns: arithmetic.match_pattern(columns[0], compiled), negated)


def _cast(
    value: CompiledValue, name: str, target: ValueKind, precision: str, convert: Callable[..., Column]
) -> CompiledValue:
    source = value.kind
    return _derive(name, target, (value,), lambda columns: convert(columns[0], source, target, precision))


def _case_type(results: Sequence[CompiledValue]) -> ValueKind:
    kinds = {result.kind for result in results}
    for kind in (TEXT, BOOLEAN, STRING, BLOB):
        if kind in kinds:
            if len(kinds) > 1:
                raise invalid_query(f"CASE expression: {kind.name} and other types cannot exist at the same time")
            return kind
    return DOUBLE


def _case(values: Sequence[CompiledValue], lazy: Sequence[bool]) -> CompiledValue:
    """Compile a CASE from `values`: each condition and its result, then an optional ELSE.

    Values marked `lazy` are evaluated only on the rows that reach them.
    """
    pairs = len(values) // 2 * 2
    conditions, results = values[:pairs:2], [*values[1:pairs:2], *values[pairs:]]
    for condition in conditions:
        if condition.kind != BOOLEAN:
            raise invalid_query(
                f"The expression in the WHEN clause must return BOOLEAN. expression: {condition.name}, "
                f"actual data type: {condition.kind.name}."
            )
    kind = _case_type(results)
    words = [
        f"WHEN {condition.name} THEN {result.name}" for condition, result in zip(conditions, results, strict=False)
    ]
    name = " ".join(["CASE", *words, *(f"ELSE {value.name}" for value in values[pairs:]), "END"])

    def evaluate(index: int, frame: InputFrame, rows: BoolArray) -> Column:
        value = values[index]
        if lazy[index]:
            inputs = ((leaf, frame.columns[leaf]) for leaf in value.leaves)
            frame = InputFrame(frame.times, {leaf: replace(cells, valid=cells.mask() & rows) for leaf, cells in inputs})
        return value.compute(frame)

    def compute(frame: InputFrame) -> Column:
        branches, undecided = [], np.ones(len(frame), np.bool_)
        with Reservation("computed columns") as reservation:
            for index in interruptible(range(0, len(values), 2)):
                rows = undecided
                if index < pairs:
                    test = evaluate(index, frame, undecided)
                    rows = undecided & test.mask() & np.asarray(test.values)
                result = evaluate(index + (index < pairs), frame, rows)
                branches.append((rows, Column(kind.type, doubles(result), result.valid) if kind == DOUBLE else result))
                reservation.add(column_bytes(branches[-1][1]))
                undecided = undecided & ~rows
            return arithmetic.combine_branches(branches)

    leaves = tuple(dict.fromkeys(leaf for value in values for leaf in value.leaves))
    return CompiledValue(name, kind, compute, leaves, reads_time=any(value.reads_time for value in values))
