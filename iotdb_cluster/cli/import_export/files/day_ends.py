"""Finds and moves times of 00:00 that end the day of their date instead of starting it."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, timedelta, timezone
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.records import plain_strings
from iotdb_cluster.cli.import_export.files.times import TimeRule, parse_times
from iotdb_cluster.cli.import_export.files.values import to_mask, trim_cells
from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.time_units import DAY_S

_OFFSET = r"(:\d\d(?:\.\d+)?\s*)[+-]\d\d:?\d*$"
_HOUR_24 = r"[ T_,]24(?:[:.h]?00|$)"
_LONGEST_DAY_S = DAY_S + 3_600
_TAIL_ROWS = 2  # of each key, which continue into the next part


class _Rows(NamedTuple):
    strings: Any
    times: Int64Array
    keys: Int64Array


class LateMidnights:
    """Looks, part by part, for midnights that follow their day in rows that are otherwise in order."""

    def __init__(self) -> None:
        self.example = ""
        self._tail = _Rows(pa.array([], pa.string()), np.zeros(0, np.int64), np.zeros(0, np.int64))

    def add(self, strings: Any, times: Int64Array, valid: BoolArray, keys: Int64Array, rule: TimeRule) -> None:
        """Examine the next part. `keys` has the number of each row's combination of tags."""
        if not valid.all():
            strings, times, keys = strings.filter(valid), times[valid], keys[valid]
        if self.example or not len(times):
            return
        earlier, start = self._tail, max(0, len(times) - _TAIL_ROWS * (int(keys.max()) + 1))
        self._tail = _Rows(trim_cells(strings[start:]), times[start:], keys[start:])
        times, keys = np.append(earlier.times, times), np.append(earlier.keys, keys)
        if (times[1:] >= times[:-1]).all():
            return
        rows = np.argsort(keys.astype(np.min_scalar_type(keys.max())), kind="stable")
        steps = np.where(np.diff(keys[rows]) == 0, np.diff(times[rows]), 0)
        if not (steps < 0).any():
            return
        strings = pa.concat_arrays([earlier.strings, plain_strings(strings)])
        # The file may run in either direction.
        self.example = _late_midnight(strings, rows, steps, rule) or _late_midnight(
            strings, rows[::-1], -steps[::-1], rule
        )


def move_midnights(strings: Any, times: Int64Array, rule: TimeRule) -> None:
    """Move, in place, each time of 00:00 to the end of its day."""
    cells, day = trim_cells(strings), DAY_S * PER_SECOND[rule.precision]
    local, valid = _local_times(cells, rule)
    rows = np.flatnonzero(valid & (local % day == 0) & ~to_mask(pc.match_substring_regex(cells, _HOUR_24)))
    next_days = parse_times(pa.array(local[rows] + day, pa.timestamp(rule.precision)), rule)[0]
    times[rows] = np.where(have_offsets(cells.take(rows), rule), times[rows] + day, next_days)


def have_offsets(strings: Any, rule: TimeRule) -> BoolArray:
    """Return which times do not depend on the zone of the rule."""
    first, second = (parse_times(strings, replace(rule, zone=zone))[0] for zone in (UTC, timezone(timedelta(hours=1))))
    return np.asarray(first == second)


def _local_times(cells: Any, rule: TimeRule) -> tuple[Int64Array, BoolArray]:
    """Parse times as their clock shows them, whatever their offset."""
    return parse_times(pc.replace_substring_regex(cells, _OFFSET, r"\1+0000"), replace(rule, zone=UTC))


def _late_midnight(strings: Any, rows: Int64Array, steps: Int64Array, rule: TimeRule) -> str:
    """Return the first midnight to which rising times fall back, if at least half of their falls are of that kind."""
    falls = np.flatnonzero(steps < 0)
    rises = np.count_nonzero(steps > 0)
    if not rises or not 0 < len(falls) <= rises + 1:
        return ""
    per_second = PER_SECOND[rule.precision]
    following = np.append(steps, 0)[falls + 1]
    leaves_day = (following == 0) | (following > -steps[falls])
    suspects = falls[leaves_day & (-steps[falls] < _LONGEST_DAY_S * per_second)]
    if 2 * len(suspects) < len(falls):
        return ""

    cells = trim_cells(strings.take(rows[suspects + 1]))
    local, valid = _local_times(cells, rule)
    day = DAY_S * per_second
    midnights = np.flatnonzero(valid & (local % day == 0) & (-steps[suspects] != day))
    return str(cells[midnights[0]].as_py()) if 2 * len(midnights) >= len(falls) else ""
