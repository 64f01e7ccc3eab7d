"""Aggregation states of any number of series, merged into numbered targets at the data groups."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from iotdb_cluster.common.columns import Int64Array
from iotdb_cluster.common.time_ranges import Intervals
from iotdb_cluster.query.aggregation.device_states import StateCollector, StatesByKind, states_bytes
from iotdb_cluster.query.budget import Reservation, scale_to_budget
from iotdb_cluster.query.devices.sets import DeviceSelection
from iotdb_cluster.query.intervals import cut_windows
from iotdb_cluster.query.operators.states import STATES_MAX
from iotdb_cluster.query.planner.matching import CHUNK_DEVICES_MAX
from iotdb_cluster.query.requests import Aggregate, AggregateOutput, DevicePart, Needs, Steps
from iotdb_cluster.storage.statistics.states import States, merge_states


def states_of_windows(
    parts: Sequence[DevicePart], starts: Int64Array, ends: Int64Array, intervals: Intervals, with_times: bool
) -> Steps[StatesByKind]:
    """Request the states of the points within the intervals, keyed by output index * len(starts) + window."""
    lows, highs, window_of = cut_windows(starts, ends, intervals) if intervals else (starts[:0],) * 3
    if not len(window_of) or not parts:
        return {}
    response: StatesByKind = yield Aggregate(tuple(parts), with_times, lows, highs)
    if np.array_equal(window_of, np.arange(len(starts))):
        return response
    with Reservation("aggregation states", 2 * sum(map(states_bytes, response, response.values()))):
        for kind, states in response.items():
            output_indexes, pieces = np.divmod(states.keys, len(window_of))
            response[kind] = merge_states(States(output_indexes * len(starts) + window_of[pieces], states.partials))
    return response


class MergeMember(NamedTuple):
    """A measurement whose aggregation states are merged across devices, with the outputs that receive them.

    The points of a device in group g go to `targets[g]`, unless that is negative.
    """

    position: int
    needs: Needs
    targets: Int64Array


@dataclass(frozen=True, slots=True)
class StateMerger:
    """Merges the aggregation states of many series into numbered targets.

    `groups` has each device's group number within its set, and `members` has the measurements to merge by set.

    Of points with the same time, the first and last value are those of the earlier device, then of the earlier member.
    """

    selection: DeviceSelection
    groups: Int64Array
    members: Mapping[int, Sequence[MergeMember]]
    with_times: bool

    def states(self, starts: Int64Array, ends: Int64Array, intervals: Intervals) -> Steps[StatesByKind]:
        """Request the merged states of the given windows, keyed by target * len(starts) + window."""
        windows, collector = len(starts), StateCollector()
        # First and last values are merged here, where the order of the devices is known.
        separate = any(Needs.ENDS in member.needs for members in self.members.values() for member in members)
        merger = self._without_unused_devices()
        if separate:
            fitting = scale_to_budget(STATES_MAX) // (windows * max(map(len, self.members.values())))
            size = max(1, min(CHUNK_DEVICES_MAX, fitting))
        else:
            size = merger.selection.grown_chunk(CHUNK_DEVICES_MAX)  # the targets limit the response
        for low in range(0, len(merger.selection), size):
            parts, targets, devices = merger._parts(low, low + size, separate)
            response = yield from states_of_windows(parts, starts, ends, intervals, self.with_times)
            for kind, states in response.items():
                output_indexes, window = np.divmod(states.keys, windows)
                kept = np.flatnonzero(targets[output_indexes] >= 0)
                if separate:
                    kept = kept[np.argsort(devices[output_indexes[kept]], kind="stable")]
                collector.add(kind, States(targets[output_indexes] * windows + window, states.partials).take(kept))
        return collector.result()

    def _without_unused_devices(self) -> StateMerger:
        """Return a merger without the devices that have no target."""
        selection, members = self.selection, self.members
        if len(members) == len(selection.sets) and all(first.targets.min() >= 0 for first, *_ in members.values()):
            return self
        firsts, flags = np.full(len(selection.sets), -1), [np.zeros(0, np.bool_)]
        count = 0
        for set_index, set_members in members.items():
            flags.append(np.logical_or.reduce([member.targets >= 0 for member in set_members]))
            firsts[set_index], count = count, count + len(flags[-1])
        kept = np.flatnonzero(firsts[selection.set_of] >= 0)
        kept = kept[np.concatenate(flags)[firsts[selection.set_of[kept]] + self.groups[kept]]]
        return StateMerger(selection.take(kept), self.groups[kept], members, self.with_times)

    def _parts(self, low: int, high: int, separate: bool) -> tuple[list[DevicePart], Int64Array, Int64Array]:
        """Return the request parts for devices [low, high), each output's target and, if `separate`, its device."""
        parts, targets, devices, count = [], [], [np.zeros(0, np.int64)], 0
        shared: dict[bytes, int] = {}  # members with the same targets share their output indexes
        for set_index, positions in self.selection.by_set(low, high):
            members, measurement_set = self.members[set_index], self.selection.sets[set_index]
            present, groups, stride = self.groups[positions], None, 1
            if not separate and len(members[0].targets) == 1:
                present, stride = present[:1], 0
            elif not separate and not (present[1:] > present[:-1]).all():
                present, inverse = np.unique(present, return_inverse=True)
                groups, stride = inverse.tolist(), 0
            scanned = {position: i for i, position in enumerate(dict.fromkeys(item.position for item in members))}
            outputs = []
            for member in members:
                member_targets = member.targets[present]
                output_index = count if separate else shared.setdefault(member_targets.tobytes(), count)
                outputs.append(AggregateOutput(scanned[member.position], member.needs, output_index))
                if output_index == count:
                    targets.append(member_targets)
                    devices += [positions] if separate else []
                    count += len(member_targets)
            measurements = tuple(measurement_set.measurements[position] for position in scanned)
            database = measurement_set.database_id, measurement_set.visible_from
            names = self.selection.names(positions)
            part = DevicePart(*database, names, measurements, outputs=tuple(outputs), groups=groups, stride=stride)
            parts.append(part)
        return parts, np.concatenate(targets), np.concatenate(devices)
