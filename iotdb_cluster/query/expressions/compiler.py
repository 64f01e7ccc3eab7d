"""From expressions to compiled values: paths become series, wildcards several values, names those of the result."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import product
from typing import Any, TypeAlias

import numpy as np

from iotdb_cluster.columns import Column, DataType
from iotdb_cluster.errors import CallerError
from iotdb_cluster.interruption import interruption_point
from iotdb_cluster.limits import INT64_MAX
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.expressions import arithmetic
from iotdb_cluster.query.expressions.casts import cast, cast_0_13
from iotdb_cluster.query.expressions.constants import as_kind, constant_value, date_of, single
from iotdb_cluster.query.expressions.values import (
    BOOLEAN,
    DATE,
    DOUBLE,
    EXECUTE_ERROR,
    INT64,
    KINDS,
    NUMBERS,
    SEMANTIC_ERROR,
    TEXT,
    TIMESTAMP,
    Frame,
    Kind,
    Leaf,
    Value,
    compute_all,
    doubles,
    refuse,
    wrong_type,
)
from iotdb_cluster.query.functions import scalar as functions
from iotdb_cluster.query.functions.aggregates import AGGREGATIONS, aggregate_call, kind_of
from iotdb_cluster.query.functions.series import SeriesFunction, sequence_of
from iotdb_cluster.query.patterns import compile_regex, like_pattern
from iotdb_cluster.query.requests import SeriesInfo
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.sql.times import integer_of
from iotdb_cluster.sql.tree import parse
from iotdb_cluster.sql.tree.expressions import (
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
from iotdb_cluster.sql.tree.statements import Query

Named: TypeAlias = tuple[SeriesInfo, str]
Find: TypeAlias = Callable[[str], Sequence[Named]]
"""The series that a path stands for, each with the name by which results show it."""
Merge: TypeAlias = Callable[[SeriesInfo, str], str]
"""The name that a series goes by in an aggregation; the text is the path as the statement writes it."""

_RANKS = {"|": 20, "&": 30, "+": 70, "-": 70, "*": 80, "/": 80, "%": 80} | dict.fromkeys(arithmetic.RELATIONS, 60)
_TEST, _PREFIX = 50, 90  # how tightly IN, BETWEEN, LIKE and IS NULL bind, and a sign
_LAMBDA = re.compile(r"\s*\(?([\w\s,]*?)\)?\s*->\s*\{(.*)\}\s*", re.DOTALL)
SUBSTITUTES_MAX = 10_000  # values that the wildcards of one expression may become
LONG_NAME_CHARS = 1_000  # longer names of columns count against the memory budget


@dataclass(frozen=True, slots=True)
class SequenceCall:
    """A function of a whole series: a leaf whose rows are its own. Equal to another of the same name."""

    name: str
    leaves: tuple[Leaf, ...]
    argument: Value = field(compare=False)
    function: SeriesFunction = field(compare=False)


def too_many_substitutes() -> CallerError:
    return refuse(
        f"the wildcards of one expression stand for more than {SUBSTITUTES_MAX} columns: use ALIGN BY DEVICE, "
        "GROUP BY LEVEL with fewer groups, SLIMIT, or a narrower pattern"
    )


def is_aggregate(node: Expression) -> bool:
    return isinstance(node, Call) and node.name.lower() in AGGREGATIONS


def aggregates_in(node: Expression) -> bool:
    """Whether it is an aggregation, or holds one."""
    return is_aggregate(node) or any(map(aggregates_in, children_of(node)))


def kind_of_series(series: SeriesInfo) -> Kind:
    return Kind(series.type, series.declared_type)


class Compiler:
    """Compiles the expressions of one query.

    `nested`: clients of 0.13 see every operation within another in brackets. `filtering`: constants take the type of
    the series that they are compared with, as WHERE does it. `merge`: aggregations of series that it gives one name
    are one, over the points of all (GROUP BY LEVEL and TAGS). `bound`: paths that stand for values. `casts`: the code
    for a constant of IN that has another type than what it is compared with.
    """

    def __init__(
        self,
        find: Find,
        *,
        nested: bool = False,
        filtering: bool = False,
        merge: Merge | None = None,
        bound: Mapping[str, Value] | None = None,
        precision: str = "ms",
        casts: int = SEMANTIC_ERROR,
    ) -> None:
        self._find = find
        self._precision = precision
        self._nested = nested
        self._filtering = filtering
        self._merge = merge
        self._bound = bound or {}
        self._casts = casts

    def values(self, node: Expression) -> list[Value]:
        """One value for each combination of the series that its paths stand for; none where a path has none.

        Raises CallerError (701).
        """
        found = []
        with Reservation("the names of its columns") as reservation:
            for value in self._values(node):
                found.append(value)
                if len(found) > SUBSTITUTES_MAX:
                    raise too_many_substitutes()
                if len(value.name) > LONG_NAME_CHARS:
                    interruption_point()
                    reservation.add(len(value.name))
        return found

    def _values(self, node: Expression) -> Iterator[Value]:
        match node:
            case Constant():
                yield constant_value(node)
            case TimeOperand():
                yield Value("Time", INT64, lambda frame: Column(DataType.INT64, frame.times), reads_time=True)
            case Path(text) if text in self._bound:
                yield self._bound[text]
            case Path(text):
                for series, name in self._find(text):
                    yield Value(name, kind_of_series(series), _reader(series), (series,), series=series)
            case Call():
                yield from self._calls(node)
            case _:
                yield from self._operations(node)

    def _operations(self, node: Any) -> Iterator[Value]:
        match node:
            case Unary(op, child):
                for value in self.values(child):
                    yield self._unary(op, value)
            case Binary(op, left, right):
                for a, b in product(self.values(left), self.values(right)):
                    yield self._binary(op, a, b)
            case Between(child, low, high, negated):
                for value, least, most in product(*map(self.values, (child, low, high))):
                    yield self._between(value, least, most, negated)
            case Member(child, constants, negated):
                for value in self.values(child):
                    yield self._member(value, constants, negated)
            case IsNull(child, negated):
                for value in self.values(child):
                    yield _null_test(value, negated)
            case Match(child, pattern, like, negated):
                for value in self.values(child):
                    yield _match(value, pattern, like, negated)
            case Case(branches, otherwise):
                yield from self._cases(branches, otherwise)
            case Cast(child, type_name, word):
                target = KINDS.get(type_name.upper())
                if target is None:
                    raise refuse(f"{type_name} is no type: use one of {', '.join(KINDS)}")
                for value in self.values(child):
                    name = f"{word or 'CAST'}({value.name} AS {type_name})"
                    if self._nested:
                        name = f'{word}({value.name}, "type"="{type_name}")'
                    yield _cast(value, name, target, self._precision, cast_0_13 if self._nested else cast)

    # --- operators ----------------------------------------------------------------------------------------------------

    def _within(self, value: Value, rank: int) -> str:
        """The name of an operand, in brackets where its operator binds less tightly."""
        in_brackets = value.rank < 100 if self._nested else value.rank < rank
        return f"({value.name})" if in_brackets else value.name

    def _unary(self, op: str, value: Value) -> Value:
        name = op + (f"({value.name})" if value.rank < 100 else value.name)
        if op == "!":
            if value.kind != BOOLEAN:
                raise wrong_type(value, "BOOLEAN")
            return _derived(name, BOOLEAN, (value,), lambda columns: arithmetic.opposite(columns[0]), _PREFIX)
        if not value.kind.is_number:
            raise wrong_type(value, *NUMBERS)
        return _derived(name, value.kind, (value,), lambda columns: arithmetic.negated(columns[0]), _PREFIX)

    def _binary(self, op: str, left: Value, right: Value) -> Value:
        rank = _RANKS[op]
        name = f"{self._within(left, rank)} {op} {self._within(right, rank)}"
        if op in "&|":
            for side in (left, right):
                if side.kind != BOOLEAN:
                    raise wrong_type(side, "BOOLEAN")
            combine = arithmetic.conjunction if op == "&" else arithmetic.disjunction
            return _derived(name, BOOLEAN, (left, right), lambda columns: combine(*columns), rank)
        if op in arithmetic.RELATIONS:
            left, right = self._comparable(op, left, right)
            return _derived(name, BOOLEAN, (left, right), lambda columns: arithmetic.compare(op, *columns), rank)
        for side in (left, right):
            if not side.kind.is_number:
                raise wrong_type(side, *NUMBERS)
        return _derived(name, DOUBLE, (left, right), lambda columns: arithmetic.arithmetic(op, *columns), rank)

    def _comparable(self, op: str, left: Value, right: Value) -> tuple[Value, Value]:
        """Both sides in types that can be compared; raises CallerError."""
        kinds = (left.kind, right.kind)
        if BOOLEAN in kinds:
            if kinds != (BOOLEAN, BOOLEAN):
                raise wrong_type(right if left.kind == BOOLEAN else left, "BOOLEAN")
            if op not in ("=", "!="):
                raise refuse("Unsupported Type", EXECUTE_ERROR)
        elif left.kind == DATE and right.constant is not None and right.kind == TEXT:
            right = date_of(right)
        elif left.kind.is_text != right.kind.is_text:
            raise wrong_type(right if left.kind.is_text else left, "TEXT", "STRING")
        elif not _alike(left.kind, right.kind):
            raise wrong_type(right, left.kind.name)
        elif self._filtering and left.kind.name == "FLOAT" and right.constant is not None:
            right = single(right)
        return left, right

    def _between(self, value: Value, low: Value, high: Value, negated: bool) -> Value:
        name = f"{value.name} {'NOT ' if negated else ''}BETWEEN {low.name} AND {high.name}"
        _, least = self._comparable("=", value, low)
        _, most = self._comparable("=", value, high)

        def compute(columns: Sequence[Column]) -> Column:
            above, below = (
                arithmetic.compare(">=", columns[0], columns[1]),
                arithmetic.compare("<=", columns[0], columns[2]),
            )
            held = arithmetic.conjunction(above, below)
            return arithmetic.opposite(held) if negated else held

        return _derived(name, BOOLEAN, (value, least, most), compute, _TEST)

    def _member(self, value: Value, constants: Sequence[Constant], negated: bool) -> Value:
        shown = ",".join(constant.text for constant in constants)
        name = f"{self._within(value, _TEST + 50)} {'NOT ' if negated else ''}IN ({shown})"
        wanted = [as_kind(constant, value.kind, self._casts) for constant in constants]

        def compute(columns: Sequence[Column]) -> Column:
            held = arithmetic.among(columns[0], wanted)
            return arithmetic.opposite(held) if negated else held

        return _derived(name, BOOLEAN, (value,), compute, _TEST)

    def _cases(
        self, branches: Sequence[tuple[Expression, Expression]], otherwise: Expression | None
    ) -> Iterator[Value]:
        nodes = [node for branch in branches for node in branch] + ([] if otherwise is None else [otherwise])
        for values in product(*map(self.values, nodes)):
            pairs = 2 * len(branches)
            last = None if otherwise is None else values[pairs]
            yield _case(values[:pairs:2], values[1:pairs:2], last)

    # --- calls --------------------------------------------------------------------------------------------------------

    def _calls(self, node: Call) -> Iterator[Value]:
        if is_aggregate(node):
            yield from self._aggregates(node)
            return
        special = {"ROUND": _round, "REPLACE": _replace, "SUBSTRING": _substring}.get(node.name.upper())
        if special is not None:
            for value in self.values(node.arguments[0]):
                found = special(value, node)
                yield replace(found, name=f"{node.name}({value.name})") if self._nested else found
            return
        if node.name.upper() == "JEXL":
            yield from self._jexl(node)
            return
        attributes = dict(node.attributes)
        for arguments in product(*map(self.values, node.arguments)):
            shown = [*(one.name for one in arguments), *(f'"{key}"="{text}"' for key, text in node.attributes)]
            name = f"{node.name}({', '.join(shown)})"
            if arguments and all(not one.leaves and not one.reads_time for one in arguments):
                raise refuse(f"Invalid function expression, all the arguments are constant operands: {name}")
            if node.name.upper() == "DIFF":
                functions.require(arguments, 1, *NUMBERS)
                ignore = attributes.get("ignoreNull", "true").lower() == "true"
                yield _derived(name, DOUBLE, arguments, _Differences(ignore))
                continue
            function = functions.function_of(node.name, arguments, attributes)
            if function is not None:
                yield _derived(name, function[0], arguments, function[1])
                continue
            sequence = sequence_of(node.name, arguments, attributes)
            if sequence is None:
                raise functions.no_function(node.name)
            call = SequenceCall(name, arguments[0].leaves, arguments[0], sequence)
            yield Value(name, sequence.kind, _reader(call), (call,))

    def _jexl(self, node: Call) -> Iterator[Value]:
        """JEXL with an expression such as (x, y) -> {x + y}, which is read as one of this dialect."""
        text = functions.attribute(dict(node.attributes), "expr")
        match = _LAMBDA.fullmatch(text)
        names = [] if match is None else [name.strip() for name in match[1].split(",")]
        if match is None or len(names) != len(node.arguments):
            raise refuse("JEXL takes an expression over as many names as it has series: (x, y) -> {x + y}")
        body = parse(f"SELECT {match[2]} FROM root", ParseContext())
        if not isinstance(body, Query):
            raise refuse(f"JEXL: {match[2]} is no expression")
        for arguments in product(*map(self.values, node.arguments)):
            bound = dict(zip(names, arguments, strict=True))
            shown = ", ".join([*(one.name for one in arguments), f'"expr"="{text}"'])
            for value in Compiler(lambda _: (), bound=bound, precision=self._precision).values(
                body.items[0].expression
            ):
                yield replace(value, name=f"{node.name}({shown})", rank=100, series=None)

    def _aggregates(self, node: Call) -> Iterator[Value]:
        function = node.name.lower()
        if (
            self._merge is None
            and len(node.arguments) == 1
            and isinstance(node.arguments[0], Path)
            and function != "count_time"
            and not node.attributes
        ):
            for value in self._values(node.arguments[0]):  # most are that
                yield _aggregated(f"{node.name}({value.name})", function, (value,))
            return
        if any(aggregates_in(argument) for argument in node.arguments):
            raise refuse("Aggregation results cannot be as input of the aggregation function.")
        if function == "count_time":
            if len(node.arguments) != 1 or node.arguments[0] != Path("*"):
                raise refuse("The parameter of count_time aggregation can only be '*'.")
            every = tuple(self.values(node.arguments[0]))
            if every:
                call = aggregate_call(function, every, INT64)
                yield Value(f"{node.name}(*)", INT64, _reader(call), (call,))
            return
        keep = None
        if function == "count_if" and len(node.arguments) == 2:
            keep = _keep(node.arguments[-1])
        ignore = dict(node.attributes).get("ignoreNull", "true").lower() == "true"
        named = self._named_arguments(node, node.arguments if keep is None else node.arguments[:1], keep is not None)
        if self._merge is None:
            for name, values in named:
                yield _aggregated(name, function, values, keep, ignore)
            return
        groups: dict[str, dict[tuple[Leaf, ...], tuple[Value, ...]]] = {}
        for name, values in named:  # the same series may be found twice
            groups.setdefault(name, {})[tuple(leaf for value in values for leaf in value.leaves)] = values
        for name, some in groups.items():
            kinds = {kind_of(function, values, name) for values in some.values()}
            if len(kinds) > 1:
                raise refuse(f"GROUP BY LEVEL: the data types of the same output column[{name}] should be the same.")
            together = [value for values in some.values() for value in values]
            call = aggregate_call(function, together, kinds.pop(), keep=keep, ignore_null=ignore, merged=True)
            yield Value(name, call.kind, _reader(call), (call,))

    def _named_arguments(
        self, node: Call, arguments: Sequence[Expression], with_keep: bool
    ) -> Iterator[tuple[str, tuple[Value, ...]]]:
        """The call's name for each combination of series, which is the same for those that are merged."""
        merge = self._merge
        compiler = self
        if merge is not None:
            find = self._find
            compiler = Compiler(
                lambda path: [(series, merge(series, path)) for series, _ in find(path)],
                nested=self._nested,
                precision=self._precision,
            )
        for values in product(*map(compiler.values, arguments)):
            shown = [value.name for value in values]
            if with_keep:
                shown.append(_keep_name(node.arguments[-1]))
            shown += [f'"{key}"="{text}"' for key, text in node.attributes]
            yield f"{node.name}({', '.join(shown)})", values


