"""Upper bounds for the strings that functions return, from which a query's memory is estimated."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from iotdb_cluster.common.limits import KIB

# DuckDB's memory limit does not cover the strings that an expression builds, 2,048 rows at a time.
STRING_GROWTH_BYTES_MAX = 16 * KIB
FORMATTED_BYTES = 32  # size of a number or timestamp that is cast to a string
_CHARACTER_BYTES_MAX = 4


class ArgumentSizes(NamedTuple):
    """The most bytes of each argument of a call. `repetitions` bounds its second argument, taken as a count."""

    lengths: Sequence[int]
    repetitions: int = STRING_GROWTH_BYTES_MAX

    @property
    def longest(self) -> int:
        return max(self.lengths, default=0)


class ResultSize(NamedTuple):
    """The most bytes of a result, and whether it is a new string for each row."""

    length: int
    is_built: bool = True


type SizeEstimate = Callable[[ArgumentSizes], ResultSize]


def _grown(length: int, added: int) -> ResultSize:
    return ResultSize(length + min(added, STRING_GROWTH_BYTES_MAX))


def no_size(_arguments: ArgumentSizes) -> ResultSize:
    """Return the size for a function that only inspects its strings."""
    return ResultSize(0, is_built=False)


def copied_size(arguments: ArgumentSizes) -> ResultSize:
    return ResultSize(arguments.longest)


def chosen_size(arguments: ArgumentSizes) -> ResultSize:
    """Return the size for a function that returns one of its values without copying it for each row."""
    return ResultSize(arguments.longest, is_built=False)


def expanded_size(factor: int) -> SizeEstimate:
    """Return the estimate for an encoding that writes up to `factor` bytes for each byte."""
    return lambda arguments: ResultSize(max(factor * arguments.longest, 2 * FORMATTED_BYTES))


def concatenated_size(arguments: ArgumentSizes) -> ResultSize:
    return _grown(arguments.longest, sum(arguments.lengths) - arguments.longest)


def separated_size(arguments: ArgumentSizes) -> ResultSize:
    """Return the size of a concatenation whose first argument is the separator."""
    lengths = arguments.lengths
    return _grown(arguments.longest, sum(lengths) + lengths[0] * len(lengths) - arguments.longest)


def replaced_size(arguments: ArgumentSizes) -> ResultSize:
    """Return the size of the first argument if the third replaces each of its bytes."""
    text, _, replacement = (*arguments.lengths, 0, 0)[:3]
    return _grown(text, text * max(0, replacement - 1))


def padded_size(arguments: ArgumentSizes) -> ResultSize:
    return _grown(arguments.longest, arguments.repetitions * _CHARACTER_BYTES_MAX)


def repeated_size(arguments: ArgumentSizes) -> ResultSize:
    return _grown(arguments.longest, arguments.repetitions * arguments.longest)


def formatted_size(specifier_bytes: int) -> SizeEstimate:
    """Return the estimate for a template, each of whose specifiers has at least two characters."""
    return lambda arguments: _grown(
        arguments.longest, arguments.lengths[0] // 2 * max(arguments.longest, specifier_bytes)
    )
