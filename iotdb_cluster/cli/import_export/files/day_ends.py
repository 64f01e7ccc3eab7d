"""Finds a time of 00:00 that, by the order of the rows, ends the day of its date instead of starting it."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC
from typing import Any

import numpy as np
import pyarrow.compute as pc

from iotdb_cluster.cli.import_export.files.times import TimeRule, parse_times
from iotdb_cluster.cli.import_export.files.values import trim_cells
from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.time_units import DAY_S

_OFFSET = r"(:\d\d(?:\.\d+)?)\s*[+-]\d\d:?\d*$"
_LONGEST_DAY_S = DAY_S + 3_600


def day_end_warning(strings: Any, times: Int64Array, valid: BoolArray, keys: Int64Array, rule: TimeRule) -> str:
    """Return a warning if the rows of each key are in order except for midnights that follow their day, or ""."""
    if (times[1:] >= times[:-1]).all():
        return ""
    rows = np.flatnonzero(valid)
    rows = rows[np.argsort(keys[rows].astype(np.min_scalar_type(keys.max())), kind="stable")]
    steps = np.where(np.diff(keys[rows]) == 0, np.diff(times[rows]), 0)
    # The file may run in either direction.
    for ordered_rows, ordered_steps in ((rows, steps), (rows[::-1], -steps[::-1])):
        if midnight := _late_midnight(strings, ordered_rows, ordered_steps, rule):
            return (
                f"{midnight} is stored at the start of its day, but the order of the rows puts it at the end; if it "
                "means the next midnight, write such times as 24:00"
            )
    return ""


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
    local, valid = parse_times(pc.replace_substring_regex(cells, _OFFSET, r"\1"), replace(rule, zone=UTC))
    day = DAY_S * per_second
    midnights = np.flatnonzero(valid & (local % day == 0) & (-steps[suspects] != day))
    return str(cells[midnights[0]].as_py()) if 2 * len(midnights) >= len(falls) else ""
