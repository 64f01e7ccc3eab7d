"""Decides whether the day, the month or the year is first in dates such as 11.06.24, by comparing the readings."""

from __future__ import annotations

import re
import time
from collections.abc import Mapping, Sequence
from datetime import UTC
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from iotdb_cluster.cli.import_export.files.options import DataFileError, DateOrder
from iotdb_cluster.cli.import_export.files.times import DateUse, TimeRule, parse_times
from iotdb_cluster.common.time_units import DAY_MS, DAY_S, HOUR_MS

_YEAR_DAYS = 366
_READABLE_SHARE = 0.9  # of the times that the best order reads; a few corrupt rows must not decide
_CLOSER_FACTOR = 10  # by which a reading must shorten the period to cast doubt on the usual one
_SORTED_DATES_MIN = 6  # fewer may be in order by chance
_OLD_DAYS = 10 * _YEAR_DAYS
_STATED_ORDERS = {
    DateOrder.DAY: r"(?:dd|tt)\W?mm\W?(?:yy|jj|aa)|jj\W?mm\W?aa",
    DateOrder.MONTH: r"mm\W?dd\W?yy",
    DateOrder.YEAR: r"(?:yy|jj)\W?mm\W?(?:dd|tt)",
}


class OrderChoice(NamedTuple):
    """The order of a file's dates. Its `rivals` fit the dates too, but are less usual. `example` is the first date."""

    order: DateOrder
    rivals: tuple[DateOrder, ...] = ()
    example: str = ""


def current_day() -> int:
    """Return today's date as the number of days since 1970."""
    return int(time.time()) // DAY_S


