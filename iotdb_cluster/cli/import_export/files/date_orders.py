"""Decides whether the day, the month or the year is first in dates such as 11.06.24, by comparing the readings."""

from __future__ import annotations

import time
from collections.abc import Collection, Mapping, Sequence
from datetime import UTC
from itertools import combinations
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from iotdb_cluster.cli.import_export.files.decisions import Basis, decide
from iotdb_cluster.cli.import_export.files.options import DataFileError, DateOrder
from iotdb_cluster.cli.import_export.files.times import DateUse, TimeRule, parse_times
from iotdb_cluster.common.time_units import DAY_MS, DAY_S, HOUR_MS

_YEAR_DAYS = 366
_READABLE_SHARE = 0.9  # of the times that the best order reads; a few corrupt rows must not decide
_CLOSER_FACTOR = 10  # by which a reading must shorten the period to count as a pattern
_SORTED_DATES_MIN = 6  # fewer may be in order by chance
_YEAR_MONTHS = 12
_DECADE_DAYS = 10 * _YEAR_DAYS
_SCATTERED_DAYS = 20 * _YEAR_DAYS


class OrderChoice(NamedTuple):
    """The order of a file's dates. If it is a guess, its `rivals` fit the dates too. `example` is one of the dates."""

    order: DateOrder
    rivals: tuple[DateOrder, ...] = ()
    example: str = ""
    warning: str = ""


def current_day() -> int:
    """Return today's date as the number of days since 1970."""
    return int(time.time()) // DAY_S