def _aggregated(
    name: str, function: str, values: tuple[Value, ...], keep: tuple[str, int] | None = None, ignore_null: bool = True
) -> Value:
    kind = kind_of(function, values, name)
    call = aggregate_call(function, values, kind, keep=keep, ignore_null=ignore_null)
    return Value(name, kind, _reader(call), (call,), whole=call)


def _keep(node: Expression) -> tuple[str, int]:
    """COUNT_IF's second argument: a number (at least so many), or `keep >= n`."""
    op, number = (">=", node)
    if isinstance(node, Binary) and isinstance(node.left, Path) and node.left.text.lower() == "keep":
        op, number = node.op, node.right
    if not isinstance(number, Constant) or not number.text.isdecimal():
        raise refuse("The second argument of count_if is a whole number, or keep in a relation to one: keep >= 2")
    return op, min(integer_of(number.text) or 0, INT64_MAX)


def _alike(left: Kind, right: Kind) -> bool:
    """Whether their values can be compared."""
    if left == right or (left.is_text and right.is_text) or (left.is_number and right.is_number):
        return True
    return {left, right} == {INT64, TIMESTAMP}


def _keep_name(node: Expression) -> str:
    if isinstance(node, Binary) and isinstance(node.left, Path) and isinstance(node.right, Constant):
        return f"{node.left.text} {node.op} {node.right.text}"
    return node.text if isinstance(node, Constant) else ""


