"""The values that may differ between the executions of one plan, and the record of how planning used them.

While a plan is made for the cache, its literals, parameters and clock are opaque `Variable` objects. The planner can
`derive` further variables from them, `assume` a property that it then relies on, or read their value with `pinned`.
Each is recorded, and nothing else reveals a value, so a replay of the record gives what planning again would give.
All three also accept plain values.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple

from iotdb_cluster.common.errors import CallerError

CLOCKS = 0b11  # the bits of the first two inputs, which differ in each execution and so cannot be part of a key


class Variable[T]:
    """A position among the values of a `Trace`. `sources` has a bit for each input on which it depends."""

    __slots__ = ("slot", "sources")

    def __init__(self, slot: int, sources: int) -> None:
        self.slot = slot
        self.sources = sources

    def pin(self) -> T:
        """Return the value, and make the inputs on which it depends part of the plan's key."""
        trace = current_trace.get()
        if self.sources & CLOCKS:
            assume(repr, self)
        else:
            trace.pins |= self.sources
        value: T = trace.values[self.slot]
        return value

    def __eq__(self, other: object) -> bool:
        return self is other or assume(operator.eq, self, other)

    def __hash__(self) -> int:
        return hash(self.pin())

    def __bool__(self) -> bool:
        return assume(bool, self)

    def __str__(self) -> str:
        return str(self.pin())


type Late[T] = T | Variable[T]
"""A value that may be bound at execution."""


class _Step(NamedTuple):
    """A call over some slots. Its result goes into `slot`, or must equal that value if it `is_assumed`."""

    function: Callable[..., Any]
    arguments: tuple[int, ...]
    slot: int
    sources: int
    is_assumed: bool


class Replay[T]:
    """The steps that compute a result from new inputs. It is valid only if the pinned inputs are as recorded."""

    def __init__(self, values: list[Any], steps: Sequence[_Step], result: Late[T]) -> None:
        self._values = values
        self.steps = steps
        self._result = result

    def run(self, inputs: Sequence[object]) -> T | None:
        """Return the result, or None if the inputs are invalid or contradict an assumption."""
        values = self._values.copy()
        changed = 0
        for index, value in enumerate(inputs):
            if value != values[index]:
                values[index] = value
                changed |= 1 << index
        value_in = values.__getitem__
        try:
            for function, arguments, slot, sources, is_assumed in self.steps:
                if sources & changed:
                    result = function(*map(value_in, arguments))
                    if is_assumed and result != values[slot]:
                        return None
                    values[slot] = result
        except CallerError, ArithmeticError, ValueError:  # planning again reports it, or takes another way
            return None
        return values[self._result.slot] if isinstance(self._result, Variable) else self._result


class Trace:
    """The record of one planning. `pins` has a bit for each input that must be part of the plan's key.

    `compared` has the expressions with literals that were hashed or compared, by their `id`.
    """

    def __init__(self, inputs: Sequence[object]) -> None:
        self.inputs: list[Variable[Any]] = [Variable(index, 1 << index) for index in range(len(inputs))]
        self.values: list[Any] = list(inputs)
        self.pins = 0
        self.compared: dict[int, Any] = {}
        self._steps: list[_Step] = []

    @contextmanager
    def recording(self) -> Iterator[None]:
        token = current_trace.set(self)
        try:
            yield
        finally:
            current_trace.reset(token)

    def replay_of[T](self, result: Late[T]) -> Replay[T]:
        return Replay(self.values, [step for step in self._steps if step.sources & ~self.pins], result)

    def call[T](self, function: Callable[..., T], arguments: Sequence[object], *, is_assumed: bool) -> Late[T]:
        values = self.values
        slots = []
        sources = 0
        for argument in arguments:
            if isinstance(argument, Variable):
                slots.append(argument.slot)
                sources |= argument.sources
            else:
                slots.append(len(values))
                values.append(argument)
        try:
            result = function(*map(values.__getitem__, slots))
        except Exception:
            for argument in arguments:  # a caller that handles the error has learned something about them
                pinned(argument)
            raise
        if not sources & ~self.pins:
            return result
        self._steps.append(_Step(function, tuple(slots), len(values), sources, is_assumed))
        values.append(result)
        return result if is_assumed else Variable(len(values) - 1, sources)


current_trace: ContextVar[Trace] = ContextVar("the trace of a planning, outside which a variable has no value")


def derive[T](function: Callable[..., T], *arguments: object) -> Late[T]:
    """Call a pure function now, and again in each execution if an argument is a variable.

    The cache keeps the function and its result, so it must not refer to the session, and nothing may change the result.
    """
    if Variable in map(type, arguments):
        return current_trace.get().call(function, arguments, is_assumed=False)
    return function(*arguments)


def assume[T](function: Callable[..., T], *arguments: object) -> T:
    """Return the result of a pure function. The plan then serves only the executions that get an equal result."""
    if Variable in map(type, arguments):
        return pinned(current_trace.get().call(function, arguments, is_assumed=True))
    return function(*arguments)


def pinned[T](value: Late[T]) -> T:
    """Return a plain value, or pin a variable and return its value."""
    return value.pin() if isinstance(value, Variable) else value


def late_tuple[T](items: Iterable[Late[T]]) -> Late[tuple[T, ...]]:
    return derive(lambda *values: values, *items)


def late_elements[T](items: Late[Sequence[T | None]]) -> Sequence[Late[T] | None]:
    """Return the elements of a sequence, assuming its length and the positions of its nulls."""
    if not isinstance(items, Variable):
        return items
    nulls = assume(lambda values: [value is None for value in values], items)
    return [
        None if is_null else derive(lambda values, at: values[at], items, index) for index, is_null in enumerate(nulls)
    ]


def late_dict[K, T](items: Mapping[K, Late[T]]) -> Late[dict[K, T]]:
    keys = tuple(items)
    return derive(lambda *values: dict(zip(keys, values, strict=True)), *items.values())


def late_record[T](build: Callable[..., T], /, *arguments: object, **fields: object) -> Late[T]:
    """Call a constructor, or a function such as `replace`, whose keyword arguments may be variables."""
    late = {name: value for name, value in fields.items() if isinstance(value, Variable)}
    return derive(lambda *values: build(*arguments, **fields | dict(zip(late, values, strict=True))), *late.values())


class LateField[T]:
    """A field of a dataclass that may be set to a variable. Reading it pins the variable, whereas `vars` does not."""

    def __init__(self, default: Callable[[], T]) -> None:
        self._default = default

    def __set_name__(self, _owner: type, name: str) -> None:
        self._name = name

    def __get__(self, record: object, _owner: type) -> T:
        value: Any = self if record is None else record.__dict__[self._name]
        result: T = value.pin() if isinstance(value, Variable) else value
        return result

    def __set__(self, record: object, value: Late[T]) -> None:
        record.__dict__[self._name] = self._default() if isinstance(value, LateField) else value
