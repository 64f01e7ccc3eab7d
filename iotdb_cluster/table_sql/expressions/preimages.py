"""Functions of one number that can be inverted for a range: which arguments can give a result within it?

Ranges include their lower end and exclude their upper one. A preimage may be too wide, but never too narrow.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from decimal import Decimal
from fractions import Fraction

from iotdb_cluster.table_sql.expressions.variables import Late, derive

type Edge = int | Fraction | float
"""An exact number. It is a float only if it is infinite."""
type Range = tuple[Edge, Edge]

UNLIMITED: Range = (-math.inf, math.inf)
MAGNITUDE_MAX = 10**200  # a larger number limits nothing, and may not fit a DOUBLE
_HAIR = Fraction(1, 2**40)  # any positive number keeps an end of a range included


def ceiling(edge: Edge) -> Edge:
    return edge if isinstance(edge, float) else math.ceil(edge)


def exact_number(number: float | Decimal) -> int | Fraction | None:
    """Return the exact value of a constant, or None if it is not finite or is extremely large or small."""
    if not math.isfinite(number) or (number and not 1 / MAGNITUDE_MAX < abs(float(number)) < MAGNITUDE_MAX):
        return None
    return number if isinstance(number, int) else Fraction(number)


class Step:
    """One of the functions from which an expression is composed."""

    __slots__ = ()

    repeats = False  # its preimages recur, as those of the month do

    def late(self) -> Late[Step]:
        """Return the step with values in place of its variables."""
        return self

    def preimages(self, low: Edge, high: Edge, _searched: Range, /) -> Sequence[Range]:
        """Return the arguments whose result can lie in a range. If it `repeats`, they are tight only where searched."""
        return [self.preimage(low, high)]

    def preimage(self, _low: Edge, _high: Edge, /) -> Range:
        """Return one range with all arguments whose result can lie in a range."""
        return UNLIMITED


@dataclass(frozen=True, slots=True)
class Linear(Step):
    """The exact value of `factor * x + offset`, whose factor is not 0."""

    factor: int | Fraction = 1
    offset: int | Fraction = 0

    def preimage(self, low: Edge, high: Edge, /) -> Range:
        first, last = self._argument(low), self._argument(high)
        return (first, last) if self.factor > 0 else (last, first + _HAIR)

    def _argument(self, result: Edge) -> Edge:
        if isinstance(result, float):
            return result if self.factor > 0 else -result
        return result - self.offset if self.factor == 1 else Fraction(result - self.offset) / self.factor


@dataclass(frozen=True, slots=True, eq=False)
class Arithmetic(Step):
    """The exact value of `x symbol number`, or of `number - x` if it `is_mirrored`. The number may be a variable."""

    symbol: str
    number: Late[float | Decimal]
    is_mirrored: bool = False
    is_double: bool = False  # the number is converted to DOUBLE first

    def late(self) -> Late[Step]:
        return derive(_linear, self.symbol, self.number, self.is_mirrored, self.is_double)


def _linear(symbol: str, constant: float | Decimal, is_mirrored: bool, is_double: bool) -> Step:
    number = exact_number(float(constant) if is_double else constant)
    if number is None or (symbol in "*/" and not number):
        return Step()
    if symbol in "*/":
        return Linear(number if symbol == "*" else 1 / Fraction(number))
    return Linear(-1, number) if is_mirrored else Linear(1, number if symbol == "+" else -number)


@dataclass(frozen=True, slots=True)
class Floor(Step):
    """The start of the window of a `width` that contains x. One window starts at the `origin`."""

    width: int = 1
    origin: int = 0

    def preimage(self, low: Edge, high: Edge, /) -> Range:
        return self._next_start(low), self._next_start(high)

    def _next_start(self, edge: Edge) -> Edge:
        return edge if isinstance(edge, float) else self.origin - (self.origin - edge) // self.width * self.width


class Truncation(Step):
    """The integer part of x, as in a division of integers."""

    __slots__ = ()

    def preimage(self, low: Edge, high: Edge, /) -> Range:
        first, end = ceiling(low), ceiling(high)
        return first if first > 0 else first - 1, end if end > 0 else end - 1 + _HAIR


class DoubleRounding(Step):
    """The DOUBLE that is nearest to x."""

    __slots__ = ()

    def preimage(self, low: Edge, high: Edge, /) -> Range:
        end = Fraction(_next_double(high)) if -MAGNITUDE_MAX < high < MAGNITUDE_MAX else math.inf
        if not -MAGNITUDE_MAX < low < MAGNITUDE_MAX:
            return -math.inf, end
        first = _next_double(low)
        return (Fraction(first) + Fraction(math.nextafter(first, -math.inf))) / 2, end


def _next_double(edge: Edge) -> float:
    """Return the least DOUBLE that is at least a number."""
    nearest = float(edge)
    return nearest if nearest >= edge else math.nextafter(nearest, math.inf)


@dataclass(frozen=True, slots=True)
class Deviation(Step):
    """Any number that differs from x by at most a `distance`, and by the errors of a few operations on DOUBLE."""

    distance: int | Fraction

    def preimage(self, low: Edge, high: Edge, /) -> Range:
        return low - self._margin(low), high + self._margin(high)

    def _margin(self, edge: Edge) -> Edge:
        return 0 if isinstance(edge, float) else self.distance + abs(int(edge)) // 2**48