class _Reading:
    """The distinct dates of a file in one order. `days` has the valid ones, since 1970, as they appear."""

    def __init__(self, order: DateOrder, dates: Mapping[str, DateUse], *, is_stated: bool) -> None:
        times, valid = parse_times(pa.array(list(dates), pa.string()), TimeRule(UTC, order=order))
        if order is DateOrder.YEAR and not is_stated:  # otherwise a mistyped 31.02.24 would count for it
            valid &= times // DAY_MS <= current_day() + _YEAR_DAYS
        self.order = order
        self.days = times[valid] // DAY_MS
        self.meanings = np.where(valid, (times // DAY_MS).astype("datetime64[D]").astype(str), "no date")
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
    def reaches_far_ahead(self) -> bool:
        return int(self.days.max()) > current_day() + _YEAR_DAYS

    @property
    def follows_calendar(self) -> bool:
        """Whether the dates are the first or last days of months, or monthly for a whole year or into the next."""
        before, months, after = (
            (self.days + step).astype("datetime64[D]").astype("datetime64[M]") for step in (-1, 0, 1)
        )
        if (before != after).all() or (len(np.unique(months)) == _YEAR_MONTHS and self.span < _YEAR_DAYS):
            return True
        # Read as days, the months from December to January would be a pause of almost a year.
        is_monthly = (np.diff(np.sort(months)).astype(int) == 1).all()
        return bool(is_monthly) and len(np.unique(months.astype("datetime64[Y]"))) > 1

    @property
    def midnights(self) -> int:
        """The number of midnights across which the times continue, with a pause no longer than a day's rows last."""
        rows = np.argsort(self.days)
        first, last = ((self.days * DAY_MS + clock)[rows] for clock in (self._first_ms, self._last_ms))
        lengths = np.clip(last - first, HOUR_MS, DAY_MS // 2)
        return int(np.count_nonzero(first[1:] - last[:-1] <= np.maximum(lengths[1:], lengths[:-1])))


def choose_order(
    dates: Mapping[str, DateUse],
    column: str,
    in_headers: Collection[DateOrder],
    in_columns: Collection[DateOrder],
    *,
    is_packed: bool,
) -> OrderChoice:
    """Choose the order of a file's dates, given those that its headers and its other columns state.

    Raise `DataFileError` if the order stays open, or if the dates clearly speak against it.
    """
    stated_orders = [order for order in in_columns if order in in_headers] or in_columns or in_headers
    readings = _distinct_readings(dates, stated_orders)
    if not readings:
        return OrderChoice(DateOrder.DAY)
    possible = _possible(readings)
    decision = decide(
        readings,
        stated=[reading for reading in readings if reading.order in stated_orders],
        possible=possible,
        usual=[] if is_packed else _usual(possible, dates),
        pattern=_continuous(possible) or _compact_and_sorted(possible),
    )
    chosen = decision.reading
    written = [date.replace("-", "") for date in dates] if is_packed else list(dates)
    contrary = decision.overruled.get(Basis.PATTERN, ())

    if valid := decision.overruled.get(Basis.VALUES):
        raise _question(column, written, [chosen, *valid], "not all dates fit the order that the file states")
    if decision.is_open or (decision.is_guess and contrary and not chosen.follows_calendar):
        raise _question(column, written, possible, "no other row resolves the ambiguity")

    if decision.is_guess:
        others = [other for other in possible if other is not chosen]
        doubts = [other for other in others if decision.basis is Basis.PATTERN or _is_plausible(other, chosen)]
    else:
        doubts = [] if in_columns else list(contrary)
    if not doubts:
        return OrderChoice(chosen.order, example=written[0])
    row = _telling_row([chosen, *doubts])
    reason = "as is usual" if decision.is_guess else "as the file states"
    if decision.basis is Basis.PATTERN:
        reason = "which fits the sequence of the rows best"
    rivals = tuple(other.order for other in doubts)
    warning = (
        f"{written[row]} is read with the {chosen.order.name.lower()} first ({chosen.meanings[row]}), "
        f"{reason}; if that is wrong, use --time-format {' or '.join(rivals)}"
    )
    return OrderChoice(chosen.order, rivals if decision.is_guess else (), written[row], warning)


def _distinct_readings(dates: Mapping[str, DateUse], stated: Collection[DateOrder]) -> list[_Reading]:
    """Return the readings that give any valid date. Of equal ones, the stated or else the more usual one is kept."""
    readings: list[_Reading] = []
    for order in sorted(DateOrder, key=lambda order: order not in stated):
        reading = _Reading(order, dates, is_stated=order in stated)
        if reading.valid_times and not any(np.array_equal(reading.days, other.days) for other in readings):
            readings.append(reading)
    return readings


def _possible(readings: Sequence[_Reading]) -> list[_Reading]:
    """Return the readings that give the most valid times. A few corrupt rows do not rule out a continuous log."""
    most = max(reading.valid_times for reading in readings)
    readable = [reading for reading in readings if reading.valid_times >= _READABLE_SHARE * most]
    continuous = _continuous(readable)
    return [reading for reading in readable if reading.valid_times == most or reading in continuous]


def _usual(readings: Sequence[_Reading], dates: Collection[str]) -> list[_Reading]:
    """Return the conventional readings: a short year is last, and with dots the day is first.

    Days that are taken for years spread the dates widely. A year in front that avoids this is no less usual.
    """
    orders = (DateOrder.DAY,) if all("." in date for date in dates) else (DateOrder.DAY, DateOrder.MONTH)
    usual = [reading for reading in readings if reading.order in orders]
    usual = usual or [reading for reading in readings if reading.order is DateOrder.MONTH]
    year_first = [reading for reading in readings if reading.order is DateOrder.YEAR]
    is_spread = all(_spreads_dates(reading, other) for reading in usual for other in year_first)
    return [*usual, *year_first] if is_spread else usual


def _spreads_dates(reading: _Reading, year_first: _Reading) -> bool:
    """Return whether a reading spreads the dates over years to come, or out of order over more than a decade."""
    if reading.follows_calendar or reading.span <= year_first.span:
        return False
    is_shuffled = year_first.is_sorted and not reading.is_sorted
    return reading.reaches_far_ahead or (is_shuffled and reading.span > _DECADE_DAYS)


def _continuous(readings: Sequence[_Reading]) -> list[_Reading]:
    """Return the readings that continue across the most midnights, if they do so at half the changes of date."""
    most = max(1, *(reading.midnights for reading in readings))
    return [reading for reading in readings if reading.midnights == most and 2 * most >= len(reading.days) - 1]


def _compact_and_sorted(readings: Sequence[_Reading]) -> list[_Reading]:
    """Return the only reading that has the dates in order, if it also has by far the shortest period."""
    in_order = [reading for reading in readings if reading.is_sorted]
    if len(in_order) != 1 or len(in_order[0].days) < _SORTED_DATES_MIN:
        return []
    is_compact = all(other in in_order or other.span > _CLOSER_FACTOR * in_order[0].span for other in readings)
    return in_order if is_compact else []


def _is_plausible(other: _Reading, usual: _Reading) -> bool:
    """Return whether an unusual reading deserves a warning. It does not if it scatters the dates of an orderly file."""
    if other.span <= usual.span or not usual.is_sorted:
        return True
    return other.is_sorted and other.span < _SCATTERED_DAYS


def _telling_row(readings: Sequence[_Reading]) -> int:
    """Return the index of the first date on which the readings differ most."""
    differences = [first.meanings != second.meanings for first, second in combinations(readings, 2)]
    return int(np.argmax(np.sum(differences, axis=0)))


def _question(column: str, dates: Sequence[str], readings: Sequence[_Reading], reason: str) -> DataFileError:
    row = _telling_row(readings)
    parts = " or ".join(f"the {reading.order.name.lower()}" for reading in readings)
    meanings = " or ".join(reading.meanings[row] for reading in readings)
    return DataFileError(
        f"column {column}: {dates[row]} can be read with {parts} first ({meanings}), and {reason}: "
        f"use --time-format {' or '.join(reading.order for reading in readings)}"
    )


def check_common_order(choices: Mapping[str, OrderChoice]) -> None:
    """Raise `DataFileError` if one file, by title, got a guessed order although another shows a rival to be right."""
    titles = {choice.order: title for title, choice in choices.items()}
    for title, choice in choices.items():
        for rival in choice.rivals:
            if rival in titles:
                raise DataFileError(
                    f"the dates of {titles[rival]} have the {rival.name.lower()} first, and {choice.example} in "
                    f"{title} may too: use --time-format {rival}, or import the files separately"
                )