# --- pieces -----------------------------------------------------------------------------------------------------------


def _reader(leaf: Leaf) -> Callable[[Frame], Column]:
    return lambda frame: frame.columns[leaf]


def _derived(
    name: str, kind: Kind, inputs: Sequence[Value], compute: Callable[[Sequence[Column]], Column], rank: int = 100
) -> Value:
    """A value computed from others."""
    leaves = tuple(dict.fromkeys(leaf for one in inputs for leaf in one.leaves))
    reads_time = any(one.reads_time for one in inputs)
    parts = tuple(one.compute for one in inputs)
    return Value(name, kind, lambda frame: compute(compute_all(parts, frame)), leaves, rank, None, reads_time)


def _null_test(value: Value, negated: bool) -> Value:
    name = f"{value.name} IS {'NOT ' if negated else ''}NULL"
    return _derived(name, BOOLEAN, (value,), lambda columns: arithmetic.is_null(columns[0], negated), _TEST)


def _match(value: Value, pattern: str, like: bool, negated: bool) -> Value:
    if not value.kind.is_text:
        raise wrong_type(value, "TEXT", "STRING")
    compiled = compile_regex(like_pattern(pattern) if like else pattern)
    word = f"{'NOT ' if negated else ''}{'LIKE pattern =' if like else 'REGEXP'}"

    def compute(columns: Sequence[Column]) -> Column:
        held = arithmetic.matching(columns[0], compiled)
        return arithmetic.opposite(held) if negated else held

    return _derived(f"{value.name} {word} '{pattern}'", BOOLEAN, (value,), compute, _TEST)


