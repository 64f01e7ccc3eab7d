"""Finds columns that only repeat the time or number the rows, and so hold no values of their own."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.layout import Layout
from iotdb_cluster.cli.import_export.files.names import named
from iotdb_cluster.cli.import_export.files.roles import Look
from iotdb_cluster.cli.import_export.files.times import TimeRule, moments_of
from iotdb_cluster.cli.import_export.files.values import cast, flags, trimmed
from iotdb_cluster.common.columns import BoolArray, Int64Array

_ROWS = 200
_DAY = 86_400_000
_DAY_NS = _DAY * 1_000_000

Moments = tuple[Int64Array, BoolArray]  # times and their validity mask, as from `parse_times`


def _moments(layout: Layout, places: Sequence[int], day_first: bool) -> Moments:
    rows = layout.sample[:_ROWS]
    texts = [" ".join(row[at].strip() for at in places if at < len(row)) for row in rows]
    return moments_of(pa.array(texts, pa.string()), TimeRule(UTC, day_first=day_first))


def _days(moments: Moments) -> Moments:
    return moments[0] // _DAY, moments[1]


def _are_equal(some: Moments, others: Moments) -> bool:
    """Return whether two columns have valid times in the same rows, at least one, and those times are equal."""
    there = some[1]
    return bool(there.any() and np.array_equal(there, others[1]) and np.array_equal(some[0][there], others[0][there]))


@dataclass(slots=True)
class Repeat:
    """A column that has only repeated the time or numbered the rows in all parts read so far."""

    look: Look
    readings: tuple[tuple[bool, bool], ...] = ((True, True), (False, False), (True, False), (False, True))  # day first
    next_number: int | None = None

    @property
    def reason(self) -> str:
        return "contains row numbers" if self.look is Look.NUMBER else "repeats the time"

    def holds(self, column: Any, time_texts: Any) -> bool:
        """Check the next part of the file, and return whether the column is still redundant."""
        texts = trimmed(column)
        filled = flags(pc.not_equal(texts, ""))
        if not filled.any():
            return True
        texts, time_texts = texts.filter(filled), time_texts.filter(filled)
        if self.look is Look.NUMBER:
            return self._counts_on(texts)
        if self.look is Look.CLOCK:
            texts = pc.binary_join_element_wise("1970-01-01 ", texts, "")
        while self.readings and not self._equals_time(texts, time_texts, *self.readings[0]):
            self.readings = self.readings[1:]
        return bool(self.readings)

    def _counts_on(self, texts: Any) -> bool:
        numbers = cast(texts, pa.int64())
        if numbers is None:
            return False
        first = numbers[0].as_py() if self.next_number is None else self.next_number
        self.next_number = first + len(numbers)
        return bool(np.array_equal(np.asarray(numbers), first + np.arange(len(numbers))))

    def _equals_time(self, texts: Any, time_texts: Any, day_first: bool, time_day_first: bool) -> bool:
        own, is_valid = moments_of(texts, TimeRule(UTC, "ns", day_first=day_first))
        times, has_time = moments_of(time_texts, TimeRule(UTC, "ns", number="ms", day_first=time_day_first))
        if self.look is Look.DATE:
            times = times - times % _DAY_NS
        elif self.look is Look.CLOCK:
            times = times % _DAY_NS
        return bool(has_time.any() and (is_valid & (own == times))[has_time].all())


def possible_repeats(layout: Layout, looks: Sequence[Look], places: Sequence[int]) -> dict[int, Repeat]:
    """Return the columns that may be redundant. One with a declared type never is."""
    return {
        place: Repeat(looks[place])
        for place in places
        if named(layout.names[place]).declared is None
        and (
            looks[place] in (Look.DATE, Look.BOTH)
            or (looks[place] is Look.CLOCK and any(":" in row[place] for row in layout.sample if place < len(row)))
            or (looks[place] is Look.NUMBER and not layout.names[place] and len(layout.sample) > 1)
        )
    }


def day_first_by_others(layout: Layout, looks: Sequence[Look], time: tuple[int, ...]) -> bool | None:
    """Infer from another, unambiguous date column whether the time column has the day first; None if unknown."""
    chosen = {day_first: _days(_moments(layout, time, day_first)) for day_first in (True, False)}
    for at, look in enumerate(looks):
        if at in time or look not in (Look.DATE, Look.BOTH):
            continue
        sure, other = (_days(_moments(layout, (at,), day_first)) for day_first in (True, False))
        fits = [day_first for day_first, days in chosen.items() if _are_equal(days, sure)]
        if _are_equal(sure, other) and len(fits) == 1:
            return fits[0]
    return None
