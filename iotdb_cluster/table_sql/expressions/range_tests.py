"""Comparisons with constants, and the times that can satisfy them if the compared value follows from the time."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from datetime import date
from decimal import Decimal
from fractions import Fraction
from typing import NamedTuple

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.time_ranges import Intervals, coarsen, intersect, unite
from iotdb_cluster.common.time_units import DAY_US, SECOND_US
from iotdb_cluster.table_sql.expressions.nodes import traced_column, traced_operands
from iotdb_cluster.table_sql.expressions.preimages import UNLIMITED, Edge, Range, Step, exact_number
from iotdb_cluster.table_sql.expressions.temporal.units import MONTH_DAYS
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import DOUBLE, DecimalType, Interval, Type
from iotdb_cluster.table_sql.expressions.variables import Late, assume, derive, late_tuple

SPANS_MAX = 32  # separate time ranges of one scan; each costs a request
INVERTED_VALUES_MAX = 256  # of an IN list; of more, only the least and the greatest count
RECURRING_VALUES_MAX = 4  # likewise if each value recurs
STEPS_MAX = 64  # between a time and a compared value
TEXT_BYTES_MAX = 64  # by which strings are ranked
RECURRING_FIELDS = 2  # the month within some years, and then the day within some months

type Constant = float | Decimal | date | Interval | str
_EPOCH_DAY = date(1970, 1, 1)


class RangeTest(NamedTuple):
    """A comparison with any of some constants of one `type`. It tests the result of `steps` for the `operand`."""

    operand: Sql
    symbol: str
    constants: Sequence[Late[Constant]]
    type: Type
    steps: tuple[Step, ...] = ()


class AnyBranch(NamedTuple):
    """An OR. One of its `branches` has only tests that hold."""

    branches: Sequence[RangeTests]


type RangeTests = tuple[RangeTest | AnyBranch, ...]
"""Tests that all hold."""


def _mapped(tests: RangeTests, change: Callable[[RangeTest], RangeTest | None]) -> RangeTests:
    """Change each comparison, or drop it. An OR goes too if one of its branches is left without any."""
    results: list[RangeTest | AnyBranch] = []
    for test in tests:
        if isinstance(test, AnyBranch):
            branches = [_mapped(branch, change) for branch in test.branches]
            results += [AnyBranch(branches)] if all(branches) else []
        elif (changed := change(test)) is not None:
            results.append(changed)
    return tuple(results)


def with_operands(tests: RangeTests, rewrite: Callable[[Sql], Sql]) -> RangeTests:
    return _mapped(tests, lambda test: test._replace(operand=rewrite(test.operand)))


def carried(tests: RangeTests, definition: Callable[[str], Sql | None]) -> RangeTests:
    """Return the tests in terms of the definitions of their columns, without those that have none."""

    def carry(test: RangeTest) -> RangeTest | None:
        column, steps = traced_column(test.operand)
        operand = definition(column) if column and len(steps) + len(test.steps) <= STEPS_MAX else None
        return None if operand is None else test._replace(operand=operand, steps=(*steps, *test.steps))

    return _mapped(tests, carry)


def of_keys(tests: RangeTests, is_key: Callable[[Sql], bool]) -> RangeTests:
    """Return the tests of values that follow from some keys."""
    return _mapped(tests, lambda test: test if any(map(is_key, traced_operands(test.operand))) else None)


def tested_columns(tests: RangeTests) -> Iterator[str]:
    """Yield columns that are not null if the tests hold."""
    for test in tests:
        if isinstance(test, AnyBranch):
            yield from set.intersection(*(set(tested_columns(branch)) for branch in test.branches))
        elif column := traced_column(test.operand)[0]:
            yield column


def text_rank(text: str) -> int:
    """Return a number that sorts like a string among all strings of at most `TEXT_BYTES_MAX` bytes."""
    data = text.encode(errors="surrogatepass")
    return int.from_bytes(data[:TEXT_BYTES_MAX].ljust(TEXT_BYTES_MAX, b"\0")) << 8 | min(len(data), TEXT_BYTES_MAX + 1)


def text_length(rank: int) -> int:
    return rank & 0xFF


def _position(constant: Constant) -> int | Fraction | None:
    """Return the number that steps use for a value, or None if it has none."""
    if isinstance(constant, str):
        return text_rank(constant)
    if isinstance(constant, date):
        return (constant - _EPOCH_DAY).days * DAY_US
    if isinstance(constant, Interval):
        has_one_sign = min(constant) >= 0 or max(constant) <= 0
        return (constant.months * MONTH_DAYS + constant.days) * DAY_US + constant.micros if has_one_sign else None
    return exact_number(constant)


def _range_of(symbol: str, constant: Constant, kind: Type) -> Range:
    """Return the range of the values that satisfy a comparison."""
    if (position := _position(float(constant) if kind is DOUBLE and isinstance(constant, int) else constant)) is None:
        return UNLIMITED
    following: Edge = position + (Fraction(1, 10**kind.scale) if isinstance(kind, DecimalType) else 1)
    if kind is DOUBLE:
        following = Fraction(math.nextafter(float(position), math.inf))
    low = {">": following, ">=": position, "=": position}.get(symbol, -math.inf)
    return low, {"<": position, "<=": following, "=": following}.get(symbol, math.inf)


def _whole_times(low: Edge, high: Edge) -> Intervals:
    first, end = (math.ceil(min(max(edge, INT64_MIN), INT64_MAX + 1)) for edge in (low, high))
    return ((first, end - 1),) if first < end else ()


def _times_of(symbol: str, constants: Sequence[Constant], kind: Type, searched: Range, *steps: Step) -> Intervals:
    ranges = [_range_of(symbol, constant, kind) for constant in constants]
    if len(ranges) > (RECURRING_VALUES_MAX if any(step.repeats for step in steps) else INVERTED_VALUES_MAX):
        ranges = [(min(low for low, _ in ranges), max(high for _, high in ranges))]
    for step in reversed(steps):
        ranges = [each for low, high in ranges if low < high for each in step.preimages(low, high, searched)]
    return unite([_whole_times(*each) for each in ranges])


def _times_of_all(tests: RangeTests, searched: Late[Range]) -> Late[Intervals]:
    parts: list[Late[Intervals]] = []
    for test in tests:
        if isinstance(test, AnyBranch):
            branches = (_times_of_all(branch, searched) for branch in test.branches)
            parts.append(derive(lambda *times: unite(times), *branches))
        else:
            steps = (step.late() for step in test.steps)
            parts.append(derive(_times_of, test.symbol, late_tuple(test.constants), test.type, searched, *steps))
    return parts[0] if len(parts) == 1 else derive(lambda *times: intersect(times), *parts)


def _repeats(tests: RangeTests) -> bool:
    return any(
        any(map(_repeats, test.branches)) if isinstance(test, AnyBranch) else any(step.repeats for step in test.steps)
        for test in tests
    )


def _common_spans(first: Intervals, second: Intervals) -> Intervals:
    return coarsen(intersect([first, second]), SPANS_MAX)


def _wall_clock_range(spans: Intervals, per_second: int) -> Range:
    """Return microseconds that include the wall-clock times of some spans in any zone."""
    if not spans or spans[0][0] == INT64_MIN or spans[-1][1] == INT64_MAX:
        return UNLIMITED
    return spans[0][0] * SECOND_US // per_second - DAY_US, spans[-1][1] * SECOND_US // per_second + DAY_US


def satisfying_times(tests: RangeTests, low: Late[int], high: Late[int], per_second: int) -> Late[Intervals]:
    """Return at least those times in [low, high] that pass some tests, all of which have the time as their operand."""
    spans = derive(
        _common_spans,
        derive(lambda first, last: _whole_times(first, last + 1), low, high),
        _times_of_all(tests, UNLIMITED),
    )
    for _ in range(RECURRING_FIELDS if _repeats(tests) else 0):
        spans = derive(_common_spans, spans, _times_of_all(tests, derive(_wall_clock_range, spans, per_second)))
    return spans


def boundary_times(tests: RangeTests) -> Late[Sequence[int]]:
    """Return the times at which the result of a comparison changes, except for those of recurring values."""
    return derive(_boundaries, *_times_of_each(tests))


def has_exact_boundaries(test: RangeTest, per_second: int) -> bool:
    """Return whether `boundary_times` is right to the millisecond for a test with > or >=.

    Preimages are never too narrow, so those of a test and of its negation are exact unless they overlap.
    """
    if not test.steps:
        return True
    negation = test._replace(symbol="<" if test.symbol == ">=" else "<=")
    both = _times_of_all((test, negation), UNLIMITED)
    return assume(_are_shorter, both, per_second // 1_000)


def _are_shorter(times: Intervals, length: int) -> bool:
    return sum(high + 1 - low for low, high in times) < length


def _times_of_each(tests: RangeTests) -> Iterator[Late[Intervals]]:
    for test in tests:
        if isinstance(test, AnyBranch):
            yield from (times for branch in test.branches for times in _times_of_each(branch))
        else:
            for first in range(0, len(test.constants), INVERTED_VALUES_MAX):
                constants = test.constants[first : first + INVERTED_VALUES_MAX]
                yield _times_of_all((test._replace(constants=constants),), UNLIMITED)


def _boundaries(*times: Intervals) -> Sequence[int]:
    return sorted({edge for ranges in times for low, high in ranges for edge in (low, high + 1)})