def _cast(value: Value, name: str, target: Kind, precision: str, how: Callable[..., Column]) -> Value:
    source = value.kind

    def compute(columns: Sequence[Column]) -> Column:
        return how(columns[0], source, target, precision)

    return _derived(name, target, (value,), compute)


def _case(conditions: Sequence[Value], results: Sequence[Value], otherwise: Value | None) -> Value:
    for condition in conditions:
        if condition.kind != BOOLEAN:
            raise refuse(
                f"The expression in the WHEN clause must return BOOLEAN. expression: {condition.name}, "
                f"actual data type: {condition.kind.name}."
            )
    given = [*results, *(() if otherwise is None else (otherwise,))]
    for kind in (TEXT, BOOLEAN):
        if any(one.kind == kind for one in given) and any(one.kind != kind for one in given):
            raise refuse(f"CASE expression: {kind.name} and other types cannot exist at the same time")
    kind = given[0].kind if given[0].kind in (TEXT, BOOLEAN) else DOUBLE
    shown = "".join(f" WHEN {a.name} THEN {b.name}" for a, b in zip(conditions, results, strict=True))
    name = f"CASE{shown}{'' if otherwise is None else f' ELSE {otherwise.name}'} END"

    def compute(columns: Sequence[Column]) -> Column:
        cells = [Column(DataType.DOUBLE, doubles(one), one.valid) if kind == DOUBLE else one for one in columns]
        count = len(conditions)
        last = cells[2 * count] if len(cells) > 2 * count else Column.nulls(kind.type, len(columns[0]))
        return arithmetic.chosen([(columns[2 * at], cells[2 * at + 1]) for at in range(count)], last)

    pairs = [one for pair in zip(conditions, results, strict=True) for one in pair]
    return _derived(name, kind, [*pairs, *(() if otherwise is None else (otherwise,))], compute)


