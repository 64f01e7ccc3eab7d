"""Resolves local times in the hour that occurs twice when daylight saving time ends, by the order of the rows."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import tzinfo
from itertools import pairwise
from typing import NamedTuple, TypeAlias

import numpy as np

from iotdb_cluster.cli.import_export.files.tags import RowsByTags, TagKey
from iotdb_cluster.cli.import_export.files.zone_offsets import offsets_at
from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.time_units import DAY_S


class RepeatedHourPosition(NamedTuple):
    """The state of the rows with one combination of tags, if a part of the file ends inside a repeated hour."""

    time: int  # the last row's time, read as the first occurrence
    has_turned: bool  # the rows have already jumped to the other occurrence
    is_descending: bool


RepeatedHourPositions: TypeAlias = Mapping[TagKey, RepeatedHourPosition]


def _shifts(seconds: Int64Array, zone: tzinfo) -> Int64Array:
    """Return, for each Unix time, the seconds until the same local time occurs again, or 0 if it does not."""
    days, day_indexes = np.unique(seconds // DAY_S, return_inverse=True)
    daily_shifts = offsets_at(days * DAY_S, zone) - offsets_at((days + 2) * DAY_S, zone)
    shifts: Int64Array = np.maximum(daily_shifts, 0)[day_indexes]
    near = np.flatnonzero(shifts)
    drop = offsets_at(seconds[near], zone) - offsets_at(seconds[near] + shifts[near], zone)
    shifts[near[drop != shifts[near]]] = 0
    return shifts


def resolve_repeated_hour(
    times: Int64Array, rows: BoolArray, groups: RowsByTags, zone: tzinfo, per_second: int, before: RepeatedHourPositions
) -> dict[TagKey, RepeatedHourPosition]:
    """Shift, in place, the times in the second occurrence of a repeated hour. Return the state for the next part.

    `times` were read as the first occurrence. Only `rows` are examined, separately for each combination of tags.
    """
    indexes = np.flatnonzero(rows)
    shifts = _shifts(times[indexes] // per_second, zone) * per_second
    present = {groups.keys[code] for code in np.unique(groups.codes[indexes]).tolist()} if before else set()
    after = {key: position for key, position in before.items() if key not in present}
    if not shifts.any():
        return after
    order = np.argsort(groups.codes[indexes], kind="stable")
    indexes, shifts = indexes[order], shifts[order]
    codes, parsed_times = groups.codes[indexes], times[indexes]
    is_new = (
        (np.diff(codes) != 0)
        | (np.diff(shifts) != 0)
        | ((np.abs(np.diff(parsed_times)) > shifts[1:]) & (shifts[1:] > 0))
    )
    for start, stop in pairwise([0, *(np.flatnonzero(is_new) + 1).tolist(), len(codes)]):
        if not shifts[start]:
            continue
        key, run = groups.keys[codes[start]], parsed_times[start:stop]
        is_first, is_last = (
            start == 0 or codes[start - 1] != codes[start],
            stop == len(codes) or codes[stop] != codes[start],
        )
        position = before.get(key) if is_first else None
        if position is not None and abs(position.time - int(run[0])) > shifts[start]:
            position = None
        steps = np.diff(run, prepend=run[0] if position is None else position.time)
        if position is not None:
            is_descending = position.is_descending
        elif not is_first or not is_last:
            is_descending = bool(parsed_times[stop] < run[-1] if is_first else parsed_times[start - 1] > run[0])
        else:
            is_descending = bool(np.count_nonzero(steps < 0) > np.count_nonzero(steps > 0) > 0)
        turns = steps > 0 if is_descending else steps < 0
        if len(run) + (position is not None) == 2 and steps[-1] == 0:  # hourly data has the same time twice
            turns[-1] = True
        has_turned = np.logical_or.accumulate(turns) | (position is not None and position.has_turned)
        times[indexes[start:stop]] += shifts[start] * (has_turned != is_descending)
        if is_last:
            after[key] = RepeatedHourPosition(int(run[-1]), bool(has_turned[-1]), is_descending)
    return after
