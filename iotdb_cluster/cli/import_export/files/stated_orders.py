"""Finds what a file states about the order of its dates: a format in its headers, or the same dates in another form."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import UTC
from typing import Any

import numpy as np

from iotdb_cluster.cli.import_export.files.layout import FileLayout
from iotdb_cluster.cli.import_export.files.options import DateOrder
from iotdb_cluster.cli.import_export.files.times import TimeRule, parse_times
from iotdb_cluster.common.time_units import DAY_MS

_COMPARED_ROWS = 200  # of each part
_AGREEING_SHARE = 0.9
# For each part of a date: its placeholders in several languages, and those that need a separator to be recognized.
_DAY = ("dd|tt|jj|gg|pp|дд|day|tag|日", "[dtj]")
_MONTH = ("m{2,4}|kk|мм|mon|month|monat|月", "m")
_YEAR = ("(?:yy|jj|aa|rr|åå|vv|гг){1,2}|year|jahr|年", "[yja]")


def _format_pattern(initials: str, *parts: tuple[str, str]) -> str:
    joined = r"[\W_]?".join(f"(?:{long})" for long, _ in parts)
    separated = "[-./]".join(f"%?(?:{long}|{short})" for long, short in parts)
    return rf"{joined}|(?<![a-z])(?:{separated}|{initials})(?![a-z])"


_FORMATS = {
    DateOrder.DAY: _format_pattern("dmy", _DAY, _MONTH, _YEAR),
    DateOrder.MONTH: _format_pattern("mdy", _MONTH, _DAY, _YEAR),
    DateOrder.YEAR: _format_pattern("ymd", _YEAR, _MONTH, _DAY),
}
# One pattern, so that matches cannot overlap: the end of tt.mm.jjjj would also pass for month, day and year.
_ANY_FORMAT = re.compile("|".join(f"(?P<{order.name}>{pattern})" for order, pattern in _FORMATS.items()))
_YEAR_DAY_MONTH = re.compile("[-./]".join(f"(?:{long})" for long, _ in (_YEAR, _DAY, _MONTH)), re.IGNORECASE)


def stated_day_after_year(layout: FileLayout, time: Sequence[int]) -> str:
    """Return the format in a header such as `yyyy-dd-mm`, whose order only a pattern can select, or ""."""
    stated = _YEAR_DAY_MONTH.search(" | ".join(layout.headers_of(time)))
    return stated[0] if stated else ""


def orders_in_headers(layout: FileLayout, time: Sequence[int]) -> list[DateOrder]:
    """Return the orders that a header such as `Date (yy/mm/dd)` states, or else a line above the table."""
    for cells in (layout.headers_of(time), [cell for row in layout.preamble for cell in row]):
        text = " | ".join(cells).lower()
        if orders := [order for match in _ANY_FORMAT.finditer(text) for order in DateOrder if match[order.name]]:
            return orders
    return []


@dataclass(slots=True)
class DateComparison:
    """Counts the rows in which each order of the time column agrees with an unambiguous date in another column."""

    rows: int = 0
    agreeing: Counter[DateOrder] = field(default_factory=Counter)

    def add(self, column: Any, time_strings: Any) -> None:
        rows = np.linspace(0, len(column) - 1, min(len(column), _COMPARED_ROWS)).astype(np.int64)
        (dates, is_known), (swapped, is_swapped_valid) = (
            parse_times(column.take(rows), TimeRule(UTC, compact=True, order=order))
            for order in (DateOrder.DAY, DateOrder.YEAR)
        )
        is_known &= is_swapped_valid & (dates == swapped)
        self.rows += int(is_known.sum())
        for order in DateOrder if is_known.any() else ():
            times, valid = parse_times(time_strings.take(rows), TimeRule(UTC, order=order))
            is_near = np.abs(times - dates) <= DAY_MS  # the columns may be in different zones
            self.agreeing[order] += int((is_known & valid & is_near).sum())

    @property
    def orders(self) -> list[DateOrder]:
        """The orders that agree best; none if the column has other dates than the time."""
        least = max(1, _AGREEING_SHARE * self.rows, *self.agreeing.values())
        return [order for order in DateOrder if self.agreeing[order] >= least]
