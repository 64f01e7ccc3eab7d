"""The times within each window of HOLD at which a comparison such as `time < window_start + 6h` changes its result."""

from __future__ import annotations

from collections.abc import Sequence
from fractions import Fraction
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.table_sql.expressions.preimages import Floor, Linear, Step
from iotdb_cluster.table_sql.expressions.temporal.bins import shift_months
from iotdb_cluster.table_sql.expressions.temporal.preimages import MonthShift, ZoneConversion
from iotdb_cluster.table_sql.expressions.temporal.zones import Conversion, convert_times

_TO_INSTANT = (Conversion.EARLIER_INSTANT, Conversion.LATER_INSTANT, Conversion.FIRST_REACHED)


class WindowCut(NamedTuple):
    """The first time in a window for which the `time_steps` reach a bound, or exceed it if it is `after` that.

    The `bound_steps` compute the bound from the window's start, or `from_end`.
    """

    time_steps: tuple[Step, ...]
    bound_steps: tuple[Step, ...]
    from_end: bool
    after: bool

    @property
    def is_computable(self) -> bool:
        """Whether `times` has an exact form for each step."""
        return (
            _has_results(self.bound_steps)
            and _keep_integers(self.time_steps)
            and all(map(_is_invertible, self.time_steps))
        )

    def times(self, starts: Int64Array, ends: Int64Array) -> Int64Array:
        """Return the cuts within some windows. If a clock change makes a time ambiguous, return each meaning."""
        times = (ends if self.from_end else starts)[np.newaxis]  # a row for each meaning
        for step in self.bound_steps:
            times = _results(step, times)
        times = times + self.after
        for step in reversed(self.time_steps):
            times = _first_arguments(step, times)
        inside: Int64Array = times[(starts < times) & (times < ends)]
        return inside


def changes_within(steps: Sequence[Step], edges: Int64Array) -> bool:
    """Return whether some steps round a time, and have several results within one of the windows with these edges."""
    if not (_has_results(steps) and any(isinstance(step, Floor) and step.width > 1 for step in steps)):
        return False
    ends = np.concatenate([edges[:-1], edges[1:] - 1])[np.newaxis]
    for step in steps:
        ends = _results(step, ends)
    firsts, lasts = np.split(ends[0], 2)
    return bool((firsts != lasts).any())


def _has_results(steps: Sequence[Step]) -> bool:
    """Return whether `_results` is exact for the start of a window, which is a whole microsecond."""
    are_known = all(isinstance(step, Linear | Floor | MonthShift | ZoneConversion) for step in steps)
    return are_known and _keep_integers(steps, may_round_first=True)


def _keep_integers(steps: Sequence[Step], *, may_round_first: bool = False) -> bool:
    """Return whether the linear steps ascend, and either give integers or are rounded down at once."""
    for index, step in enumerate(steps):
        if isinstance(step, Linear):
            factor = Fraction(step.factor)
            is_rounded = (may_round_first and not index) or any(
                isinstance(each, Floor) for each in steps[index + 1 :][:1]
            )
            if factor <= 0 or step.offset % 1 or (factor.denominator > 1 and not is_rounded):
                return False
            if max(factor.numerator, factor.denominator, abs(int(step.offset))) > INT64_MAX:
                return False
    return True


def _is_invertible(step: Step) -> bool:
    return isinstance(step, Linear | Floor) or (isinstance(step, ZoneConversion) and step.sign == 1)


def _results(step: Step, times: Int64Array) -> Int64Array:
    match step:
        case Linear():
            return times * step.factor.numerator // step.factor.denominator + int(step.offset)
        case Floor():
            return times - (times - step.origin) % step.width
        case MonthShift():
            return shift_months(times, np.array(step.months))
        case ZoneConversion():
            conversions = (Conversion.WALL_CLOCK,) if step.sign == 1 else _TO_INSTANT
            return _distinct_rows([_converted(each, step, times) for each in conversions])
    raise TypeError(step)


def _first_arguments(step: Step, results: Int64Array) -> Int64Array:
    """Return the arguments at which a step begins to reach some results, or ceases to because the clock goes back."""
    match step:
        case Linear():
            return -((int(step.offset) - results) * step.factor.denominator // step.factor.numerator)
        case Floor():
            return results + (step.origin - results) % step.width
        case ZoneConversion():
            earlier, later, first = (_converted(each, step, results) for each in _TO_INSTANT)
            is_repeated = earlier != later
            change = _converted(Conversion.LAST_CHANGE, step, later)
            return _distinct_rows([first, np.where(is_repeated, change, first), np.where(is_repeated, later, first)])
    raise TypeError(step)


def _converted(conversion: Conversion, step: ZoneConversion, times: Int64Array) -> Int64Array:
    return convert_times(conversion, step.zone, times.ravel()).reshape(times.shape)


def _distinct_rows(parts: Sequence[Int64Array]) -> Int64Array:
    return np.stack(list({row.tobytes(): row for part in parts for row in part}.values()))
