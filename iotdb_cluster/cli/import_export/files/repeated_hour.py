"""Resolves local times in the hour that occurs twice when daylight saving time ends, by the order of the rows.

Rows in the order of their recording jump back once. Rows that are sorted by local time have each time twice in a row.
If a device's rows do neither, they pass through a lone hour, which the user has to place.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import tzinfo
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from iotdb_cluster.cli.import_export.files.tags import RowsByTags, TagKey
from iotdb_cluster.cli.import_export.files.zone_offsets import offsets_at
from iotdb_cluster.common.columns import BoolArray, Int64Array
from iotdb_cluster.common.time_units import DAY_S

_NEIGHBORS = 12  # rows on each side of the hour, which show how many rows a time normally has


class RepeatedHourPosition(NamedTuple):
    """The state of the rows with one combination of tags, if a part of the file ends inside a repeated hour."""

    time: int  # the last row's time, read as the first occurrence
    has_turned: bool  # the rows have already jumped to the other occurrence
    is_descending: bool
    copies: int  # the number of rows that a time has outside the hour
    last_rows: int  # the number of rows with the last time so far


type RepeatedHourPositions = Mapping[TagKey, RepeatedHourPosition]
type DeviceHour = tuple[TagKey, int]  # the tags, and the Unix day of a repeated hour


class RepeatedHourRun(NamedTuple):
    """Consecutive rows of one device in a repeated hour. `shift` is the distance between the two occurrences."""

    hour: DeviceHour
    rows: Int64Array
    first_times: Int64Array
    shift: int
    is_second: BoolArray


@dataclass(slots=True)
class RepeatedHourEvidence:
    """The occurrences of each repeated hour that the order of the rows shows, with a message for the user."""

    _occurrences: dict[DeviceHour, set[bool]] = field(default_factory=dict)
    _messages: dict[DeviceHour, str] = field(default_factory=dict)

    def add(self, run: RepeatedHourRun, message: str) -> None:
        self._occurrences.setdefault(run.hour, set()).update(run.is_second.tolist())
        self._messages.setdefault(run.hour, message)

    def lone_hours(self) -> dict[DeviceHour, str]:
        """Return the hours that a device's rows pass only once, each with its message."""
        return {hour: self._messages[hour] for hour, seen in self._occurrences.items() if len(seen) == 1}


def repeat_shifts(seconds: Int64Array, zone: tzinfo) -> Int64Array:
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
) -> tuple[list[RepeatedHourRun], dict[TagKey, RepeatedHourPosition]]:
    """Return the rows in repeated hours with the occurrence that their order shows, and the state for the next part.

    `times` were read as the first occurrence. Only `rows` are examined, separately for each combination of tags.
    """
    indexes = np.flatnonzero(rows)
    shifts = repeat_shifts(times[indexes] // per_second, zone) * per_second
    present = {groups.keys[code] for code in np.unique(groups.codes[indexes]).tolist()} if before else set()
    after = {key: position for key, position in before.items() if key not in present}
    runs: list[RepeatedHourRun] = []
    if not shifts.any():
        return runs, after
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
        if position is None:
            earlier, later = (
                parsed_times[side][codes[side] == codes[start]]
                for side in (slice(max(0, start - _NEIGHBORS), start), slice(stop, stop + _NEIGHBORS))
            )
            position = _first_position(run, earlier, later)
        is_second, position = _advance(position, run, is_complete=not is_last)
        hour = key, int(run[0]) // (DAY_S * per_second)
        runs.append(RepeatedHourRun(hour, indexes[start:stop], run, int(shifts[start]), is_second))
        if is_last:
            after[key] = position
    return runs, after


def _first_position(run: Int64Array, earlier: Int64Array, later: Int64Array) -> RepeatedHourPosition:
    """Return the state before the times of a repeated hour, given those of the rows around it."""
    if len(earlier) or len(later):
        is_descending = earlier[-1] > run[0] if len(earlier) else later[0] < run[-1]
    else:
        falls, repeats, rises = np.bincount(np.sign(np.diff(run)) + 1, minlength=3)
        is_descending = falls > rises and rises + repeats > 0
    outside = np.append(earlier, later)
    copies = _usual_copies(outside) if len(outside) else max(1, _usual_copies(run) // 2)
    return RepeatedHourPosition(int(run[0]), False, bool(is_descending), copies, 0)


def _usual_copies(times: Int64Array) -> int:
    counts = np.sort(np.unique(times, return_counts=True)[1])
    return int(counts[len(counts) // 2])


def _advance(
    position: RepeatedHourPosition, run: Int64Array, *, is_complete: bool
) -> tuple[BoolArray, RepeatedHourPosition]:
    """Return which of the next times of a repeated hour are in its second occurrence, and the state after them."""
    steps = np.diff(run, prepend=position.time)
    has_turned = np.logical_or.accumulate(steps > 0 if position.is_descending else steps < 0) | position.has_turned
    rows = np.arange(len(run))
    ranks = rows - np.maximum.accumulate(np.where(steps != 0, rows, -position.last_rows))  # among equal times
    counts = ranks[np.append(steps[1:] != 0, True)] + 1
    is_doubled = counts == 2 * position.copies
    if not is_complete:  # the next part may have more rows of the last time
        is_doubled = np.append(is_doubled[:-1], [True] * int(counts[-1] > position.copies))
    is_sorted = not has_turned[-1] and 2 * is_doubled.sum() > len(is_doubled)
    is_other = ranks >= position.copies if is_sorted else has_turned
    after = position._replace(time=int(run[-1]), has_turned=bool(has_turned[-1]), last_rows=int(counts[-1]))
    return is_other != position.is_descending, after
