"""Which episodes an alert may have found while its rows were changing, having met each row in any state."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Mapping, Sequence
from math import floor, inf
from operator import attrgetter
from typing import NamedTuple

from tests.installation.alerts import Episode, Retirement, clears, is_reading
from tests.installation.model import States
from tests.support.alert_model import ModelAlert

MODELS = (None, "any")  # the conditions only test whether a device has this attribute
_TIME, _VALUES = attrgetter("time"), attrgetter("values")


class _Point(NamedTuple):
    """What a device may have had at one time."""

    time: int
    may_breach: bool
    may_clear: bool
    must_clear: bool
    must_interrupt: bool  # a span that is not yet an episode
    values: set[object]


class Evidence:
    """The possible readings of all devices, under any of the `forms` that an alert has had."""

    def __init__(self, forms: Sequence[ModelAlert], states: States, retirements: Sequence[Retirement]) -> None:
        self.delay_ms = min(form.delay_ms for form in forms)
        self._points: Mapping[str, list[_Point]] = defaultdict(list)
        for (time, unit), possible in states.items():
            rows = [row._asdict() | {"model": model} for row in possible if row for model in MODELS]
            readings = [(form, row) for form in forms for row in rows if is_reading(form, row)]
            is_certain = None not in possible and len(readings) == len(forms) * len(rows)
            is_certain &= not any(each.unit == unit and each.start <= time < each.end for each in retirements)
            may_breach = any(form.when(row) for form, row in readings)
            clearing = [clears(form, row) for form, row in readings]
            values = {form.value and form.value(row) for form, row in readings}
            must_clear, must_interrupt = is_certain and all(clearing), is_certain and not may_breach
            self._points[unit].append(_Point(time, may_breach, any(clearing), must_clear, must_interrupt, values))
        for each in retirements:
            self._points[each.unit].append(_Point(floor(each.start), False, True, False, False, set()))
        for each in retirements:  # its end is a reading with the latest values
            earlier = [point for point in self._points[each.unit] if point.time <= each.end]
            may_breach, values = any(point.may_breach for point in earlier), set().union(*map(_VALUES, earlier))
            self._points[each.unit].append(_Point(floor(each.end), may_breach, False, False, False, values))
        for points in self._points.values():
            points.sort(key=_TIME)

    def _between(self, unit: str, low: float, high: float) -> list[_Point]:
        points = self._points[unit]
        return points[bisect_left(points, low, key=_TIME) : bisect_right(points, high, key=_TIME)]

    def objection(self, episode: Episode, now_ms: int, seen_until: float = inf) -> str:
        """Return why no choice of states gives an episode, or an empty string.

        The alert may have ignored the rows after `seen_until`.
        """
        unit, start, end, worst = episode
        last = inf if end is None else end - 1
        inner = self._between(unit, start + 1, min(last, seen_until))
        if not any(point.may_breach for point in self._between(unit, start, start)):
            return "no reading starts it"
        if end is not None and not any(point.may_clear for point in self._between(unit, end, end)):
            return "no reading ends it"
        if (now_ms if end is None else end) - start < self.delay_ms:
            return "it is too short"
        for point in inner:
            if point.must_clear or (point.must_interrupt and point.time - start < self.delay_ms):
                return f"the reading at {point.time} ends it"
        if not any(worst in point.values for point in self._between(unit, start, max(start, last))):
            return "no reading has its worst value"
        return ""

    def reach(self, episode: Episode) -> tuple[float, float]:
        """Return the times between which the earlier forms of an episode lie: no episode can have crossed these."""
        borders = [point.time for point in self._points[episode.unit] if point.must_clear]
        low = max((time for time in borders if time <= episode.start), default=-inf)
        return low, min((time for time in borders if time > episode.start), default=inf)