# --- functions with a form of their own -------------------------------------------------------------------------------


def _plain(node: Call, at: int) -> Constant:
    argument = node.arguments[at]
    if not isinstance(argument, Constant):
        raise refuse(f"{node.name.upper()} takes constants behind its first argument")
    return argument


def _whole_number(node: Call, at: int) -> int:
    constant = _plain(node, at)
    number = integer_of(constant.text)
    if number is None:
        raise refuse(f"{node.name.upper()}: {constant.text} is no whole number")
    return number


def _round(value: Value, node: Call) -> Value:
    functions.require([value], 1, *NUMBERS)
    places = _whole_number(node, 1) if len(node.arguments) > 1 else 0
    name = f"ROUND({','.join([value.name, *(_plain(node, at).text for at in range(1, len(node.arguments)))])})"
    return _derived(name, DOUBLE, (value,), lambda columns: functions.rounded(columns[0], places))


def _replace(value: Value, node: Call) -> Value:
    functions.require([value], 1, "TEXT", "STRING")
    if len(node.arguments) != 3:
        raise refuse("REPLACE takes a text, what is looked for, and what takes its place")
    old, new = _plain(node, 1).text, _plain(node, 2).text
    name = f"REPLACE({value.name}, '{old}', '{new}')"
    return _derived(name, TEXT, (value,), lambda columns: functions.replaced(columns[0], old, new))


