"""Recognizes dates without separators that do not start with the full year, such as 240611 and 11062024101558."""

from __future__ import annotations

import re
from collections.abc import Sequence
from datetime import UTC
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.options import DateOrder
from iotdb_cluster.cli.import_export.files.times import COMPACT_TIME, RECENT_SECONDS, TimeRule, parse_times
from iotdb_cluster.cli.import_export.files.values import trim_cells

_VALID_SHARE = 0.9
_STEPS_MIN = 3  # to tell a calendar from Unix times


class PackedDate(NamedTuple):
    """The number of digits of a date, and of the time of day in the same cell."""

    date_digits: int
    clock_digits: int = 0

    def with_separators(self, cells: Any) -> Any:
        """Rewrite 240611101558 as 24-06-11 10:15:58. A leading zero that a spreadsheet dropped is restored."""
        digits = pc.replace_substring_regex(trim_cells(cells), r"\.0$|[ T_:-]", "")
        digits = pc.replace_substring_regex(digits, rf"^\d{{{sum(self) - 1}}}$", r"0\0")
        year = r"(\d\d)" if self.date_digits == 6 else r"((?:19|20)\d\d)"
        pattern = rf"^(\d\d)(\d\d){year}" + r"(\d\d)" * (self.clock_digits // 2) + "$"
        clock = {0: "", 4: r" \4:\5", 6: r" \4:\5:\6"}[self.clock_digits]
        separated = pc.replace_substring_regex(digits, pattern, r"\1-\2-\3" + clock)
        # Any other number would be read as a Unix time.
        return pc.replace_substring_regex(separated, r"^[\d.]+$", r"(\0)")


_DATES = (PackedDate(6), PackedDate(8))
_DATES_WITH_CLOCKS = (PackedDate(8, 6), PackedDate(8, 4), PackedDate(6, 6), PackedDate(6, 4))


def packed_form(cells: Sequence[str], *, has_clock: bool) -> PackedDate | None:
    """Return the form in which nearly all of these cells are valid dates in some order, if there is one."""
    least = max(1, _VALID_SHARE * len(cells))
    packed = [cell for cell in cells if re.fullmatch(r"[0-9]{5,14}(?:\.0|[ T_-][0-9:]{4,8})?", cell)]
    if len(packed) < least or sum(re.match(COMPACT_TIME, cell) is not None for cell in packed) >= least:
        return None
    for form in _DATES_WITH_CLOCKS if has_clock else _DATES:
        strings = form.with_separators(pa.array(packed, pa.string()))
        strings = strings.filter(pc.match_substring_regex(strings, r"^\d\d-[0-3]"))
        if len(strings) < least:
            continue
        for order in DateOrder:
            times, valid = parse_times(strings, TimeRule(UTC, order=order))
            if valid.sum() >= least and not (has_clock and _are_unix_times(packed, times)):
                return form
    return None


def _are_unix_times(cells: Sequence[str], as_dates: Any) -> bool:
    """Return whether cells are likely Unix times. They are not if only the dates that they spell have even steps."""
    digits = [cell.removesuffix(".0") for cell in cells]
    if not all(map(str.isdigit, digits)):
        return False
    numbers = np.unique(np.array(digits, np.int64))
    seconds = numbers[-1] / (1 if numbers[-1] < 1e10 else 1_000)
    if not RECENT_SECONDS[0] / 3 <= seconds < RECENT_SECONDS[1]:  # from 1980
        return False
    number_steps, date_steps = (set(np.diff(values).tolist()) for values in (numbers, np.unique(as_dates)))
    return len(numbers) <= _STEPS_MIN or len(number_steps) == 1 or len(date_steps) > 1