class _Reading:
    """The distinct dates of a file in one order. `days` has the valid ones, since 1970, as they appear."""

    def __init__(self, order: DateOrder, dates: Mapping[str, DateUse]) -> None:
        times, valid = parse_times(pa.array(list(dates), pa.string()), TimeRule(UTC, order=order))
        if order is DateOrder.YEAR:  # otherwise a mistyped 31.02.24 would count for it
            valid &= times // DAY_MS <= current_day() + _YEAR_DAYS
        self.order = order
        self.days = times[valid] // DAY_MS
        counts, self._first_ms, self._last_ms = np.array(list(dates.values()), np.int64)[valid].T
        self.valid_times = int(counts.sum())

    @property
    def span(self) -> int:
        return int(np.ptp(self.days))

    @property
    def is_sorted(self) -> bool:
        steps = np.diff(self.days)
        return bool((steps >= 0).all() or (steps <= 0).all())

    @property
    def has_several_times_a_day(self) -> bool:
        return 2 * int(np.count_nonzero(self._last_ms > self._first_ms)) > len(self.days)

    @property
    def has_only_month_boundaries(self) -> bool:
        """Whether all dates are the first or the last of a month, as those of monthly and yearly readings are."""
        before, after = ((self.days + step).astype("datetime64[D]").astype("datetime64[M]") for step in (-1, 1))
        return bool((before != after).all())

    @property
    def midnights(self) -> int:
        """The number of midnights across which the times continue, with a pause no longer than a day's rows last."""
        rows = np.argsort(self.days)
        first, last = ((self.days * DAY_MS + clock)[rows] for clock in (self._first_ms, self._last_ms))
        lengths = np.clip(last - first, HOUR_MS, DAY_MS // 2)
        return int(np.count_nonzero(first[1:] - last[:-1] <= np.maximum(lengths[1:], lengths[:-1])))


def stated_order(headers: Sequence[str]) -> DateOrder | None:
    """Return the order that a header such as `Date (yy/mm/dd)` states."""
    text = " ".join(headers).lower()
    return next((order for order, pattern in _STATED_ORDERS.items() if re.search(pattern, text)), None)


def choose_order(dates: Mapping[str, DateUse], column: str, hint: DateOrder | None, *, is_packed: bool) -> OrderChoice:
    """Choose the order of a file's dates. Raise `DataFileError` if several are plausible.

    The `hint` comes from another column or a header. Dates that were packed into digits have no usual order.
    """
    example = next(iter(dates)).replace("-", "" if is_packed else "-")
    readings = _possible_readings(dates)
    if not readings:
        return OrderChoice(DateOrder.DAY)
    has_dots = all("." in date for date in dates)
    continuous = _continuous(readings)
    if hint in [reading.order for reading in continuous or readings]:
        return OrderChoice(hint or DateOrder.DAY, (), example)
    first = readings[0]
    if continuous and first not in continuous and has_dots and first.has_only_month_boundaries:
        raise _question(column, example, [first, *continuous])  # it may have a typical day of each month
    readings = continuous or readings
    most = max(reading.valid_times for reading in readings)
    usual, *others = readings = [reading for reading in readings if reading.valid_times == most]
    in_order = [reading for reading in readings if reading.is_sorted]
    if len(in_order) == 1 and len(usual.days) >= _SORTED_DATES_MIN:
        (ordered,) = in_order
        if all(other is ordered or other.span > _CLOSER_FACTOR * ordered.span for other in readings):
            return OrderChoice(ordered.order, (), example)
    for other in others:
        if is_packed or (other.order is DateOrder.MONTH and not has_dots) or _casts_doubt(other, usual):
            raise _question(column, example, readings)
    return OrderChoice(usual.order, tuple(other.order for other in others if other.span <= usual.span), example)


def _possible_readings(dates: Mapping[str, DateUse]) -> list[_Reading]:
    """Return the different readings in which nearly all dates are valid, the most usual first."""
    readings: list[_Reading] = []
    for order in DateOrder:
        reading = _Reading(order, dates)
        if not any(np.array_equal(reading.days, other.days) for other in readings):
            readings.append(reading)
    least = max(1, _READABLE_SHARE * max(reading.valid_times for reading in readings))
    return [reading for reading in readings if reading.valid_times >= least]


def _continuous(readings: Sequence[_Reading]) -> list[_Reading]:
    """Return the readings that continue across the most midnights, if they do so at half the changes of date."""
    most = max(1, *(reading.midnights for reading in readings))
    return [reading for reading in readings if reading.midnights == most and 2 * most >= len(reading.days) - 1]


def _casts_doubt(other: _Reading, usual: _Reading) -> bool:
    """Return whether an unusual order fits the dates so much better that the user must decide."""
    if other.is_sorted and not usual.is_sorted and (other.span < usual.span or len(other.days) >= _SORTED_DATES_MIN):
        return True
    if other.span > 2 * usual.span or (usual.span and usual.has_only_month_boundaries):
        return False
    is_closer = _CLOSER_FACTOR * other.span < usual.span
    if other.order is DateOrder.MONTH:  # a meter is often read on the same day of each month
        return is_closer and usual.has_several_times_a_day
    age, other_age = (current_day() - int(reading.days.max()) for reading in (usual, other))
    return is_closer or (other_age >= -1 and (age < -_YEAR_DAYS or other_age < _OLD_DAYS < age))


def _question(column: str, example: str, readings: Sequence[_Reading]) -> DataFileError:
    parts = " or ".join(f"the {reading.order.name.lower()}" for reading in readings)
    meanings = " or ".join(str(reading.days.astype("datetime64[D]")[0]) for reading in readings)
    return DataFileError(
        f"column {column}: {example} can be read with {parts} first ({meanings}), and no other row resolves the "
        f"ambiguity: use --time-format {' or '.join(reading.order for reading in readings)}"
    )


def check_common_order(choices: Mapping[str, OrderChoice]) -> None:
    """Raise `DataFileError` if one file, by title, got the usual order although another shows a rival to be right."""
    titles = {choice.order: title for title, choice in choices.items()}
    for title, choice in choices.items():
        for rival in choice.rivals:
            if rival in titles:
                raise DataFileError(
                    f"the dates of {titles[rival]} have the {rival.name.lower()} first, and {choice.example} in "
                    f"{title} may too: use --time-format {rival}, or import the files separately"
                )
