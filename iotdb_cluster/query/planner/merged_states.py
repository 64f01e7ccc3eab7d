"""Aggregation states of any number of series, merged into numbered targets at the data groups."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.query.budget import Reservation, scaled
from iotdb_cluster.query.device_sets import Fleet
from iotdb_cluster.query.device_states import Collector, StatesByKind, states_bytes
from iotdb_cluster.query.intervals import cut_windows
from iotdb_cluster.query.operators.states import STATES_MAX
from iotdb_cluster.query.planner.matching import CHUNK_DEVICES_MAX
from iotdb_cluster.query.requests import Aggregate, DevicePart, Needs, Output, Steps
from iotdb_cluster.sql.intervals import Intervals
from iotdb_cluster.storage.statistics.states import States, merge_states


def states_of_windows(
    parts: Sequence[DevicePart], starts: Int64Array, ends: Int64Array, intervals: Intervals, with_times: bool
) -> Steps[StatesByKind]:
    """Request the states of the points within the intervals, keyed by output index * len(starts) + window."""
    lows, highs, owner = cut_windows(starts, ends, intervals) if intervals else (starts[:0],) * 3
    if not len(owner) or not parts:
        return {}
    answer: StatesByKind = yield Aggregate(tuple(parts), with_times, lows, highs)
    if np.array_equal(owner, np.arange(len(starts))):
        return answer
    with Reservation("aggregation states", 2 * sum(map(states_bytes, answer, answer.values()))):
        for kind, states in answer.items():
            slots, pieces = np.divmod(states.keys, len(owner))
            answer[kind] = merge_states(States(slots * len(starts) + owner[pieces], states.partials))
    return answer


class Member(NamedTuple):
    """One measurement of a set to merge. A device's points go to `targets[its group]`, unless that is negative."""

    position: int
    needs: Needs
    targets: Int64Array


@dataclass(frozen=True, slots=True)
class Merging:
    """Merges the aggregation states of many series into numbered targets.

    `groups` has each device's group number within its set, and `members` has the measurements to merge by set.

    Of points with the same time, the first and last value are those of the earlier device, then of the earlier member.
    """

    fleet: Fleet
    groups: Int64Array
    members: Mapping[int, Sequence[Member]]
    with_times: bool

    def states(self, starts: Int64Array, ends: Int64Array, intervals: Intervals) -> Steps[StatesByKind]:
        """Request the merged states of the given windows, keyed by target * len(starts) + window."""
        windows, collector = len(starts), Collector()
        # First and last values are merged here, where the order of the devices is known.
        separate = any(Needs.ENDS in member.needs for members in self.members.values() for member in members)
        size = CHUNK_DEVICES_MAX
        if separate:
            size = max(1, min(size, scaled(STATES_MAX) // (windows * max(map(len, self.members.values())))))
        wanted = self._wanted()
        for low in range(0, len(wanted.fleet), size):
            parts, targets, devices = wanted._parts(low, low + size, separate)
            answer = yield from states_of_windows(parts, starts, ends, intervals, self.with_times)
            for kind, states in answer.items():
                slots, window = np.divmod(states.keys, windows)
                kept = np.flatnonzero(targets[slots] >= 0)
                if separate:
                    kept = kept[np.argsort(devices[slots[kept]], kind="stable")]
                collector.add(kind, States(targets[slots] * windows + window, states.partials).take(kept))
        return collector.result()

    def _wanted(self) -> Merging:
        """Return a merger without the devices that have no target."""
        fleet, members = self.fleet, self.members
        if len(members) == len(fleet.sets) and all(own[0].targets.min() >= 0 for own in members.values()):
            return self
        firsts, flags = np.full(len(fleet.sets), -1), [np.zeros(0, np.bool_)]
        count = 0
        for number, own in members.items():
            flags.append(np.logical_or.reduce([member.targets >= 0 for member in own]))
            firsts[number], count = count, count + len(flags[-1])
        kept = np.flatnonzero(firsts[fleet.set_of] >= 0)
        kept = kept[np.concatenate(flags)[firsts[fleet.set_of[kept]] + self.groups[kept]]]
        return Merging(fleet.take(kept), self.groups[kept], members, self.with_times)

    def _parts(self, low: int, high: int, separate: bool) -> tuple[list[DevicePart], Int64Array, Int64Array]:
        """Return the request parts for devices [low, high), each output's target and, if `separate`, its device."""
        parts, targets, devices, count = [], [], [np.zeros(0, np.int64)], 0
        shared: dict[bytes, int] = {}  # members with the same targets share their output indexes
        for number, positions in self.fleet.by_set(low, high):
            members, source = self.members[number], self.fleet.sets[number]
            present, groups, stride = self.groups[positions], None, 1
            if not separate and len(members[0].targets) == 1:
                present, stride = present[:1], 0
            elif not separate and not (present[1:] > present[:-1]).all():
                present, inverse = np.unique(present, return_inverse=True)
                groups, stride = inverse.tolist(), 0
            scanned = {position: i for i, position in enumerate(dict.fromkeys(one.position for one in members))}
            outputs = []
            for member in members:
                own = member.targets[present]
                slot = count if separate else shared.setdefault(own.tobytes(), count)
                outputs.append(Output(scanned[member.position], member.needs, slot))
                if slot == count:
                    targets.append(own)
                    devices += [positions] if separate else []
                    count += len(own)
            measurements = tuple(source.measurements[position] for position in scanned)
            names, database, visible_from = self.fleet.names(positions), source.database_id, source.visible_from
            parts.append(
                DevicePart(
                    database, visible_from, names, measurements, outputs=tuple(outputs), groups=groups, stride=stride
                )
            )
        return parts, np.concatenate(targets), np.concatenate(devices)