def _substring(value: Value, node: Call) -> Value:
    functions.require([value], 1, "TEXT", "STRING")
    if not 2 <= len(node.arguments) <= 3:
        raise refuse("SUBSTRING takes a text, where to begin (from 1), and how many characters")
    start = _whole_number(node, 1)
    length = _whole_number(node, 2) if len(node.arguments) > 2 else None
    if start < 0 or (length or 0) < 0:
        raise refuse(
            "Argument exception,the scalar function [SUBSTRING] beginPosition and length must be greater than 0"
        )
    words = f" FROM {start}" + ("" if length is None else f" FOR {length}")
    plain = f",{start}" + ("" if length is None else f",{length}")
    name = f"SUBSTRING({value.name}{words if node.words else plain})"
    return _derived(name, TEXT, (value,), lambda columns: functions.cut(columns[0], start, length))


class _Differences:
    """DIFF: from the value before, across batches; a row without a value has none."""

    def __init__(self, ignore_null: bool) -> None:
        self._ignore_null = ignore_null
        self._held: float | None = None

    def __call__(self, columns: Sequence[Column]) -> Column:
        numbers, there = doubles(columns[0]), columns[0].mask()
        where = np.flatnonzero(there) if self._ignore_null else np.arange(len(numbers))
        out, valid = np.zeros(len(numbers)), np.zeros(len(numbers), np.bool_)
        if not len(where):
            return Column(DataType.DOUBLE, out, valid)
        known = there[where]
        out[where[1:]] = numbers[where[1:]] - numbers[where[:-1]]
        valid[where[1:]] = known[1:] & known[:-1]
        if self._held is not None and known[0]:
            out[where[0]], valid[where[0]] = numbers[where[0]] - self._held, True
        self._held = float(numbers[where[-1]]) if known[-1] else None
        return Column(DataType.DOUBLE, out, valid)
