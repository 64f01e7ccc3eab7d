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
_SCATTERED_DAYS = 20 * _YEAR_DAYS


class OrderChoice(NamedTuple):
    """The order of a file's dates. If a convention chose it, `rivals` are valid too. `example` is a date."""

    order: DateOrder
    rivals: tuple[DateOrder, ...] = ()
    example: str = ""
    is_arbitrary: bool = False  # another order gives the same dates, as for 05/05/2024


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

    Raise `DataFileError` if another order is plausible too, or if the dates contradict the stated one.
    """
    stated_orders = [order for order in in_columns if order in in_headers] or in_columns or in_headers
    candidates = (_Reading(order, dates, is_stated=order in stated_orders) for order in DateOrder)
    valid_readings = [reading for reading in candidates if reading.valid_times]
    if not valid_readings:
        return OrderChoice(DateOrder.DAY, is_arbitrary=True)
    readings = _distinct(sorted(valid_readings, key=lambda reading: reading.order not in stated_orders))
    possible = _possible(readings)
    has_dots = all("." in date for date in dates)
    usual_orders = (DateOrder.DAY,) if has_dots else (DateOrder.DAY, DateOrder.MONTH)
    decision = decide(
        readings,
        stated=[reading for reading in readings if reading.order in stated_orders],
        possible=possible,
        usual=[] if is_packed else [reading for reading in readings if reading.order in usual_orders],
    )
    chosen = decision.reading
    written = [date.replace("-", "") for date in dates] if is_packed else list(dates)

    if valid := decision.overruled.get(Basis.VALUES):
        raise _question(column, written, [chosen, *valid], "not all dates fit the order that the file states")
    rivals = [other for other in possible if other is not chosen] if decision.is_guess else []
    if decision.is_open or any(_is_plausible(other, chosen) for other in rivals):
        raise _question(column, written, possible, "no other row resolves the ambiguity")
    equal_readings = sum(np.array_equal(reading.days, chosen.days) for reading in valid_readings)
    is_arbitrary = equal_readings > 1 and not has_dots and chosen.order not in stated_orders
    return OrderChoice(chosen.order, tuple(other.order for other in rivals), written[0], is_arbitrary)


def _distinct(readings: Sequence[_Reading]) -> list[_Reading]:
    """Return the first of each group of readings that give the same dates."""
    return [
        reading
        for index, reading in enumerate(readings)
        if not any(np.array_equal(reading.days, other.days) for other in readings[:index])
    ]


def _possible(readings: Sequence[_Reading]) -> list[_Reading]:
    """Return the readings that give the most valid times. A few corrupt rows do not rule out a continuous log."""
    most = max(reading.valid_times for reading in readings)
    readable = [reading for reading in readings if reading.valid_times >= _READABLE_SHARE * most]
    continuous = _continuous(readable)
    return [reading for reading in readable if reading.valid_times == most or reading in continuous]


def _continuous(readings: Sequence[_Reading]) -> list[_Reading]:
    """Return the readings that continue across the most midnights, if they do so at half the changes of date."""
    most = max(1, *(reading.midnights for reading in readings))
    return [reading for reading in readings if reading.midnights == most and 2 * most >= len(reading.days) - 1]


def _is_plausible(other: _Reading, usual: _Reading) -> bool:
    """Return whether an unusual reading may be meant. It is not if it scatters the dates of an orderly file."""
    if _continuous([usual, other]) == [other]:
        return True
    if other.order is DateOrder.MONTH:  # with dots, which no country writes in this order
        return other.is_sorted and not usual.is_sorted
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
